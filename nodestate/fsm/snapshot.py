"""State to bytes and back: the same bytes for the same state, on every server.

A snapshot is a sequence of pieces, so that the event loop is not blocked. The first piece is
a head. Each further one has some records of one table, in order. A server reads older
snapshots, and refuses any with an unknown format, table or field. So a snapshot has only the
tables and fields of its state's version: during an upgrade old servers can read it.
"""

from collections.abc import Iterator
from functools import cache
from itertools import chain
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from nodestate.errors import SnapshotError
from nodestate.fsm.clock_steps import stamps_in
from nodestate.fsm.packing import NodePacker, NodeUnpacker
from nodestate.fsm.state import NODES, State
from nodestate.fsm.tables import Item, Table
from nodestate.model.clock_steps import Sighting
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.job import Job, JobKey
from nodestate.model.node import Node
from nodestate.model.settings import CLOCK, VERSION, StateVersion
from nodestate.model.versions import (
    CLOCK_STEPS_VERSION,
    LATEST_VERSION,
    LAYOUT_VERSION_MIN,
    field_counts,
    layout_of,
)

PIECES_VERSION: Final = 1
RECORDS_PER_PIECE: Final = 64
"""The most records in a piece: few enough that writing or reading one takes 3 ms at most."""

PIECE_BYTES: Final = 1 << 20
"""A piece takes no further record once it has this many bytes. One record may be that large."""

NEWER: Final = "it was written by a newer version of nodestate"


class _Head(msgspec.Struct, frozen=True, kw_only=True):
    """The first piece of a snapshot.

    `version` is the format of the pieces, and `indexes` has the tables' indexes. `counts` has the
    number of records in each table. `fields` has the number of fields in each class of record; a
    number is enough, because fields are only ever added. `state_version` is the lowest state
    version that can read the snapshot, and is written from state version 5 on.
    """

    version: int
    indexes: dict[str, int]
    counts: dict[str, int]
    fields: dict[str, int]
    state_version: int | msgspec.UnsetType = msgspec.UNSET


class _Piece(msgspec.Struct, frozen=True, array_like=True):
    """Records of one table: packed nodes, or pairs of key and record."""

    table: str
    records: msgspec.Raw


_INDEX_FIELDS: Final = (
    "create_index",
    "modify_index",
    "node_modify_index",
    "alloc_modify_index",
    "snapshot_index",
    "later_fields_index",
)
_HEAD: Final = msgpack_decoder(_Head)
_PIECE: Final = msgpack_decoder(_Piece)


def encode_pieces(state: State) -> Iterator[bytes]:
    """Yield the pieces of a snapshot of the state, and `b""` where the caller may pause.

    The state must not change meanwhile: pass a `shallow_copy`.
    """
    yield MSGPACK.encode(_head_of(state))
    laid_out = None if state.version >= LATEST_VERSION else layout_of(state.version)
    for table in state.tables:
        writer = NodePacker() if table.name == NODES else _ItemWriter()
        count = 0
        for item in table.items(state):
            if item is None:
                yield b""
                continue
            byte_count = writer.add(laid_out(item) if laid_out else item)
            count += 1
            if count == RECORDS_PER_PIECE or byte_count >= PIECE_BYTES:
                yield _encode_piece(table, writer)
                count = 0
        if count:
            yield _encode_piece(table, writer)


def _head_of(state: State) -> _Head:
    version = state.version
    counts = {table.name: table.count(state) for table in state.tables_of(version)}
    unknown = {table.name for table in state.tables}.difference(counts)
    # A restore puts the steps of the time into a state of any version, which keeps that version
    # while a server is away. If a backup from then were restored during an upgrade, the old
    # servers would refuse it and the new ones would not.
    needed = max(version, CLOCK_STEPS_VERSION) if CLOCK in state.settings else version
    return _Head(
        version=PIECES_VERSION,
        indexes={
            name: one for name, one in state.indexes.items() if name not in unknown
        },
        counts=counts,
        fields=record_fields(state.tables, version),
        state_version=needed if needed > LAYOUT_VERSION_MIN else msgspec.UNSET,
    )


