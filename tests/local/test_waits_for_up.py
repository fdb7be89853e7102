"""Tests the commands of `nodestate local` that wait, or meet an `up` that is unready or suspended."""

import signal
import sys

import psutil
import pytest

from nodestate.client import SyncClient
from nodestate.local.cluster import CONFIGS, LocalCluster
from tests.cli.conftest import run_command
from tests.local.running import DONE_S, running_up
from tests.waiting import WORK_DEADLINE_S, until

pytestmark = pytest.mark.slow

HELD_UP = """
import pathlib, runpy
from nodestate.local import keeper

async def wait_for_leader(*arguments, real=keeper.wait_for_leader, **options):
    while not pathlib.Path("go").exists():
        options["check"]()
        await keeper.asyncio.sleep(keeper.POLL_S)
    return await real(*arguments, **options)

keeper.wait_for_leader = wait_for_leader
runpy.run_module("nodestate", run_name="__main__")
"""
"""A `nodestate` whose `up` does not become ready before the file `go` exists."""


def local(address, line, code=0):
    ran = run_command(["local", *line.split()], environment={"NODESTATE_ADDR": address})
    assert ran.code == code, ran
    return ran.out + ran.err


def test_commands_before_ready_are_carried_out_and_their_faults_end(tmp_path):
    program, flags = (sys.executable, "-c", HELD_UP), ("-servers=1", "-data-dir=kept")
    with running_up(tmp_path, *flags, program=program, awaited="starting") as up:
        kept = tmp_path / "kept"
        cluster = LocalCluster([*kept.glob(CONFIGS)], kept, print)
        until(cluster.pids)

        for line in ("pause server1 -for 1ms", "kill server1 -for 200ms"):
            local(cluster.addresses, line)
            until(lambda: not cluster.faults())
        local(cluster.addresses, "restart server1")
        (tmp_path / "go").touch()

        until(lambda: "\nready\n" in up.output(), WORK_DEADLINE_S)


def test_status_names_a_suspended_up_and_commands_that_need_up_wake_it(tmp_path):
    with running_up(tmp_path, "-servers=1", "-nodes=1") as up:
        keeper = psutil.Process(up.process.pid)

        def suspend():
            keeper.suspend()
            until(lambda: keeper.status() == psutil.STATUS_STOPPED)

        def is_whole():
            line, address = ["local", "status"], {"NODESTATE_ADDR": up.addresses}
            return run_command(line, environment=address).code == 0

        try:
            suspend()
            assert "up` is suspended" in local(up.addresses, "status", code=1)
            for line in ("pause server1 -for 1ms", "revive simulated-00000", "heal"):
                suspend()
                assert "up` was suspended" in local(up.addresses, line)
                until(is_whole)
            suspend()
            assert local(up.addresses, "down").endswith("stopped\n")
            assert up.process.wait(DONE_S) == 0
        finally:
            up.process.send_signal(signal.SIGCONT)


def test_a_fault_of_clocks_and_its_healing_return_once_the_step_is_logged(tmp_path):
    with running_up(tmp_path, "-servers=1") as up:
        until(lambda: "version.raise" in local(up.addresses, "log"))
        with SyncClient(up.addresses) as client:
            for line, step in ("skew-clock server1 -by 90m", "+1h30m"), ("heal", "-1h"):
                local(up.addresses, line)

                titles = (one.title for one in client.status.doctor().findings)
                assert f"made a step: {step}" in "".join(titles)
