"""Tests which records are old enough for garbage collection, and how they are
split into batches.
"""

import pytest

from nodestate.model.command import SERVER, CollectGarbage, SetHold
from nodestate.model.encoding import MSGPACK
from nodestate.model.job import JobType
from nodestate.model.node import NodeStatus
from nodestate.planning.garbage import ANY_AGE, plan_garbage
from tests.fsm.entries import N2, SEED, START_NS, status
from tests.fsm.work import (
    WEB,
    WorkLog,
    evaluate_job,
    job,
    mark,
    placement,
    register_job,
    report,
    reported,
    stop,
    stop_job,
)
from tests.steps import finish

HOUR_NS = 3_600 * 10**9
MINUTE_NS = 60 * 10**9


def planned(log, after_ns, **fields):
    return finish(plan_garbage(log.state, START_NS + after_ns, **fields))


def collected(log, after_ns):
    """Plan and apply what there is to collect."""
    command = planned(log, after_ns)
    assert command is not None
    log.accept(command)
    return command


@pytest.fixture
def log():
    """A service job of which one allocation has ended, and two evaluations have."""
    log = WorkLog(register_job())
    log.place(placement("a-1"), placement("a-2", N2))
    log.accept(report(reported("a-1", "complete")))
    log.end()
    return log


def test_an_ended_allocation_is_collected_after_an_hour(log):
    assert planned(log, HOUR_NS - 1) is None
    command = collected(log, HOUR_NS)

    assert command == CollectGarbage(
        at_ns=START_NS + HOUR_NS, asked_by=SERVER, allocation_ids=("a-1",)
    )
    assert sorted(log.state.allocations) == ["a-2"]


@pytest.mark.parametrize(
    ("is_marked", "is_held", "is_wanted"),
    [(True, True, True), (False, True, True), (True, False, True), (True, True, False)],
)
def test_a_migrated_allocation_of_a_live_job_is_kept_while_its_node_is_held(
    log, is_marked, is_held, is_wanted
):
    if is_marked:
        log.accept(mark("a-2"))
    if is_held:
        log.accept(SetHold(at_ns=START_NS, key=N2, owner="roll", seed=SEED))
    if not is_wanted:
        log.accept(stop_job())
    log.accept(report(reported("a-2", "complete"), node_key=N2))

    is_collected = "a-2" in planned(log, HOUR_NS).allocation_ids

    assert is_collected is not (is_marked and is_held and is_wanted)


def test_the_newest_evaluation_of_a_job_stays(log):
    log.accept(report(reported("a-2", "complete"), node_key=N2))
    newest = log.evaluation()
    log.end()
    collected(log, HOUR_NS + MINUTE_NS)

    assert planned(log, 1000 * HOUR_NS) is None
    assert list(log.state.evaluations) == [newest.id]


def over(log):
    log.accept(stop_job())
    log.carry_out(stop("a-2", N2))
    log.accept(report(reported("a-2", "complete"), node_key=N2))
    log.end()


def test_a_dead_job_is_collected_after_four_hours(log):
    over(log)
    collected(log, HOUR_NS + MINUTE_NS)
    assert log.state.job(WEB) is not None
    assert planned(log, 4 * HOUR_NS - MINUTE_NS) is None

    collected(log, 4 * HOUR_NS + MINUTE_NS)

    assert log.state.job(WEB) is None
    assert log.state.evaluations == {}
    assert log.state.job_versions == {}
    assert planned(log, 5 * HOUR_NS) is None


def test_a_batch_jobs_allocations_and_evaluations_are_collected_with_the_job():
    log = WorkLog(register_job(job(type=JobType.BATCH)))
    log.place(placement("a-1"))
    log.accept(report(reported("a-1", "complete")))
    assert planned(log, 4 * HOUR_NS - MINUTE_NS) is None

    collected(log, 4 * HOUR_NS + MINUTE_NS)

    assert log.state.jobs == {}
    assert log.state.allocations == {}
    assert log.state.evaluations == {}


def test_a_down_node_is_collected_after_a_day():
    log = WorkLog()
    log.accept(status(NodeStatus.DOWN))
    assert planned(log, 24 * HOUR_NS - MINUTE_NS) is None

    collected(log, 24 * HOUR_NS + MINUTE_NS)

    assert log.state.node_keys == [N2]


def test_a_gc_batch_holds_at_most_its_limit_of_records(log):
    over(log)
    count = len(log.state.allocations) + len(log.state.evaluations) + 1

    rounds = 0
    while (command := planned(log, 5 * HOUR_NS, count_max=1)) is not None:
        log.accept(command)
        rounds += 1

    assert rounds == count
    assert log.state.jobs == {}


@pytest.mark.slow
def test_a_batch_of_jobs_with_long_names_is_smaller():
    """An entry has a limit, and a name may have none that is in the log for long."""
    log = WorkLog()
    for number in range(9):
        long = job(f"{number}" + "x" * 1_000_000)
        log.accept(register_job(long))
        log.accept(stop_job(long.key))
        log.end(of=long.key)
        log.end(of=long.key)

    sizes = []
    while (command := planned(log, 5 * HOUR_NS)) is not None:
        log.accept(command)
        sizes.append(len(MSGPACK.encode(command)))

    assert log.state.jobs == {}
    assert max(sizes) < 2_100_000


def test_a_live_batch_jobs_evaluations_are_collected_after_a_day_but_not_its_allocations():
    """Else each node that comes or goes leaves an evaluation, for as long as it runs."""
    log = WorkLog(register_job(job(type=JobType.BATCH)))
    log.place(placement("a-1"))
    log.accept(evaluate_job())
    log.end()
    log.accept(evaluate_job())
    log.end()
    assert planned(log, 24 * HOUR_NS - MINUTE_NS) is None

    command = collected(log, 24 * HOUR_NS + MINUTE_NS)

    assert len(command.evaluation_ids) == 1
    assert len(log.state.evaluations) == 2
    assert sorted(log.state.allocations) == ["a-1"]


def test_forced_gc_collects_a_job_whose_end_time_is_in_the_future(log):
    over(log)

    assert planned(log, -HOUR_NS) is None
    command = planned(log, -HOUR_NS, ages=ANY_AGE)

    assert command is not None
    assert [seen.key for seen in command.jobs] == [WEB]


def test_the_scan_for_garbage_stops_when_the_batch_is_full(log, monkeypatch):
    over(log)
    looked = []
    monkeypatch.setattr(
        "nodestate.planning.garbage.is_allocation_spent",
        lambda *args: looked.append(args[1]),
    )

    planned(log, 5 * HOUR_NS, count_max=1)

    assert looked == []


@pytest.mark.parametrize("is_purged", [False, True])
def test_evaluations_of_a_dead_or_purged_batch_job_are_collected_within_hours(
    is_purged,
):
    log = WorkLog(register_job(job(type=JobType.BATCH)))
    log.end()
    if is_purged:
        log.accept(stop_job(is_purge=True))
        log.end()

    while command := planned(log, 5 * HOUR_NS, count_max=1):
        log.accept(command)

    assert (log.state.jobs, log.state.evaluations) == ({}, {})
