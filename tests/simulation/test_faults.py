"""Tests that every kind of simulated fault takes effect, is noticed, and does no lasting harm."""

import pytest

from cluster.checkers.raft import EXACTLY_ONCE
from cluster.commands.run import play_one
from cluster.faults.catalogue import CATALOGUE, Value
from cluster.flaws import play_broken
from cluster.scenario import Environment, Scenario, Step
from cluster.scenarios.generator import SETTINGS
from cluster.stage import FOLLOWER, LEADER, Engine
from cluster.workload.operations import Workload, Write

pytestmark = pytest.mark.slow

SIMULATED = [
    name
    for name, fault in CATALOGUE.items()
    if fault.number and Engine.SIM in fault.engines()
]
SMALL: dict[str, Value] = {
    **SETTINGS,
    "snapshot_entries": 10,
    "snapshot_tail_entries": 0,
}
TARGETS = {
    "bridge": FOLLOWER,  # the leader would be missed by nobody
    "chase_leader": "",
    "cut_snapshot": "",
    "ring": "",
    "rolling_restart": "",
}
BESIDE = {
    "add": Step(
        at_ms=500, fault="remove", target=LEADER, parameters={"member": "server3"}
    ),
    # Who was down for that long needs a snapshot when it is back.
    "cut_snapshot": Step(at_ms=1010, fault="kill", target=FOLLOWER, for_ms=1000),
}
TOLD: dict[str, dict[str, Value]] = {
    "add": {"member": "server3"},
    "remove": {"member": "server3"},
    "lose": {"percent": 60},
    "drift_clock": {"percent": 300},
}


def scenario_with(name: str, *, for_ms: int = 0, until: str = "") -> Scenario:
    step = Step(
        at_ms=1000,
        fault=name,
        target=TARGETS.get(name, LEADER),
        parameters=TOLD.get(name, {}),
        for_ms=for_ms,
        until=until,
    )
    return Scenario(
        name=name,
        servers=5 if name == "ring" else 3,
        # A follower lacks compacted entries only after many writes.
        duration_ms=5000 if name == "starve" else 3000,
        settings=SMALL,
        environment=Environment(chunk_bytes=300),
        workload=Workload(operations_per_s=30),
        steps=(*([BESIDE[name]] if name in BESIDE else []), step),
    )


@pytest.mark.sweep
@pytest.mark.parametrize("name", SIMULATED)
def test_a_fault_is_noticed_and_harms_nothing(name):
    verdict = play_one(scenario_with(name))

    assert verdict.violations == ()
    assert verdict.counts[f"fault {name}"] == 1
    assert verdict.counts[f"observed {name}"] == 1


def test_an_isolation_ends_after_its_duration_so_that_more_writes_succeed():
    """Somebody leads again long before the end, or nothing could be written then."""
    cut_off = scenario_with("isolate")
    healed = scenario_with("isolate", for_ms=300)

    done = [play_one(one).counts["writes done"] for one in (cut_off, healed)]

    assert done[0] < done[1]


def test_a_follower_is_starved_until_it_needs_a_snapshot():
    starved = play_one(scenario_with("starve"))

    assert starved.counts["snapshots installed"] >= 1


def test_an_isolation_until_leader_changed_causes_an_election_and_no_violation():
    verdict = play_one(scenario_with("isolate", until="leader_changed"))

    assert verdict.violations == ()
    assert verdict.counts["elections"] >= 2


def test_a_retry_through_a_server_whose_clock_is_a_day_ahead_is_applied_once():
    day = {"by_ms": 86_400_000}
    steps = (
        Step(at_ms=0, fault="jump_clock", target="server2", parameters=day),
        Step(at_ms=0, fault="lose_answers", target="server1"),
    )
    write = Write(
        at_ms=500, op=1, server="server1", verb="register", node="n0", is_retried=True
    )

    scenario = Scenario(name="a day ahead", steps=steps, operations=(write,))

    assert play_one(scenario).violations == ()
    # Keys expire by the leader's mark, so even a wrong timestamp expires none.
    flawed = play_broken("trusts_its_own_clock", scenario).violations
    assert EXACTLY_ONCE not in {one.promise for one in flawed}
