"""Tests that a process fault counts only its own effects, even if another fault ended
the same server.
"""

import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from cluster.faults.catalogue import CATALOGUE, Act
from cluster.faults.machine import count_calls
from cluster.inside.orders import OrderFile
from cluster.real.servers import Member
from cluster.real.stage import RealStage
from cluster.scenario import Step
from nodestate.local.processes import stop_all
from nodestate.testing.simulated.network import Hindrance

pytestmark = pytest.mark.release

LOOP = ("sh", "-c", "while :; do sleep 0.01; done")
"""Stands in for a server: it calls the system over and over, and ends at a signal."""
NEVER = 100_000_000


@pytest.fixture
def stage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RealStage]:
    monkeypatch.setattr(
        Member, "start", lambda self, *_: self.process.start(command=LOOP)
    )
    made = RealStage(tmp_path, count=1, settings={})
    made.members["server1"].start()
    yield made
    stop_all([member.process for member in made.members.values()])


async def evidence(
    stage: RealStage, step: Step, *, is_hit: bool, is_killed: bool
) -> str:
    """Do a fault, and return what it saw of its own effect and of another's."""
    (member,) = stage.members.values()
    act = Act(stage, "act", stage.names)
    async with act, CATALOGUE[step.fault].do(act, **step.parameters):
        if is_hit:
            orders = OrderFile(stage.directory / f"{member.name}.orders")
            orders.note_effect(member.orders.disk[0].order_id)
        if is_killed:
            stage.kill(member.name)
    assert member.process.is_running
    return act.evidence()


@pytest.mark.parametrize("fault", ["kill_when", "tear_write"])
async def test_a_death_is_evidence_of_a_disk_fault_only_if_the_faults_order_took_effect(
    stage, fault
):
    step = Step(at_ms=0, fault=fault)

    assert await evidence(stage, step, is_hit=False, is_killed=True) == ""
    assert "died" in await evidence(stage, step, is_hit=True, is_killed=True)


@pytest.mark.skipif(shutil.which("strace") is None, reason="needs strace")
@pytest.mark.parametrize(("count", "is_killed"), [(3, False), (NEVER, True)])
async def test_kill_at_call_has_evidence_only_if_its_own_call_count_killed_the_server(
    stage, count, is_killed
):
    parameters = {"call": "wait4", "count": count}
    step = Step(at_ms=0, fault="kill_at_call", parameters=parameters)

    seen = await evidence(stage, step, is_hit=False, is_killed=is_killed)

    assert bool(seen) is not is_killed


async def test_a_restart_has_no_evidence_if_its_server_was_killed_instead(
    stage, monkeypatch
):
    """The one who asks it to stop finds it dead."""
    process = stage.members["server1"].process
    monkeypatch.setattr(
        process, "terminate", lambda: os.kill(process.pid, signal.SIGKILL)
    )

    step = Step(at_ms=0, fault="restart")
    assert await evidence(stage, step, is_hit=False, is_killed=False) == ""


def test_system_calls_in_a_trace_are_counted_per_thread(tmp_path):
    trace = tmp_path / "trace"
    trace.write_text(
        "7 fdatasync(4 <unfinished ...>\n"
        "8 fdatasync(5 <unfinished ...>\n"
        "7 <... fdatasync resumed>)          = 0\n"
        "7 fdatasync(4)                      = ?\n"
        "7 +++ killed by SIGKILL +++\n",
        encoding="utf-8",
    )

    assert count_calls(trace, "fdatasync") == 2
    assert count_calls(trace, "fsync") == 0
    assert count_calls(tmp_path / "none", "fsync") == 0


@pytest.mark.parametrize("is_started", [False, True])
@pytest.mark.parametrize(
    "fault", ["limit_files", "limit_memory", "pause", "slow_process", "slow_disk"]
)
async def test_a_fault_ends_without_error_after_another_fault_has_killed_its_server(
    stage, fault, is_started
):
    act = Act(stage, "act", stage.names)

    with stage.excused("server1"):
        async with act, CATALOGUE[fault].do(act):
            stage.kill("server1")
            if is_started:
                stage.start("server1")

    assert stage.is_running("server1")


def test_ending_one_of_two_faults_on_a_link_leaves_the_other_in_force(stage):
    link = stage._links.link("a", "b")

    with stage.hindered(Hindrance([("a", "b")], is_cut=True)):
        with stage.hindered(Hindrance([("a", "b")], extra_s=1)):
            assert (link.is_held, link.delay_s) == (True, 1)
        assert (link.is_held, link.delay_s) == (True, 0)
    assert link.is_plain
