"""The kinds of secondary index that a table can be declared with."""

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter, itemgetter
from typing import Any, Self, override

from sortedcontainers import SortedList

from nodestate.errors import SnapshotError
from nodestate.fsm.tables import Index, Item, Table, sort_in_steps
from nodestate.model.node import NodeKey, NodeStatus


class GroupIndex[K, M]:
    """Record keys, grouped by a value.

    Groups are copy-on-write: a read-only copy shares them, and the original copies a group
    before its first change.
    """

    __slots__ = ("_groups", "_is_copy", "_owned")

    def __init__(self) -> None:
        self._groups: dict[K, dict[M, None]] = {}
        self._owned: dict[K, dict[M, None]] = {}  # the groups that no copy shares
        self._is_copy = False

    def copy(self) -> Self:
        """Return a read-only copy, which later changes of this index do not affect."""
        copy: Self = self.fork()
        copy._is_copy = True
        return copy

    def fork(self) -> Self:
        """Return a copy that may be written to."""
        fork: Self = type(self)()
        fork._groups = self._groups.copy()
        self._owned = {}
        return fork

    def group(self, key: K) -> Iterable[M]:
        """Return the members under a key, in the order in which they were added to this index.

        The result is not a copy: do not keep it while the index changes.
        """
        return self._groups.get(key, ())

    def count(self, key: K) -> int:
        """Return how many members there are under a key."""
        return len(self._groups.get(key, ()))

    def counts(self) -> dict[K, int]:
        return {key: len(members) for key, members in self._groups.items()}

    def add(self, key: K, member: M) -> None:
        """Add a member to a key's group; a member that is there already keeps its position."""
        (self._owned.get(key) or self._own(key))[member] = None

    def add_all(self, pairs: Iterable[tuple[K, M]]) -> None:
        owned = self._owned
        for key, member in pairs:
            (owned.get(key) or self._own(key))[member] = None

    def discard(self, key: K, member: M) -> None:
        """Remove a member from a key's group, if it is there; an empty group is removed too."""
        group = self._groups.get(key)
        if group is None or member not in group:
            return
        if len(group) == 1:
            del self._groups[key]
            self._owned.pop(key, None)
        else:
            del self._own(key)[member]

    def _own(self, key: K) -> dict[M, None]:
        """Return the key's group for writing; create it, or copy it if a copy may share it."""
        assert not self._is_copy, "a copy is only for reading"
        if key not in self._owned:
            self._groups[key] = self._owned[key] = dict(self._groups.get(key, ()))
        return self._owned[key]

    @override
    def __eq__(self, other: object) -> bool:
        """Equal when they have the same members under the same keys, in any order."""
        return isinstance(other, GroupIndex) and self.as_sets() == other.as_sets()

    __hash__ = None  # type: ignore[assignment]  # it changes

    def as_sets(self) -> dict[K, frozenset[M]]:
        """Return each group as a set, so that two indexes can be compared regardless of order."""
        return {key: frozenset(group) for key, group in self._groups.items()}


class Sorted[K](Index[list[K]]):
    """A table's keys in ascending order, so that readers and snapshots need not sort them."""

    def __init__(self, table: Table[K, Any]) -> None:
        super().__init__(table)
        table.order = self

    @override
    def empty(self) -> list[K]:
        return []

    @override
    def update(self, value: list[Any], key: Any, before: Any, after: Any) -> None:
        if before is None:
            insort(value, key)
        elif after is None:
            del value[bisect_left(value, key)]

    @override
    def load(self, value: list[K], items: list[Item]) -> None:
        value += [key for key, _ in items]


class SortedInChunks[K](Index[Sequence[K]]):
    """A table's keys in ascending order, like `Sorted`, for a table with millions of keys.

    The keys are stored in chunks, because an insertion into one list would move megabytes. Reading
    a key by its position costs more than in a list, so read slices.
    """

    def __init__(self, table: Table[K, Any]) -> None:
        super().__init__(table)
        table.order = self

    @override
    def empty(self) -> Sequence[K]:
        keys: Sequence[K] = SortedList()
        return keys

    @override
    def copy(self, value: Sequence[K]) -> Sequence[K]:
        return list(value)

    @override
    def update(self, value: SortedList, key: Any, before: Any, after: Any) -> None:
        if before is None:
            value.add(key)
        elif after is None:
            value.remove(key)

    @override
    def load(self, value: SortedList, items: list[Item]) -> None:
        value.update(map(itemgetter(0), items))


