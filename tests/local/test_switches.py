"""Tests the file of fault switches, and the clock, network and disk that obey it."""

import asyncio
import errno
import random
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from nodestate.config.settings import SWITCHES_VARIABLE
from nodestate.errors import ConfigError, JournalError
from nodestate.local.fault_list import put_json
from nodestate.local.faults import CUT, Positions, ServerFault
from nodestate.local.switched import SwitchedDisk, SwitchedNetwork, with_switches
from nodestate.local.switches import FAULTS_NAME, IN_ORDER_NAME, FaultsSeen, Switches
from nodestate.planning.randomness import SeededRandom, shuffled
from nodestate.server.server import SYSTEM_PARTS
from nodestate.testing.simulated import loop
from nodestate.testing.simulated.disk import MemoryDisk
from nodestate.testing.simulated.network import SimulatedNetwork
from nodestate.testing.simulated.stand_ins import SimulatedClock

SERVERS = [
    SimpleNamespace(name="a", peer="host:1"),
    SimpleNamespace(name="b", peer="host:2"),
    SimpleNamespace(name="c", peer="elsewhere:2"),
]
MODULES_OF_A_SERVER = """
import sys
from nodestate.cli.main import main
from nodestate.server import server
async def serve(*_, **__): print(*(x for x in sys.modules if x.startswith("nodestate.")))
server.serve = serve
main(["agent", "-dev"])
"""


@pytest.fixture
def switches(tmp_path):
    return Switches(tmp_path / "a.switches")


def turn(switches, **positions):
    switches.set(Positions(**positions), SERVERS)


def switched(folder):
    return with_switches(SYSTEM_PARTS, folder / "a.switches")


@pytest.mark.slow
@pytest.mark.parametrize("has_switches", [False, True])
def test_a_production_server_loads_no_fault_code(tmp_path, has_switches):
    environment = {SWITCHES_VARIABLE: str(tmp_path / "a") if has_switches else ""}

    loaded = subprocess.check_output(
        [sys.executable, "-c", MODULES_OF_A_SERVER], env=environment, text=True
    ).split()

    assert "nodestate.replication.replica" in loaded
    packages = {name.split(".")[1] for name in loaded} & {"local", "testing"}
    assert packages == ({"local"} if has_switches else set())


def test_a_file_that_the_variable_names_by_mistake_is_refused_and_unchanged(tmp_path):
    path = tmp_path / "other"
    path.write_text(text := "somebody's notes")

    with pytest.raises(ConfigError, match="other is no file of"):
        Switches(path)

    assert path.read_text() == text


def test_switches_that_one_process_sets_apply_in_another_at_once(tmp_path, switches):
    clock = switched(tmp_path).clock

    turn(switches, skew_s=-3600)

    behind_ns = SYSTEM_PARTS.clock.now_ns() - clock.now_ns()
    assert behind_ns / 1e9 == pytest.approx(3600, abs=60)


def test_the_scheduler_tries_nodes_in_order_once_the_switch_file_exists(tmp_path):
    order = switched(tmp_path).node_order
    nodes = [*range(20)]
    at_random = [*shuffled(nodes, SeededRandom(1))]

    assert [*order(nodes, SeededRandom(1))] == at_random != nodes
    (tmp_path / IN_ORDER_NAME).touch()
    assert [*order(nodes, SeededRandom(1))] == nodes


def test_a_server_reads_injected_faults_from_the_faults_file(tmp_path):
    injected_faults = switched(tmp_path).injected_faults

    assert injected_faults() == ()
    put_json(
        tmp_path / FAULTS_NAME, FaultsSeen(["a", "b"], [ServerFault("pause", "a")])
    )
    assert [one.title for one in injected_faults()] == ["a is paused"]


# The network, in virtual time


def now_s():
    return round(asyncio.get_running_loop().time(), 3)


class End:
    """One end of a connection, which notes what arrives and when; a dialler greets first."""

    def __init__(self, greeting=b""):
        self.seen = []
        self._greeting = greeting

    def on_made(self, connection):
        self.connection = connection
        if self._greeting:
            connection.write(self._greeting)

    def on_bytes(self, data):
        self.seen.append((now_s(), data))

    def on_lost(self):
        self.seen.append((now_s(), "lost"))

    @property
    def received(self):
        return b"".join(data for _, data in self.seen)


async def connected(switches, *, dials=True):
    """Connect the server a, which has the switches, and b; return the ends of a and of b."""
    network = SimulatedNetwork(random.Random(0), delay_s_max=0)
    of_a = SwitchedNetwork(network.view("a"), switches, SimulatedClock())
    of_b = network.view("b")
    dialler, listener = (of_a, of_b) if dials else (of_b, of_a)
    dialling, accepting = End(b"hello"), End()
    await listener.listen("host", 2, lambda: accepting)
    await dialler.connect("host", 2, dialling, deadline_s=2)
    await asyncio.sleep(1 - now_s())
    assert accepting.seen.pop()[1] == b"hello"
    return (dialling, accepting) if dials else (accepting, dialling)


