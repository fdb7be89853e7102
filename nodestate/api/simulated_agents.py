"""Answers `/v1/client/…` for simulated nodes, from the state: they hold no connection.

A simulated task uses a share of what it has reserved, drawn from its id and drifting slowly.
"""

import math
import re
from collections.abc import AsyncGenerator
from typing import Any, Final
from zlib import crc32

from nodestate.clock import Clock
from nodestate.errors import RpcError
from nodestate.fsm.state import State
from nodestate.model.allocation import RUNNING, Allocation
from nodestate.model.node import NodeKey, NodeResources
from nodestate.model.text import NANOSECONDS
from nodestate.wire.agent_proxy import (
    HEARTBEAT_S,
    AllocationStats,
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
DRIFT_S: Final = 20.0


class SimulatedAgents:
    """`ports.AgentCalls` for nodes of `simulate-agents`."""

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
                return {}
            case _:
                raise RpcError(REFUSAL, 404)

    def call_for_list(
        self, _key: NodeKey, _method: str, _body: dict[str, Any], _list_key: str, /
    ) -> AsyncGenerator[list[Any], None]:
        raise RpcError(REFUSAL, 404)

    async def open(self, _key: NodeKey, method: str, body: dict[str, Any], /) -> "_Log":
        if method != "FileSystem.Logs":
            raise RpcError(REFUSAL, 404)
        return _Log(self._clock, follows=body["Follow"], is_plain=body["PlainText"])

    def _usage(self, allocation: Allocation) -> dict[str, ResourceUsage]:
        node = self._state.nodes[allocation.node_key]
        core_mhz = _capacity(node.node_resources)[0] / _core_count(node.attributes)
        now_s, usage = self._clock.now_ns() / NANOSECONDS, {}
        for name, state in (allocation.task_states or {}).items():
            reserved = allocation.allocated_resources.tasks.get(name)
            if reserved and state.state == allocation.client_status == RUNNING:
                drawn = crc32(f"{allocation.id} {name}".encode())
                share = 0.25 + drawn % 50 / 100
                drift = math.sin(now_s / DRIFT_S + drawn)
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
        used = ResourceUsage.total(
            usage
            for allocation in self._state.allocations_on(key)
            for usage in self._usage(allocation).values()
        )
        mhz, memory, disk = _capacity(node.node_resources)
        ticks, core_count = used.cpu_stats.total_ticks, _core_count(node.attributes)
        percent, free = 100 * ticks / mhz, max(memory - used.memory_stats.rss, 0)
        volume = DiskStats(
            device="simulated", mountpoint="/", size=disk, available=disk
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


def _capacity(resources: NodeResources | None) -> tuple[int, int, int]:
    """Return MHz, and the bytes of memory and disk."""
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
    """A `ports.AgentStream` with one line; a followed one stays open, as a real log does."""

    def __init__(self, clock: Clock, *, follows: bool, is_plain: bool) -> None:
        self._clock = clock
        self._follows = follows
        self._is_plain = is_plain
        self._is_said = False

    async def receive_payload(self) -> bytes | None:
        frame = Frame()
        if not self._is_said:
            self._is_said, frame = True, Frame(data=LOG, offset=len(LOG))
        elif self._follows:
            await self._clock.sleep(HEARTBEAT_S)
        else:
            return None
        return frame_payload(frame, is_plain=self._is_plain)

    async def send(self, *messages: object) -> None:
        """Drop them: a log has no input."""

    def close(self) -> None:
        self._follows = False
