"""Faults of processes and their clocks."""

import asyncio
import resource
import signal
from collections import Counter
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import aiohttp
from msgspec.structs import replace

from cluster.inside.clock import CLOCK_ORDER
from cluster.inside.orders import Action, DiskOrder, Effect
from cluster.inside.power_loss import lose_power
from cluster.real.act import Act, Doing, wait_for_end
from cluster.real.doctor import BOOT_CLOCK
from cluster.real.site import Member

LOOK_S: Final = 0.01
STOP_S: Final = 10.0
TURN_S: Final = 0.05
"""How long a slow process runs and stands still, together."""
ENDING_S: Final = 2.0
ASKED_S: Final = 1.0
LARGE_BYTES: Final = 4 << 20
BOOT_CLOCK_S: Final = 1_000_000
_BY_OTHERS: Final = (0, -signal.SIGKILL)
"""How a server ends that another fault stops or kills."""
JOURNAL: Final = "journal-"
SNAPSHOT: Final = "snapshot-"


@asynccontextmanager
async def kill(act: Act) -> AsyncIterator[None]:
    """End servers, and start them again."""
    for member in act.targets:
        end(act, member)
    yield
    for member in act.targets:
        act.revive(member)


def end(act: Act, member: Member) -> None:
    """Kill a server and see that it is dead."""
    act.excuse(member)
    if member.process.is_running:
        member.kill()
        act.see(f"{member.name} was killed")


@asynccontextmanager
async def pause(act: Act) -> AsyncIterator[None]:
    """Stop servers in their tracks."""
    for member in act.targets:
        if member.process.is_running:
            member.process.freeze()
    yield
    for member in act.targets:
        if member.process.is_running:
            if _state(member) == "T":
                act.see(f"{member.name} stood still")
            member.process.thaw()


def _state(member: Member) -> str:
    stat = Path(f"/proc/{member.process.pid}/stat").read_text("utf-8")
    return stat.rpartition(")")[2].split()[0]


@asynccontextmanager
async def restart(act: Act) -> AsyncIterator[None]:
    """Ask servers to stop, one after the other, and start each at once."""
    for member in act.targets:
        await stop_and_start(act, member)
    yield


async def stop_and_start(act: Act, member: Member) -> None:
    """Restart a server as an operator does."""
    if not member.process.is_running:
        return
    act.excuse(member)
    member.process.terminate()
    if not await wait_for_end(member, within_s=STOP_S):
        member.kill()
    elif member.process.exit_code == 0:
        act.see(f"{member.name} stopped with 0")
    act.revive(member)


@asynccontextmanager
async def rolling_restart(act: Act) -> AsyncIterator[None]:
    """Restart all servers, each when the one before it takes part again."""
    for member in act.site.members:
        await stop_and_start(act, member)
        await asyncio.sleep(act.step.value("every_ms") / 1000)
        await act.wait_until_whole()
    yield


@asynccontextmanager
async def crash_loop(act: Act) -> AsyncIterator[None]:
    """Kill a server over and over, however far it has come."""

    async def loop() -> None:
        while True:
            end(act, act.target)
            act.revive(act.target)
            await asyncio.sleep(act.step.value("every_ms") / 1000)

    async with in_background(loop()):
        yield
    act.revive(act.target)


@asynccontextmanager
async def kill_when(act: Act) -> AsyncIterator[None]:
    """Let a server die in a sync, half through a snapshot, or as it begins to lead."""
    moment, member = act.step.value("moment"), act.target
    act.excuse(member)
    if moment == "leading":
        if await _have_lead(act, member):
            end(act, member)
    else:
        action, file = (
            (Action.SYNC, JOURNAL) if moment == "syncing" else (Action.WRITE, SNAPSHOT)
        )
        member.add_disk_orders(
            DiskOrder(order_id=act.name, action=action, effect=Effect.KILL, file=file)
        )
    yield
    has_ended = await wait_for_end(member, within_s=STOP_S)
    if has_ended and (act.observed or member.effect_count(act.name)):
        act.see(f"{member.name} died {moment}")
        if act.step.value("has_power_loss"):
            lose_power(member.files.data_dir, member.shadow, act.scene.draw)
    member.drop_disk_orders(act.name)
    act.revive(member)


