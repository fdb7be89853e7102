"""Converts parsed JSON into structs.

As in Go, keys match in any case, and `null` is the same as an omitted field. Unknown keys are
skipped: `server.api.request_check` judges those. A field in two spellings is an error, and so is any other
mismatch. An error gives the path, the type that was found and the expected one, but never the value.

`to_struct` converts a body in one pass, which heartbeats and registrations need for their speed.
`respelled` reads only the keys: a job gets its defaults before it is converted.
"""

import json
import math
import re
from collections.abc import Callable, Hashable, Iterable, Mapping
from functools import cache, partial
from types import NoneType
from typing import Any, Final, NamedTuple, get_origin

import msgspec
from msgspec import inspect

from nodestate.errors import RequestError
from nodestate.model.encoding import from_json_value
from nodestate.model.fields import fields_of, types_in
from nodestate.model.text import IN_NANOSECONDS, Timestamp

INTEGER_MAX: Final = (1 << 63) - 1
INTEGER_MIN: Final = -(1 << 63)
NESTING_MAX: Final = 64
"""Depth of free-form values, such as a task's `Config`."""
WHERE_CHARACTERS_MAX: Final = 200
UNKNOWN_KEYS_MAX: Final = 64
KEY_CHARACTERS_MAX: Final = 64

_DURATION: Final = re.compile(r"-?(?:[0-9.]{1,20}(?:ns|us|ms|s|m|h|d)){1,6}")


_Fit = Callable[[Any], Any]


def to_struct[T: msgspec.Struct](value: Any, kind: type[T], where: str = "") -> T:
    """Convert parsed JSON into a struct, or raise `RequestError`; `null` counts as `{}`.

    `where` is the path of a value that is only a part of the body.
    """
    try:
        fitted: T = _plan(kind)({} if value is None else value)
    except MisfitError as misfit:
        if where:
            misfit.path.append(where)
        raise RequestError(
            misfit_text(misfit.where(), misfit.found, misfit.expected)
        ) from None
    return fitted


def misfit_text(where: str, found: str, expected: str) -> str:
    """Return the error text for a body that does not fit its type."""
    place = f" at {where}" if where else ""
    return f"request body{place}: found {found}, expected {expected}"


class MisfitError(Exception):
    """A value of the wrong type or size; each enclosing value adds its key to `path`."""

    def __init__(self, found: str, expected: str) -> None:
        super().__init__(found, expected)
        self.found = found
        self.expected = expected
        self.path: list[str | int] = []

    def where(self) -> str:
        """Return the place as `DrainSpec.Deadline` or `Specs[1]`."""
        text = ""
        for step in reversed(self.path):
            text += f"[{step}]" if isinstance(step, int) else f".{step}"
            if len(text) > WHERE_CHARACTERS_MAX:
                text = f"{text[: WHERE_CHARACTERS_MAX + 1]}..."
                break
        return text.removeprefix(".")


def _unfit(value: Any, expected: str) -> MisfitError:
    return MisfitError(_kind_of(value), expected)


def _kind_of(value: Any) -> str:
    match value:
        case None:
            return "null"
        case bool():
            return "a boolean"
        case str():
            return "a string"
        case int():
            return "an integer"
        case float():
            return "a number"
        case dict():
            return "an object"
        case _:
            return "a list"


@cache
def _plan(kind: Hashable) -> _Fit:
    """Return the converter for a type; it is built once."""
    return _plan_for(inspect.type_info(kind))


def _plan_for(info: inspect.Type) -> _Fit:
    match info:
        case inspect.StructType():
            return _plan_struct(info)
        case inspect.DictType():
            return _plan_map(info)
        case inspect.ListType() | inspect.VarTupleType():
            return _plan_list(info)
        case inspect.UnionType():
            return _plan_optional(info)
        case inspect.EnumType(cls=words):
            return partial(_fit_word, {word.value: word for word in words})
        case inspect.CustomType(cls=cls) if cls is Timestamp:
            return _fit_time
        case _:
            return _SCALARS[type(info)]


