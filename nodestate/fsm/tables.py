"""The classes that declare the state's tables and indexes, and that write to them.

A subclass of `Tables` lists its tables and their indexes as class attributes. On the class,
`State.jobs` is the declaration; on an instance, `state.jobs` is a plain `dict`. Copies,
snapshots, digests and restores all go by the declarations, in their order.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from heapq import merge
from itertools import chain, islice
from typing import (
    TYPE_CHECKING,
    Any,
    ClassVar,
    Final,
    NamedTuple,
    Self,
    get_args,
    overload,
    override,
)

from nodestate.errors import SnapshotError

RUN_KEYS: Final = 1024
"""Keys sorted in one step: sorting a whole table would block the event loop."""

Item = tuple[Any, Any]
"""A key and its record."""


class Part[T](ABC):
    """The declaration of one attribute of the state: a table, or an index of one."""

    name: str

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name

    @abstractmethod
    def empty(self) -> T:
        """Return the value that the attribute has in a new, empty state."""

    def copy(self, value: Any) -> Any:
        """Return a copy of the attribute's value, which later entries do not change."""
        return value.copy()

    if TYPE_CHECKING:  # at run time the instance's own attribute is found first

        @overload
        def __get__(self, state: None, owner: type) -> Self: ...
        @overload
        def __get__(self, state: Tables, owner: type) -> T: ...
        def __get__(self, state: Any, owner: type) -> Any: ...


class Table[K, R](Part[dict[K, R]]):
    """Immutable records by key; declare one as `Table[Key, Record](…)`.

    - `key_of` gives a record's key, unless the key is not in the record.
    - `since` is the first state version that has the table.
    - `has_index` is false for a table that changes only together with another one, and
      shares that table's index.
    - `is_restored` is false for a table that a restore does not replace, because the table
      belongs to the log and not to the user's data.
    - `order` is the `Sorted` index of another table with the same keys.
    - `check` raises `SnapshotError` for a record of a snapshot that must not be loaded.
    - `share` is called with each record of a snapshot, to save memory (`fsm/sharing.py`).
    """

    is_sorted: ClassVar[bool] = True
    """Whether `items` yields the records in ascending order of their keys."""

    def __init__(
        self,
        key_of: Callable[[R], K] | None = None,
        *,
        since: int = 0,
        has_index: bool = True,
        is_restored: bool = True,
        order: Part[list[K]] | None = None,
        check: Callable[[Any, K, R], None] | None = None,
        share: Callable[[R], None] | None = None,
    ) -> None:
        self.key_of = key_of
        self.since = since
        self.has_index = has_index
        self.is_restored = is_restored
        self._check = check
        self._share = share
        self.indexes: list[Index[Any]] = []
        self.order: Part[list[K]] | Part[Sequence[K]] | None = order
        """The index that keeps the keys sorted, if there is one."""

    @property
    def types(self) -> tuple[Any, Any]:
        """Return the types of key and record, as a snapshot has them."""
        key, record = get_args(vars(self)["__orig_class__"])
        return key, record

    @override
    def empty(self) -> dict[K, R]:
        return {}

    def count(self, state: Tables) -> int:
        return len(getattr(state, self.name))

    def items(self, state: Tables) -> Iterator[Item | None]:
        """Yield `(key, record)` in a deterministic order, and `None` where the caller may pause."""
        records = getattr(state, self.name)
        if self.order is not None:
            keys = getattr(state, self.order.name)
            return ((key, records[key]) for key in keys if key in records)
        return (
            None if key is None else (key, records[key]) for key in in_order(records)
        )

    def load(self, state: Tables, items: list[Item]) -> None:
        """Check records of a snapshot, and add them to the table and its indexes.

        The records have to arrive in the order in which `Table.items` yields them. Raises
        `SnapshotError` if a record fails the table's `check`, or is under the wrong key.
        """
        if self._check or self.key_of:
            for key, record in items:
                if self._check is not None:
                    self._check(state, key, record)
                if self.key_of is not None and self.key_of(record) != key:
                    raise SnapshotError(
                        f"{key!r} in table {self.name} is not what it says"
                    )
        if self._share is not None and self.key_of is not None:
            for _, record in items:
                self._share(record)
            # Use the key object that the record holds, so that the key takes no further memory.
            items = [(self.key_of(record), record) for _, record in items]
        getattr(state, self.name).update(items)
        for index in self.indexes:
            index.load(getattr(state, index.name), items)

    def sort_indexes(self, state: Tables) -> Iterator[None]:
        """Sort this table's indexes after its last `load`; yield where the caller may pause."""
        for index in self.indexes:
            if index.table is self:
                yield from index.sort(getattr(state, index.name))


class Index[T](Part[T]):
    """A secondary index: a value derived from a table, which `put` and `remove` keep up to date."""

    def __init__(self, table: Table[Any, Any]) -> None:
        self.table = table
        self.needed_field = ""
        table.indexes.append(self)

    def only_with(self, field: str) -> Self:
        """Declare that the index ignores records whose `field` is empty, so writes may skip it."""
        self.needed_field = field
        return self

    @abstractmethod
    def update(self, value: T, key: Any, before: Any, after: Any) -> None:
        """Update the index's `value` for the change of one record; `None` stands for no record."""

    def load(self, value: T, items: list[Item]) -> None:
        """Add records of a snapshot to the index's `value`; none of them is in it yet."""
        for key, record in items:
            self.update(value, key, None, record)

    def sort(self, value: T) -> Iterator[None]:
        """Sort the rows that `load` has appended, once all records of `table` are loaded.

        Yield where the caller may pause. Inserting each record at its place instead would take
        quadratic time: seconds for 100,000 records.
        """
        del value
        yield from ()


