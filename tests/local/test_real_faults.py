"""Tests the effect of each fault of `nodestate local` on real servers, as a tool sees it."""

import itertools
import os
import re
import signal
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from nodestate.client import ONCE, Query, SyncClient
from nodestate.errors import NodestateError
from nodestate.local.processes import tied_group
from tests.cli.conftest import run_command
from tests.local.running import DONE_S, NODESTATE, is_alive, running_up
from tests.waiting import until

pytestmark = pytest.mark.slow
NUMBERS = itertools.count()
TIME = r"\d\d:\d\d:\d\d\.\dZ"


class Terminal:
    """A second terminal beside `up -acl`, in which a tool notes its acknowledged writes."""

    def __init__(self, up):
        self.up = up
        self.urls = dict(
            zip(
                (f"server{n}" for n in range(1, 6)),
                up.addresses.split(","),
                strict=False,
            )
        )
        path = Path(re.search(r"\$\(cat (\S+)\)", up.output())[1])
        self.token = path.read_text("utf-8").strip()
        self.environment = {
            "NODESTATE_ADDR": up.addresses,
            "NODESTATE_TOKEN": self.token,
        }
        self.acknowledged = set()

    def run(self, line, code=0):
        ran = run_command(line.split(), environment=self.environment)
        assert code in {None, ran.code}, ran
        return ran.out + ran.err

    def client(self, name):
        return SyncClient(self.urls[name], token=self.token, retries=ONCE)

    def write(self, server):
        """Register a machine through one server, and return how long that took."""
        name, began_s = f"machine{next(NUMBERS)}", time.monotonic()
        with self.client(server) as client:
            client.nodes.register_external({"Name": name})
        self.acknowledged.add(name)
        return time.monotonic() - began_s

    def names_at(self, server, **options):
        with self.client(server) as client:
            return {one.name for one in client.nodes.list(Query(**options))}

    def assert_nothing_is_lost(self):
        for server in self.urls:
            assert until(lambda at=server: self.names_at(at)) >= self.acknowledged

    def is_whole(self):
        return run_command(["local", "status"], environment=self.environment).code == 0

    @contextmanager
    def writing(self):
        def write():
            for server in itertools.cycle(self.urls):
                with suppress(NodestateError):
                    self.write(server)
                if done.wait(0.05):
                    return

        done = threading.Event()
        (thread := threading.Thread(target=write)).start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    @contextmanager
    def storm(self, *flags):
        with subprocess.Popen(
            [*NODESTATE, "local", "storm", *flags],
            env=os.environ | self.environment,
            stdout=subprocess.PIPE,
            text=True,
            process_group=tied_group(),
        ) as process:
            try:
                yield process
            finally:
                process.kill()


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with running_up(tmp_path_factory.mktemp("up"), "-acl") as up:
        yield Terminal(up)


@pytest.fixture
def terminal(shared):
    until(lambda: shared.write("server1"))
    yield shared
    shared.run("local heal")
    shared.assert_nothing_is_lost()


def test_up_ends_a_fault_in_time_and_starts_the_server_that_it_has_stopped(terminal):
    before = len(terminal.up.output())
    assert "stops at the next write" in terminal.run("local fill-disk server3 -for 1h")
    until(lambda: terminal.write("server1"))
    until(lambda: "server3 has stopped, because" in terminal.up.output()[before:])
    left = re.compile(r"server3 is on a full disk, (59m\w*|1h) left")
    assert left.search(terminal.run("local status", code=1))
    assert left.search(terminal.run("doctor", code=None))
    assert left.search(terminal.up.output()[before:])

    # The same fault again gets a new end, although the server is down.
    terminal.run("local fill-disk server3 -for 1ms")

    until(terminal.is_whole)
    until(lambda: "server3 serves again" in terminal.up.output()[before:])


def test_a_storm_pauses_its_commands_server_and_compares_data_under_writes(terminal):
    # The tool ends at its first request that gets no answer in time.
    tool = """
import os, urllib.request
while True:
    urllib.request.urlopen(os.environ["NOMAD_ADDR"] + "/v1/status/leader", timeout=5).close()
"""
    before = len(terminal.up.output())

    with terminal.writing(), terminal.storm("--", sys.executable, "-c", tool) as storm:
        said = storm.stdout.read()
        assert storm.wait(DONE_S) == 1

    assert re.search(rf"(?m)^nodestate local pause server1 -for 30s  # {TIME} ", said)
    assert re.search("closed its connection after .*, exited with 1 after", said)
    assert "all have equal data at entry" in said
    assert re.search(rf"(?m)^{TIME} server1 is paused", terminal.up.output()[before:])
    assert "\nready\n" in terminal.up.output()


