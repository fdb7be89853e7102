"""Marks nodes down whose heartbeat is overdue.

The timers exist only in the leader's memory. After an election, or a pause of this process,
every node that is up gets a full grace period: neither says anything about nodes.
Signs of life count as heartbeats. `suspicion` and `doubts` learn from here who was heard.
"""

import hmac
from collections.abc import Collection, Iterable, Sequence
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace
from typing_extensions import override

from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.fsm.buckets import Host, host_of
from nodestate.fsm.nodes import IN_DOUBT
from nodestate.fsm.state import NODES, State
from nodestate.jobspec.agent_support import runs_real_tasks
from nodestate.leader.doubts import Doubts
from nodestate.leader.suspicion import MOVE_S, Suspicion
from nodestate.leader.term import IDLE_S_MAX, LeaderService, LeaderTerm
from nodestate.leader.timers import TICK_S, NodeTimers
from nodestate.leader.twins import Receipts
from nodestate.model.command import (
    SERVER,
    MissHeartbeats,
    UpdateNodeStatus,
)
from nodestate.model.liveness import WITHOUT_SOCKET_S, ping_interval_s
from nodestate.model.node import Node, NodeKey, NodeStatus
from nodestate.model.node_id import hyphenated
from nodestate.model.outcome import (
    NODE_NOT_FOUND,
    NODE_SECRET_MISMATCH,
    Accepted,
    Heartbeat,
    HeartbeatAnswer,
    NotAnswered,
    RefusalCode,
    Refused,
    SignsAnswer,
    SignsOfLife,
    StartTimers,
    TimersAnswer,
)
from nodestate.planning.guard import of_node
from nodestate.ports import Metrics

# TTLs, as Nomad computes them

_RATE_MIN: Final = 1 / 86_400


class HeartbeatRules(NamedTuple):
    """The settings that the arithmetic needs, in seconds and per second."""

    ttl_s_min: float
    per_second_max: float
    grace_s: float
    failover_ttl_s: float


def base_ttl_s(timer_count: int, rules: HeartbeatRules) -> float:
    """Return the shortest TTL at which all nodes together keep within the rate."""
    if rules.per_second_max <= _RATE_MIN:
        return rules.ttl_s_min
    return max(rules.ttl_s_min, timer_count / rules.per_second_max)


def ttl_s(timer_count: int, rules: HeartbeatRules, *, jitter: float) -> float:
    """Return a TTL for one node; `jitter`, from 0 up to 1, spreads them to twice the base."""
    return base_ttl_s(timer_count, rules) * (1 + jitter)


def silence_s_max(ttl: float, rules: HeartbeatRules) -> float:
    """Return after how long a silent node counts as down."""
    return ttl + rules.grace_s


DOUBT_S_MAX: Final = 60.0
"""If the settings let a node be silent for longer, no deployment waits for its heartbeat."""
TIMERS: Final = "timers"
"""The name of `watch_timers` among the leader's services."""
STANDSTILL_S_MAX: Final = 1.0
"""A longer gap between two ticks means that the process was paused."""
FOLLOW_S: Final = 1.0
"""The minimum interval between two comparisons of the timers with the node table."""
MISSED_BATCH_MAX: Final = 512
"""Nodes marked down by one entry of the log."""
LOGGED_KEYS_MAX: Final = 10
LATE_S: Final = 2.5
"""How late a heartbeat or sign may be: Nomad's agent sends one only when its TTL is over."""
SHORT_FRESH_S: Final = 25.0
"""The least that a new leader gives a node with a short TTL, which may have to find it."""
PLAYED_S: Final = 600.0
"""A node that may be silent for this long, and was never heard, may be a script's."""


class HeartbeatMetrics:
    """The heartbeat counters, kept across terms."""

    def __init__(self, metrics: Metrics) -> None:
        self.received = metrics.counter(
            "nodestate_leader_heartbeats_received_total", "Heartbeats of nodes."
        )
        self.missed = metrics.counter(
            "nodestate_leader_heartbeats_missed_total",
            "Nodes marked down because their heartbeat did not arrive in time.",
        )
        self.standstills = metrics.counter(
            "nodestate_leader_standstills_total",
            "Times that the leader's process stalled, and so extended every node's heartbeat deadline.",
        )


