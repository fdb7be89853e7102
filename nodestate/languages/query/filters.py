"""Type-check filter expressions against a record type, and compile them.

An example of Nomad's `filter` parameter: `Status == "ready" and Meta["rack"] matches
"^r1"`. Unknown fields, mistyped values and unsuitable operators are refused before any
record is read.

A missing value (an absent map key, a `null` object) is no error: it counts as empty, and
`==`, `matches` and `contains` are false for it. Negated tests give the opposite.

A filter sees what answers show. Where that differs from the stored record, the filter is compiled
against a class that declares the shown fields, and has the class attribute `readers`. That maps a
field's JSON name to a function that computes the field from the stored record.

Untyped JSON, such as a task's `Config`, cannot be checked beforehand. There, a value of an
unsuitable type fails the test.

The body of an `any` or `all` is evaluated on a frame, which is the tuple (outer frame or
record, key, value). A nested `any` or `all` may only iterate within that value, which keeps
the cost linear in the size of the record.
"""

from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from functools import cache, lru_cache
from operator import attrgetter
from typing import Any, Final, assert_never

import msgspec
import re2  # type: ignore[import-untyped]  # its wheel has no stubs
from msgspec import inspect
from msgspec.structs import replace

from nodestate.errors import RequestError
from nodestate.languages.query.expressions import parse_expression
from nodestate.languages.query.tree import (
    AllOf,
    AnyOf,
    Each,
    Expression,
    FieldMatch,
    MatchOperator,
    Negated,
)
from nodestate.model.text import SHOWN_MAX, Timestamp, format_rfc3339, parse_bool

# Selectors: paths into a record. Names and types come from the record's class, so a new
# field can be filtered on with no change here.

Read = Callable[[Any], Any]
"""Returns the value at a path, or `None` if any step is missing."""

_Step = Callable[[Any], Any]


class ValueKind(StrEnum):
    """The JSON type at a path, as error messages name it."""

    TEXT = "a string"
    WHOLE_NUMBER = "an integer"
    NUMBER = "a number"
    BOOLEAN = "true or false"
    MAP = "a map"
    LIST = "a list"
    RECORD = "an object"
    UNTYPED = "any JSON"


class Selector(msgspec.Struct, frozen=True):
    """A type-checked path into a record, with the function that reads the value there.

    `item` is the element type if that value is a list or a map.
    """

    text: str
    kind: ValueKind
    read: Read
    is_nullable: bool = False
    item: inspect.Type | None = None


_SCALARS: Final = {
    inspect.StrType: ValueKind.TEXT,
    inspect.EnumType: ValueKind.TEXT,
    inspect.LiteralType: ValueKind.TEXT,
    inspect.CustomType: ValueKind.TEXT,
    inspect.IntType: ValueKind.WHOLE_NUMBER,
    inspect.FloatType: ValueKind.NUMBER,
    inspect.BoolType: ValueKind.BOOLEAN,
    inspect.BytesType: ValueKind.TEXT,
    inspect.AnyType: ValueKind.UNTYPED,
    inspect.NoneType: ValueKind.UNTYPED,
}
_KINDS_OF_UNTYPED: Final = {
    str: ValueKind.TEXT,
    int: ValueKind.WHOLE_NUMBER,
    float: ValueKind.NUMBER,
    bool: ValueKind.BOOLEAN,
    dict: ValueKind.MAP,
    list: ValueKind.LIST,
    tuple: ValueKind.LIST,
}


def find_selector(path: Sequence[str], record: type[msgspec.Struct]) -> Selector:
    """Resolve a path in a record type; raise `RequestError`, naming the part that is invalid."""
    return select_in(_type_of(record), path)


def select_in(found: inspect.Type, path: Sequence[str], *, name: str = "") -> Selector:
    """Resolve a path that starts at a value of type `found`; errors call that value `name`."""
    path = (name, *path) if name else path
    steps: list[_Step] = []
    found, is_nullable = _without_null(found)
    for position in range(1 if name else 0, len(path)):
        found, step = _follow(found, path[position], shown_path(path[:position]))
        steps.append(step)
        found, is_nullable = _without_null(found)
    if isinstance(found, inspect.CustomType):
        assert found.cls is Timestamp
        steps.append(_time_text)
    elif isinstance(found, inspect.BytesType):
        steps.append(lambda value: b64encode(value).decode())
    return Selector(
        shown_path(path), _kind(found), _reader(steps), is_nullable, _item(found)
    )