class Change(NamedTuple):
    """One record before and after a write; `None` stands for no record."""

    table: str
    key: Any
    before: Any
    after: Any


_change: Final = partial(tuple.__new__, Change)
"""Builds a `Change` from a tuple without running bytecode, since every write builds one."""


class Tables:
    """The declared tables of a subclass, and the only way to write them.

    `indexes` has the log index of each table's last change. The functions in `on_change` are
    called with every change of a record; a copy of the state has no such functions. A restore
    replaces whole tables without calling them.

    `generation` is raised by each restore and each snapshot install, so that a cache can tell
    that it is outdated. The counter is this server's own, and is in no snapshot.
    """

    tables: ClassVar[tuple[Table[Any, Any], ...]] = ()
    parts: ClassVar[tuple[Part[Any], ...]] = ()
    """Each table, followed by its indexes."""

    @override
    def __init_subclass__(cls) -> None:
        own = (one for one in vars(cls).values() if isinstance(one, Table))
        # A subclass's table takes the place of an inherited one with the same name.
        by_name = {one.name: one for one in (*cls.tables, *own)}
        cls.tables = tuple(by_name.values())
        parts = chain(*((one, *one.indexes) for one in cls.tables))
        cls.parts = tuple(dict.fromkeys(parts))  # an index may be of two tables

    def __init__(self) -> None:
        for part in self.parts:
            setattr(self, part.name, part.empty())
        self.indexes = {table.name: 0 for table in self.tables if table.has_index}
        self.on_change: list[Callable[[Change], None]] = []
        self.generation = 0

    def shallow_copy(self) -> Self:
        """Return a copy for reading, which later entries do not change; the records are shared."""
        copy = type(self)()
        for part in self.parts:
            setattr(copy, part.name, part.copy(getattr(self, part.name)))
        copy.indexes = self.indexes.copy()
        return copy

    def tables_of(self, version: int) -> list[Table[Any, Any]]:
        """Return the tables that a state version knows, and any other that has been written.

        A table has been written if it has records, or a last index in `indexes`.
        """
        return [
            table
            for table in self.tables
            if table.since <= version
            or self.indexes.get(table.name)
            or table.count(self)
        ]

    def put[R](self, table: Table[Any, R], record: R) -> None:
        """Write a record under the key that `key_of` gives. Only `evolve_*` may call this."""
        assert table.key_of is not None, "use put_at"
        self.put_at(table, table.key_of(record), record)

    def put_at[K, R](self, table: Table[K, R], key: K, record: R) -> None:
        """Add or replace the record under a given key. Only `evolve_*` may call this."""
        records = getattr(self, table.name)
        before = records.get(key)
        records[key] = record
        for index in table.indexes:
            field = index.needed_field
            if field and not (getattr(record, field) or getattr(before, field, None)):
                continue
            # Most writes replace a record, which leaves the order of the keys as it is.
            if index is not table.order or before is None:
                index.update(getattr(self, index.name), key, before, record)
        for callback in self.on_change:
            callback(_change((table.name, key, before, record)))

    def remove[K](self, table: Table[K, Any], key: K) -> None:
        """Remove a record, if it is there. Only `evolve_*` may call this."""
        before = getattr(self, table.name).pop(key, None)
        if before is None:
            return
        for index in table.indexes:
            index.update(getattr(self, index.name), key, before, None)
        for callback in self.on_change:
            callback(_change((table.name, key, before, None)))

    def replace_tables(self, restored: Tables) -> None:
        """Replace each table that `is_restored`, with its indexes, by that of `restored`."""
        self.generation += 1
        for table in self.tables:
            if not table.is_restored:
                continue
            for part in (table, *table.indexes):
                setattr(self, part.name, getattr(restored, part.name))


class Pinned[K, R](Mapping[K, R]):
    """A view of a table as it was when the view was made, without a copy of the table.

    The owner has to pass every later write of the table to `note`. `overwritten` has the earlier
    record of each key that was written since, `None` if there was none.
    """

    def __init__(self, state: Tables, name: str) -> None:
        self._state = state
        self._name = name
        self.live: dict[K, R] = getattr(state, name)
        self.overwritten: dict[K, R | None] = {}

    @property
    def is_ended(self) -> bool:
        """Say whether a restore has replaced the table, after which `live` no longer changes."""
        return getattr(self._state, self._name) is not self.live

    def note(self, change: Change) -> None:
        """Keep the record that a write has replaced, if this is the first write to its key."""
        if not self.is_ended:
            self.overwritten.setdefault(change.key, change.before)

    @override
    def __getitem__(self, key: K) -> R:
        found = self.overwritten[key] if key in self.overwritten else self.live[key]
        if found is None:
            raise KeyError(key)
        return found

    @override
    def __iter__(self) -> Iterator[K]:
        return (key for key in {**self.live, **self.overwritten} if key in self)

    @override
    def __len__(self) -> int:
        return sum(1 for _ in self)


def sort_in_steps(rows: list[Any]) -> Iterator[None]:
    """Sort a list in place; yield between steps if the list is long."""
    if len(rows) <= RUN_KEYS:
        rows.sort()
        return
    merged = []
    for row in in_order(rows):
        if row is not None:
            merged.append(row)
        if row is None or len(merged) % RUN_KEYS == 0:
            yield None
    rows[:] = merged


def in_order(keys: Iterable[Any]) -> Iterator[Any]:
    """Yield `None` after each step of sorting, then the sorted keys."""
    runs: list[list[Any]] = []
    rest = iter(keys)
    while run := sorted(islice(rest, RUN_KEYS)):
        runs.append(run)
        yield None
    if len(runs) > 1:
        yield from merge(*runs)
    else:
        yield from chain(*runs)
