"""Digests of the tables, by which servers compare their replicas.

A table's digest is the SHA-256 of its index and its records' digests, in order. A record that
is the same object as in the last run is not encoded again: its digest is reused.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Generator
from hashlib import sha256
from itertools import islice
from operator import is_
from typing import Any, Final, NamedTuple

from nodestate.fsm.snapshot import record_fields
from nodestate.fsm.state import State
from nodestate.fsm.tables import Table
from nodestate.model.encoding import MSGPACK
from nodestate.model.versions import LATEST_VERSION, LAYOUT_VERSION_MIN, layout_of

RECORDS_PER_STEP: Final = 128
"""How many records are hashed between pauses: few enough that a step takes 3 ms at most."""
SHA_BYTES: Final = sha256().digest_size

Digests = tuple[tuple[str, bytes], ...]
"""Each table's name and digest, in the order of the list of tables."""


class _Columns(NamedTuple):
    """A table's keys, records and record digests from one run, in the table's order.

    Three columns cost less than a map would. Each digest takes `SHA_BYTES` of `digests`.
    """

    keys: list[Any]
    records: list[Any]
    digests: bytearray


class Digester:
    """Computes digests, and caches those of unchanged records between runs."""

    def __init__(self) -> None:
        self._remembered: dict[str, _Columns] = {}
        self._version = 0

    def steps(self, state: State) -> Generator[None, None, Digests]:
        """Return the digests of all tables, yielding wherever the caller may pause.

        The state must not change meanwhile: pass a `shallow_copy`. The first pair of the result
        does not stand for a table. Its name is `form-` and a hash of the records' numbers of fields
        in the state's version. Two results cannot be compared if their names differ, as when two
        releases encode the records differently.
        """
        version = max(state.version, LAYOUT_VERSION_MIN)
        if version != self._version:
            self._remembered = {}
            self._version = version
        form = sha256(MSGPACK.encode(record_fields(state.tables, version))).hexdigest()
        digests: list[tuple[str, bytes]] = [(f"form-{form[:16]}", b"")]
        for table in state.tables_of(version):
            digest = yield from self._table_steps(table, state)
            digests.append((table.name, digest))
        return tuple(digests)

    def _table_steps(
        self, table: Table[Any, Any], state: State
    ) -> Generator[None, None, bytes]:
        """Return one table's digest, and remember its records' digests for the next run."""
        before = self._remembered.pop(table.name, _Columns([], [], bytearray()))
        now = _Columns([], [], bytearray())
        whole = sha256(MSGPACK.encode(state.indexes.get(table.name, 0)))
        position = -1
        items = table.items(state)
        while step := list(islice(items, RECORDS_PER_STEP)):
            found = [item for item in step if item is not None]
            if found:
                keys = [key for key, _ in found]
                records = [record for _, record in found]
                span = _span(before.keys, keys, position, is_sorted=table.is_sorted)
                position = span.stop
                digests = _digests(before, span, keys, records, self._version)
                now.keys.extend(keys)
                now.records.extend(records)
                now.digests.extend(digests)
                whole.update(digests)
            yield
        self._remembered[table.name] = now
        return whole.digest()


def _span(
    before: list[Any], keys: list[Any], position: int, *, is_sorted: bool
) -> range:
    """Return the positions in `before`, the last run's keys, at which `keys` may be found.

    `position` is the end of the previous range, -1 at first. An unsorted table is a queue: if
    its first key is new, all of its keys are.
    """
    if is_sorted:
        start = bisect_left(before, keys[0], max(position, 0))
        return range(start, bisect_right(before, keys[-1], start))
    if position >= 0:
        start = position
    else:
        start = before.index(keys[0]) if keys[0] in before else len(before)
    return range(start, min(start + len(keys), len(before)))


def _digests(
    before: _Columns, span: range, keys: list[Any], records: list[Any], version: int
) -> bytes:
    """Return the records' digests, joined; those of unchanged records are copied from `before`."""
    start, stop = span.start, span.stop
    if keys == before.keys[start:stop] and all(
        map(is_, records, before.records[start:stop], strict=False)
    ):
        return bytes(before.digests[start * SHA_BYTES : stop * SHA_BYTES])
    positions = {before.keys[position]: position for position in span}
    digests = bytearray()
    for key, record in zip(keys, records, strict=True):
        position = positions.get(key)
        if position is not None and before.records[position] is record:
            start = position * SHA_BYTES
            digests += before.digests[start : start + SHA_BYTES]
        else:
            laid_out = (
                record if version >= LATEST_VERSION else layout_of(version)(record)
            )
            digests += sha256(MSGPACK.encode((key, laid_out))).digest()
    return bytes(digests)
