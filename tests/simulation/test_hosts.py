"""Real agents keep their promises on machines in memory, whatever strikes them."""

from collections import Counter

import pytest

from cluster.commands.run import play_one, play_seeds
from cluster.scenario import decode_scenario, encode_scenario
from cluster.scenarios.generator import AGENTS, draw_scenario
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
