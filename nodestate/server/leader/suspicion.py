"""Marks a node as `unreachable` when no server hears it, long before it is marked down.

A wrong suspicion costs a node some requests and new work, and ends with its next sign of life.
`contacts` decides which nodes are suspected. This service makes the state agree with that.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Final, override

from nodestate.clock import give_way
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.fsm.liveness import takes_verdict
from nodestate.model.command import SERVER, SuspectNodes
from nodestate.model.conditions import NOT_HEARD
from nodestate.model.node import NodeKey
from nodestate.model.outcome import Accepted
from nodestate.planning.guard import of_node
from nodestate.server.leader.term import IDLE_S_MAX, LeaderService, LeaderTerm
from nodestate.server.leader.timers import TICK_S, take_first

NODES_PER_COMMAND_MAX: Final = 512


class Suspicion(LeaderService):
    """The service that keeps each node's condition `unreachable` in line with `is_suspected`."""

    name = "suspicion"

    def __init__(
        self, term: LeaderTerm, is_suspected: Callable[[NodeKey], bool]
    ) -> None:
        super().__init__(term)
        self._is_suspected = is_suspected
        self._to_compare: dict[NodeKey, None] = {}

    def note_change(self, key: NodeKey) -> None:
        """Have the next pass compare the node's suspicion with its condition in the state."""
        self._to_compare[key] = None
        self.wake()

    @override
    async def look(self) -> float | None:
        """Write one batch of changes; the pause after it bounds the rate of entries."""
        self._to_compare.update((key, None) for _, key in self._retried)
        batch = self._differing(take_first(self._to_compare, NODES_PER_COMMAND_MAX))
        if batch:
            # Compare them again afterwards: the write may fail, or a node be heard meanwhile.
            self._to_compare.update(dict.fromkeys(batch))
            if not await self._guard.each(batch, of_node, self._write):
                return None
            await self._term.clock.sleep(TICK_S)
        elif self._to_compare:
            await give_way(self._term.clock)
        return 0.0 if self._to_compare else IDLE_S_MAX

    def _differing(self, keys: Collection[NodeKey]) -> list[NodeKey]:
        """Return the nodes whose condition differs from the suspicion, and can be written."""
        state = self._term.view.state()
        differing = []
        for key in keys:
            node = state.node(key)
            if node is None or node.is_silent or self._guard.skips(of_node(key)):
                continue
            is_different = node.is_unreachable != self._is_suspected(key)
            if is_different and takes_verdict(state, node):
                differing.append(key)
        return differing

    async def _write(self, keys: Sequence[NodeKey]) -> bool:
        suspected = tuple(key for key in keys if self._is_suspected(key))
        heard = tuple(key for key in keys if not self._is_suspected(key))
        notes = []
        if heard:
            notes.append("heard again")
        if suspected:
            notes.append(NOT_HEARD)
        command = SuspectNodes(
            at_ns=self._term.clock.now_ns(),
            asked_by=SERVER,
            note=", or ".join(notes),
            keys=suspected,
            heard=heard,
            seed=self._term.ids.new_seed(),
        )
        try:
            return isinstance(await self._term.propose(command), Accepted)
        except (NoLeaderError, OutcomeUnknownError) as error:
            self._logger.warning("suspicions not written", error=str(error))
            return False
