"""Begins the drains that node rules ask for, each once there is room for the node's work.

A preview simulates the drain to find that out. This is a service of its own, so that a slow
preview does not delay the holds that node rules put on nodes.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import groupby
from typing import Final, override

from msgspec.structs import replace

from nodestate.clock import Backoff, in_slices
from nodestate.fsm.node_rules import strategy_of
from nodestate.fsm.rule_cases import is_held
from nodestate.fsm.state import ALLOCATIONS, JOBS, NODES, SETTINGS, State
from nodestate.model.avoidance import why_passed_over
from nodestate.model.command import TakeRuleStep
from nodestate.model.node_id import hyphenated
from nodestate.model.node_rule import Step, case_key
from nodestate.model.outcome import Accepted
from nodestate.planning.fleet import is_ready
from nodestate.planning.room import Room, find_room
from nodestate.server.leader.term import IDLE_S_MAX, LeaderService, LeaderTerm

RETRY_S_MIN: Final = 1.0
RETRY_S_MAX: Final = 60.0
REST_SHARE: Final = 3
"""The pause after a preview, as a multiple of its duration."""
_ROOM_TABLES: Final = (NODES, ALLOCATIONS, JOBS, SETTINGS)


@dataclass(slots=True)
class _Wanted:
    """A drain that a rule asks for, and that has not begun.

    `tried_index` is the `_room_index` of its last preview. The drain is not previewed again
    until that index changes.
    """

    command: TakeRuleStep
    backoff: Backoff
    tried_index: int = -1


def _room_index(state: State) -> int:
    """Return the index of the last write to nodes, allocations, jobs or settings."""
    return max(map(state.table_index, _ROOM_TABLES))


class RuleDrains(LeaderService):
    """Previews each drain that a rule asks for, and begins or postpones it.

    Previews run one after the other, and each sees the drains that began before it. Two drains
    therefore never count on the same free room.
    """

    name = "rule drains"

    def __init__(self, term: LeaderTerm) -> None:
        super().__init__(term)
        self._wanted: dict[str, _Wanted] = {}

    def want(self, commands: Iterable[TakeRuleStep]) -> None:
        """Replace the set of wanted drains with `commands`.

        A drain that was already wanted keeps its back-off, unless the rule, the cause or what
        the filter reads has changed. Any other is due at once, and wakes the service.
        """
        known = self._wanted
        self._wanted = {}
        for command in commands:
            key = case_key(command.rule, command.key)
            one = known.get(key)
            if one is None or _grounds(one.command) != _grounds(command):
                one = _Wanted(command, Backoff(RETRY_S_MIN, RETRY_S_MAX))
                one.backoff.due_s = self._term.clock.monotonic_s()
                self.wake()
            one.command = command  # with its newer `decided_index`
            self._wanted[key] = one

    @override
    def watched_tables(self) -> tuple[str, ...]:
        return _ROOM_TABLES if self._wanted else ()

    @override
    async def look(self) -> float | None:
        clock = self._term.clock
        index = _room_index(self._term.view.state())
        candidates = [
            (one.backoff.due_s, key)
            for key, one in self._wanted.items()
            if one.tried_index != index
            and not self._guard.skips((State.rule_cases.name, key))
        ]
        if not candidates:
            return IDLE_S_MAX
        # The drain that has been due longest goes first. A drain whose proposal had an unknown
        # outcome is therefore settled before any other drain is previewed.
        candidates.sort()
        began_s = clock.monotonic_s()
        first_due_s, _ = candidates[0]
        if first_due_s > began_s:
            # This waiter watches no table: a write must not cut the back-off short.
            with self._term.watch.waiter() as self._waiter:
                await self.rest(first_due_s - began_s)
            return 0.0
        due = self._still_due(key for due_s, key in candidates if due_s <= began_s)
        cases = self._term.view.state().rule_cases
        # Neighbouring drains of one rule share a preview. A drain that found no room last time
        # is previewed alone, because it would make the shared preview fail.
        groups = groupby(
            due, lambda key: key if cases[key].postponed else cases[key].rule
        )
        batches = [list(keys) for _, keys in groups]
        for keys in batches:
            if not await self._try(keys):
                return None
        return 0.0

    def _still_due(self, keys: Iterable[str]) -> dict[str, _Wanted]:
        """Return, by case key, the drains among `keys` that are still to begin.

        Forget a drain if it has begun, or if its rule no longer holds the node.
        """
        state = self._term.view.state()
        due = {}
        for key in keys:
            case = state.rule_cases.get(key)
            if case is None or case.is_drained or not is_held(state, case):
                self._wanted.pop(key, None)
            elif key in self._wanted:
                due[key] = self._wanted[key]
        return due

    async def _try(self, keys: list[str]) -> bool:
        """Begin these drains of one rule, or record why each is postponed.

        One preview serves all of the nodes if their work fits elsewhere. Otherwise each half is
        tried in turn. A preview for each node would take quadratic time, because every preview
        simulates all drains under way.

        A case whose preview or step raises is set aside. Return false if a proposal got no
        answer; the remaining drains are not tried then.
        """
        due = self._still_due(keys)
        if not due:
            return True
        keys = list(due)
        clock = self._term.clock
        began_s = clock.monotonic_s()
        room_index = _room_index(self._term.view.state())
        room = None  # stays `None` if the preview raises
        try:
            room = await self._preview([one.command for one in due.values()])
        except Exception as error:  # noqa: BLE001  the halves lead to the case to blame
            if len(keys) == 1:
                self._guard.blame((State.rule_cases.name, keys[0]), error)
        rest_s = REST_SHARE * (clock.monotonic_s() - began_s)
        if len(keys) > 1 and (room is None or room.lack):
            await clock.sleep(rest_s)
            half = len(keys) // 2
            return await self._try(keys[:half]) and await self._try(keys[half:])
        if room is None:
            return True
        for key, wanted in due.items():
            subject = State.rule_cases.name, key
            with self._guard.around(subject):
                if not await self._take_step(key, wanted.command, room):
                    return False
                wanted.tried_index = room_index
                wanted.backoff.next_pause_s(clock.monotonic_s())
                self._guard.release(subject)
        await clock.sleep(rest_s)
        return True

    async def _preview(self, commands: list[TakeRuleStep]) -> Room:
        view = self._term.view
        clock = self._term.clock
        strategy = strategy_of(view.state().node_rules[commands[0].rule])
        keys = [one.key for one in commands]
        # By the wall clock, since the drainer compares the drain's deadline with that.
        work = find_room(
            view.state(),
            view.applied_index(),
            clock.now_ns(),
            keys,
            strategy,
            self._term.new_fleet,
        )
        return await in_slices(work, clock)

    async def _take_step(self, key: str, command: TakeRuleStep, room: Room) -> bool:
        """Propose to begin the drain, or to postpone it if the preview found no room.

        Nothing is proposed if the case is gone, if a node that the preview counted on no
        longer takes work, or if the drain is already postponed for the same reason.
        Return false only if a proposal got no answer.
        """
        term = self._term
        case = term.view.state().rule_cases.get(key)
        targets = map(term.view.state().node, room.targets)
        are_targets_ready = all(
            node and is_ready(node) and not why_passed_over(node) for node in targets
        )
        if case is None or not are_targets_ready:
            return True
        if room.lack and room.lack == case.postponed:
            return True
        command = replace(
            command,
            at_ns=term.clock.now_ns(),
            step=Step.POSTPONE if room.lack else Step.DRAIN,
            reason=room.lack,
            seed=term.ids.new_seed(),
        )
        outcome = await self.try_to_propose(command, "step of node rule not taken")
        if isinstance(outcome, Accepted):
            self._logger.info(
                "step of node rule taken",
                rule=command.rule,
                step=command.step.value,
                node_id=hyphenated(command.key),
            )
        return outcome is not None


def _grounds(command: TakeRuleStep) -> object:
    """Return the fields by which the state machine checks that the drain is still called for."""
    return command.rule_index, command.cause, command.reading
