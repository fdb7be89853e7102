"""Tests that real agents on simulated machines keep their promises, whichever
faults strike them.
"""

import re
from collections import Counter
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster.checkers.replacements import REPLACED
from cluster.commands.run import play_one, play_seeds
from cluster.flaws import is_shown, play_broken
from cluster.flaws.museum import read_directed
from cluster.scenario import decode_scenario, encode_scenario, read_scenario
from cluster.scenarios.generator import AGENTS, SILENCE, draw_scenario
from cluster.workload.operations import (
    BreakDisk,
    EndAgent,
    EndProcess,
    OpenNode,
    Partition,
    RestartTask,
    SetChecks,
)

SCENARIO_FILES = Path(__file__).parent / "scenarios"
SEEDS = [*range(1, 41), 75]
"""Only the last of these seeds has a task that ends during a hang."""
EFFECTS = {
    "agents ended by power_cut",
    "agents ended by reboot",
    "agents ended by stop",
    "agents started in a hang",
    "answers of learnt servers",
    "clocks stepped under tasks",
    "crashes at a write",
    "ends hidden by a hang",
    "exit codes lost",
    "failed writes",
    "fences judged after a restart",
    "files damaged",
    "healthy verdicts judged",
    "instances withheld as critical",
    "instances withheld as stopping",
    "members replaced",
    "messages lost in a partition",
    "other nodes' instances answered",
    "own instances answered",
    "refusals of a node",
    "removed runs brought back",
    "restarts by a user",
    "restore_state done",
    "rows judged after a copy",
    "runs taken up",
    "shutdowns judged",
    "signals after an unlisting judged",
    "signals held up by a hang",
    "starts after a move judged",
    "sticky disks judged after a replacement",
    "sticky disks judged at a shutdown",
    "stop_allocation done",
    "successes judged",
    "writes without room",
}


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(SEEDS[:10], id="some", marks=pytest.mark.slow),
        pytest.param(SEEDS, id="all", marks=pytest.mark.release),
    ],
)
def test_real_agents_break_no_promise_and_each_kind_of_fault_takes_effect(seeds):
    verdicts = play_seeds(seeds, 0, AGENTS)
    counts = sum((Counter(one.counts) for one in verdicts), Counter())

    assert [(one.seed, one.violations) for one in verdicts if one.violations] == []
    assert counts["runs taken up"] > 0
    if seeds == SEEDS:
        assert EFFECTS - {name.partition(":")[0] for name in counts} == set()


SILENCE_SEEDS = range(1, 13)
SILENCE_EFFECTS = {
    "addresses changed",
    "answers judged after a death",
    "deaths judged",
    "instances withheld as unreachable",
    "lost work judged at a return",
    "lost work judged that was replaced",
    "messages held up by one server's link",
    "missed heartbeats judged",
    "names of suspects judged",
    "observed pause",
    "retired nodes judged",
    "serving instances judged at a take-back",
    "sockets opened",
    "sticky disks judged after a restore",
    "sticky disks judged that a restore forgot",
    "sticky replacements judged",
    "suspected work judged",
    "templates judged beside a suspect",
    "waits for returned nodes judged",
    "work judged after an outage",
    "work judged in a cut",
}


@pytest.mark.slow
def test_silent_nodes_break_no_promise_and_exercise_every_silence_check():
    verdicts = play_seeds(SILENCE_SEEDS, 0, SILENCE)
    counts = sum((Counter(one.counts) for one in verdicts), Counter())

    assert [(one.seed, one.violations) for one in verdicts if one.violations] == []
    assert SILENCE_EFFECTS - counts.keys() == set()


@pytest.mark.slow
@pytest.mark.parametrize("family", [AGENTS, SILENCE])
def test_a_scenario_with_real_agents_plays_the_same_from_its_file(family):
    scenario = draw_scenario(2, 1, family)

    assert play_one(decode_scenario(encode_scenario(scenario))) == play_one(scenario)


