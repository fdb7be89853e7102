"""Removes a hold from a node when the hold's end time has come."""

from collections.abc import Sequence
from functools import partial
from typing import Final, override

from nodestate.clock import in_slices
from nodestate.fsm.state import NODES, SETTINGS
from nodestate.model.command import SERVER, EndHolds
from nodestate.model.node import Hold, NodeKey
from nodestate.model.outcome import Accepted
from nodestate.model.steps import STEP_RECORDS, Steps
from nodestate.model.text import NANOSECONDS
from nodestate.planning.guard import of_node
from nodestate.server.leader.term import IDLE_S_MAX, LeaderService, LeaderTerm

NODES_PER_COMMAND_MAX: Final = 256
REST_S: Final = 0.5
"""The pause after a pass, so that not every write of a node wakes the service."""


class HoldExpiry(LeaderService):
    """Proposes `EndHolds` for the nodes that have an expired hold.

    The end times are stored in the nodes, so a new leader ends the holds that the last one
    missed.
    """

    name = "holds"
    # The settings have the steps of the time.
    tables: tuple[str, ...] = (NODES, SETTINGS)

    def __init__(self, term: LeaderTerm) -> None:
        super().__init__(term)
        self._began_ns = term.clock.now_ns()
        """The start of this term, or when it met its last step of the cluster's time."""
        self._last_steps = term.view.state().clock_steps[-1:]

    @override
    async def look(self) -> float | None:
        term = self._term
        now_ns = term.clock.now_ns()
        last_steps = term.view.state().clock_steps[-1:]
        if last_steps != self._last_steps:
            self._began_ns, self._last_steps = now_ns, last_steps
        due, next_end_ns = await in_slices(self._find_due(now_ns), term.clock)
        if due:
            end = partial(self._end, now_ns)
            return 0.0 if await self._guard.each(due, of_node, end) else None
        self._guard.end_retries()
        left_s = (next_end_ns - term.clock.now_ns()) / NANOSECONDS
        await term.clock.sleep(max(0.0, min(REST_S, left_s)))
        return max(0.0, left_s - REST_S)

    def _find_due(self, now_ns: int) -> Steps[tuple[list[NodeKey], int]]:
        """Return one command's worth of nodes with an expired hold, and when the next hold ends.

        That time is at most `IDLE_S_MAX` away. Only the nodes that have holds are read.
        """
        held = self._term.view.state().budget_counts.nodes_with_holds.copy()
        due: list[NodeKey] = []
        next_end_ns = now_ns + round(IDLE_S_MAX * NANOSECONDS)
        for number, (key, node) in enumerate(held.items(), 1):
            if number % STEP_RECORDS == 0:
                yield
            if self._guard.skips(of_node(key)):
                continue
            with self._guard.around(of_node(key)):
                ends_ns = [
                    self._end_ns(one) for one in node.holds or () if one.until.ns
                ]
                next_end_ns = min([next_end_ns, *ends_ns])
                if ends_ns and min(ends_ns) <= now_ns:
                    due.append(key)
            if len(due) == NODES_PER_COMMAND_MAX:
                break
        return sorted(due), next_end_ns

    def _end_ns(self, hold: Hold) -> int:
        """Return when the hold ends, which is normally its `until`.

        The hold of a node that has shut down (`hold.wait`) also lasts for a grace period from
        `_began_ns`. The servers may have been off too, and the node needs time to boot.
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
