"""Removes a hold from a node when the hold's end time has come."""

from collections.abc import Sequence
from functools import partial
from typing import Final

from typing_extensions import override

from nodestate.fsm.state import NODES
from nodestate.leader.term import IDLE_S_MAX, LeaderService, LeaderTerm
from nodestate.model.command import SERVER, EndHolds
from nodestate.model.node import Hold, NodeKey
from nodestate.model.outcome import Accepted
from nodestate.model.text import NANOSECONDS
from nodestate.planning.guard import of_node

NODES_PER_COMMAND_MAX: Final = 256
REST_S: Final = 0.5
"""The pause after a pass.

Each pass reads all nodes, because an index of end times would slow every write of a node.
"""


class HoldExpiry(LeaderService):
    """Proposes `EndHolds` for the nodes that have an expired hold.

    The end times are stored in the nodes, so a new leader ends the holds that the last one
    missed.
    """

    name = "holds"
    tables: tuple[str, ...] = (NODES,)

    def __init__(self, term: LeaderTerm) -> None:
        super().__init__(term)
        self._began_ns = term.clock.now_ns()

    @override
    async def look(self) -> float | None:
        term = self._term
        # A clock that jumps ahead must not end a hold early: the node would take work again
        # while it is still under maintenance.
        now_ns = self.trusted_now_ns()
        ends: list[tuple[int, NodeKey]] = []
        for key, node in term.view.state().nodes.items():
            if node.holds and not self._guard.skips(of_node(key)):
                with self._guard.around(of_node(key)):
                    timed = [hold for hold in node.holds if hold.until.ns]
                    ends += [(self._end_ns(hold), key) for hold in timed]
        ends.sort()
        due = tuple(dict.fromkeys(key for until_ns, key in ends if until_ns <= now_ns))
        if due:
            keys = due[:NODES_PER_COMMAND_MAX]
            end = partial(self._end, now_ns)
            return 0.0 if await self._guard.each(keys, of_node, end) else None
        self._guard.end_retries()
        left_s = IDLE_S_MAX
        if ends:
            next_end_ns, _ = ends[0]
            left_s = (next_end_ns - now_ns) / NANOSECONDS
        await term.clock.sleep(min(REST_S, left_s))
        return max(0.0, min(IDLE_S_MAX, left_s) - REST_S)

    def _end_ns(self, hold: Hold) -> int:
        """Return when the hold ends, which is normally its `until`.

        The hold of a node that has shut down (`hold.wait`) also lasts for a grace period from
        the start of this term. The servers may have been off too, and the node needs time to
        boot.
        """
        grace_ns = round(self._term.config.failover_heartbeat_ttl_s * NANOSECONDS)
        earliest_ns = self._began_ns + min(hold.wait, grace_ns) if hold.wait else 0
        return max(hold.until.ns, earliest_ns)

    async def _end(self, now_ns: int, keys: Sequence[NodeKey]) -> bool:
        """Propose to end these nodes' expired holds; say whether the state changed."""
        seed = self._term.ids.new_seed()
        command = EndHolds(at_ns=now_ns, asked_by=SERVER, keys=tuple(keys), seed=seed)
        outcome = await self.try_to_propose(command, "holds not ended")
        if not isinstance(outcome, Accepted) or not outcome.index:
            return False
        self._logger.info("holds ended", index=outcome.index, node_count=len(keys))
        return True