def shown_path(path: Sequence[str]) -> str:
    """Return a path as a user would write it: `LastDrain.Meta["owner"]`."""
    shown = ""
    for part in path:
        if not part.replace("_", "a").isalnum() or not part[:1].isalpha():
            shown += f'["{part}"]'
        else:
            shown += f".{part}" if shown else part
    return shown


@cache
def _type_of(record: type[msgspec.Struct]) -> inspect.Type:
    return inspect.type_info(record)


def _follow(found: inspect.Type, part: str, where: str) -> tuple[inspect.Type, _Step]:
    if isinstance(found, inspect.StructType):
        field = _fields(found.cls).get(part)
        if field is None:
            raise RequestError(_unknown_field(found.cls, part, where))
        readers = getattr(found.cls, "readers", {})
        return field.type, readers.get(part) or _field_step(field)
    if _kind(found) is ValueKind.UNTYPED:
        return found, _untyped_step(part)
    if isinstance(found, inspect.DictType):
        return found.value_type, _key_step(part)
    if isinstance(found, inspect.ListType | inspect.VarTupleType):
        if not _is_position(part):
            raise RequestError(f"{where} is a list: {part!r} is no position in it")
        return found.item_type, _position_step(int(part))
    raise RequestError(f"{where} is {_kind(found)}: there is no {part!r} in it")


def _is_position(part: str) -> bool:
    return part.isascii() and part.isdigit() and len(part) < 10


def _unknown_field(record: type, part: str, where: str) -> str:
    known = ", ".join(_fields(record))
    of_what = f" of {where}" if where else ""
    return f"no field{of_what} is called {part!r}; there are {known}"


@cache
def _fields(record: type) -> Mapping[str, inspect.Field]:
    """Return a record's fields by their names in JSON."""
    found = inspect.type_info(record)
    assert isinstance(found, inspect.StructType)
    return {field.encode_name: field for field in found.fields}


def _without_null(found: inspect.Type) -> tuple[inspect.Type, bool]:
    if not isinstance(found, inspect.UnionType):
        return found, False
    rest = [part for part in found.types if not isinstance(part, inspect.NoneType)]
    assert len(rest) == 1, "a field of a record has one type, and may be null"
    return rest[0], True


def _kind(found: inspect.Type) -> ValueKind:
    if isinstance(found, inspect.StructType):
        return ValueKind.RECORD
    if isinstance(found, inspect.DictType):
        return ValueKind.MAP
    if isinstance(found, inspect.ListType | inspect.VarTupleType):
        return ValueKind.LIST
    return _SCALARS[type(found)]


def _item(found: inspect.Type) -> inspect.Type | None:
    if isinstance(found, inspect.DictType):
        return found.value_type
    if isinstance(found, inspect.ListType | inspect.VarTupleType):
        return found.item_type
    return found if _kind(found) is ValueKind.UNTYPED else None


def _field_step(field: inspect.Field) -> _Step:
    get = attrgetter(field.name)
    # `inspect` shows a field that may be unset as optional, but without any default.
    has_default = (field.default, field.default_factory) != (msgspec.NODEFAULT,) * 2
    if field.required or has_default:
        return get
    return lambda record: None if (value := get(record)) is msgspec.UNSET else value


def _key_step(key: str) -> _Step:
    def step(value: Mapping[str, Any]) -> Any:
        return value.get(key)

    return step


def _position_step(position: int) -> _Step:
    def step(value: Sequence[Any]) -> Any:
        return value[position] if position < len(value) else None

    return step


def _untyped_step(part: str) -> _Step:
    in_list = _position_step(int(part)) if _is_position(part) else None

    def step(value: Any) -> Any:
        if isinstance(value, dict):
            return value.get(part)
        return in_list(value) if in_list and isinstance(value, list | tuple) else None

    return step


def _time_text(value: Timestamp) -> str | None:
    return format_rfc3339(value.ns)


