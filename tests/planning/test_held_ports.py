"""A port is held until its allocation has ended; only its successor may have it earlier."""

from itertools import combinations

import pytest
from hypothesis import given, settings, strategies as st
from msgspec.structs import replace

from nodestate.fsm.capacity import claim_of, takes_room
from nodestate.jobspec.defaults import complete_job
from nodestate.model.job import JobKey, JobType
from tests.planning.rolling import Rolling
from tests.planning.test_host_networks import machine

FIXED = {"ReservedPorts": [{"Label": "http", "Value": 7311}]}
DYNAMIC = {"DynamicPorts": [{"Label": "http"}]}
OTHER = JobKey(("default", "other"))


def job(id_="job", name="g", command="old", network=FIXED, cpu=100, **fields):
    task = {
        "Name": "app",
        "Driver": "exec",
        "Config": {"command": command},
        "Resources": {"CPU": cpu},
    }
    group = {"Name": name, "Networks": [network] if network else None, "Tasks": [task]}
    return complete_job({"ID": id_, "Type": "system", "TaskGroups": [group], **fields})


def running(*jobs, node=None):
    cluster = Rolling()
    cluster.add(node or machine())
    for one in jobs:
        cluster.register(one)
    return cluster.rest()


def handing_over(*others, **fields):
    """Return a cluster in which the old allocation still runs beside its successor."""
    cluster = running(job(**fields), *others)
    cluster.register(job(command="new", **fields)).lead()
    return cluster


def rejections(cluster):
    return [one for one in cluster.evaluations() if one.status == "failed"]


@pytest.mark.parametrize("type_", ["system", "service"])
def test_a_successor_gets_the_port_at_once(type_):
    cluster = running(job(Type=type_))
    [old] = cluster.live()

    cluster.register(job(command="new", Type=type_)).lead()

    assert [one.previous_allocation for one in cluster.live()] == [old.id]


@pytest.mark.parametrize("network", [DYNAMIC, None])
def test_a_port_passing_to_a_replacement_blocks_no_other_job_on_the_node(network):
    cluster = handing_over()

    cluster.register(job("other", network=network, Type="service")).lead()

    assert len(cluster.live(OTHER)) == 1


@pytest.mark.parametrize("cpu", [100, 800], ids=["with room", "overcommitted"])
def test_a_port_handover_turns_no_in_place_update_into_a_restart(cpu):
    cluster = handing_over(job("other", network=DYNAMIC), cpu=cpu)
    before = {
        one.id: one.job_version + 1 for one in cluster.live() + cluster.live(OTHER)
    }

    cluster.register(job("other", network=DYNAMIC, Priority=60))
    cluster.register(job(command="new", cpu=cpu, Priority=60)).lead()

    after = {one.id: one.job_version for one in cluster.live() + cluster.live(OTHER)}
    assert after == before


@pytest.mark.parametrize("type_", ["system", "service"])
def test_another_group_waits_until_the_port_is_free(type_):
    cluster = running(job(Type=type_))

    cluster.register(job(name="h", Type=type_)).lead()

    assert (cluster.live(), rejections(cluster)) == ([], [])
    assert [one.task_group for one in cluster.rest().live()] == ["h"]


def test_a_second_successor_waits_for_the_first_holder():
    cluster = handing_over()
    before = cluster.live()

    cluster.register(job(command="newer")).lead()

    assert (cluster.live(), rejections(cluster)) == (before, [])
    assert [one.job_version for one in cluster.rest().live()] == [2]


def test_a_dynamic_port_that_is_still_held_is_not_given_away():
    cluster = running(job(network=DYNAMIC), node=machine(20_000, 20_000))

    cluster.register(job(name="h", network=DYNAMIC)).lead()

    assert cluster.live() == []
    assert len(cluster.rest().live()) == 1


jobs = st.builds(
    job,
    st.sampled_from(("job", "other")),
    st.sampled_from("gh"),
    st.sampled_from(("old", "new", "newer")),
    st.sampled_from((FIXED, DYNAMIC, None)),
    st.sampled_from((100, 600)),
    Priority=st.sampled_from((50, 60)),
)


@pytest.mark.sweep
@settings(max_examples=60)
@given(st.lists(jobs | st.none(), max_size=8), st.sampled_from(("system", "service")))
def test_a_port_is_shared_only_with_a_predecessor_that_is_stopping(steps, type_):
    """`None` lets the agent catch up. No plan is rejected: both sides count alike."""
    cluster = running(node=machine(7310, 7311))
    for step in steps:
        if step is None:
            cluster.obey()
        else:
            cluster.register(replace(step, type=JobType(type_)))
        cluster.lead()

        assert not rejections(cluster)
        holders = [
            (one, port.value)
            for one in sorted(cluster.on(1), key=lambda one: one.create_index)
            if takes_room(one)
            for port in one.allocated_resources.shared.ports or ()
        ]
        for (first, port), (second, other) in combinations(holders, 2):
            is_handed_over = (
                first.is_terminal and second.previous_allocation == first.id
            )
            assert port != other or is_handed_over


@pytest.mark.parametrize("count", [5, 20])
def test_a_placement_with_a_port_reads_no_other_allocation(monkeypatch, count):
    others = [job(f"other{n}", network=DYNAMIC, cpu=1) for n in range(count)]
    cluster, read = running(*others), []
    for module in ("fsm.capacity", "fsm.plans", "planning.occupancy"):
        monkeypatch.setattr(
            f"nodestate.{module}.claim_of",
            lambda one: read.append(one) or claim_of(one),
        )

    cluster.register(job(network=DYNAMIC)).lead()

    [placed] = cluster.live()
    assert read
    assert all(one == placed.allocated_resources for one in read)
