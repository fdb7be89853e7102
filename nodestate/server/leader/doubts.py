"""The service that ends doubts about the network, and the rule for which nodes a doubt covers.

A doubt begins in `heartbeats`, as `planning/doubts.py` judges. From then on it is in the state,
as the node's `doubted_until`, and so outlasts the leader.
"""

from collections.abc import Callable, Sequence
from typing import Final, override

from nodestate.clock import give_way
from nodestate.jobspec.agent_support import is_own_agent, runs_real_tasks
from nodestate.model.command import SERVER, EndDoubt
from nodestate.model.holds import SHUTDOWN, hold_of
from nodestate.model.node import Node, NodeKey
from nodestate.model.outcome import Accepted
from nodestate.model.text import NANOSECONDS
from nodestate.planning.guard import of_node
from nodestate.server.leader.drainer import REST_SHARE
from nodestate.server.leader.suspicion import NODES_PER_COMMAND_MAX
from nodestate.server.leader.term import IDLE_S_MAX, LeaderService, LeaderTerm

SETTLE_S: Final = 30.0
"""How long agents get to reconnect after an election or a restore, before any doubt ends.

A node that was stored with state version 8 may have returned and still be in doubt. That doubt also
lasts this long, so that the other nodes can follow.
"""
REST_S_MIN: Final = 1.0
REST_S_MAX: Final = 5.0


class Doubts(LeaderService):
    """Clears `doubted_until` on the nodes whose wait is over, or that have returned."""

    name = "doubts"

    def __init__(self, term: LeaderTerm, is_in_return_wait: Callable[[], bool]) -> None:
        super().__init__(term)
        self._is_in_return_wait = is_in_return_wait
        self._generation: int | None = None

    def covers(self, node: Node) -> bool:
        """Say whether the node's work would be waited for in a doubt.

        The silence of a node that shuts down is expected, and says nothing about the network.
        """
        return self.protects(node) and hold_of(node, SHUTDOWN) is None

    def protects(self, node: Node) -> bool:
        """Say whether the node gets a `Silence` when it misses its heartbeat (`fsm.returns`)."""
        config = self._term.config
        if not config.network_doubt_s:
            return False
        if node.shows_life:
            return True
        is_extended = config.network_doubt_nomad_agents or is_own_agent(node)
        return is_extended and runs_real_tasks(node)

    @override
    async def look(self) -> float | None:
        """End the doubts that are over, checking one batch of nodes per turn of the event loop."""
        clock = self._term.clock
        state = self._term.view.state()
        now_ns = clock.now_ns()
        if self._generation != state.generation:
            # The term is new, or the state was restored: no node has had a chance to return.
            self._generation = state.generation
            await clock.sleep(SETTLE_S)
            return 0.0
        if not state.doubted_keys:
            return IDLE_S_MAX
        if self._is_in_return_wait():
            return REST_S_MIN

        began_s = clock.monotonic_s()
        keys = list(state.doubted_keys)
        for start in range(0, len(keys), NODES_PER_COMMAND_MAX):
            if self._generation != state.generation:
                return 0.0
            batch = keys[start : start + NODES_PER_COMMAND_MAX]
            over = sorted(key for key in batch if self._is_over(key, now_ns))
            if over and not await self._guard.each(over, of_node, self._end):
                return None
            await give_way(clock)
        took_s = clock.monotonic_s() - began_s
        return min(max(REST_SHARE * took_s, REST_S_MIN), REST_S_MAX)

    def _is_over(self, key: NodeKey, now_ns: int) -> bool:
        node = self._term.view.state().node(key)
        if node is None or not node.doubted_until or self._guard.skips(of_node(key)):
            return False
        if node.is_silent:
            return node.doubted_until.ns <= now_ns
        # Only by the rules of state version 8 does a node keep the field when it returns.
        returned_s = max(node.status_updated_at, node.verdict_ns // NANOSECONDS)
        return now_ns / NANOSECONDS - returned_s >= SETTLE_S

    async def _end(self, keys: Sequence[NodeKey]) -> bool:
        returned_keys = self._term.view.state().returned_keys
        are_all_back = all(key in returned_keys for key in keys)
        command = EndDoubt(
            at_ns=self._term.clock.now_ns(),
            asked_by=SERVER,
            keys=tuple(keys),
            seed=self._term.ids.new_seed(),
            note="the node is back" if are_all_back else "the doubt's time is over",
        )
        outcome = await self.try_to_propose(command, "doubt not ended")
        return isinstance(outcome, Accepted)
