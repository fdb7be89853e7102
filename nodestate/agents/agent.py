"""The agent of one node, real or simulated: it heartbeats, pulls allocations, and reports on them.

Tasks keep running while the node is silent (out of contact with the servers), as they do during a
partition. The agent stops them all if the leader says that the node no longer exists, and the
servers refuse to register it again.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from functools import partial
from http import HTTPStatus
from typing import Final, override

from msgspec.structs import replace

from nodestate.agents.assignments import Assignment, Listing
from nodestate.agents.eligibility import LastEligibility
from nodestate.agents.heartbeat_schedule import HeartbeatSchedule
from nodestate.agents.identities import Identity
from nodestate.agents.links import BAD_BODY, Link
from nodestate.agents.servers import Servers
from nodestate.agents.work import StartWork, Work
from nodestate.clock import TIMER_GRAIN_S, Clock, IdSource, wait_or_set
from nodestate.errors import NodestateError, ResponseError, is_temporary
from nodestate.model.allocation import LOST
from nodestate.model.node import NodeStatus
from nodestate.model.outcome import (
    NODE_NOT_FOUND,
    NODE_SECRET_MISMATCH,
    REGISTER_SECRET_MISMATCH,
)
from nodestate.wire.nodes import ClusterListed, NodeWritten

WATCH_PAUSE_S: Final = 0.2
"""The shortest time between two reads of the node's allocations, since changes come in bursts."""
REPORT_EVERY_S: Final = 0.2
REPORTS_PER_CALL_MAX: Final = 64
"""The maximum number of allocation reports in one call. It keeps a usual call under 1 MiB.
`HttpLink.report` splits a call that is too large."""
DROPPED_KEPT_MAX: Final = 64
END_WAIT_S_MAX: Final = 5.0
"""How long the agent waits for allocations that are marked lost to end, before it says `ready`. A
ready node would be sent the same work again."""
LATE_S: Final = 2.0
RETRY_S: Final = 5.0
ADOPTED_TTL_S: Final = 10.0
"""The TTL that is assumed until an adopted node's first heartbeat. The leader allows far longer."""
SLEEP_S_MAX: Final = 60.0
"""The longest sleep until an allocation's next step, in case the wall clock is changed
meanwhile."""
TWIN_HEARTBEATS: Final = 10
"""How many heartbeat answers in a row must mention no second agent of this node, before that agent
counts as gone."""
_GONE: Final = {403: NODE_SECRET_MISMATCH, 404: NODE_NOT_FOUND}
"""By HTTP status, the error texts that answer a heartbeat if its node no longer exists. Only the
leader gives them. The status is 403 if the caller may not read nodes."""


class Tally:
    """Counters shared by the nodes of a fleet."""

    def __init__(self) -> None:
        self.heartbeat_count = 0
        self.late_heartbeat_count = 0
        self.read_count = 0
        self.report_count = 0
        self.reported_allocation_count = 0


class _Assignments(Mapping[str, Assignment]):
    """A read-only view of each `Work`'s assignment, by allocation id, which copies nothing."""

    def __init__(self, machines: Mapping[str, Work]) -> None:
        self._machines = machines

    @override
    def __getitem__(self, id_: str) -> Assignment:
        return self._machines[id_].assignment

    @override
    def __iter__(self) -> Iterator[str]:
        return iter(self._machines)

    @override
    def __len__(self) -> int:
        return len(self._machines)


