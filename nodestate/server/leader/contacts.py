"""What the leader remembers about hearing each node, and the timers that notice silence.

A node that is not heard passes through these steps:

1. *late*: its next sign of life or heartbeat has not come. It now counts as silent in a cut.
2. *suspected*: at once, unless a long grace delays that. `suspicion` writes it into the state.
3. *overdue*: its TTL and the grace are over. `heartbeats` has it judged, and marks it down.

Being heard undoes all three. Nothing here is replicated, so a new leader gives each node a
fresh period. No method visits all nodes: `advance` works in passes of a bounded size.

After an outage of the servers, no node is suspected or judged until the *return wait* is over.

External nodes have no record and no timer here.
"""

import math
from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto
from typing import Final, override

import msgspec
from sortedcontainers import SortedList

from nodestate.fsm.disconnects import is_closed, is_retired
from nodestate.fsm.state import ALLOCATIONS, State
from nodestate.fsm.tables import Change
from nodestate.interfaces import OUTAGE_S_MIN
from nodestate.jobspec.agent_support import runs_real_tasks
from nodestate.model.liveness import PING_S_MIN
from nodestate.model.node import Node, NodeKey
from nodestate.model.outcome import Heartbeat
from nodestate.planning.doubts import (
    FleetSilence,
    Judgement,
    SilentNode,
    is_cut,
    is_most,
    judge,
)
from nodestate.planning.guard import of_node
from nodestate.planning.observers import StateObserver, is_of_ordinary_node
from nodestate.server.leader.periods import LATE_S, MOVE_S, Periods
from nodestate.server.leader.term import LeaderTerm
from nodestate.server.leader.timers import TICK_S, NodeTimers, TimerClock, take_first
from nodestate.server.leader.twins import Receipts, ReceiptSpan

TIMERS: Final = "timers"
"""The name, among the leader's services, of the loop that calls `advance`."""
NODES_PER_PASS_MAX: Final = 256
REPORT_GAP_S_MAX: Final = 1.0
"""A server whose reports are further apart is stalled or overloaded."""
IN_FLIGHT_S_MAX: Final = 2.0
"""For this long after an agent announces a restart, a sign of life may be the old process's."""
NEVER: Final = -math.inf


class CountedAs(Enum):
    """How a node counts when the leader asks whether most nodes are silent."""

    UP = auto()
    DOUBTED = auto()
    NOTHING = auto()
    """The node is not counted: it is retired, or it is down and not in doubt."""


class NodeContact(msgspec.Struct, gc=False):
    """What this leader knows about hearing one node. Times in seconds are the `TimerClock`'s."""

    heard_s: float = NEVER
    """The time of the node's last heartbeat, registration or sign of life."""
    through_server: str | None = None
    """The server that reported the node's last sign of life."""
    ttl_began_s: float = NEVER
    """When the node's current TTL or fresh period began."""
    promised_until_s: float = NEVER
    """When the last of the long TTLs that the agent was given runs out, including the grace."""
    renewed_at_ns: int | None = None
    """The wall time of the last heartbeat, or of a sign of life that counted as a heartbeat."""
    restart_announced_s: float = NEVER
    receipt_span: ReceiptSpan | None = None

    late_since_s: float | None = None
    is_suspicion_delayed: bool = False
    """Whether the suspicion timer has fired, and now runs again for the delay of a long grace."""
    is_suspected: bool = False
    is_overdue: bool = False
    """Whether the node's TTL and the grace are over, and no verdict has been written yet."""
    is_silenced: bool = False
    """Whether a simulated agent has asked for its node to go down at once."""
    counted_as: CountedAs = CountedAs.NOTHING

    # These two are set at the start of the term, and cleared when the node is heard.
    was_suspected_earlier: bool = False
    was_unheard_since_outage: bool = False

    @property
    def expected_since_s(self) -> float:
        """Return when the node was last heard, or else given a fresh period."""
        return max(self.heard_s, self.ttl_began_s)


