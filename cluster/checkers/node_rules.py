"""Checks node rules and conditions, entry by entry, without the code that decides about them.

A rule closes a node by placing a hold, and opens it by releasing the hold. The checks go by the
node's holds, not by the rule's own records. The lab's rules filter only by `NodeClass`, and their
budgets are for all nodes or for each `Meta.rack`.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from cluster.checkers.clocks import WRONG_NS_MIN
from nodestate.fsm.state import State
from nodestate.model.command import Command, PurgeNodes, ReleaseHold, TakeRuleStep
from nodestate.model.event import (
    Event,
    JobRegistered,
    NodeRuleUpserted,
    RuleCaseRemoved,
    StateRestored,
)
from nodestate.model.holds import SHUTDOWN
from nodestate.model.job import JobKey
from nodestate.model.node import ELIGIBLE, Node, NodeKey
from nodestate.model.node_rule import Budget, NodeRule
from nodestate.model.text import NANOSECONDS

BUDGET: Final = "never more nodes closed by rules than the budget"
CAUSE: Final = "no hold of a rule outlives its cause"
DUE: Final = "a rule acts when that is due, and not before"
REPAIRED_ONCE: Final = "a closing dispatches at most one job"
REPAIRED_HELD: Final = "no repair begins without its hold"
REPORTS_KEPT: Final = "no acknowledged report is lost"
PER_RACK: Final = "Meta.rack"
_DAY_S: Final = 24 * 3600
_OWNER: Final = "rule:"
_FILTER: Final = re.compile(r'NodeClass == "(\w+)"')

Findings = Iterator[tuple[str, str]]


class _Held(NamedTuple):
    """Identifies one hold that a node rule has placed; a restore may bring an ended hold back."""

    rule: str
    key: NodeKey
    since_ns: int


@dataclass
class _Closing:
    """Why a node rule placed a hold, and which repair job it has dispatched for that hold.

    After too many relapses a hold stays, even if the node recovers. But a rule may forget earlier
    holds, so the checker knows only two bounds: whether the hold `may_stay`, and whether it
    `must_stay`.
    """

    condition: str
    may_stay: bool
    must_stay: bool
    rack: str | None
    """The rack whose budget the closing used, if the budget was for each rack."""
    child: JobKey | None = None


class Acknowledged(NamedTuple):
    """An acknowledged report of a node condition.

    `indexes` runs from the log's last index when the report was sent to the last index when it was
    answered.
    """

    key: NodeKey
    condition: str
    status: str
    """Empty for a condition that was cleared."""
    indexes: range


class RuleJudge:
    """Checks, entry by entry, that node rules hold, repair and release nodes when they should.

    What the rules did is counted in `counts`.
    """

    def __init__(self, counts: Counter[str]) -> None:
        self._counts = counts
        self._closings: dict[_Held, _Closing] = {}
        self._all_ns: defaultdict[tuple[str, NodeKey], list[int]] = defaultdict(list)
        self._remembered_ns: dict[tuple[str, NodeKey], list[int]] = {}
        self._repairs: dict[JobKey, _Held] = {}
        self._excused: set[tuple[str, NodeKey, int]] = set()
        self._rack_left_at: dict[tuple[NodeKey, str], int] = {}
        """By node and rack, the index of the last entry in which the node left the rack."""
        self._statuses: dict[int, Mapping[tuple[NodeKey, str], str]] = {0: {}}

    def observe(
        self,
        index: int,
        command: Command,
        before: State,
        after: State,
        events: Sequence[Event],
    ) -> Findings:
        """Yield the promises that an entry breaks, each with a description."""
        self._statuses[index] = {
            (key, name): one.status
            for key, node in after.nodes.items()
            for name, one in (node.conditions or {}).items()
        }
        self._rack_left_at |= {
            (key, _rack(node)): index
            for key, node in before.nodes.items()
            if _rack(node) != _rack(after.nodes.get(key, node))
        }
        held_before, held = _holds_in(before), _holds_in(after)
        for one in held:
            if one.rule not in after.node_rules:
                yield CAUSE, f"{_text(after, one)}, and there is no such rule"
        for child, one in self._repairs.items():
            # An agent may start or restart the tasks of any allocation that is wanted.
            if one not in held and after.work_of(child).live_allocations:
                yield REPAIRED_HELD, f"{child[1]} is to run, and its hold has ended"
        if any(isinstance(one, StateRestored) for one in events):
            self._restore(after)
            return
        for one in held:
            if one not in held_before and one.rule in after.node_rules:
                yield from self._closed(one, command, before, after)
        for one in held_before:
            if one not in held and one.rule in after.node_rules:
                yield from self._opened(one, command, before)
        for event in events:
            if isinstance(event, JobRegistered) and isinstance(command, TakeRuleStep):
                yield from self._dispatched(event.job.key, command, before)
            elif isinstance(event, RuleCaseRemoved):
                self._remembered_ns.pop((event.case.rule, event.case.node_key), None)
            elif isinstance(event, NodeRuleUpserted):
                known = before.node_rules.get(event.rule.name, event.rule)
                if known.relapses != event.rule.relapses:
                    self._remembered_ns.clear()

    def _restore(self, restored: State) -> None:
        self._remembered_ns.clear()
        self._counts["holds of rules restored"] += len(_holds_in(restored))
        for closing in self._closings.values():
            if closing.child not in restored.jobs:
                closing.child = None

    def _closed(
        self, held: _Held, command: Command, before: State, after: State
    ) -> Findings:
        at_ns = command.at_ns
        self._counts["nodes closed by rules"] += 1
        rule, node = after.node_rules[held.rule], before.nodes[held.key]
        # A node that has left its rack since the leader counted may count there once more.
        just_left = [
            one
            for one, index in self._rack_left_at.items()
            if index > command.decided_index
        ]
        if excess := _over_budget(before, rule, held.key, self._closings, just_left):
            yield BUDGET, f"{_text(after, held)}: {excess}"
        since_ns = _since_ns(node, rule.condition, "unhealthy")
        if since_ns is None or not _matches(rule, node):
            yield CAUSE, f"{_text(after, held)} without a cause"
        elif _is_early(at_ns, since_ns, rule.for_) or rule.standing == "suspended":
            yield DUE, f"{_text(after, held)} too early"

        def is_relapse(times_ns: list[int]) -> bool:
            times_ns.append(at_ns)
            count = sum(one > at_ns - rule.relapses.within for one in times_ns)
            return 0 < rule.relapses.count <= count

        remembered_ns = self._remembered_ns.setdefault(held[:2], [])
        # Once the time has gone back, closings that were forgotten look recent again.
        if remembered_ns and at_ns < remembered_ns[-1]:
            remembered_ns.clear()
        must_stay = is_relapse(remembered_ns)
        may_stay = is_relapse(self._all_ns[held[:2]])
        self._counts["relapses"] += must_stay
        rack = _rack_of(rule, node) if rule.budget.per else None
        self._closings[held] = _Closing(rule.condition, may_stay, must_stay, rack)

    def _opened(self, held: _Held, command: Command, before: State) -> Findings:
        rule, node = before.node_rules[held.rule], before.nodes[held.key]
        closing = self._closings[held]
        if isinstance(command, ReleaseHold):
            self._counts["nodes opened by hand"] += 1
            self._remembered_ns.pop(held[:2], None)
            if since_ns := _since_ns(node, closing.condition, "unhealthy"):
                self._excused.add((*held[:2], since_ns))
            return
        if isinstance(command, PurgeNodes) and node.status == "down":
            return
        self._counts["nodes opened by rules"] += 1
        if closing.child and before.work_of(closing.child).live_allocations:
            yield DUE, f"{_text(before, held)}, and opens it during its repair"
        if closing.condition != rule.condition or not _matches(rule, node):
            return
        since_ns = _since_ns(node, rule.condition, "healthy")
        has_recovered = rule.condition not in (node.conditions or {}) or (
            since_ns is not None
            and not _is_early(command.at_ns, since_ns, rule.recover_after)
        )
        down_s = command.at_ns // NANOSECONDS - node.status_updated_at
        is_gone = node.status == "down" and down_s >= _DAY_S
        if not (has_recovered or is_gone) or rule.release_by_hand or closing.must_stay:
            yield DUE, f"{_text(before, held)}, and opens it too early"

    def _dispatched(self, child: JobKey, step: TakeRuleStep, before: State) -> Findings:
        self._counts["repairs dispatched"] += 1
        held = next(
            (one for one in _holds_in(before) if one[:2] == (step.rule, step.key)), None
        )
        if held is None:
            yield DUE, f"{child[1]} is dispatched for a node that is not held"
            return
        closing, rule = self._closings[held], before.node_rules[held.rule]
        if closing.child is not None:
            yield REPAIRED_ONCE, f"{child[1]} follows {closing.child[1]}"
        closing.child, self._repairs[child] = child, held
        node, work = before.nodes[held.key], before.allocations_on(held.key)
        # The repair of a silent node does not wait for the disks that keep its drain going.
        is_emptied = node.is_silent and all(
            one.is_client_terminal or one.job_type.runs_on_every_node for one in work
        )
        if rule.action == "drain" and node.drain_strategy and not is_emptied:
            yield DUE, f"{child[1]} is dispatched before the drain is over"

    def at_rest(self, state: State) -> Findings:
        """Yield the violations in a final state, in which all delays of rules are long over."""
        held = _holds_in(state)
        for one in held:
            rule, node = state.node_rules.get(one.rule), state.nodes[one.key]
            if rule is None:
                continue  # reported by `observe`
            closing = self._closings[one]
            condition = (node.conditions or {}).get(rule.condition)
            is_well = condition is None or condition.status == "healthy"
            if closing.condition != rule.condition or not _matches(rule, node):
                yield CAUSE, f"{_text(state, one)}, to which it no longer applies"
            elif is_well and not (rule.release_by_hand or closing.may_stay):
                yield CAUSE, f"{_text(state, one)}, which has recovered"
        closed = {one[:2] for one in held}
        for name, rule in state.node_rules.items():
            for key, node in state.nodes.items():
                since_ns = _since_ns(node, rule.condition, "unhealthy")
                if since_ns is None or not _matches(rule, node):
                    continue
                if (name, key) in closed or (name, key, since_ns) in self._excused:
                    continue
                if node.status == "down" and (
                    rule.dispatch is None or (name, key) in self._all_ns
                ):
                    self._counts["dead nodes left open"] += 1
                elif rule.standing == "suspended":
                    self._counts["nodes left to a suspended rule"] += 1
                elif _over_budget(state, rule, key, self._closings):
                    self._counts["nodes left waiting for a budget"] += 1
                else:
                    yield DUE, f"{name} leaves {node.name} open"

    def lost(self, report: Acknowledged) -> Findings:
        """Check that some state during a report's request had the condition as it was reported."""
        first = max(index for index in self._statuses if index <= report.indexes.start)
        shown = (self._statuses.get(index) for index in (first, *report.indexes))
        if not any(
            one is not None and one.get(report[:2], "") == report.status
            for one in shown
        ):
            said = f"{report.condition} of {report.key} is {report.status or 'cleared'}"
            yield REPORTS_KEPT, f"no state of {report.indexes} says that {said}"