@cache
def record_fields(tables: tuple[Table[Any, Any], ...], version: int) -> dict[str, int]:
    """Return how many fields each class of record has in a state version."""
    known = (table for table in tables if table.since <= version)
    return field_counts((table.types[1] for table in known), version)


def version_of_head(piece: bytes) -> int:
    """Return the lowest state version that can read the snapshot with this first piece.

    Return 0 if the piece cannot be decoded.
    """
    try:
        head = _HEAD.decode(piece)
    except msgspec.MsgspecError, ValueError, RecursionError:
        return 0  # every release refuses it alike
    versions = (table.since for table in State.tables if table.name in head.counts)
    return max([head.state_version or 0, *versions])


def filled_tables(piece: bytes) -> set[str]:
    """Return the tables that have records in the snapshot with this first piece.

    Raises msgspec's errors if the piece cannot be decoded.
    """
    return {name for name, count in _HEAD.decode(piece).counts.items() if count}


@cache
def _items_decoder(table: Table[Any, Any]) -> msgspec.msgpack.Decoder[list[Item]]:
    key, record = table.types
    return msgpack_decoder(list[tuple[key, record]])  # type: ignore[valid-type]


def _encode_piece(table: Table[Any, Any], writer: NodePacker | _ItemWriter) -> bytes:
    return MSGPACK.encode(_Piece(table.name, msgspec.Raw(writer.take())))


class _ItemWriter:
    """Encodes a piece of any table but nodes."""

    def __init__(self) -> None:
        self._items: list[msgspec.Raw] = []
        self._byte_count = 0

    def add(self, item: Item) -> int:
        """Add a key and record to the next piece, and return the piece's size so far, in bytes."""
        encoded = MSGPACK.encode(item)
        self._items.append(msgspec.Raw(encoded))
        self._byte_count += len(encoded)
        return self._byte_count

    def take(self) -> bytes:
        """Return the encoded piece with the items added so far, and begin the next piece."""
        piece = MSGPACK.encode(self._items)
        self._items = []
        self._byte_count = 0
        return piece


