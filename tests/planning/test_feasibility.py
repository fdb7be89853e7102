"""Tests whether a node is feasible for a group, by its drivers, volumes and constraints,
and if not, why.
"""

import pytest

from nodestate.jobspec.constraints import Matcher
from nodestate.model.job import (
    Constraint,
    DeviceRequest,
    Resources,
    Task,
    VolumeRequest,
)
from nodestate.model.node import Driver, HostVolume
from nodestate.planning.ranking import (
    REASON_LENGTH_MAX,
    Distinct,
    has_driver,
    has_volume,
    refusal_of,
    requirements_of,
)
from tests.planning.fleets import (
    allocation,
    constraint,
    group,
    job,
    key,
    node,
    occupancy_with,
    state_of,
)
from tests.steps import finish

LINUX = constraint("${attr.kernel.name}", "=", "linux")
WINDOWS = constraint("${attr.kernel.name}", "=", "windows")
ON_WINDOWS = "${attr.kernel.name} = windows"
RACK = "${meta.rack}"


def refusal(wanted, on=None, **job_fields):
    requirements = requirements_of(job(wanted, **job_fields), wanted)
    return finish(refusal_of(requirements, on or node()))


def test_a_long_filter_reason_is_truncated():
    long = Constraint(l_target="${attr.x}", operand="=", r_target="y" * 1_000_000)

    reason = refusal(group(), constraints=(long,))

    assert reason.startswith("${attr.x} = yyy")
    assert len(reason) == REASON_LENGTH_MAX + 3


@pytest.mark.parametrize(
    ("text", "is_there"),
    [
        pytest.param("1", True, id="1"),
        pytest.param("true", True, id="true"),
        pytest.param("False", False, id="False"),
        pytest.param("foo", False, id="foo"),
        ("", False),
    ],
)
def test_a_driver_attribute_counts_only_if_its_value_is_true(text, is_there):
    assert has_driver(node(attributes={"driver.docker": text}), "docker") is is_there


@pytest.mark.parametrize(
    ("detected", "healthy", "is_there"),
    [(True, False, False), (True, True, True), (False, True, False)],
)
def test_a_driver_entry_must_be_detected_and_healthy_whatever_the_attribute(
    detected, healthy, is_there
):
    docker = Driver(detected=detected, healthy=healthy)
    on = node(drivers={"docker": docker}, attributes={"driver.docker": "1"})

    assert has_driver(on, "docker") is is_there


def test_a_node_without_attributes_has_no_driver():
    assert not has_driver(node(attributes=None), "docker")


@pytest.mark.parametrize(
    ("is_node_read_only", "is_request_read_only", "is_there"),
    [
        (True, False, False),
        pytest.param(True, True, True, id="reading"),
        (False, False, True),
        (False, True, True),
    ],
)
def test_a_read_only_host_volume_satisfies_only_a_read_only_request(
    is_node_read_only, is_request_read_only, is_there
):
    on = node(host_volumes={"data": HostVolume(read_only=is_node_read_only)})
    request = VolumeRequest(source="data", read_only=is_request_read_only)

    assert has_volume(on, request) is is_there


def test_a_node_without_the_requested_host_volume_is_infeasible():
    wanted = group(volumes={"v": VolumeRequest(type="host", source="data")})

    assert refusal(wanted) == "missing compatible host volumes"
    assert refusal(wanted, node(host_volumes={"data": HostVolume()})) is None


def test_a_node_without_devices_is_infeasible_for_a_device_request():
    device = Resources(devices=(DeviceRequest(name="nvidia/gpu"),))
    wanted = group(tasks=(Task(name="a", driver="exec", resources=device),))

    assert refusal(wanted) == "missing devices"


REASONS = (
    "a = b", "missing drivers", "c = d", ON_WINDOWS,
    "missing compatible host volumes", "missing devices",
)  # fmt: skip


