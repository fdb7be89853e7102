"""Answers `/v1/client/…` for simulated nodes from the state, since they have no connection.

A simulated task uses a share of the resources that it has reserved. The share is derived from the
allocation's id and the task's name, and drifts slowly. The task's checks pass while it runs.
"""

import math
import re
from collections.abc import AsyncGenerator
from typing import Any, Final
from zlib import crc32

from nodestate.clock import Clock
from nodestate.errors import RpcError
from nodestate.fsm.state import State
from nodestate.jobspec.blocks import JobBlocks
from nodestate.model.allocation import RUNNING, Allocation
from nodestate.model.job import SIMULATED_FAILURE
from nodestate.model.node import NodeKey, NodeResources
from nodestate.model.text import NANOSECONDS
from nodestate.wire.agent_proxy import (
    HEARTBEAT_S,
    AllocationStats,
    CheckResult,
    CoreStats,
    CpuStats,
    DiskStats,
    Frame,
    HostMemory,
    HostStats,
    MemoryStats,
    ResourceUsage,
    frame_payload,
)

LOG: Final = (
    b"This node is simulated: its tasks are not processes, and write no logs.\n"
)
REFUSAL: Final = "the node is simulated: it has no processes and no files"
CHECK_OUTPUT: Final = "the node is simulated: nothing was probed"
DRIFT_S: Final = 20.0


