"""Real agents keep their promises on machines in memory, whatever strikes them."""

import re
from collections import Counter

import pytest
from msgspec.structs import replace

from cluster.commands.run import play_one, play_seeds
from cluster.flaws.museum import read_directed
from cluster.scenario import decode_scenario, encode_scenario
from cluster.scenarios.generator import AGENTS, draw_scenario
from cluster.workload.operations import BreakDisk, Partition
from tests import sweeps

SEEDS = range(1, 41)
EFFECTS = {
    "agents ended by power_cut",
    "agents ended by reboot",
    "agents ended by stop",
    "answers of learnt servers",
    "clocks stepped under tasks",
    "crashes at a write",
    "exit codes lost",
    "failed writes",
    "files damaged",
    "healthy verdicts judged",
    "members replaced",
    "messages lost in a partition",
    "refusals of a node",
    "removed runs brought back",
    "restarts by a user",
    "restore_state done",
    "runs taken up",
    "shutdowns judged",
    "signals after an unlisting judged",
    "writes without room",
}


@pytest.mark.sweep
def test_real_agents_keep_their_promises_and_each_fault_strikes():
    verdicts = play_seeds(sweeps.sliced(SEEDS), 0, AGENTS)
    counts = sum((Counter(one.counts) for one in verdicts), Counter())

    assert [(one.seed, one.violations) for one in verdicts if one.violations] == []
    if len(verdicts) == len(SEEDS):
        assert EFFECTS - {name.partition(":")[0] for name in counts} == set()


@pytest.mark.slow
def test_a_scenario_with_real_agents_plays_the_same_from_its_file():
    scenario = draw_scenario(2, 1, AGENTS)

    assert play_one(decode_scenario(encode_scenario(scenario))) == play_one(scenario)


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
