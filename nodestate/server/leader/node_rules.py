"""Takes the steps of node rules: closes nodes, dispatches their repair, and opens them."""

import asyncio
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final, override

from msgspec.structs import replace

from nodestate.clock import Pace, in_slices
from nodestate.fsm.state import JOBS, NODES, SETTINGS, State
from nodestate.fsm.tables import Change
from nodestate.languages.query.filters import records_per_step
from nodestate.model.command import SetRuleStanding, TakeRuleStep
from nodestate.model.node import NodeKey
from nodestate.model.node_id import hyphenated
from nodestate.model.node_rule import NodeRule, Step
from nodestate.model.outcome import Accepted
from nodestate.model.steps import Steps
from nodestate.model.text import NANOSECONDS
from nodestate.planning.node_rules import (
    has_work,
    judge_rule,
    of_case,
    pinned,
    standing_command,
    step_command,
)
from nodestate.planning.observers import StateObserver, is_of_ordinary_node
from nodestate.server.calls.rule_filters import RuleFilter
from nodestate.server.leader.rule_drains import RuleDrains
from nodestate.server.leader.term import IDLE_S_MAX, LeaderService, LeaderTerm

RULES: Final = State.node_rules.name
STEPS_AT_ONCE_MAX: Final = 16
"""How many steps are proposed concurrently."""
PASSES_PER_PLAN: Final = 3
"""The steps that a rule plans are spread over about this many passes, so that other rules get
their turn. Each pass judges all of the rule's nodes again, so a fixed number of steps for each
pass would take quadratic time."""
BUSY_REST_SHARE: Final = 5
"""The pause after steps of a rule with many nodes, as a multiple of the time to judge them.
Reports that arrive one by one during the pause are then handled in a single pass."""
REST_S_MIN: Final = 0.05
REST_S_MAX: Final = 0.25
REST_SHARE: Final = 20
"""The pause after a pass that wrote nothing, as a multiple of its duration."""


@dataclass(slots=True)
class _Matches:
    """A cache of which nodes pass one rule's filter, whose source is `text`.

    `keys` are the nodes that pass, and those in `changed` must be tested again. Until `is_complete`
    is set, all nodes must be tested.
    """

    text: str
    is_complete: bool = False
    changed: set[NodeKey] = field(default_factory=set)
    keys: set[NodeKey] = field(default_factory=set)


class _MatchCache(StateObserver):
    """Caches which nodes match each rule."""

    @override
    def _forget(self) -> None:
        self._changed: set[NodeKey] = set()
        self._matches: dict[str, _Matches] = {}

    @override
    def _note(self, state: State, change: Change) -> None:
        table, key, _, after = change
        if table == RULES and after is None:
            self._matches.pop(key, None)
        if is_of_ordinary_node(change):
            self._changed.add(key)

    def matching(self, view: State, rule: NodeRule) -> Steps[Collection[NodeKey]]:
        """Return the keys of the nodes that pass a rule's filter, testing only changed nodes.

        `view` has to be the state as of the last `catch_up`.
        """
        nodes = view.nodes
        wanted = RuleFilter(rule)
        known = self._matches.get(rule.name)
        if not rule.filter:
            return nodes.keys()
        if known is None or known.text != rule.filter:
            known = _Matches(rule.filter)
            self._matches[rule.name] = known
        untested = known.changed if known.is_complete else nodes
        step_records = records_per_step(rule.filter)
        for number, key in enumerate(list(untested), 1):
            if key in nodes and wanted.matches(nodes[key]):
                known.keys.add(key)
            else:
                known.keys.discard(key)
            if number % step_records == 0:
                yield
        known.is_complete = True
        known.changed = set()
        if wanted.error is not None:
            self._guard.blame(None, wanted.error)
        return known.keys

    def catch_up(self, state: State) -> None:
        """Mark the nodes written since the last call as changed for each rule; run no filter."""
        self.follow(state)
        changed = self._changed
        self._changed = set()
        if not changed:
            return
        for name, matches in list(self._matches.items()):
            matches.changed |= changed
            # The keys of purged nodes pile up while a rule's filter is not run.
            if len(matches.changed) > 2 * len(state.ordinary_nodes):
                del self._matches[name]


@dataclass(slots=True)
class _Pass:
    """What one pass over the rules has found and done."""

    due_ns: int
    drains: list[TakeRuleStep] = field(default_factory=list)
    written: list[bool] = field(default_factory=list)
    """For each proposal, whether it had an effect."""
    is_closing: bool = False
    judging_s: float = 0.0


