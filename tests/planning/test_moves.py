"""Tests whether the work that has left a node is serving again, which is what
`node roll` waits for.
"""

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.allocation import (
    AllocMetric,
    DeploymentStatus,
    DesiredTransition,
    StopReason,
    TaskEvent,
    TaskState,
)
from nodestate.model.clock_steps import ClockStep
from nodestate.model.job import DEFAULT_UPDATE, JobType, MigrateStrategy
from nodestate.model.settings import ClockSteps
from nodestate.planning.headroom import groups_without_room
from nodestate.planning.moves import missing_work
from tests import build
from tests.build import SECOND_NS, allocation, evaluation, key, new_state, node
from tests.planning.clusters import JOB, Cluster
from tests.planning.works import MARK, NEVER, NOW_NS, group, job
from tests.steps import finish

SERVICE, BATCH, SYSTEM = JobType.SERVICE, JobType.BATCH, JobType.SYSTEM
HEALTHY = {"deployment_status": DeploymentStatus(healthy=True)}
RUNNING = {"client_status": "running"}
SETTLED = {"client_status": "running", "modify_time": NOW_NS - 10 * SECOND_NS}
YOUNG = {"client_status": "running", "modify_time": NOW_NS - 10 * SECOND_NS + 1}
STOPPED = {"desired_status": "stop"}
CANARY = {"deployment_id": "d", "deployment_status": DeploymentStatus(canary=True)}
RESTARTED = TaskState(restarts=1, events=(TaskEvent(type="Terminated", exit_code=1),))
THIRD_PARTY = 3
"""The node whose agent may never report health."""


class Moved:
    """The allocation `old` has left node 1, which is open again."""

    def __init__(self, kind=SERVICE, **of_group):
        self.state, self.kind = new_state(), kind
        for number in 1, 2:
            agent = node(number, attributes={"nomad.revision": "1"})
            self.state.put_at(State.nodes, key(number), agent)
        self.state.put_at(State.nodes, key(THIRD_PARTY), node(THIRD_PARTY))
        migrate = MigrateStrategy(min_healthy_time=10 * SECOND_NS)
        made = build.group(**{"count": 1, "migrate": migrate} | of_group)
        self.job = build.job("web", made, type=kind)
        self.state.put(State.jobs, self.job)
        self.leave("old")

    def put(self, id_="new", **fields):
        known = {
            "on": 1 if self.kind is SYSTEM else 2,
            "name": "web.g[0]",
            "job_type": self.kind,
            "create_index": len(self.state.allocations),
            "modify_time": NOW_NS,
        }
        self.state.put(State.allocations, allocation(id_, **known | fields))
        return self

    def leave(self, id_, **fields):
        left = {"on": 1, "desired_transition": MARK, "client_status": "complete"}
        return self.put(id_, **left | STOPPED | fields)

    def missing(self):
        return [
            (one.moved.id, one.lack, one.newest and one.newest.id)
            for one in finish(missing_work(self.state, key(1), NOW_NS))
        ]


@pytest.mark.parametrize(
    ("kind", "fields", "lack"),
    [
        (SERVICE, {}, "start"),
        (SERVICE, SETTLED, "health"),
        (SERVICE, RUNNING | HEALTHY, None),
        (SERVICE, RUNNING | {"was_healthy": True}, None),
        (
            SERVICE,
            RUNNING | {"deployment_status": DeploymentStatus(healthy=False)},
            "unhealthy",
        ),
        (SERVICE, {"client_status": "failed"}, "failed"),
        (SERVICE, {"desired_description": StopReason.NOT_NEEDED} | STOPPED, None),
        (SERVICE, SETTLED | {"on": THIRD_PARTY}, None),
        (SERVICE, YOUNG | {"on": THIRD_PARTY}, "health"),
        (SERVICE, SETTLED | {"on": THIRD_PARTY, "has_reported_health": True}, "health"),
        (
            SERVICE,
            SETTLED
            | {"on": THIRD_PARTY, "deployment_status": DeploymentStatus(healthy=False)},
            "unhealthy",
        ),
        (
            SERVICE,
            RUNNING
            | HEALTHY
            | {"desired_transition": DesiredTransition(migrate=True, start_first=True)},
            None,
        ),
        (BATCH, {}, "start"),
        (BATCH, RUNNING, None),
        (BATCH, {"client_status": "complete"}, None),
        (SYSTEM, SETTLED, None),
        (SYSTEM, YOUNG, "health"),
        (SYSTEM, SETTLED | {"task_states": {"t": RESTARTED}}, "health"),
        (
            SYSTEM,
            SETTLED | {"deployment_status": DeploymentStatus(healthy=False)},
            "unhealthy",
        ),
    ],
)
def test_an_instance_is_missing_until_its_replacement_serves(kind, fields, lack):
    expected = [("old", lack, "new")] if lack else []

    assert Moved(kind).put(**fields).missing() == expected


