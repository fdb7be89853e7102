"""What can be done to any server from outside: to its process, links, packets and disk.

A fault is an `async with` function. It yields a function that counts its effects so far.
"""

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Final, NamedTuple

from cluster.foreign.site import ForeignServer, ForeignSite
from cluster.real.packets import Loss
from nodestate.processes import tied_group

DETACH_S_MAX: Final = 2.0
Count = Callable[[], int]


@asynccontextmanager
async def _killed(
    site: ForeignSite, server: ForeignServer, *, everyone: bool = False
) -> AsyncIterator[Count]:
    victims = site.servers if everyone else [server]
    for one in victims:
        one.kill()
    yield lambda: server.unanswered_count
    for one in victims:
        one.start()


@asynccontextmanager
async def _paused(_: ForeignSite, server: ForeignServer) -> AsyncIterator[Count]:
    server.process.freeze()
    yield lambda: server.unanswered_count
    server.process.thaw()


@asynccontextmanager
async def _bad_links(
    site: ForeignSite,
    server: ForeignServer,
    *,
    chosen: slice = slice(None),
    **state: float,
) -> AsyncIterator[Count]:
    """Set the `state` of links: to the first peer, from it, to the second, and so on."""
    links = [
        site.links.link(*pair)
        for other in site.others(server)
        for pair in ((server.name, other.name), (other.name, server.name))
    ][chosen]
    for link in links:
        vars(link).update(state)
        if link.is_refused:
            link.break_connections()
    yield lambda: sum(link.affected_count for link in links)
    site.links.heal()


@asynccontextmanager
async def _bad_packets(
    site: ForeignSite, server: ForeignServer, loss: Loss
) -> AsyncIterator[Count]:
    for other in site.others(server):
        site.packets.harm(server.host, other.host, loss)
        site.packets.harm(other.host, server.host, loss)
    yield lambda: site.packets.affected_count
    site.packets.heal()


@asynccontextmanager
async def _bad_disk(
    _: ForeignSite, server: ForeignServer, calls: str, effect: str
) -> AsyncIterator[Count]:
    """Have strace change system calls on the files that its data directory has now."""
    trace = server.files.log_path.with_suffix(".strace")
    trace.write_bytes(b"")
    paths = [server.files.data_dir, *server.files.data_dir.rglob("*")]
    tracer = await asyncio.create_subprocess_exec(
        *("strace", "-f", f"-p{server.process.pid}", f"-o{trace}"),
        *(f"-etrace={calls}", f"-einject={calls}:{effect}"),
        *(f"-P{path}" for path in paths),
        stderr=asyncio.subprocess.DEVNULL,
        process_group=tied_group(),
    )
    try:
        yield lambda: sum(map(trace.read_bytes().count, (b"(INJECTED)", b"(DELAYED)")))
    finally:
        with suppress(ProcessLookupError):
            tracer.terminate()
            try:
                await asyncio.wait_for(tracer.wait(), DETACH_S_MAX)
            except TimeoutError:
                tracer.kill()
        await tracer.wait()
    if effect.startswith("error"):
        # It may end over that, or refuse to go on: an operator would restart it.
        server.kill()
        server.start()


class OutsideFault(NamedTuple):
    """`effects` says what it counts."""

    during: Callable[[ForeignSite, ForeignServer], AbstractAsyncContextManager[Count]]
    effects: str

    def reason_against(self, server_count: int) -> str:
        if self.effects == _CALLS and shutil.which("strace") is None:
            return "strace is not installed"
        if self.effects in {_PIECES, _PACKETS} and server_count == 1:
            return "a single server has no peers"
        return ""


_REQUESTS: Final = "requests had no answer"
_PIECES: Final = "transfers between servers were hit"
_PACKETS: Final = "packets were hit"
_CALLS: Final = "system calls were hit"
_SYNCS: Final = "fsync,fdatasync"
_WRITES: Final = "write,pwrite64,writev,pwritev,fallocate"

FAULTS: Final[Mapping[str, OutsideFault]] = {
    name: OutsideFault(during, effects)
    for name, effects, during in (
        ("kill", _REQUESTS, _killed),
        ("kill_all", _REQUESTS, partial(_killed, everyone=True)),
        ("pause", _REQUESTS, _paused),
        ("isolate", _PIECES, partial(_bad_links, is_held=True)),
        ("cut_pair", _PIECES, partial(_bad_links, chosen=slice(2), is_held=True)),
        (
            "one_way",
            _PIECES,
            partial(_bad_links, chosen=slice(1, None, 2), is_held=True),
        ),
        ("refuse", _PIECES, partial(_bad_links, is_refused=True)),
        ("delay", _PIECES, partial(_bad_links, delay_s=0.1, jitter_s=0.3)),
        ("throttle", _PIECES, partial(_bad_links, bytes_per_s=4096)),
        ("lose_packets", _PACKETS, partial(_bad_packets, loss=Loss(lost=0.2))),
        ("mix_packets", _PACKETS, partial(_bad_packets, loss=Loss(0, 0.2, 0.2))),
        (
            "slow_sync",
            _CALLS,
            partial(_bad_disk, calls=_SYNCS, effect="delay_enter=500000"),
        ),
        ("fail_sync", _CALLS, partial(_bad_disk, calls=_SYNCS, effect="error=EIO")),
        ("disk_full", _CALLS, partial(_bad_disk, calls=_WRITES, effect="error=ENOSPC")),
    )
}
