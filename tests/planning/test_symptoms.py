"""Tests which conditions the servers derive from the state about a node's health."""

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.allocation import (
    CUT_SHORT,
    TASK_CUT_OFF,
    TASK_LOST,
    TaskEvent,
    TaskState,
)
from nodestate.model.command import MissHeartbeats, SetConditions
from nodestate.model.conditions import SERVERS_SOURCE
from nodestate.model.node import (
    CONDITIONS_MAX,
    DeviceInstance,
    DeviceResource,
    Driver,
    NodeResources,
    NodeStatus,
)
from nodestate.model.text import Timestamp
from nodestate.planning.symptoms import MINUTE_NS, diagnose
from tests.build import allocation, key
from tests.fsm.entries import SEED
from tests.fsm.ruling import Ruled
from tests.steps import finish

BROKEN = Driver(detected=True, health_description="no\nanswer")
JOBS = ("a", "b", "c")


class Fleet(Ruled):
    def examine(self, after_minutes=0):
        """Write what is found, and return the unhealthy conditions of each node."""
        self.now_ns += after_minutes * MINUTE_NS
        for key_, one in self.found().items():
            self.accept(SetConditions(at_ns=self.now_ns, key=key_, reports=one.reports))
        assert not any(one.reports for one in self.found().values())
        return {
            (int(key_, 16), one.name)
            for key_, node in self.state.nodes.items()
            for one in (node.conditions or {}).values()
            if not one.healthy and one.source == SERVERS_SOURCE
        }

    def found(self):
        return finish(diagnose(self.state, sorted(self.state.nodes), self.now_ns))

    def change(self, number, **fields):
        changed = replace(self.node(key(number)), **fields)
        self.state.put_at(State.nodes, key(number), changed)

    def miss(self, *numbers):
        keys = tuple(map(key, numbers))
        self.accept(MissHeartbeats(at_ns=self.now_ns, keys=keys, seed=SEED))

    def flap(self, *numbers, times=1, every_minutes=1):
        for _ in range(times):
            self.now_ns += every_minutes * MINUTE_NS
            self.miss(*numbers)
            for number in numbers:
                self.change(number, status=NodeStatus.READY)

    def place(self, on, jobs, status, *, has_started=None, **fields):
        has_started = status != "failed" if has_started is None else has_started
        started_at = Timestamp(self.now_ns if has_started else 0)
        task = TaskState(failed=status == "failed", started_at=started_at)
        for job_id in jobs:
            number = len(self.state.allocations) + 1
            one = allocation(
                f"a{number}",
                on,
                job_id=job_id,
                client_status=status,
                task_states={"t": task},
                create_index=number,
                create_time=self.now_ns,
                **fields,
            )
            self.state.put(State.allocations, one)


@pytest.fixture
def fleet():
    return Fleet(9)


def test_a_healthy_node_gets_no_condition_and_is_not_examined_again(fleet):
    fleet.change(1, drivers={"java": Driver(), "exec": replace(BROKEN, healthy=True)})
    lacking = replace(BROKEN, health_description="Cgroup mount point unavailable")
    fleet.change(2, drivers={"exec": lacking})
    fleet.place(1, JOBS, "running")

    assert fleet.found() == {}


def test_a_detected_driver_that_is_unhealthy_marks_the_node_until_it_recovers(fleet):
    fleet.change(1, drivers={"exec": BROKEN, "docker": Driver(detected=True)})
    assert fleet.examine() == {(1, "driver")}
    message = fleet.node(key(1)).condition("driver").message
    assert message == "docker: unhealthy; exec: no answer"

    fleet.change(1, drivers={"exec": BROKEN})
    fleet.examine()
    assert fleet.node(key(1)).condition("driver").message == "exec: no answer"

    fleet.change(1, drivers=None)
    assert fleet.examine() == set()
    assert fleet.node(key(1)).condition("driver").status == "healthy"


def test_an_unhealthy_instance_of_a_device_is_named(fleet):
    instances = [
        DeviceInstance(id="0", healthy=True),
        DeviceInstance(id="1", health_description="Xid 79" + "!" * 999),
    ]
    gpu = DeviceResource(vendor="nvidia", type="gpu", name="T4", instances=instances)
    fleet.change(2, node_resources=NodeResources(devices=[gpu]))

    assert fleet.examine() == {(2, "device")}
    message = fleet.node(key(2)).condition("device").message
    assert message == "nvidia/gpu/T4 1: Xid 79".ljust(256, "!")