@pytest.mark.parametrize(
    ("kind", "of_group", "fields", "expected"),
    [
        (
            SERVICE,
            {"reschedule_policy": NEVER},
            {"client_status": "failed"},
            ["given_up"],
        ),
        (SERVICE, {"migrate": None}, RUNNING | {"on": THIRD_PARTY}, []),
        (SYSTEM, {"update": replace(DEFAULT_UPDATE, min_healthy_time=1)}, YOUNG, []),
    ],
)
def test_the_groups_policies_decide_how_long_a_replacement_is_awaited(
    kind, of_group, fields, expected
):
    missing = Moved(kind, **of_group).put(**fields).missing()

    assert [lack for _, lack, _ in missing] == expected


@pytest.mark.parametrize(
    "fields",
    [
        {"client_status": "complete"},
        {"client_status": "failed", "desired_transition": MARK},
        SETTLED | {"on": THIRD_PARTY, "desired_transition": MARK},
        SETTLED | {"on": THIRD_PARTY} | STOPPED,
        RUNNING | CANARY,
        RUNNING | {"name": "web.g[1]"},
    ],
)
def test_an_ended_migrating_or_unrelated_allocation_is_no_replacement(fields):
    assert Moved().put(**fields).missing() == [("old", "scheduler", None)]


@pytest.mark.parametrize("by_ns", [3600 * SECOND_NS, -3600 * SECOND_NS])
@pytest.mark.parametrize(("fields", "count"), [(SETTLED, 0), (YOUNG, 1)])
def test_a_step_of_the_time_adds_nothing_to_a_replacements_healthy_time(
    by_ns, fields, count
):
    moved = Moved(SYSTEM).put(**fields | {"modify_time": fields["modify_time"] - by_ns})
    step = ClockStep(before_ns=NOW_NS - by_ns, after_ns=NOW_NS)
    moved.state.put(State.settings, ClockSteps(steps=(step,)))

    assert len(moved.missing()) == count


def test_a_canary_is_replaced_by_a_canary():
    moved = Moved().leave("old", **CANARY).put(**CANARY, create_index=9)

    assert moved.missing() == [("old", "start", "new")]


@pytest.mark.parametrize("kind", [SERVICE, BATCH, SYSTEM])
def test_without_an_open_evaluation_only_a_service_counts_as_missing(kind):
    moved, waits = Moved(kind), [("old", "scheduler", None)]
    assert moved.missing() == (waits if kind is SERVICE else [])

    moved.state.put(State.evaluations, evaluation())
    assert moved.missing() == waits

    blocked = evaluation(status="blocked", failed_tg_allocs={"g": AllocMetric()})
    moved.state.put(State.evaluations, blocked)
    assert moved.missing() == [("old", "room", None)]


@pytest.mark.parametrize(
    "fields", [{"stop": True}, {"task_groups": ()}, {"create_index": 5}]
)
def test_work_that_its_job_does_not_want_is_not_missing(fields):
    moved = Moved().leave("a", job_id="purged")
    assert moved.missing() == [("old", "scheduler", None)]

    moved.state.put(State.jobs, replace(moved.job, **fields))

    assert moved.missing() == []


def test_a_service_at_its_count_under_other_allocation_names_has_no_missing_work():
    assert Moved().put(**RUNNING | HEALTHY, name="web.g[1]").missing() == []


def test_system_work_is_missing_only_on_its_own_node_and_only_if_eligible():
    moved = Moved(SYSTEM).put().put("far", on=2, **SETTLED)
    moved.put("foreign", namespace="other", **SETTLED)
    assert moved.missing() == [("old", "start", "new")]

    moved.state.put_at(State.nodes, key(1), node(scheduling_eligibility="ineligible"))
    assert moved.missing() == []
    assert Moved(JobType.SYSBATCH).put(on=1).missing() == []


def test_the_groups_without_room_are_known_after_their_evaluation_is_collected():
    wanted = job(group("a", 1), group("b", 0))
    cluster = Cluster().register(replace(wanted, type=SERVICE)).settle()
    state, (first, blocked) = cluster.state, cluster.evaluations()
    state.put(State.evaluations, evaluation("0", job_id="job"))
    state.put(State.evaluations, replace(blocked, failed_tg_allocs=None))
    state.put(State.evaluations, replace(first, failed_tg_allocs={"b": AllocMetric()}))
    assert groups_without_room(state, JOB) == {"b"}

    state.remove(State.evaluations, first.id)
    assert groups_without_room(state, JOB) == {"a"}
