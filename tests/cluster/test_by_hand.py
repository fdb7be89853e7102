"""Tests `scripts/lab up` in a process of its own, and the commands that control it from a
second terminal.
"""

import os
import shlex
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from cluster.__main__ import main
from cluster.commands.by_hand import open_cluster
from cluster.real.servers import CHECKOUT
from cluster.workload.fleet import make_node
from nodestate.cli.cluster.local import to_table
from nodestate.client import SyncClient
from nodestate.config.settings import split_address
from nodestate.local.probe import Standing
from nodestate.local.processes import ServerProcess, lay_out, tied_group
from nodestate.testing import QUICK
from tests.waiting import until

DONE_S = 60.0


class Terminal(ExitStack):
    """A cluster on free ports, and the commands for it."""

    def __init__(self, count: int, capsys: pytest.CaptureFixture[str]) -> None:
        super().__init__()
        self.servers = lay_out(Path.cwd(), count=count, settings=QUICK)
        self.pids = open_cluster([files.config_path for files in self.servers]).pids
        self.output = Path("up.txt").read_text
        self._configs = [f"--config={files.config_path}" for files in self.servers]
        self._capsys = capsys

    def do(self, *command: str, code: int | None = 0) -> str:
        returned = main([*command, *self._configs])
        said = "".join(self._capsys.readouterr())
        assert code in {None, returned}, said
        return said

    def up(self, *flags: str) -> subprocess.Popen[bytes]:
        """Run `up` in the background until it is ready, or has ended."""
        with Path("up.txt").open("wb") as output:
            up = subprocess.Popen(
                [sys.executable, "-m", "cluster", "up", *self._configs, *flags],
                env={**os.environ, "PYTHONPATH": str(CHECKOUT)},
                stdout=output,
                stderr=output,
                process_group=tied_group(),
            )
        self.callback(self.enter_context(up).terminate)
        until(lambda: "\nready\n" in self.output() or up.poll() is not None)
        return up


@pytest.fixture
def terminal(request, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with Terminal(getattr(request, "param", 1), capsys) as made:
        yield made


@pytest.mark.release
@pytest.mark.parametrize("terminal", [3], indirect=True)
def test_a_cluster_is_isolated_killed_and_healed_and_ctrl_c_stops_all(terminal):
    do = terminal.do
    assert "no server is running" in do("heal", code=1)
    up = terminal.up()
    assert "no server is called 'server9'" in do("kill", "server9", code=1)
    refusal = do("up", code=1)
    assert f"already running, under process {up.pid}" in refusal
    assert "nodestate local down -address 127.0.0.1:" in refusal

    deposed = do("isolate", "leader").split()[0]
    until(lambda: f"{deposed} is isolated" in terminal.output())
    until(lambda: f"{deposed}: not healthy" in do("status", code=1))
    assert do("heal", "leader") == f"healed {deposed}\n"
    until(lambda: f"{deposed} serves again" in terminal.output())

    do("kill", "server2")
    until(lambda: "to start it again: " in terminal.output())
    assert "server2 was killed by SIGKILL" in terminal.output()
    assert "server2: does not answer" in do("status", code=1)
    advice = terminal.output().partition("to start it again: ")[2].splitlines()[0]
    assert shlex.split(advice)[1:3] == ["local", "heal"]
    assert advice.endswith(" server2")
    assert "started server2" in subprocess.check_output(shlex.split(advice), text=True)
    until(lambda: "server2 serves again" in terminal.output().partition(advice)[2])

    do("pause", "server3")
    up.send_signal(signal.SIGINT)

    assert up.wait(DONE_S) == 0
    assert terminal.output().splitlines().count("ready") == 1
    assert terminal.pids() == {}
    for files in terminal.servers:
        assert files.url in terminal.output()
        assert "server stopped" in files.log_path.read_text().splitlines()[-1]


@pytest.mark.release
def test_lab_up_outlives_its_last_server_and_heal_starts_that_server(terminal):
    up = terminal.up()

    terminal.do("kill", "server1")
    until(lambda: "to start it again: " in terminal.output())
    assert "started server1" in terminal.do("heal")

    terminal.do("kill", "server1")
    until(lambda: terminal.output().count("to start it again: ") == 2)
    up.send_signal(signal.SIGINT)
    assert up.wait(DONE_S) == 0


@pytest.mark.release
def test_data_outlives_a_killed_up_command_and_fresh_wipes_it(terminal):
    with SyncClient(terminal.servers[0].url) as client:
        up = terminal.up()
        client.agents.register(make_node(1))
        up.kill()
        up.wait()
        until(lambda: not terminal.pids())

        up = terminal.up()
        assert len(client.nodes.list()) == 1
        assert terminal.do("down") == "stopped\n"
        assert up.wait(DONE_S) == 0

        terminal.up("--fresh")
        assert client.nodes.list() == []
    assert "leads" in terminal.do("status")
    assert "started server1" in terminal.do("restart", "leader")


@pytest.mark.release
def test_a_server_that_does_not_start_is_reported_with_its_log(terminal):
    path = terminal.servers[0].config_path
    path.write_text("propose_timeout_s = 99\n" + path.read_text())

    assert terminal.up().wait(DONE_S) == 1
    assert "server1 ended" in terminal.output()
    assert "propose_timeout_s" in terminal.output()


@pytest.mark.release
def test_down_also_stops_a_server_that_was_started_by_hand(terminal):
    server = ServerProcess(terminal.servers[0])
    server.start()
    terminal.callback(server.kill)
    until(lambda: "leads" in terminal.do("status", code=None))

    assert "not started by `scripts/run`" in terminal.do("restart", "server1", code=1)
    assert "which is still running" in terminal.do("down")
    assert server.wait(within_s=DONE_S) == 0


@pytest.mark.parametrize("use", ["http", "peer"])
def test_a_port_in_use_is_named(terminal, use):
    address = getattr(terminal.servers[0], use)
    with socket.create_server(split_address(address)):
        assert f"port in use: {address}" in terminal.do("up", code=1)


def test_the_cluster_with_acls_has_its_own_data_and_is_the_default_while_it_runs(
    tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("cluster.commands.by_hand.PORT_DEFAULT", 0)

    cluster = open_cluster((), acl=True)

    assert cluster.token == open_cluster((), acl=True).token != ""
    assert cluster.servers[0].data_dir == tmp_path / ".data/acl/data/server1"
    with cluster.kept(fresh=False):
        assert open_cluster(()).servers == cluster.servers
    assert open_cluster(()).servers[0].data_dir == tmp_path / ".data/server1"


def test_acls_cannot_be_added_to_the_users_own_settings(terminal):
    assert "takes no --config" in terminal.do("up", "--acl", code=1)


def test_the_status_table_shows_each_servers_role_indexes_and_lag(tmp_path):
    standings = [
        Standing(role="leader", term=7, commit_index=20, applied_index=20),
        Standing(role="follower", applied_index=10, digest_index=5, digest="ab"),
        Standing(),
    ]

    table = to_table(lay_out(tmp_path), standings, {"server1": os.getpid()})

    assert [" ".join(line.split()[:7]) for line in table.splitlines()] == [
        "SERVER ROLE TERM COMMIT APPLIED LAG DIGEST",
        "server1 leads 7 20 20 0 -",
        "server2 follows 0 0 10 10 ab@5",
        "server3 down - - - - -",
    ]
    assert table.count("MiB") == 1