class Contacts:
    """Owns each node's `NodeContact`, and both of its timers.

    `on_suspicion` is called with each node whose suspicion may differ from the state's. Check
    the `clock` before each use, so that a pause of this process is not taken for silence.
    """

    def __init__(
        self,
        term: LeaderTerm,
        periods: Periods,
        clock: TimerClock,
        on_suspicion: Callable[[NodeKey], None],
    ) -> None:
        self._term = term
        self._periods = periods
        self._clock = clock
        self._guard = term.guard(TIMERS)
        self._changed = NodesToReview(self._guard)
        self._on_suspicion = on_suspicion
        self._contacts: dict[NodeKey, NodeContact] = {}
        self._suspicion_timers = NodeTimers(clock.now_s)
        self._down_timers = NodeTimers(clock.now_s)
        self._overdue: dict[NodeKey, None] = {}
        """The overdue nodes that `take_overdue` has yet to hand out."""
        self._counts = SilenceCounts()
        self._has_new_silence = False
        self._earlier_suspicions = EarlierSuspicions()
        self._is_term_new = True
        """True until each node has been reviewed once."""
        self._logged_outage_ended_s = clock.now_s - term.since_outage_s
        self._receipts = Receipts(str(clock.wall_ns))
        self._steady_reports_s: dict[str, tuple[float, float]] = {}
        """For each server, when its latest unbroken run of reports began, and its last report."""

    def close(self) -> None:
        """Stop observing the state. A later `advance` reviews all nodes again."""
        self._changed.close()

    # Questions

    def timer_count(self) -> int:
        return len(self._down_timers)

    def has_overdue(self) -> bool:
        """Say whether `take_overdue` has more nodes to look at."""
        return bool(self._overdue)

    def is_overdue(self, key: NodeKey) -> bool:
        return key in self._contacts and self._contacts[key].is_overdue

    def is_suspected(self, key: NodeKey) -> bool:
        return key in self._contacts and self._contacts[key].is_suspected

    def is_silenced(self, key: NodeKey) -> bool:
        return key in self._contacts and self._contacts[key].is_silenced

    def renewed_at_ns(self, key: NodeKey) -> int | None:
        return self._contacts[key].renewed_at_ns if key in self._contacts else None

    def return_wait_ends_s(self) -> float:
        """Return when the return wait after the servers' last outage ends; `NEVER` if none."""
        ended_s = max(self._logged_outage_ended_s, self._clock.outage_ended_s)
        return ended_s + self._periods.return_wait_s()

    # Hearing nodes

    def hear(
        self, key: NodeKey, node: Node, ttl_s: float, beat: Heartbeat | None
    ) -> None:
        """Begin a new TTL for a node that is up; `beat` is `None` for a registration."""
        contact = self._contact(key)
        contact.is_silenced = False
        if contact.is_suspicion_delayed:
            self._suspicion_timers.stop(key)  # it no longer runs for the agent's TTL
        self._note_heard(key, contact, node)
        down_after_s = self._periods.down_after_s(ttl_s)
        has_agent = node.shows_life or node.has_real_agent
        if has_agent and not self._periods.has_short_ttl(node):
            # Long TTLs are drawn at random. If this answer is lost, or its heartbeat was given up,
            # the agent goes by an earlier TTL, which may end later.
            down_after_s = max(
                down_after_s, contact.promised_until_s - self._clock.now_s
            )
            contact.promised_until_s = self._clock.now_s + down_after_s
        self._start_down_timer(key, contact, down_after_s)
        if beat is not None and beat.restarts:
            contact.restart_announced_s = self._clock.now_s
            self._suspicion_timers.stop(key)
            return
        has_socket = beat is not None and beat.has_socket
        late_after_s = self._periods.late_after_s(node, ttl_s, has_socket=has_socket)
        late_s = self._clock.now_s + late_after_s
        if beat is None:
            # After a registration, Nomad's agent keeps to its earlier TTL, which may be longer.
            self._suspicion_timers.put_off(key, late_s)
        else:
            self._suspicion_timers.start(key, late_s)

    def note_renewal(self, key: NodeKey) -> None:
        """Note that a heartbeat of the node was answered without a write."""
        self._contact(key).renewed_at_ns = self._clock.wall_ns

    def renew_receipt(self, key: NodeKey, shown: str) -> tuple[str, bool]:
        """Return the agent's next receipt, and whether the node has a second live agent."""
        contact = self._contact(key)
        renewal = self._receipts.renew(shown, contact.receipt_span)
        contact.receipt_span = renewal.span
        return renewal.receipt, renewal.has_twin

    def note_report(self, server_id: str) -> None:
        """Note that a server has reported signs of life, even if it had none to report."""
        now_s = self._clock.now_s
        first_s, last_s = self._steady_reports_s.get(server_id, (now_s, now_s))
        if now_s - last_s > REPORT_GAP_S_MAX:
            first_s = now_s
        self._steady_reports_s[server_id] = first_s, now_s

    def hear_sign(self, key: NodeKey, node: Node, server_id: str) -> bool:
        """Record a sign of life from a node that is up; say whether the sign began a new TTL."""
        contact = self._contact(key)
        now_s = self._clock.now_s
        if contact.late_since_s is not None:
            # After a cut the socket may be back before the heartbeats, which still back off.
            contact.is_overdue = False
            self._down_timers.put_off(key, now_s + self._periods.down_after_s(LATE_S))
        if now_s > contact.restart_announced_s + IN_FLIGHT_S_MAX:
            contact.through_server = server_id
            self._note_heard(key, contact, node)
            self._suspicion_timers.start(key, now_s + self._periods.late_after_sign_s())
        if not self._periods.has_short_ttl(node):
            return False
        down_after_s = self._periods.down_after_s(self._periods.short_ttl_s)
        self._start_down_timer(key, contact, down_after_s)
        contact.renewed_at_ns = self._clock.wall_ns
        return True

    def silence(self, key: NodeKey) -> None:
        """Make a node overdue at the next tick, with no suspicion, as a simulated agent asks."""
        contact = self._contact(key)
        contact.is_silenced = True
        self._start_down_timer(key, contact, 0.0)
        self._suspicion_timers.stop(key)

    def stop_timers(self, key: NodeKey) -> None:
        """Stop expecting a node that is down or purged."""
        self._suspicion_timers.stop(key)
        self._down_timers.stop(key)
        self._overdue.pop(key, None)
        contact = self._contacts.get(key)
        if contact is not None:
            contact.is_overdue = False
            self._end_silence(contact)

    def _contact(self, key: NodeKey) -> NodeContact:
        """Return the node's contact, creating it if the node is heard before its first review."""
        if key not in self._contacts:
            self._contacts[key] = NodeContact()
        return self._contacts[key]

    def _note_heard(self, key: NodeKey, contact: NodeContact, node: Node) -> None:
        if contact.is_suspected or node.is_unreachable:
            self._on_suspicion(key)
        self._end_silence(contact)
        self._counts.remove(contact)
        contact.heard_s = self._clock.now_s
        self._counts.add(contact)

    def _end_silence(self, contact: NodeContact) -> None:
        contact.is_suspicion_delayed = False
        contact.is_suspected = False
        contact.was_suspected_earlier = False
        contact.was_unheard_since_outage = False
        if contact.late_since_s is not None:
            self._counts.remove(contact)
            contact.late_since_s = None
            self._counts.add(contact)

    def _start_down_timer(
        self, key: NodeKey, contact: NodeContact, after_s: float
    ) -> None:
        contact.ttl_began_s = self._clock.now_s
        contact.is_overdue = False
        self._down_timers.start(key, self._clock.now_s + after_s)

    # Following the state and the time

    def advance(self) -> bool:
        """Review a batch of changed nodes, and fire a batch of due timers; say if more remain."""
        state = self._term.view.state()
        if self._changed.follow(state):
            # After a restore, the nodes that are gone must be forgotten too.
            self._changed.begin_full_review([*state.ordinary_nodes, *self._contacts])
        for _, key in self._guard.begin_retries():
            self._changed.add(key)
        self._for_each(self._review, state, self._changed.take(NODES_PER_PASS_MAX))
        if not self._changed.has_more():
            self._guard.end_retries()

        # Each step waits for the one before it. Otherwise a node would be judged while most of
        # the nodes that fell silent with it are not counted yet.
        if self._changed.is_in_full_review():
            return True
        self._is_term_new = False

        due = self._suspicion_timers.take_due(self._clock.now_s, NODES_PER_PASS_MAX)
        self._for_each(self._on_suspicion_timer, state, due)
        if len(due) == NODES_PER_PASS_MAX:
            return True
        if self._has_new_silence:
            self._look_for_cut()

        due = self._down_timers.take_due(self._clock.now_s, NODES_PER_PASS_MAX)
        for key in due:
            self._contacts[key].is_overdue = True
            self._overdue[key] = None
        return len(due) == NODES_PER_PASS_MAX or self._changed.has_more()

    def _for_each(
        self, step: Callable[[State, NodeKey], None], state: State, keys: list[NodeKey]
    ) -> None:
        """Call `step` for each node. If it raises, set the node aside for a later review."""
        for key in keys:
            try:
                step(state, key)
            except Exception as error:  # noqa: BLE001  the other nodes' timers must go on
                self._guard.blame(of_node(key), error)

    def _review(self, state: State, key: NodeKey) -> None:
        """Bring a node's record and timers in line with the state."""
        node = state.ordinary_nodes.get(key)
        if node is None:
            self.stop_timers(key)
            if key in self._contacts:
                self._counts.remove(self._contacts.pop(key))
            return
        contact = self._contact(key)
        counted_as = _counted_as(state, key)
        if counted_as is not contact.counted_as:
            self._counts.remove(contact)
            contact.counted_as = counted_as
            self._counts.add(contact)
        if node.is_silent:
            self.stop_timers(key)
            return
        if self._is_term_new:
            self._take_over(contact, node)
        if key not in self._down_timers and not contact.is_overdue:
            self._start_down_timer(key, contact, self._periods.fresh_down_after_s(node))
            if key not in self._suspicion_timers:
                late_s = self._clock.now_s + self._periods.fresh_late_after_s(node)
                self._suspicion_timers.start(key, late_s)

    def _take_over(self, contact: NodeContact, node: Node) -> None:
        """Infer from a node that is up whether earlier leaders suspected it, or heard it."""
        if contact.counted_as is CountedAs.UP:
            self._earlier_suspicions.add(node)
        if contact.heard_s != NEVER:
            return
        contact.was_suspected_earlier = node.is_unreachable

        # The state does not say whether the node was heard since the last outage. But a leader
        # that does not hear a node suspects it after a while, and later marks it down. If an
        # earlier term was long enough for the next of these steps, and did not take it, then
        # that leader heard the node. Otherwise assume that no leader did.
        if node.is_unreachable:
            next_step_s = self._periods.fresh_down_after_s(node)
        else:
            late_after_s = self._periods.fresh_late_after_s(node)
            next_step_s = late_after_s + self._periods.suspicion_delay_s(node)
        # A term that lay within the return wait took no step, whichever nodes it heard.
        next_step_s = max(next_step_s, self._periods.return_wait_s())
        # A term's length includes the election that ended it, and nobody led during that.
        led_s = self._term.longest_term_since_outage_s - OUTAGE_S_MIN
        contact.was_unheard_since_outage = led_s < next_step_s

    def _on_suspicion_timer(self, state: State, key: NodeKey) -> None:
        """Mark the node as late and then as suspected, or restart its timer if it is too soon."""
        node = state.ordinary_nodes.get(key)
        if node is None:
            return
        contact = self._contacts[key]
        now_s = self._clock.now_s
        excused_until_s = self._excused_until_s(contact)
        if now_s < excused_until_s:
            self._suspicion_timers.start(key, excused_until_s)
            return
        delay_s = self._periods.suspicion_delay_s(node)
        if delay_s and not contact.is_suspicion_delayed:
            contact.is_suspicion_delayed = True
            self._suspicion_timers.start(key, now_s + delay_s)
            # A late agent is evidence of a cut now, together with the agents that give signs
            # of life. A script is not: within its grace it need not send any heartbeat.
            if runs_real_tasks(node):
                self._note_late(contact)
            return
        self._note_late(contact)
        wait_ends_s = self.return_wait_ends_s()
        if now_s < wait_ends_s:
            self._suspicion_timers.start(key, wait_ends_s)
            return
        contact.is_suspected = True
        self._on_suspicion(key)

    def _excused_until_s(self, contact: NodeContact) -> float:
        """Return the time until which the node's silence may be a server's fault.

        That is the case after a pause of this leader, and after a gap in the reports of the server
        through which the node was last heard. The agent then needs time to move to another server.
        """
        if contact.expected_since_s < self._clock.resumed_s:
            return self._clock.resumed_s + MOVE_S
        if contact.through_server is None:
            return NEVER
        first_s, last_s = self._steady_reports_s[contact.through_server]
        is_reporting = self._clock.now_s - last_s <= REPORT_GAP_S_MAX
        if is_reporting and first_s <= contact.heard_s:
            return NEVER
        return contact.heard_s + MOVE_S

    def _note_late(self, contact: NodeContact) -> None:
        if contact.late_since_s is not None:
            return
        self._counts.remove(contact)
        contact.late_since_s = self._clock.now_s
        self._counts.add(contact)
        self._has_new_silence = True

    # Verdicts

    def take_overdue(self, count_max: int) -> list[NodeKey]:
        """Hand out overdue nodes that are up; pass each to `retry` or `end_overdue` later.

        A node whose TTL began before a long pause gets the rest of its fresh period instead.
        That is done here, so that the pause itself need not move any timer.
        Likewise, a node gets the rest of the return wait.
        """
        state = self._term.view.state()
        wait_ends_s = self.return_wait_ends_s()
        taken = []
        for key in take_first(self._overdue, count_max):
            node = state.ordinary_nodes.get(key)
            if node is None or node.is_silent:
                self.stop_timers(key)
                continue
            contact = self._contacts[key]
            if not contact.is_overdue:
                continue
            resumed_s = self._clock.resumed_s
            fresh_until_s = resumed_s + self._periods.fresh_down_after_s(node)
            if contact.ttl_began_s < resumed_s and self._clock.now_s < fresh_until_s:
                contact.is_overdue = False
                self._down_timers.start(key, fresh_until_s)
            elif self._clock.now_s < wait_ends_s and not contact.is_silenced:
                contact.is_overdue = False
                self._down_timers.start(key, wait_ends_s)
            else:
                taken.append(key)
        return taken

    def retry(self, keys: Iterable[NodeKey]) -> None:
        """Have `take_overdue` hand out these nodes again, unless they were heard meanwhile."""
        self._overdue.update(dict.fromkeys(filter(self.is_overdue, keys)))

    def end_overdue(self, keys: Iterable[NodeKey]) -> None:
        """Note that the verdict on these nodes was written or refused.

        A node that is up all the same, because it has registered again, gets a new timer.
        """
        for key in filter(self.is_overdue, keys):
            self._contacts[key].is_overdue = False
            self._changed.add(key)

    def pass_judgement(
        self, keys: Sequence[NodeKey], covered: set[NodeKey]
    ) -> dict[NodeKey, Judgement]:
        """Decide for each overdue node whether it is down, or the network may be to blame.

        The state must have every node in `keys`. An undecided node is due again in a tick.
        `covered` has those of `keys` whose work is waited for if the network may be to blame.
        """
        state = self._term.view.state()
        now_s = self._clock.now_s
        # Without short TTLs, a node can be overdue while it gives signs. It is not silent.
        lately_s = now_s - min(self._term.config.heartbeat_grace_s, PING_S_MIN)
        silent = {key for key in covered if self._contacts[key].heard_s <= lately_s}
        # A node need not have been late: its agent may have announced a restart.
        for key in silent:
            self._note_late(self._contacts[key])
        if silent:
            self._look_for_cut()

        fleet = self._fleet_silence()
        was_cut_earlier = self._earlier_suspicions.are_of_most_nodes()
        judgements = {}
        for key in keys:
            contact = self._contacts[key]
            is_unheard_since_pause = (
                contact.expected_since_s < self._clock.outage_ended_s
            )
            node = SilentNode(
                silent_since_s=contact.late_since_s if key in silent else None,
                is_covered=key in covered,
                is_retired=is_retired(state, key),
                is_unheard_since_outage=(
                    contact.was_unheard_since_outage or is_unheard_since_pause
                ),
                is_unheard_since_earlier_cut=(
                    contact.was_suspected_earlier and was_cut_earlier
                ),
            )
            judgements[key] = judge(node, fleet, now_s)
            if judgements[key] is Judgement.UNDECIDED:
                contact.is_overdue = False
                self._down_timers.start(key, now_s + TICK_S)
        return judgements

    def _look_for_cut(self) -> None:
        self._has_new_silence = False
        if is_cut(self._fleet_silence(), self._clock.now_s):
            self._counts.note_cut(self._clock.now_s)

    def _fleet_silence(self) -> FleetSilence:
        return self._counts.as_fleet_silence(
            window_s=self._periods.longest_ttl_s(),
            grace_s=self._term.config.heartbeat_grace_s,
        )


