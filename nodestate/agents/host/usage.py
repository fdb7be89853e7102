"""Measures the resources that this machine and its tasks use, on request, over a short interval."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from nodestate.agents.host.threads import READERS
from nodestate.clock import Clock
from nodestate.model.text import NANOSECONDS
from nodestate.wire.agent_proxy import (
    CoreStats,
    CpuStats,
    DiskStats,
    HostMemory,
    HostStats,
    MemoryStats,
    ResourceUsage,
)

INTERVAL_S: Final = 0.25


class _Sample(NamedTuple):
    user_s: float
    system_s: float
    rss: int


async def measure_task(
    supervisor: int, core_mhz: int, clock: Clock, cgroup: str | None = None
) -> ResourceUsage:
    """Measure a task's CPU and memory, from its cgroup or else from its supervisor's descendants.

    `supervisor` is the supervisor's pid.
    """
    before = await asyncio.to_thread(_sample, supervisor, cgroup)
    began_s = clock.monotonic_s()
    await clock.sleep(INTERVAL_S)
    now = await asyncio.to_thread(_sample, supervisor, cgroup)
    percent_per_s = 100 / (clock.monotonic_s() - began_s)
    user = max(now.user_s - before.user_s, 0) * percent_per_s
    system = max(now.system_s - before.system_s, 0) * percent_per_s
    return ResourceUsage(
        memory_stats=MemoryStats(rss=now.rss),
        cpu_stats=CpuStats(
            user_mode=user,
            system_mode=system,
            percent=user + system,
            total_ticks=(user + system) / 100 * core_mhz,
        ),
    )


def _sample(supervisor: int, cgroup: str | None) -> _Sample:
    if cgroup:
        with suppress(OSError):  # it has gone, or has no memory controller
            files = (Path(cgroup, name) for name in ("cpu.stat", "memory.stat"))
            lines = "".join(one.read_text("ascii") for one in files).splitlines()
            used = {name: int(number) for name, number in map(str.split, lines)}
            rss = used["anon"] + used["file_mapped"]
            return _Sample(used["user_usec"] / 1e6, used["system_usec"] / 1e6, rss)
    user_s, system_s, rss = 0.0, 0.0, 0
    with suppress(psutil.Error):
        for process in psutil.Process(supervisor).children(recursive=True):
            with suppress(psutil.Error):
                times = process.cpu_times()
                user_s += times.user + times.children_user
                system_s += times.system + times.children_system
                rss += process.memory_info().rss
    return _Sample(user_s, system_s, rss)


async def measure_host(data_dir: Path, core_mhz: int, clock: Clock) -> HostStats:
    before, cores = psutil.cpu_times(percpu=True), list[CoreStats]()
    await clock.sleep(INTERVAL_S)
    for old, new in zip(before, psutil.cpu_times(percpu=True), strict=False):
        percent_per_s = 100 / max(sum(new) - sum(old), INTERVAL_S)
        user = (new.user + new.nice - old.user - old.nice) * percent_per_s
        system = (new.system - old.system) * percent_per_s
        cores.append(
            CoreStats(
                cpu=f"cpu{len(cores)}",
                user=user,
                system=system,
                idle=100 - user - system,
                total_percent=user + system,
                total_ticks=(user + system) / 100 * core_mhz,
            )
        )
    disk = await READERS.run(_disk, data_dir)
    memory, now_ns = psutil.virtual_memory(), clock.now_ns()
    return HostStats(
        memory=HostMemory(
            total=memory.total,
            available=memory.available,
            used=memory.used,
            free=memory.free,
        ),
        cpu=cores,
        disk_stats=[disk],
        alloc_dir_stats=disk,
        uptime=max(int(now_ns / NANOSECONDS - psutil.boot_time()), 0),
        timestamp=now_ns,
        cpu_ticks_consumed=sum(one.total_ticks for one in cores),
    )


def _disk(path: Path) -> DiskStats:
    """Describe the volume of the data directory only: another may be a hung network mount."""
    space, nodes = psutil.disk_usage(str(path)), os.statvfs(path)
    mountpoint = str(next(one for one in (path, *path.parents) if one.is_mount()))
    devices = {one.mountpoint: one.device for one in psutil.disk_partitions(all=True)}
    return DiskStats(
        device=devices.get(mountpoint, ""),
        mountpoint=mountpoint,
        size=space.total,
        used=space.used,
        available=space.free,
        used_percent=space.percent,
        inodes_used_percent=100
        * (nodes.f_files - nodes.f_ffree)
        / (nodes.f_files or 1),
    )
