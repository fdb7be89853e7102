"""Tells the terminal of `nodestate up` of each fault and each election."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

import aiohttp
from msgspec.structs import replace

from nodestate.clock import SystemClock
from nodestate.local.cluster import LocalCluster
from nodestate.local.fault_list import put_json
from nodestate.local.faults import KILL, ServerFault, possible_leaders, taken_out
from nodestate.local.probe import (
    POLL_S,
    ask_leader,
    ask_server,
)
from nodestate.local.processes import (
    ServerFiles,
)
from nodestate.local.switches import FaultSpan, FaultsSeen
from nodestate.model.text import NANOSECONDS

WATCH_S: Final = 0.25
ENDED_FAULTS_MAX: Final = 20


def with_time(text: str) -> str:
    """Put the time of day before a line, so that it can be laid beside a tool's log."""
    now = datetime.fromtimestamp(SystemClock().now_ns() / NANOSECONDS, UTC)
    return f"{now:%H:%M:%S}.{now.microsecond // 100_000}Z {text}"


def _updated(
    recent: list[FaultSpan], faults: list[ServerFault], now_ns: int
) -> list[FaultSpan]:
    """Return the recent faults once `faults` are the present ones, in the order of their start."""
    present = [(one.server, one.state) for one in faults]
    lasting = {(one.server, one.state) for one in recent if not one.ended_ns}
    spans = [
        one
        if one.ended_ns or (one.server, one.state) in present
        else replace(one, ended_ns=now_ns)
        for one in recent
    ]
    spans += [FaultSpan(*one, now_ns) for one in present if one not in lasting]
    ended = sorted((one for one in spans if one.ended_ns), key=lambda one: one.ended_ns)
    return [one for one in spans if one not in ended[:-ENDED_FAULTS_MAX]]


class Reporter:
    """Prints a line when a fault begins or ends, when a server serves again, and when the leader changes."""

    def __init__(self, cluster: LocalCluster, leader: ServerFiles) -> None:
        self._cluster = cluster
        self._faults: list[ServerFault] = []
        self._recent: list[FaultSpan] = []
        self._missed: set[str] = set()
        self._leader: ServerFiles | None = leader
        self._clock = SystemClock()
        self._lost_s = 0.0

    async def look(
        self, session: aiohttp.ClientSession, pids: Mapping[str, int]
    ) -> None:
        """Report new faults, then ask the servers and report changes; a new fault ends this early.

        The early return matters because a request to a server that has just been paused hangs for
        longer than an election takes.
        """
        self._tell_faults(self._cluster.faults(pids))
        asking = asyncio.create_task(self._ask_servers(session, pids))
        try:
            while not (asking.done() or self._has_untold_fault(pids)):
                await asyncio.wait([asking], timeout=POLL_S)
        finally:
            asking.cancel()
            await asyncio.wait([asking])
        if not asking.cancelled():
            asking.result()

    def _has_untold_fault(self, pids: Mapping[str, int]) -> bool:
        return self._cluster.faults(pids) != self._faults

    def _tell_faults(self, faults: list[ServerFault]) -> None:
        cluster, before = self._cluster, self._faults
        if faults == before:
            return
        self._recent = _updated(self._recent, faults, self._clock.now_ns())
        try:
            put_json(
                cluster.faults_path, FaultsSeen(cluster.names, faults, self._recent)
            )
        except OSError:
            # A full disk must not end the cluster. Nor may the old list stay: `doctor` and the
            # page would call a healed server absent, until the next fault.
            with suppress(OSError):
                cluster.faults_path.unlink()
        self._faults = faults
        out = taken_out(faults)
        self._missed.update(out)
        if self._leader and self._leader.name in out:
            self._leader = None
            self._lost_s = self._clock.monotonic_s()
        for fault in before:
            has_ended = not any(one.replaces(fault) for one in faults)
            if has_ended and not fault.takes_out:  # else "serves again" says it
                cluster.say(f"{fault.server} is no longer {fault.state}")
        for fault in faults:
            # The keeper tells of a server that stays down, and why.
            stays_down = fault.kind == KILL and fault.ends_at_s is None
            if fault not in before and not stays_down:
                cluster.say(cluster.describe(fault))

    async def _ask_servers(
        self, session: aiohttp.ClientSession, pids: Mapping[str, int]
    ) -> None:
        cluster = self._cluster
        # Poll often during an election, because its length is reported in tenths of a second.
        await self._clock.sleep(WATCH_S if self._leader else POLL_S)

        # Ask the last known leader first: while nothing changes, that is the only request.
        out = taken_out(self._faults)
        healthy = [one for one in cluster.servers if one.name not in out]
        healthy.sort(key=lambda one: one != self._leader)
        asked_s = self._clock.monotonic_s()
        leader = await ask_leader(session, healthy)
        if self._has_untold_fault(pids):
            return  # report the fault before the election that it has caused
        if self._leader and leader != self._leader:
            self._lost_s = asked_s
            if self._leader.name not in possible_leaders(self._faults, cluster.names):
                cluster.say(f"{self._leader.name} steps down: it has no majority")
        if leader and leader != self._leader:
            gap_s = self._clock.monotonic_s() - self._lost_s
            cluster.say(f"{leader.name} leads, after {gap_s:.1f} s without a leader")
        self._leader = leader
        for files in [one for one in healthy if leader and one.name in self._missed]:
            if (await ask_server(session, files)).is_serving:
                self._missed.remove(files.name)
                cluster.say(f"{files.name} serves again")
