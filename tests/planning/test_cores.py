"""Tests how the scheduler assigns whole CPU cores, and memory beyond what a task reserves."""

import pytest
from hypothesis import given, settings
from msgspec.structs import replace

from nodestate.jobspec.defaults import complete_job
from nodestate.model.job import JobKey
from nodestate.model.node import REVISION, CpuResources, ReservedResources
from nodestate.model.settings import SchedulerSettings
from nodestate.planning.scheduling import Scheduling
from tests.planning.clusters import roomy
from tests.planning.rolling import STALE_STEPS, Rolling, check_holders, plan_then_apply

OTHER = JobKey(("default", "other"))


def machine(cores=(0, 1, 2, 3), kept=None, total=4, **fields):
    made = roomy(1, **fields)
    cpu = CpuResources(
        cpu_shares=8000, total_cpu_cores=total, reservable_cpu_cores=list(cores) or None
    )
    return replace(
        made,
        node_resources=replace(made.node_resources, cpu=cpu),
        reserved_resources=ReservedResources(cpu=CpuResources(reserved_cpu_cores=kept)),
    )


def job(id_="job", *, cores=(2,), count=1, command="old", memory_max=0, **fields):
    tasks = [
        {
            "Name": f"t{number}",
            "Driver": "exec",
            "Config": {"command": command},
            "Resources": {"Cores": asked, "MemoryMB": 64, "MemoryMaxMB": memory_max},
        }
        for number, asked in enumerate(cores)
    ]
    group = {"Name": "g", "Count": count, "Tasks": tasks}
    return complete_job({"ID": id_, "TaskGroups": [group], **fields})


def running(*jobs, node=None):
    cluster = Rolling()
    cluster.add(node or machine())
    for one in jobs:
        cluster.register(one)
    return cluster.rest()


def cpus_of(allocation):
    tasks = allocation.allocated_resources.tasks.values()
    return [(task.cpu.reserved_cores, task.cpu.cpu_shares) for task in tasks]


def exhausted(cluster):
    *_, failed = [one for one in cluster.evaluations("complete") if one.blocked_eval]
    return failed.failed_tg_allocs["g"].dimension_exhausted


def test_each_task_gets_its_own_cores_and_their_shares():
    cluster = running(job(cores=(2, 0, 1)), node=machine(kept=[0]))

    assert [cpus_of(one) for one in cluster.live()] == [
        [((1, 2), 4000), (None, 100), ((3,), 2000)]
    ]


def test_a_task_without_free_cores_waits_until_the_allocation_holding_them_has_ended():
    cluster = running(job(cores=(3,)), job("other"))
    assert exhausted(cluster) == {"cores": 1}

    cluster.deregister().lead()
    assert not cluster.live(OTHER)
    cluster.rest()
    assert [cpus_of(one) for one in cluster.live(OTHER)] == [[((0, 1), 4000)]]


def test_free_cores_are_not_enough_if_the_cpu_shares_are_exhausted():
    shared = job("other", cores=(0,) * 41)

    assert exhausted(running(shared, job())) == {"cpu": 1}


def test_a_nomad_agent_without_reservable_cores_gets_no_task_that_asks_for_cores():
    cluster = running(job(), node=machine((), attributes={REVISION: "1"}))

    assert exhausted(cluster) == {"cores": 1}


def with_numcores(text):
    return machine((), total=0, attributes={"cpu.numcores": text})


@pytest.mark.parametrize("node", [machine(()), with_numcores("4")])
def test_a_node_that_pins_no_cores_reserves_mhz_for_each_requested_core(node):
    cluster = running(job(cores=(2, 0, 1), count=2), node=node)

    assert [cpus_of(one) for one in cluster.live()] == [
        [(None, 4000), (None, 100), (None, 2000)]
    ]
    assert exhausted(cluster) == {"cpu": 1}


@pytest.mark.parametrize("cores", [(5,), (3, 2), (1 << 62,)])
def test_a_node_that_pins_no_cores_grants_at_most_its_core_count(cores):
    cluster = running(job(cores=cores), job("other", cores=(4,)), node=machine(()))

    assert exhausted(cluster) == {"cores": 1}
    assert [cpus_of(one) for one in cluster.live(OTHER)] == [[(None, 8000)]]


def test_a_node_that_reserves_all_its_cores_is_exhausted_for_cores():
    assert exhausted(running(job(), node=machine(kept=[0, 1, 2, 3]))) == {"cores": 1}


@pytest.mark.parametrize(
    "node",
    [
        machine((), total=0),
        machine((), total=-1),
        *map(with_numcores, ("0", "-4", "many", "9" * 5000)),
    ],
)
def test_where_cores_cannot_be_counted_a_task_takes_the_default_cpu(node):
    cluster = running(job(), node=node)

    assert [cpus_of(one) for one in cluster.live()] == [[(None, 100)]]


@pytest.mark.parametrize(
    ("change", "cpus"),
    [
        ({"command": "new"}, [((0, 1, 2), 6000)]),
        ({"cores": (4,)}, [((0, 1, 2, 3), 8000)]),
        ({"cores": (0,)}, [(None, 100)]),
    ],
)
def test_a_replacement_may_take_its_predecessors_cores_at_once(change, cpus):
    cluster = running(job(cores=(3,)))
    [old] = cluster.live()

    cluster.register(job(**{"cores": (3,)} | change)).lead()

    [new] = cluster.live()
    assert (new.previous_allocation, cpus_of(new)) == (old.id, cpus)


def test_an_update_in_place_keeps_the_cores():
    cluster = running(job("other"), job())
    [old] = cluster.live()
    cluster.deregister(OTHER).rest()

    cluster.register(job(Priority=60)).rest()

    [new] = cluster.live()
    assert (new.id, new.job_version, cpus_of(new)) == (old.id, 1, [((2, 3), 4000)])


def test_a_stale_plan_is_refused_a_core_that_was_taken_since():
    cluster = running().register(job(cores=(1,))).register(job("other", cores=(1,)))
    first, second = cluster.pending()
    stale = cluster.plan(Scheduling(second), second)
    cluster.evaluate(first)

    [rejected] = cluster.accept(stale).plan.rejected

    assert rejected.reason == "cores"


@pytest.mark.sweep
@settings(max_examples=30)
@given(STALE_STEPS)
def test_under_stale_plans_a_core_is_shared_only_by_an_allocation_and_its_replacement(
    steps,
):
    cluster, stale = running(node=machine(kept=[3])), []
    for name, cores, count, is_obeyed in steps:
        cluster.register(job(name, cores=(cores,), count=count))
        stale = plan_then_apply(cluster, stale)
        if is_obeyed:
            cluster.obey()

        assert 3 not in check_holders(cluster, lambda claim: claim.cores)


@pytest.mark.parametrize(("is_on", "memory_max_mb"), [(True, 99_999), (False, 0)])
def test_memory_max_is_given_with_oversubscription_and_takes_no_room(
    is_on, memory_max_mb
):
    cluster = running()
    chosen = SchedulerSettings(memory_oversubscription_enabled=is_on)
    cluster.state.settings[chosen.kind] = chosen

    cluster.register(job(cores=(0,), memory_max=99_999)).rest()

    [one] = cluster.live()
    memory = one.allocated_resources.tasks["t0"].memory
    assert (memory.memory_mb, memory.memory_max_mb) == (64, memory_max_mb)


def test_changing_memory_max_replaces_the_allocation():
    cluster = running(job(memory_max=100))
    [old] = cluster.live()

    cluster.register(job(memory_max=200)).rest()

    assert [one.previous_allocation for one in cluster.live()] == [old.id]