class Heartbeats(LeaderService):
    """The timers of one term; building it starts one for every node that is not down."""

    name = "heartbeats"

    def __init__(self, term: LeaderTerm, metrics: HeartbeatMetrics) -> None:
        super().__init__(term)
        self._metrics = metrics
        self._rules = HeartbeatRules(
            ttl_s_min=term.config.heartbeat_ttl_s_min,
            per_second_max=term.config.heartbeats_per_second_max,
            grace_s=term.config.heartbeat_grace_s,
            failover_ttl_s=term.config.failover_heartbeat_ttl_s,
        )
        self._seen_s = term.clock.monotonic_s()
        self._seen_at_ns = term.clock.now_ns()
        self._timers = NodeTimers(self._seen_s)
        # Nodes whose timer has fired, and those in a proposal whose outcome is not known
        # yet. An overdue node that has a timer again is not proposed.
        self._overdue: dict[NodeKey, None] = {}
        self._proposed: dict[NodeKey, None] = {}
        # By node, the index of the last registration that a follower has applied first.
        self._announced: dict[NodeKey, int] = {}
        self._renewed_at_ns: dict[NodeKey, int] = {}
        self._receipts = Receipts(str(self._seen_at_ns))
        self._silenced: set[NodeKey] = set()  # on purpose, by a test
        self.suspicion = Suspicion(term)
        self.doubts = Doubts(term, self.suspicion)
        self._followed_index = -1
        self._followed_keys: list[NodeKey] = []
        self._followed_s = self._seen_s - FOLLOW_S
        self._sync_timers()

    def timer_count(self) -> int:
        """Return the number of nodes with a timer."""
        return len(self._timers)

    def is_in_doubt(self, key: NodeKey, since_ns: int) -> bool:
        """Say whether the node may have been dead since then, and that will soon be known.

        A script that plays a node may never send a heartbeat.
        """
        silence_s = silence_s_max(ttl_s(0, self._rules, jitter=1.0), self._rules)
        if silence_s > DOUBT_S_MAX:
            return False
        if key in self._renewed_at_ns:
            return self._renewed_at_ns[key] < since_ns
        return host_of(self._term.view.state().node(key)) is Host.KNOWN_AGENT

    async def watch_timers(self) -> None:
        """Collect the expired timers on every tick, until cancelled."""
        while True:
            await self._term.clock.sleep(TICK_S)
            self._detect_pause()
            self._sync_timers()
            self._announced = {
                key: index for key, index in self._announced.items() if self._lags(key)
            }
            if self.suspicion.tick(self._seen_s):
                self.doubts.take_census(self._seen_s, self._longest_ttl_s())
            for key in self._timers.take_due(self._seen_s):
                self._overdue[key] = None
            if self._overdue:
                self.wake()
            self._term.guard(TIMERS).note_pass()

    @override
    async def look(self) -> float | None:
        """Mark a batch of overdue nodes down."""
        # The process may have been paused since their timers fired.
        self._detect_pause()
        self._overdue.update((key, None) for _, key in self._retried)
        batch = self._take_batch()
        if batch:
            try:
                await self._guard.each(batch, of_node, self._propose_verdicts)
            except Exception as error:  # whatever it is, these nodes are still overdue
                self._overdue.update(dict.fromkeys(batch))
                if not isinstance(error, NoLeaderError | OutcomeUnknownError):
                    raise
                if self._failure_count == 0:
                    self._logger.warning(
                        "missed heartbeats not written", error=str(error)
                    )
                return None
        if not self._overdue:
            self._guard.end_retries()
        return 0.0 if batch else IDLE_S_MAX

    def renew(self, question: Heartbeat) -> HeartbeatAnswer | None:
        """Restart a node's timer; `None`, with nothing done, if `heartbeat` must handle it."""
        state = self._term.view.state()
        node = state.node(question.key)
        if node is None or not _has_secret(state, question):
            return None
        status = _wanted_status(node, question.status)
        if status is not node.status or node.is_silent:
            return None
        if question.key in self._proposed:
            # It may yet be marked down, and must be written ready after that.
            return None
        if self._lags(question.key):
            return None
        self._detect_pause()
        self._metrics.received.add()
        accepted = Accepted(node_count=len(state.nodes))
        answer = self._answer(question, accepted)
        self._renewed_at_ns[question.key] = self._seen_at_ns
        if question.receipt is None:
            return answer
        receipt, has_twin = self._receipts.renew(question.key, question.receipt)
        return replace(answer, receipt=receipt, has_twin=has_twin)

    def count_signs(self, question: SignsOfLife) -> SignsAnswer:
        """Hear the nodes that are up, and begin a new TTL for those that have a short one."""
        self._detect_pause()
        now_s, nodes = self._seen_s, self._term.view.state().nodes
        self.suspicion.note_report(question.server_id, now_s)
        within_s, counted = self._signs_within_s(), []
        due_s = now_s + silence_s_max(self._short_ttl_s(), self._rules)
        for key in question.keys:
            node = nodes.get(key)
            is_going = key in self._proposed or key in self._silenced
            if node is None or node.is_silent or is_going:
                continue
            self.suspicion.hear_sign(key, node, now_s, within_s, question.server_id)
            if self._has_short_ttl(node):
                self._timers.start(key, due_s)
                self._renewed_at_ns[key] = self._seen_at_ns
                counted.append(key)
        return SignsAnswer(tuple(counted))

    async def heartbeat(self, question: Heartbeat) -> HeartbeatAnswer | NotAnswered:
        """Restart a node's timer; write only what changes its status."""
        is_known = _has_secret(self._term.view.state(), question)
        is_in_doubt = not is_known or self._lags(question.key)
        if is_known and is_in_doubt:
            self._restart_all([question.key])  # it was heard, however long it waits
        if is_in_doubt and (behind := await self._term.catch_up()):
            return behind
        renewed = self.renew(question)
        if renewed is not None:
            return renewed
        self._detect_pause()
        self._metrics.received.add()
        state = self._term.view.state()
        node = state.node(question.key)
        if node is None:
            return _refused(RefusalCode.NOT_FOUND, NODE_NOT_FOUND)
        if not _has_secret(state, question):
            return _refused(RefusalCode.FORBIDDEN, NODE_SECRET_MISMATCH)
        if question.status is NodeStatus.DISCONNECTED:
            # A simulated agent falls silent, and nobody is to wait for its TTL.
            self._timers.start(question.key, self._term.clock.monotonic_s())
            self.suspicion.timers.stop(question.key)
            self._silenced.add(question.key)
            return HeartbeatAnswer(Accepted(node_count=len(state.nodes)), ttl_ns=0)
        if question.unless_down and (node.is_silent or question.key in self._proposed):
            # Its agent must first report what has ended, or that work would run again.
            return HeartbeatAnswer(Accepted(node_count=len(state.nodes)), ttl_ns=0)
        return await self._write_status(question, _wanted_status(node, question.status))

    def start_timers(self, question: StartTimers) -> TimersAnswer | None:
        """Start the timers of nodes that have just registered; `None` before that is applied."""
        if self._term.view.applied_index() < question.index:
            return None
        return self._restart_all(question.keys)

    async def start_timers_later(self, question: StartTimers) -> TimersAnswer:
        """Wait until the registration is applied here, and start the timers."""
        keys, index = question.keys, question.index
        self._restart_all(keys)  # a known node's old timer must not fire meanwhile
        for key in keys:
            # Two followers may announce their registrations out of order.
            self._announced[key] = max(index, self._announced.get(key, 0))
        await self._term.view.wait_until_applied(
            index, deadline_s=self._term.config.propose_timeout_s
        )
        return self._restart_all(keys)

    def _lags(self, key: NodeKey) -> bool:
        """Say whether an announced registration of a node is yet to be applied here."""
        index = self._announced.get(key)
        return index is not None and index > self._term.view.applied_index()

    def _restart_all(self, keys: Iterable[NodeKey]) -> TimersAnswer:
        self._detect_pause()
        return TimersAnswer(tuple(self._restart_if_up(key)[0] for key in keys))

    async def _write_status(
        self, question: Heartbeat, status: NodeStatus
    ) -> HeartbeatAnswer | NotAnswered:
        command = UpdateNodeStatus(
            at_ns=self._term.clock.now_ns(),
            asked_by=question.asked_by,
            key=question.key,
            status=status,
            secret_sha256=question.secret_sha256,
            seed=question.seed,
        )
        # If its timer fired during the write, it would be marked down right behind this
        # entry, though it was heard in time and is given a TTL.
        self._restart_if_up(question.key)
        try:
            outcome = await self._term.propose(command)
        except NoLeaderError as error:
            return NotAnswered(str(error), may_apply=False)
        except OutcomeUnknownError as error:
            return NotAnswered(str(error), may_apply=True)
        except Exception as error:  # noqa: BLE001  one node's record must not stop the leader
            self._guard.blame(of_node(question.key), error)
            return NotAnswered(
                f"node is set aside: {type(error).__name__}", may_apply=False
            )
        if isinstance(outcome, Refused):
            return HeartbeatAnswer(outcome, ttl_ns=0)
        # An earlier proposal to mark it down precedes this entry in the log.
        self._proposed.pop(question.key, None)
        return self._answer(question, outcome)

    def _answer(self, question: Heartbeat, accepted: Accepted) -> HeartbeatAnswer:
        ttl_ns, check_in_ns = self._restart_if_up(question.key, question)
        return HeartbeatAnswer(accepted, ttl_ns, check_in_ns=check_in_ns)

    async def _propose_verdicts(self, keys: Sequence[NodeKey]) -> bool:
        nodes, now_s = self._term.view.state().nodes, self._term.clock.monotonic_s()
        covered = [
            key
            for key in keys
            if key in nodes
            and not (key in self._timers or key in self._silenced)
            and self.doubts.covers(nodes[key])
        ]
        window_s, doubt_s = self._longest_ttl_s(), self._term.config.network_doubt_s
        doubted, undecided = self.doubts.judge(covered, now_s, window_s)
        self._timers.put_off(undecided, now_s + TICK_S)
        await self._propose_batch([key for key in keys if key not in doubted], 0)
        await self._propose_batch(doubted, round(doubt_s * 1e9))
        if doubted:
            self.doubts.wake()
        return True

    async def _propose_batch(self, keys: Sequence[NodeKey], doubt_ns: int) -> None:
        # One may have been heard while another part of its batch was written.
        batch = [key for key in keys if key not in self._timers]
        if not batch:
            return
        command = MissHeartbeats(
            at_ns=self._term.clock.now_ns(),
            asked_by=SERVER,
            keys=tuple(batch),
            seed=self._term.ids.new_seed(),
            doubt_ns=doubt_ns,
            note=IN_DOUBT if doubt_ns else "",
        )
        self._proposed.update(dict.fromkeys(batch))
        try:
            outcome = await self._term.propose(command)
        except OutcomeUnknownError:
            raise
        except Exception:  # nothing has entered the log
            self._forget_proposed(batch)
            raise
        self._forget_proposed(batch)
        if isinstance(outcome, Refused):
            self._logger.error("missed heartbeats refused", reason=outcome.reason)
            return
        self._metrics.missed.add(len(batch))
        self._logger.warning(
            "heartbeats missed",
            index=outcome.index,
            node_count=len(batch),
            first_nodes=[hyphenated(key) for key in batch[:LOGGED_KEYS_MAX]],
            is_network_in_doubt=bool(doubt_ns),
        )

    def _forget_proposed(self, batch: list[NodeKey]) -> None:
        for key in batch:
            self._proposed.pop(key, None)

    def _take_batch(self) -> list[NodeKey]:
        """Remove a batch of overdue nodes; return those still up and without a timer.

        One that is set aside has no timer either, and is overdue again when it is retried.
        """
        taken = list(islice(self._overdue, MISSED_BATCH_MAX))
        for key in taken:
            del self._overdue[key]
        return [
            key
            for key in taken
            if key not in self._timers
            and self._is_up(key)
            and not self._guard.skips(of_node(key))
        ]

    def _is_up(self, key: NodeKey) -> bool:
        node = self._term.view.state().node(key)
        return node is not None and not node.is_silent

    def _restart_if_up(
        self, key: NodeKey, beat: Heartbeat | None = None
    ) -> tuple[int, int]:
        """Return a node's TTL and check-in time in ns: 0, and no timer, if it is down or gone."""
        node, now_s = self._term.view.state().node(key), self._term.clock.monotonic_s()
        if node is None or node.is_silent:
            self._timers.stop(key)
            return 0, 0
        long_s = ttl_s(len(self._timers), self._rules, jitter=self._term.ids.jitter())
        ttl = self._short_ttl_s() if self._has_short_ttl(node) else long_s
        self._timers.start(key, now_s + silence_s_max(ttl, self._rules))
        self._silenced.discard(key)
        if beat:  # after a registration, Nomad's agent keeps to its earlier TTL
            self.suspicion.timers.stop(key)
        if beat and beat.restarts:
            self.suspicion.note_restart(key, node, now_s)
        elif node.shows_life:
            has_socket = beat and beat.has_socket
            within_s = (
                self._signs_within_s() if has_socket else WITHOUT_SOCKET_S + LATE_S
            )
            self.suspicion.hear(key, node, now_s, within_s)
        else:
            is_played = beat is None and self._rules.grace_s >= PLAYED_S
            self.suspicion.hear(
                key, node, now_s, None if is_played else self._overdue_s(ttl)
            )
        return round(ttl * 1e9), round(long_s * 1e9) if node.shows_life else 0

    def _has_short_ttl(self, node: Node) -> bool:
        return node.shows_life is True and self._term.config.short_heartbeat_ttls

    def _short_ttl_s(self) -> float:
        return ttl_s(0, self._rules, jitter=0.5)

    def _longest_ttl_s(self) -> float:
        return ttl_s(len(self._term.view.state().nodes), self._rules, jitter=1.0)

    def _signs_within_s(self) -> float:
        return 2 * ping_interval_s(len(self._term.view.state().nodes)) + LATE_S

    def _overdue_s(self, ttl: float) -> float:
        return ttl + min(LATE_S, self._rules.grace_s / 2)

    def _fresh_period_s(self) -> float:
        """Return the grace period: at least the longest TTL that a leader may have given."""
        ttl = max(self._rules.failover_ttl_s, self._longest_ttl_s())
        return silence_s_max(ttl, self._rules)

    def _give_fresh_period(self, keys: Collection[NodeKey]) -> None:
        nodes, now_s = self._term.view.state().nodes, self._seen_s
        fresh_s, short_s = self._fresh_period_s(), self._short_ttl_s()
        short_s = max(silence_s_max(short_s, self._rules), min(fresh_s, SHORT_FRESH_S))
        short = {x: None for x in keys if x in nodes and self._has_short_ttl(nodes[x])}
        self._timers.put_off(short, now_s + short_s)
        self._timers.put_off([x for x in keys if x not in short], now_s + fresh_s)

    def _detect_pause(self) -> None:
        """Give every node a grace period if this process was paused; call before using timers.

        Heartbeats may then be waiting in the sockets. Both clocks are compared, because on
        some systems the monotonic one stops while the machine sleeps.
        """
        now_s, now_ns = self._term.clock.monotonic_s(), self._term.clock.now_ns()
        gap_s = max(now_s - self._seen_s, (now_ns - self._seen_at_ns) / 1e9)
        self._seen_s, self._seen_at_ns = now_s, now_ns
        if gap_s <= STANDSTILL_S_MAX:
            return
        waiting = {**self._overdue, **{key: None for _, key in self._guard.subjects}}
        self._give_fresh_period([*self._timers.keys(), *waiting])
        self._overdue.clear()
        self.suspicion.timers.put_off(self.suspicion.timers.keys(), now_s + MOVE_S)
        self._metrics.standstills.add()
        self._logger.warning(
            "process stood still, every node has a fresh period",
            gap_s=round(gap_s, 3),
            timer_count=len(self._timers),
        )

    def _sync_timers(self) -> None:
        """Start and stop timers for registrations and purges that nobody announced."""
        state = self._term.view.state()
        index = state.table_index(NODES)
        if index == self._followed_index or self._seen_s < self._followed_s + FOLLOW_S:
            return
        self._followed_index, self._followed_s = index, self._seen_s
        # This visits every node: so plain dict lookups, and no clean-up while the same stay.
        nodes, timed = state.nodes, self._timers.keys()
        if len(timed) > len(nodes) or state.node_keys != self._followed_keys:
            self._followed_keys = state.node_keys.copy()
            for key in [key for key in timed if key not in nodes]:
                self._timers.stop(key)
            for key in self._renewed_at_ns.keys() - nodes.keys():
                del self._renewed_at_ns[key]
            self._receipts.keep_only(nodes)
            self.suspicion.keep_only(nodes)
            self._silenced = {key for key in self._silenced if key in nodes}
        untimed = [key for key in nodes if key not in timed]
        fresh = [
            key
            for key in untimed
            if not nodes[key].is_silent
            and key not in self._overdue
            and key not in self._proposed
            and of_node(key) not in self._guard.subjects
        ]
        self._give_fresh_period(fresh)
        overdue_s = self._overdue_s(self._longest_ttl_s())
        may_be_played = self._fresh_period_s() >= overdue_s + PLAYED_S
        for key in fresh:
            if nodes[key].shows_life:
                self.suspicion.timers.start(key, self._seen_s + MOVE_S)
            elif not may_be_played or runs_real_tasks(nodes[key]):
                self.suspicion.timers.start(key, self._seen_s + overdue_s)


def _has_secret(state: State, question: Heartbeat) -> bool:
    """Say whether the sender knows the node's SecretID."""
    secret = state.node_secrets.get(question.key, b"")
    return hmac.compare_digest(secret, question.secret_sha256)


def _wanted_status(node: Node, asked: NodeStatus | None) -> NodeStatus:
    """Return the requested status; without one, a silent node becomes ready."""
    if asked is not None:
        return asked
    return NodeStatus.READY if node.is_silent else node.status


def _refused(code: RefusalCode, reason: str) -> HeartbeatAnswer:
    return HeartbeatAnswer(Refused(code, reason), ttl_ns=0)