def is_released_by_rules(before: Node | None, after: Node) -> bool:
    """Say whether only node rules held a node, and all of those holds have ended.

    A shutdown's hold does not count, since that hold ends with the reboot.
    """
    holds = before.holds if before else None
    owners = {one.owner for one in holds or ()} - {SHUTDOWN}
    if not owners or not all(one.startswith(_OWNER) for one in owners):
        return False
    owners_left = [one.owner for one in after.holds or ()]
    return after.scheduling_eligibility == ELIGIBLE or owners_left == [SHUTDOWN]


def _holds_in(state: State) -> list[_Held]:
    return [
        _Held(hold.owner.removeprefix(_OWNER), key, hold.since.ns)
        for key, node in state.nodes.items()
        for hold in node.holds or ()
        if hold.owner.startswith(_OWNER)
    ]


def _text(state: State, held: _Held) -> str:
    return f"{held.rule} holds {state.nodes[held.key].name}"


def _since_ns(node: Node, name: str, status: str) -> int | None:
    """Return since when a condition has had `status`; `None` if it is absent or has another."""
    condition = (node.conditions or {}).get(name)
    return condition.since.ns if condition and condition.status == status else None


def _is_early(at_ns: int, since_ns: int, wait_ns: int) -> bool:
    """Say whether less than `wait_ns` has passed since `since_ns`.

    The answer is false if the clock has jumped far back, because timestamps then tell nothing.
    """
    return -WRONG_NS_MIN < at_ns - since_ns < wait_ns


