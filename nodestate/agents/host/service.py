"""The agent of this machine: its start, its periodic upkeep and its shutdown."""

import asyncio
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import structlog

from nodestate.agents.agent import NodeAgent, Tally
from nodestate.agents.assignments import Assignment
from nodestate.agents.host.allocation import HostAllocation
from nodestate.agents.host.calls import Calls
from nodestate.agents.host.directory import DataDirectory, remove_tree
from nodestate.agents.host.drivers.docker.driver import Docker
from nodestate.agents.host.drivers.interface import Driver
from nodestate.agents.host.drivers.kept_process import KeptProcesses, clear
from nodestate.agents.host.drivers.process import kill_leftovers
from nodestate.agents.host.facts import RAW_EXEC, Facts, HostSpec
from nodestate.agents.host.health.conditions import Conditions
from nodestate.agents.host.health.node_checks import NodeCheck
from nodestate.agents.host.ledger import kept_assignments
from nodestate.agents.host.metadata import Metadata
from nodestate.agents.host.templates.rendering import Renderer
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink, Link
from nodestate.agents.servers import Servers
from nodestate.clock import Clock, IdSource
from nodestate.errors import NodestateError, is_temporary
from nodestate.jobspec.docker_config import DOCKER
from nodestate.model.node import NodeStatus
from nodestate.portable import allow_open_files

UPKEEP_EVERY_S: Final = 15.0
SILENCE_CHECK_EVERY_S: Final = 1.0
LOCK_POLL_S: Final = 0.1
LEAVE_S_MAX: Final = 5.0
HEAD_START_S: Final = 2.0
"""Longest wait for the servers before kept work goes on: it may have been replaced."""
FINISHED_KEPT_MAX: Final = 50
"""Finished allocations whose directories, and so their logs, are kept."""
OPEN_FILES: Final = 65_536
"""The limit that tasks inherit, if the hard limit allows it; as in Nomad's systemd unit."""

_ALLOCATION_ID: Final = re.compile(r"[0-9a-f-]{36}")

log = structlog.get_logger()


