"""Tests that the lab's checkers notice planted flaws: with one rule switched off,
some promise breaks.

Most flaws are in the lab's museum, which plays the shortest scenario that shows each. This file has
the others. Random scenarios catch some of them. The rest need an order of events that chance hardly
ever produces, and have scenarios or schedules written for them.
"""

import pytest
from msgspec.structs import replace

from cluster.commands.run import play_one
from cluster.flaws import FLAWS, broken, find, is_shown
from cluster.flaws.museum import read_directed, read_pieces
from cluster.scenario import Scenario, Step
from cluster.simulation.jobs import BEATS
from cluster.workload.operations import Write
from nodestate.errors import NodestateError
from nodestate.server.leader import timers
from tests.fsm import test_plans
from tests.fsm.work import WorkLog, register_job
from tests.replication import test_root_keys as keys, test_schedules_log as by_hand
from tests.replication.clusters import until, with_cluster

pytestmark = pytest.mark.release

SHOWN = {piece.exhibit.flaw for piece in read_pieces()}
DIRECTED = read_directed()
FIRST_SEEDS = {
    "answers_a_cursor_that_is_ahead": 5,
    "answers_a_read_without_a_mode_at_once": 3,
    "answers_before_anybody_else_has_it": 4,
    "believes_a_restored_snapshot": 13,
    "closes_nodes_that_are_missed": 4,
    "expects_everybody_at_once_after_an_election": 2,
    "forgets_drains_of_earlier_leaders": 4,
    "forgets_purges": 5,
    "forgets_the_lock_delay": 2,
    "forgets_the_second_watcher": 18,
    "ignores_health_reports": 4,
    "keeps_the_holds_of_a_deleted_rule": 3,
    "leaves_completed_services_alone": 3,
    "misses_nobody": 15,
    "never_looks_for_room_again": 3,
    "overlooks_lost_sectors": 6,
    "places_a_successor_without_the_stop": 25,
    "places_on_any_node": 7,
    "promotes_without_keys": 13,
    "refuses_long_reports": 3,
    "snapshots_before_its_history_is_saved": 2,
    "takes_unknown_for_done": 2,
    "takes_what_it_reads_for_news": 13,
    "trusts_a_cursor_across_a_restore": 31,
    "trusts_a_cursor_across_a_snapshot": 17,
    "trusts_a_cursor_that_is_too_old": 8,
    "trusts_one_more_after_a_truncation": 2,
    "updates_services_without_a_block_at_once": 9,
    "updates_without_counting_what_is_down": 9,
    "votes_for_everybody": 2,
    "votes_for_shorter_logs": 55,
    "wakes_for_every_node": 6,
}
"""Where `scripts/lab mutants` found them. It only saves time: the search goes on from there."""
BY_CHANCE = {name for name, flaw in FLAWS.items() if flaw.seeds} - SHOWN
REPEATS = "repeats_the_last_entry_of_its_snapshot"


def carry_out_a_plan_of_an_evaluation_that_was_planned_for_since():
    log = WorkLog(register_job())
    test_plans.test_a_plan_is_refused_if_its_evaluation_has_changed_or_is_unknown(
        log, "plan"
    )


def keep_a_dead_server_until_the_rest_has_the_key():
    with pytest.MonkeyPatch.context() as patch:
        keys.test_a_dead_server_is_not_removed_until_enough_others_have_the_root_key(
            monkeypatch=patch
        )


async def is_refused(asking) -> bool:
    try:
        await asking
    except NodestateError:
        return True
    return False


@with_cluster()
async def lose_a_holder_of_the_key_before_the_commit(cluster, leader):
    holder, full = keys.followers(cluster)
    keys.lose_and_block_keyring(cluster, full)
    await keys.first_variable(cluster)
    cipher = await leader.replica.keyring.cipher_for_writing()

    cluster.kill(holder, has_power_loss=False)
    cluster.wipe(holder)
    keys.lose_and_block_keyring(cluster, holder)
    await cluster.start(holder)
    await until(lambda: holder not in keys.voters(cluster))
    await keys.write(leader, cipher)

    assert await is_refused(leader.replica.keyring.confirm(cipher, 1.0))


