"""The agent of one node, real or simulated: heartbeats, assignments, work, reports.

Tasks keep running while the node is silent, as they do during a partition.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from http import HTTPStatus
from typing import Final, TypeVar

from typing_extensions import override

from nodestate.agents.assignments import Assignment, Listing
from nodestate.agents.identities import Identity
from nodestate.agents.links import Link
from nodestate.agents.servers import Servers
from nodestate.agents.work import StartWork, Work
from nodestate.clock import Clock, IdSource
from nodestate.errors import NodestateError, ResponseError, is_temporary
from nodestate.model.allocation import LOST
from nodestate.model.node import NodeStatus
from nodestate.wire.nodes import NodeWritten

WATCH_PAUSE_S: Final = 0.2
"""Least time between reads of the assignments, since changes come in bursts."""
REPORT_EVERY_S: Final = 0.2
REPORTS_PER_CALL_MAX: Final = 64
"""Keeps a usual call under 1 MiB; `HttpLink.report` splits one that is too large."""
BEAT_PART: Final = 0.75
"""Heartbeat after this share of the TTL, which leaves time to try a second server."""
DROPPED_KEPT_MAX: Final = 64
LATE_S: Final = 2.0
RETRY_S: Final = 5.0
TTL_S_MIN: Final = 0.1
ADOPTED_TTL_S: Final = 10.0
"""Assumed until an adopted node's first heartbeat; the leader allows it far longer."""
SLEEP_S_MAX: Final = 60.0
"""Longest sleep, in case the wall clock was changed."""

T = TypeVar("T")


class Tally:
    """Counters shared by the nodes of a fleet."""

    def __init__(self) -> None:
        self.heartbeat_count = 0
        self.late_heartbeat_count = 0
        self.read_count = 0
        self.report_count = 0
        self.reported_allocation_count = 0