def _fit_text(value: Any) -> str:
    if not isinstance(value, str):
        raise _unfit(value, "a string")
    return value


def _fit_word(words: Mapping[str, Any], value: Any) -> Any:
    if _fit_text(value) not in words:
        raise MisfitError("an unknown value", " or ".join(words))
    return words[value]


def _fit_boolean(value: Any) -> bool:
    if not isinstance(value, bool):
        raise _unfit(value, "true or false")
    return value


def _fit_integer(value: Any) -> int:
    if not isinstance(value, int) or isinstance(value, bool):
        expected = "an integer"
        if isinstance(value, float):
            expected += ", without a point or an exponent"
        elif isinstance(value, str) and _DURATION.fullmatch(value):
            expected += IN_NANOSECONDS
        raise _unfit(value, expected)
    if not INTEGER_MIN <= value <= INTEGER_MAX:
        raise MisfitError("a number out of range", "a signed 64-bit integer")
    return value


def _fit_number(value: Any) -> float:
    if not isinstance(value, int | float) or isinstance(value, bool):
        raise _unfit(value, "a number")
    try:
        number = float(value)
    except OverflowError:
        number = math.inf
    if not math.isfinite(number):
        raise MisfitError("a number out of range", "a 64-bit floating-point number")
    return number


def _fit_anything(value: Any, depth: int = 0) -> Any:
    """Accept any JSON within the depth limit; integers are not range-checked here."""
    if depth > NESTING_MAX:
        expected = f"at most {NESTING_MAX} levels (NESTING_MAX)"
        raise MisfitError("lists or objects nested too deeply", expected)
    match value:
        case dict():
            return {
                key: within(key, _fit_anything, part, depth + 1)
                for key, part in value.items()
            }
        case list() if depth < NESTING_MAX and _are_texts(value):
            return value
        case list():
            return [
                within(position, _fit_anything, part, depth + 1)
                for position, part in enumerate(value)
            ]
        case float():
            return _fit_number(value)
        case _:
            return value


def within(step: str | int, fit_part: Callable[..., Any], *arguments: Any) -> Any:
    """Convert a nested value, adding its key to the path of an error."""
    try:
        return fit_part(*arguments)
    except MisfitError as misfit:
        misfit.path.append(step)
        raise


def _fit_time(value: Any) -> Timestamp:
    try:
        time: Timestamp = from_json_value(Timestamp, value)
    except ValueError:
        raise _unfit(value, "an RFC 3339 time or null") from None
    return time


_SCALARS: Final[Mapping[type[inspect.Type], _Fit]] = {
    inspect.StrType: _fit_text,
    inspect.BoolType: _fit_boolean,
    inspect.IntType: _fit_integer,
    inspect.FloatType: _fit_number,
    inspect.AnyType: _fit_anything,
}


def _plan_struct(info: inspect.StructType) -> _Fit:
    cls = info.cls
    by_key = {}
    for one in info.fields:
        key, is_nullable = one.encode_name, isinstance(one.type, inspect.UnionType)
        by_key[key] = one.name, key, _plan_for(one.type), is_nullable
    by_lower = {key.lower(): by_key[key] for key in reversed(by_key)}

    def fit_object(value: Any) -> Any:
        if not isinstance(value, dict):
            raise _unfit(value, "an object")
        found: dict[str, Any] = {}
        respelt: set[str] | None = None
        for key, part in value.items():
            field = by_key.get(key)
            if field is None:
                field = by_lower.get(key.lower())
                if field is None:
                    continue
                respelt = respelt or set()
                if field[1] in value or field[1] in respelt:
                    raise MisfitError(f"{field[1]} in two spellings", "one")
                respelt.add(field[1])
            name, step, fit_part, is_nullable = field
            if part is None:
                if is_nullable:
                    found[name] = None
                continue
            try:
                found[name] = fit_part(part)
            except MisfitError as misfit:
                misfit.path.append(step)
                raise
        return cls(**found)

    return fit_object


