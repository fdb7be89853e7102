"""Tests that an evaluation completed in the entry of its last plan ends as it would in
a separate entry.
"""

import pytest
from msgspec.structs import replace

from nodestate.model.command import ApplyPlan, UpdateEvaluations
from nodestate.model.job import JobType
from nodestate.planning.scheduling import Scheduling
from tests.planning.clusters import Cluster, roomy
from tests.planning.rolling import service
from tests.planning.works import group, job, with_command


def kinds(cluster):
    own = (ApplyPlan, UpdateEvaluations)
    return [type(one) for one in cluster.entries if isinstance(one, own)]


def placed(cluster):
    cluster.add(roomy(1), roomy(2)).register(job(group(count=3)))


def deployed(cluster):
    cluster.add(roomy(1), roomy(2)).register(service(count=3))


def updated_in_place(cluster):
    placed(cluster)
    cluster.rest().register(job(group(count=3), priority=70))


def replaced(cluster):
    deployed(cluster)
    cluster.rest().register(with_command(service(count=3)))


def unblocked(cluster):
    cluster.register(job(group(count=3))).settle().add(roomy(1))
    cluster.register(job(group(count=2)))


def on_every_node(cluster):
    cluster.add(roomy(1), roomy(2)).register(job(group(count=1), kind=JobType.SYSTEM))


def plan_without_completing(scheduling, *arguments, plan=Scheduling.plan, **options):
    command = yield from plan(scheduling, *arguments, **options)
    scheduling._completed = None
    return command and replace(command, completed=None)


@pytest.mark.parametrize(
    "story", [placed, deployed, updated_in_place, replaced, unblocked, on_every_node]
)
def test_completing_an_evaluation_in_its_plans_entry_equals_two_entries(
    story, monkeypatch
):
    def play():
        cluster = Cluster()
        story(cluster)
        if is_apart:
            monkeypatch.setattr(Scheduling, "plan", plan_without_completing)
        cluster.entries.clear()
        cluster.evaluate(*cluster.pending())
        state = cluster.state
        records = *state.evaluations.values(), *state.job_summaries.values()
        return kinds(cluster), [replace(one, modify_index=0) for one in records]

    is_apart = False
    one, together = play()
    is_apart = True
    two, apart = play()

    assert (one, two) == ([ApplyPlan], [ApplyPlan, UpdateEvaluations])
    assert together == apart


def test_a_plan_that_only_stops_completes_its_evaluation_in_a_second_entry():
    cluster = Cluster()
    placed(cluster)
    cluster.settle().entries.clear()

    assert kinds(cluster.deregister().settle()) == [ApplyPlan, UpdateEvaluations]


def test_a_plan_that_leaves_work_without_room_leaves_a_blocked_evaluation():
    cluster = Cluster().add(roomy(1, cpu=100)).register(job(group(count=9))).settle()

    assert kinds(cluster) == [ApplyPlan, UpdateEvaluations]
    assert len(cluster.state.blocked_ids) == 1


def test_dropped_placements_that_then_find_no_room_count_as_queued():
    cluster = Cluster().add(roomy(1)).register(job(group(count=2)))
    (evaluation,) = cluster.pending()
    scheduling = Scheduling(evaluation)
    command = cluster.plan(scheduling, evaluation)
    assert command.completed is not None

    cluster.set_eligibility(1, "ineligible").propose(scheduling, command)
    assert cluster.plan(scheduling, evaluation) is None
    ended = scheduling.end(cluster.state, cluster.now_ns).evaluation

    assert (ended.queued_allocations, [*ended.failed_tg_allocs]) == (
        {"web": 2},
        ["web"],
    )