@pytest.mark.parametrize("healthy", [True, False])
def test_the_condition_of_another_source_is_left_alone(fleet, healthy):
    fleet.tell(1, name="driver", healthy=healthy, source="operator")
    fleet.change(1, drivers={"exec": BROKEN} if healthy else None)

    assert fleet.found() == {}


def test_derived_conditions_do_not_exceed_a_nodes_limit_of_conditions(fleet):
    for number in range(CONDITIONS_MAX - 1):
        fleet.tell(1, name=f"c{number}")
    fleet.change(1, drivers={"exec": BROKEN})
    fleet.flap(1, times=3)

    assert fleet.examine() == {(1, "flapping")}


def test_a_node_is_flapping_from_its_third_return_until_30_minutes_without_a_miss(
    fleet,
):
    fleet.flap(1, times=2)
    assert fleet.examine() == set()
    fleet.miss(1)
    assert fleet.examine() == set()
    fleet.change(1, status=NodeStatus.READY)
    assert fleet.examine() == {(1, "flapping")}
    assert fleet.found()[key(1)].is_open

    fleet.flap(1, every_minutes=20)
    assert fleet.examine(29) == {(1, "flapping")}
    assert fleet.examine(1) == set()
    assert fleet.found() == {}


def test_a_node_stays_flapping_when_its_missed_heartbeat_events_are_evicted(fleet):
    fleet.flap(1, times=3)
    fleet.examine()
    fleet.change(1, events=())

    assert fleet.examine(29) == {(1, "flapping")}
    assert fleet.examine(1) == set()


def test_missed_heartbeats_that_are_far_apart_mark_no_node_as_flapping(fleet):
    fleet.flap(1, times=5, every_minutes=15)

    assert fleet.examine() == set()


def test_the_flapping_condition_clears_when_a_clock_that_was_far_ahead_is_set_back(
    fleet,
):
    fleet.flap(1, times=3)
    fleet.examine()

    assert fleet.examine(-600) == set()


@pytest.mark.parametrize(("count", "marked_count"), [(2, 2), (3, 0), (9, 0)])
def test_missed_heartbeats_shared_by_a_third_of_the_fleet_do_not_count_as_flapping(
    fleet, count, marked_count
):
    for _ in range(3):
        fleet.flap(1, every_minutes=7)
        fleet.flap(*range(2, count + 1), every_minutes=4)

    assert len(fleet.examine()) == marked_count


def test_long_down_nodes_do_not_count_towards_the_fleet_size_for_flapping(fleet):
    fleet.miss(*range(3, 10))
    fleet.now_ns += 60 * MINUTE_NS
    fleet.flap(1, 2, times=3)

    assert fleet.examine() == set()


def test_a_node_can_be_flapping_in_a_fleet_of_two():
    fleet = Fleet(2)
    fleet.flap(1, times=3)

    assert fleet.examine() == {(1, "flapping")}


@pytest.mark.parametrize("status", ["running", "complete"])
def test_a_node_gets_failing_starts_once_three_of_its_failed_jobs_start_elsewhere(
    fleet, status
):
    fleet.place(1, JOBS, "failed")
    fleet.place(2, JOBS[:2], status)
    assert fleet.examine() == set()
    assert fleet.found()[key(1)].is_open

    fleet.place(3, JOBS[2:], status)
    assert fleet.examine() == {(1, "failing-starts")}


@pytest.mark.parametrize(
    "jobs",
    [
        ("a", "a", "a", "b"),
        ("a/dispatch-1", "a/dispatch-2", "a/dispatch-3/periodic-4", "b"),
        ("a", "a/periodic-1", "a/periodic-2", "b"),
    ],
)
def test_a_job_and_its_children_count_as_one_job_for_failing_starts(fleet, jobs):
    fleet.place(1, jobs, "failed")
    fleet.place(2, jobs, "running")

    assert fleet.found() == {}


@pytest.mark.parametrize(
    ("on", "status", "fields"),
    [
        (1, "running", {}),
        (2, "pending", {}),
        (2, "complete", {"has_started": False}),
        (2, "running", {"job_version": 1}),
        (2, "running", {"job_create_index": 1}),
        (2, "running", {"task_group": "other"}),
        (2, "running", {"namespace": "other"}),
    ],
)
def test_a_node_is_blamed_only_if_the_same_task_starts_on_another_node(
    fleet, on, status, fields
):
    fleet.place(on, JOBS, status, **fields)
    fleet.place(1, JOBS, "failed")

    assert fleet.examine() == set()


def test_tasks_that_fail_after_their_start_set_no_failing_starts(fleet):
    fleet.place(1, JOBS, "failed", has_started=True)
    fleet.place(2, JOBS, "running")

    assert fleet.found() == {}