def _plan_map(info: inspect.DictType) -> _Fit:
    plan, zero = _plan_for(info.value_type), _zero_of(info.value_type)

    def fit_map(value: Any) -> Any:
        if not isinstance(value, dict):
            raise _unfit(value, "an object")
        if plan is _fit_text and _are_texts(value.values()):
            return value
        return {
            key: zero() if part is None else within(key, plan, part)
            for key, part in value.items()
        }

    return fit_map


def _are_texts(values: Iterable[Any]) -> bool:
    """Say whether all values are strings, without a Python loop: there may be any number."""
    return {str}.issuperset(map(type, values))


def _plan_list(info: inspect.ListType | inspect.VarTupleType) -> _Fit:
    plan, zero = _plan_for(info.item_type), _zero_of(info.item_type)
    is_list = isinstance(info, inspect.ListType)

    def fit_list(value: Any) -> Any:
        if not isinstance(value, list):
            raise _unfit(value, "a list")
        if plan in {_fit_text, _fit_anything} and _are_texts(value):
            return value if is_list else tuple(value)
        parts = [
            zero() if part is None else within(position, plan, part)
            for position, part in enumerate(value)
        ]
        return parts if is_list else tuple(parts)

    return fit_list


def _plan_optional(info: inspect.UnionType) -> _Fit:
    (inner,) = [part for part in info.types if not isinstance(part, inspect.NoneType)]
    plan = _plan_for(inner)
    if not isinstance(inner, inspect.DictType):
        return plan

    def fit_optional_map(value: Any) -> Any:
        # Decode an empty map as `None`; Nomad shows both as `null`.
        return plan(value) or None

    return fit_optional_map


def _zero_of(info: inspect.Type) -> Callable[[], Any]:
    """Return a factory of Go's zero value, for a `null` in a list or map."""
    match info:
        case inspect.StructType():
            return info.cls
        case inspect.StrType():
            return str
        case inspect.IntType():
            return int
        case inspect.AnyType():
            return type(None)
        case _:
            raise AssertionError(f"no zero value for {info}")


# Keys alone, for JSON that gets defaults or is stored before it is converted


class Key(NamedTuple):
    """A known key, with the keys of the block, list of blocks or map of blocks under it."""

    name: str
    inner: Keys | None = None
    record: type[msgspec.Struct] | None = None
    is_map: bool = False
    is_optional: bool = False
    has_texts: bool = False
    is_ignored: bool = False
    is_kept: bool = False
    """Whether the blocks under it are stored as they were sent."""
    unset: tuple[object, ...] = ()
    """The values that unset this key, even if an earlier spelling of the key has set it.

    A `null` that is not listed here is skipped.
    """


Keys = Mapping[str, Key]
"""The known keys of a block, by their names in lower case."""
OnUnused = Callable[[str, str, Any, Keys], None]
"""A callback for a key without effect; gets the block's path, the key, its value and known keys.

The key is unknown, ignored, or contradicted by a later spelling of it. Without a callback the last
spelling counts, since a stored block may have both.
"""


@cache
def keys_of(kind: type[msgspec.Struct]) -> Keys:
    """Return the keys of a struct's fields."""
    keys = {}
    for field in fields_of(kind):
        types = list(types_in(field.type))
        record = next(
            (
                one
                for one in types
                if isinstance(one, type) and issubclass(one, msgspec.Struct)
            ),
            None,
        )
        keys[field.encode_name.lower()] = Key(
            field.encode_name,
            keys_of(record) if record else None,
            record,
            is_map=any(get_origin(one) is dict for one in types),
            is_optional=NoneType in types or msgspec.UnsetType in types,
            has_texts=dict[str, str] in types,
        )
    return keys