@pytest.mark.parametrize("first", range(len(REASONS)))
def test_the_first_failing_feasibility_check_gives_the_reason(first):
    """Job, drivers, group, tasks, volumes, devices: the first that refuses is told."""
    is_wrong = [number >= first for number in range(len(REASONS))]
    devices = (DeviceRequest(),) if is_wrong[5] else None
    task = Task(
        name="app",
        driver="java" if is_wrong[1] else "exec",
        constraints=(LINUX, WINDOWS) if is_wrong[3] else (LINUX,),
        resources=Resources(devices=devices),
    )
    wanted = group(
        tasks=(task,),
        constraints=(constraint("c", "=", "d" if is_wrong[2] else "c"),),
        volumes={"v": VolumeRequest(source="data")} if is_wrong[4] else None,
    )
    of_job = (constraint("a", "=", "b" if is_wrong[0] else "a"),)

    assert refusal(wanted, constraints=of_job) == REASONS[first]


def test_a_group_that_asks_for_nothing_may_run_anywhere():
    assert refusal(group(tasks=())) is None


def test_both_sides_of_a_constraint_may_be_targets():
    is_met = Matcher("${meta.rack}", "=", "${node.class}")

    assert is_met(node(meta={"rack": "r1"}, node_class="r1"))
    assert not is_met(node(meta={"rack": "r1"}, node_class="r2"))


# Others of the job


def distinct_refusal(*constraints, level="job", on=1, placed=(), nodes=None):
    """Ask about a node; racks are a, a, b and none on the fourth."""
    nodes = nodes or [
        node(number, meta={"rack": rack} if rack else None)
        for number, rack in enumerate(("a", "a", "b", ""), 1)
    ]
    wanted = group(constraints=constraints if level == "group" else None)
    of = job(wanted, constraints=constraints if level == "job" else None)
    state = state_of(nodes, placed)
    distinct = Distinct(of, wanted)
    occupancy = occupancy_with(state, *distinct.tallied)
    return distinct.refusal(occupancy, key(on), state.nodes[key(on)])


HOSTS = Constraint(operand="distinct_hosts")


@pytest.mark.parametrize(
    ("level", "fields", "reason"),
    [
        ("job", {}, "distinct_hosts"),
        ("group", {}, "distinct_hosts"),
        ("job", {"task_group": "other"}, "distinct_hosts"),
        ("group", {"task_group": "other"}, None),
        ("job", {"job_id": "other"}, None),
        ("job", {"namespace": "other"}, None),
        ("job", {"on": 2}, None),
        ("job", {"client_status": "failed"}, None),
        ("job", {"desired_status": "stop"}, None),
    ],
)
def test_distinct_hosts_counts_live_allocations_of_the_job_or_group(
    level, fields, reason
):
    placed = [allocation("a1", **fields)]

    assert distinct_refusal(HOSTS, level=level, placed=placed) == reason


@pytest.mark.parametrize(
    ("on", "right", "reason"),
    [
        (1, "", "distinct_property: ${meta.rack}=a used by 2 allocs"),
        (2, "2", "distinct_property: ${meta.rack}=a used by 2 allocs"),
        (2, "3", None),
        (3, "1", None),
        (4, "9", 'missing property "${meta.rack}"'),
        (3, "many", "distinct_property: ${meta.rack}=b used by 0 allocs"),
    ],
)
@pytest.mark.parametrize("level", ["job", "group"])
def test_distinct_property_limits_the_allocations_per_value(level, on, right, reason):
    placed = [allocation("a1", 1), allocation("a2", 2)]
    asked = constraint(RACK, "distinct_property", right)

    assert distinct_refusal(asked, level=level, on=on, placed=placed) == reason


def test_distinct_property_of_a_group_ignores_other_groups():
    placed = [allocation("a1", 1, task_group="other")]
    asked = constraint(RACK, "distinct_property")

    assert distinct_refusal(asked, level="group", on=2, placed=placed) is None
    assert distinct_refusal(asked, level="job", on=2, placed=placed) is not None


def test_distinct_property_ignores_an_allocation_on_a_purged_node():
    asked = constraint(RACK, "distinct_property")

    assert distinct_refusal(asked, placed=[allocation("a1", 9)]) is None


@pytest.mark.parametrize("asked", [HOSTS, constraint(RACK, "distinct_property"), LINUX])
def test_only_distinct_constraints_depend_on_other_allocations(asked):
    wanted = group(constraints=(asked,))

    assert Distinct(job(wanted), wanted).is_asked is (asked != LINUX)
