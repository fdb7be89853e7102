"""Tests that allocations placed by an earlier release stay, even where today's rules
would not place them.
"""

import pytest
from msgspec.structs import replace

from nodestate.model.command import EvaluateJob
from nodestate.model.node import NodeStatus
from nodestate.model.versions import DEVICES_VERSION
from nodestate.planning import placement, ranking
from tests.build import new_state, set_version
from tests.planning import test_cores as cores, test_devices as devices
from tests.planning.clusters import JOB, roomy
from tests.planning.rolling import Rolling
from tests.planning.test_agents_that_fit import NOMAD, ONCE, OWN
from tests.planning.test_placement_rules import job
from tests.planning.works import with_count


def with_once_on_nomads_agent(cluster, patch, kind):
    set_version(cluster.state, 7)  # which does not know how old its jobs are
    patch.setattr(ranking, "later_demands", lambda *_: {})
    cluster.add(roomy(1, attributes=NOMAD)).register(job({"Type": kind}, ONCE))


def with_too_many_cores(cluster, patch, kind):
    patch.setattr(placement, "assign_cores", lambda *_: {})
    cluster.add(cores.machine((), attributes=OWN))
    cluster.register(cores.job(cores=(64,), Type=kind))


def with_a_shared_gpu(cluster, patch, kind):
    patch.setattr(placement, "held_instances", lambda *_: set())
    cluster.add(devices.machine("nvidia/gpu/A100"))
    cluster.register(devices.job(devices.ask("nvidia/gpu/A100"), Type=kind)).rest()
    cluster.add(devices.machine("nvidia/gpu/A100-80GB"))
    cluster.register(devices.job(id_="other")).rest()
    assert devices.given_ids(cluster, devices.OTHER) == devices.given_ids(cluster)


def evaluate(cluster):
    cluster.do(EvaluateJob, key=JOB)


def register_the_node(cluster):
    node = cluster.state.node(cluster.key(1))
    cluster.add(replace(node, status=NodeStatus.INITIALIZING, meta={"a": "b"})).rest()
    cluster.set_status(1, NodeStatus.READY)


def scale(cluster):
    for count in (3, 1):
        cluster.register(with_count(cluster.state.job(JOB), count)).rest()


def update_in_place(cluster):
    for one in list(cluster.state.jobs.values()):
        cluster.register(replace(one, priority=one.priority + 1)).rest()
        versions = [each.job_version for each in cluster.live(one.key)]
        assert versions == [one.version + 1]


def update_the_task(cluster):
    known = cluster.state.job(JOB)
    [group] = known.task_groups
    task = replace(group.tasks[0], env={"VERSION": str(known.version)})
    task = replace(task, resources=replace(task.resources, devices=any_gpu(task)))
    cluster.register(replace(known, task_groups=(replace(group, tasks=(task,)),)))


def any_gpu(task):
    asked = task.resources.devices
    return asked and tuple(replace(one, name="gpu") for one in asked)


@pytest.mark.sweep
@pytest.mark.parametrize("kind", ["service", "batch", "system", "sysbatch"])
@pytest.mark.parametrize(
    "place",
    [
        with_too_many_cores,
        with_a_shared_gpu,
        with_once_on_nomads_agent,
    ],
)
@pytest.mark.parametrize("is_upgraded", [False, True])
def test_an_allocation_that_todays_rules_would_not_place_keeps_running_with_its_resources(
    place, kind, is_upgraded
):
    def allocations():
        return {
            one.id: (one.desired_status, one.client_status, one.allocated_resources)
            for one in cluster.rest().state.allocations.values()
        }

    cluster = Rolling(new_state(version=DEVICES_VERSION))
    with pytest.MonkeyPatch.context() as patch:
        place(cluster, patch, kind)
        before = allocations()
    assert cluster.live()
    if is_upgraded:
        cluster.upgrade()

    changes = evaluate, register_the_node, scale, update_in_place
    for change in (*changes, *changes, update_the_task):
        change(cluster)

        assert allocations() == before, change.__name__