class _Assignments(Mapping[str, Assignment]):
    """The assignments of machines, by id, without a pass over all of them."""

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
    """The agent of one node. It has to register or adopt the node before it is run."""

    def __init__(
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
        self.dropped: deque[Assignment] = deque(maxlen=DROPPED_KEPT_MAX)
        """The latest allocations that were stopped because a server left them out."""
        self.is_silent = False
        self.bound_pool = ""
        """The pool that the node's join token has put it into, if any."""
        self._servers = servers
        self._start_work = start_work
        self._is_ready = True
        self._tally = tally
        self._clock = clock
        self._ids = ids
        self._index = 0
        self._cursor = ""
        self._unsettled: dict[str, Work] = {}
        """The machines to look after. Finished ones stay for hours, and may be thousands."""
        self._ttl_s = TTL_S_MIN
        self._heard_s = clock.monotonic_s()
        self._work_changed = asyncio.Event()
        self._has_reports = asyncio.Event()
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
    def overdue_s(self) -> float:
        """Return the seconds since the TTL ran out; negative before that."""
        return self._clock.monotonic_s() - self._heard_s - self._ttl_s

    async def register(self, status: NodeStatus) -> None:
        """Register the node; raises if the servers refuse it."""
        now_ns = self._clock.now_ns()
        written = await self._ask(
            lambda link: link.register(self.identity, status, now_ns)
        )
        self.registered(written)
        self.bound_pool = written.node_pool or ""
        self._is_ready = status is NodeStatus.READY

    def adopt(self, status: NodeStatus) -> None:
        """Take over a registered node without a write; one that is down stays silent."""
        self._ttl_s, self._heard_s = ADOPTED_TTL_S, self._clock.monotonic_s()
        self._is_ready = status is NodeStatus.READY
        if status in (NodeStatus.DOWN, NodeStatus.DISCONNECTED):
            self.fall_silent()

    async def end_ttl(self) -> None:
        """Have the servers take a silent, simulated node's heartbeat for missed."""
        self._is_ready = False
        status = NodeStatus.DISCONNECTED
        await self._succeeds(
            self._ask(lambda link: link.heartbeat(self.identity, status))
        )

    async def leave(self) -> None:
        """Report what is left and mark the node down; for after `run` has ended."""
        await self._send_unreported()
        await self._ask(lambda link: link.heartbeat(self.identity, NodeStatus.DOWN))

    async def step_out(self) -> None:
        """Report what is left and begin a new TTL, in which the next agent can take over."""
        if self._is_ready and self.overdue_s < 0:
            await self._ask(
                lambda link: link.heartbeat(self.identity, NodeStatus.READY)
            )
        await self._send_unreported()

    def resume(self, assignments: list[Assignment]) -> None:
        """Go on with an earlier agent's work, until a server says what is assigned now."""
        self._reconcile(Listing(0, assignments))

    def registered(self, written: NodeWritten) -> None:
        """Record the TTL from a registration or heartbeat."""
        self._ttl_s = max(written.heartbeat_ttl / 1e9, TTL_S_MIN)
        self._heard_s = self._clock.monotonic_s()

    async def run(self) -> None:
        """Run until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._work())
            while True:
                await self._connected.wait()
                self._communicating = group.create_task(self._communicate())
                # Returns when `fall_silent` cancels it; an error ends the task group.
                await asyncio.wait([self._communicating])

    def fall_silent(self) -> None:
        """Stop all communication; tasks keep running."""
        self.is_silent = True
        self._connected.clear()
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
            if any(
                one.is_unreported or one.has_service_news
                for one in self._unsettled.values()
            ):
                self._has_reports.set()
            await self._until_changed(due_ns)

    async def _until_changed(self, due_ns: int | None) -> None:
        if due_ns is None:
            await self._work_changed.wait()
            return
        wait_s = min((due_ns - self._clock.now_ns()) / 1e9, SLEEP_S_MAX)
        timer = self._clock.call_later(max(wait_s, 0.0), self._work_changed.set)
        try:
            await self._work_changed.wait()
        finally:
            timer.cancel()

    # Communication with the servers

    async def _communicate(self) -> None:
        if self.overdue_s > 0 or not self._is_ready:
            await self._rejoin()
        self._work_changed.set()  # what nobody was told meanwhile is told now
        async with asyncio.TaskGroup() as group:
            group.create_task(self._send_heartbeats())
            group.create_task(self._watch())
            group.create_task(self._report())

    async def _rejoin(self) -> None:
        """Rejoin after the servers may have marked the node down.

        Lost allocations must stop before new ones start. So the node becomes ready only
        after reading its assignments and reporting on its `unknown` allocations.
        """
        while not await self._heartbeat(NodeStatus.INITIALIZING):
            await self._servers.pause(RETRY_S)
        while not await self._succeeds(self._pull(0)):
            await self._servers.pause(RETRY_S)
        await self._succeeds(self._send_unreported())
        while not await self._heartbeat(NodeStatus.READY):
            await self._servers.pause(RETRY_S)
        self._is_ready = True

    async def _send_heartbeats(self) -> None:
        """Send heartbeats; the first is jittered to spread out a fleet."""
        due_s = (
            self._clock.monotonic_s()
            + self._heartbeat_interval_s() * self._ids.jitter()
        )
        while True:
            await self._clock.sleep(due_s - self._clock.monotonic_s())
            # Said every time: an `initializing` that timed out may still have been applied.
            if not await self._heartbeat(NodeStatus.READY):
                await self._servers.pause(min(RETRY_S, self._ttl_s / 2))
                continue
            now_s = self._clock.monotonic_s()
            self._tally.late_heartbeat_count += now_s - due_s > LATE_S
            due_s = now_s + self._heartbeat_interval_s()

    def _heartbeat_interval_s(self) -> float:
        return self._ttl_s * BEAT_PART

    async def _heartbeat(self, status: NodeStatus) -> bool:
        """Send a heartbeat and return whether it succeeded.

        A node that was purged registers again.
        """
        try:
            written = await self._ask(
                lambda link: link.heartbeat(self.identity, status)
            )
        except ResponseError as error:
            if error.status == 404:
                return await self._succeeds(self.register(NodeStatus.READY))
            self._servers.note(error)
            return False
        except NodestateError:
            return False  # counted by whoever asked
        self._tally.heartbeat_count += 1
        self.registered(written)
        if written.register_again and status is NodeStatus.READY:
            await self._succeeds(self.register(status))
        return True

    async def _watch(self) -> None:
        """Follow what is assigned to the node."""
        if self.identity.adoption is not None and not self.has_read:
            async with self._servers.adopting:
                while not await self._succeeds(self._pull(0)):
                    await self._servers.pause(RETRY_S)
        while True:
            if await self._succeeds(self._pull(self._index)):
                await self._clock.sleep(WATCH_PAUSE_S)
            else:
                await self._servers.pause(RETRY_S)

    async def _pull(self, index: int) -> None:
        known = _Assignments(self.machines)
        # An adopted fleet would write once for each of its allocations.
        is_start = not self.has_read and self.identity.adoption is None
        listing = await self._ask(
            lambda link: link.pull(self.identity, index, self._cursor, known)
        )
        self._index, self._cursor = listing.modify_index, listing.cursor
        self._tally.read_count += 1
        self._reconcile(listing)
        if is_start:
            for machine in self.machines.values():
                machine.is_inherited = not machine.is_over

    def _reconcile(self, listing: Listing) -> None:
        """Start new allocations, update known ones, and stop those that are gone."""
        now_ns = self._clock.now_ns()
        listed = {one.id: one for one in listing.assignments if not one.removed}
        if listing.is_partial:
            gone = [one.id for one in listing.assignments if one.removed]
            # What came while a report was under way has not been compared with it yet.
            for id_, unchanged in self._unsettled.items():
                if id_ not in listed:
                    unchanged.see(unchanged.assignment, now_ns)
        else:
            gone = [id_ for id_ in self.machines if id_ not in listed]
        for id_, assignment in listed.items():
            machine = self.machines.get(id_)
            # Work that was lost when first seen has never begun; a restore may bring it back.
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

    async def _report(self) -> None:
        """Report changes in batches."""
        while True:
            await self._has_reports.wait()
            await self._clock.sleep(REPORT_EVERY_S)
            self._has_reports.clear()
            if not await self._succeeds(self._send_unreported()):
                self._has_reports.set()
                await self._servers.pause(RETRY_S)

    async def _send_unreported(self) -> None:
        if not self.has_read:
            return  # resumed work may have the health and tags of an earlier deployment
        # Services first: a deployment goes on as soon as an allocation is reported healthy.
        news = [one for one in self._unsettled.values() if one.has_service_news]
        for machine in news:
            await self._send_services(machine)
        unreported = [one for one in self._unsettled.values() if one.is_unreported]
        for first in range(0, len(unreported), REPORTS_PER_CALL_MAX):
            batch = unreported[first : first + REPORTS_PER_CALL_MAX]
            async with self._servers.reporting:
                await self._ask(partial(self._send, batch))

    async def _send_services(self, machine: Work) -> None:
        serving, node = machine.serving(), self.identity
        instances, faults = machine.offered(serving, node.node)
        wanted = {one.id for one in instances}
        # The report of its end removes all that is left of an allocation.
        ended = [] if machine.is_over else sorted(machine.instance_ids - wanted)
        is_unsure = machine.is_inherited or (machine.has_served and not machine.is_over)
        replaced = [machine.assignment.id] if is_unsure else []
        machine.has_served |= bool(wanted)
        machine.instance_ids |= wanted  # a call that fails may have been applied
        try:
            if instances or ended or replaced:
                async with self._servers.reporting:
                    await self._ask(
                        lambda link: link.update_services(
                            node, instances, ended, replaced
                        )
                    )
            machine.instance_ids = wanted
        except ResponseError as error:
            if is_temporary(error):
                raise
            # Servers of earlier releases answer 404; they raise the index once upgraded.
            if error.status != HTTPStatus.NOT_FOUND:
                faults.append(f"Services are not registered: {error}")
        machine.confirm_services(serving, faults, self._clock.now_ns())

    async def _send(self, machines: list[Work], link: Link) -> None:
        # Made anew for each server that is tried: health from a minute ago may be that
        # of an earlier deployment.
        reports = [machine.report() for machine in machines]
        await link.report(self.identity, [report for report, _ in reports])
        for machine, (_, revision) in zip(machines, reports, strict=True):
            machine.confirm(revision)
        self._tally.report_count += 1
        self._tally.reported_allocation_count += len(machines)

    def _ask(self, question: Callable[[Link], Awaitable[T]]) -> Awaitable[T]:
        return self._servers.ask(self.identity.number, question)

    async def _succeeds(self, asking: Awaitable[object]) -> bool:
        try:
            await asking
        except ResponseError as error:
            self._servers.note(error)
            return False
        except NodestateError:
            return False  # counted by whoever asked
        return True
