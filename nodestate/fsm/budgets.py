"""The index that counts nodes for the budgets of node rules, so that no step reads all nodes."""

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterator
from copy import copy
from dataclasses import dataclass, field
from typing import Any, override
from zlib import crc32

from nodestate.fsm.tables import Index, Item, Table, sort_in_steps
from nodestate.model.command import Census
from nodestate.model.node import Node, NodeKey
from nodestate.model.node_rule import OWNER_PREFIX, Budget, NodeRule, RuleCase


def _row_of(node: Node) -> tuple[int, int, int]:
    """Return the node's entry for `BudgetCounts.alive`."""
    kind = f"{node.datacenter}/{node.node_pool}/{node.node_class}"
    node_hash = crc32(f"{kind}/{node.name}".encode()) + 1
    class_hash = crc32(f"{node.computed_class}/{node.name}".encode()) + 1
    return node.create_index, node_hash, class_hash


def _is_counted(node: Node) -> bool:
    return not (node.is_silent or node.external)


@dataclass
class BudgetCounts:
    """Counts of the nodes that are alive, and of the nodes that node rules hold.

    A node is silent if it is down or disconnected, and otherwise alive. A count that falls to 0
    is removed from its counter. External nodes are only in `nodes_with_holds`.
    """

    alive: list[tuple[int, int, int]] = field(default_factory=list)
    """For each node that is alive, its `create_index` and its parts of both checksums; sorted."""
    checksum: int = 0
    """The sum of the hashes of each node's datacenter, pool, `node_class` and name."""
    class_checksum: int = 0
    """The sum of the hashes of each node's computed class and name, for older state versions."""
    held: Counter[tuple[str, str]] = field(default_factory=Counter)
    """How many nodes are held, by the rule's name and the group of its budget."""
    held_silent: Counter[tuple[str, str]] = field(default_factory=Counter)
    """Like `held`, but only the silent nodes."""
    held_keys: Counter[NodeKey] = field(default_factory=Counter)
    """How many rules hold each node."""
    held_silent_keys: Counter[NodeKey] = field(default_factory=Counter)
    """Like `held_keys`, but only the silent nodes."""
    # An index's `update` gets only the record that changes. So this index keeps its own references
    # to the nodes that have holds, the cases that closed a node, and each rule's budget.
    nodes_with_holds: dict[NodeKey, Node] = field(default_factory=dict)
    """The nodes that have a hold of any owner, not only of a rule."""
    _cases: dict[tuple[str, NodeKey], RuleCase] = field(default_factory=dict)
    _budgets: dict[str, Budget] = field(default_factory=dict)

    def copy(self) -> BudgetCounts:
        return BudgetCounts(*map(copy, vars(self).values()))

    def census(self, create_index_max: int | None, *, is_by_class: bool) -> Census:
        """Return the checksum of the nodes that are alive and were created up to an index.

        If `create_index_max` is `None`, the `create_index` of the newest node that is alive is
        used.
        """
        if create_index_max is None:
            create_index_max = self.alive[-1][0] if self.alive else 0
        newer = self.alive[bisect_left(self.alive, (create_index_max + 1, 0, 0)) :]
        if is_by_class:
            checksum = self.class_checksum - sum(one for _, _, one in newer)
        else:
            checksum = self.checksum - sum(one for _, one, _ in newer)
        return Census(create_index_max, checksum)

    def put_node(self, key: NodeKey, before: Node | None, after: Node | None) -> None:
        """Update the counts for a node that was added, changed or removed."""
        if (
            before is None
            or after is None
            or before.status is not after.status
            or before.computed_class != after.computed_class
            or before.datacenter != after.datacenter
            or before.node_pool != after.node_pool
            or before.node_class != after.node_class
            or before.name != after.name
            or before.create_index != after.create_index
        ):
            if before is not None and _is_counted(before):
                row = self.alive.pop(bisect_left(self.alive, _row_of(before)))
                self._sum_up(row, -1)
            if after is not None and _is_counted(after):
                row = _row_of(after)
                insort(self.alive, row)
                self._sum_up(row, 1)
        if key in self.nodes_with_holds:
            self._count(key, -1)
            del self.nodes_with_holds[key]
        if after is not None and after.holds:
            self.nodes_with_holds[key] = after
            self._count(key, 1)

    def load_node(self, key: NodeKey, node: Node) -> None:
        """Add a node of a snapshot, and leave `alive` unsorted.

        The node's holds are counted later, by `put_case`: in a snapshot the cases follow the nodes.
        """
        if _is_counted(node):
            row = _row_of(node)
            self.alive.append(row)
            self._sum_up(row, 1)
        if node.holds:
            self.nodes_with_holds[key] = node

    def put_case(self, rule: str, key: NodeKey, case: RuleCase | None) -> None:
        """Update the counts for a rule's case about a node; `None` if the case was removed."""
        self._count(key, -1)
        self._cases.pop((OWNER_PREFIX + rule, key), None)
        if case is not None and case.is_closed:
            self._cases[OWNER_PREFIX + rule, key] = case
        self._count(key, 1)

    def put_rule(self, name: str, rule: NodeRule | None) -> None:
        """Count a rule's held nodes again by its new budget; `None` if the rule was deleted."""
        keys = [one.node_key for one in self._cases.values() if one.rule == name]
        for key in keys:
            self._count(key, -1)
        self._budgets.pop(name, None)
        if rule is not None:
            self._budgets[name] = rule.budget
        for key in keys:
            self._count(key, 1)

    def _sum_up(self, row: tuple[int, int, int], sign: int) -> None:
        _, node_hash, class_hash = row
        self.checksum += sign * node_hash
        self.class_checksum += sign * class_hash

    def _count(self, key: NodeKey, sign: int) -> None:
        """Add the rules' holds on a node to the counts (`sign` 1), or subtract them (-1).

        A hold counts only if its rule still exists, and that rule's case has closed the node.
        """
        if (node := self.nodes_with_holds.get(key)) is None:
            return
        for hold in node.holds or ():
            case = self._cases.get((hold.owner, key))
            if case is None or case.rule not in self._budgets:
                continue
            budget = self._budgets[case.rule]
            group = budget.group_of(node)
            _add(self.held, (case.rule, group), sign)
            # A node that has changed its group also counts in the group in which it was closed:
            # a reinstalled node may register without its rack for a while.
            if case.per == budget.per and case.group != group:
                _add(self.held, (case.rule, case.group), sign)
            _add(self.held_keys, key, sign)
            if node.is_silent:
                _add(self.held_silent, (case.rule, group), sign)
                _add(self.held_silent_keys, key, sign)