def _counted_as(state: State, key: NodeKey) -> CountedAs:
    node = state.nodes[key]
    if node.is_silent and not node.doubted_until:
        return CountedAs.NOTHING
    if is_retired(state, key):
        return CountedAs.NOTHING
    return CountedAs.DOUBTED if node.is_silent else CountedAs.UP


class SilenceCounts:
    """Sorted times of contact and silence, for detecting a cut; `FleetSilence` explains each.

    `remove` a record before its `counted_as`, `heard_s` or `late_since_s` changes, and `add`
    it afterwards.
    """

    def __init__(self) -> None:
        self._heard_s: list[float] = []
        self._late_since_s: list[float] = []
        self._doubted_count = 0
        self._cuts_s: list[float] = []

    def add(self, contact: NodeContact) -> None:
        if contact.counted_as is CountedAs.DOUBTED:
            self._doubted_count += 1
        elif contact.counted_as is CountedAs.UP:
            insort(self._heard_s, contact.heard_s)
            if contact.late_since_s is not None:
                insort(self._late_since_s, contact.late_since_s)

    def remove(self, contact: NodeContact) -> None:
        if contact.counted_as is CountedAs.DOUBTED:
            self._doubted_count -= 1
        elif contact.counted_as is CountedAs.UP:
            _remove_sorted(self._heard_s, contact.heard_s)
            if contact.late_since_s is not None:
                _remove_sorted(self._late_since_s, contact.late_since_s)

    def note_cut(self, now_s: float) -> None:
        """Record that a cut is seen now: most nodes have fallen silent together.

        An earlier cut is forgotten, unless a node that is still late was already late then.
        """
        oldest_silence_s = self._late_since_s[0] if self._late_since_s else now_s
        del self._cuts_s[: bisect_left(self._cuts_s, oldest_silence_s)]
        self._cuts_s.append(now_s)

    def as_fleet_silence(self, *, window_s: float, grace_s: float) -> FleetSilence:
        """Return a view that shares the lists, and so is valid only until the next change."""
        return FleetSilence(
            heard_s=self._heard_s,
            silent_since_s=self._late_since_s,
            doubted_count=self._doubted_count,
            cuts_s=self._cuts_s,
            window_s=window_s,
            grace_s=grace_s,
        )


