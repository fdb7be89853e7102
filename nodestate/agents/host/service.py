"""`HostAgent`, the top of this package: the agent's start, periodic upkeep and shutdown."""

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import structlog
from msgspec.structs import replace

from nodestate.agents.agent import NodeAgent, Tally
from nodestate.agents.assignments import Assignment
from nodestate.agents.environment import addresses_of, exclusive_parts
from nodestate.agents.host.addresses import Addresses
from nodestate.agents.host.allocation import HostAllocation
from nodestate.agents.host.calls import Calls
from nodestate.agents.host.cleaning import Collector, Strays
from nodestate.agents.host.drivers.interface import Driver, Fingerprint
from nodestate.agents.host.handovers import HandedOverError
from nodestate.agents.host.health.conditions import Conditions
from nodestate.agents.host.health.node_checks import NodeCheck, twin_check
from nodestate.agents.host.known_servers import Connect, KnownServers
from nodestate.agents.host.lending import LentDisks
from nodestate.agents.host.lifecycle import inputs
from nodestate.agents.host.lifecycle.record import AllocationRecord
from nodestate.agents.host.lifecycle.steps import ending_wait_s_max, is_ending
from nodestate.agents.host.lineage import Lineage
from nodestate.agents.host.machine import Machine
from nodestate.agents.host.metadata import Metadata
from nodestate.agents.host.migration import NOT_COPIED, Pages, fetch_disk, note
from nodestate.agents.host.names.catalog import Catalog
from nodestate.agents.host.record_file import RecordFile, recorded_ids
from nodestate.agents.host.recorder import RETRY_S, SAVE_S_MAX, Recorder, now_on
from nodestate.agents.host.shutdown import AFTER_DRAIN_S, LENDING_S_MAX, ShutdownHold
from nodestate.agents.host.task_runner import Site
from nodestate.agents.host.templates.rendering import Renderer
from nodestate.agents.host.threads import READERS, WRITERS
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink
from nodestate.agents.servers import Servers, View
from nodestate.agents.sockets import keep_socket
from nodestate.clock import Clock, IdSource
from nodestate.errors import NodestateError, OtherClusterError, ResponseError
from nodestate.model.allocation import CLIENT_TERMINAL, LOST, RUNNING
from nodestate.model.conditions import CHECKS_ATTRIBUTE, DUPLICATE_AGENT
from nodestate.model.job import JobType
from nodestate.model.outcome import JOINING_NODE_EXISTS
from nodestate.system import systemd
from nodestate.wire.nodes import NodeWritten

UPKEEP_EVERY_S: Final = 15.0
CLEAN_EVERY_S: Final = 5.0
STRAYS_EVERY_S: Final = 300.0
LOST_WORK_S_MAX: Final = 60.0
"""How long a node that has joined again waits for its lost work to stop."""
LEAVE_S_MAX: Final = 5.0
STOP_KILL_TIMEOUTS_MAX: Final = 5
"""How many kill timeouts the stop of an allocation may take: two shutdown delays, and one timeout
each for its leader task, its other tasks and its sidecars."""
RESUME_S_MAX: Final = 30.0
HEAD_START_S: Final = 2.0
"""How long the agent waits for the servers before it resumes an earlier agent's allocations. The
servers may have replaced those allocations meanwhile."""
DRIVERS_S_MAX: Final = 1.0
"""Longest wait for the drivers before the node joins."""
SILENT_DRIVER_S_MAX: Final = 20.0
"""How long a starting or ending agent waits for a driver that does not answer. After that, the
driver's tasks are left as they are."""
TWIN_S_MAX: Final = 60.0
"""How long the leader may take to notice a second agent of the node."""
_NO_FILE: Final = "no-such-file"
"""A file name for probing the disk: removing it changes nothing, but blocks on a frozen disk as any
write does."""
_OTHER_CLUSTER: Final = (
    "tasks keep running; if that cluster was restored from a backup with this node, the "
    "next heartbeat joins it. If this error goes on, bring the node's cluster back; or, "
    "to join the other one and lose the tasks, stop the agent, remove servers.json from "
    "its data directory, start it"
)
"""Advice for when a server of another cluster answers. Only a heartbeat or a registration finds out
whether that cluster knows the node."""

_OTHER_SECRET: Final = "the servers know the id in node.json with another secret"  # noqa: S105  a text
_RESTORE_IDENTITY: Final = (
    "put the original node.json back into the data directory, or purge the node"
)

log = structlog.get_logger()


