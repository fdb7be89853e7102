"""Tests how the lab's TCP relay holds, delays and cuts a connection, and that it
keeps bytes in order.
"""

import asyncio
from contextlib import asynccontextmanager, suppress
from typing import Any

import msgspec
import pytest

from cluster.real import relay as links
from cluster.real.relay import CLIENTS, SNAPSHOT_CHUNK, Links, Relay
from nodestate.local.processes import take_free_ports

WAIT_S = 10.0


class Pair:
    """Both ends of a connection through a relay, and the links that it travels over."""

    def __init__(self, near, far, net, sender) -> None:
        self.near_reader, self.near_writer = near
        self.far_reader, self.far_writer = far
        self.there = net.link(sender, "server2")
        self.back = net.link("server2", sender)

    async def send(self, data):
        self.near_writer.write(data)
        await self.near_writer.drain()

    async def receive(self, count):
        async with asyncio.timeout(WAIT_S):
            return await self.far_reader.readexactly(count)

    async def has_ended(self) -> None:
        """Return once both ends have hung up, whatever was in between."""
        async with asyncio.timeout(WAIT_S):
            for reader in (self.near_reader, self.far_reader):
                with suppress(ConnectionError):
                    await reader.read()


def hello(name: str) -> bytes:
    return frame([1, 1, name, "incarnation", None, "127.0.0.1:1"])


def frame(message: list[object]) -> bytes:
    body: bytes = msgspec.msgpack.encode(message)
    return len(body).to_bytes(4, "big") + body


@asynccontextmanager
async def relayed(*, sender="server1"):
    net = Links()
    front, back = (f"127.0.0.1:{port}" for port in take_free_ports(2))
    accepted: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    server = await asyncio.start_server(
        lambda *ends: accepted.set_result(ends), *back.split(":")
    )
    relay = Relay(
        net,
        "server2",
        front=front,
        via=lambda _: (back, None),
        has_messages=sender != CLIENTS,
    )
    await relay.start()
    near = await asyncio.open_connection(*front.split(":"))
    first = b"GET" if sender == CLIENTS else hello(sender)
    near[1].write(first)
    async with asyncio.timeout(WAIT_S):
        far = await accepted
        assert await far[0].readexactly(len(first)) == first
    try:
        yield Pair(near, far, net, sender)
    finally:
        near[1].close()
        far[1].close()
        await relay.close()
        server.close()


@pytest.mark.parametrize("sender", ["server1", CLIENTS])
async def test_a_link_without_faults_relays_both_ways(sender):
    async with relayed(sender=sender) as pair:
        await pair.send(b"question")
        assert await pair.receive(8) == b"question"
        pair.far_writer.write(b"answer")
        assert await pair.near_reader.readexactly(6) == b"answer"
        assert pair.there.affected_count == pair.back.affected_count == 0


async def test_held_bytes_arrive_in_order_once_the_link_is_healed():
    async with relayed() as pair:
        pair.there.hold()
        await pair.send(b"first ")
        pair.far_writer.write(b"the other way")
        assert await pair.near_reader.readexactly(13) == b"the other way"
        assert pair.there.affected_count > 0

        pair.there.heal()
        await pair.send(b"second")

        assert await pair.receive(12) == b"first second"


async def test_a_connection_that_is_held_for_too_long_ends(monkeypatch):
    monkeypatch.setattr(links, "UNACKED_S_MAX", 0.02)
    async with relayed() as pair:
        pair.there.hold()
        await pair.send(b"lost")
        await pair.has_ended()


async def test_delays_and_narrow_links_keep_the_order():
    async with relayed() as pair:
        pair.there.jitter_s = 0.01
        pair.there.bytes_per_s = 100_000
        data = bytes(range(256)) * 40

        for start in range(0, len(data), 512):
            await pair.send(data[start : start + 512])

        assert await pair.receive(len(data)) == data


async def test_delayed_bytes_still_arrive_after_the_sender_is_disconnected():
    async with relayed() as pair:
        pair.there.delay_s = 0.05
        await pair.send(b"late")
        # A round trip the other way: by then the relay has what was sent.
        pair.far_writer.write(b"x")
        await pair.near_reader.readexactly(1)
        assert pair.there.affected_count == 1

        pair.there.hang_up_on_sender()

        assert await pair.receive(4) == b"late"
        await pair.has_ended()


async def test_a_snapshot_is_cut_off_in_the_middle_of_a_piece():
    async with relayed() as pair:
        pair.there.cut_at_chunk = 2
        heartbeat, piece = frame([12, 1]), frame([SNAPSHOT_CHUNK, bytes(300)])

        await pair.send(heartbeat + piece)
        whole = await pair.receive(len(heartbeat + piece))
        await pair.send(piece)

        assert whole == heartbeat + piece
        assert len(await pair.far_reader.read()) < len(piece)
        assert pair.there.affected_count == 1


async def test_a_broken_connection_ends_on_both_sides():
    async with relayed() as pair:
        pair.there.break_connections()
        await pair.has_ended()


async def test_a_refused_link_takes_no_new_connections():
    net = Links()
    net.link("server1", "server2").is_refused = True
    (port,) = take_free_ports(1)
    front = f"127.0.0.1:{port}"
    relay = Relay(
        net, "server2", front=front, via=lambda _: (front, None), has_messages=True
    )
    await relay.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)

    writer.write(hello("server1"))

    with pytest.raises(ConnectionResetError):
        await reader.read()
    assert net.link("server1", "server2").affected_count == 1
    writer.close()
    await relay.close()
