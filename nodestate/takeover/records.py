"""Decodes one record of Nomad's snapshot into the matching class of nodestate.

Nomad writes texts, bytes and times all as msgpack strings, so only the field's type tells them
apart. `nil` is the same as an omitted field. Errors name the field, never its value.
"""

import math
from collections.abc import Callable
from functools import cache
from itertools import compress
from typing import Any, Final, NoReturn, cast

import msgpack
import msgspec
from msgspec import inspect

from nodestate.model.decoding import INTEGER_MAX, INTEGER_MIN, NESTING_MAX
from nodestate.model.encoding import TIME_NS_MAX, TIME_NS_MIN, decode_go_time
from nodestate.model.text import NO_TIME, Timestamp

VALUES_MAX: Final = 500_000
"""The maximum number of values in one record, which bounds the memory of the decoded record.

A value of one byte may decode to a hundred bytes.
"""
KEY_SHOWN_MAX: Final = 64

Fields = dict[bytes, Any]
"""A record as `unpack` returns it: keys and strings are still `bytes`."""

_PARTS: Final = msgspec.msgpack.Decoder(dict[str, msgspec.Raw])
_NOT_A_RECORD: Final = "is not a record as Nomad writes it"

_Convert = Callable[[Any, set[str]], Any]


class RecordError(Exception):
    """A record of the snapshot cannot be used.

    As the error propagates, each enclosing record appends its field's name to `path`.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason
        self.path: list[str] = []

    def text(self) -> str:
        return f"{'.'.join(reversed(self.path)) or 'it'} {self.reason}"


def split(encoded: bytes) -> dict[str, msgspec.Raw]:
    """Return the fields of a record, each still encoded."""
    if len(encoded) > VALUES_MAX:
        unpack(encoded)  # which counts the values
    try:
        return _PARTS.decode(encoded)
    except msgspec.MsgspecError, ValueError, RecursionError:
        raise RecordError(_NOT_A_RECORD) from None


def unpack(encoded: bytes | msgspec.Raw) -> Fields:
    """Decode a record's msgpack, and leave all its strings as `bytes`."""
    value_count = 0

    def count(values: list[Any] | Fields) -> object:
        nonlocal value_count
        value_count += len(values) + 1
        if value_count > VALUES_MAX:
            raise RecordError(f"has over {VALUES_MAX} values")
        return values

    hook = count if len(encoded) > VALUES_MAX else None
    try:
        fields = msgpack.unpackb(
            encoded,
            raw=True,
            object_hook=hook,
            list_hook=hook,
            ext_hook=_refuse_extension,
            max_array_len=min(len(encoded), VALUES_MAX),
            max_map_len=VALUES_MAX,
        )
    except ValueError, TypeError:
        # The library's text may quote the record.
        raise RecordError(_NOT_A_RECORD) from None
    if type(fields) is not dict:
        raise RecordError(_NOT_A_RECORD)
    return fields


def _refuse_extension(*_: object) -> NoReturn:
    raise ValueError


def convert[T](fields: Fields, kind: type[T], unknown: set[str]) -> T:
    """Convert Nomad's fields to an instance of `kind`.

    The name of each field that is set, but that nodestate's class lacks, is added to `unknown`.
    """
    record: T = _converter(cast("Any", kind))(fields, unknown)
    return record


def take[T](fields: Fields, key: str, kind: type[T], default: T) -> T:
    """Remove the field `key`, and return its value as a `kind`; `default` if it is absent or nil.

    This is for fields that nodestate's record lacks, or has in another form.
    """
    value = fields.pop(key.encode(), None)
    try:
        return default if value is None else _converter(cast("Any", kind))(value, set())
    except RecordError as error:
        error.path.append(key)
        raise


def as_json(value: Any, depth: int = 0) -> Any:
    """Convert a free-form value, such as a job, to what decoding its JSON would give."""
    kind = type(value)
    if kind is bytes:
        return value.decode("utf-8", "replace")
    if depth > NESTING_MAX:
        raise RecordError("is nested too deeply")
    if kind is dict:
        return {
            key.decode("utf-8", "replace"): as_json(one, depth + 1)
            for key, one in value.items()
        }
    if kind is list:
        return [as_json(one, depth + 1) for one in value]
    if kind is float:
        # Go reads every number of JSON as a float, and writes a whole one without a point.
        number = _number(value, set())
        is_whole = number.is_integer() and abs(number) <= INTEGER_MAX
        return int(number) if is_whole else number
    if value is None or kind in (int, bool):
        return value
    raise RecordError("is no JSON value")


def _text(value: Any, unknown: set[str]) -> str:
    return _bytes(value, unknown).decode("utf-8", "replace")


