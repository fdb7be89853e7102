"""Faults that only real processes can have: system calls, resource limits, packets and sockets."""

import asyncio
import resource
import socket
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

import msgspec

from cluster.faults.catalogue import Act, fault
from cluster.faults.disks import slow_syncs
from cluster.faults.links import both_ways, outward
from cluster.faults.processes import allow_to_die
from cluster.inside.orders import JOURNAL
from cluster.real.packets import Loss
from cluster.real.relay import CLIENTS
from cluster.workload.fleet import make_node
from nodestate.config.settings import split_address
from nodestate.testing.simulated.network import Hindrance

if TYPE_CHECKING:
    from cluster.real.stage import RealStage

SYNCED: Final = "a write waits for the disks of a majority"
LONE_NODE: Final = 900_100
SETTLE_S: Final = 0.3
LARGE_BYTES: Final = 4 << 20
READ_BUFFER_BYTES: Final = 2048
_STREAMS: Final = "the simulation has streams, as TCP makes them of packets"


def real_stage(act: Act) -> RealStage:
    return cast("RealStage", act.stage)


@fault(4, rung=1, absent="simulated servers make no system calls")
async def kill_at_call(
    act: Act, *, call: str = "fdatasync", count: int = 3
) -> AsyncIterator[None]:
    """Kill a server with strace as it enters a system call."""
    stage = real_stage(act)
    pid = stage.members[act.target].process.pid
    trace = stage.directory / f"{act.name}.strace"
    act.excuse(act.target)
    strace = await asyncio.create_subprocess_exec(
        *("strace", "-f", "-p", f"{pid}", "-o", f"{trace}"),
        *("-e", f"trace={call}", "-e", f"inject={call}:signal=SIGKILL:when={count}"),
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.DEVNULL,
    )
    try:
        yield
        await allow_to_die(act)
    finally:
        with suppress(ProcessLookupError):
            strace.terminate()
        await strace.wait()
    act.see(f"{act.target} was killed at {call}", count_calls(trace, call) >= count)
    trace.unlink(missing_ok=True)


@contextmanager
def _limited(act: Act, kind: int, limit: int, complaint: str) -> Iterator[None]:
    """Limit a resource of the target's process during the block.

    If the target logs `complaint` meanwhile, that is recorded as the fault's effect.
    """
    member = real_stage(act).members[act.target]
    pid, logged = member.process.pid, member.follow_log()
    usual = resource.getrlimit(kind)
    act.excuse(act.target)

    def set_limit(soft: int) -> None:
        # Another fault may have killed the process, and even started the next one.
        if member.process.is_running and member.process.pid == pid:
            with suppress(ProcessLookupError):
                resource.prlimit(pid, kind, (soft, usual[1]))

    with suppress(ProcessLookupError):
        usual = resource.prlimit(pid, kind)
    set_limit(limit)
    try:
        yield
    finally:
        set_limit(usual[0])
    act.see(f"{member.name} logged {complaint!r}", complaint in logged())


@fault(6, absent="simulated servers share one process")
async def limit_memory(act: Act, *, mib: int = 300) -> AsyncIterator[None]:
    """Let a server run out of memory."""
    with _limited(act, resource.RLIMIT_AS, mib << 20, "MemoryError"):
        # Send a body that is too large for the memory that the process already has.
        await real_stage(act).request(
            act.target, "POST", "/v1/nodes", b" " * LARGE_BYTES
        )
        yield


@fault(7, absent="simulated servers have none")
async def limit_files(act: Act, *, count: int = 64) -> AsyncIterator[None]:
    """Let a server run out of file descriptors."""
    stage = real_stage(act)
    count = min(count, stage.members[act.target].open_file_count())
    with _limited(act, resource.RLIMIT_NOFILE, count, "Too many open files"):
        answer = await stage.request(act.target, "GET", "/v1/status/peers")
        act.see(f"{act.target} let nobody in", answer is None)
        yield


@fault(17, rung=2, absent=_STREAMS, servers_min=2)
async def double(
    act: Act, *, other: str = "", percent: int = 10
) -> AsyncIterator[None]:
    """Let packets arrive twice; TCP drops the second."""
    directions, loss = both_ways(outward(act, other)), Loss(doubled=percent / 100)
    act.keep(real_stage(act).lossy(directions, loss), "a packet was doubled")
    yield


@fault(17, rung=2, absent=_STREAMS, servers_min=2)
async def overtake(
    act: Act, *, other: str = "", percent: int = 10
) -> AsyncIterator[None]:
    """Let packets arrive after later ones; TCP puts them in order."""
    directions, loss = both_ways(outward(act, other)), Loss(overtaken=percent / 100)
    act.keep(real_stage(act).lossy(directions, loss), "a packet was overtaken")
    yield


@fault(22, absent="clients of the simulation have no sockets")
async def slow_reader(act: Act, *, count: int = 20) -> AsyncIterator[None]:
    """Have clients ask for lists over and over, and never read an answer."""
    host, port = split_address(real_stage(act).members[act.target].direct_http)
    request = f"GET /v1/nodes?resources=true HTTP/1.1\r\nHost: {host}\r\n\r\n".encode()
    loop = asyncio.get_running_loop()
    ends = [act.enter_context(socket.socket()) for _ in range(count)]
    for end in ends:
        end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, READ_BUFFER_BYTES)
        end.setblocking(False)
        with suppress(OSError):
            await loop.sock_connect(end, (host, port))
            await loop.sock_sendall(end, request * 20)
    yield
    for end in ends:
        with suppress(OSError):
            act.see("an answer was left unread", len(end.recv(1, socket.MSG_PEEK)))


def count_calls(trace: Path, call: str) -> int:
    """Count each thread's uses of the system call `call` in a strace log; return the highest count.

    Threads are counted separately because strace's `when=` counts calls per thread.
    """
    if not trace.exists():
        return 0
    lines = (line.split(maxsplit=1) for line in trace.read_text("utf-8").splitlines())
    threads = Counter(pid for pid, said in lines if said.startswith(f"{call}("))
    return max(threads.values(), default=0)


@fault(26, is_brief=True, is_lonely=True, absent="its disks are read at every message")
async def stall_syncs(act: Act, *, by_ms: int = 600) -> AsyncIterator[None]:
    """Stall the disks of each majority in turn: a lone write has to wait for them.

    A write that is acknowledged sooner is a violation. Other clients are blocked, since a write
    that shares a sync with other writes might wait for that sync by accident.
    """
    stage = real_stage(act)
    others = Hindrance([(CLIENTS, name) for name in stage.names], is_cut=True)
    stall = slow_syncs(act, by_ms, JOURNAL)
    body = msgspec.json.encode({"Node": make_node(LONE_NODE)})
    act.enter_context(stage.hindered(others))
    for first in range(len(stage.names)):
        majority = [stage.names[first - at] for at in range(len(stage.names) // 2 + 1)]
        await asyncio.sleep(SETTLE_S)
        with ExitStack() as orders:
            for name in majority:
                orders.enter_context(stage.ordered(name, stall))
            began_ns = stage.now()
            asked = stage.leader() or act.target
            is_done = await stage.request(asked, "POST", "/v1/nodes", body) is not None
            took_ms = (stage.now() - began_ns) // 1_000_000
        act.see("a write met stalled disks", is_done)
        if is_done and took_ms < by_ms:
            text = f"a write took {took_ms} ms, and a sync {by_ms} ms on {', '.join(majority)}"
            stage.remark(SYNCED, text)
    yield