class HostAgent:
    """The agent that registers this machine as a node, and runs the allocations placed on it."""

    def __init__(
        self,
        links: Sequence[HttpLink],
        machine: Machine,
        *,
        clock: Clock,
        ids: IdSource,
        checks: Mapping[str, NodeCheck] | None = None,
        connect: Connect | None = None,
        learns_servers: bool = True,
    ) -> None:
        self.allocations: dict[str, HostAllocation] = {}
        """The allocations that have a record here, by id, even if the servers have forgotten
        them."""
        self.is_leaving = asyncio.Event()
        """Set before the agent is told to stop, if the node leaves for good. Then no task is kept,
        and no hold makes work wait for the node's return."""
        self._machine = machine
        self._clock = clock
        self._check_names = ",".join(sorted({DUPLICATE_AGENT, *(checks or ())}))
        self._registered: Identity | None = None
        self._group = asyncio.TaskGroup()
        self._running: dict[str, asyncio.Task[None]] = {}
        self._left: dict[str, Recorder] = {}
        self._without_record: dict[str, RecordFile] = {}
        """Files that were read at the start, and may have the task states of 0.3.0."""
        self._is_ending = False
        self._is_changing_cluster = False
        self._has_resumed = asyncio.Event()
        self._may_work = asyncio.Event()
        self._is_open = {name: asyncio.Event() for name in machine.drivers}
        self._fingerprinted: Mapping[str, Fingerprint] = {}
        self._started_s = clock.monotonic_s()
        self._last_error = "waiting for a server"
        self._known = KnownServers(links, connect, machine, learns=learns_servers)
        self.links = links = self._known.links
        for link in links:
            link.may_leave = self._may_leave_cluster
        self._metadata = Metadata(machine.spec.meta, machine.store)
        servers = Servers(links, clock=clock, ids=ids, on_error=self._note_failure)
        self._servers = servers
        self._agent = NodeAgent(
            self._identity(), servers, self._start_work, Tally(), clock=clock, ids=ids
        )
        node = self._agent.identity
        view = View(links, node.number, lambda link: link.probe(node), clock, ids)
        servers.views[node.number] = self._view = view
        self._hold = ShutdownHold(servers, node, machine.spec, clock)
        self._agent.on_ttl = self._record_ttl
        self._agent.on_answer = self._hear
        self._agent.eligibility.on_change = self._known.keep_returns_closed
        self._has_other_secret = False
        self._agent.on_removed = self._say_removed
        self._agent.before_work = self._before_work
        self._agent.is_left_to_twin = self._is_left_to_twin
        self._strays = Strays(machine, self._running.__contains__)
        root, namespaces = machine.folders.root, machine.spec.service_namespaces
        self._collector = Collector(
            machine,
            self._agent,
            self.allocations,
            self._running,
            self._known,
            LentDisks(root, self._ask_needed_disks, clock),
            clock,
        )
        self._calls = Calls(self._agent, root, self._metadata, self._collector, clock)
        socket = partial(keep_socket, self._agent, view, self._calls.serve, clock, ids)
        self._agent.companions = [socket]
        self.catalog = Catalog(servers, node, machine.store, namespaces, clock=clock)
        self._renderer = Renderer(
            servers, node, self.catalog, self._agent.returned_s, clock, ids
        )
        twin = twin_check(lambda: self._agent.is_suspected_twin)
        self._conditions = Conditions(
            {DUPLICATE_AGENT: twin, **(checks or {})}, servers, node, clock=clock
        )

    async def run(self, told_to_stop: asyncio.Event) -> None:
        """Run the agent until told to stop; then stop all tasks and mark the node down.

        If tasks are kept, they run on instead and the node's status stays as it is, unless the
        machine is going down. The agent waits for servers that do not answer. If the servers refuse
        a node that they have not removed, their refusal is raised.
        """
        keeps_tasks = self._machine.keeps_tasks
        has_told_end = False
        try:
            async with self._group:
                serving = self._group.create_task(self._serve())
                await told_to_stop.wait()
                systemd.stopping()
                log.info("agent stopping", allocations=len(self._running))
                is_going_down = await asyncio.to_thread(self._machine.is_going_down)
                # If a copy of a machine left the cluster, the original would lose its services and
                # its work.
                is_copy = self._may_have_twin(has_sign=self._known.may_be_copied)
                is_leaving = self.is_leaving.is_set() and not is_copy
                if is_going_down or is_leaving:
                    log.info("the node goes down, so its tasks stop")
                    keeps_tasks = False
                    with suppress(TimeoutError):  # the agent may only just have started
                        async with asyncio.timeout(RESUME_S_MAX):
                            await self._has_resumed.wait()
                if (self._registered or self._running) and not keeps_tasks:
                    await self._announce_end(serving, is_leaving=is_leaving)
                if keeps_tasks:
                    await self._until_disk_answers()
                self._is_ending = True
                if is_going_down:
                    # Only after the drain: until then a server may still claim a stray.
                    self._strays.stop(self._group, keeps_exits=True)
                # Heartbeats go on meanwhile, so that nothing is replaced while it runs.
                if keeps_tasks:
                    for task in self._running.values():
                        task.cancel()
                else:
                    await self._interrupt_all()
                await self._until_ended([*self._running.values()])
                await self._until_disks_are_copied(keeps_tasks=keeps_tasks)
                serving.cancel()
                if self._is_disk_stalled():  # the group ends only when the disk is back
                    has_told_end = True
                    await self._tell_end(keeps_tasks=keeps_tasks)
        except ExceptionGroup as failures:
            raise _refusal_in(failures) from None
        if not has_told_end:
            await self._tell_end(keeps_tasks=keeps_tasks)
        with suppress(TimeoutError):
            async with asyncio.timeout(SAVE_S_MAX):
                await self._save_refused()
        if not (self._agent.is_removed or self._agent.is_suspected_twin):
            self._hold.log_waiting(one.record for one in self.allocations.values())

    async def _announce_end(
        self, serving: asyncio.Task[None], *, is_leaving: bool
    ) -> None:
        """Close the node before its tasks stop, and drain it if the flags or its disks ask for that.

        A node that leaves the cluster does so only to hand its disks over.
        """
        hold = self._hold
        running = (self.allocations[id_].record for id_ in self._running)
        hold.plan_handover(running, is_leaving=is_leaving)
        if hold.hands_over:
            await hold.drain()
            await hold.log_lost_disks([x.record for x in self.allocations.values()])
        elif is_leaving:
            return
        elif self._machine.spec.drain_deadline_s:
            await hold.drain()
        else:
            closing = self._group.create_task(hold.place())
            serving.add_done_callback(lambda _: closing.cancel())

    async def _until_disk_answers(self) -> None:
        """Wait until the disk takes a write, before the agent ends.

        While the disk hangs no other agent could start, so this one stays and keeps the tasks up.
        """
        say = partial(log.warning, "the agent ends when its disk answers")
        saying = self._clock.call_later(SAVE_S_MAX, say)
        with suppress(OSError):
            await WRITERS.run(self._machine.store.remove, _NO_FILE)
        saying.cancel()

    async def _until_disks_are_copied(self, *, keeps_tasks: bool) -> None:
        """Stay while other nodes copy disks from here: a deadline may end a drain before them.

        An agent that keeps its tasks is about to be back, and the copies go on then. After a
        handover, the agent has waited already.
        """
        if (
            keeps_tasks
            or self._hold.is_handing_over
            or not self._collector.is_lending()
        ):
            return
        log.info("the agent ends when its disks have been copied")
        systemd.extend_timeout(LENDING_S_MAX + AFTER_DRAIN_S)
        end_s = self._clock.monotonic_s() + LENDING_S_MAX
        while self._collector.is_lending() and self._clock.monotonic_s() < end_s:
            await self._clock.sleep(RETRY_S)

    async def _interrupt_all(self) -> None:
        """Begin to stop all allocations; system jobs go last, since they may serve the others."""
        wait_s = ending_wait_s_max(self._machine.spec.kill_timeout_s_max)
        stop_s = STOP_KILL_TIMEOUTS_MAX * wait_s
        systemd.extend_timeout(2 * stop_s + AFTER_DRAIN_S)
        first = []
        for id_, task in self._running.items():
            work = self.allocations[id_]
            if not ((job := work.record.assignment.job) and job.type == JobType.SYSTEM):
                work.interrupt()
                first.append(task)
        await self._until_ended(first, stop_s)
        for id_ in self._running:
            self.allocations[id_].interrupt()

    async def _until_ended(
        self, tasks: Sequence[asyncio.Task[None]], wait_s_max: float = math.inf
    ) -> None:
        """Wait for the asyncio tasks of allocations; cancel those whose driver does not answer.

        An allocation that waits only for a hung disk is not waited for: it would keep the node up
        although its work has stopped.
        """
        began_s = self._clock.monotonic_s()
        look_s = began_s + SILENT_DRIVER_S_MAX
        while self._clock.monotonic_s() < began_s + wait_s_max:
            stalled = {
                task
                for id_, task in self._running.items()
                if self.allocations[id_].waits_only_for_disk
            }
            awaited = [one for one in tasks if not (one.done() or one in stalled)]
            if not awaited:
                return
            await asyncio.wait(awaited, timeout=min(wait_s_max, RETRY_S))
            if self._clock.monotonic_s() >= look_s:
                look_s += SILENT_DRIVER_S_MAX
                self._leave_to_silent_drivers()

    def _leave_to_silent_drivers(self) -> None:
        silent = {name for name, one in self._fingerprints().items() if one.fault}
        silent |= {name for name, one in self._is_open.items() if not one.is_set()}
        for id_, task in self._running.items():
            used = {x.driver for x in self.allocations[id_].record.specs}
            if used & silent and task.cancel():
                log.warning("tasks left to a silent driver", allocation=id_)

    async def _tell_end(self, *, keeps_tasks: bool) -> None:
        agent = self._agent
        # A second agent of the node may go on, and must not find the node marked down.
        if self._registered is None or agent.is_removed or agent.is_suspected_twin:
            return
        try:
            async with asyncio.timeout(LEAVE_S_MAX):
                if keeps_tasks:
                    await self._agent.step_out()
                else:
                    if not self.is_leaving.is_set():
                        await self._hold.place()  # without it, all work would be lost
                    await self._agent.leave()
                    systemd.stopping(systemd.LEFT)
        except NodestateError, TimeoutError:
            log.warning("no server was told; the node is down when its TTL is over")
        await self.catalog.flush()  # a full disk may have room by now

    async def stop_tasks(self) -> bool:
        """Stop the tasks that an earlier agent has kept, and say whether all are gone.

        This is called instead of `run`, and asks no server.
        """
        drivers = self._machine.drivers
        async with self._group as group:
            for name, driver in drivers.items():
                await driver.open()
                self._is_open[name].set()
            self._resume()
            works = [self.allocations[id_] for id_ in self._running]
            # All at once, system jobs too. This command enables no driver and has no server,
            # so an allocation that went on for a moment would fail.
            for work in works:
                work.interrupt()
            watching = [group.create_task(one.watch()) for one in drivers.values()]
            await self._until_ended([*self._running.values()])
            await asyncio.gather(*map(self._strays.look, drivers.values()))
            self._strays.stop(group, keeps_exits=True)
            for task in watching:
                task.cancel()
        used = {one.driver for work in works for one in work.record.specs}
        return all([await x.is_idle() for name, x in drivers.items() if name in used])

    async def _serve(self) -> None:
        has_joined = await self._known.load()
        self._agent.eligibility.returns_closed = self._known.returns_closed
        async with asyncio.TaskGroup() as group:
            opening = [group.create_task(self._open(x, group)) for x in self._is_open]
            await asyncio.wait(opening, timeout=DRIVERS_S_MAX)
            has_joined |= self._take_stock()
            group.create_task(self._give_head_start())
            group.create_task(self._watch_fingerprints())
            group.create_task(self._clean())
            group.create_task(self._keep_saving())
            group.create_task(self._known.run())
            await self._view.begin_at_names(HttpLink.split)
            group.create_task(self._view.follow_names(HttpLink.split))
            group.create_task(self._view.run())
            self._view.is_doubted.set()  # there is no socket yet to show a hung server
            group.create_task(self.catalog.run())
            group.create_task(self._hold.keep_released())
            systemd.ready(self.status)
            await self._agent.join(has_joined_before=has_joined)
            if not self._agent.is_removed:
                self._note_registered()
            group.create_task(self._agent.run())
            group.create_task(self._keep_up())
            group.create_task(self._conditions.run())

    def _take_stock(self) -> bool:
        """Resume the allocations that earlier agents have left, and say whether there were any.

        This blocks the event loop on purpose: until its records are read, the agent has no task to
        look after and must not join.
        """
        self._agent.identity = self._identity()
        self._resume()
        self._has_resumed.set()
        self._agent.identity = self._identity()  # now with the records' disk bookings
        with suppress(OSError):  # a data directory of 0.3.0 has no list of servers
            return bool(self.allocations or self._machine.folders.ids())
        return False

    async def _open(self, name: str, group: asyncio.TaskGroup) -> None:
        driver = self._machine.drivers[name]
        await driver.open()
        group.create_task(driver.watch())
        await self._strays.look(driver)
        group.create_task(self._stop_strays(driver, group))
        self._is_open[name].set()

    def status(self) -> str:
        agent, error = self._agent, self._last_error
        if agent.is_removed and self._has_other_secret:
            return f"{systemd.REMOVED}: {_OTHER_SECRET}"
        if agent.is_removed:
            return f"{systemd.REMOVED}: this node needs a new join token"
        if self._registered is None and not agent.has_read:
            return f"{systemd.NOT_JOINED}: {error}"
        if agent.overdue_s > 0:
            return f"{systemd.NO_CONTACT}: {error}"
        is_early = self._clock.monotonic_s() < self._started_s + SILENT_DRIVER_S_MAX
        if is_early and not all(one.is_set() for one in self._is_open.values()):
            return systemd.STARTING
        lacks = (one.fault or one.warning for one in self._fingerprints().values())
        faults = "".join(f"; {one}" for one in lacks if one)
        if self._is_disk_stalled():
            faults += "; the data directory does not answer"
        return f"{systemd.JOINED}: {agent.identity.name} ({agent.node_id}){faults}"

    def _is_disk_stalled(self) -> bool:
        return any(self.allocations[id_].recorder.is_stalled for id_ in self._running)

    def _fingerprints(self) -> dict[str, Fingerprint]:
        drivers = self._machine.drivers.items()
        return {name: found for name, one in drivers if (found := one.fingerprint())}

    def _identity(self) -> Identity:
        node_id = self._machine.node_id
        self._fingerprinted = enabled = self._fingerprints()
        booked_mb = {
            id_: resources.shared.disk_mb
            for id_, one in self.allocations.copy().items()  # this may run on a thread
            if not one.is_over and (resources := one.assignment.allocated_resources)
        }
        node = {
            "ID": node_id,
            **self._machine.read_facts(enabled, booked_mb),
            "Meta": self._metadata.current.meta,
        }
        node["Attributes"] = {**node["Attributes"], CHECKS_ATTRIBUTE: self._check_names}
        return Identity(
            number=int(node_id[:8], 16),  # spreads machines over the servers
            node_id=node_id,
            secret_id=self._machine.secret_id,
            name=node["Name"],
            node=node,
        )

    def _note_failure(self, error: NodestateError) -> None:
        is_other = isinstance(error, OtherClusterError)
        self._last_error = f"{error}: {_OTHER_CLUSTER}" if is_other else str(error)
        log.warning("request failed", server=error.address, error=self._last_error)

    async def _may_leave_cluster(self) -> bool:
        """Say whether the node may join another cluster.

        It may if it has no work to lose, and no server of its own cluster is left. In that case,
        note which allocations' directories must stay.
        """
        if self._running or self._is_ending or not self._strays.are_none:
            return False
        if not await self._known.are_all_replaced(self._agent.identity):
            return False
        ids = set(self.allocations)
        with suppress(OSError):
            ids.update(await READERS.run(self._machine.folders.ids))
        self._known.left_behind_ids = frozenset(ids)
        # A cluster that refuses the node is asked again and again. Ending the back-offs each
        # time would send those requests without a pause.
        if not self._is_changing_cluster:
            self._is_changing_cluster = True
            log.warning(
                "node has no work, and asks to join the cluster that replaced its own"
            )
            self._servers.end_backoffs()
        return True

    def _hear(self, written: NodeWritten) -> None:
        self._is_changing_cluster = False
        self._known.hear(written)
        if written.has_shutdown_hold:
            self._hold.is_seen.set()

    def _record_ttl(self) -> None:
        for work in (self.allocations[id_] for id_ in self._running):
            work.recorder.put(inputs.heard(work.record, self._agent.ttl_end_s))

    def _note_registered(self) -> None:
        self._registered = node = self._agent.identity
        log.info("node registered", node_id=node.node_id, name=node.name)

    def _say_removed(self, refusal: ResponseError) -> None:
        self._has_other_secret = refusal.text == JOINING_NODE_EXISTS
        if self._has_other_secret:
            log.error(_OTHER_SECRET, server=refusal.address, hint=_RESTORE_IDENTITY)
        elif self._agent.is_removed:
            log.warning("join token refused", reason=refusal.text)
        else:
            log.error(
                "the servers have removed this node; it stops its tasks, "
                "and needs a new join token",
                server=refusal.address,
                reason=refusal.text,
                # A server does not tell a stranger whether a node exists.
                hint=f"if the node is still listed, {_OTHER_SECRET}",
            )

    async def _before_work(self) -> None:
        if self._agent.was_gone:
            log.info("node has joined again")
            if self._running:
                await asyncio.wait(self._running.values(), timeout=LOST_WORK_S_MAX)
        await self._conditions.before_work()

    # Allocations

    def _resume(self) -> None:
        """Resume the allocations that earlier agents recorded, without waiting for a server."""
        self._collector.handovers.load()
        for id_ in recorded_ids(self._machine):
            file = RecordFile(self._machine, id_)
            if record := file.load(now_on(self._clock)):
                self._agent.bound_pool = record.node_pool
                record = record if record.is_over else inputs.resumed(record)
                self._left[id_] = Recorder(record, file, self._clock)
            else:
                self._without_record[id_] = file
        self._agent.resume([one.record.assignment for one in self._left.values()])

    def _is_left_to_twin(self, assignment: Assignment) -> bool:
        """Say whether the allocation's ports may be on another machine with this node's id."""
        addresses = addresses_of(assignment).values()
        is_own = assignment.id in self._left or self._strays.include(assignment.id)
        if is_own or all(map(self._machine.has_address, addresses)):
            return False
        return self._may_have_twin(has_sign=assignment.client_status == RUNNING)

    def _may_have_twin(self, *, has_sign: bool) -> bool:
        """Say whether a second agent may be running with this node's id.

        The leader's suspicion always counts. The caller's own evidence, `has_sign`, counts only in
        the agent's first `TWIN_S_MAX`, while the leader may not have noticed yet.
        """
        is_early = self._clock.monotonic_s() < self._started_s + TWIN_S_MAX
        return self._agent.is_suspected_twin or (is_early and has_sign)

    def _start_work(
        self, assignment: Assignment, on_change: Callable[[], None]
    ) -> HostAllocation:
        id_, agent, clock = assignment.id, self._agent, self._clock
        left = self._left.pop(id_, None)
        # A restore may bring back an allocation that the servers had forgotten.
        if (work := self.allocations.get(id_)) is None:
            node = agent.identity.node
            site = Site(
                self._machine,
                {**node, "NodePool": agent.bound_pool or node["NodePool"]},
                clock,
                self._renderer,
                lambda: agent.ttl_end_s,
                self.catalog.note_own,
                self.catalog.are_alone,
            )
            recorder = left or self._new_recorder(assignment, site.node["NodePool"])
            work = HostAllocation(assignment, recorder, site, on_change)
            if left or not work.is_over:
                self.allocations[id_] = work
            if not (work.is_over or self._is_ending):
                self._running[id_] = self._group.create_task(self._run_work(work))
        if left is None:
            work.see(assignment, clock.now_ns())
        return work

    def _new_recorder(self, assignment: Assignment, node_pool: str) -> Recorder:
        file = self._without_record.pop(assignment.id, None)
        # A silent driver may hide the runs of an allocation that has been here.
        may_have_runs = file is not None and not self._strays.are_known
        may_have_runs |= self._strays.include(assignment.id)
        file = file or RecordFile(self._machine, assignment.id)
        now = now_on(self._clock)
        record = inputs.received(assignment, node_pool, now)
        status = assignment.client_status
        # The runs of a lost allocation may have ended, which only this machine knows.
        is_untold = status == LOST and may_have_runs and bool(record.tasks)
        if (status in CLIENT_TERMINAL and not is_untold) or assignment.fault:
            record = replace(record, is_over=True)
        elif old := file.with_old_states(assignment, node_pool, now):
            record = inputs.resumed(old)
        elif assignment.task_states or may_have_runs or not self._strays.are_known:
            record = inputs.resumed(record)
        return Recorder(record, file, self._clock)

    async def _run_work(self, work: HostAllocation) -> None:
        id_ = work.assignment.id
        structlog.contextvars.bind_contextvars(**work.assignment.job_in_logs)
        for name in self._is_open.keys() & {x.driver for x in work.record.specs}:
            await self._is_open[name].wait()
        await self._strays.until_stopped(id_)
        await work.run(partial(self._until_its_turn, work))
        self._strays.forget(id_)
        del self._running[id_]

    async def _until_its_turn(self, work: HostAllocation) -> None:
        await self._may_work.wait()
        # Not `has_begun`, which is also true of an allocation that a restore has brought back.
        if not work.record.has_run_here:
            # A first start needs a server's answer anyway. Before that answer, the record of an
            # allocation that is in the way may be missing, or may lack the stop.
            await self._agent.has_answer.wait()
        if not work.record.has_run_here:
            await self._until_room(work)
        try:
            if work.record.is_sticky:
                await self._take_sticky_disk(work)
            if work.record.migrates and not work.record.has_begun:
                await self._copy_disk(work)
        except HandedOverError as error:
            if not is_ending(work.record):
                note(work.recorder, f"{NOT_COPIED}{error}", fails=True)

    async def _until_room(self, work: HostAllocation) -> None:
        """Wait for stopping allocations that are in this allocation's way, then free disk space.

        Strays (runs that no allocation owns) are waited for too.
        """
        own, folders = work.record.assignment, self._machine.folders
        replaced = Lineage(self.allocations, self._agent.machines).predecessors(own.id)
        for id_ in replaced:
            # A predecessor whose record is damaged may still have the disk.
            if id_ in self.allocations or not await READERS.run(folders.is_empty, id_):
                work.recorder.put(inputs.linked(work.record, id_))
                break
        stopping = [
            (other, task)
            for id_, task in self._running.items()
            if (other := self.allocations[id_]).is_stopping
        ]
        while earlier := [
            task
            for other, task in stopping
            if not task.done()
            and _is_in_the_way(other.record, work.record.assignment, replaced)
            and _may_wait_for(work, other)
        ]:
            await asyncio.wait(earlier, timeout=RETRY_S)  # `alloc start` may come
        await self._strays.until_stopped()
        disk = own.group.ephemeral_disk if own.group else None
        await self._collector.make_room(disk.size_mb if disk else 0)
        await self._collector.until_removed(own.id)

    async def _take_sticky_disk(self, work: HostAllocation) -> None:
        """Move the sticky disk into the allocation, once the disk's previous user has ended.

        Parts of the disk that the allocation already has are left as they are.
        """
        own = work.record.assignment
        while True:
            if work.record.has_run_here or work.record.dropped_s is not None:
                return
            lineage = Lineage(self.allocations, self._agent.machines)
            sources = lineage.disk_sources(own.id)
            writers = [
                self._running[id_]
                for id_ in sources[len(lineage.predecessors(own.id)) :]
                if id_ in self._running and self._must_outwait(work, id_)
            ]
            if not writers:
                break
            await asyncio.wait(writers, timeout=RETRY_S)
        await self._collector.until_removed(own.id)
        # An allocation that has lost its record may be back on the copy that it has handed over.
        taker = self._collector.handovers.taker_of(own.id)
        is_old = taker and not await READERS.run(self._machine.folders.is_empty, own.id)
        latest_id = own.id if is_old else lineage.latest([*sources, own.id])
        for id_ in await self._collector.usable(sources, latest_id):
            if id_ not in self._running or self.allocations[id_].is_over:
                await self._machine.folders.inherit(own.id, id_, own.task_names)

    async def _copy_disk(self, work: HostAllocation) -> None:
        """Copy the predecessor's disk from its node, unless the allocation has a disk by now."""
        own, folders = work.record.assignment, self._machine.folders
        if work.is_stopping or is_ending(work.record) or not own.previous_allocation:
            return

        async def take_over(holder_id: str) -> None:
            # The disk moves folder by folder. After a crash, only the saved link leads the next
            # agent to the rest.
            recorder = work.recorder
            recorder.put(inputs.linked(work.record, holder_id))
            await recorder.until_saved(unless=bool)
            if recorder.fault:
                raise OSError(recorder.fault)
            await self._until_room(work)
            await self._take_sticky_disk(work)
            if await READERS.run(folders.is_empty, own.id):
                raise OSError(f"the disk of allocation {holder_id[:8]} was not moved")

        def copy_here(taker_id: str) -> str:
            lineage = Lineage(self.allocations, self._agent.machines)
            return lineage.copy_for(own.id, taker_id)

        if await READERS.run(folders.is_empty, own.id):
            servers, clock = self._servers.apart(), self._clock
            pages = Pages(servers, self._agent.identity, own.id, clock, copy_here)
            directory = folders.root / own.id
            await fetch_disk(work.recorder, directory, pages, take_over, clock)

    async def _ask_needed_disks(self) -> Sequence[str]:
        node = self._agent.identity
        return await self._servers.apart().ask(
            node.number, lambda link: link.needed_disks(node)
        )

    def _must_outwait(self, work: HostAllocation, writer_id: str) -> bool:
        writer = self.allocations[writer_id]
        if work.is_stopping:
            # Two allocations with poststop tasks would wait for each other.
            return writer.record.dropped_s is not None
        # The last agent may have ended before it could record the writer's stop.
        is_unsure = writer.record.has_begun and not self._agent.has_answer.is_set()
        return writer.is_stopping or is_unsure

    # Upkeep

    async def _give_head_start(self) -> None:
        head_start = self._clock.call_later(HEAD_START_S, self._may_work.set)
        try:
            await self._agent.has_answer.wait()
        finally:
            head_start.cancel()
        self._may_work.set()

    async def _stop_strays(self, driver: Driver, group: asyncio.TaskGroup) -> None:
        """Stop a driver's strays (runs that no allocation owns) periodically, until the agent ends.

        Nothing is stopped before a server has answered: the servers may want a task whose record is
        lost.
        """
        has_answer = self._agent.has_answer
        # Only a node that is known to have no run may join another cluster.
        while self._strays.is_silent(driver) and not has_answer.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(CLEAN_EVERY_S):
                    await has_answer.wait()
            await self._strays.look(driver)
        await has_answer.wait()
        keeps_exits = False
        while not self._is_ending:
            # A removed node has got a refusal, and has no list of its work until it is ready again.
            agent = self._agent
            keeps_exits = agent.is_removed or (keeps_exits and not agent.is_ready)
            self._strays.stop(group, keeps_exits=keeps_exits)
            has_exits = keeps_exits and not self._strays.are_none
            is_due_soon = has_exits or self._strays.is_silent(driver)
            await self._clock.sleep(CLEAN_EVERY_S if is_due_soon else STRAYS_EVERY_S)
            await self._strays.look(driver)

    async def _watch_fingerprints(self) -> None:
        while True:
            await self._clock.sleep(RETRY_S)
            if self._fingerprints() != self._fingerprinted:
                self._metadata.changed.set()

    async def _clean(self) -> None:
        while True:
            try:
                await self._collector.make_room()
                await self._collector.collect()
            except OSError as error:
                log.warning("data directory not read", error=str(error))
            await self._clock.sleep(CLEAN_EVERY_S)

    async def _keep_saving(self) -> None:
        while True:
            await self._clock.sleep(RETRY_S)
            await self._save_refused()

    async def _save_refused(self) -> None:
        """Retry the failed saves of allocations that no longer run.

        Otherwise a next agent that reaches no server could start a task that has ended.
        """
        for id_, work in list(self.allocations.items()):
            task = self._running.get(id_)
            if work.recorder.fault and (task is None or task.done()):
                await work.recorder.save()

    async def _keep_up(self) -> None:
        addresses = Addresses(self._machine.has_address)
        while True:
            await self._metadata.wait_for_change(UPKEEP_EVERY_S)
            if not self._agent.is_ready:
                continue
            try:
                self._agent.identity = await READERS.run(self._identity)
                node = self._agent.identity.node
                node["Attributes"] |= addresses.follow(self.allocations.values(), node)
                is_changed = self._agent.identity != self._registered
                if is_changed and await self._agent.update():
                    self._note_registered()
            except (NodestateError, OSError) as error:
                log.warning("node not updated", error=str(error) or "out of time")


