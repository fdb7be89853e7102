"""Begins the drains of node rules, one at a time, each once a preview has found room.

It is a service of its own, so that a slow preview delays no hold.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace
from typing_extensions import override

from nodestate.clock import Backoff, in_slices
from nodestate.fsm.node_rules import strategy_of
from nodestate.fsm.state import ALLOCATIONS, JOBS, NODES, SETTINGS, State
from nodestate.leader.term import LeaderService, LeaderTerm
from nodestate.model.command import TakeRuleStep
from nodestate.model.node_id import hyphenated
from nodestate.model.node_rule import Step, case_key
from nodestate.model.outcome import Accepted
from nodestate.planning.fleet import is_ready
from nodestate.planning.room import find_room
from nodestate.watch import WatchKey, table_key

RETRY_S_MIN: Final = 1.0
RETRY_S_MAX: Final = 60.0
REST_SHARE: Final = 3
"""The pause after a preview, as a multiple of its duration."""
IDLE_S_MAX: Final = 60.0
_ROOM_TABLES: Final = (NODES, ALLOCATIONS, JOBS, SETTINGS)


@dataclass(slots=True)
class _Wanted:
    """A drain that is due; `tried_index` is the state in which it last found no room."""

    command: TakeRuleStep
    backoff: Backoff
    tried_index: int = -1


def _room_index(state: State) -> int:
    return max(map(state.table_index, _ROOM_TABLES))


class RuleDrains(LeaderService):
    """Each preview sees the drains that were begun before it, so none counts on their room."""

    name = "rule drains"

    def __init__(self, term: LeaderTerm) -> None:
        super().__init__(term)
        self._wanted: dict[str, _Wanted] = {}
        self._preview_s = 0.0

    def want(self, commands: Iterable[TakeRuleStep]) -> None:
        """Replace the drains that are due; one that was due before keeps its back-off."""
        known, self._wanted = self._wanted, {}
        for command in commands:
            key = case_key(command.rule, command.key)
            one = known.get(key)
            if one is None or _grounds(one.command) != _grounds(command):
                one = _Wanted(command, Backoff(RETRY_S_MIN, RETRY_S_MAX))
                one.backoff.due_s = self._term.clock.monotonic_s()
                self.wake()
            self._wanted[key] = one

    @override
    def watched(self) -> tuple[WatchKey, ...]:
        return tuple(map(table_key, _ROOM_TABLES)) if self._wanted else ()

    @override
    async def look(self) -> float | None:
        clock, index = self._term.clock, _room_index(self._term.view.state())
        candidates = [
            (one.backoff.due_s, key)
            for key, one in self._wanted.items()
            if one.tried_index != index
            and not self._guard.skips((State.rule_cases.name, key))
        ]
        if not candidates:
            return IDLE_S_MAX
        # The longest due is first, so a drain whose outcome is unknown is settled before
        # the next preview.
        candidates.sort()
        began_s = clock.monotonic_s()
        if (due_s := candidates[0][0]) > began_s:
            with self._term.watch.waiter() as self._waiter:  # no write ends a back-off
                await self.rest(due_s - began_s)
            return 0.0
        for due_s, key in candidates:
            if due_s > began_s or key not in self._wanted:
                continue
            subject, self._preview_s = (State.rule_cases.name, key), 0.0
            with self._guard.around(subject):
                if not await self._try(key, self._wanted[key]):
                    return None
                self._guard.release(subject)
            await clock.sleep(REST_SHARE * self._preview_s)
        return 0.0

    async def _try(self, key: str, wanted: _Wanted) -> bool:
        """Drain, or write down why not; say whether the outcome is known."""
        term, command = self._term, wanted.command
        state, index = term.view.state(), term.view.applied_index()
        rule, case = state.node_rules.get(command.rule), state.rule_cases.get(key)
        if rule is None or case is None or case.is_drained or not case.is_closed:
            del self._wanted[key]
            return True
        # By the wall clock, since the drainer compares the drain's deadline with that.
        room_index, now_ns = _room_index(state), term.clock.now_ns()
        work = find_room(state, index, now_ns, command.key, strategy_of(rule))
        began_s = term.clock.monotonic_s()
        room = await in_slices(work, term.clock)
        self._preview_s = term.clock.monotonic_s() - began_s
        targets = map(term.view.state().node, room.targets)
        is_stale = not all(one is not None and is_ready(one) for one in targets)
        if not is_stale and (not room.lack or room.lack != case.postponed):
            command = replace(
                command,
                at_ns=term.clock.now_ns(),
                step=Step.POSTPONE if room.lack else Step.DRAIN,
                reason=room.lack,
                seed=term.ids.new_seed(),
            )
            outcome = await self.try_to_propose(command, "step of node rule not taken")
            if outcome is None:
                return False
            if isinstance(outcome, Accepted):
                self._logger.info(
                    "step of node rule taken",
                    rule=rule.name,
                    step=command.step.value,
                    node_id=hyphenated(command.key),
                )
        wanted.tried_index = room_index
        wanted.backoff.next_pause_s(term.clock.monotonic_s())
        return True


def _grounds(command: TakeRuleStep) -> object:
    """Return what the state machine compares before it takes a drain's step."""
    return command.rule_index, command.cause, command.computed_class
