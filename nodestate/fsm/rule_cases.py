"""Queries about node rules, shared so that the state machine, the leader and reads agree.

A rule closes a node by placing a hold on it. A case (`RuleCase`) records what one rule has done to
one node, and stays after the hold is released.
"""

from collections import Counter
from zlib import crc32

import msgspec
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.command import Census, FilterInput, FilterReading
from nodestate.model.encoding import MSGPACK
from nodestate.model.event import Event, RuleCaseUpserted
from nodestate.model.holds import hold_of
from nodestate.model.node import Condition, ConditionStatus, Node, NodeKey, NodeStatus
from nodestate.model.node_rule import (
    OVERALL,
    OWNER_PREFIX,
    NodeRule,
    RuleCase,
    case_key,
)
from nodestate.model.text import NO_TIME
from nodestate.model.versions import BUSY_NODES_VERSION, LIVE_BUDGETS_VERSION, layout_of


def cases_of(state: State, rule: str) -> list[RuleCase]:
    """Return a rule's cases, sorted by node."""
    return [state.rule_cases[key] for key in sorted(state.cases_by_rule.group(rule))]


def is_held(state: State, case: RuleCase | None) -> bool:
    """Say whether the case's rule has closed the node, and the node still has the rule's hold.

    A hold that somebody else placed under the rule's owner name does not count.
    """
    if case is None or not case.is_closed:
        return False
    node = state.node(case.node_key)
    return node is not None and hold_of(node, OWNER_PREFIX + case.rule) is not None


def case_of_hold(state: State, key: NodeKey, owner: str) -> RuleCase | None:
    """Return the case of a node's hold, `None` unless a rule has placed the hold."""
    if not owner.startswith(OWNER_PREFIX):
        return None
    case = state.rule_cases.get(case_key(owner.removeprefix(OWNER_PREFIX), key))
    return case if case is not None and case.is_closed else None


def cause_of(rule: NodeRule, node: Node) -> tuple[ConditionStatus, int] | None:
    """Return the status and `since` of the node's condition that the rule watches, else `None`.

    A rule's step is valid only while this pair is unchanged. A new message or a renewal of the
    condition does not change it.
    """
    condition = node.condition(rule.condition)
    return None if condition is None else (condition.status, condition.since.ns)


def ailment_of(rule: NodeRule, node: Node, case: RuleCase | None) -> Condition | None:
    """Return the node's condition that the rule watches if it is unhealthy, else `None`.

    Also `None` if a person has released the rule's hold, and the condition's status has not
    changed since.
    """
    condition = node.condition(rule.condition)
    if condition is None or condition.status is not ConditionStatus.UNHEALTHY:
        return None
    is_excused = (
        case is not None
        and case.excused_since == condition.since
        and condition.since != NO_TIME
    )
    return None if is_excused else condition


def is_left_for_dead(rule: NodeRule, node: Node, case: RuleCase | None) -> bool:
    """Say whether the rule must not close this node, because the node is down or in doubt.

    A node is in doubt if it is down or disconnected and has `doubted_until`; no rule closes such a
    node. A node that is down and has the rule's condition is closed only for a repair: the rule
    must have a repair job, and must not have closed the node since the condition's status last
    changed. A hold alone would only use up the budget, but a repair job may revive the node.
    """
    # A drain would stop the work that may still be running on the node.
    if node.is_silent and node.doubted_until:
        return True
    condition = node.condition(rule.condition)
    if node.status is not NodeStatus.DOWN or condition is None:
        return False
    if rule.dispatch is None:
        return True
    closings = case.closed_at if case else ()
    return any(closed_at.ns >= condition.since.ns for closed_at in closings)


def fleet_size(state: State) -> int:
    """Return the number of nodes from which a budget's percentage is computed.

    Those are the nodes that are neither down nor disconnected; `Spending` adds the silent nodes
    that rules hold. Before `LIVE_BUDGETS_VERSION`, all nodes count.
    """
    if state.version < LIVE_BUDGETS_VERSION:
        return len(state.nodes)
    return len(state.budget_counts.alive)


def needs_census(rule: NodeRule) -> bool:
    """Say whether the rule's budget is a percentage of a filtered or grouped set of nodes.

    The leader counts such nodes, and the state machine checks with `census_of` that the count
    is still valid.
    """
    return bool(rule.budget.percent and (rule.filter or rule.budget.per))