def test_batch_work_that_a_drain_kills_before_its_start_sets_no_failing_starts(fleet):
    fleet.place(1, JOBS, "failed", client_description=CUT_SHORT)
    fleet.place(2, JOBS, "running")

    assert fleet.found() == {}


@pytest.mark.parametrize(
    ("text", "is_marked"),
    [(TASK_LOST, False), (TASK_CUT_OFF, False), ("Template failed", True)],
)
def test_work_that_is_lost_or_cut_off_before_its_start_sets_no_failing_starts(
    fleet, text, is_marked
):
    fleet.place(1, JOBS, "failed")
    task = TaskState(
        failed=True,
        events=(TaskEvent(type="Killing", message=text), TaskEvent(type="Killed")),
    )
    for one in list(fleet.state.allocations.values()):
        fleet.state.put(State.allocations, replace(one, task_states={"t": task}))
    fleet.place(2, JOBS, "running")

    assert bool(fleet.examine()) is is_marked


def test_a_task_that_only_waited_for_a_failed_one_sets_no_failing_starts(fleet):
    fleet.place(1, JOBS, "failed", has_started=True)
    for one in list(fleet.state.allocations.values()):
        tasks = one.task_states | {"waiting": TaskState()}
        fleet.state.put(State.allocations, replace(one, task_states=tasks))
    fleet.place(2, JOBS, "running")

    assert fleet.found() == {}


@pytest.mark.parametrize(("failing_count", "marked_count"), [(2, 2), (3, 0)])
def test_jobs_that_fail_on_most_other_nodes_set_no_failing_starts(
    fleet, failing_count, marked_count
):
    fleet.place(9, JOBS, "running")
    for number in range(1, failing_count + 1):
        fleet.place(number, JOBS, "failed")

    assert len(fleet.examine()) == marked_count


def test_failed_starts_that_are_far_apart_set_no_failing_starts(fleet):
    fleet.place(2, JOBS, "running")
    for job_id in JOBS:
        fleet.now_ns += 15 * MINUTE_NS
        fleet.place(1, [job_id], "failed")

    assert fleet.found() == {}


@pytest.mark.parametrize("is_collected", [False, True])
def test_failing_starts_clears_after_30_minutes_on_a_node_that_starts_nothing(
    fleet, is_collected
):
    fleet.place(1, JOBS, "failed")
    fleet.place(2, JOBS, "running")
    fleet.examine()
    for id_ in list(fleet.state.allocations) if is_collected else ():
        fleet.state.remove(State.allocations, id_)

    assert fleet.examine(29) == {(1, "failing-starts")}
    assert fleet.found()[key(1)].is_open
    assert fleet.examine(1) == set()


def test_a_node_recovers_when_a_job_that_failed_there_starts_but_not_when_another_does(
    fleet,
):
    fleet.place(1, JOBS, "failed")
    fleet.place(2, JOBS, "running")
    fleet.examine()

    fleet.place(1, ["repair"], "complete")
    assert fleet.examine(1) == {(1, "failing-starts")}
    fleet.place(1, ["b"], "running")
    assert fleet.examine(1) == set()


def test_a_successful_start_before_the_failures_does_not_prevent_failing_starts(fleet):
    fleet.place(1, JOBS, "complete")
    fleet.place(1, JOBS, "failed")
    fleet.place(2, JOBS, "running")

    assert fleet.examine() == {(1, "failing-starts")}


def test_a_successful_start_before_failing_starts_was_set_does_not_clear_the_condition(
    fleet,
):
    fleet.place(1, ["d", *JOBS], "failed")
    fleet.place(1, ["d"], "running")
    fleet.place(2, JOBS, "running")
    fleet.examine(1)
    for one in fleet.state.allocations_of(("default", "a")):
        fleet.state.remove(State.allocations, one.id)

    assert fleet.examine(1) == {(1, "failing-starts")}


def test_a_jobs_old_failures_on_other_nodes_do_not_prevent_failing_starts(fleet):
    for number in 3, 4, 5:
        fleet.place(number, JOBS, "failed")
    fleet.now_ns += 30 * MINUTE_NS
    fleet.place(1, JOBS, "failed")
    fleet.place(2, JOBS, "running")

    assert fleet.examine() == {(1, "failing-starts")}


def test_jobs_of_one_name_in_three_namespaces_count_as_three_jobs(fleet):
    for namespace in JOBS:
        fleet.place(1, ["web"], "failed", namespace=namespace)
        fleet.place(2, ["web"], "running", namespace=namespace)

    assert fleet.examine() == {(1, "failing-starts")}