class _SortedRows[R](Index[list[R]]):
    """A list of rows whose order is not that of the table's keys."""

    @override
    def empty(self) -> list[R]:
        return []

    @override
    def sort(self, value: list[R]) -> Iterator[None]:
        return sort_in_steps(value)


class ByCreation(_SortedRows[tuple[int, str]]):
    """Each record's `create_index` and key, in ascending order."""

    @override
    def update(
        self, value: list[tuple[int, str]], key: Any, before: Any, after: Any
    ) -> None:
        if before is not None:
            if after is not None and after.create_index == before.create_index:
                return
            del value[bisect_left(value, (before.create_index, key))]
        if after is not None:
            insort(value, (after.create_index, key))

    @override
    def load(self, value: list[tuple[int, str]], items: list[Item]) -> None:
        value += [(record.create_index, key) for key, record in items]


class SortedBy(_SortedRows[tuple[Any, ...]]):
    """A sorted list with one row per record: the values that `fields_of` returns, then the key."""

    def __init__[R](
        self, table: Table[Any, R], fields_of: Callable[[R], tuple[Any, ...]]
    ) -> None:
        super().__init__(table)
        self._fields_of: Callable[[Any], tuple[Any, ...]] = fields_of

    @override
    def update(
        self, value: list[tuple[Any, ...]], key: Any, before: Any, after: Any
    ) -> None:
        if before is not None:
            del value[bisect_left(value, (*self._fields_of(before), key))]
        if after is not None:
            insort(value, (*self._fields_of(after), key))

    @override
    def load(self, value: list[tuple[Any, ...]], items: list[Item]) -> None:
        value += [(*self._fields_of(record), key) for key, record in items]


class ByEnd[K](_SortedRows[tuple[int, K]]):
    """Pairs of a record's end time and its key, the earliest first.

    `end_of` returns a record's end time, or 0 to leave the record out.
    """

    def __init__[R](self, table: Table[K, R], end_of: Callable[[R], int]) -> None:
        super().__init__(table)
        self._end_of: Callable[[Any], int] = end_of

    @override
    def update(
        self, value: list[tuple[int, Any]], key: Any, before: Any, after: Any
    ) -> None:
        if value and before is not None:
            old_end = self._end_of(before)
            if old_end:
                del value[bisect_left(value, (old_end, key))]
        if after is not None:
            new_end = self._end_of(after)
            if new_end:
                insort(value, (new_end, key))

    @override
    def load(self, value: list[tuple[int, K]], items: list[Item]) -> None:
        for key, record in items:
            end = self._end_of(record)
            if end:
                value.append((end, key))


class Subset[K](Index[dict[K, None]]):
    """The keys of the records for which a condition holds, in no fixed order."""

    def __init__[R](self, table: Table[K, R], is_member: Callable[[R], object]) -> None:
        super().__init__(table)
        self._is_member: Callable[[Any], object] = is_member

    @override
    def empty(self) -> dict[K, None]:
        return {}

    @override
    def update(self, value: dict[K, None], key: Any, before: Any, after: Any) -> None:
        if after is not None and self._is_member(after):
            value[key] = None
        elif value:
            value.pop(key, None)


class Having[K](Subset[K]):
    """The keys of the records whose `field` is not empty."""

    def __init__(self, table: Table[K, Any], field: str) -> None:
        super().__init__(table, attrgetter(field))
        self.only_with(field)


class SomeRecords[K, R](Index[dict[K, R]]):
    """A filtered copy of a table: the records for which `is_member` is true, by key."""

    def __init__(self, table: Table[K, R], is_member: Callable[[R], object]) -> None:
        super().__init__(table)
        self._is_member: Callable[[Any], object] = is_member

    @override
    def empty(self) -> dict[K, R]:
        return {}

    @override
    def update(self, value: dict[K, R], key: Any, before: Any, after: Any) -> None:
        if after is not None and self._is_member(after):
            value[key] = after
        else:
            value.pop(key, None)


class SomeSorted[K](Index[list[K]]):
    """The sorted keys of the records for which `is_member` is true.

    The result of `is_member` must stay the same when a record is replaced.
    """

    def __init__[R](self, table: Table[K, R], is_member: Callable[[R], object]) -> None:
        super().__init__(table)
        self._is_member: Callable[[Any], object] = is_member

    @override
    def empty(self) -> list[K]:
        return []

    @override
    def update(self, value: list[Any], key: Any, before: Any, after: Any) -> None:
        if before is None and self._is_member(after):
            insort(value, key)
        elif after is None and self._is_member(before):
            del value[bisect_left(value, key)]

    @override
    def load(self, value: list[K], items: list[Item]) -> None:
        value += [key for key, record in items if self._is_member(record)]


