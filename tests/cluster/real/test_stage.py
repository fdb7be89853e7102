"""Tests a short fault storm on real processes: the faults take effect, and no
process is left behind.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from cluster.checkers.everything import check_history
from cluster.checkers.jobs import check_work
from cluster.checkers.verdicts import Result
from cluster.faults.catalogue import CATALOGUE, Act
from cluster.history import LAB_WORKS, Answer, History, VariableVerb, Verb, read_history
from cluster.play import TOO_FEW, Player
from cluster.real.run import play_real, stage_for
from cluster.scenario import Scenario, Step, decode_scenario
from cluster.stage import NOBODY
from cluster.workload.fleet import node_id
from cluster.workload.operations import Follow, Read, Write

pytestmark = pytest.mark.release

SCENARIO = """
name = "a short storm"
duration_ms = 15000  # so that a follower gets a second answer between two elections
has_jobs = true
parts = ["variables", "rotations", "launches", "services", "followers"]
workload = { clients = 6, operations_per_s = 150.0, nodes = 12, watchers = 1 }
steps = [
  { at_ms = 300, fault = "kill", target = "leader", for_ms = 300 },
  { at_ms = 400, fault = "pause", target = "follower", for_ms = 200 },
  { at_ms = 1200, fault = "isolate", target = "leader", until = "leader_changed" },
]
"""


async def play(scenario: Scenario, directory) -> History:
    stage = stage_for(scenario, directory)
    history = read_history(
        await play_real(stage, scenario, Player(stage, scenario, {}))
    )
    assert not any(map(stage.is_running, stage.names))
    return history


async def test_a_short_storm_has_observed_faults_and_no_violation(tmp_path):
    history = await play(decode_scenario(SCENARIO), tmp_path)

    assert history.remarks == []
    # After a long election the scenario is over before its last fault, which is then repeated.
    observed = sorted(fault.kind for fault in history.faults if fault.observed)
    assert observed == ["isolate", "kill", "pause"]
    done = {one.verb for one in history.operations if one.answer is Answer.DONE}
    assert done > {Verb.READ}
    assert {one.result for one in check_work(history)} == {Result.HELD}
    assert any(one.is_last and one.value for one in history.variables)
    assert VariableVerb.ROTATE in {one.verb for one in history.variables}
    assert any(one.is_partial for one in history.listings)
    assert history.run.healed_ns > 0
    assert [str(one) for one in check_history(history) if one.first] == []


async def test_impossible_or_broken_faults_are_recorded_and_the_scenario_goes_on(
    tmp_path, monkeypatch
):
    @asynccontextmanager
    async def broken(act: Act) -> AsyncIterator[None]:
        raise LookupError(act.name)
        yield

    monkeypatch.setitem(CATALOGUE, "flood", CATALOGUE["flood"]._replace(do=broken))
    steps = (
        Step(at_ms=0, fault="wipe"),
        Step(at_ms=0, fault="flood"),
        Step(at_ms=1, fault="kill", target="minority", for_ms=100),
        Step(at_ms=2, fault="park_watchers", for_ms=2000, parameters={"count": 4}),
    )
    scenario = Scenario(name="alone", servers=1, duration_ms=2100, steps=steps)

    history = await play(scenario, tmp_path)

    assert [(one.kind, one.skipped) for one in history.faults if one.kind != "flood"][
        :3
    ] == [
        ("wipe", TOO_FEW),
        ("kill", NOBODY),
        ("park_watchers", ""),
    ]
    assert {one.promise for one in history.remarks} == {LAB_WORKS}
    assert any("queries waited" in one.observed for one in history.faults)


async def test_a_scenarios_steps_and_operations_are_played_as_written(tmp_path):
    steps = (
        Step(at_ms=100, fault="pause", target="server1"),
        Step(at_ms=200, fault="kill", target="server2"),
        Step(at_ms=300, fault="isolate", target="server3"),
        Step(at_ms=800, fault="start"),
        Step(at_ms=900, fault="heal"),
    )
    operations = (
        Write(at_ms=0, op=1, server="server1", node="n1", verb="register"),
        Follow(at_ms=0, op=2, server="server1", node="n1", wait_ms=500),
        Write(at_ms=50, op=3, server="server1", node="n1", verb="close"),
        Read(at_ms=1600, op=4, server="server2", node="n1"),
    )
    scenario = Scenario(
        name="open", duration_ms=1500, steps=steps, operations=operations
    )

    history = await play(scenario, tmp_path)

    assert history.remarks == []
    asked = sorted(history.operations, key=lambda one: one.called_ns)[:3]
    assert [(one.client, one.verb, one.server) for one in asked] == [
        ("op1", Verb.REGISTER, "server1"),
        ("op3", Verb.CLOSE, "server1"),
        ("op4", Verb.READ, "server2"),
    ]
    assert {one.node for one in asked} == {node_id(1)}
    assert asked[2].called_ns >= 1_600_000_000
    assert {one.client for one in history.watches} == {"op2"}
    faults = {fault.kind: fault for fault in reversed(history.faults)}
    assert faults.keys() == {step.fault for step in steps}
    for kind in ("pause", "kill", "isolate"):
        assert faults[kind].ended_ns >= 1_500_000_000
    assert faults["start"].observed == "for server2"
    assert faults["heal"].began_ns < faults["pause"].ended_ns
