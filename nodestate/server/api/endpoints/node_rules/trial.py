"""Replays the history to show what a node rule would have done; this is called a trial.

The nodes' changes are first undone, from the present backwards, so that the newest changes are kept
if a limit is reached. They are then replayed into a private state, in which `judge_rule` and
`apply` act as they do for the leader. In that state the rule only places holds: a drain or a
dispatch does not change when a node is closed or opened.
"""

from collections.abc import Iterator
from contextlib import aclosing
from itertools import groupby
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.clock import Clock, Pace, in_slices
from nodestate.fsm.machine import apply
from nodestate.fsm.rule_cases import is_held
from nodestate.fsm.state import NODES, State
from nodestate.history.reading import Timeline, When
from nodestate.model.command import (
    Command,
    RaiseVersion,
    SetOverallBudget,
    UpsertNodeRule,
)
from nodestate.model.holds import with_hold
from nodestate.model.node import ConditionStatus, Hold, Node, NodeKey, NodeStatus
from nodestate.model.node_rule import (
    Action,
    Budget,
    NodeRule,
    RuleCase,
    Standing,
    Step,
    case_key,
)
from nodestate.model.outcome import Refused
from nodestate.model.steps import Steps
from nodestate.model.text import NO_TIME, Timestamp
from nodestate.model.versions import LATEST_VERSION
from nodestate.planning.node_rules import (
    CANNOT_DISPATCH,
    Phase,
    RulePlan,
    judge_rule,
    standing_command,
    step_command,
)
from nodestate.server.calls.rule_filters import RuleFilter
from nodestate.wire.node_rules import RuleTrial, TrialSpan

TRIAL_S_MAX: Final = 10.0
"""How long a trial may read the history, and how long it may then replay the changes."""
CHANGES_MAX: Final = 100_000
"""The maximum number of node changes that a trial holds in memory; only those that concern the rule
count."""
SPANS_MAX: Final = 1000
"""The maximum length of each list in a trial's result: the periods in which nodes were closed, and
the periods in which they waited to be closed."""

ASSUMED: Final = (
    "Nodes report what they really reported, although a closing, drain or repair by this"
    " rule might have changed what followed."
)
ALONE: Final = (
    "No other rule uses the budget over all rules, which is today's, and nobody releases a"
    " node or resumes the rule."
)
NO_ROOM: Final = (
    "Room at that time is not known: a node whose work had found none would only have been"
    " held, not drained."
)
NO_DISPATCH: Final = (
    "The job is not dispatched, so its faults and its effect are not known."
)
SHORT_HISTORY: Final = (
    "The trial begins later than asked: this server's history begins then, or has a gap or"
    " a restore before."
)
TOO_MUCH: Final = (
    "The trial begins later than asked: too many nodes have changed since."
)
TOO_LONG: Final = f"The trial ends early, after {TRIAL_S_MAX:g} s of work."
CUT: Final = f"Only the first {SPANS_MAX} closings and waits are listed."
NEVER_SEEN: Final = "No matching node had this condition in that time."

_SEED: Final = bytes(16)


class _Seen(NamedTuple):
    """A node, reduced to the fields that the rule depends on, and whether the filter matches it."""

    node: Node
    is_matching: bool
    is_matching_if_held: bool


class _Change(NamedTuple):
    entry_index: int
    at_ns: int
    key: NodeKey
    after: _Seen | None


def _seen(rule: NodeRule, wanted: RuleFilter, node: Node | None) -> _Seen | None:
    if node is None or node.external:
        return None
    if condition := node.condition(rule.condition):
        is_ill = condition.status is ConditionStatus.UNHEALTHY
        message = condition.message if is_ill else ""
        condition = replace(condition, message=message, until=NO_TIME)
    key = rule.budget.per.partition(".")[2]
    group = {key: rule.budget.group_of(node)} if key else None
    is_down = node.status is NodeStatus.DOWN
    little = Node(
        id=node.id,
        name=node.name,
        datacenter=node.datacenter,
        node_class=node.node_class,
        node_pool=node.node_pool,
        status=node.status if node.is_silent else NodeStatus.READY,
        status_updated_at=node.status_updated_at if is_down else 0,
        meta=group,
        attributes=group,
        conditions={rule.condition: condition} if condition else UNSET,
    )
    is_matching = wanted.matches(node)
    return _Seen(
        little,
        is_matching,
        is_matching or wanted.matches(with_hold(node, Hold(owner=rule.owner))),
    )