class RuleKeeper(LeaderService):
    """The leader's service that judges the node rules, and proposes their steps.

    All that a rule has done is in the state, so a new leader goes on from there.
    """

    name = "node rules"

    def __init__(self, term: LeaderTerm, drains: RuleDrains) -> None:
        super().__init__(term)
        self._drains = drains
        self._cache = _MatchCache(self._guard)

    @override
    def clean_up(self) -> None:
        self._cache.close()

    @override
    def watched_tables(self) -> tuple[str, ...]:
        state = self._term.view.state()
        tables = [RULES, SETTINGS]
        if state.node_rules:
            tables += NODES, State.rule_cases.name, State.rule_budgets.name
        if state.rule_cases and any(one.dispatch for one in state.node_rules.values()):
            tables.append(JOBS)
        return tuple(tables)

    @override
    async def look(self) -> float | None:
        view = self._term.view
        clock = self._term.clock
        began_s = clock.monotonic_s()
        done = _Pass(clock.now_ns() + round(IDLE_S_MAX * NANOSECONDS))
        if not view.state().node_rules:
            self._cache.close()  # without rules, no write should pay for the cache
            self._drains.want([])
            return IDLE_S_MAX
        pace = Pace(clock)
        for name in list(view.state().node_rule_names):
            if not self._guard.skips((RULES, name)):
                with self._guard.around((RULES, name)):
                    await self._act(name, done)
            await pace.pause_if_due()
        self._guard.end_retries()
        # Drains wait for a pass that closes no node. Otherwise a drain could count on the
        # capacity of a node that is about to close.
        if not done.is_closing:
            self._drains.want(done.drains)
        if done.written:
            if not any(done.written):
                return None
            await clock.sleep(min(BUSY_REST_SHARE * done.judging_s, REST_S_MAX))
            return 0.0
        # Batch the changes that arrive meanwhile into the next pass.
        rest_s = max(REST_S_MIN, REST_SHARE * (clock.monotonic_s() - began_s))
        await clock.sleep(min(rest_s, REST_S_MAX, max(REST_S_MIN, self._left_s(done))))
        return self._left_s(done)

    def _left_s(self, done: _Pass) -> float:
        """Return the seconds until a rule has to be judged again, even if nothing changes."""
        return max(0, done.due_ns - self._term.clock.now_ns()) / NANOSECONDS

    async def _act(self, name: str, done: _Pass) -> None:
        """Judge one rule, and propose to suspend or reactivate it if due, or else its next steps.

        Of many steps only a share is proposed (`PASSES_PER_PLAN`), and the rest is left to later
        passes. Drains are not proposed here, but collected in `done`, as are the results of the
        proposals and the time at which to judge again.
        """
        term = self._term
        state = term.view.state()
        rule = state.node_rules.get(name)
        is_idle = rule is None or not await in_slices(has_work(state, rule), term.clock)
        # Read again: the rule may have changed between two slices.
        state = term.view.state()
        self._cache.catch_up(state)
        rule = state.node_rules.get(name)
        if rule is None or is_idle:
            return
        began_s = term.clock.monotonic_s()
        view = pinned(state)
        now_ns = term.clock.now_ns()
        matching = await in_slices(self._cache.matching(view, rule), term.clock)
        work = judge_rule(view, rule, matching, now_ns, self._guard)
        plan = await in_slices(work, term.clock)
        if plan.due_ns:
            done.due_ns = min(done.due_ns, plan.due_ns)
        command = standing_command(plan, now_ns)
        if command:
            done.written.append(await self._set_standing(command))
            return
        steps: list[TakeRuleStep] = []
        steps_max = max(STEPS_AT_ONCE_MAX, len(plan.findings) // PASSES_PER_PLAN + 1)
        pace = Pace(term.clock)
        wanted = RuleFilter(rule)
        for one in plan.findings:
            await pace.pause_if_due()
            if one.step is Step.DRAIN:
                drain = step_command(view, rule, one, now_ns, b"")
                drain = wanted.with_reading(view, drain)
                done.drains.append(replace(drain, decided_index=self._pass_index))
            elif one.step and len(steps) < steps_max:
                step = step_command(view, rule, one, now_ns, term.ids.new_seed())
                steps.append(wanted.with_reading(view, step))
        if steps and len(plan.findings) > STEPS_AT_ONCE_MAX:
            done.judging_s += term.clock.monotonic_s() - began_s
        for start in range(0, len(steps), STEPS_AT_ONCE_MAX):
            batch = steps[start : start + STEPS_AT_ONCE_MAX]
            await asyncio.gather(*(self._take(rule, one, done) for one in batch))
            if not any(done.written[-len(batch) :]):
                break  # no step of the batch had an effect, so the plan is out of date

    async def _set_standing(self, command: SetRuleStanding) -> bool:
        outcome = await self.try_to_propose(command, "node rule not changed")
        if not isinstance(outcome, Accepted):
            return False
        self._logger.warning(
            "node rule changed its standing",
            rule=command.name,
            standing=command.standing.value,
            reason=command.description,
        )
        return True

    async def _take(self, rule: NodeRule, command: TakeRuleStep, done: _Pass) -> None:
        with self._guard.around(of_case(rule, command.key)):
            outcome = await self.try_to_propose(command, "step of node rule not taken")
            done.written.append(isinstance(outcome, Accepted))
            if isinstance(outcome, Accepted):
                if command.step is Step.CLOSE:
                    done.is_closing = True
                self._logger.info(
                    "step of node rule taken",
                    rule=rule.name,
                    step=command.step.value,
                    node_id=hyphenated(command.key),
                )
