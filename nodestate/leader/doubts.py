"""Doubts the network, and not the machines, when most nodes fall silent together."""

from collections.abc import Collection, Sequence
from typing import Final

from typing_extensions import override

from nodestate.fsm.state import State
from nodestate.jobspec.agent_support import is_own_agent, runs_real_tasks
from nodestate.leader.suspicion import NODES_PER_COMMAND_MAX, Suspicion
from nodestate.leader.term import IDLE_S_MAX, LeaderService, LeaderTerm
from nodestate.model.command import SERVER, EndDoubt
from nodestate.model.holds import SHUTDOWN, hold_of
from nodestate.model.liveness import PING_S_MIN
from nodestate.model.node import Node, NodeKey, NodeStatus
from nodestate.model.outcome import Accepted
from nodestate.model.text import NANOSECONDS
from nodestate.model.versions import LIVENESS_VERSION
from nodestate.planning.guard import of_node

SETTLE_S: Final = 30.0
"""How long the others get to follow a node that has returned, a new leader or a restore."""
LOOK_S: Final = 1.0


class Doubts(LeaderService):
    """Judges missed heartbeats, and ends the doubts in the state."""

    name = "doubts"

    def __init__(self, term: LeaderTerm, suspicion: Suspicion) -> None:
        super().__init__(term)
        self._silent_s, self._heard_s = suspicion.silent_s, suspicion.heard_s
        # A straggler is still one of those that fell silent together, when most are back.
        stragglers = _suspected_with_most(term.view.state())
        self._together_s = dict.fromkeys(stragglers, term.clock.monotonic_s())
        self._silent_s.update(self._together_s)
        self._generation: int | None = None

    def covers(self, node: Node) -> bool:
        """Say whether the node's work is waited for in a doubt."""
        config = self._term.config
        is_old = self._term.view.state().version < LIVENESS_VERSION
        if is_old or not config.network_doubt_s or hold_of(node, SHUTDOWN):
            return False
        is_extended = config.network_doubt_nomad_agents or is_own_agent(node)
        return bool(node.shows_life) or (is_extended and runs_real_tasks(node))

    def take_census(self, now_s: float, window_s: float) -> None:
        """Note whether most nodes have fallen silent in the window; those in doubt count too."""
        state = self._term.view.state()
        up = _up(state)
        recent = {
            key: since_s
            for key, since_s in self._silent_s.items()
            if key in up and since_s >= now_s - window_s
        }
        silent_count = len(recent) + _away_count(state)
        if _is_most(silent_count, len(up - self._silent_s.keys())):
            kept = {key: one for key, one in self._together_s.items() if key in up}
            self._together_s = kept | recent

    def judge(
        self, keys: Collection[NodeKey], now_s: float, window_s: float
    ) -> tuple[list[NodeKey], list[NodeKey]]:
        """Return the nodes to doubt, and those for which too few others were heard to tell.

        The rest are down. `window_s` is the longest TTL of any node.
        """
        grace_s = self._term.config.heartbeat_grace_s
        # One that gives signs but no heartbeats is not silent, and would be undecided for ever.
        late_s = now_s - min(grace_s, PING_S_MIN)
        keys = [key for key in keys if self._heard_s.get(key, late_s) <= late_s]
        if not keys:
            return [], []
        since_s = max(self._silent_s.setdefault(key, now_s) for key in keys)
        self.take_census(now_s, window_s)
        up = _up(self._term.view.state())
        silent_count = len(up & self._silent_s.keys())
        heard_count = sum(self._heard_s.get(key, -1.0) >= since_s for key in up)
        # Agents without signs of life miss their heartbeats one by one.
        is_open = heard_count <= 2 * silent_count and _is_most(
            len(up) - heard_count, heard_count
        )
        open_s = now_s - window_s - grace_s
        doubted = [x for x in keys if self._together_s.get(x) == self._silent_s[x]]
        undecided = [x for x in keys if is_open and self._silent_s[x] > open_s]
        return doubted, [key for key in undecided if key not in doubted]

    @override
    async def look(self) -> float | None:
        state, now_ns = self._term.view.state(), self.trusted_now_ns()
        if self._generation != state.generation:
            self._generation = state.generation
            await self._term.clock.sleep(SETTLE_S)
            return 0.0
        if not state.doubted_keys:
            return IDLE_S_MAX
        are_most_up = len(_up(state)) > _away_count(state)

        def is_over(node: Node) -> bool:
            is_due = bool(node.doubted_until and node.doubted_until.ns <= now_ns)
            if node.is_silent:
                return is_due
            back_s = max(node.status_updated_at, node.verdict_ns // NANOSECONDS)
            is_settled = now_ns / NANOSECONDS - back_s >= SETTLE_S
            is_ready = node.status is NodeStatus.READY
            return is_settled and (is_due or (is_ready and are_most_up))

        over = [
            key
            for key in sorted(state.doubted_keys)
            if is_over(state.nodes[key]) and not self._guard.skips(of_node(key))
        ][:NODES_PER_COMMAND_MAX]
        if over and not await self._guard.each(over, of_node, self._end):
            return None
        return LOOK_S

    async def _end(self, keys: Sequence[NodeKey]) -> bool:
        now_ns, seed = self._term.clock.now_ns(), self._term.ids.new_seed()
        is_back = self._term.view.state().returned_keys.keys() >= set(keys)
        note = "the node is back" if is_back else "the doubt's time is over"
        command = EndDoubt(
            at_ns=now_ns, asked_by=SERVER, keys=tuple(keys), seed=seed, note=note
        )
        outcome = await self.try_to_propose(command, "doubt not ended")
        return isinstance(outcome, Accepted)


def _suspected_with_most(state: State) -> list[NodeKey]:
    """Return whom earlier leaders suspect, if most nodes were suspected since the first."""
    if not (keys := sorted(filter(state.is_suspected, state.unhealthy_keys))):
        return []
    times_ns = [state.nodes[key].verdict_ns for key in _up(state)]
    first_ns = min(state.nodes[key].verdict_ns for key in keys)
    count = sum(at_ns >= first_ns for at_ns in times_ns)
    return keys if _is_most(count, len(times_ns) - count) else []


def _up(state: State) -> set[NodeKey]:
    return {key for key, node in state.nodes.items() if not node.is_silent}


def _away_count(state: State) -> int:
    return len(state.doubted_keys) - len(state.returned_keys)


def _is_most(count: int, other_count: int) -> bool:
    return count >= 2 and count > other_count