class SimulatedAgents:
    """Makes up agents' answers for nodes of `simulate-agents`; implements `AgentCalls`."""

    def __init__(self, state: State, clock: Clock) -> None:
        self._state = state
        self._clock = clock

    async def call(
        self, key: NodeKey, method: str, body: dict[str, Any]
    ) -> dict[str, Any]:
        match method:
            case "ClientStats.Stats":
                return {"HostStats": self._host_stats(key)}
            case "Allocations.Stats":
                found = self._state.allocations.get(body["AllocID"])
                tasks = {} if found is None else self._usage(found)
                now_ns = self._clock.now_ns()
                return {"Stats": AllocationStats.of(tasks, body["Task"], now_ns)}
            case "Allocations.Checks":
                found = self._state.allocations.get(body["AllocID"])
                return {"Results": {} if found is None else self._checks(found)}
            case _:
                raise RpcError(REFUSAL, 404)

    def call_for_list(
        self, _key: NodeKey, _method: str, _body: dict[str, Any], _list_key: str, /
    ) -> AsyncGenerator[list[Any]]:
        raise RpcError(REFUSAL, 404)

    async def open(self, _key: NodeKey, method: str, body: dict[str, Any], /) -> _Log:
        if method != "FileSystem.Logs":
            raise RpcError(REFUSAL, 404)
        failure = self._failure(body["AllocID"], body["Task"])
        text = failure if failure and body["LogType"] == "stderr" else LOG
        return _Log(
            self._clock, text, follows=body["Follow"], is_plain=body["PlainText"]
        )

    def _failure(self, allocation_id: str, task_name: str) -> bytes:
        """Return the stderr of a task whose meta tells it to fail; empty for any other task."""
        allocation = self._state.allocations.get(allocation_id)
        job = allocation and self._state.job_of(allocation)
        group = allocation and job and job.group(allocation.task_group)
        for task in group.tasks if group else ():
            if task.name == task_name and task.meta and SIMULATED_FAILURE in task.meta:
                return f"{task.meta[SIMULATED_FAILURE]}\n".encode()
        return b""

    def _checks(self, allocation: Allocation) -> dict[str, CheckResult]:
        job = self._state.job_of(allocation)
        group = job and job.group(allocation.task_group)
        if not (job and group and allocation.client_status == RUNNING):
            return {}
        blocks = JobBlocks(job)
        checks = [
            (service, check)
            for task in (None, *group.tasks)
            for service in blocks.of(group, task).services
            for check in service.checks or ()
            if service.provider == "nomad"
        ]
        results = (
            CheckResult(
                id=f"{allocation.id}-{number}",
                check=check.name,
                group=allocation.name,
                task=service.task_name,
                service=service.name,
                mode="readiness" if check.on_update == "ignore" else "healthiness",
                status="success",
                output=CHECK_OUTPUT,
                timestamp=self._clock.now_ns() // NANOSECONDS,
            )
            for number, (service, check) in enumerate(checks)
        )
        return {one.id: one for one in results}

    def _usage(self, allocation: Allocation) -> dict[str, ResourceUsage]:
        node = self._state.nodes[allocation.node_key]
        core_mhz = _capacity(node.node_resources)[0] / _core_count(node.attributes)
        now_s, usage = self._clock.now_ns() / NANOSECONDS, {}
        for name, state in (allocation.task_states or {}).items():
            reserved = allocation.allocated_resources.tasks.get(name)
            if reserved and state.state == allocation.client_status == RUNNING:
                seed = f"{allocation.id} {name}"
                share = _share(seed)
                drift = math.sin(now_s / DRIFT_S + crc32(seed.encode()))
                mhz = reserved.cpu.cpu_shares * (share + drift / 8)
                rss = int((reserved.memory.memory_mb << 20) * (share + drift / 50))
                percent = 100 * mhz / core_mhz
                usage[name] = ResourceUsage(
                    memory_stats=MemoryStats(rss=rss),
                    cpu_stats=CpuStats(
                        user_mode=percent, percent=percent, total_ticks=mhz
                    ),
                )
        return usage

    def _host_stats(self, key: NodeKey) -> HostStats:
        node, now_ns = self._state.nodes[key], self._clock.now_ns()
        allocations = [*self._state.allocations_on(key)]
        used = ResourceUsage.total(
            usage for one in allocations for usage in self._usage(one).values()
        )
        written = sum(
            int((one.allocated_resources.shared.disk_mb << 20) * _share(one.id))
            for one in allocations
            if one.client_status == RUNNING
        )
        mhz, memory, disk = _capacity(node.node_resources)
        ticks, core_count = used.cpu_stats.total_ticks, _core_count(node.attributes)
        percent, free = 100 * ticks / mhz, max(memory - used.memory_stats.rss, 0)
        volume = DiskStats(
            device="simulated",
            mountpoint="/",
            size=disk,
            used=min(written, disk),
            available=max(disk - written, 0),
            used_percent=100 * min(written / (disk or 1), 1),
        )
        return HostStats(
            memory=HostMemory(
                total=memory, used=memory - free, available=free, free=free
            ),
            cpu=[
                CoreStats(
                    cpu=f"cpu{number}",
                    user=percent,
                    idle=100 - percent,
                    total_percent=percent,
                    total_ticks=ticks / core_count,
                )
                for number in range(core_count)
            ],
            disk_stats=[volume],
            alloc_dir_stats=volume,
            uptime=max(now_ns // NANOSECONDS - node.status_updated_at, 0),
            timestamp=now_ns,
            cpu_ticks_consumed=ticks,
        )


def _share(seed: str) -> float:
    return 0.25 + crc32(seed.encode()) % 50 / 100


def _capacity(resources: NodeResources | None) -> tuple[int, int, int]:
    """Return a node's CPU in MHz, and its memory and disk in bytes."""
    has = resources or NodeResources()
    return (
        max(has.cpu.cpu_shares, 1),
        has.memory.memory_mb << 20,
        has.disk.disk_mb << 20,
    )


def _core_count(attributes: dict[str, str] | None) -> int:
    text = (attributes or {}).get("cpu.numcores", "")
    return int(text) if re.fullmatch("[1-9][0-9]{0,2}", text) else 1


class _Log:
    """The log of a simulated task, which has one line; implements `interfaces.AgentStream`.

    With `follows`, the stream stays open after that line, as a real log does.
    """

    def __init__(
        self, clock: Clock, text: bytes, *, follows: bool, is_plain: bool
    ) -> None:
        self._clock = clock
        self._text = text
        self._follows = follows
        self._is_plain = is_plain
        self._is_said = False

    async def receive_payload(self) -> bytes | None:
        frame = Frame()
        if not self._is_said:
            self._is_said, frame = True, Frame(data=self._text, offset=len(self._text))
        elif self._follows:
            await self._clock.sleep(HEARTBEAT_S)
        else:
            return None
        return frame_payload(frame, is_plain=self._is_plain)

    async def send(self, *messages: object) -> None:
        """Drop the messages: a log has no input."""

    def close(self) -> None:
        self._follows = False