def _add(counts: Counter[Any], key: object, sign: int) -> None:
    counts[key] += sign
    if not counts[key]:
        del counts[key]


class ForBudgets(Index[BudgetCounts]):
    """Keeps `BudgetCounts` up to date with three tables: nodes, node rules and rule cases."""

    def __init__(
        self,
        nodes: Table[NodeKey, Node],
        rules: Table[str, NodeRule],
        cases: Table[str, RuleCase],
    ) -> None:
        super().__init__(nodes)
        rules.indexes.append(self)
        cases.indexes.append(self)

    @override
    def empty(self) -> BudgetCounts:
        return BudgetCounts()

    @override
    def update(self, value: BudgetCounts, key: Any, before: Any, after: Any) -> None:
        record = before if after is None else after
        if type(record) is RuleCase:
            value.put_case(record.rule, record.node_key, after)
        elif type(record) is NodeRule:
            value.put_rule(key, after)
        else:
            value.put_node(key, before, after)

    @override
    def load(self, value: BudgetCounts, items: list[Item]) -> None:
        for key, record in items:
            if isinstance(record, Node):
                value.load_node(key, record)
            else:
                self.update(value, key, None, record)

    @override
    def sort(self, value: BudgetCounts) -> Iterator[None]:
        return sort_in_steps(value.alive)