def test_a_slow_link_delays_each_message_but_not_the_handshake(switches):
    async def main():
        turn(switches, link_delays_s={"b": 6.02, "c": CUT})
        a, b = await connected(switches)
        a.connection.write(b"first")
        await asyncio.sleep(1)
        a.connection.write(b"second")
        assert a.connection.buffered_bytes() == 11
        await asyncio.sleep(10)
        assert b.seen == [
            (pytest.approx(7.02, abs=0.002), b"first"),
            (pytest.approx(8.02, abs=0.002), b"second"),
        ]
        assert a.connection.buffered_bytes() == 0

    loop.run(main())


def test_a_short_cut_loses_nothing_and_keeps_the_order(switches):
    async def main():
        a, b = await connected(switches)
        turn(switches, link_delays_s={"b": CUT})
        a.connection.write(b"1")
        await asyncio.sleep(4.92)
        assert b.seen == []
        turn(switches)
        a.connection.write(b"2")
        await asyncio.sleep(0.06)
        a.connection.write(b"3")
        await asyncio.sleep(0.001)
        assert b.received == b"123"

    loop.run(main())


def test_a_cut_of_five_seconds_aborts_the_connection(switches):
    async def main():
        a, b = await connected(switches)
        turn(switches, link_delays_s={"b": CUT})
        a.connection.write(b"held")
        await asyncio.sleep(10)
        assert a.seen == b.seen == [(pytest.approx(6, abs=0.06), "lost")]

    loop.run(main())


def test_a_link_that_is_cut_connects_only_if_it_is_healed_in_time(switches):
    async def main():
        turn(switches, link_delays_s={"b": CUT})
        asyncio.get_running_loop().call_later(0.5, turn, switches)
        await connected(switches)

        turn(switches, link_delays_s={"b": CUT})
        with pytest.raises(TimeoutError):
            await connected(switches)
        assert now_s() == pytest.approx(3, abs=0.06)

    loop.run(main())


def test_the_answer_to_a_handshake_passes_a_link_that_is_cut(switches):
    async def main():
        turn(switches, link_delays_s={"a": CUT, "b": CUT})
        a, b = await connected(switches, dials=False)
        a.connection.write(b"welcome")
        await asyncio.sleep(0.001)
        assert b.received == b"welcome"

    loop.run(main())


@pytest.mark.parametrize("sender", [0, 1])
def test_an_isolated_server_aborts_a_connection_at_its_first_use(switches, sender):
    async def main():
        ends = await connected(switches)
        turn(switches, is_isolated=True)
        ends[sender].connection.write(b"x")
        await asyncio.sleep(1)
        assert [one.seen for one in ends] == [[(1, "lost")]] * 2

    loop.run(main())


# The disk, in virtual time


def disk_of(switches):
    memory = MemoryDisk()
    memory.bytes_free = 1000
    return SwitchedDisk(memory, Path("data"), switches, SimulatedClock())


def test_a_slow_disk_delays_a_write_until_the_delay_or_the_fault_is_over(switches):
    async def main():
        file = await disk_of(switches).prepare_file("journal", 10)
        turn(switches, sync_delay_s=0.52)
        await file.write_and_sync(0, b"")
        await file.write_and_sync(0, b"a", trailer=b"b")
        assert (now_s(), file.read(0, 2)) == (0.52, b"ab")

        turn(switches, sync_delay_s=600)
        asyncio.get_running_loop().call_later(1, turn, switches)
        await file.write_and_sync(0, b"c")
        assert now_s() == pytest.approx(1.52, abs=0.06)

    loop.run(main())


@pytest.mark.parametrize(
    ("code", "text", "free_bytes"),
    [
        (errno.ENOSPC, "No space left on device", 0),
        (errno.EIO, "Input/output error", 990),
    ],
)
def test_a_bad_disk_fails_the_next_write_and_says_so_in_a_switch(
    switches, code, text, free_bytes
):
    async def main():
        disk = disk_of(switches)
        created, opened = disk.create_file("journal", 10), disk.open_file("journal")
        created.write_and_sync_now(0, b"a")
        turn(switches, disk_errno=code)
        await opened.write_and_sync(0, b"")
        opened.write_and_sync_now(0, b"")
        assert (switches.has_failed, disk.free_bytes()) == (False, free_bytes)

        with pytest.raises(JournalError, match=f"cannot write data/journal: {text}"):
            await opened.write_and_sync(0, b"b")
        with pytest.raises(JournalError):
            created.write_and_sync_now(0, b"b")

        assert (opened.read(0, 1), switches.needs_restart) == (b"a", False)
        turn(switches)
        assert switches.needs_restart

    loop.run(main())


def test_a_write_passes_if_the_fault_ends_before_the_failure_is_noted():
    class EndingAtOnce:
        """Switches whose fault is ended by a process that has just found `has_failed` unset."""

        has_failed = False
        _answers = iter([errno.EIO, 0])
        disk_errno = property(lambda self: next(self._answers))

    async def main():
        switches = EndingAtOnce()
        disk_of(switches).create_file("journal", 10).write_and_sync_now(0, b"a")
        assert not switches.has_failed

    loop.run(main())
