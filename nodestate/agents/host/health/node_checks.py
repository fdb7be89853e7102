"""The checks of the machine itself: the built-in ones, and the operator's commands."""

import asyncio
import errno
import os
import tempfile
import threading
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from nodestate.agents.host.drivers.commands import run_for_output
from nodestate.errors import RpcError, system_reason
from nodestate.model.conditions import READ_ONLY

DISK: Final = "disk"
INODES: Final = "inodes"
MEMORY: Final = "memory"

MIB: Final = 1 << 20
PRESSURE_FILE: Final = Path("/proc/pressure/memory")
OUTPUT_BYTES_MAX: Final = 4096
SHOWN_CHARACTERS_MAX: Final = 256
_UNWRITABLE: Final = frozenset({errno.EROFS, errno.EIO, errno.EACCES, errno.EPERM})


class Verdict(NamedTuple):
    """The result of one run of a check. If `healthy` is `None`, the run has decided nothing."""

    healthy: bool | None
    message: str = ""


HEALTHY: Final = Verdict(healthy=True)
UNDECIDED: Final = Verdict(healthy=None)


class NodeCheck(NamedTuple):
    """A check of the machine, which decides one of the node's conditions.

    The condition changes after `flip_count` equal verdicts in a row.
    """

    run: Callable[[], Awaitable[Verdict]]
    interval_s: float = 30.0
    timeout_s: float = 10.0
    flip_count: int = 3
    fails_when_late: bool = True
    precedes_work: bool = False
    """Whether a node without work waits for this check's first result before it takes work. A
    single failure then counts, whatever `flip_count` is."""


class Reserve(NamedTuple):
    """How much of a resource must stay free: an amount, a percentage, or the lower of the two."""

    amount: int = 0
    percent: float = 0.0

    def judge(self, free: int, total: int, noun: str, unit: int = 1) -> Verdict:
        """Return whether enough of the resource is free.

        Recovery needs a quarter more than the limit, so that a value near the limit does not flap.
        In between, the verdict is undecided.
        """
        limits = (self.amount * unit, total * self.percent / 100)
        limit = min((one for one in limits if one), default=0)
        if not total:  # as btrfs says of its inodes
            return HEALTHY
        if free < limit:
            return Verdict(False, f"less than {limit / unit:.0f} {noun}")
        # A quarter more than the limit may be out of reach. So for a limit above two thirds of the
        # total, halfway between the limit and the total is enough.
        is_ample = free >= min(limit * 1.25, (limit + total) / 2)
        return HEALTHY if is_ample else UNDECIDED


class Thresholds(NamedTuple):
    """The limits of the built-in checks.

    The defaults are so low that a machine which reaches one cannot run tasks any more.
    """

    disk: Reserve = Reserve(256, 5)
    inodes: Reserve = Reserve(1000, 5)
    memory: Reserve = Reserve(256, 5)
    pressure_percent: float = 25.0


def built_in_checks(data_dir: Path, thresholds: Thresholds) -> dict[str, NodeCheck]:
    def check(look: Callable[[], Verdict], count: int) -> NodeCheck:
        run = partial(_on_own_thread, look)
        return NodeCheck(run, 10.0, 30.0, count, fails_when_late=False)

    writable = check(partial(_writable, data_dir), 2)
    return {
        DISK: check(partial(_space, data_dir, thresholds.disk), 1),
        INODES: check(partial(_inodes, data_dir, thresholds.inodes), 1),
        READ_ONLY: writable._replace(fails_when_late=True),
        MEMORY: check(partial(_memory, thresholds), 6),
    }


def _space(data_dir: Path, reserve: Reserve) -> Verdict:
    disk = psutil.disk_usage(str(data_dir))
    return reserve.judge(disk.free, disk.total, "MiB free for the data directory", MIB)


def _inodes(data_dir: Path, reserve: Reserve) -> Verdict:
    disk = os.statvfs(data_dir)
    return reserve.judge(
        disk.f_favail, disk.f_files, "inodes free for the data directory"
    )


def _writable(data_dir: Path) -> Verdict:
    # A file system that has shut down after an error does not always show as read-only.
    try:
        tempfile.TemporaryFile(dir=data_dir).close()
    except OSError as error:
        if error.errno in _UNWRITABLE:
            reason = system_reason(error)
            return Verdict(False, f"the data directory cannot be written: {reason}")
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
    return HEALTHY


def _memory(thresholds: Thresholds) -> Verdict:
    """Check available memory; a shortage is a fault only if memory pressure confirms it.

    Without a pressure limit or a reading of the pressure, the shortage alone decides. Pressure
    alone is no fault: one container at its own limit raises the whole machine's pressure.
    """
    memory, limit = psutil.virtual_memory(), thresholds.pressure_percent
    verdict = thresholds.memory.judge(
        memory.available, memory.total, "MiB of memory available", MIB
    )
    if verdict.healthy or not limit or (pressure := _pressure_percent()) is None:
        return verdict
    if pressure < limit / 2:
        return HEALTHY
    if pressure < limit or verdict.healthy is None:
        return UNDECIDED
    return Verdict(False, f"{verdict.message}, and memory pressure over {limit:g} %")


def _pressure_percent() -> float | None:
    """Return for how much of the last minute all work waited for memory, if Linux tells."""
    with suppress(OSError):
        for line in PRESSURE_FILE.read_text("ascii").splitlines():
            kind, *fields = line.split()
            if kind == "full":
                return float(dict(one.split("=") for one in fields)["avg60"])
    return None


async def _on_own_thread(look: Callable[[], Verdict]) -> Verdict:
    """Run a blocking check on a new daemon thread, and return its verdict.

    After one cancellation this still waits for the thread, so that a hung disk holds only one
    thread for each check. The event loop's pool is not used: a hung thread there would be missing
    for resolving the servers' names, and would keep the agent from ending.
    """
    loop, done, verdict = asyncio.get_running_loop(), asyncio.Event(), UNDECIDED

    def run() -> None:
        nonlocal verdict
        try:
            verdict = look()
        except OSError as error:
            verdict = Verdict(None, system_reason(error))
        finally:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(done.set)

    threading.Thread(target=run, daemon=True).start()
    try:
        await done.wait()
    finally:
        await done.wait()
    return verdict


def twin_check(has_twin: Callable[[], bool]) -> NodeCheck:
    async def run() -> Verdict:
        message = "two agents run as this node: its data directory was copied"
        return Verdict(False, message) if has_twin() else HEALTHY

    return NodeCheck(run, interval_s=5.0, flip_count=1)


def command_check(command: str, environment: Mapping[str, str]) -> NodeCheck:
    return NodeCheck(partial(_run_command, command, environment), precedes_work=True)


async def _run_command(command: str, environment: Mapping[str, str]) -> Verdict:
    words = ["/bin/sh", "-c", command]
    try:
        code, output = await run_for_output(words, environment, OUTPUT_BYTES_MAX)
    except RpcError as error:
        return Verdict(False, str(error)[:SHOWN_CHARACTERS_MAX])
    if code == 0:
        return HEALTHY
    line = output.decode(errors="replace").strip().partition("\n")[0]
    line = line.partition("|")[0]  # what follows is a plugin's measurements
    line = " ".join("".join(x if x.isprintable() else " " for x in line).split())
    ending = f"exit code {code}" if code > 0 else f"signal {-code}"
    message = line[:SHOWN_CHARACTERS_MAX] or f"the check ended with {ending}"
    return Verdict(False, message)