class Grouped[V, K](Index[GroupIndex[V, K]]):
    """A table's keys, grouped by a value of their records."""

    def __init__[R](self, table: Table[K, R], group_of: Callable[[R], V]) -> None:
        super().__init__(table)
        self._group_of: Callable[[Any], V] = group_of

    @override
    def empty(self) -> GroupIndex[V, K]:
        return GroupIndex()

    @override
    def update(
        self, value: GroupIndex[V, K], key: Any, before: Any, after: Any
    ) -> None:
        if after is None:
            value.discard(self._group_of(before), key)
            return
        group = self._group_of(after)
        if before is not None:
            known = self._group_of(before)
            if known == group:
                return
            value.discard(known, key)
        value.add(group, key)

    @override
    def load(self, value: GroupIndex[V, K], items: list[Item]) -> None:
        groups = map(self._group_of, map(itemgetter(1), items))
        value.add_all(zip(groups, map(itemgetter(0), items), strict=True))


class SomeGrouped[V, K](Grouped[V | None, K]):
    """A table's keys in groups, like `Grouped`, without the records whose group is `None`.

    Use this index where most records of a large table have no group.
    """

    @override
    def update(
        self, value: GroupIndex[V | None, K], key: Any, before: Any, after: Any
    ) -> None:
        if before is not None:
            old_group = self._group_of(before)
            if old_group is not None:
                value.discard(old_group, key)
        if after is not None:
            new_group = self._group_of(after)
            if new_group is not None:
                value.add(new_group, key)

    @override
    def load(self, value: GroupIndex[V | None, K], items: list[Item]) -> None:
        kept = [item for item in items if self._group_of(item[1]) is not None]
        super().load(value, kept)


class Unique[V, K](Index[dict[V, K]]):
    """Maps a value that is unique in a table to the key of the record that has the value.

    The `decide_*` functions must refuse a second record with the same value. If a snapshot has such
    a record, `duplicate` returns the text of the `SnapshotError`.
    """

    def __init__[R](
        self,
        table: Table[K, R],
        value_of: Callable[[R], V],
        duplicate: Callable[[K, R], str],
    ) -> None:
        super().__init__(table)
        self._value_of: Callable[[Any], V] = value_of
        self._duplicate: Callable[[Any, Any], str] = duplicate

    @override
    def empty(self) -> dict[V, K]:
        return {}

    @override
    def update(self, value: dict[V, K], key: Any, before: Any, after: Any) -> None:
        if before is not None:
            del value[self._value_of(before)]
        if after is not None:
            value[self._value_of(after)] = key

    @override
    def load(self, value: dict[V, K], items: list[Item]) -> None:
        for key, record in items:
            if value.setdefault(self._value_of(record), key) != key:
                raise SnapshotError(self._duplicate(key, record))


class ExternalByName(Index[dict[str, NodeKey]]):
    """The key of each external node, by its name."""

    @override
    def empty(self) -> dict[str, NodeKey]:
        return {}

    @override
    def update(
        self, value: dict[str, NodeKey], key: Any, before: Any, after: Any
    ) -> None:
        if before is not None and before.external:
            del value[before.name]
        if after is not None and after.external:
            value[after.name] = key

    @override
    def load(self, value: dict[str, NodeKey], items: list[Item]) -> None:
        for key, node in items:
            if node.external and value.setdefault(node.name, key) != key:
                raise SnapshotError(f"external node {node.name!r} is there twice")


class ExternalByStatus(Index[dict[NodeStatus, int]]):
    """How many external nodes have each status."""

    @override
    def empty(self) -> dict[NodeStatus, int]:
        return dict.fromkeys(NodeStatus, 0)

    @override
    def update(
        self, value: dict[NodeStatus, int], key: Any, before: Any, after: Any
    ) -> None:
        if before is not None and before.external:
            value[before.status] -= 1
        if after is not None and after.external:
            value[after.status] += 1


class ByAge[K](Index[deque[K]]):
    """A table's keys, oldest first; only the oldest record may be removed.

    The table's `dict` has this order too. But a `dict` whose first item is removed again and
    again takes longer and longer to find its new first item.
    """

    def __init__(self, table: Table[K, Any]) -> None:
        super().__init__(table)

    @override
    def empty(self) -> deque[K]:
        return deque()

    @override
    def update(self, value: deque[K], key: Any, before: Any, after: Any) -> None:
        if after is None:
            oldest = value.popleft()
            assert oldest == key, "only the oldest record is removed"
        else:
            assert before is None, "a record is kept until it is removed"
            value.append(key)