class HostAgent:
    """The local machine as a node."""

    def __init__(
        self,
        links: Sequence[HttpLink],
        spec: HostSpec,
        directory: DataDirectory,
        *,
        clock: Clock,
        ids: IdSource,
        checks: Mapping[str, NodeCheck] | None = None,
    ) -> None:
        self._directory = directory
        self._clock = clock
        self._facts = Facts(spec, directory.path)
        self._drivers: dict[str, Driver] = {RAW_EXEC: KeptProcesses(directory)}
        self._docker = spec.docker and Docker(
            spec.docker, directory, self._may_run, clock
        )
        if self._docker:
            self._drivers[DOCKER] = self._docker
        self._registered: Identity | None = None
        self._group = asyncio.TaskGroup()
        self._running: dict[HostAllocation, asyncio.Task[None]] = {}
        self._is_ending = False
        self._may_work = asyncio.Event()
        self._links = links
        self._metadata = Metadata(spec.meta, directory.path)
        servers = Servers[Link](
            links,
            clock=clock,
            ids=ids,
            on_error=lambda error: log.warning("request failed", error=str(error)),
        )
        self._agent = NodeAgent(
            self._identity(), servers, self._start_work, Tally(), clock=clock, ids=ids
        )
        self._calls = Calls(
            self._agent, directory, self._metadata, clock=clock, ids=ids
        )
        self._renderer = Renderer(links, self._agent.identity, clock=clock, ids=ids)
        self._conditions = Conditions(
            checks or {}, links, self._agent.identity, clock=clock, ids=ids
        )

    async def run(self, told_to_stop: asyncio.Event) -> None:
        """Be the node until told to stop; then stop all tasks and mark the node down.

        If tasks are kept, they run on instead, and the node stays as it is.
        Servers are waited for. If they refuse the node, that is raised.
        """
        allow_open_files(OPEN_FILES)
        keeps_tasks = self._directory.keeps_tasks
        try:
            async with self._group:
                serving = self._group.create_task(self._serve())
                await told_to_stop.wait()
                log.info("agent stopping", allocations=len(self._running))
                self._is_ending = True
                for work, task in self._running.items():
                    if keeps_tasks:
                        task.cancel()
                    else:
                        work.interrupt()
                # Heartbeats go on meanwhile, so that nothing is replaced while it runs.
                await asyncio.gather(*self._running.values(), return_exceptions=True)
                serving.cancel()
        except* NodestateError as refusal:
            first: BaseException = refusal
            while isinstance(first, BaseExceptionGroup):
                first = first.exceptions[0]
            raise first from None
        if self._registered is None:
            return
        try:
            async with asyncio.timeout(LEAVE_S_MAX):
                await (self._agent.step_out() if keeps_tasks else self._agent.leave())
        except (NodestateError, TimeoutError):
            log.warning("no server was told; the node is down when its TTL is over")

    async def _serve(self) -> None:
        if not self._directory.lock_tasks():
            log.info("waiting for the tasks of an earlier agent to stop")
            while not self._directory.lock_tasks():
                await self._clock.sleep(LOCK_POLL_S)
        await asyncio.to_thread(kill_leftovers, self._directory)
        if self._docker:
            await self._docker.check()
            self._agent.identity = self._identity()
        kept = kept_assignments(self._directory)
        self._agent.bound_pool = kept[0].node_pool if kept else ""
        self._agent.resume([one.assignment for one in kept])
        async with asyncio.TaskGroup() as group:
            group.create_task(self._look_after_work())
            group.create_task(self._clear_unclaimed())
            if self._docker:
                group.create_task(self._docker.watch())
            group.create_task(self._let_work_begin(HEAD_START_S if kept else 0))
            while self._registered is None:
                try:
                    await self._register(NodeStatus.INITIALIZING)
                except NodestateError as error:
                    if not is_temporary(error):
                        raise
            group.create_task(self._agent.run())
            group.create_task(self._calls.run(self._links))
            group.create_task(self._keep_up())
            group.create_task(self._conditions.run())

    async def _let_work_begin(self, wait_s: float) -> None:
        until_s = self._clock.monotonic_s() + wait_s
        while not self._agent.has_read and self._clock.monotonic_s() < until_s:
            await self._clock.sleep(LOCK_POLL_S)
        self._may_work.set()

    async def _clear_unclaimed(self) -> None:
        """Stop what was kept without a usable assignment, unless the servers want it."""

        def is_claimed(id_: str) -> bool:
            return any(one.assignment.id == id_ for one in self._running)

        for id_ in self._directory.kept_ids():
            while not (is_claimed(id_) or self._agent.has_read):
                await self._clock.sleep(LOCK_POLL_S)
            if not (is_claimed(id_) or self._is_ending):
                if self._docker:
                    await self._docker.release(id_)
                await clear(self._directory, id_)

    def _may_run(self, allocation_id: str) -> bool:
        """Say whether an allocation runs, or was kept and may yet be taken up."""
        return allocation_id in self._directory.kept_ids() or any(
            one.assignment.id == allocation_id for one in self._running
        )

    def _identity(self) -> Identity:
        node_id = self._directory.node_id
        node = {
            "ID": node_id,
            **self._facts.read(self._docker.version if self._docker else ""),
            "Meta": self._metadata.current.meta,
        }
        return Identity(
            number=int(node_id[:8], 16),  # spreads machines over the servers
            node_id=node_id,
            secret_id=self._directory.secret_id,
            name=node["Name"],
            node=node,
        )

    async def _register(self, status: NodeStatus) -> None:
        await self._agent.register(status)
        self._registered = node = self._agent.identity
        log.info("node registered", node_id=node.node_id, name=node.name)

    def _start_work(
        self, assignment: Assignment, on_change: Callable[[], None]
    ) -> HostAllocation:
        node = self._agent.identity.node
        if self._agent.bound_pool:
            node = {**node, "NodePool": self._agent.bound_pool}
        work = HostAllocation(
            assignment,
            on_change,
            node,
            self._directory,
            self._clock,
            self._drivers,
            self._renderer,
        )
        if not (work.is_over or self._is_ending):
            self._running[work] = self._group.create_task(
                self._run_work(work, dict(self._running))
            )
        return work

    async def _run_work(
        self, work: HostAllocation, earlier: dict[HostAllocation, asyncio.Task[None]]
    ) -> None:
        await asyncio.gather(
            *(task for one, task in earlier.items() if work.comes_after(one))
        )
        earlier.clear()
        await self._may_work.wait()
        await work.run()
        del self._running[work]

    async def _keep_up(self) -> None:
        while True:
            await self._metadata.wait_for_change(UPKEEP_EVERY_S)
            if not self._agent.has_read:
                continue
            try:
                await self._remove_old_directories()
                self._agent.identity = await asyncio.to_thread(self._identity)
                if self._agent.identity != self._registered:
                    await self._register(NodeStatus.READY)
            except (NodestateError, OSError) as error:
                log.warning("node not updated", error=str(error))

    async def _remove_old_directories(self) -> None:
        # Listed before the first await: what is started meanwhile is not in `kept`.
        paths = list(self._directory.allocations.iterdir())
        known = {
            path.name: one
            for path in paths
            if (one := self._agent.machines.get(path.name))
        }
        finished = [
            id_ for id_, one in known.items() if one.is_over and not one.is_unreported
        ]
        finished.sort(key=lambda id_: known[id_].assignment.modify_time)
        kept = known.keys() - set(finished[:-FINISHED_KEPT_MAX])
        kept |= {one.assignment.id for one in self._running}
        for path in paths:
            if path.name not in kept and _ALLOCATION_ID.fullmatch(path.name):
                try:
                    await asyncio.to_thread(remove_tree, path)
                except OSError as error:
                    log.warning(
                        "directory not removed", path=str(path), error=str(error)
                    )

    async def _look_after_work(self) -> None:
        """Follow `stop_after_client_disconnect`, and try refused writes again."""
        while True:
            await self._clock.sleep(SILENCE_CHECK_EVERY_S)
            for work in self._running:
                work.save_again()
                group = work.assignment.group
                after_ns = group.on_disconnect.stop_on_client_after if group else None
                if after_ns and self._agent.overdue_s > after_ns / 1e9:
                    work.fail("No server was reached for stop_after_client_disconnect")