@asynccontextmanager
async def kill_at_call(act: Act) -> AsyncIterator[None]:
    """Let strace kill a server, which knows of nothing, as it enters a system call."""
    member = act.target
    call, count = act.step.value("call"), act.step.value("count")
    act.excuse(member)
    trace = act.site.directory / f"{act.name}.strace"
    strace = await asyncio.create_subprocess_exec(
        *("strace", "-f", "-p", f"{member.process.pid}", "-o", f"{trace}"),
        *("-e", f"trace={call}", "-e", f"inject={call}:signal=SIGKILL:when={count}"),
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.DEVNULL,
    )
    yield
    has_ended = await wait_for_end(member, within_s=STOP_S)
    with suppress(ProcessLookupError):
        strace.terminate()
    await strace.wait()
    if has_ended and count_calls(trace, call) >= count:
        act.see(f"{member.name} was killed at {call} number {count}")
    trace.unlink(missing_ok=True)
    act.revive(member)


def count_calls(trace: Path, call: str) -> int:
    """Return how often one thread entered a system call: strace counts each by itself."""
    if not trace.exists():
        return 0
    lines = (line.split(maxsplit=1) for line in trace.read_text("utf-8").splitlines())
    threads = Counter(pid for pid, said in lines if said.startswith(f"{call}("))
    return max(threads.values(), default=0)


async def _have_lead(act: Act, member: Member) -> bool:
    """Hand leadership over, and return as soon as the server says whether it has it."""
    position = member.files.log_path.stat().st_size
    transfer = f"/v1/operator/raft/transfer-leadership?id={member.name}"
    with suppress(OSError, TimeoutError):
        async with act.scene.session.put(f"{member.url}{transfer}") as answer:
            await answer.read()
    for _ in range(int(STOP_S / LOOK_S)):
        with member.files.log_path.open("rb") as log:
            log.seek(position)
            if b"leadership gained" in log.read():
                return True
        await asyncio.sleep(LOOK_S)
    return False


@asynccontextmanager
async def slow_process(act: Act) -> AsyncIterator[None]:
    """Let a server run for a part of each moment only."""
    run_s = TURN_S * act.step.value("percent") / 100

    async def loop() -> None:
        while True:
            for member in act.targets:
                if member.process.is_running:
                    member.process.freeze()
            await asyncio.sleep(TURN_S - run_s)
            for member in act.targets:
                if member.process.is_running:
                    member.process.thaw()
            await asyncio.sleep(run_s)

    async with in_background(loop()):
        yield
    for member in act.targets:
        if member.process.is_running:
            member.process.thaw()
            act.see(f"{member.name} ran for {act.step.value('percent')} % of the time")


@asynccontextmanager
async def limit_memory(act: Act) -> AsyncIterator[None]:
    """Let the next allocations of a server fail; it may end, and then starts again."""
    room = act.step.value("mib") << 20
    async with _limited(act, resource.RLIMIT_AS, room, b"MemoryError"):
        # Something that does not fit into what it has already.
        await _ask(act, body=b" " * LARGE_BYTES)
        yield


@asynccontextmanager
async def limit_files(act: Act) -> AsyncIterator[None]:
    """Let a server open no more files and take no more connections."""
    count = min(act.step.value("count"), _open_files(act.target))
    async with _limited(act, resource.RLIMIT_NOFILE, count, b"Too many open files"):
        if not await _ask(act):
            act.see(f"{act.target.name} let nobody in")
        yield


async def _ask(act: Act, *, body: bytes = b"") -> bool:
    """Ask the target something over a new connection, and say whether it answered."""
    timeout = aiohttp.ClientTimeout(total=ASKED_S)
    method, path = ("POST", "/v1/nodes") if body else ("GET", "/v1/status/peers")
    with suppress(aiohttp.ClientError, TimeoutError):
        async with (
            aiohttp.ClientSession(timeout=timeout) as session,
            session.request(method, f"{act.target.url}{path}", data=body) as answer,
        ):
            await answer.read()
            return True
    return False


