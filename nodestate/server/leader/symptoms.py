"""Writes the node conditions that the servers detect themselves.

Those are a flapping node, unhealthy drivers or devices, and tasks that fail to start.
"""

from typing import Final, override

from nodestate.clock import Pace, in_slices
from nodestate.fsm.state import ALLOCATIONS, NODES, SETTINGS, State
from nodestate.model.command import SERVER, ConditionReport, SetConditions
from nodestate.model.node import NodeKey
from nodestate.model.steps import Steps, filtered, ordered
from nodestate.planning.guard import of_node
from nodestate.planning.symptoms import ChangedNodes, Diagnosis, diagnose
from nodestate.server.leader.drainer import REST_SHARE
from nodestate.server.leader.term import IDLE_S_MAX, LeaderService, LeaderTerm

REST_S_MIN: Final = 0.5
REST_S_MAX: Final = 5.0
REVIEW_S: Final = 5.0
"""How often to examine a node whose diagnosis may change without a write to the node."""


class SymptomWatcher(LeaderService):
    """Examines all nodes at the start of a term, and after that the nodes that change."""

    name = "symptoms"
    tables: tuple[str, ...] = (NODES, ALLOCATIONS, SETTINGS)

    def __init__(self, term: LeaderTerm) -> None:
        super().__init__(term)
        self._changed = ChangedNodes(self._guard)
        # The nodes to examine every `REVIEW_S`, and when that is next due.
        self._open: set[NodeKey] = set()
        self._review_s = 0.0

    @override
    def clean_up(self) -> None:
        self._changed.close()

    @override
    async def look(self) -> float | None:
        state = self._term.view.state()
        clock = self._term.clock
        began_s = clock.monotonic_s()
        found = await in_slices(self._examine(state), clock)
        took_s = clock.monotonic_s() - began_s
        pace = Pace(clock)
        for key, diagnosis in found.items():
            await pace.pause_if_due()
            if diagnosis.reports and not await self._write(key, diagnosis.reports):
                self._changed.keys.update(found)
                return None
        self._guard.end_retries()
        await clock.sleep(min(REST_S_MAX, max(REST_S_MIN, REST_SHARE * took_s)))
        if self._open:
            return max(self._review_s - clock.monotonic_s(), 0.0)
        return IDLE_S_MAX

    def _examine(self, state: State) -> Steps[dict[NodeKey, Diagnosis]]:
        """Examine the nodes that are due, and note which of them need a review later."""
        clock = self._term.clock
        has_started_anew = self._changed.follow(state)
        due = self._changed.keys
        self._changed.keys = set()
        due.update(key for _, key in self._retried)
        if clock.monotonic_s() >= self._review_s:
            due |= self._open
            self._review_s = clock.monotonic_s() + REVIEW_S
        if has_started_anew:
            keys = state.ordinary_keys.copy()
        else:
            keys = yield from ordered(list(due), str)
        found = yield from diagnose(state, keys, clock.now_ns(), self._guard)
        still_open = yield from filtered(lambda key: found[key].is_open, list(found))
        if has_started_anew:
            self._open.clear()
        self._open -= due
        self._open.update(still_open)
        return found

    async def _write(self, key: NodeKey, reports: tuple[ConditionReport, ...]) -> bool:
        """Propose the node's conditions; return false only if the proposal got no answer.

        Nothing is proposed if the node has changed again, and the node is set aside if proposing
        raises. A refusal is no failure: it means that the node has changed since it was examined.
        """
        if key in self._changed.keys:
            return True  # the node has changed again, and the next pass examines it
        command = SetConditions(
            at_ns=self._term.clock.now_ns(),
            asked_by=SERVER,
            key=key,
            reports=reports,
            spares_other_sources=True,
        )
        with self._guard.around(of_node(key)):
            outcome = await self.try_to_propose(command, "conditions not written")
            return outcome is not None
        return True