@with_cluster()
async def offer_the_key_to_nobody_but_an_emptied_server(cluster, leader):
    asking, emptied = keys.followers(cluster)
    await keys.first_variable(cluster)

    for name in leader.server_id, emptied:
        cluster.kill(name, has_power_loss=False)
    cluster.wipe(emptied)
    await cluster.start(emptied)

    keyring = cluster.servers[asking].replica.keyring
    assert await is_refused(keyring.cipher_for_writing(5.0))


BY_HAND = {
    "buries_the_holder_of_a_key": keep_a_dead_server_until_the_rest_has_the_key,
    "misses_new_members_amid_a_write": lose_a_holder_of_the_key_before_the_commit,
    "counts_keys_of_emptied_servers": offer_the_key_to_nobody_but_an_emptied_server,
    "takes_acks_of_any_term": (
        by_hand.test_an_acknowledgement_of_an_earlier_term_counts_for_nothing
    ),
    "commits_old_terms_by_count": (
        by_hand.test_figure_8_an_old_entry_on_a_majority_is_not_committed
    ),
    "carries_out_old_plans": (
        carry_out_a_plan_of_an_evaluation_that_was_planned_for_since
    ),
}


@pytest.mark.sweep
@pytest.mark.parametrize("name", sorted(BY_CHANCE - set(DIRECTED)))
def test_random_scenarios_catch_the_mutant(name):
    assert find(name, FIRST_SEEDS.get(name, 1)) is not None, (
        f"not found in {FLAWS[name].seeds} scenarios"
    )


@pytest.mark.sweep
@pytest.mark.parametrize("name", sorted(DIRECTED))
def test_a_directed_scenario_catches_the_mutant(name):
    assert play_one(DIRECTED[name]).violations == ()
    assert is_shown(name, DIRECTED[name])


@pytest.mark.parametrize("name", sorted(BY_HAND))
def test_a_directed_schedule_catches_the_mutant(name):
    schedule = BY_HAND[name]
    schedule()

    with broken(name), pytest.raises(AssertionError):
        schedule()


def test_every_mutant_is_caught_somewhere():
    not_by_chance = {name for name, flaw in FLAWS.items() if not flaw.seeds}

    assert set(DIRECTED) <= set(FLAWS)
    assert set(BY_HAND) == not_by_chance - set(DIRECTED)
    assert len(FLAWS) >= 60


def test_an_entry_applied_twice_changes_no_state_while_requests_are_deduplicated():
    """Either rule alone keeps the state right; the judge sees the entry all the same."""
    scenario = Scenario(
        name="a snapshot that ends with a drain",
        servers=1,
        duration_ms=2000,
        steps=(
            Step(at_ms=1500, fault="save_snapshot", target="server1"),
            Step(at_ms=1700, fault="restart", target="server1"),
        ),
        operations=(
            Write(at_ms=1200, op=1, server="server1", verb="register", node="n0"),
            Write(at_ms=1300, op=2, server="server1", verb="drain", node="n0"),
        ),
    )

    with broken("forgets_requests"):
        assert play_one(scenario).violations == ()
    with broken(REPEATS):
        (repeated,) = play_one(scenario).violations
        with broken("forgets_requests"):
            both = [violation.text for violation in play_one(scenario).violations]

    assert "server1 applied" in repeated.text
    assert "server1 is not in the state of its log" in both


def test_a_forward_clock_jump_counts_as_a_pause_and_marks_no_node_down(monkeypatch):
    """So even by the wall clock nobody is marked down who beats, unless both rules go."""
    name = "misses_heartbeats_by_the_wall_clock"
    scenario = DIRECTED[name]
    (back,) = scenario.steps
    forward = replace(back, parameters={"by_ms": 3_600_000})
    scenario = replace(scenario, steps=(forward,))

    with broken(name):
        assert play_one(scenario).violations == ()
    monkeypatch.setattr(timers, "STANDSTILL_S_MAX", float("inf"))
    assert play_one(scenario).violations == ()
    with broken(name):
        promises = {violation.promise for violation in play_one(scenario).violations}

    assert BEATS in promises