def respelled(
    sent: Any,
    keys: Keys,
    place: str = "",
    on_unused: OnUnused | None = None,
    *,
    is_kept: bool = False,
) -> Any:
    """Return a block, or a list of blocks, with only the known keys, in Nomad's spelling.

    The result has no `null` fields. A value of the wrong type stays, for the conversion to report,
    except in a map of strings, where it raises `RequestError`. Paths are built only if `place` is
    given. With `is_kept` the block stays as it was sent, but is still searched for unused keys.
    """
    if isinstance(sent, list):
        return [
            respelled(one, keys, place and f"{place}[{n}]", on_unused, is_kept=is_kept)
            for n, one in enumerate(sent)
        ]
    if not isinstance(sent, dict):
        return sent
    last = {
        key.name: written
        for written, value in sent.items()
        if (key := keys.get(written.lower())) and (value is not None or key.unset)
    }
    read, kept = {}, dict(sent)
    for written, value in sent.items():
        key = keys.get(written.lower())
        if key is None or key.is_ignored:
            if on_unused is not None:
                on_unused(place, written, value, keys)
        elif last.get(key.name) == written:
            under = _under(key, value, place and f"{place}.{key.name}", on_unused)
            kept[written] = under
            # A block with only unused keys counts as empty. A block with a known key does not, even
            # if that key's value is `null`.
            if under not in key.unset or _has_used_key(value, key.inner or {}):
                read[key.name] = under
        elif on_unused and value is not None and value != sent[last[key.name]]:
            on_unused(place, written, value, keys)
    if is_kept:
        return kept
    # In the struct's order, so that the same one of several wrong values is reported.
    return {key.name: read[key.name] for key in keys.values() if key.name in read}


def _has_used_key(value: Any, keys: Keys) -> bool:
    known = (keys.get(one.lower()) for one in value) if isinstance(value, dict) else ()
    return any(key and not key.is_ignored for key in known)


def _under(key: Key, value: Any, place: str, on_unused: OnUnused | None) -> Any:
    if key.has_texts:
        return _read_texts(value, place or key.name)
    if key.inner is None:
        return value
    if key.is_map and isinstance(value, dict):
        return {
            name: respelled(each, key.inner, place and f"{place}[{name}]", on_unused)
            for name, each in value.items()
        }
    return respelled(value, key.inner, place, on_unused, is_kept=key.is_kept)


_KINDS: Final[Mapping[type, str]] = {
    bool: "true or false",
    int: "an integer",
    list: "a list",
    dict: "an object",
}


def _read_texts(sent: Any, place: str) -> Any:
    """Read a map of texts as Go does, with `null` as `""`; an error names the key."""
    if not isinstance(sent, dict):
        return sent
    for key, value in sent.items():
        if not isinstance(value, str | None):
            shown = json.dumps(key[:KEY_CHARACTERS_MAX])
            raise RequestError(
                f"{place}[{shown}]: found {_KINDS.get(type(value), 'a number')}, expected a string"
            )
    return {key: value or "" for key, value in sent.items()}


def value_at(block: Mapping[str, Any], name: str) -> Any:
    """Return the value of one key of a block that is stored as sent, as `respelled` would."""
    lower = name.lower()
    for key in reversed([*block]):
        if key.lower() == lower and block[key] is not None:
            return block[key]
    return None


def with_keys(block: Mapping[str, Any], keys: Mapping[str, Any]) -> dict[str, Any]:
    """Return `block | keys` without the block's other spellings of `keys`, which are refused."""
    replaced = set(map(str.lower, keys))
    kept = {key: value for key, value in block.items() if key.lower() not in replaced}
    return {**kept, **keys}


def list_at(block: Any, name: str) -> list[Any]:
    """Return the list under a key of JSON that is not converted yet; `[]` for a wrong type."""
    found = value_at(block, name) if isinstance(block, dict) else None
    return found if isinstance(found, list) else []


def dicts_in(value: Any) -> list[dict[str, Any]]:
    """Return the dicts in a list; conversion reports other items later."""
    if not isinstance(value, list):
        return []
    return [each for each in value if isinstance(each, dict)]