def _bytes(value: Any, _: set[str]) -> bytes:
    if type(value) is not bytes:
        raise RecordError("is not a string")
    return value


def _boolean(value: Any, _: set[str]) -> bool:
    if type(value) is not bool:
        raise RecordError("is not true or false")
    return value


def _integer(value: Any, _: set[str]) -> int:
    if type(value) is not int or not INTEGER_MIN <= value <= INTEGER_MAX:
        raise RecordError("is not a 64-bit integer")
    return value


def _number(value: Any, _: set[str]) -> float:
    if type(value) not in (float, int):
        raise RecordError("is not a number")
    return float(value) if math.isfinite(value) else 0.0


def _time(value: Any, _: set[str]) -> Timestamp:
    if type(value) is not bytes or len(value) not in (15, 16):
        raise RecordError("is not a time")
    if (unix_ns := decode_go_time(value)) is None:
        return NO_TIME
    return Timestamp(max(TIME_NS_MIN, min(unix_ns, TIME_NS_MAX)))


_SCALARS: Final[dict[type[inspect.Type], _Convert]] = {
    inspect.StrType: _text,
    inspect.BytesType: _bytes,
    inspect.BoolType: _boolean,
    inspect.IntType: _integer,
    inspect.FloatType: _number,
    inspect.AnyType: lambda value, _: as_json(value),
    inspect.NoneType: lambda *_: None,
}


@cache
def _converter(kind: Any) -> _Convert:
    return _converter_for(inspect.type_info(kind))


def _converter_for(info: inspect.Type) -> _Convert:
    match info:
        case inspect.StructType():
            return _record_converter(info)
        case inspect.DictType():
            return _map_converter(info.value_type)
        case inspect.ListType():
            return _list_converter(_converter_for(info.item_type), list)
        case inspect.VarTupleType():
            return _list_converter(_converter_for(info.item_type), tuple)
        case inspect.UnionType():
            given = _converter_for(info.types[0])
            return lambda value, unknown: (
                None if value is None else given(value, unknown)
            )
        case inspect.EnumType():
            return _word_converter(list(info.cls))
        case inspect.LiteralType():
            return _word_converter(list(info.values))
        case inspect.CustomType(cls=cls) if cls is Timestamp:
            return _time
        case _:
            return _SCALARS[type(info)]


def _record_converter(info: inspect.StructType) -> _Convert:
    cls = info.cls
    known = {
        field.encode_name.encode(): (field.name, _converter_for(field.type))
        for field in info.fields
    }
    # Most values are zero, and skipping them halves the time. That is right only for fields whose
    # default is zero too, so the other fields get a second look.
    with_other_default = [
        field.encode_name.encode()
        for field in info.fields
        if field.default not in ("", 0)
    ]

    def convert_record(fields: Any, unknown: set[str]) -> Any:
        if type(fields) is not dict:
            raise RecordError("is not a record")
        found, key = {}, b""
        try:
            for key, value in compress(fields.items(), fields.values()):
                if field := known.get(key):
                    found[field[0]] = field[1](value, unknown)
                else:
                    shown = key[:KEY_SHOWN_MAX].decode("utf-8", "replace")
                    unknown.add(f"{cls.__name__}.{shown}")
            for key in with_other_default:
                if not (value := fields.get(key)) and value is not None:
                    name, convert_field = known[key]
                    found[name] = convert_field(value, unknown)
        except RecordError as error:
            error.path.append(key.decode())
            raise
        try:
            return cls(**found)
        except TypeError:
            raise RecordError("lacks a field that it needs") from None

    return convert_record


def _map_converter(info: inspect.Type) -> _Convert:
    item, keeps_nil = _converter_for(info), isinstance(info, inspect.UnionType)

    def convert_map(value: Any, unknown: set[str]) -> dict[str, Any]:
        if type(value) is not dict:
            raise RecordError("is not a map")
        # Sort the keys, as they are on a server that has loaded the record from a snapshot.
        return {
            key.decode("utf-8", "replace"): item(value[key], unknown)
            for key in sorted(value)
            if keeps_nil or value[key] is not None
        }

    return convert_map


def _list_converter(item: _Convert, kind: Callable[[Any], Any]) -> _Convert:
    def convert_list(value: Any, unknown: set[str]) -> Any:
        if type(value) is not list:
            raise RecordError("is not a list")
        return kind([item(one, unknown) for one in value if one is not None])

    return convert_list


def _word_converter(words: list[Any]) -> _Convert:
    known = {str(word).encode(): word for word in words}

    def convert_word(value: Any, _: set[str]) -> Any:
        if type(value) is not bytes or value not in known:
            raise RecordError(f"is none of {', '.join(words)}")
        return known[value]

    return convert_word