def _matches(rule: NodeRule, node: Node) -> bool:
    if not rule.filter:
        return True
    wanted = _FILTER.fullmatch(rule.filter)
    assert wanted is not None, "the lab has no other filter"
    return node.node_class == wanted[1]


def _rack_of(rule: NodeRule, node: Node) -> str:
    return _rack(node) if rule.budget.per else ""


def _rack(node: Node) -> str:
    return (node.meta or {}).get("rack", "")


def _over_budget(
    state: State,
    rule: NodeRule,
    key: NodeKey,
    closings: Mapping[_Held, _Closing],
    just_left: Sequence[tuple[NodeKey, str]] = (),
) -> str:
    """Return the budget that one more hold would exceed, "" if there is none.

    A budget that shrinks releases no hold, so only a new hold can break the promise.
    """
    assert rule.budget.per in ("", PER_RACK), "the lab has no other key"
    nodes, held = state.nodes, _holds_in(state)
    rack = _rack_of(rule, nodes[key])
    alive = {one for one in nodes if nodes[one].status not in ("down", "disconnected")}
    near = {one for one in nodes if _rack_of(rule, nodes[one]) == rack}
    own = {
        one.key
        for one in held
        if one.rule == rule.name and (one.key in near or closings[one].rack == rack)
    }
    counted = near | {one for one, left in just_left if left == rack and one in alive}
    matching_count = sum(
        _matches(rule, nodes[one]) if one in alive else one in own for one in counted
    )
    if _is_beyond(rule.budget, len(own | {key}), matching_count):
        return f"{len(own)} of {matching_count} were closed already, by {rule.budget}"
    closed = {one.key for one in held}
    for overall in state.rule_budgets.values() if key not in closed else ():
        if _is_beyond(overall.budget, len(closed) + 1, len(alive | closed)):
            return f"{len(closed)} were closed by all rules, by {overall.budget}"
    return ""


def _is_beyond(budget: Budget, closed_count: int, node_count: int) -> bool:
    """Say whether a budget's count or percentage is exceeded; any percentage allows one node."""
    if budget.percent and closed_count > max(1, node_count * budget.percent / 100):
        return True
    return 0 < budget.nodes < closed_count