def _remove_sorted(times_s: list[float], time_s: float) -> None:
    # Of equal times the last one goes, so that the fewest items have to move.
    del times_s[bisect_right(times_s, time_s) - 1]


class EarlierSuspicions:
    """Tells from the nodes' records whether an earlier leader saw a cut.

    The nodes that were heard again since count too. Otherwise the last node to return would
    seem to have died alone.
    """

    def __init__(self) -> None:
        self._node_count = 0
        self._verdicts_ns = SortedList()
        """When each node was last suspected, or heard again after a suspicion."""
        self._first_open_ns: float = math.inf
        """The earliest suspicion that has not ended."""

    def add(self, node: Node) -> None:
        self._node_count += 1
        if node.verdict_ns:
            self._verdicts_ns.add(node.verdict_ns)
        if node.is_unreachable:
            self._first_open_ns = min(self._first_open_ns, node.verdict_ns)

    def are_of_most_nodes(self) -> bool:
        earlier_count = self._verdicts_ns.bisect_left(self._first_open_ns)
        count = len(self._verdicts_ns) - earlier_count
        return is_most(count, self._node_count - count)


class NodesToReview(StateObserver):
    """The nodes whose records or timers may be outdated, because the state was written."""

    @override
    def _forget(self) -> None:
        self._written: dict[NodeKey, None] = {}
        self._full_review: deque[NodeKey] = deque()

    @override
    def _note(self, state: State, change: Change) -> None:
        if is_of_ordinary_node(change):
            self.add(change.key)
        elif change.table == ALLOCATIONS:
            # A closed node is retired once its last allocation has ended.
            key = (change.after or change.before).node_key
            node = state.ordinary_nodes.get(key)
            if node is not None and is_closed(node):
                self.add(key)

    def add(self, key: NodeKey) -> None:
        self._written[key] = None

    def begin_full_review(self, keys: Iterable[NodeKey]) -> None:
        self._full_review = deque(keys)

    def is_in_full_review(self) -> bool:
        return bool(self._full_review)

    def has_more(self) -> bool:
        return bool(self._full_review or self._written)

    def take(self, count_max: int) -> list[NodeKey]:
        """Remove and return up to `count_max` nodes; a full review comes first."""
        if self._full_review:
            count = min(count_max, len(self._full_review))
            return [self._full_review.popleft() for _ in range(count)]
        return take_first(self._written, count_max)
