"""Marks nodes as `unreachable` that no server hears, long before they are down.

A wrong suspicion costs a node some requests and new work, and ends with its next sign of life.
So the limits are short, except where a server may be to blame for the silence.
"""

from collections.abc import Collection, Container, Sequence
from itertools import islice
from typing import Final

from typing_extensions import override

from nodestate.fsm.liveness import takes_verdict
from nodestate.leader.term import IDLE_S_MAX, LeaderService, LeaderTerm
from nodestate.leader.timers import TICK_S, NodeTimers
from nodestate.model.command import SERVER, SuspectNodes
from nodestate.model.conditions import NOT_HEARD
from nodestate.model.node import Node, NodeKey
from nodestate.model.outcome import Accepted
from nodestate.model.versions import LIVENESS_VERSION
from nodestate.planning.guard import of_node

MOVE_S: Final = 11.0
"""How long agents may take to leave two silent servers, and to be heard through a third."""
REPORT_GAP_S_MAX: Final = 1.0
"""A server whose reports are further apart is stalled or overloaded."""
IN_FLIGHT_S_MAX: Final = 2.0
"""For so long after an announced restart, a sign of life may be from before it."""
NODES_PER_COMMAND_MAX: Final = 512


class Suspicion(LeaderService):
    """`silent_s` has since when each node is suspected, and `heard_s` when it was last heard."""

    name = "suspicion"

    def __init__(self, term: LeaderTerm) -> None:
        super().__init__(term)
        self.silent_s: dict[NodeKey, float] = {}
        self.heard_s: dict[NodeKey, float] = {}
        self.timers = NodeTimers(term.clock.monotonic_s())
        self._changed: dict[NodeKey, None] = {}
        self._through: dict[NodeKey, str] = {}
        self._restart_s: dict[NodeKey, float] = {}
        # By server, the first and the last of its latest reports that had no gap.
        self._steady_s: dict[str, tuple[float, float]] = {}

    def note_report(self, server_id: str, now_s: float) -> None:
        since_s, last_s = self._steady_s.get(server_id, (now_s, now_s))
        is_steady = now_s - last_s <= REPORT_GAP_S_MAX
        self._steady_s[server_id] = since_s if is_steady else now_s, now_s

    def hear(
        self, key: NodeKey, node: Node, now_s: float, within_s: float | None
    ) -> None:
        """End a suspicion, and expect the node in time, unless it has longer; or not at all."""
        self.heard_s[key] = now_s
        if self.silent_s.pop(key, None) is not None or node.is_unreachable:
            self._changed[key] = None
            self.wake()
        if within_s is None:
            self.timers.stop(key)
        else:
            self.timers.put_off([key], now_s + within_s)

    def hear_sign(
        self, key: NodeKey, node: Node, now_s: float, within_s: float, server_id: str
    ) -> None:
        if key not in self._restart_s or now_s > self._restart_s[key] + IN_FLIGHT_S_MAX:
            self._through[key] = server_id
            self.timers.stop(key)
            self.hear(key, node, now_s, within_s)

    def note_restart(self, key: NodeKey, node: Node, now_s: float) -> None:
        self._restart_s[key] = now_s
        self.hear(key, node, now_s, None)

    def tick(self, now_s: float) -> bool:
        """Suspect the nodes whose time is up, and say whether there were any."""
        count = len(self.silent_s)
        for key in self.timers.take_due(now_s):
            if now_s < (moved_s := self._moved_s(key, now_s)):
                self.timers.start(key, moved_s)
            else:
                self.silent_s.setdefault(key, now_s)
                self._changed[key] = None
                self.wake()
        return len(self.silent_s) > count

    def _moved_s(self, key: NodeKey, now_s: float) -> float:
        """Return until when a node's silence may be that of the server which last heard it."""
        if key not in self._through:
            return now_s
        since_s, last_s = self._steady_s[self._through[key]]
        heard_s = self.heard_s[key]
        is_steady = since_s <= heard_s and now_s - last_s <= REPORT_GAP_S_MAX
        return now_s if is_steady else heard_s + MOVE_S

    def keep_only(self, keys: Container[NodeKey]) -> None:
        for each in self.silent_s, self._through, self.heard_s, self._restart_s:
            for key in [key for key in each if key not in keys]:
                del each[key]

    @override
    async def look(self) -> float | None:
        """Write one batch of changes; the pause after it bounds the rate of entries."""
        self._changed.update((key, None) for _, key in self._retried)
        taken = list(islice(self._changed, NODES_PER_COMMAND_MAX))
        for key in taken:
            del self._changed[key]
        if batch := self._differing(taken):
            # Until it is known to be written; a node may also be heard meanwhile.
            self._changed.update(dict.fromkeys(batch))
            if not await self._guard.each(batch, of_node, self._write):
                return None
            await self._term.clock.sleep(TICK_S)
        return 0.0 if self._changed else IDLE_S_MAX

    def _differing(self, keys: Collection[NodeKey]) -> list[NodeKey]:
        state = self._term.view.state()
        return [
            key
            for key in (keys if state.version >= LIVENESS_VERSION else ())
            if (node := state.node(key)) is not None
            and not (node.is_silent or self._guard.skips(of_node(key)))
            and node.is_unreachable != (key in self.silent_s)
            and takes_verdict(state, node)
        ]

    async def _write(self, keys: Sequence[NodeKey]) -> bool:
        notes = {NOT_HEARD if key in self.silent_s else "heard again" for key in keys}
        command = SuspectNodes(
            at_ns=self._term.clock.now_ns(),
            asked_by=SERVER,
            note=", or ".join(sorted(notes)),
            keys=tuple(key for key in keys if key in self.silent_s),
            heard=tuple(key for key in keys if key not in self.silent_s),
            seed=self._term.ids.new_seed(),
        )
        outcome = await self.try_to_propose(command, "suspicions not written")
        return isinstance(outcome, Accepted)