def _reader(steps: Sequence[_Step]) -> Read:
    """Chain the steps, stopping at the first `None`."""
    if len(steps) == 1:
        return steps[0]

    def read(record: Any) -> Any:
        value = record
        for step in steps:
            value = step(value)
            if value is None:
                return None
        return value

    return read


PATTERNS_MAX: Final = 8
"""The maximum number of regular expressions in one filter."""
COLLECTIONS_MAX: Final = 8
"""The maximum number of uses of `any` and `all` in one expression."""
PATTERN_BYTES_MAX: Final = 1 << 20
"""Memory limit of one compiled regular expression."""
FILTERS_KEPT_MAX: Final = 256
VALUES_KEPT_MAX: Final = 256
"""How many values' results are cached for each regular expression."""
SHORT_FILTER_CHARACTERS_MAX: Final = 128
"""The maximum length of a filter that is parsed at once, without waiting for a turn.

Parsing a filter of this length takes about a millisecond.
"""
STEP_RECORDS_MAX: Final = 128
STEP_CHARACTERS_MAX: Final = 16_384
"""The limit on a filter's length times the number of records that it is tried on in one step. It
keeps a step within a few milliseconds."""
USUAL_COLLECTION_ITEMS: Final = 32
"""How many items an `any` or `all` is assumed to iterate over, such as a node's attributes."""


_COMPARED: Final = frozenset(
    {ValueKind.TEXT, ValueKind.BOOLEAN, ValueKind.WHOLE_NUMBER, ValueKind.NUMBER}
)

_Predicate = Callable[[Any], bool]
_ValueTest = Callable[[Any], bool]
_Find = Callable[[Sequence[str]], Selector]
"""Resolves a path in the current scope."""


class Filter:
    """A compiled filter expression, which says whether a record matches.

    `fields` names the record's top-level fields that the filter reads.
    """

    __slots__ = ("_predicate", "expression", "fields", "text")

    def __init__(
        self, text: str, expression: Expression, predicate: _Predicate, fields: set[str]
    ) -> None:
        self.text = text
        self.expression = expression
        self.fields = fields
        self._predicate = predicate

    def matches(self, record: Any) -> bool:
        return self._predicate(record)