async def try_rule(
    timeline: Timeline, clock: Clock, rule: NodeRule, overall: Budget, since_ns: int
) -> RuleTrial:
    """Return what the rule would have done if it had been written at `since_ns`."""
    until_ns, begins = clock.now_ns(), await timeline.travel_beginning()
    caveats, index = [], begins.index
    if since_ns > begins.time.ns:
        index = await timeline.index_at(When(None, since_ns))
    elif 0 < since_ns < begins.time.ns:
        caveats.append(SHORT_HISTORY)
    since_ns = min(max(since_ns, begins.time.ns), until_ns)

    pace, wanted = Pace(clock), RuleFilter(rule)
    nodes: dict[NodeKey, _Seen | None] = {}
    for key, node in (await timeline.records_at(NODES, timeline.index)).items():
        if not node.external:
            nodes[key] = _seen(rule, wanted, node)
        await pace.pause_if_due()
    changes: list[_Change] = []
    end_s, last_index = clock.monotonic_s() + TRIAL_S_MAX, 0
    async with aclosing(timeline.undo_nodes(index, timeline.index, {})) as undone:
        async for entry, key, before, _ in undone:
            is_over = len(changes) >= CHANGES_MAX or clock.monotonic_s() > end_s
            if is_over and entry.index != last_index:
                caveats, since_ns = [TOO_MUCH], max(since_ns, entry.at_ns)
                break
            last_index = entry.index
            after, nodes[key] = nodes.get(key), _seen(rule, wanted, before)
            if nodes[key] != after:
                changes.append(_Change(entry.index, entry.at_ns, key, after))

    trial = _Trial(rule, overall, since_ns, clock)
    if not await in_slices(trial.play(nodes, changes, until_ns), clock):
        caveats.append(TOO_LONG)
    caveats += [NO_ROOM] * (rule.action is Action.DRAIN)
    caveats += [NO_DISPATCH] * (rule.dispatch is not None)
    return trial.result(since_ns, [*caveats, ASSUMED, ALONE])


class _Spans:
    """Records the periods in which nodes were closed, or those in which they waited to be closed.

    All periods are counted, but only the first `SPANS_MAX` are listed.
    """

    def __init__(self) -> None:
        self.count = 0
        self.listed: list[TrialSpan] = []
        self.open: dict[NodeKey, int] = {}
        """For each node whose period has not ended, that period's position among all periods."""

    def begin(self, key: NodeKey, span: TrialSpan) -> None:
        self.open[key] = self.count
        self.count += 1
        if self.count <= SPANS_MAX:
            self.listed.append(span)

    def describe(self, key: NodeKey, text: str) -> None:
        if (number := self.open[key]) < SPANS_MAX:
            self.listed[number] = replace(self.listed[number], description=text)

    def end(self, key: NodeKey, at_ns: int) -> None:
        if (number := self.open.pop(key)) < SPANS_MAX:
            self.listed[number] = replace(self.listed[number], ended=Timestamp(at_ns))