@pytest.mark.slow
def test_an_agent_whose_record_is_behind_does_not_report_a_dead_task_as_pending():
    scenario = read_directed()["believes_its_record_before_the_servers"]
    cut_off = Partition(at_ms=2900, node="m1", for_ms=1000)
    slow = BreakDisk(at_ms=3500, node="m1", how="slow", for_ms=3000)
    trace = []

    play_one(
        replace(
            scenario, operations=(*scenario.operations, cut_off, slow), duration_ms=7000
        ),
        trace,
    )

    states = re.findall(r"'main': '(\w+)'", "".join(text for *_, text in trace))
    assert set(states[states.index("dead") :]) == {"dead"}


OWN_NEWS = {
    "a check fails, and only the next agent reaches a server": (
        Partition(at_ms=3500, node="m1", how="refused", for_ms=4000),
        SetChecks(at_ms=4000, node="m1"),
        EndAgent(at_ms=7000, node="m1", for_ms=1000),
    ),
    "a task ends while the record is being saved": (
        BreakDisk(at_ms=3900, node="m1", how="slow", for_ms=2000),
        RestartTask(at_ms=4000, node="m1"),
        EndProcess(at_ms=4010, node="m1", place=1),
    ),
    "a task is gone, and its sibling is still sought": (
        BreakDisk(at_ms=3900, node="m1", how="slow", for_ms=3000),
        EndAgent(at_ms=4000, node="m1", how="reboot"),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", OWN_NEWS)
def test_a_node_resolves_no_service_instance_that_it_has_seen_fail(case):
    scenario = read_directed()["waits_for_servers_to_tell_of_its_own_checks"]
    machine, job, *_ = scenario.operations
    machine = replace(machine, asks=("main", "second"))
    job = replace(job, tasks=(*job.tasks, replace(job.tasks[0], name="second")))

    played = play_one(replace(scenario, operations=(machine, job, *OWN_NEWS[case])))

    assert not played.violations


@pytest.mark.slow
def test_service_names_are_saved_if_a_full_disk_frees_up_during_agent_shutdown():
    scenario = read_directed()["saves_no_names_at_its_end"]
    full = BreakDisk(at_ms=3900, node="m0", how="full", for_ms=3000)
    cut_off = Partition(at_ms=4790, node="m0", how="silent", for_ms=9000)
    operations = sorted((*scenario.operations, full, cut_off), key=lambda x: x.at_ms)

    played = play_one(replace(scenario, operations=operations, duration_ms=14000))

    assert not played.violations


@pytest.mark.slow
def test_a_failed_allocation_does_not_become_healthy_when_its_checks_are_gone():
    scenario = read_directed()["waits_for_servers_to_tell_of_its_own_checks"]
    machine, job, *_ = scenario.operations
    tasks = (*job.tasks, replace(job.tasks[0], name="second"))
    operations = (
        replace(machine, asks=("group",)),
        replace(job, tasks=tasks, has_service=True, restart_attempts=0),
        SetChecks(at_ms=2000, node="m1"),
        BreakDisk(at_ms=3900, node="m1", how="slow", for_ms=3000),
        EndAgent(at_ms=4000, node="m1"),
        EndProcess(at_ms=4050, node="m1"),
    )

    assert not play_one(replace(scenario, seed=12, operations=operations)).violations


@pytest.mark.slow
def test_a_sticky_disk_moves_after_a_rules_drain_is_cancelled_during_a_shutdown():
    name = "a-sticky-disk-moves-after-a-drain-is-cancelled-in-a-shutdown"

    played = play_one(read_scenario(SCENARIO_FILES / f"{name}.toml"))

    assert not played.violations
    assert played.counts["sticky disks moved after a cancelled drain"] > 0


@pytest.mark.slow
def test_moving_state_at_a_reboot_is_caught_even_after_a_rules_cancelled_drain():
    name = "a-node-reboots-after-a-rule-has-cancelled-its-drain"
    scenario = read_scenario(SCENARIO_FILES / f"{name}.toml")

    assert is_shown("moves_state_at_a_shutdown", scenario)


@pytest.mark.slow
def test_a_sticky_disk_is_still_checked_past_failed_batch_work_without_a_new_version():
    name = "a-new-version-follows-sticky-batch-work-that-failed-before-it-ran"
    scenario = read_scenario(SCENARIO_FILES / f"{name}.toml")
    rescheduled = replace(scenario, operations=scenario.operations[:-1])

    assert not play_one(scenario).violations
    assert not play_one(rescheduled).violations
    assert is_shown("takes_over_no_disk", rescheduled)


@pytest.mark.slow
def test_a_promoted_canarys_sticky_disk_is_checked_at_its_replacement():
    played = play_one(read_directed()["takes_over_no_disk"])

    assert not played.violations
    assert played.counts["sticky disks judged after a promotion"] == 1


@pytest.mark.slow
def test_a_canarys_sticky_disk_is_checked_though_the_old_version_started_later():
    name = "a-sticky-canary-is-placed-before-its-old-version-and-replaced"
    scenario = read_scenario(SCENARIO_FILES / f"{name}.toml")

    assert play_one(scenario).counts["sticky disks judged after a promotion"] == 1


@pytest.mark.slow
def test_batch_work_shown_complete_with_both_copies_killed_is_a_violation():
    name = "killed-copies-of-returned-batch-work-are-complete"
    scenario = read_scenario(SCENARIO_FILES / f"{name}.toml")

    assert is_shown("lets_no_copy_win_a_reconnect", scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "drains_batch_work_before_the_deadline",
        "keeps_a_recovered_node_closed",
        "lets_a_dead_copy_win_a_reconnect",
        "opens_a_drained_node_after_a_reboot",
        "overlooks_a_driver_that_recovers",
        "updates_all_that_fails_at_once",
    ],
)
def test_flaws_in_the_work_of_real_agents_are_found_without_a_targeted_fault(name):
    scenario = read_directed()[name]

    assert not play_one(scenario).violations
    assert is_shown(name, scenario)


@pytest.mark.slow
def test_the_final_check_waits_for_a_rules_recover_after():
    scenario = read_directed()["keeps_a_recovered_node_closed"]
    machine, rule, *reports = scenario.operations
    operations = (machine, replace(rule, recover_ms=30_000), *reports)

    played = play_one(replace(scenario, operations=operations))

    assert not played.violations
    assert played.counts["nodes opened by rules"] == 1


@pytest.mark.slow
def test_a_system_job_may_stay_on_a_closed_node_through_the_drain_of_a_shutdown():
    scenario = read_directed()["opens_a_drained_node_after_a_reboot"]
    machine, job, _, shutdown = scenario.operations
    close = OpenNode(at_ms=3000, op=2, server="leader", node="m1", is_open=False)

    played = play_one(replace(scenario, operations=(machine, job, close, shutdown)))

    assert not played.violations
    assert played.counts["drains completed"] == 1


@pytest.mark.slow
def test_lost_drained_batch_work_with_reschedule_attempts_must_be_replaced():
    name = "drained-batch-work-without-attempts-is-lost"
    scenario = read_scenario(SCENARIO_FILES / f"{name}.toml")
    machine, job, *others = scenario.operations
    operations = (machine, replace(job, may_reschedule=True), *others)
    scenario = replace(scenario, operations=operations)

    played = play_broken("drops_work_that_had_to_wait_for_room", scenario)

    assert REPLACED in {one.promise for one in played.violations}
    assert not play_one(scenario).violations


@pytest.mark.slow
def test_updating_a_healthy_instance_while_another_starts_is_a_violation():
    name = "a-failing-instance-is-updated-beside-one-that-starts"
    scenario = read_scenario(SCENARIO_FILES / f"{name}.toml")
    operations = tuple(x for x in scenario.operations if not isinstance(x, SetChecks))
    scenario = replace(scenario, operations=operations)

    assert is_shown("updates_without_counting_what_is_down", scenario)
    assert not play_one(scenario).violations