def _may_wait_for(work: HostAllocation, other: HostAllocation) -> bool:
    """Say whether `work` may wait for the stopping `other`, without being waited for in turn.

    If both are stopping and have poststop tasks to run, the one that the servers forgot goes first.
    """
    if not (work.is_stopping and work.record.has_begun):
        return True
    return work.record.dropped_s is None and other.record.dropped_s is not None


def _is_in_the_way(
    stopping: AllocationRecord, new: Assignment, replaced: Sequence[str]
) -> bool:
    """Say whether `new` must wait for the end of an allocation that is stopping on the same node.

    `replaced` has the ids of the predecessors of `new`. Call this once the wait in `new.waits_for`
    is over.
    """
    old = stopping.assignment
    if exclusive_parts(old) & exclusive_parts(new):
        return True
    wait = new.waits_for
    is_exclusive = old.is_exclusive or new.is_exclusive
    # A restore may also bring back a volume's earlier user that has another name.
    is_forgotten = stopping.dropped_s is not None
    if is_forgotten and is_exclusive and _volumes_of(old) & _volumes_of(new):
        return True
    if wait is None or wait.alloc_id != old.id:
        # The servers may have forgotten `old`, with its purged job or node.
        is_same = (old.namespace, old.name) == (new.namespace, new.name)
        return old.id in replaced or (is_same and is_exclusive)
    # The servers limit the wait of exclusive work only because a lost allocation may never report
    # its end. This agent will see that end, so only `alloc start` (a limit of 0) frees the work.
    return wait.limit != 0 and is_exclusive


def _volumes_of(assignment: Assignment) -> set[str]:
    volumes = assignment.group.volumes if assignment.group else None
    return {one.source for one in (volumes or {}).values()}


def _refusal_in(failures: ExceptionGroup[Exception]) -> Exception:
    """Return the group's first error if all are `NodestateError`; otherwise return the whole group.

    The former are refusals by the servers. Any other exception is a defect.
    """
    _, defects = failures.split(NodestateError)
    first: Exception = failures
    while defects is None and isinstance(first, ExceptionGroup):
        first = first.exceptions[0]
    return first
