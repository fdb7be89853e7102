"""Size limits for the records in requests.

Records from agents need limits because other records repeat them: for example, a node's name is
in each of the node's allocations.
"""

from collections.abc import Iterable
from functools import cache
from typing import Any, Final

import msgspec

from nodestate.errors import RequestError
from nodestate.model.decoding import MisfitError, misfit_text, within

NAME_CHARACTERS_MAX: Final = 256
"""The longest name, class or datacenter of a node; a host name has at most 253 characters."""
TEXT_CHARACTERS_MAX: Final = 16 << 10
"""The longest of any other text that agents send; a real node's longest text has about 200
characters."""
ENTRIES_MAX: Final = 1000
"""Entries of a map; real nodes have some dozen attributes."""
RECORD_BYTES_MAX: Final = 512 << 10
"""JSON size of one node, event or allocation; real ones have 5 to 50 KiB."""
META_BYTES_MAX: Final = 64 << 10
"""JSON size of a pool's or a drain's `Meta`."""

# Measures every timestamp as the longest possible: formatting them would dominate the cost.
_MEASURE: Final = msgspec.json.Encoder(
    enc_hook=lambda _: "2006-01-02T15:04:05.999999999Z"
)


class OversizeError(RequestError):
    """A record is over a limit; `reason` names the limit, and quotes nothing of the record."""

    def __init__(self, where: str, found: str, expected: str) -> None:
        super().__init__(misfit_text(where, found, expected))
        self.where = where
        self.reason = f"found {found}, expected {expected}"


def check_sizes(
    record: msgspec.Struct, where: str, *, names: Iterable[str] = ()
) -> None:
    """Raise `OversizeError` if a text, a map or the whole record is too large.

    `names` are the fields that hold names, which are shorter than other texts.
    """
    encoded = _MEASURE.encode(record)
    keys = _keys_of(type(record))
    try:
        for name in names:
            within(keys[name], _check_name, getattr(record, name))
        # If the whole JSON is shorter than one text may be, and has no more keys than one map
        # may have, no part can be over a limit. Skipping the walk saves most of a
        # registration's time.
        if len(encoded) > TEXT_CHARACTERS_MAX or encoded.count(b'":') > ENTRIES_MAX:
            _check_part(record)
        if len(encoded) > RECORD_BYTES_MAX:
            raise _oversized(
                f"{len(encoded)} bytes", RECORD_BYTES_MAX, "RECORD_BYTES_MAX"
            )
    except MisfitError as misfit:
        misfit.path.append(where)
        raise OversizeError(misfit.where(), misfit.found, misfit.expected) from None


def _oversized(found: str, limit: int, name: str) -> MisfitError:
    return MisfitError(found, f"at most {limit} ({name})")


def _check_name(text: str) -> None:
    if len(text) > NAME_CHARACTERS_MAX:
        found = f"{len(text)} characters"
        raise _oversized(found, NAME_CHARACTERS_MAX, "NAME_CHARACTERS_MAX")


def _check_part(value: Any) -> None:
    match value:
        case str():
            if len(value) > TEXT_CHARACTERS_MAX:
                found = f"{len(value)} characters"
                raise _oversized(found, TEXT_CHARACTERS_MAX, "TEXT_CHARACTERS_MAX")
        case dict():
            if len(value) > ENTRIES_MAX:
                raise _oversized(f"{len(value)} entries", ENTRIES_MAX, "ENTRIES_MAX")
            for key, part in value.items():
                _check_part(key)
                within(key, _check_part, part)
        case list() | tuple():
            for position, part in enumerate(value):
                within(position, _check_part, part)
        case msgspec.Struct():
            for name, key in _keys_of(type(value)).items():
                within(key, _check_part, getattr(value, name))
        case _:
            pass


@cache
def _keys_of(kind: type[msgspec.Struct]) -> dict[str, str]:
    """Return the fields of a struct, each with its key in JSON."""
    return {field.name: field.encode_name for field in msgspec.structs.fields(kind)}
