"""Faults of the links between servers, and between clients and servers."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import aiohttp

from cluster.real.act import Act, Doing, bad_links
from cluster.real.faults_processes import in_background
from cluster.real.packets import Loss, Packets
from cluster.real.site import Member
from nodestate.settings import split_address
from nodestate.testing.relay import Link

HELLO_LENGTH: Final = 100
GIANT_LENGTH: Final = 0xFFFFFFFF
CONNECTED_S: Final = 10.0
HANG_UP_S: Final = 5.0
READ_BUFFER_BYTES: Final = 2048
WATCH_S: Final = 120


def between(
    act: Act, side: Iterable[Member], *, is_one_way: bool = False
) -> list[Link]:
    """Return the links from one side to the rest, and back unless that is one way."""
    names = {member.name for member in side}
    rest = [name for name in act.site.names if name not in names]
    pairs = [(name, other) for name in sorted(names) for other in rest]
    if not is_one_way:
        pairs += [(other, name) for name, other in pairs]
    return [act.site.links.link(*pair) for pair in pairs]


@asynccontextmanager
async def isolate(act: Act) -> AsyncIterator[None]:
    """Hold up everything between a side and the rest."""
    links = between(act, act.targets, is_one_way=act.step.value("is_one_way"))
    async with bad_links(act, links, Link.hold):
        yield


@asynccontextmanager
async def strand(act: Act) -> AsyncIterator[None]:
    """Hold up everything between the leader and all others."""
    async with bad_links(act, between(act, act.targets), Link.hold):
        yield


@asynccontextmanager
async def bridge(act: Act) -> AsyncIterator[None]:
    """Let the two halves of the others meet only in the target."""
    others = [one for one in act.site.members if one is not act.target]
    half, rest = others[: len(others) // 2], others[len(others) // 2 :]
    names = {member.name for member in rest}
    links = [
        link for link in between(act, half) if names & {link.sender, link.receiver}
    ]
    async with bad_links(act, links, Link.hold):
        yield


@asynccontextmanager
async def ring(act: Act) -> AsyncIterator[None]:
    """Let each server reach only the one before it and the one after it."""
    names = act.site.names
    count = len(names)
    links = [
        act.site.links.link(names[one], names[other])
        for one in range(count)
        for other in range(count)
        if (one - other) % count not in {0, 1, count - 1}
    ]
    async with bad_links(act, links, Link.hold):
        yield


@asynccontextmanager
async def cut(act: Act) -> AsyncIterator[None]:
    """Hold up what the target sends to some."""
    links = list(act.links_from(act.target))
    if act.step.value("is_both_ways"):
        links += act.links_to(act.target)
    async with bad_links(act, links, Link.hold):
        yield


@asynccontextmanager
async def cut_clients(act: Act) -> AsyncIterator[None]:
    """Hold up everything between clients and servers."""
    links = [link for member in act.targets for link in act.client_links(member)]
    async with bad_links(act, links, Link.hold):
        yield


@asynccontextmanager
async def break_links(act: Act) -> AsyncIterator[None]:
    """Reset the connections of the target with others."""
    links = [*act.links_from(act.target), *act.links_to(act.target)]
    # A server that has just started has none yet.
    await act.watcher.wait_until(
        lambda: any(link.is_used for link in links), within_s=CONNECTED_S
    )
    async with bad_links(act, links, Link.break_connections):
        yield


@asynccontextmanager
async def refuse(act: Act) -> AsyncIterator[None]:
    """Reset them, and every new one."""

    def make_bad(link: Link) -> None:
        link.is_refused = True
        link.break_connections()

    links = [*act.links_from(act.target), *act.links_to(act.target)]
    async with bad_links(act, links, make_bad):
        yield


@asynccontextmanager
async def slow(act: Act) -> AsyncIterator[None]:
    """Let what the target sends take longer."""

    def make_bad(link: Link) -> None:
        link.delay_s = act.step.value("by_ms") / 1000
        link.jitter_s = act.step.value("jitter_ms") / 1000

    async with bad_links(act, list(act.links_from(act.target)), make_bad):
        yield


@asynccontextmanager
async def limit_bandwidth(act: Act) -> AsyncIterator[None]:
    """Let only so much through from and to the target."""

    def make_bad(link: Link) -> None:
        link.bytes_per_s = act.step.value("bytes_per_s")

    links = [*act.links_from(act.target), *act.links_to(act.target)]
    async with bad_links(act, links, make_bad):
        yield


@asynccontextmanager
async def flap(act: Act) -> AsyncIterator[None]:
    """Hold and heal all links of the target in turn."""
    links = between(act, act.targets)

    async def loop() -> None:
        while True:
            for change in (Link.hold, Link.heal):
                for link in links:
                    change(link)
                await asyncio.sleep(act.step.value("every_ms") / 1000)

    async with bad_links(act, links, Link.hold), in_background(loop()):
        yield


@asynccontextmanager
async def linger(act: Act) -> AsyncIterator[None]:
    """Break what the target dialled, while what it had sent is still on its way."""
    lag_s = act.step.value("lag_ms") / 1000

    def make_bad(link: Link) -> None:
        link.delay_s = lag_s

    links = list(act.links_from(act.target))
    async with bad_links(act, links, make_bad):
        await asyncio.sleep(lag_s)
        for link in links:
            link.hang_up_on_sender()
            link.delay_s = 0.0
        yield


# Packets


def lossy(name: str) -> Doing:
    """Return a fault that lets a share of the target's packets suffer in one way."""

    @asynccontextmanager
    async def doing(act: Act) -> AsyncIterator[None]:
        packets = act.site.packets
        assert packets is not None, "doctor has looked for it"
        loss = Loss(**{name: act.step.value("percent") / 100})
        before = packets.affected_count
        _harm(packets, act, loss)
        yield
        _harm(packets, act, Loss())
        if packets.affected_count > before:
            act.see(f"{packets.affected_count - before} packets were {name}")

    return doing


