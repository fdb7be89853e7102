"""Tests the simulated network: cut, slow and broken links, and old connections that still deliver
after one end has closed.
"""

import asyncio
import random

from nodestate.ports import Connection
from nodestate.testing.simulated import loop
from nodestate.testing.simulated.loop import Process, VirtualTimeLoop
from nodestate.testing.simulated.network import SimulatedNetwork

PORT = 4001


class Handler:
    """Keeps what it is told, with the time."""

    def __init__(self) -> None:
        self.connection: Connection | None = None
        self.seen: list[tuple[float, bytes | None]] = []

    def on_made(self, connection: Connection) -> None:
        self.connection = connection

    def on_bytes(self, data: bytes) -> None:
        self.seen.append((asyncio.get_running_loop().time(), data))

    def on_lost(self) -> None:
        self.seen.append((asyncio.get_running_loop().time(), None))

    def data(self) -> list[bytes | None]:
        return [data for _, data in self.seen]


class Pair:
    """Two processes, and a connection that a dialled to b."""

    def __init__(self) -> None:
        running = asyncio.get_running_loop()
        assert isinstance(running, VirtualTimeLoop)
        self.network = SimulatedNetwork(random.Random(1))
        self.a, self.b = Process(running, "a"), Process(running, "b")
        self.near, self.far = Handler(), Handler()

    async def connect(self) -> Connection:
        view = self.network.view("b", self.b)
        await self.b.spawn(view.listen("", PORT, lambda: self.far))
        dialling = self.network.view("a", self.a).connect(
            "", PORT, self.near, deadline_s=1
        )
        return await self.a.spawn(dialling)


def play(story):
    async def main():
        pair = Pair()
        await story(pair, await pair.connect())

    loop.run(main())


def test_writes_arrive_in_order():
    async def story(pair, connection):
        for number in range(20):
            connection.write(b"%d" % number)
        await asyncio.sleep(1)
        assert pair.far.data() == [b"%d" % number for number in range(20)]

    play(story)


def test_a_one_way_cut_delays_only_that_directions_data_until_it_is_healed():
    async def story(pair, connection):
        pair.network.cut("a", "b")
        connection.write(b"late")
        pair.far.connection.write(b"soon")
        await asyncio.sleep(1)
        assert pair.near.data() == [b"soon"]
        assert pair.far.data() == []
        assert connection.buffered_bytes() == 4
        pair.network.heal()
        await asyncio.sleep(1)
        assert pair.far.data() == [b"late"]

    play(story)


def test_dialling_over_a_cut_goes_through_once_it_is_healed():
    async def story(pair, _):
        pair.network.cut("b", "a")
        again = pair.network.view("a", pair.a).connect(
            "", PORT, Handler(), deadline_s=5
        )
        dialling = pair.a.spawn(again)
        await asyncio.sleep(1)
        assert not dialling.done()
        pair.network.heal()
        await asyncio.sleep(0.1)
        assert dialling.done()

    play(story)


def test_a_paused_process_receives_all_data_when_resumed():
    async def story(pair, connection):
        pair.b.pause()
        connection.write(b"one")
        connection.write(b"two")
        await asyncio.sleep(1)
        assert pair.far.data() == []
        pair.b.resume()
        await asyncio.sleep(1)
        assert pair.far.data() == [b"one", b"two"]

    play(story)


def test_a_killed_process_delivers_its_last_writes_and_then_eof():
    async def story(pair, connection):
        connection.write(b"last words")
        pair.a.kill()
        pair.network.kill("a")
        await asyncio.sleep(1)
        assert pair.far.data() == [b"last words", None]
        assert pair.near.data() == []

    play(story)


def test_a_killed_listener_closes_a_connection_dialled_before_it_listened():
    async def main():
        pair = Pair()
        dialling = pair.network.view("a", pair.a).connect(
            "", PORT, pair.near, deadline_s=1
        )
        connecting = pair.a.spawn(dialling)
        await asyncio.sleep(0)
        await pair.network.view("b", pair.b).listen("", PORT, lambda: pair.far)
        await connecting
        pair.network.kill("b")
        await asyncio.sleep(1)
        assert pair.near.data() == [None]

    loop.run(main())


def test_an_old_connection_delivers_late_while_a_new_one_is_up():
    async def story(pair, connection):
        connection.write(b"old")
        old, pair.far = pair.far, Handler()
        pair.network.linger("a", "b", 0.5)
        view, near = pair.network.view("a", pair.a), Handler()
        dialling = view.connect("", PORT, near, deadline_s=1)
        connection = await pair.a.spawn(dialling)
        connection.write(b"new")
        await asyncio.sleep(0.1)
        assert pair.near.data() == [None]
        assert pair.far.data() == [b"new"]
        assert old.data() == []
        await asyncio.sleep(1)
        assert old.data() == [b"old", None]

    play(story)


def test_a_slowed_direction_adds_its_delay_to_each_write():
    async def story(pair, connection):
        pair.network.slow("a", "b", 0.4)
        now_s = asyncio.get_running_loop().time()
        connection.write(b"slow")
        await asyncio.sleep(1)
        ((at_s, _),) = pair.far.seen
        assert 0.4 <= at_s - now_s < 0.41

    play(story)