def records_per_step(text: str) -> int:
    """Return how many records a filter may be tried on before other work gets a turn.

    Costs vary widely: for one node, the longest filter inside `any` takes 10 ms, and a short filter
    a microsecond. The cost is estimated from the text. Its length bounds the number of tests, and a
    brace indicates `any` or `all`.
    """
    cost = len(text)
    if "{" in text:
        cost *= USUAL_COLLECTION_ITEMS
    if cost * STEP_RECORDS_MAX <= STEP_CHARACTERS_MAX:
        return STEP_RECORDS_MAX
    return max(STEP_CHARACTERS_MAX // cost, 1)


@lru_cache(maxsize=FILTERS_KEPT_MAX)
def compile_filter(text: str, record: type[msgspec.Struct]) -> Filter:
    """Compile a filter for a record type, or raise `RequestError`."""
    if not text.isprintable() and any("\ud800" <= one <= "\udfff" for one in text):
        raise RequestError("expression is not valid Unicode")
    expression = parse_expression(text)
    parts = [*_parts(expression)]
    pattern_count = sum(
        isinstance(part, FieldMatch) and part.operator is MatchOperator.MATCHES
        for part in parts
    )
    _check_count(pattern_count, "regular expressions", PATTERNS_MAX)
    collection_count = sum(isinstance(part, Each) for part in parts)
    _check_count(collection_count, "`any` and `all`", COLLECTIONS_MAX)
    fields: set[str] = set()

    def find(path: Sequence[str]) -> Selector:
        fields.add(path[0])
        return find_selector(path, record)

    return Filter(text, expression, _predicate(expression, find), fields)


def _parts(expression: Expression) -> Iterator[Expression]:
    """Yield an expression and all its subexpressions."""
    yield expression
    match expression:
        case FieldMatch():
            return
        case Negated() | Each():
            yield from _parts(expression.part)
        case AllOf() | AnyOf():
            for part in expression.parts:
                yield from _parts(part)
        case _:
            assert_never(expression)


def _check_count(count: int, what: str, most: int) -> None:
    if count > most:
        raise RequestError(
            f"expression has more than {most} {what}, which is the most that is allowed"
        )


def _predicate(expression: Expression, find: _Find, element: str = "") -> _Predicate:
    """Compile a subexpression into a predicate.

    Inside an `any` or `all`, `element` names the value that is being tested; otherwise it is "".
    """
    match expression:
        case FieldMatch():
            return _match(expression, find)
        case Negated():
            part = _predicate(expression.part, find, element)
            return lambda one: not part(one)
        case AllOf():
            return _all_of([_predicate(one, find, element) for one in expression.parts])
        case AnyOf():
            return _any_of([_predicate(one, find, element) for one in expression.parts])
        case Each():
            return _each(expression, find, element)
        case _:
            assert_never(expression)


def _each(wanted: Each, find: _Find, element: str) -> _Predicate:
    if element and wanted.path[0] != element:
        raise RequestError(
            "`any` and `all` inside another can only go through a part of its value, "
            f"{element}"
        )
    over = find(wanted.path)
    if over.item is None:
        raise RequestError(_type_error(over, "be gone through"))
    is_map = over.kind is ValueKind.MAP
    key_name, value_name = wanted.names[0], wanted.names[-1]
    # In untyped JSON, the type of the collection is known only for each record.
    is_untyped = over.kind is ValueKind.UNTYPED
    has_one_name = len(wanted.names) == 1
    if has_one_name:
        key_name, value_name = (key_name, "") if is_map else ("", value_name)

    def find_within(path: Sequence[str]) -> Selector:
        if path[0] == value_name:
            assert over.item is not None
            return _from(select_in(over.item, path[1:], name=value_name), _VALUE)
        if path[0] == key_name:
            kind = _KEY_TYPES[over.kind]
            return _from(select_in(kind, path[1:], name=key_name), _KEY)
        return _from(find(path), _OUTER)

    is_wanted = _predicate(wanted.part, find_within, value_name or "its value")
    read, is_all = over.read, wanted.is_all

    def is_true(frame: Any) -> bool:
        items = read(frame) or ()
        if is_untyped and not isinstance(items, dict | list | tuple):
            items = ()
        elif is_untyped and has_one_name:
            items = [*items]  # the one name stands for a map's key
        pairs = items.items() if isinstance(items, dict) else enumerate(items)
        for key, value in pairs:
            if is_wanted((frame, key, value)) is not is_all:
                return not is_all
        return is_all

    return is_true


_KEY_TYPES: Final = {
    ValueKind.MAP: inspect.StrType(),
    ValueKind.LIST: inspect.IntType(),
    ValueKind.UNTYPED: inspect.AnyType(),
}
_OUTER, _KEY, _VALUE = range(3)
"""The positions in a frame: the tuple on which the body of an `any` or `all` is evaluated."""


def _from(selector: Selector, place: int) -> Selector:
    """Return a copy of `selector` that reads from `frame[place]`, for use inside `any` or `all`."""
    read = selector.read
    return replace(selector, read=lambda frame: read(frame[place]))


def _all_of(parts: list[_Predicate]) -> _Predicate:
    def is_true(record: Any) -> bool:
        for part in parts:  # noqa: SIM110  a generator costs more than the tests
            if not part(record):
                return False
        return True

    return is_true


def _any_of(parts: list[_Predicate]) -> _Predicate:
    def is_true(record: Any) -> bool:
        for part in parts:  # noqa: SIM110  a generator costs more than the tests
            if part(record):
                return True
        return False

    return is_true


def _match(wanted: FieldMatch, find: _Find) -> _Predicate:
    selector = find(wanted.path)
    read, question = selector.read, _value_test(selector, wanted)
    of_absent = wanted.operator in {MatchOperator.EMPTY, MatchOperator.NULL}
    if_true, if_absent = not wanted.is_negated, of_absent != wanted.is_negated

    def is_true(record: Any) -> bool:
        value = read(record)
        if value is None:
            return if_absent
        return question(value) is if_true

    return is_true


def _value_test(selector: Selector, wanted: FieldMatch) -> _ValueTest:
    """Return the test for a value that is not `None`."""
    if selector.kind is ValueKind.UNTYPED:
        return _untyped_test(selector, wanted)
    match wanted.operator:
        case MatchOperator.EQUAL:
            return _equal(selector, wanted.value)
        case MatchOperator.IN:
            return _contains(selector, wanted.value)
        case MatchOperator.EMPTY:
            return _is_empty(selector)
        case MatchOperator.NULL:
            return lambda _: False
        case MatchOperator.MATCHES:
            return _matches(selector, wanted.value)
        case _:
            assert_never(wanted.operator)


def _untyped_test(selector: Selector, wanted: FieldMatch) -> _ValueTest:
    """Return a test that goes by each value's type, and is false for an unsuitable type."""
    if wanted.operator is MatchOperator.MATCHES:  # an invalid pattern is still refused
        is_found = _matches(replace(selector, kind=ValueKind.TEXT), wanted.value)
        return lambda value: isinstance(value, str) and is_found(value)
    tests = {}
    for type_, kind in _KINDS_OF_UNTYPED.items():
        with suppress(RequestError):
            tests[type_] = _value_test(replace(selector, kind=kind), wanted)
    return lambda value: type(value) in tests and tests[type(value)](value)


def _equal(selector: Selector, text: str) -> _ValueTest:
    wanted = _wanted(selector, text)
    return lambda value: bool(value == wanted)


def _wanted(selector: Selector, text: str) -> object:
    """Convert a filter's literal to the type of the selected field, or raise `RequestError`."""
    match selector.kind:
        case ValueKind.TEXT:
            return text
        case ValueKind.BOOLEAN:
            if (truth := parse_bool(text)) is not None:
                return truth
        case ValueKind.WHOLE_NUMBER | ValueKind.NUMBER:
            try:
                return (
                    float(text) if selector.kind is ValueKind.NUMBER else int(text, 0)
                )
            except ValueError:
                pass
        case _:
            raise RequestError(_type_error(selector, "be compared with ==, !="))
    raise RequestError(
        f"{selector.text} is {selector.kind}, which {text[:SHOWN_MAX]!r} is not"
    )


def _contains(selector: Selector, text: str) -> _ValueTest:
    if selector.kind is ValueKind.LIST and selector.item is not None:
        item = select_in(selector.item, (), name=selector.text)
        if item.kind is ValueKind.UNTYPED:
            is_equal = _untyped_test(
                item, FieldMatch((), MatchOperator.EQUAL, text, False)
            )
            return lambda value: any(map(is_equal, value))
        if item.kind in _COMPARED:
            wanted = _wanted(item, text)
            return lambda value: wanted in value
    if selector.kind not in {ValueKind.TEXT, ValueKind.MAP}:
        raise RequestError(_type_error(selector, "contain a value"))
    return lambda value: text in value


def _is_empty(selector: Selector) -> _ValueTest:
    if selector.kind in {ValueKind.TEXT, ValueKind.MAP, ValueKind.LIST}:
        return lambda value: not value
    if selector.is_nullable:
        return lambda _: False
    raise RequestError(_type_error(selector, "be empty"))


def _matches(selector: Selector, pattern: str) -> _ValueTest:
    if selector.kind is not ValueKind.TEXT:
        raise RequestError(_type_error(selector, "match a regular expression"))
    options = re2.Options()
    options.max_mem = PATTERN_BYTES_MAX
    options.log_errors = False
    try:
        search = re2.compile(pattern, options).search
    except re2.error as error:
        reason = error.args[0] if error.args else b""
        shown = reason.decode(errors="replace") if isinstance(reason, bytes) else reason
        raise RequestError(
            f"regular expression {pattern[:SHOWN_MAX]!r}: {shown}"
        ) from error

    # A search takes 5 µs, and in most fleets a field has only a few distinct values.
    @lru_cache(maxsize=VALUES_KEPT_MAX)
    def is_found(value: str) -> bool:
        return search(value) is not None

    return is_found


def _type_error(selector: Selector, question: str) -> str:
    return f"{selector.text} is {selector.kind}: it cannot {question}"