@pytest.mark.release
def test_heal_adds_a_removed_server_which_a_wipe_needs(terminal):
    until(
        lambda: (
            "Removed"
            in terminal.run("operator raft remove-peer -peer-id server3", None)
        )
    )
    assert "is not wiped" in terminal.run("local wipe server1", code=1)

    assert "added server3 to the cluster again" in terminal.run("local heal")

    assert terminal.run("operator raft list-peers").count(" true ") == 3
    until(lambda: "votes again" in terminal.run("local wipe server1", code=None))


@pytest.mark.release
@pytest.mark.parametrize("kind", ["kill", "pause", "isolate", "partition"])
def test_a_timed_fault_of_the_leader_returns_at_once_and_ends_by_itself(terminal, kind):
    old = re.search(r"server\d", terminal.run(f"local {kind} leader -for 1h"))[0]
    assert re.search(f"{old} is .* left", terminal.run("local status", code=1))
    other = next(name for name in terminal.urls if name != old)
    until(lambda: terminal.write(other))
    if kind != "pause":
        with pytest.raises(NodestateError):
            terminal.write(old)

    terminal.run(f"local {kind} {old} -for 100ms")

    until(terminal.is_whole)


@pytest.mark.release
def test_a_server_that_cannot_send_still_receives_but_takes_no_write(terminal):
    mute = terminal.run("local partition follower -one-way").split()[0]
    other = next(name for name in terminal.urls if name != mute)

    until(lambda: terminal.write(other))

    until(lambda: terminal.names_at(mute, stale=True) >= terminal.acknowledged)
    with pytest.raises(NodestateError):
        terminal.write(mute)


@pytest.mark.release
@pytest.mark.parametrize("kind", ["slow-link", "slow-disk"])
def test_writes_are_slow_once_a_majority_is_slow(terminal, kind):
    said = [terminal.run(f"local {kind} follower -by 200ms") for _ in range(2)]

    assert ["The majority hides this" in one for one in said] == [True, False]
    assert until(lambda: terminal.write("server1")) >= 0.2


@pytest.mark.release
def test_a_majority_of_wrong_clocks_moves_the_time_of_writes(terminal):
    def behind_s():
        with terminal.client("server1") as client:
            node = client.nodes.register_external({"Name": f"machine{next(NUMBERS)}"})
            return time.time() - client.nodes.read(node.id).events[0].timestamp.ns / 1e9

    assert "hides" in terminal.run("local skew-clock leader -by -1h")
    until(lambda: re.search("(?s)leads.*1h0m0s behind", terminal.run("doctor", None)))
    assert behind_s() < 1800
    terminal.run("local skew-clock follower -by -1h")
    assert behind_s() > 1800
    terminal.run("local heal")
    assert behind_s() < 1800


@pytest.mark.release
def test_a_heal_right_after_a_failed_write_leaves_a_server_that_lasts(terminal):
    terminal.run("local fail-disk server2")
    with suppress(NodestateError):
        while True:  # the majority may acknowledge a write before server2 has failed
            terminal.write("server2")

    assert "started server2" in terminal.run("local heal")

    terminal.run("local kill server1")
    until(lambda: terminal.write("server2"))


@pytest.mark.release
def test_wipes_of_all_servers_at_once_lose_nothing(terminal):
    with terminal.writing():
        wipes = [
            subprocess.Popen(
                [*NODESTATE, "local", "wipe", name],
                env=os.environ | terminal.environment,
                process_group=tied_group(),
            )
            for name in terminal.urls
        ]
        codes = [one.wait(4 * DONE_S) for one in wipes]

    assert 0 in codes


@pytest.mark.release
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_no_fault_outlasts_a_storm_that_is_interrupted(terminal, number):
    with terminal.writing(), terminal.storm("-for=1h", f"-seed={number}") as storm:
        next(line for line in storm.stdout if line.startswith("nodestate local "))

        storm.send_signal(number)

        if number == signal.SIGKILL:
            until(terminal.is_whole)
        else:
            assert "all servers agree" in storm.stdout.read()
            assert storm.wait(DONE_S) == 0


@pytest.mark.release
def test_a_storm_on_five_servers_loses_nothing_and_no_fault_outlasts_up(tmp_path):
    with running_up(tmp_path, "-acl", "-servers=5", "-data-dir=kept") as up:
        terminal = Terminal(up)
        with terminal.writing(), terminal.storm("-for=1h", "-seed=7") as storm:
            # Count faults, and not seconds: on a busy machine, one restart may take a minute.
            faults = (x for x in storm.stdout if x.startswith("nodestate local "))
            assert len(list(itertools.islice(faults, 4))) == 4
            storm.send_signal(signal.SIGTERM)
            assert "all servers agree" in storm.stdout.read()
            assert storm.wait(DONE_S) == 0
        for line in ("partition server1", "fail-disk server2", "pause server3"):
            terminal.run(f"local {line}")
        processes = up.descendants()
        up.process.kill()
        until(lambda: not any(map(is_alive, processes)))

    with running_up(tmp_path, "-data-dir=kept") as terminal.up:
        until(terminal.is_whole)
        terminal.assert_nothing_is_lost()
