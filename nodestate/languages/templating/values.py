"""Represents Go's values in Python, with Go's rules of truth, comparison and indexing.

A string is `bytes`, because Go counts, cuts and compares bytes. `None` is nil, or no value.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from nodestate.languages.templating.limits import EvaluationError

STRINGS: Final = "[]string"
TAGS: Final = "dependency.ServiceTags"
ANY_LIST: Final = "[]interface {}"
ANY_MAP: Final = "map[string]interface {}"
ITEM: Final = "dependency.NomadVarItem"
ZERO_TIME_NS: Final = -62_135_596_800 * 10**9


class Int64(int):
    """Go's `int64`, which arithmetic returns. Go does not accept it as `int`, a literal's type."""


class NanoTime(Int64):
    """Nanoseconds since 1970, which print as a date."""


class Duration(Int64):
    """Nanoseconds, which print as `1m30s`."""


class Uint64(int):
    """Go's `uint64`."""


class Byte(Uint64):
    """Go's `uint8`, which indexing a string returns."""


class Slice(list[Any]):
    """A Go slice: a list that knows the name of its Go type."""

    def __init__(self, type_name: str, elements: Iterable[object] = ()) -> None:
        super().__init__(elements)
        self.type_name = type_name


NIL: Final = Slice("nil")
"""A nil pointer. JSON cannot tell that from a nil slice, so it also acts as an empty slice."""


class Map(dict[bytes, Any]):
    """A Go map with string keys; `zero` is what a template gets for a missing key."""

    def __init__(
        self,
        type_name: str,
        pairs: Iterable[tuple[bytes, object]] = (),
        zero: object = None,
        parent: Record | None = None,
    ) -> None:
        super().__init__(pairs)
        self.type_name = type_name
        self.zero = zero
        self.parent = parent


class Record:
    """A Go struct, or a pointer to one; `text` is the result of its `String` method, if any."""

    def __init__(
        self,
        type_name: str,
        fields: Mapping[str, Any],
        text: bytes | None = None,
        parent: Record | None = None,
    ) -> None:
        self.type_name = type_name
        self.fields = fields
        self.text = text
        self.parent = parent

    def field(self, name: str) -> object:
        """Return the value of a field, or `None` if the struct has no such field."""
        return self.fields.get(name)


class Channel:
    """The Go channel that the function `loop` returns; each number can be received only once."""

    type_name = "<-chan int64"

    def __init__(self, numbers: Iterator[int]) -> None:
        self.numbers = numbers


_BASIC_TYPES: Final[Mapping[type, tuple[str, str]]] = {
    bytes: ("string", "string"),
    bool: ("bool", "bool"),
    int: ("int", "integer"),
    Int64: ("int64", "integer"),
    NanoTime: ("dependency.nanoTime", "integer"),
    Duration: ("time.Duration", "integer"),
    Uint64: ("uint64", "integer"),
    Byte: ("uint8", "integer"),
    float: ("float64", "float"),
}


def encoded(text: str) -> bytes:
    try:
        return text.encode(errors="surrogateescape")
    except UnicodeEncodeError:
        return text.encode(errors="replace")


def decoded(string: bytes) -> str:
    return string.decode(errors="surrogateescape")


def type_of(value: Any) -> str:
    if basic := _BASIC_TYPES.get(type(value)):
        return basic[0]
    return "nil" if value is None else str(value.type_name)


def kind_of(value: object) -> str:
    """Return "string", "bool", "integer", "float", or "" for all else."""
    return _BASIC_TYPES.get(type(value), ("", ""))[1]


def wrong_type(wanted: str, *found: object) -> EvaluationError:
    types = [type_of(one) for one in found]
    hint = "; an item's text is its .Value" if ITEM in types else ""
    return EvaluationError(f"expected {wanted}, found {' and '.join(types)}{hint}")


def is_equal(one: Any, other: Any) -> bool:
    nils = [value is None or value is NIL for value in (one, other)]
    if any(nils):
        return all(nils)
    if kind_of(one) != kind_of(other):
        raise wrong_type("values of one type", one, other)
    if kind_of(one):
        return bool(one == other)
    is_pointer = type_of(one).startswith(("*", "<-"))
    if type(one) is not type(other) or not (is_pointer or isinstance(one, Record)):
        raise wrong_type("values that can be compared", one, other)
    if is_pointer or type_of(one) != type_of(other):
        return one is other
    return bool(one.parent is other.parent and one.fields == other.fields)


def is_less(one: Any, other: Any) -> bool:
    if kind_of(one) != kind_of(other) or kind_of(one) in {"", "bool"}:
        raise wrong_type("two integers, two floats or two strings", one, other)
    return bool(one < other)


def length_of(value: object) -> int:
    if isinstance(value, Channel):
        return 0
    if not isinstance(value, bytes | Slice | Map):
        raise wrong_type("a string, a list or a map", value)
    return len(value)


def _position(index: Any, highest: int) -> int:
    if kind_of(index) != "integer":
        raise wrong_type("an integer as index", index)
    if not 0 <= index <= highest:
        raise EvaluationError("the index is out of range")
    return int(index)


def element_of(value: object, *indexes: object) -> object:
    if value is None:
        raise wrong_type("a string, a list or a map", value)
    for index in indexes:
        if isinstance(value, Map):
            if not isinstance(index, bytes):
                raise wrong_type("a string as key", index)
            value = value.get(index, value.zero)
        elif isinstance(value, Slice | bytes):
            element = value[_position(index, len(value) - 1)]
            value = Byte(element) if isinstance(value, bytes) else element
        else:
            raise wrong_type("a string, a list or a map", value)
    return value


def part_of(value: object, *indexes: object) -> object:
    if not isinstance(value, Slice | bytes):
        raise wrong_type("a string or a list", value)
    if len(indexes) > 2 + isinstance(value, Slice):
        raise EvaluationError("too many indexes")
    bounds = [_position(index, len(value)) for index in indexes]
    if bounds != sorted(bounds):
        raise EvaluationError("the indexes are not in order")
    start, end = (*bounds, *(0, len(value))[len(bounds) :])[:2]
    if isinstance(value, bytes):
        return value[start:end]
    return Slice(value.type_name, value[start:end])