def _harm(packets: Packets, act: Act, loss: Loss) -> None:
    for other in act.others(act.target):
        packets.harm(act.target.host, other.host, loss)
        packets.harm(other.host, act.target.host, loss)


# Strangers, and clients


@asynccontextmanager
async def garble(act: Act) -> AsyncIterator[None]:
    """Dial the target's peer port and send what is no message."""
    place, member = act.step.value("place"), act.target
    hello = HELLO_LENGTH.to_bytes(4, "big")
    sent = {
        "noise": hello + act.scene.draw.randbytes(HELLO_LENGTH),
        "half": hello + bytes(place % HELLO_LENGTH),
        "giant": GIANT_LENGTH.to_bytes(4, "big") + bytes(HELLO_LENGTH),
    }[act.step.value("kind")]
    with suppress(OSError, TimeoutError):
        reader, writer = await asyncio.open_connection(member.host, member.peer_port)
        writer.write(sent)
        if act.step.value("kind") == "half":
            writer.write_eof()
        async with asyncio.timeout(HANG_UP_S):
            with suppress(ConnectionError):
                await reader.read()
        act.see(f"{member.name} hung up on a stranger")
        writer.close()
    yield


@asynccontextmanager
async def slow_reader(act: Act) -> AsyncIterator[None]:
    """Ask for lists over and over, and never read an answer."""
    host, port = split_address(act.target.direct_http)
    request = f"GET /v1/nodes?resources=true HTTP/1.1\r\nHost: {host}\r\n\r\n".encode()
    loop = asyncio.get_running_loop()
    ends: list[socket.socket] = []
    for _ in range(act.step.value("count")):
        end = socket.socket()
        end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, READ_BUFFER_BYTES)
        end.setblocking(False)
        ends.append(end)
        with suppress(OSError):
            await loop.sock_connect(end, (host, port))
            await loop.sock_sendall(end, request * 20)
    yield
    full = sum(_has_data(end) for end in ends)
    if full:
        act.see(f"{full} clients left their answers unread")
    for end in ends:
        end.close()


def _has_data(end: socket.socket) -> bool:
    try:
        return bool(end.recv(1, socket.MSG_PEEK))
    except OSError:
        return False


@asynccontextmanager
async def lose_answers(act: Act) -> AsyncIterator[None]:
    """Let clients be heard, but not answered."""
    links = [act.client_links(member)[1] for member in act.targets]
    async with bad_links(act, links, Link.hold):
        yield
        for link in links:
            link.break_connections()


@asynccontextmanager
async def park_watchers(act: Act) -> AsyncIterator[None]:
    """Have many wait for what does not come, and all hang up at once."""
    url = f"{act.target.url}/v1/nodes"
    timeout = aiohttp.ClientTimeout(total=WATCH_S)
    connector = aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(timeout=timeout, connector=connector) as session:
        waiting = [
            asyncio.create_task(_wait(session, url))
            for _ in range(act.step.value("count"))
        ]
        yield
        waiters = await _waiter_count(act)
        if waiters >= len(waiting) // 2:
            act.see(f"{waiters} queries waited")
        for task in waiting:
            task.cancel()
        await asyncio.gather(*waiting, return_exceptions=True)


async def _wait(session: aiohttp.ClientSession, url: str) -> Any:
    options = {"index": "1000000000", "wait": f"{WATCH_S}s", "prefix": "ffffffff"}
    with suppress(aiohttp.ClientError, TimeoutError):
        async with session.get(url, params=options) as answer:
            return await answer.read()


async def _waiter_count(act: Act) -> int:
    """Return how many wait on the target, by its own count."""
    url = f"{act.target.url}/v1/metrics?format=prometheus"
    with suppress(aiohttp.ClientError, TimeoutError):
        async with act.scene.session.get(url) as answer:
            for line in (await answer.text()).splitlines():
                if line.startswith("nodestate_api_waiters "):
                    return int(float(line.split()[1]))
    return 0


LINK_FAULTS: Final[dict[str, Doing]] = {
    "isolate": isolate,
    "strand": strand,
    "bridge": bridge,
    "ring": ring,
    "cut": cut,
    "cut_clients": cut_clients,
    "break": break_links,
    "refuse": refuse,
    "slow": slow,
    "lose": lossy("lost"),
    "double": lossy("doubled"),
    "overtake": lossy("overtaken"),
    "limit_bandwidth": limit_bandwidth,
    "flap": flap,
    "linger": linger,
    "garble": garble,
    "slow_reader": slow_reader,
    "lose_answers": lose_answers,
    "park_watchers": park_watchers,
}