class StateLoader:
    """Builds a state from its pieces, fed in order; unusable after a `SnapshotError`."""

    def __init__(self, kind: type[State] = State) -> None:
        self._state = kind()
        self._by_name = {table.name: table for table in kind.tables}
        self._head: _Head | None = None
        self._rest = list(kind.tables)  # the last piece's table, and those after it
        self._last_key: Any = None
        self._nodes = NodeUnpacker()
        # The remaining steps of sorting the indexes of the fully loaded tables.
        self._sorting: Iterator[None] = iter(())
        self.byte_count = 0
        self.saved_version = StateVersion()
        """The snapshot's record of its state version, with its indexes not capped."""
        self.saved_indexes: dict[tuple[str, str], int] = {}
        """The uncapped `modify_index` of each node rule and rule case, by table name and key."""
        self.saved_submit_indexes: dict[JobKey, int] = {}
        """The `submit_index` of each parameterized job, not capped."""
        self.saved_stamp: Sighting | None = None
        """With `index_max`: the state's `last_stamp`, which equal indexes would no longer show."""

    @property
    def saved_index(self) -> int:
        """Return the index of the state's last change, in the log of the cluster that saved it."""
        return 0 if self._head is None else max(self._head.indexes.values(), default=0)

    def feed(self, piece: bytes, *, index_max: int | None = None) -> None:
        """Load the next piece; `SnapshotError` if it is invalid or out of order.

        The `_INDEX_FIELDS` of records are capped at `index_max`, except a job's `create_index`.
        """
        self.byte_count += len(piece)
        try:
            if self._head is None:
                self._begin(_HEAD.decode(piece))
            else:
                self._add(_PIECE.decode(piece), index_max)
        except RecursionError:
            raise SnapshotError("a piece is nested too deeply") from None
        except (msgspec.MsgspecError, ValueError) as error:
            # For invalid UTF-8 msgspec raises Python's own error.
            raise SnapshotError(f"a piece cannot be read: {error}") from error

    def sort_indexes(self) -> Iterator[None]:
        """After the last piece, sort the indexes in steps; `finish` would do so in one go."""
        while self._rest:
            self._end_table()
        yield from self._sorting

    def finish(self) -> State:
        """Return the state; `SnapshotError` if records are missing, or its version is too new."""
        if self._head is None:
            raise SnapshotError("there are no pieces")
        for table in self._state.tables:
            count = table.count(self._state)
            expected = self._head.counts.get(table.name, 0)
            if count != expected:
                raise SnapshotError(
                    f"table {table.name} has {count} records, expected {expected}"
                )
        if self._state.version > LATEST_VERSION:
            raise SnapshotError(
                f"{NEWER}: its rules are of version {self._state.version},"
                f" known is {LATEST_VERSION}"
            )
        for _ in self.sort_indexes():
            pass
        return self._state

    def _begin(self, head: _Head) -> None:
        """Take in the head; `SnapshotError` if it names an unknown format, field or table."""
        if head.version != PIECES_VERSION:
            raise SnapshotError(
                f"its state has format {head.version}, this server reads {PIECES_VERSION}"
            )
        fields = record_fields(self._state.tables, LATEST_VERSION)
        for name, count in head.fields.items():
            if count > fields.get(name, 0):
                raise SnapshotError(f"{NEWER}: {name} has {count} fields")
        for name in head.counts:
            if name not in self._by_name:
                raise SnapshotError(f"{NEWER}: it has a table {name}")
        self._state.indexes.update(head.indexes)
        self._head = head

    def _add(self, piece: _Piece, index_max: int | None) -> None:
        table = self._by_name.get(piece.table)
        if table is None:
            raise SnapshotError(f"{NEWER}: it has a table {piece.table}")
        if table not in self._rest:
            raise SnapshotError(f"records of table {table.name} are out of order")
        while self._rest[0] is not table:
            self._end_table()
        if table.name == NODES:
            items: list[Item] = list(self._nodes.decode(piece.records))
        else:
            items = _items_decoder(table).decode(piece.records)
        if table.is_sorted:
            self._check_order(table, items)
        if table is State.settings:
            self.saved_version = dict(items).get(VERSION, self.saved_version)
        if table is State.node_rules or table is State.rule_cases:
            self.saved_indexes |= {
                (table.name, key): x.modify_index for key, x in items
            }
        if table is State.jobs:
            self.saved_submit_indexes |= {
                key: x.submit_index for key, x in items if x.is_parameterized
            }
        if index_max is not None:
            stamps = [self.saved_stamp, *stamps_in(record for _, record in items)]
            self.saved_stamp = max(filter(None, stamps), default=None)
            items = [(key, _capped(record, index_max)) for key, record in items]
        table.load(self._state, items)
        # Sort a little with each piece: a restore calls `finish` in one entry, which cannot pause.
        next(self._sorting, None)

    def _end_table(self) -> None:
        """Go on to the next table, and queue the sorting of the last one's indexes."""
        table = self._rest.pop(0)
        self._last_key = None
        self._sorting = chain(self._sorting, table.sort_indexes(self._state))

    def _check_order(self, table: Table[Any, Any], items: list[Item]) -> None:
        last_key = self._last_key
        for key, _ in items:
            if last_key is not None and not last_key < key:
                raise SnapshotError(f"keys of table {table.name} are out of order")
            last_key = key
        self._last_key = last_key


def _capped(record: Any, index_max: int) -> Any:
    """Return the record with its `_INDEX_FIELDS` capped at `index_max`.

    A node's events are capped too. A job's `create_index` is not.
    """
    changed: dict[str, Any] = {
        name: index_max
        for name in _INDEX_FIELDS
        if getattr(record, name, 0) > index_max
    }
    if isinstance(record, Job):
        # A job's `create_index` is part of the key of its versions, so it must not change.
        changed.pop("create_index", None)
    if isinstance(record, Node):
        events = tuple(_capped(event, index_max) for event in record.events)
        if events != record.events:
            changed["events"] = events
    return replace(record, **changed) if changed else record
