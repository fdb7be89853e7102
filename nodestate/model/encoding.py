"""Encoders: JSON as Nomad writes it, and MessagePack for log and disk; Go's binary time.

Only MessagePack contains the value of a `Secret`.
"""

import struct
from typing import Any, Final

import msgspec

from nodestate.formats.secret import Secret
from nodestate.model.text import (
    NANOSECONDS,
    LocalTimestamp,
    Timestamp,
    format_rfc3339,
    parse_rfc3339,
)

TIME_NS_MIN: Final = -(2**63)
TIME_NS_MAX: Final = 2**64 - 1
"""The range of MessagePack's integers; the longest deadline from today ends in 2318."""
GO_TIME: Final = struct.Struct(">BqIh")
"""Go's binary time: version 1, seconds since the year 1, nanoseconds, zone offset (-1 is UTC)."""
_UNIX_EPOCH_S: Final = 62_135_596_800


def _to_json(value: Any) -> str | None:
    if isinstance(value, Timestamp):
        return (
            value.text() if type(value) is LocalTimestamp else format_rfc3339(value.ns)
        )
    if isinstance(value, Secret):
        return repr(value)  # whoever is meant to read it is sent its text
    raise NotImplementedError(type(value))


def from_json_value(kind: type, value: Any) -> Any:
    """Build the types that JSON does not have; msgspec's `dec_hook` for JSON."""
    if kind is Timestamp:
        if value is None:
            return Timestamp(0)
        if isinstance(value, str):
            return Timestamp(_storable(parse_rfc3339(value)))
        raise ValueError(f"expected an RFC 3339 time, found {type(value).__name__}")
    raise NotImplementedError(kind)


def _storable(ns: int) -> int:
    """Refuse times outside 64 bits of nanoseconds: before 1677, after 2554."""
    if not TIME_NS_MIN <= ns <= TIME_NS_MAX:
        raise ValueError("time out of range")
    return ns


def _to_msgpack(value: Any) -> int | str:
    if isinstance(value, Timestamp):
        return value.ns
    if isinstance(value, Secret):
        return value.reveal()
    raise NotImplementedError(type(value))


def _from_msgpack(kind: type, value: Any) -> Any:
    if kind is Timestamp:
        if isinstance(value, int):
            return Timestamp(value)
        raise ValueError(f"expected nanoseconds, found {type(value).__name__}")
    if kind is Secret:
        if isinstance(value, str):
            return Secret(value)
        raise ValueError(f"expected a secret, found {type(value).__name__}")
    raise NotImplementedError(kind)


JSON: Final = msgspec.json.Encoder(enc_hook=_to_json)
MSGPACK: Final = msgspec.msgpack.Encoder(enc_hook=_to_msgpack, order="deterministic")


def encode_json(value: object) -> bytes:
    return JSON.encode(value)


def msgpack_decoder[T](kind: type[T]) -> msgspec.msgpack.Decoder[T]:
    """Return a decoder for values that `MSGPACK` wrote."""
    return msgspec.msgpack.Decoder(kind, dec_hook=_from_msgpack)


def encode_go_time(unix_ns: int) -> bytes:
    seconds, ns = divmod(unix_ns, NANOSECONDS)
    return GO_TIME.pack(1, seconds + _UNIX_EPOCH_S if unix_ns else 0, ns, -1)


def decode_go_time(raw: bytes) -> int | None:
    """Return Unix nanoseconds, `None` for Go's zero time; version 2 has one more byte."""
    _, seconds, ns, _ = GO_TIME.unpack_from(raw)
    return (seconds - _UNIX_EPOCH_S) * NANOSECONDS + ns if seconds else None
