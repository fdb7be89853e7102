"""Tests how the leader tracks blocked evaluations, and wakes them when capacity is freed.

Each evaluation counts as escaped, so no test tells node classes apart.
"""

import pytest

from nodestate.model.evaluation import Evaluation
from nodestate.model.job import JobType
from nodestate.planning.vacancies import Vacancies
from nodestate.server.leader.blocked import BlockedEvaluations
from tests.server.leader.offices import rank


def evaluation(id_="e", **fields):
    known = {"id": id_, "job_id": "job", "status": "blocked"}
    return Evaluation(**(known | fields))


def system(id_, node_id, **fields):
    return evaluation(id_, type=JobType.SYSTEM, node_id=node_id, **fields)


def room(index, **by_node):
    return Vacancies(index, by_node)


@pytest.mark.parametrize(
    ("snapshot_index", "is_free"),
    [(900, True), (999, True), (1000, False), (1001, False)],
)
def test_only_a_vacancy_after_the_snapshot_index_wakes_an_evaluation(
    snapshot_index, is_free
):
    """The room may have come before the wait, or during it."""
    blocked = BlockedEvaluations(rank)
    blocked.block(evaluation(snapshot_index=snapshot_index))

    taken = blocked.unblock(room(1000))

    assert [one.id for one in taken] == (["e"] if is_free else [])
    assert len(blocked) == (not is_free)


@pytest.mark.parametrize(
    ("fields", "stays"),
    [
        ({"create_index": 5}, "first"),
        ({"create_index": 6}, "second"),
        ({"snapshot_index": 7}, "second"),
    ],
)
def test_of_two_duplicates_the_evaluation_with_the_later_index_stays(fields, stays):
    """With equal indexes, the newcomer stays."""
    blocked = BlockedEvaluations(rank)
    blocked.block(evaluation("first", snapshot_index=6))

    assert blocked.block(evaluation("second", **fields)).id != stays

    assert [one.id for one in blocked.waiting()] == [stays]


def test_an_evaluation_that_is_blocked_again_is_no_duplicate():
    blocked = BlockedEvaluations(rank)
    blocked.block(evaluation(snapshot_index=1))

    assert blocked.block(evaluation(snapshot_index=9)) is None
    assert blocked.seen_index() == 9


def test_jobs_of_one_name_in_two_namespaces_are_blocked_separately():
    blocked = BlockedEvaluations(rank)
    for namespace in ("one", "two"):
        assert blocked.block(evaluation(namespace, namespace=namespace)) is None

    assert len(blocked) == 2


def test_unblock_failed_wakes_only_evaluations_blocked_by_plan_conflicts():
    blocked = BlockedEvaluations(rank)
    lost = evaluation("lost", triggered_by="max-plan-attempts")
    blocked.block(lost)
    blocked.block(evaluation("other", job_id="other", triggered_by="queued-allocs"))

    assert blocked.unblock_failed() == [lost]
    assert "lost" not in blocked
    blocked.block(lost)
    assert "lost" in blocked


def test_an_untracked_evaluation_leaves_its_queue():
    blocked = BlockedEvaluations(rank)
    blocked.block(evaluation())

    blocked.untrack(["e", "unknown"])

    assert (len(blocked), blocked.seen_index()) == (0, 0)


def test_a_blocked_system_evaluation_is_woken_only_by_room_on_its_node():
    blocked = BlockedEvaluations(rank)
    for number in (1, 2):
        one = system(f"e{number}", f"n{number}", snapshot_index=10)
        assert blocked.block(one) is None

    assert blocked.unblock(room(99, n3=99)) == []
    assert [one.id for one in blocked.unblock(room(99, n1=99))] == ["e1"]
    assert "e2" in blocked


def test_the_oldest_evaluations_are_woken_first():
    blocked = BlockedEvaluations(rank)
    for number in (3, 1, 2):
        blocked.block(
            evaluation(
                f"e{number}",
                job_id=str(number),
                create_index=number,
                snapshot_index=9 - number,
            )
        )

    assert blocked.seen_index() == 6
    assert [one.id for one in blocked.unblock(room(99))] == ["e1", "e2", "e3"]


@pytest.mark.parametrize(
    ("classes", "snapshot_index"),
    [
        ({"123": False, "456": False}, 999),
        ({"123": True}, 900),
        (None, 900),
        ({"123": False}, 900),
    ],
)
def test_a_vacancy_wakes_an_evaluation_whatever_its_class_eligibility(
    classes, snapshot_index
):
    """V44: what a class was good for is not asked; it costs a look in vain."""
    blocked = BlockedEvaluations(rank)
    evaluation = Evaluation(
        id="e",
        job_id="job",
        status="blocked",
        snapshot_index=snapshot_index,
        class_eligibility=classes,
        escaped_computed_class=classes is None,
    )
    blocked.block(evaluation)

    assert blocked.unblock(Vacancies(1000, {"node": 1000})) == [evaluation]
    assert len(blocked) == 0


def test_a_queue_of_blocked_evaluations_wakes_one_at_a_time_oldest_job_first():
    blocked = BlockedEvaluations(rank)
    for id_, age, create_index in (("b", 2, 5), ("a", 1, 9), ("c", 3, 6)):
        one = evaluation(
            id_, job_id=id_, job_modify_index=age, create_index=create_index
        )
        blocked.block(one, "demand")

    assert [one.id for one in blocked.unblock(room(20))] == ["a"]
    assert blocked.unblock(room(21)) == []
    assert blocked.wake_next("a").id == "b"
    assert blocked.wake_next("a") is None


def enqueue(blocked, id_, snapshot_index):
    blocked.block(evaluation(id_, job_id=id_, snapshot_index=snapshot_index), "demand")


def test_a_queue_of_blocked_evaluations_stops_waking_once_one_is_blocked_again():
    blocked = BlockedEvaluations(rank)
    for id_ in "abc":
        enqueue(blocked, id_, 10)
    blocked.unblock(room(20))

    blocked.unblock_kept_off("another reason", 30)
    assert blocked.wake_next("a").id == "b"

    enqueue(blocked, "a", 20)
    enqueue(blocked, "late", 10)
    assert blocked.wake_next("b") is None
