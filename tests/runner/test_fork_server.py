"""Tests that a process from the tests' fork server behaves like one that was started in
the ordinary way.
"""

import os
import signal
import subprocess
import sys

import psutil
import pytest

from nodestate.local.processes import tied_group
from tests.local.running import is_alive, running_up
from tests.waiting import until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="forks only on Linux"),
]

NODESTATE = [sys.executable, "-m", "nodestate"]
WAITING = [*NODESTATE, "job", "validate", "-"]


def is_fork(process):
    return psutil.Process(process.pid).cmdline()[0].startswith("//")


def test_a_fork_is_a_child_in_its_group_that_can_be_killed():
    with subprocess.Popen(
        WAITING, stdin=subprocess.PIPE, process_group=tied_group()
    ) as process:
        assert is_fork(process)
        assert psutil.Process(process.pid).ppid() == os.getpid()
        assert os.getpgid(process.pid) == tied_group()
        process.kill()
        assert process.wait() == -signal.SIGKILL


def test_a_fork_has_its_directory_environment_streams_and_exit_code(tmp_path):
    (tmp_path / "it.toml").write_text('name = "server1"\ndata_dir = "data"\n')

    ran = subprocess.run(
        [*NODESTATE, "agent", "-check", "-config", "it.toml"],
        cwd=tmp_path,
        env={**os.environ, "NODESTATE_LOG_LEVEL": "loud"},
        capture_output=True,
        check=False,
    )

    assert (ran.returncode, ran.stdout) == (1, b"")
    assert b"loud" in ran.stderr


def test_proc_shows_the_arguments_and_the_environment_of_a_fork():
    environment = {**os.environ, "NOMAD_REGION": "north"}
    with subprocess.Popen(WAITING, stdin=subprocess.PIPE, env=environment) as process:
        shown = psutil.Process(process.pid)
        assert shown.cmdline()[1:] == WAITING[1:]
        assert shown.environ() == environment
        process.kill()


def test_a_fork_of_up_forks_its_servers_and_leaves_no_process(tmp_path):
    with running_up(tmp_path, "-servers=1") as up:
        processes = up.descendants()
        (server,) = (one for one in processes if "agent" in one.cmdline())
        assert is_fork(server)

    until(lambda: not any(map(is_alive, processes)))


def test_a_changed_python_startup_variable_starts_a_process_without_the_fork_server():
    environment = {**os.environ, "PYTHONHASHSEED": "77"}
    with subprocess.Popen(WAITING, stdin=subprocess.PIPE, env=environment) as process:
        assert not is_fork(process)
        process.kill()


def test_another_checkout_runs_its_own_code(tmp_path):
    (tmp_path / "nodestate").mkdir()
    (tmp_path / "nodestate" / "__init__.py").write_text("raise SystemExit(7)")

    assert subprocess.call(NODESTATE, cwd=tmp_path) == 7


@pytest.mark.unforked
def test_a_marked_test_starts_processes_without_the_fork_server():
    with subprocess.Popen(WAITING, stdin=subprocess.PIPE) as process:
        assert not is_fork(process)
        process.kill()
