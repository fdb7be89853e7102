"""Tests the configurations, ports and processes of local servers."""

import os
import signal
import socket
import subprocess
import sys
import tomllib
from pathlib import Path

import psutil
import pytest

from nodestate.config.sources import load_config
from nodestate.local.processes import (
    FREE_PORTS,
    START_S_MAX,
    ServerProcess,
    StartDeadline,
    is_port_free,
    lay_out,
    read_server_files,
    take_free_ports,
)
from nodestate.model.node import DYNAMIC_PORT_MIN
from tests.fakes import FakeClock

ROOT = Path(__file__).parents[2]


def test_each_generated_server_config_loads(tmp_path):
    servers = lay_out(tmp_path, settings={"log_level": "debug"})

    configs = [load_config(files.config_path, {}, {}) for files in servers]

    assert [config.name for config in configs] == ["server1", "server2", "server3"]
    assert [config.http for config in configs] == [files.http for files in servers]
    assert {config.log_level for config in configs} == {"debug"}
    assert len({entry for config in configs for entry in config.servers}) == 3


def test_no_two_servers_share_a_port_or_a_directory(tmp_path):
    servers = lay_out(tmp_path, count=5)

    addresses = {files.http for files in servers} | {files.peer for files in servers}

    assert len(addresses) == 10
    assert len({files.data_dir for files in servers}) == 5


def test_a_servers_paths_and_addresses_are_read_back_from_its_config(tmp_path):
    (files,) = lay_out(tmp_path, count=1)

    assert read_server_files(files.config_path, directory=tmp_path) == files


def test_the_local_servers_use_the_ports_that_the_documentation_names(pytestconfig):
    local = pytestconfig.rootpath / "cluster" / "local"

    files = [
        read_server_files(path, directory=local)
        for path in sorted(local.glob("*.toml"))
    ]

    assert [f.http for f in files] == [
        "127.0.0.1:4646",
        "127.0.0.1:5646",
        "127.0.0.1:6646",
    ]
    assert [f.peer for f in files] == [
        "127.0.0.1:4647",
        "127.0.0.1:5647",
        "127.0.0.1:6647",
    ]


@pytest.mark.parametrize("value", ['a "quoted" text', 7, 0.25, True])
def test_settings_are_written_as_toml_reads_them(tmp_path, value):
    (files,) = lay_out(tmp_path, count=1, settings={"anything": value})

    read = tomllib.loads(files.config_path.read_text(encoding="utf-8"))

    assert read["anything"] == value


def test_log_tail_returns_the_last_lines_or_says_that_there_is_no_log(tmp_path):
    (files,) = lay_out(tmp_path, count=1)
    process = ServerProcess(files)
    files.log_path.parent.mkdir()
    files.log_path.write_text("".join(f"line {n}\n" for n in range(100)))

    assert process.log_tail().splitlines()[-1] == "line 99"
    files.log_path.unlink()
    assert process.log_tail() == "(there is no log)"


def test_the_end_of_a_log_has_no_line_of_an_earlier_run(tmp_path):
    (files,) = lay_out(tmp_path, count=1)
    process = ServerProcess(files)
    files.log_path.parent.mkdir()
    files.log_path.write_text("old\n")

    process.start(command=["echo", "new"])
    process._process.wait()

    assert process.log_tail() == "new"


RUN = """
import os, sys
from pathlib import Path
from nodestate.local.processes import ServerProcess, read_server_files

directory = Path.cwd()
server = ServerProcess(read_server_files(directory / "server1.toml", directory=directory))
server.start(command=sys.argv[1:])
input()
server.freeze()
print("frozen", flush=True)
input()
"""


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_no_server_outlives_the_run_that_started_it(tmp_path, number):
    (files,) = lay_out(tmp_path, count=1)
    files.log_path.parent.mkdir()
    # Who reads from a pipe is told when the last process that could write is gone.
    os.mkfifo(files.log_path)
    run = subprocess.Popen(
        [sys.executable, "-c", RUN, "sh", "-c", "echo started; sleep 1000"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        process_group=0,
    )
    with files.log_path.open("rb") as log:
        assert log.readline() == b"started\n"
        run.stdin.write(b"\n")
        run.stdin.flush()
        assert run.stdout.readline() == b"frozen\n"
        # As `timeout` does, and who runs it.
        os.killpg(run.pid, number)
        assert log.read() == b""

    run.communicate()
    assert run.returncode == -number


def test_a_port_that_somebody_listens_at_is_not_free():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"

        assert not is_port_free(address)

    assert is_port_free(address)


@pytest.mark.slow
def test_a_claimed_port_cannot_be_claimed_by_another_process():
    command = (
        "from nodestate.local.processes import _claim_port; print(_claim_port({}))"
    )
    (port,) = take_free_ports(1)

    elsewhere = subprocess.run(
        [sys.executable, "-c", command.format(port)],
        capture_output=True,
        check=True,
        cwd=ROOT,
    )

    assert elsewhere.stdout == b"False\n"


def test_a_port_for_udp_can_be_bound_for_udp():
    (port,) = take_free_ports(1, for_udp=True)

    with socket.socket(type=socket.SOCK_DGRAM) as gossip:
        gossip.bind(("127.0.0.1", port))

        assert is_port_free(f"127.0.0.1:{port}")


def test_no_task_is_given_the_port_of_a_server():
    assert FREE_PORTS.stop <= DYNAMIC_PORT_MIN


def test_free_ports_are_distinct_unused_and_below_the_ephemeral_range():
    ports = take_free_ports(6)

    assert len(set(ports)) == 6
    assert all(port in FREE_PORTS for port in ports)
    assert all(is_port_free(f"127.0.0.1:{port}") for port in ports)


@pytest.mark.skipif(
    psutil.MACOS, reason="needs a process status that tells running from sleeping"
)
def test_the_start_deadline_is_extended_while_a_process_is_busy():
    clock = FakeClock()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as idle:
        idle.send_signal(signal.SIGSTOP)
        os.waitpid(idle.pid, os.WUNTRACED)
        busy = StartDeadline(30, lambda: [idle.pid, os.getpid()], clock)
        stuck = StartDeadline(30, lambda: [idle.pid], clock)
        seen = []
        for seconds in (20, 20, START_S_MAX):
            clock.pause(seconds)
            seen.append((busy.is_over(), stuck.is_over()))
        idle.kill()

    assert seen == [(False, False), (False, True), (True, True)]


def test_on_macos_a_running_process_does_not_extend_the_start_deadline(monkeypatch):
    monkeypatch.setattr("psutil.MACOS", True)
    clock = FakeClock()
    deadline = StartDeadline(30, lambda: [os.getpid()], clock)

    clock.pause(31)

    assert deadline.is_over()