class _Trial:
    """Simulates the leader for one rule, on a private state with only that rule and the nodes."""

    def __init__(
        self, rule: NodeRule, overall: Budget, now_ns: int, clock: Clock
    ) -> None:
        self._clock, self._end_s = clock, clock.monotonic_s() + TRIAL_S_MAX
        self._name, self._now_ns = rule.name, now_ns
        self._state, self._index = State(), 0
        self._seen: dict[NodeKey, _Seen] = {}
        self._matching: set[NodeKey] = set()
        self._opened: dict[NodeKey, RuleCase] = {}
        """The cases of nodes that were opened again, which only serve to count relapses. They are
        kept out of the state, where each `judge_rule` would go through all of them."""
        self._closings, self._waits = _Spans(), _Spans()
        self._due_ns: int | None = None
        self._most_count = 0
        self._suspended_at = NO_TIME
        self._has_condition = False
        # The rule keeps its `dispatch`, which decides whether a down node is closed. Nothing is
        # dispatched, because this state has no job.
        holding = replace(rule, action=Action.HOLD)
        self._apply(RaiseVersion(at_ns=now_ns, version=LATEST_VERSION))
        self._apply(SetOverallBudget(at_ns=now_ns, budget=overall))
        self._apply(UpsertNodeRule(at_ns=now_ns, rule=holding))

    @property
    def _rule(self) -> NodeRule:
        return self._state.node_rules[self._name]

    def _apply(self, command: Command) -> bool:
        self._index += 1
        return not isinstance(apply(self._state, self._index, command).outcome, Refused)

    def play(
        self, nodes: dict[NodeKey, _Seen | None], changes: list[_Change], until_ns: int
    ) -> Steps[bool]:
        """Start from `nodes`, and replay `changes`, which are listed with the newest first.

        Returns `False` if `TRIAL_S_MAX` ran out before the replay reached `until_ns`.
        """
        for key, seen in nodes.items():
            self._put(key, seen)
            yield
        yield from self._act()
        for _, of_entry in groupby(reversed(changes), attrgetter("entry_index")):
            together = [*of_entry]
            if not (yield from self._wait(min(together[0].at_ns, until_ns))):
                return False
            for change in together:
                self._put(change.key, change.after)
                yield
            yield from self._act()
        return (yield from self._wait(until_ns))

    def _wait(self, until_ns: int) -> Steps[bool]:
        while self._clock.monotonic_s() <= self._end_s:
            if self._due_ns is None or self._due_ns > until_ns:
                self._now_ns = max(self._now_ns, until_ns)  # a log's times may go back
                return True
            self._now_ns = self._due_ns
            yield from self._act()
        return False

    def _put(self, key: NodeKey, seen: _Seen | None) -> None:
        state, known = self._state, self._state.node(key)
        if seen is not None:
            self._seen[key], node = seen, seen.node
            self._has_condition |= seen.is_matching and bool(node.conditions)
            if known is not None:
                closed = known.scheduling_eligibility
                node = replace(node, holds=known.holds, scheduling_eligibility=closed)
            state.put_at(State.nodes, key, node)
            self._match(key)
        elif known is not None:
            state.remove(State.nodes, key)
            self._opened.pop(key, None)
            self._matching.discard(key)
            if key in self._closings.open:
                self._closings.describe(key, "the node was purged")
                self._closings.end(key, self._now_ns)

    def _match(self, key: NodeKey) -> None:
        seen, case = (
            self._seen[key],
            self._state.rule_cases.get(case_key(self._name, key)),
        )
        if seen.is_matching_if_held if is_held(self._state, case) else seen.is_matching:
            self._matching.add(key)
        else:
            self._matching.discard(key)

    def _act(self) -> Steps[None]:
        """Take all of the rule's steps that are due, and record which nodes still wait."""
        while True:
            yield
            plan = yield from judge_rule(
                self._state, self._rule, self._matching, self._now_ns
            )
            if not (yield from self._follow(plan)):
                break
        self._due_ns = plan.due_ns
        self._most_count = max(self._most_count, len(self._closings.open))
        ended = dict.fromkeys(self._waits.open)
        for one in plan.findings:
            if one.phase is Phase.WAITING:
                if one.key not in ended:
                    self._waits.begin(one.key, self._span(one.key, one.description))
                    yield
                ended.pop(one.key, None)
            elif one.key in self._closings.open:
                is_of_job = one.description.startswith(CANNOT_DISPATCH)
                self._closings.describe(one.key, "" if is_of_job else one.description)
        for key in ended:
            self._waits.end(key, self._now_ns)

    def _follow(self, plan: RulePlan) -> Steps[bool]:
        """Apply the commands that the plan calls for; say whether any was accepted."""
        if standing := standing_command(plan, self._now_ns):
            if standing.standing is Standing.SUSPENDED:
                self._suspended_at = Timestamp(self._now_ns)
            return self._apply(standing)
        has_changed = False
        for one in [one for one in plan.findings if one.step]:
            yield
            command = step_command(self._state, plan.rule, one, self._now_ns, _SEED)
            if one.step is Step.CLOSE and one.key in self._opened:
                self._state.put(State.rule_cases, self._opened.pop(one.key))
            if not self._apply(command):
                continue
            has_changed = True
            if one.step is Step.CLOSE:
                self._closings.begin(one.key, self._span(one.key, ""))
            elif one.step is Step.RELEASE:
                self._closings.describe(one.key, one.description)
                self._closings.end(one.key, self._now_ns)
                self._match(one.key)
                case = self._state.rule_cases[case_key(self._name, one.key)]
                self._opened[one.key] = case
                self._state.remove(State.rule_cases, case.key)
        return has_changed

    def _span(self, key: NodeKey, description: str) -> TrialSpan:
        node = self._state.nodes[key]
        condition = node.condition(self._rule.condition)
        return TrialSpan(
            node_id=node.id,
            node_name=node.name,
            began=Timestamp(self._now_ns),
            message=condition.message if condition else "",
            description=description,
        )

    def result(self, since_ns: int, caveats: list[str]) -> RuleTrial:
        return RuleTrial(
            since=Timestamp(since_ns),
            until=Timestamp(self._now_ns),
            matching_count=len(self._matching),
            closing_count=self._closings.count,
            wait_count=self._waits.count,
            most_closed_count=self._most_count,
            closings=tuple(self._closings.listed),
            waits=tuple(self._waits.listed),
            suspended_at=self._suspended_at,
            suspended_description=self._rule.standing_description,
            caveats=(*self._caveats(), *caveats),
        )

    def _caveats(self) -> Iterator[str]:
        if not self._has_condition:
            yield NEVER_SEEN
        if max(self._closings.count, self._waits.count) > SPANS_MAX:
            yield CUT
