"""Answers heartbeats and signs of life, and marks nodes down whose heartbeat is overdue.

`contacts` remembers who was heard, and runs the timers. This module deals with the log: which
heartbeat needs a write, and what happens when a heartbeat meets an entry that is under way.
"""

import hmac
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final, override

from msgspec.structs import replace

from nodestate.clock import give_way
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.fsm.buckets import NodeKind, node_kind
from nodestate.fsm.nodes import HEARTBEAT_MISSED, IN_DOUBT
from nodestate.fsm.state import State
from nodestate.model.command import SERVER, MissHeartbeats, UpdateNodeStatus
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
from nodestate.model.text import NANOSECONDS
from nodestate.planning.doubts import Judgement
from nodestate.planning.guard import of_node
from nodestate.ports import Metrics
from nodestate.server.leader.contacts import TIMERS, Contacts
from nodestate.server.leader.doubts import Doubts
from nodestate.server.leader.periods import Periods
from nodestate.server.leader.suspicion import Suspicion
from nodestate.server.leader.term import IDLE_S_MAX, LeaderService, LeaderTerm
from nodestate.server.leader.timers import TICK_S, TimerClock

AWAITED_S_MAX: Final = 60.0
"""Deployments wait for heartbeats only if a small fleet's longest TTL plus grace is within this."""
MISSED_BATCH_MAX: Final = 512
"""Nodes marked down by one entry of the log."""
SKIPPED_VERDICTS_MAX: Final = 4
LOGGED_KEYS_MAX: Final = 10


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
    """The service that answers heartbeats, and marks overdue nodes down.

    `watch_timers` must run as a task beside the service's own loop.
    """

    name = "heartbeats"

    def __init__(self, term: LeaderTerm, metrics: HeartbeatMetrics) -> None:
        super().__init__(term)
        self._metrics = metrics
        self._periods = Periods(term)
        self.clock = TimerClock(term, metrics.standstills)
        self._contacts = Contacts(term, self._periods, self.clock, self._on_suspicion)
        self.suspicion = Suspicion(term, self._contacts.is_suspected)
        self.doubts = Doubts(term, self._is_in_return_wait)
        self._proposed: dict[NodeKey, None] = {}
        """The nodes in a `MissHeartbeats` whose outcome is not known yet."""
        self._announced: dict[NodeKey, int] = {}
        """By node, the index of a registration or purge that a follower has applied first."""

    def _on_suspicion(self, key: NodeKey) -> None:
        self.suspicion.note_change(key)

    def _is_in_return_wait(self) -> bool:
        self.clock.check()
        return self.clock.now_s < self._contacts.return_wait_ends_s()

    def timer_count(self) -> int:
        """Return the number of nodes with a timer."""
        return self._contacts.timer_count()

    def awaits_heartbeat(self, key: NodeKey, since_ns: int) -> bool:
        """Say whether the node has sent no heartbeat since `since_ns`, and soon must or go down.

        A node that was never heard is awaited only if it has an agent: a script that plays a
        node may never send a heartbeat.
        """
        small_fleet_ttl_s = 2 * self._term.config.heartbeat_ttl_s_min
        if self._periods.down_after_s(small_fleet_ttl_s) > AWAITED_S_MAX:
            return False
        renewed_at_ns = self._contacts.renewed_at_ns(key)
        if renewed_at_ns is not None:
            return renewed_at_ns < since_ns
        return node_kind(self._term.view.state().node(key)) is NodeKind.KNOWN_AGENT

    async def watch_timers(self) -> None:
        """Advance the timers on every tick, and again at once while work is left."""
        try:
            while True:
                self.clock.check()
                has_more = self._contacts.advance()
                self._term.guard(TIMERS).note_pass()
                if self._contacts.has_overdue():
                    self.wake()
                if has_more:
                    await give_way(self._term.clock)
                    continue
                self._announced = {
                    key: index
                    for key, index in self._announced.items()
                    if self._lags(key)
                }
                await self._term.clock.sleep(TICK_S)
        finally:
            self._contacts.close()

    # Answering agents

    def renew(self, question: Heartbeat) -> HeartbeatAnswer | None:
        """Restart a node's timer and return the answer, if that needs no write and no wait.

        Otherwise do nothing and return `None`: the caller must then await `heartbeat`.
        """
        state = self._term.view.state()
        node = state.node(question.key)
        if node is None or not _has_secret(state, question):
            return None
        status = _wanted_status(node, question.status)
        if status is not node.status or node.is_silent:
            return None
        if question.key in self._proposed:
            # The node may yet be marked down, and must be written as ready after that.
            return None
        if self._lags(question.key):
            return None
        self._metrics.received.add()
        accepted = Accepted(node_count=len(state.ordinary_nodes))
        answer = self._answer(question, accepted)
        self._contacts.note_renewal(question.key)
        if question.receipt is None:
            return answer
        receipt, has_twin = self._contacts.renew_receipt(question.key, question.receipt)
        return replace(answer, receipt=receipt, has_twin=has_twin)

    def count_signs(self, question: SignsOfLife) -> SignsAnswer:
        """Record signs of life from nodes that are up; return those whose short TTL restarted."""
        self.clock.check()
        self._contacts.note_report(question.server_id)
        nodes = self._term.view.state().ordinary_nodes
        counted = []
        for key in question.keys:
            node = nodes.get(key)
            is_going_down = key in self._proposed or self._contacts.is_silenced(key)
            if node is None or node.is_silent or is_going_down:
                continue
            if self._contacts.hear_sign(key, node, question.server_id):
                counted.append(key)
        return SignsAnswer(tuple(counted))

    async def heartbeat(self, question: Heartbeat) -> HeartbeatAnswer | NotAnswered:
        """Restart a node's timer and answer; write to the log only if its status may change."""
        is_known = _has_secret(self._term.view.state(), question)
        if not is_known or self._lags(question.key):
            # The node's latest registration or purge may not have been applied here yet.
            if is_known:
                self._restart_if_up(question.key)  # it was heard, however long it waits
            failure = await self._term.catch_up()
            if failure is not None:
                return failure
        renewed = self.renew(question)
        if renewed is not None:
            return renewed
        self.clock.check()
        self._metrics.received.add()
        state = self._term.view.state()
        node = state.node(question.key)
        if node is None:
            return _refused(RefusalCode.NOT_FOUND, NODE_NOT_FOUND)
        if not _has_secret(state, question):
            return _refused(RefusalCode.FORBIDDEN, NODE_SECRET_MISMATCH)
        if question.status is NodeStatus.DISCONNECTED:
            # A simulated agent falls silent, and nobody is to wait for its TTL.
            self._contacts.silence(question.key)
            return HeartbeatAnswer(
                Accepted(node_count=len(state.ordinary_nodes)), ttl_ns=0
            )
        if question.unless_down and (node.is_silent or question.key in self._proposed):
            # Its agent must first report what has ended, or that work would run again.
            return HeartbeatAnswer(
                Accepted(node_count=len(state.ordinary_nodes)), ttl_ns=0
            )
        return await self._write_status(question, _wanted_status(node, question.status))

    def start_timers(self, question: StartTimers) -> TimersAnswer | None:
        """Start the timers of newly registered nodes, and return their TTLs.

        Do nothing and return `None` if the registration is not applied on this server yet.
        """
        if self._term.view.applied_index() < question.index:
            return None
        return self._restart_all(question.keys)

    async def start_timers_later(self, question: StartTimers) -> TimersAnswer:
        """Wait until the registration or purge is applied here, and start the timers."""
        keys = question.keys
        index = question.index
        self._restart_all(keys)  # a known node's old timer must not fire meanwhile
        for key in keys:
            # Two followers may announce their registrations out of order.
            self._announced[key] = max(index, self._announced.get(key, 0))
        await self._term.view.wait_until_applied(
            index, deadline_s=self._term.config.propose_timeout_s
        )
        return self._restart_all(keys)

    def _lags(self, key: NodeKey) -> bool:
        """Say whether an announced registration or purge of a node is yet to be applied here."""
        index = self._announced.get(key)
        return index is not None and index > self._term.view.applied_index()

    def _restart_all(self, keys: Iterable[NodeKey]) -> TimersAnswer:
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
        # Restart the timer first. If it fired during the write, the node would be marked down right
        # after this entry, although it was heard in time and is given a TTL.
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
        node = self._term.view.state().node(question.key)
        node_index = 0 if node is None else node.modify_index
        return HeartbeatAnswer(
            accepted, ttl_ns, check_in_ns=check_in_ns, node_index=node_index
        )

    def _restart_if_up(
        self, key: NodeKey, beat: Heartbeat | None = None
    ) -> tuple[int, int]:
        """Restart a node's timers, and return its TTL and its check-in time, in ns.

        If the node is down or gone, stop its timers and return zeros.
        """
        self.clock.check()
        node = self._term.view.state().ordinary_nodes.get(key)
        if node is None or node.is_silent:
            self._contacts.stop_timers(key)
            return 0, 0
        long_ttl_s = self._periods.draw_long_ttl_s()
        is_short = self._periods.has_short_ttl(node)
        ttl_s = self._periods.short_ttl_s if is_short else long_ttl_s
        self._contacts.hear(key, node, ttl_s, beat)
        check_in_s = long_ttl_s if node.shows_life else 0.0
        return round(ttl_s * NANOSECONDS), round(check_in_s * NANOSECONDS)

    # Marking nodes down

    @override
    async def look(self) -> float | None:
        """Mark a batch of overdue nodes down."""
        # The process may have been paused since their timers fired.
        self.clock.check()
        self._contacts.retry(key for _, key in self._retried)
        batch = self._take_batch()
        if batch:
            try:
                await self._guard.each(batch, of_node, self._propose_verdicts)
            except Exception as error:  # whatever it is, these nodes are still overdue
                self._contacts.retry(batch)
                if not isinstance(error, NoLeaderError | OutcomeUnknownError):
                    raise
                if self._failure_count == 0:
                    self._logger.warning(
                        "missed heartbeats not written", error=str(error)
                    )
                return None
        if not self._contacts.has_overdue():
            self._guard.end_retries()
            return 0.0 if batch else IDLE_S_MAX
        # A batch that needed no proposal has not let other tasks run.
        await give_way(self._term.clock)
        return 0.0

    def _take_batch(self) -> list[NodeKey]:
        """Take overdue nodes; one that is set aside stays overdue until it is retried."""
        taken = self._contacts.take_overdue(MISSED_BATCH_MAX)
        return [key for key in taken if not self._guard.skips(of_node(key))]

    async def _propose_verdicts(self, keys: Sequence[NodeKey]) -> bool:
        """Judge the nodes, and propose one entry for each kind of verdict."""
        nodes = self._term.view.state().ordinary_nodes
        keys = [key for key in keys if key in nodes and self._contacts.is_overdue(key)]
        protected = {
            key
            for key in keys
            if self.doubts.protects(nodes[key]) and not self._contacts.is_silenced(key)
        }
        covered = {key for key in protected if self.doubts.covers(nodes[key])}
        judgements = self._contacts.pass_judgement(keys, covered)
        down = [key for key in keys if judgements[key] is Judgement.DOWN]
        doubted = [key for key in keys if judgements[key] is Judgement.DOUBTED]
        await self._propose_batch([key for key in down if key not in protected])
        await self._propose_batch(
            [key for key in down if key in protected], keeps_work=True
        )
        doubt_ns = round(self._term.config.network_doubt_s * NANOSECONDS)
        await self._propose_batch(doubted, keeps_work=True, doubt_ns=doubt_ns)
        if doubted:
            self.doubts.wake()
        return True

    async def _propose_batch(
        self, keys: Sequence[NodeKey], *, keeps_work: bool = False, doubt_ns: int = 0
    ) -> None:
        """Write a verdict, which skips the nodes that change before it is applied.

        If the change was a registration, the node is heard in a moment. Any other skipped node is
        tried again. The last try skips nothing, so that constant writes keep no dead node up.
        """
        write = partial(self._write_verdict, keeps_work=keeps_work, doubt_ns=doubt_ns)
        for _ in range(SKIPPED_VERDICTS_MAX):
            keys = await write(keys, seen_index=self._term.view.applied_index())
            if not keys:
                return
            await self._term.clock.sleep(TICK_S)
        await write(keys, seen_index=0)

    async def _write_verdict(
        self,
        keys: Sequence[NodeKey],
        *,
        keeps_work: bool,
        doubt_ns: int,
        seen_index: int,
    ) -> list[NodeKey]:
        """Propose one verdict, and return the nodes that it has skipped, which stay overdue.

        A node is skipped if it has changed after `seen_index`, unless that index is 0.
        """
        # A node may have been heard while another part of its batch was written.
        batch = [key for key in keys if self._contacts.is_overdue(key)]
        if not batch:
            return []
        command = MissHeartbeats(
            at_ns=self._term.clock.now_ns(),
            asked_by=SERVER,
            keys=tuple(batch),
            seed=self._term.ids.new_seed(),
            doubt_ns=doubt_ns,
            keeps_work=keeps_work,
            seen_index=seen_index,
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
            self._contacts.end_overdue(batch)
            self._logger.error("missed heartbeats refused", reason=outcome.reason)
            return []
        state = self._term.view.state()
        skipped = {key for key in batch if _was_skipped(state.node(key), command)}
        missed = [key for key in batch if key not in skipped]
        self._contacts.end_overdue(missed)
        if missed:
            self._metrics.missed.add(len(missed))
            self._logger.warning(
                "heartbeats missed",
                index=outcome.index,
                node_count=len(missed),
                first_nodes=[hyphenated(key) for key in missed[:LOGGED_KEYS_MAX]],
                is_network_in_doubt=bool(doubt_ns),
            )
        return sorted(skipped)

    def _forget_proposed(self, batch: list[NodeKey]) -> None:
        for key in batch:
            self._proposed.pop(key, None)


def _was_skipped(node: Node | None, verdict: MissHeartbeats) -> bool:
    """Say whether an applied verdict has skipped this node, and so left it up.

    A node that was marked down and has returned already is up too, but has the verdict's node
    event.
    """
    if node is None or node.is_silent or not verdict.seen_index:
        return False
    return not any(
        one.message == HEARTBEAT_MISSED and one.create_index > verdict.seen_index
        for one in node.events
    )


def _has_secret(state: State, question: Heartbeat) -> bool:
    """Say whether the sender knows the node's SecretID."""
    secret = state.node_secrets.get(question.key)
    return secret is not None and hmac.compare_digest(secret, question.secret_sha256)


def _wanted_status(node: Node, asked: NodeStatus | None) -> NodeStatus:
    """Return the requested status; without one, a silent node becomes ready."""
    if asked is not None:
        return asked
    return NodeStatus.READY if node.is_silent else node.status


def _refused(code: RefusalCode, reason: str) -> HeartbeatAnswer:
    return HeartbeatAnswer(Refused(code, reason), ttl_ns=0)