class NodeAgent:
    """Runs one node: sends its heartbeats, pulls its allocations, runs them and reports on them.

    The node must be registered or adopted before `run` is called.
    """

    def __init__(  # noqa: PLR0915  one line for each attribute
        self,
        identity: Identity,
        servers: Servers[Link],
        start_work: StartWork,
        tally: Tally,
        *,
        clock: Clock,
        ids: IdSource,
    ) -> None:
        self.identity = identity
        self.machines: dict[str, Work] = {}
        """The state machine of each allocation on the node, by allocation id."""
        self.dropped: deque[Assignment] = deque(maxlen=DROPPED_KEPT_MAX)
        """The latest allocations that were stopped because a server no longer listed them."""
        self.is_silent = False
        self.bound_pool = ""
        """The node pool that the node's join token has put the node into, or ""."""
        self.has_answer = asyncio.Event()
        """Set once the servers have listed the node's work, or have removed the node."""
        self.on_answer: Callable[[NodeWritten], None] = lambda _: None
        self.on_ttl: Callable[[], None] = lambda: None
        """Called when `ttl_end_s` may have moved, about once per heartbeat and not for every
        ping."""
        self.companions: list[Callable[[], Coroutine[object, object, None]]] = []
        """Coroutines to run beside the agent. They are cancelled while the node is silent, but keep
        running while it rejoins."""
        self.on_removed: Callable[[ResponseError], None] = servers.note
        """Called with each new reason for which the servers refuse to register the removed node."""
        self.before_work: Callable[[], Awaitable[None]] | None = None
        """A callback that the agent awaits before it says `ready`, if the node has no allocation to
        run."""
        self.is_left_to_twin: Callable[[Assignment], bool] = lambda _: False
        """Says whether a new allocation is left, for now, to a second agent of the same node."""
        self.may_rejoin: Callable[[], bool] = lambda: True
        self.eligibility = LastEligibility()
        self.was_gone = False
        """Whether the servers have said that the node does not exist, since it was last ready."""
        self._is_removed = False
        self._refusal = ""
        self._receipt = ""
        self._cluster = ClusterListed()
        self._twin_countdown = 0
        self._beating = asyncio.Lock()
        self._listing_services = asyncio.Lock()
        self._has_service_news = asyncio.Event()
        self._servers = servers
        self._start_work = start_work
        self._is_ready = True
        self._tally = tally
        self._clock = clock
        self._ids = ids
        self._index = 0
        self._confirmed_s = -math.inf
        """When the agent last asked for a listing that had every acknowledged write."""
        self._cursor = ""
        self._unsettled: dict[str, Work] = {}
        """The allocations that may still need a step or a report. They are kept apart because
        finished allocations stay in `machines` for hours, and may be thousands."""
        self._schedule = HeartbeatSchedule(clock.monotonic_s())
        self._due_changed = asyncio.Event()
        self._companions: list[asyncio.Task[None]] = []
        self._work_changed = asyncio.Event()
        self._has_reports = asyncio.Event()
        self._is_batch_due = asyncio.Event()
        self._connected = asyncio.Event()
        self._connected.set()
        self._communicating: asyncio.Task[None] | None = None

    @property
    def node_id(self) -> str:
        return self.identity.node_id

    @property
    def has_read(self) -> bool:
        """Say whether the assignments have been read at least once."""
        return self._index > 0

    @property
    def is_ready(self) -> bool:
        return self._is_ready

    @property
    def is_removed(self) -> bool:
        """Say whether the servers have removed the node, and refuse to register it again."""
        return self._is_removed

    @property
    def is_suspected_twin(self) -> bool:
        """Say whether the leader has recently heard from a second agent with this node's id."""
        return self._twin_countdown > 0

    @property
    def ttl_end_s(self) -> float:
        return self._schedule.ttl_end_s

    @property
    def overdue_s(self) -> float:
        """Return the seconds since the TTL ran out; negative before that."""
        return self._clock.monotonic_s() - self.ttl_end_s

    def returned_s(self) -> float:
        """Return when the node last regained contact after a time in which it may have been down.

        While it is still out of contact, this is the current time. The clock is monotonic.
        """
        return self._schedule.returned_s(self._clock.monotonic_s())

    async def register(self, status: NodeStatus) -> None:
        """Register the node; raises if the servers refuse it."""
        now_ns = self._clock.now_ns()
        written = await self._ask(
            lambda link: link.register(
                self.eligibility.put_into(self.identity), status, now_ns
            )
        )
        self.registered(written)
        self.bound_pool = written.node_pool or ""
        self._is_ready = status is NodeStatus.READY

    async def update(self) -> bool:
        """Register the node again to update its record, and say whether that was done.

        No registration is sent if the node is not ready, or its TTL has run out.

        A registration says `ready`, and may say that a driver is back. Either makes the servers
        place new work, so the registration must not overtake the reports of batch work that has
        ended meanwhile.
        """
        await self._wait_for_lost(lambda one: one.assignment.is_batch)
        if not self._is_ready or self.overdue_s > 0:
            return False
        async with asyncio.timeout(LATE_S - self.overdue_s):
            await self.register(NodeStatus.READY)
        return True

    async def join(self, *, has_joined_before: bool) -> None:
        """Register the node as `initializing`, retrying until a server answers.

        A refusal is raised, with one exception: if a node that has joined before turns out to have
        been removed, this returns with `is_removed` set.
        """
        while True:
            try:
                await self.register(NodeStatus.INITIALIZING)
            except NodestateError as error:
                if is_temporary(error):
                    continue
                if not (has_joined_before and _status_of(error) == 403):
                    raise
                try:
                    await self._beat(NodeStatus.INITIALIZING)
                except NodestateError as answer:
                    if is_temporary(answer):
                        continue
                    if _says_gone(answer) and await self._join_again(answer):
                        return
                else:  # the node exists, perhaps after a restore: register once more
                    has_joined_before = False
                    continue
                raise
            return

    def adopt(self, status: NodeStatus) -> None:
        """Take over a node that is registered already, without a write to the servers.

        If the node is down or disconnected, the agent stays silent.
        """
        self._schedule.assume_ttl(ADOPTED_TTL_S, self._clock.monotonic_s())
        self._is_ready = status is NodeStatus.READY
        if status in (NodeStatus.DOWN, NodeStatus.DISCONNECTED):
            self.fall_silent()

    async def end_ttl(self) -> None:
        """Make the servers treat a silent, simulated node as if it had missed its heartbeat."""
        self._is_ready = False
        status = NodeStatus.DISCONNECTED
        await self._succeeds(
            self._ask(lambda link: link.heartbeat(self.identity, status))
        )

    async def leave(self) -> None:
        """Send the remaining reports, and mark the node down. Call this after `run` has ended."""
        await self._send_unreported()
        await self._ask(lambda link: link.heartbeat(self.identity, NodeStatus.DOWN))

    async def step_out(self) -> None:
        """Send a last heartbeat and the remaining reports, but leave the node up.

        The heartbeat begins a new TTL, within which the next agent can take over. It is sent only
        if the node is ready and its TTL has not run out.
        """
        if self._is_ready and self.overdue_s < 0:
            node = replace(self.identity, restarts=self._schedule.are_signs_expected)
            await self._ask(lambda link: link.heartbeat(node, NodeStatus.READY))
        await self._send_unreported()

    def resume(self, assignments: list[Assignment]) -> None:
        """Resume an earlier agent's allocations, until a server says which are assigned now."""
        self._reconcile(Listing(0, assignments))

    def registered(self, written: NodeWritten) -> None:
        """Take in the answer to a registration or a heartbeat, which begins a new TTL."""
        ttl_s = written.heartbeat_ttl / 1e9
        self._schedule.note_answer(ttl_s, self._clock.monotonic_s())
        self._is_removed = False
        self._refusal = ""
        self._due_changed.set()
        self.eligibility.note_answer(written)
        self.on_answer(written)
        self.on_ttl()

    def note_counted(self, answered_s: float) -> None:
        """Restart the TTL from `answered_s`, when the agent answered a ping.

        Call this when the leader has counted that answer as a heartbeat.
        """
        self._schedule.note_counted_ping(answered_s)

    def note_socket(self, *, is_open: bool) -> None:
        if is_open:
            self._schedule.note_socket_open()
        else:
            self._schedule.note_socket_closed(self._clock.monotonic_s())
        self._due_changed.set()

    async def run(self) -> None:
        """Run until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._work())
            while True:
                await self._connected.wait()
                if not self._companions:
                    self._schedule.note_socket_opening(self._clock.monotonic_s())
                    self._companions = [group.create_task(x()) for x in self.companions]
                self._communicating = group.create_task(self._communicate())
                # `wait` returns if that task is cancelled. An error in it ends the task group.
                await asyncio.wait([self._communicating])

    def fall_silent(self) -> None:
        """Stop all communication; tasks keep running."""
        self.is_silent = True
        self._connected.clear()
        while self._companions:
            self._companions.pop().cancel()
        if self._communicating is not None:
            self._communicating.cancel()

    def come_back(self) -> None:
        self.is_silent = False
        self._connected.set()

    # Work

    async def _work(self) -> None:
        """Advance each allocation whenever a step is due."""
        while True:
            self._work_changed.clear()
            now_ns = self._clock.now_ns()
            due_ns: int | None = None
            self._unsettled = {
                id_: one for id_, one in self._unsettled.items() if not one.is_settled
            }
            for machine in self._unsettled.values():
                machine.advance(now_ns)
                next_ns = machine.due_at_ns
                if next_ns is not None and (due_ns is None or next_ns < due_ns):
                    due_ns = next_ns
            if any(one.is_unreported for one in self._unsettled.values()):
                self._has_reports.set()
            if any(one.has_service_news for one in self._unsettled.values()):
                self._has_service_news.set()
            if any(one.has_urgent_news for one in self._unsettled.values()):
                # Urgent service changes go out this way too: a batch of reports sends them first.
                self._has_reports.set()
                self._is_batch_due.set()
            await self._until_changed(due_ns)

    async def _until_changed(self, due_ns: int | None) -> None:
        if due_ns is None:
            await self._work_changed.wait()
            return
        wait_s = min((due_ns - self._clock.now_ns()) / 1e9, SLEEP_S_MAX)
        await wait_or_set(self._work_changed, self._clock, wait_s)

    # Communication with the servers

    async def _communicate(self) -> None:
        if self.overdue_s > 0 or not self._is_ready:
            await self._rejoin()
        # Look for changes that could not be reported while there was no contact.
        self._work_changed.set()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._send_heartbeats(NodeStatus.READY))
            group.create_task(self._watch())
            group.create_task(
                self._report(
                    self._has_reports, self._gather_reports, self._send_unreported
                )
            )
            # Service changes have a loop of their own, because reports may be stuck, and stopping a
            # task waits until the registry has been told.
            gather = partial(self._clock.sleep, REPORT_EVERY_S)
            group.create_task(
                self._report(self._has_service_news, gather, self._send_service_news)
            )

    async def _rejoin(self) -> None:
        """Rejoin after the servers may have marked the node down.

        Lost allocations must stop before new ones start. So the node becomes ready only
        after reading its assignments and reporting on its `unknown` allocations.
        """
        self._is_ready = False
        while not await self._heartbeat(NodeStatus.INITIALIZING):
            await self._servers.pause(RETRY_S)
        while not await self._pulls(0):
            await self._servers.pause(RETRY_S)
        await self._wait_for_lost(lambda one: one.may_have_ended)
        await self._succeeds(self._send_unreported())
        has_work = any(one.assignment.is_wanted for one in self.machines.values())
        if self.before_work is not None and not has_work:
            async with asyncio.TaskGroup() as group:
                beating = group.create_task(
                    self._send_heartbeats(NodeStatus.INITIALIZING)
                )
                await self.before_work()
                beating.cancel()
        while not await self._heartbeat(NodeStatus.READY):
            await self._servers.pause(RETRY_S)
        self._is_ready, self.was_gone = True, False

    async def _wait_for_lost(self, is_awaited: Callable[[Work], bool]) -> None:
        until_s = self._clock.monotonic_s() + END_WAIT_S_MAX
        while self._clock.monotonic_s() < until_s and any(
            one.assignment.client_status == LOST and is_awaited(one)
            for one in self._unsettled.values()
        ):
            await self._clock.sleep(REPORT_EVERY_S)
            # With a short TTL, a heartbeat may be due during this wait.
            if not self._is_ready and self.overdue_s > -REPORT_EVERY_S:
                await self._heartbeat(NodeStatus.INITIALIZING)

    async def _send_heartbeats(self, status: NodeStatus) -> None:
        """Send heartbeats; the first is jittered to spread out a fleet."""
        schedule = self._schedule
        planned_s = self._clock.monotonic_s() + schedule.interval_s * self._ids.jitter()
        while True:
            planned_s = await self._until_due(planned_s)
            # The status is sent every time, because an earlier heartbeat that said `initializing`
            # and timed out may still have been applied.
            if not await self._heartbeat(status):
                await self._servers.pause(min(RETRY_S, schedule.ttl_s / 2))
                continue
            now_s = self._clock.monotonic_s()
            if now_s - planned_s > LATE_S:
                self._tally.late_heartbeat_count += 1
            planned_s = now_s + schedule.interval_s

    async def _until_due(self, planned_s: float) -> float:
        """Wait until a heartbeat is due, and return the time at which it became due."""
        schedule = self._schedule
        known_answer_s = schedule.answered_s
        while True:
            now_s = self._clock.monotonic_s()
            planned_s = schedule.replanned_s(planned_s, known_answer_s)
            if schedule.has_counted_ping:
                self.on_ttl()
            due_s = schedule.due_s(planned_s)
            if due_s <= now_s + TIMER_GRAIN_S:
                return due_s
            self._due_changed.clear()
            await wait_or_set(self._due_changed, self._clock, due_s - now_s)

    async def _heartbeat(self, status: NodeStatus) -> bool:
        """Send a heartbeat, and return whether it succeeded.

        If the answer says that the node no longer exists, try to register the node again.
        """
        # Only one heartbeat is sent at a time, because each carries the receipt from the answer to
        # the previous one.
        async with self._beating, self._servers.beating:
            try:
                written = await self._beat(status)
            except ResponseError as error:
                was_removed = self._is_removed
                if not (_says_gone(error) and await self._join_again(error)):
                    self._servers.note(error)
                elif self._communicating and not (was_removed and self._is_removed):
                    # `run` starts over, with `_rejoin`.
                    self._communicating.cancel()
                return False
            except NodestateError:
                return False  # `Servers.ask` has counted the error
        if (
            status is NodeStatus.READY
            and not written.heartbeat_ttl
            and self._communicating
        ):
            self._is_ready = False  # the servers have marked the node down
            self._communicating.cancel()
            return False
        self._tally.heartbeat_count += 1
        check_in_ns = written.check_in_ttl
        self._schedule.note_check_in(check_in_ns / 1e9 if check_in_ns else None)
        self._receipt = written.receipt or self._receipt
        self._twin_countdown = (
            TWIN_HEARTBEATS if written.has_twin else self._twin_countdown - 1
        )
        self.registered(written)
        if cluster := written.cluster:
            before, self._cluster = self._cluster, cluster
            is_other = before.id not in ("", cluster.id)
            if is_other:
                # The cluster was restored from a backup, so its index may be lower.
                self._index = 0
                self._servers.end_backoffs()
            has_lost_server = set(before.addresses) - set(cluster.addresses)
            if (is_other or has_lost_server) and self._communicating:
                # The blocking query that is under way would miss new work for a minute.
                self._communicating.cancel()
        if written.register_again and status is NodeStatus.READY:
            await self._succeeds(self.register(status))
            # The servers may expect signs of life from now on, but only the answer to a heartbeat
            # says so.
            self._schedule.expect_signs()
        return True

    def _beat(self, status: NodeStatus) -> Awaitable[NodeWritten]:
        def beat(link: Link) -> Awaitable[NodeWritten]:
            # Read again for each server that is tried: the socket may have closed meanwhile.
            has_socket = self._schedule.has_socket
            self._schedule.note_heartbeat_sent(self._clock.monotonic_s())
            node = replace(self.identity, receipt=self._receipt, has_socket=has_socket)
            return link.heartbeat(node, status)

        return self._ask(beat)

    async def _join_again(self, gone: NodestateError) -> bool:
        """Register the node again, after the error `gone` has said that it no longer exists.

        If the servers refuse, and the node is certainly gone, mark it as removed and stop all its
        allocations. Return whether the node was either registered or marked as removed.
        """
        if not self.may_rejoin():
            return False
        is_certain = _status_of(gone) == 404
        if self._refusal == REGISTER_SECRET_MISMATCH and not is_certain:
            return False  # each attempt would add an entry to the log
        self.was_gone = True
        try:
            await self.register(NodeStatus.INITIALIZING)
        except ResponseError as error:
            if is_temporary(error):
                return False
            known, self._refusal = self._refusal, error.text
            # The node may exist with another secret, as it does in a rehearsal (a cluster that was
            # started from a snapshot).
            may_exist = error.status != 403 or error.text == REGISTER_SECRET_MISMATCH
            if may_exist and not is_certain:
                return False
            if not (self._is_removed and known == error.text):
                self.on_removed(error)
            self._is_removed, self._is_ready = True, False
            self._reconcile(Listing(0, []))
            self.has_answer.set()
        except NodestateError:
            return False
        return True

    async def _watch(self) -> None:
        """Keep pulling the node's allocations, with blocking queries."""
        if self.identity.adoption is not None and not self.has_read:
            async with self._servers.adopting:
                while not await self._succeeds(self._pull(0)):
                    await self._servers.pause(RETRY_S)
        while True:
            if await self._pulls(self._index):
                await self._clock.sleep(WATCH_PAUSE_S)
            else:
                await self._servers.pause(RETRY_S)

    async def _pulls(self, index: int) -> bool:
        """Pull the node's allocations, and return whether that succeeded.

        After a 403, send a heartbeat to find out whether the node still exists.
        """
        try:
            await self._pull(index)
        except ResponseError as error:
            status = NodeStatus.READY if self._is_ready else NodeStatus.INITIALIZING
            if error.status != 403 or await self._heartbeat(status):
                self._servers.note(error)
            return False
        except NodestateError:
            return False  # `Servers.ask` has counted the error
        return True

    async def _pull(self, index: int) -> None:
        known = _Assignments(self.machines)
        # After the first read, each allocation's service instances are replaced, in case an earlier
        # agent left some. Adopted nodes skip that: it would cost one write per allocation.
        is_start = not self.has_read and self.identity.adoption is None

        async def pull(after: int) -> Listing:
            asked_s = self._clock.monotonic_s()
            listing = await self._ask(
                lambda link: link.pull(self.identity, after, self._cursor, known)
            )
            if not after:
                self._confirmed_s = asked_s
            return listing

        listing = await pull(index)
        has_new_work = any(one.id not in known for one in listing.assignments)
        if has_new_work and self.returned_s() > self._confirmed_s:
            # The TTL may have run out, and the new work may have been replaced: it would run twice.
            # An answer that waited in the network would not show that, nor would a lagging server.
            listing = await pull(0)
        self._index, self._cursor = listing.modify_index, listing.cursor
        self._tally.read_count += 1
        for number, one in enumerate(listing.assignments):
            # A known allocation that cannot be decoded runs on as it was. Only its statuses are
            # updated, so that it can still be stopped.
            if one.fault and one.id in known:
                listing.assignments[number] = replace(
                    known[one.id],
                    desired_status=one.desired_status,
                    client_status=one.client_status,
                )
        self._reconcile(listing)
        self.has_answer.set()
        if is_start:
            for machine in self.machines.values():
                machine.registration.is_inherited = not machine.is_over

    def _reconcile(self, listing: Listing) -> None:
        """Start new allocations, update known ones, and stop those that are gone."""
        now_ns = self._clock.now_ns()
        listed = {one.id: one for one in listing.assignments if not one.removed}
        if listing.is_partial:
            gone = [one.id for one in listing.assignments if one.removed]
            # An assignment that arrived while a report was under way has not been compared with the
            # reported state yet. A partial listing does not repeat it, so compare it now.
            for id_, unchanged in self._unsettled.items():
                if id_ not in listed:
                    unchanged.see(unchanged.assignment, now_ns)
        else:
            gone = [id_ for id_ in self.machines if id_ not in listed]
        for id_, assignment in listed.items():
            machine = self.machines.get(id_)
            if machine is None and self.is_left_to_twin(assignment):
                self._cursor = ""  # so that the next listing includes it again
                continue
            # An allocation that was already lost when first seen was never started. A restore may
            # make it live again, and then it starts now.
            if machine is None or (
                machine.client_status == LOST and assignment.client_status != LOST
            ):
                machine = self._start_work(assignment, self._work_changed.set)
            elif assignment is not machine.assignment:
                machine.advance(now_ns)
                machine.see(assignment, now_ns)
            self.machines[id_] = self._unsettled[id_] = machine
        for id_ in gone:
            self._unsettled.pop(id_, None)
            if (machine := self.machines.pop(id_, None)) is None:
                continue
            if not (machine.is_over or machine.is_stopping):
                self.dropped.append(machine.assignment)
            machine.drop(now_ns)
        self._work_changed.set()

    async def _report(
        self,
        has_news: asyncio.Event,
        gather: Callable[[], Awaitable[None]],
        send: Callable[[], Awaitable[None]],
    ) -> None:
        """Call `send` whenever `has_news` is set, after `gather` has waited for more changes.

        A failed call is tried again after a pause, or with the next change.
        """
        while True:
            await has_news.wait()
            await gather()
            has_news.clear()
            if not await self._succeeds(send()):
                pause_s = RETRY_S * (0.5 + self._ids.jitter())
                # A refused change stays urgent. Without this sleep, each change on the node would
                # send it again at once.
                await self._clock.sleep(REPORT_EVERY_S)
                await wait_or_set(has_news, self._clock, pause_s - REPORT_EVERY_S)

    async def _gather_reports(self) -> None:
        """Wait up to `REPORT_EVERY_S` for more changes to batch, unless a change is urgent."""
        await wait_or_set(self._is_batch_due, self._clock, REPORT_EVERY_S)
        self._is_batch_due.clear()

    async def _send_unreported(self) -> None:
        if not self.has_read:
            return  # resumed work may have the health and tags of an earlier deployment
        # Services first: a deployment goes on as soon as an allocation is reported healthy.
        await self._send_service_news()
        unreported = [one for one in self._unsettled.values() if one.is_unreported]
        refusal = None
        batches = deque(
            unreported[first : first + REPORTS_PER_CALL_MAX]
            for first in range(0, len(unreported), REPORTS_PER_CALL_MAX)
        )
        while batches:
            batch = batches.popleft()
            try:
                async with self._servers.reporting:
                    await self._ask(partial(self._send, batch))
            except ResponseError as error:
                if error.status not in BAD_BODY:
                    raise
                # Send each report alone, so that a bad one does not hold up the others.
                if len(batch) > 1:
                    batches.extend([one] for one in batch)
                else:
                    refusal = error
        if refusal is not None:
            raise refusal

    async def _send_service_news(self) -> None:
        async with self._listing_services:
            news = [one for one in self._unsettled.values() if one.has_service_news]
            for machine in news if self.has_read else ():
                try:
                    await self._send_services(machine)
                except NodestateError:
                    raise
                except Exception as error:  # noqa: BLE001  must not harm other allocations
                    faults = [f"Services are not registered: {type(error).__name__}"]
                    machine.confirm_services(
                        machine.serving(), faults, self._clock.now_ns()
                    )
                if machine.is_unreported:
                    self._has_reports.set()

    async def _send_services(self, machine: Work) -> None:
        serving, node, known = machine.serving(), self.identity, machine.registration
        instances, faults = machine.offered(serving, node.node)
        wanted = {one.id for one in instances}
        # When an allocation is reported as ended, the servers remove all its instances.
        ended = [] if machine.is_over else sorted(known.instance_ids - wanted)
        is_unsure = known.is_inherited or (known.has_served and not machine.is_over)
        replaced = [machine.assignment.id] if is_unsure else []
        known.begin(serving, wanted)
        try:
            if instances or ended or replaced:
                async with self._servers.reporting:
                    await self._servers.ask(
                        node.number,
                        lambda link: link.update_services(
                            node, instances, ended, replaced
                        ),
                        is_urgent=True,
                    )
            known.instance_ids = wanted
        except ResponseError as error:
            if is_temporary(error):
                raise
            # A 404 says that the node was purged. That is no fault of the allocation, and the next
            # heartbeat deals with it.
            if error.status != HTTPStatus.NOT_FOUND:
                faults.append(f"Services are not registered: {error}")
        machine.confirm_services(serving, faults, self._clock.now_ns())

    async def _send(self, machines: list[Work], link: Link) -> None:
        # The reports are built again for each server that is tried: the health of a minute ago may
        # belong to an earlier deployment.
        reports = [machine.report() for machine in machines]
        await link.report(self.identity, [report for report, _ in reports])
        for machine, (_, revision) in zip(machines, reports, strict=True):
            machine.confirm(revision)
        self._tally.report_count += 1
        self._tally.reported_allocation_count += len(machines)

    def _ask[T](self, question: Callable[[Link], Awaitable[T]]) -> Awaitable[T]:
        return self._servers.ask(self.identity.number, question)

    async def _succeeds(self, asking: Awaitable[object]) -> bool:
        try:
            await asking
        except ResponseError as error:
            self._servers.note(error)
            return False
        except NodestateError:
            return False  # `Servers.ask` has counted the error
        return True


def _status_of(error: NodestateError) -> int:
    return error.status if isinstance(error, ResponseError) else 0


def _says_gone(error: NodestateError) -> bool:
    """Say whether a heartbeat's error is the leader's answer that the node no longer exists.

    The text is checked too, because a proxy may answer with the same status.
    """
    if not isinstance(error, ResponseError) or error.status not in _GONE:
        return False
    return error.text.endswith(_GONE[error.status])