@asynccontextmanager
async def _limited(
    act: Act, kind: int, limit: int, complaint: bytes
) -> AsyncIterator[None]:
    """Limit a process, and look for a complaint of that kind in its log."""
    member = act.target
    if not member.process.is_running:
        yield
        return
    pid = member.process.pid
    act.excuse(member)
    position = member.files.log_path.stat().st_size
    usual = resource.prlimit(pid, kind)
    resource.prlimit(pid, kind, (limit, usual[1]))
    yield
    with member.files.log_path.open("rb") as log:
        log.seek(position)
        if complaint in log.read():
            act.see(f"{member.name} logged {complaint.decode()!r}")
    if member.process.is_running:
        resource.prlimit(pid, kind, usual)
    # It may be about to end for what it could not do just now.
    has_ended = await wait_for_end(member, within_s=ENDING_S)
    if has_ended and member.process.exit_code not in _BY_OTHERS:
        act.see(f"{member.name} ended with {member.process.exit_code}")
    act.revive(member)


def _open_files(member: Member) -> int:
    """Return how many descriptors a process has; as many as it likes if it is gone."""
    if not member.process.is_running:
        return resource.RLIM_INFINITY
    return len(list(Path(f"/proc/{member.process.pid}/fd").iterdir()))


# Clocks


@asynccontextmanager
async def jump_clock(act: Act) -> AsyncIterator[None]:
    """Move the wall clocks of servers, and later move them back."""
    async with _other_clock(act, offset_ms=act.step.value("by_ms")):
        yield


@asynccontextmanager
async def drift_clock(act: Act) -> AsyncIterator[None]:
    """Let the wall clocks of servers run at another speed."""
    async with _other_clock(act, percent=act.step.value("percent")):
        yield


@asynccontextmanager
async def _other_clock(
    act: Act, *, offset_ms: int = 0, percent: int = 100
) -> AsyncIterator[None]:
    before = {member.name: member.effect_count(CLOCK_ORDER) for member in act.targets}
    for member in act.targets:
        member.order(
            replace(member.orders, clock_offset_ms=offset_ms, clock_percent=percent)
        )
    yield
    for member in act.targets:
        member.order(replace(member.orders, clock_offset_ms=0, clock_percent=100))
        if member.effect_count(CLOCK_ORDER) > before[member.name]:
            act.see(f"{member.name} read another time")


@asynccontextmanager
async def shift_boot_clock(act: Act) -> AsyncIterator[None]:
    """Restart a server under another monotonic clock."""
    member = act.target
    member.prefix = (*BOOT_CLOCK, str(BOOT_CLOCK_S))
    await stop_and_start(act, member)
    act.observed.clear()
    yield
    pid = f"{member.process.pid}"
    if member.process.is_running and _time_namespace("self") != _time_namespace(pid):
        act.see(f"{member.name} counts seconds from another moment")
    member.prefix = ()


def _time_namespace(pid: str) -> Path:
    return Path(f"/proc/{pid}/ns/time").readlink()


@asynccontextmanager
async def in_background(work: Coroutine[None, None, None]) -> AsyncIterator[None]:
    """Do something until the block ends."""
    task = asyncio.create_task(work)
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


PROCESS_FAULTS: Final[dict[str, Doing]] = {
    "kill": kill,
    "pause": pause,
    "restart": restart,
    "rolling_restart": rolling_restart,
    "crash_loop": crash_loop,
    "kill_when": kill_when,
    "kill_at_call": kill_at_call,
    "slow_process": slow_process,
    "limit_memory": limit_memory,
    "limit_files": limit_files,
    "jump_clock": jump_clock,
    "drift_clock": drift_clock,
    "shift_boot_clock": shift_boot_clock,
}