def census_of(state: State, create_index_max: int | None = None) -> Census:
    """Return a checksum of the nodes that were created up to an index; by default, of all nodes.

    The checksum changes when one of them is purged, falls silent, returns, or gets another name,
    class, datacenter or pool. It ignores metadata and attributes: one node that is written all the
    time would keep the leader's count from ever being valid.

    Before `BUSY_NODES_VERSION` it covers the whole computed class. Before `LIVE_BUDGETS_VERSION` it
    covers nothing else, and includes the nodes that are down or disconnected.
    """
    if state.version >= LIVE_BUDGETS_VERSION:
        is_by_class = state.version < BUSY_NODES_VERSION
        return state.budget_counts.census(create_index_max, is_by_class=is_by_class)
    nodes = state.nodes.values()
    if create_index_max is None:
        create_index_max = max((one.create_index for one in nodes), default=0)
    counts = Counter(
        [one.computed_class for one in nodes if one.create_index <= create_index_max]
    )
    checksum = sum((crc32(name.encode()) + 1) * count for name, count in counts.items())
    return Census(create_index_max, checksum)


def reading_of(
    state: State, node: Node, inputs: tuple[FilterInput, ...]
) -> FilterReading:
    """Return a checksum of the node's values at `inputs`; a list on a path counts as a whole.

    While the checksum stays the same, so does the result of a filter that has these inputs. The
    state machine runs no filter itself, because replicas would differ if two releases of the
    library for regular expressions did.
    """
    encoded = MSGPACK.encode(layout_of(state.version)(node))
    fields = msgspec.msgpack.decode(encoded)
    values = []
    for one in inputs:
        value = fields
        for part in one.path:
            if isinstance(value, dict):
                value = value.get(part)
        if one.compared_with is not None and isinstance(value, str):
            value = value == one.compared_with
        elif one.compared_with is not None and isinstance(value, dict):
            value = bool(value)
        values.append(value)
    return FilterReading(inputs, crc32(MSGPACK.encode(values)))


class Spending:
    """A tally of the nodes that a rule closes, checked against its budget and the overall budget.

    The tally starts from the holds in the state, and never changes the state.
    """

    def __init__(self, state: State, rule: NodeRule) -> None:
        self._rule = rule
        self._counts = state.budget_counts
        self._includes_silent = state.version >= LIVE_BUDGETS_VERSION
        self._spent = Counter[str]()
        self._closed_count = len(self._counts.held_keys)
        overall = state.rule_budgets.get(OVERALL)
        node_count = fleet_size(state)
        if self._includes_silent:
            node_count += len(self._counts.held_silent_keys)
        self._overall_max = overall and overall.budget.allowed(node_count)

    def spend(self, key: NodeKey, node: Node, matching_count: int) -> str:
        """Count the node as closed and return `""`, or return why a budget forbids closing it.

        `matching_count` is how many nodes are alive, match the rule, and are in this node's
        group.
        """
        name = self._rule.name
        budget = self._rule.budget
        counts = self._counts
        group = budget.group_of(node)
        if self._includes_silent:
            matching_count += counts.held_silent[name, group]
        allowed = budget.allowed(matching_count)
        if counts.held[name, group] + self._spent[group] >= allowed:
            where = f' for {budget.per} "{group}"' if budget.per else ""
            return f"the rule's budget of {allowed}{where} is used up"
        is_new = key not in counts.held_keys
        if is_new and self._overall_max and self._closed_count >= self._overall_max:
            return f"the budget of {self._overall_max} over all rules is used up"
        self._spent[group] += 1
        if is_new:
            self._closed_count += 1
        return ""


def decide_released_by_hand(
    state: State, key: NodeKey, owner: str, index: int
) -> list[Event]:
    """Record that a person released a rule's hold; nothing if no rule placed the owner's hold.

    The rule will not close the node again until the condition's status has changed. A person
    has looked at the node, so its relapses are forgotten too.
    """
    if (case := case_of_hold(state, key, owner)) is None:
        return []
    condition = state.nodes[key].condition(case.condition)
    since = NO_TIME if condition is None else condition.since
    opened = replace(case, is_closed=False, closed_at=(), has_relapsed=False)
    return [RuleCaseUpserted(replace(opened, excused_since=since, modify_index=index))]
