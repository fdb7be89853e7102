"""Marks an external node down when its TTL has passed without a heartbeat.

The timers follow the state: each ready node with a TTL has one. A heartbeat only notes its time,
and a timer that then fires too soon is started again. These times are in no log, so an election,
a restore or an error in following the state gives every node its whole TTL again. A pause of this
process adds only its own length: else a nightly pause would hide every death from a TTL of a day.

A server passes each batch of heartbeats to the leader, which replies with the nodes that are down,
or that it is just marking down. Only then does that server propose to make those nodes ready, so
in the log the proposal comes after any entry that marks them down.
"""

from collections.abc import Callable, Sequence
from typing import Final, override

from nodestate.clock import give_way
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.fsm.state import NODES, SETTINGS, State
from nodestate.fsm.tables import Change
from nodestate.model.command import SERVER, MissExternalHeartbeats
from nodestate.model.node import Node, NodeKey
from nodestate.model.outcome import (
    Accepted,
    ExternalAnswer,
    HearExternal,
    NotAnswered,
)
from nodestate.model.text import NANOSECONDS
from nodestate.planning.guard import Guard, of_node
from nodestate.planning.observers import StateObserver
from nodestate.server.leader.term import IDLE_S_MAX, LeaderService, LeaderTerm
from nodestate.server.leader.timers import TICK_S, NodeTimers, TimerClock

NODES_PER_PASS_MAX: Final = 256
"""The most nodes that one pass visits, and so the most that one log entry marks down."""


class _RunningTTLs(StateObserver):
    """When each ready node with a TTL was last heard, and the node's timer."""

    def __init__(
        self, guard: Guard, clock: TimerClock, wake: Callable[[], None]
    ) -> None:
        self._clock = clock
        self._wake = wake
        super().__init__(guard)

    @override
    def _forget(self) -> None:
        self._followed_since_s = self._clock.running_s
        self.timers = NodeTimers(self._clock.running_s)
        self.heard_s: dict[NodeKey, float] = {}
        self.unvisited: list[NodeKey] = []
        """Nodes that may lack their timer."""

    @override
    def follow(self, state: State) -> bool:
        is_afresh = super().follow(state)
        if is_afresh:
            self._forget()  # also at the first call, so that every TTL begins now
            self.unvisited += state.external_keys_by_name.values()
        return is_afresh

    @override
    def _note(self, state: State, change: Change) -> None:
        """Start, move or stop a node's timer."""
        if change.table != NODES:
            return
        old_ttl_ns = _running_ttl_ns(change.before)
        ttl_ns = _running_ttl_ns(change.after)
        if ttl_ns == old_ttl_ns:
            return
        if not ttl_ns:
            self.timers.stop(change.key)
            self.heard_s.pop(change.key, None)
            return
        if not old_ttl_ns:
            self._clock.check()
            self.heard_s[change.key] = self._clock.running_s
        if not self.timers:
            self._wake()
        self.timers.start(change.key, self.due_s(change.key, ttl_ns))

    def due_s(self, key: NodeKey, ttl_ns: int) -> float:
        heard_s = self.heard_s.get(key, self._followed_since_s)
        return heard_s + ttl_ns / NANOSECONDS


class ExternalHeartbeats(LeaderService):
    """The service that runs the timers of external nodes. `Heartbeats` keeps `clock` ticking."""

    name = "external_heartbeats"
    # A restore wakes the watchers of any table. Changes of nodes arrive in `_RunningTTLs`.
    tables: tuple[str, ...] = (SETTINGS,)

    def __init__(self, term: LeaderTerm, clock: TimerClock) -> None:
        super().__init__(term)
        self._clock = clock
        self._ttls = _RunningTTLs(self._guard, clock, self.wake)
        self._going_down: frozenset[NodeKey] = frozenset()
        """The nodes in a `MissExternalHeartbeats` whose outcome is not known yet."""

    async def hear(self, question: HearExternal) -> ExternalAnswer | NotAnswered:
        """Begin a new TTL for these nodes; return those that the caller must mark as ready."""
        # A deposed leader must not answer: the timers of its successor would run on.
        failure = await self._term.catch_up()
        if failure is not None:
            return failure
        self._clock.check()
        nodes = self._term.view.state().nodes
        down = []
        for key in question.keys:
            node = nodes.get(key)
            if _running_ttl_ns(node):
                self._ttls.heard_s[key] = self._clock.running_s
            if key in self._going_down or (node is not None and node.is_silent):
                down.append(key)
        return ExternalAnswer(tuple(down))

    @override
    async def look(self) -> float | None:
        ttls = self._ttls
        self._clock.check()
        ttls.follow(self._term.view.state())
        ttls.unvisited += [key for _, key in self._retried]
        keys = ttls.timers.take_due(self._clock.running_s, NODES_PER_PASS_MAX)
        while ttls.unvisited and len(keys) < NODES_PER_PASS_MAX:
            keys.append(ttls.unvisited.pop())
        try:
            await self._guard.each(keys, of_node, self._visit)
        except (NoLeaderError, OutcomeUnknownError) as error:
            self._logger.warning("missed heartbeats not written", error=str(error))
            ttls.unvisited += keys
            return None
        self._guard.end_retries()
        if len(keys) == NODES_PER_PASS_MAX:
            await give_way(self._term.clock)
            return 0.0
        return TICK_S if ttls.timers else IDLE_S_MAX

    @override
    def clean_up(self) -> None:
        self._ttls.close()

    async def _visit(self, keys: Sequence[NodeKey]) -> bool:
        """Mark the overdue nodes among `keys` down, and start the timers of the others."""
        nodes = self._term.view.state().nodes
        overdue = {}
        for key in keys:
            ttl_ns = _running_ttl_ns(nodes.get(key))
            if not ttl_ns or self._guard.skips(of_node(key)):
                continue
            due_s = self._ttls.due_s(key, ttl_ns)
            if due_s > self._clock.running_s:
                self._ttls.timers.start(key, due_s)
            else:
                overdue[key] = (nodes[key].create_index, ttl_ns)
        # After an unknown outcome even an empty entry is of use: once it is applied, no earlier
        # entry is under way, and heartbeats need no write any more.
        if overdue or self._going_down:
            await self._mark_down(overdue)
        return True

    async def _mark_down(self, overdue: dict[NodeKey, tuple[int, int]]) -> None:
        at_ns = self._term.clock.now_ns()
        command = MissExternalHeartbeats(at_ns=at_ns, asked_by=SERVER, nodes=overdue)
        earlier = self._going_down
        self._going_down = earlier.union(overdue)
        try:
            outcome = await self._term.propose(command)
        except OutcomeUnknownError:
            raise
        except Exception:  # nothing has entered the log
            self._going_down = earlier
            raise
        self._going_down = frozenset()
        if isinstance(outcome, Accepted) and outcome.index:
            self._logger.warning(
                "heartbeats of external nodes missed",
                index=outcome.index,
                node_count=len(overdue),
            )


def _running_ttl_ns(node: Node | None) -> int:
    """Return the TTL of a node that needs a timer, and 0 for any other."""
    if node is None or not node.ttl or node.is_silent:
        return 0
    return node.ttl
