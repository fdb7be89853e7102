"""Decodes the JSON of an answer.

Nomad's servers, written in Go, send `null` for an empty list or map, so `null` is read as empty.
"""

from collections.abc import Callable
from functools import cache
from typing import Any, Final

import msgspec
from msgspec import inspect

from nodestate.model.encoding import from_json_value
from nodestate.model.fields import records_in, with_empties

_type_info: Final[Callable[[Any], inspect.Type]] = cache(inspect.type_info)
_records_in: Final[Callable[[Any], set[Any]]] = cache(records_in)


def decode_answer[T](body: bytes, kind: type[T]) -> T:
    """Decode JSON as `kind`, or raise one of msgspec's errors."""
    try:
        value = msgspec.json.decode(body, type=kind, dec_hook=from_json_value)
    except msgspec.ValidationError:
        filled = _without_nulls(msgspec.json.decode(body), _type_info(kind))
        body = msgspec.json.encode(filled)
        value = msgspec.json.decode(body, type=kind, dec_hook=from_json_value)
    return with_empties(value) if _records_in(kind) else value


def _without_nulls(value: Any, info: inspect.Type) -> Any:
    """Return decoded JSON without the nulls that the type `info` does not allow.

    Such a null becomes an empty list or map. An optional field of a record that is null is
    dropped, so that the field gets its default.
    """
    match info, value:
        case inspect.Metadata(), _:
            return _without_nulls(value, info.type)
        case inspect.UnionType(), _ if value is not None or not info.includes_none:
            return _without_nulls(value, info.types[0])
        case inspect.CollectionType(), list() | None:
            return [_without_nulls(one, info.item_type) for one in value or ()]
        case inspect.DictType(), dict() | None:
            pairs = (value or {}).items()
            return {key: _without_nulls(one, info.value_type) for key, one in pairs}
        case inspect.StructType(), dict():
            return {
                key: _without_nulls(value[key], field.type)
                for field in info.fields
                if (key := field.encode_name) in value
                and (value[key] is not None or field.required)
            }
        case _:
            return value
