"""Tests that sleeps, set clocks and outages stop no work early, and that the lab would notice."""

from collections import Counter

import pytest

from cluster.checkers.true_time import TrueTime
from cluster.commands.run import play_one, play_seeds
from cluster.flaws import is_shown
from cluster.flaws.museum import read_directed
from cluster.scenario import Scenario, Step
from cluster.scenarios.generator import AGENTS, CLOCKS
from cluster.simulation.servers import SimulatedCluster
from cluster.simulation.storm import SETTINGS
from cluster.workload.operations import Enlist, RunJob
from tests.build import SECOND_NS
from tests.replication.clusters import in_virtual_time, leader_of

NIGHT_S = 8 * 3600


@in_virtual_time
async def test_a_sleep_moves_both_clocks_and_no_timer():
    cluster = SimulatedCluster(1, 1, SETTINGS)
    await cluster.start("server1")
    clock = (await leader_of(cluster)).own_clock
    wall_ns, monotonic_s = clock.now_ns(), clock.monotonic_s()
    clock.call_later(1, lambda: cluster.sleep(NIGHT_S * SECOND_NS))

    await clock.sleep(5)

    assert (clock.now_ns() - wall_ns) / SECOND_NS == pytest.approx(NIGHT_S + 5)
    assert clock.monotonic_s() - monotonic_s == pytest.approx(NIGHT_S + 5)
    await cluster.stop()


@pytest.mark.parametrize(("away_s", "most_s"), [(20, 40), (40, 20)])
def test_a_time_without_a_leader_may_count_only_if_it_is_short(away_s, most_s):
    now_s = 0
    time = TrueTime(["server1"], lambda: now_s)
    for now_s in [*range(11), *range(10 + away_s, 21 + away_s)]:
        time.on_leading(term=1 if now_s <= 10 else 2)
    time.finish(faults=(), writes_s=())

    assert (time.least_s(1, now_s), time.most_s(1, now_s)) == (19, most_s - 1)


@pytest.mark.parametrize(("by_s", "least_s"), [(-60, -15), (-90, 15)])
def test_a_move_back_may_cancel_a_downtime_that_counts_from_the_last_write(
    by_s, least_s
):
    now_s = 0
    time = TrueTime(["server1"], lambda: now_s)
    for now_s in [*range(51), *range(55, 71)]:
        if now_s == 55:
            time.on_move("server1", by_s * SECOND_NS)
            time.on_start("server1")
        time.on_leading(term=1 if now_s <= 50 else 2)
    time.finish(faults=(), writes_s=[20])

    assert time.least_s(20, now_s) == least_s


@pytest.mark.slow
def test_drawn_steps_fall_amid_each_kind_of_deadline_and_break_no_promise():
    verdicts = play_seeds([7], 0, CLOCKS) + play_seeds([20], 0, AGENTS)
    counts = sum((Counter(one.counts) for one in verdicts), Counter())

    assert [(one.seed, one.violations) for one in verdicts if one.violations] == []
    for kind in "drain", "deployment", "unknown", "record":
        assert counts[f"waits judged across a step: {kind}"] > 0, kind
    for what in "fault sleep", "holds judged", "tokens accepted", "tokens refused":
        assert counts[what] > 0, what


@pytest.mark.slow
@pytest.mark.parametrize(("target", "step_count"), [("leader", 0), ("all", 1)])
def test_a_long_pause_is_a_step_only_if_no_server_went_on(target, step_count):
    job = RunJob(
        at_ms=2000,
        op=1,
        server="leader",
        job="web",
        kind="service",
        count=1,
        max_parallel=1,
        cpu=50,
    )
    scenario = Scenario(
        name="a long pause",
        duration_ms=40_000,
        has_jobs=True,
        steps=(Step(at_ms=3000, fault="pause", target=target, for_ms=35_000),),
        operations=(Enlist(at_ms=100, node="n1", cpu=1000), job),
    )

    played = play_one(scenario)

    assert played.violations == ()
    assert played.counts.get("steps logged", 0) == step_count


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "moves_no_drain_at_a_step",
        "moves_deadlines_only_ahead",
        "logs_a_step_twice",
        "lets_tokens_outlast_a_step",
    ],
)
def test_each_promise_about_steps_can_fail(name):
    """`test_mutants` has the other flaws of steps."""
    assert is_shown(name, read_directed()[name])
