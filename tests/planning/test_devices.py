"""Tests that each instance of a device, such as a GPU, is assigned only when
healthy, and only once.
"""

import math

import msgspec
import pytest
from hypothesis import given, settings
from msgspec.structs import replace

from nodestate.agents.devices import parse_device, registered_devices
from nodestate.fsm.capacity import claim_of
from nodestate.jobspec.defaults import complete_job
from nodestate.model.allocation import devices_of
from nodestate.model.job import JobKey
from nodestate.model.node import DeviceAttribute, DeviceInstance, DeviceResource
from nodestate.model.versions import DEVICES_VERSION, LATEST_VERSION
from nodestate.planning.devices import DeviceNeeds
from nodestate.planning.fleet import FleetCache
from nodestate.planning.preview import Fate
from nodestate.planning.scheduling import Scheduling
from tests.build import allocated, new_state
from tests.planning.clusters import roomy
from tests.planning.fleets import selection_of
from tests.planning.rolling import STALE_STEPS, Rolling, check_holders, plan_then_apply
from tests.planning.test_preview import HOUR, fates
from tests.steps import finish

OTHER = JobKey(("default", "other"))
T4 = "nvidia/gpu/T4,count=2,memory=16GiB"
A100 = "nvidia/gpu/A100,memory=80GiB"
NONE_FREE = {"devices: no devices match request": 1}


def machine(*devices, number=1, sick=()):
    sent = registered_devices(map(parse_device, devices or [T4]))
    for device in sent:
        for instance in device["Instances"]:
            instance["Healthy"] = instance["ID"] not in sick
    made, found = roomy(number), msgspec.convert(sent, list[DeviceResource])
    return replace(made, node_resources=replace(made.node_resources, devices=found))


def ask(name="gpu", count=1, *, needs=None, likes=None, weight=50):
    def rule(text):
        return dict(
            zip(("LTarget", "Operand", "RTarget"), text.split(" ", 2), strict=False)
        )

    return {
        "Name": name,
        "Count": count,
        "Constraints": needs and [rule(needs)],
        "Affinities": likes and [rule(likes) | {"Weight": weight}],
    }


def job(*asks, id_="job", count=1, command="old", **fields):
    """A job with a task for each of `asks`."""
    tasks = [
        {
            "Name": f"t{number}",
            "Driver": "exec",
            "Config": {"command": command},
            "Resources": {"CPU": 20, "MemoryMB": 64, "Devices": one and [one]},
        }
        for number, one in enumerate(asks or [ask()])
    ]
    group = {"Name": "g", "Count": count, "Tasks": tasks}
    return complete_job({"ID": id_, "TaskGroups": [group], **fields})


def running(*jobs, nodes=(), version=LATEST_VERSION):
    cluster = Rolling(new_state(version=version))
    cluster.add(*nodes or [machine()])
    for one in jobs:
        cluster.register(one).rest()
    return cluster


def ids_of(allocation):
    """The instances by task."""
    tasks = allocation.allocated_resources.tasks.values()
    return [
        [id_ for one in devices_of(task) for id_ in one.device_ids] for task in tasks
    ]


def given_ids(cluster, *key):
    return sorted(ids_of(one) for one in cluster.live(*key))


def failure(cluster):
    *_, failed = [
        one for one in cluster.evaluations("complete") if one.failed_tg_allocs
    ]
    return failed.failed_tg_allocs["g"]


def test_each_task_gets_its_own_device_instances_in_nomads_json_format():
    node = machine("nvidia/gpu/T4,count=4")
    [one] = running(job(ask(count=2), None, ask()), nodes=[node]).live()

    kind = {"Vendor": "nvidia", "Type": "gpu", "Name": "T4"}
    assert [task.devices for task in one.allocated_resources.tasks.values()] == [
        [kind | {"DeviceIDs": ["0", "1"]}],
        None,
        [kind | {"DeviceIDs": ["2"]}],
    ]


def test_a_task_gets_a_device_for_each_of_its_blocks():
    task = {
        "Name": "t",
        "Driver": "exec",
        "Resources": {"Devices": [ask(), ask("fpga")]},
    }
    wanted = job(TaskGroups=[{"Name": "g", "Tasks": [task]}])

    [one] = running(wanted, nodes=[machine(T4, "xilinx/fpga/U250")]).live()

    [task] = one.allocated_resources.tasks.values()
    assert [device.name for device in devices_of(task)] == ["T4", "U250"]


def test_a_request_for_any_gpu_leaves_the_one_that_another_task_needs():
    cluster = running(job(ask(), ask("nvidia/gpu/A100")), nodes=[machine(A100, T4)])

    assert given_ids(cluster) == [[["1"], ["0"]]]


def test_a_task_without_a_free_device_waits_until_its_holder_has_ended():
    cluster = running(job(ask(count=2)), job(id_="other"))
    assert failure(cluster).dimension_exhausted == NONE_FREE

    cluster.deregister().lead()
    assert not cluster.live(OTHER)
    assert given_ids(cluster.rest(), OTHER) == [[["0"]]]


def test_a_plan_does_not_give_another_group_the_device_of_an_allocation_that_it_stops():
    cluster = running(job(ask(count=2)))
    renamed = job(ask(count=2))
    groups = (replace(renamed.task_groups[0], name="h"),)

    cluster.register(replace(renamed, task_groups=groups)).lead()

    assert not cluster.live()
    assert given_ids(cluster.rest()) == [[["0", "1"]]]


def test_an_unhealthy_device_instance_is_assigned_once_it_is_healthy_again():
    cluster = running(job(count=2), nodes=[machine(sick=["0"])])
    assert given_ids(cluster) == [[["1"]]]

    assert given_ids(cluster.add(machine()).rest()) == [[["0"]], [["1"]]]


def test_a_system_job_runs_on_each_node_that_has_or_gains_a_healthy_device():
    nodes = [machine(), roomy(2), machine(number=3, sick=["0", "1"])]
    cluster = running(job(Type="system"), nodes=nodes)
    assert [one.node_key for one in cluster.live()] == [cluster.key(1)]

    assert len(cluster.add(machine(number=3)).rest().live()) == 2


@pytest.mark.parametrize("kind", ["service", "system"])
def test_an_allocation_stays_when_its_device_becomes_unhealthy(kind):
    cluster = running(job(Type=kind))
    before = cluster.live()

    assert cluster.add(machine(sick=["0", "1"])).rest().live() == before != []


def test_a_replacement_may_take_its_predecessors_devices_at_once():
    cluster = running(job(ask(count=2)))
    [old] = cluster.live()

    cluster.register(job(ask(count=2), command="new")).lead()

    [new] = cluster.live()
    assert (new.previous_allocation, ids_of(new)) == (old.id, [["0", "1"]])


@pytest.mark.sweep
@pytest.mark.parametrize("kind", ["service", "system"])
@pytest.mark.parametrize("sick", [(), ["1"], ["0", "1"]])
def test_an_update_in_place_keeps_its_device_instance(sick, kind):
    cluster = running(job(id_="other"), job(Type=kind))
    [old] = cluster.live()
    cluster.deregister(OTHER).add(machine(sick=sick)).rest()

    cluster.register(job(Type=kind, Priority=60)).rest()

    [new] = cluster.live()
    assert (new.id, new.job_version, ids_of(new)) == (old.id, 1, [["1"]])


def stale_plan(cluster, count=1):
    """Return a plan with the instance `0`, which another job has taken since."""
    cluster.register(job()).register(job(ask(count=count), id_="other"))
    first, second = cluster.pending()
    stale = cluster.plan(Scheduling(second), second)
    cluster.evaluate(first)
    return stale


@pytest.mark.parametrize("is_stopping", [False, True])
def test_a_stale_plan_is_rejected_if_its_device_instance_was_taken_since(is_stopping):
    cluster = running()
    stale = stale_plan(cluster, count=2)
    if is_stopping:
        cluster.deregister().evaluate(cluster.pending()[-1])
        assert not cluster.live()

    [rejected] = cluster.accept(stale).plan.rejected

    assert rejected.reason == "device oversubscribed"


@pytest.mark.parametrize("node", [machine(sick=["0"]), machine(A100)])
def test_a_stale_plan_is_refused_a_device_that_became_unhealthy_or_is_gone(node):
    cluster = running().register(job(ask(count=2)))
    [evaluation] = cluster.pending()
    stale = cluster.plan(Scheduling(evaluation), evaluation)

    [rejected] = cluster.add(node).accept(stale).plan.rejected

    assert rejected.reason == "device is unhealthy or gone"


def test_an_older_state_version_checks_no_device_in_a_plan():
    cluster, old = running(), running(version=DEVICES_VERSION - 1)
    known_count = len(cluster.entries)
    cluster.accept(stale_plan(cluster))

    for command in cluster.entries[known_count:]:
        old.accept(command)

    assert given_ids(old) == given_ids(old, OTHER) == [[["0"]]]


def test_an_older_state_version_checks_no_device_in_an_update_in_place():
    cluster, old = running(), running(version=DEVICES_VERSION - 1)
    known_count = len(cluster.entries)
    cluster.register(job()).rest().register(job(Priority=60))
    [evaluation] = cluster.pending()
    update = cluster.plan(Scheduling(evaluation), evaluation)
    tasks = update.plan.updates[0].resources.tasks
    tasks["twin"] = tasks["t0"]

    for command in cluster.entries[known_count:]:
        old.accept(command)

    assert not old.accept(update).plan.rejected
    assert cluster.accept(update).plan.rejected


def test_a_system_allocations_score_is_the_mean_of_binpack_and_device_affinity():
    [one] = running(job(ask(likes="${device.model} = T4"), Type="system")).live()

    [best] = one.metrics.score_meta_data
    assert best.norm_score == (best.scores["binpack"] + 1) / 2


@pytest.mark.parametrize(("weight", "number", "score"), [(50, 2, 1.0), (-50, 1, 0.0)])
def test_an_affinity_chooses_the_node(weight, number, score):
    liking = ask(likes="${device.attr.memory} > 20 GiB", weight=weight)
    cluster = running(job(liking), nodes=[machine(), machine(A100, number=2)])

    [one] = cluster.live()
    best = one.metrics.score_meta_data[0]
    assert (one.node_key, best.scores["devices"]) == (cluster.key(number), score)
    assert best.norm_score == (best.scores["binpack"] + score) / 2


def test_the_affinities_of_all_requests_add_up_and_choose_among_a_nodes_devices():
    def liking(*likes):
        made = [ask(likes=text, weight=weight) for text, weight in likes]
        return ask() | {"Affinities": [one["Affinities"][0] for one in made]}

    large, nvidia = "${device.attr.memory} > 20 GiB", "${device.vendor} = nvidia"
    wanted = job(liking((large, 30), (nvidia, 20)), liking((large, -40), (nvidia, 10)))

    [one] = running(wanted, nodes=[machine(T4, A100)]).live()

    tasks = one.allocated_resources.tasks.values()
    assert [devices_of(task)[0].name for task in tasks] == ["A100", "T4"]
    assert one.metrics.score_meta_data[0].scores["devices"] == (30 + 20 + 10) / 100


def test_a_preview_knows_how_many_instances_are_free_elsewhere():
    cluster = running(job(count=2)).add(machine(number=2, sick=["0"]), roomy(3)).rest()

    found = fates(cluster, [1], HOUR)

    assert sorted(fate for _, fate, _ in found.elements()) == [Fate.MOVES, Fate.NO_ROOM]


def test_our_agent_gets_a_task_with_a_device_only_with_the_devices_feature():
    own = {"nomad.version": "1.6.3+nodestate"}
    cluster = running(job(), nodes=[replace(machine(), attributes=own)])
    [reason] = failure(cluster).constraint_filtered
    assert reason.endswith('has a device (feature "devices")')

    able = replace(machine(), attributes=own | {"nodestate.features": "devices"})
    assert given_ids(cluster.add(able).rest()) == [[["0"]]]


def test_a_cached_failure_for_one_device_type_does_not_block_a_request_for_another():
    state, fleet = running().state, FleetCache()

    def is_placed(wanted):
        selector = selection_of(state, wanted, fleet=fleet)
        return finish(selector.choose(wanted.task_groups[0])).selected is not None

    assert [is_placed(job(ask(name))) for name in ("fpga", "gpu")] == [False, True]


def test_the_few_nodes_with_devices_are_found_in_a_large_fleet():
    nodes = [
        machine(number=one) if one % 100 == 0 else roomy(one) for one in range(1, 301)
    ]

    cluster = running(job(count=7), nodes=nodes)

    assert len(cluster.live()) == 6
    assert failure(cluster).constraint_filtered == {"missing devices": 297}
    assert failure(cluster).nodes_exhausted == 3


def test_matching_many_device_regexps_yields_between_steps():
    asks = [ask(needs=f"${{device.model}} regexp T|{number}") for number in range(20)]

    steps = list(DeviceNeeds(job(*asks).task_groups[0]).offers_of(machine()))

    assert len(steps) >= len(asks)


def with_first_device(node, **fields):
    devices = [replace(node.node_resources.devices[0], **fields)]
    return replace(node, node_resources=replace(node.node_resources, devices=devices))


def test_an_id_that_a_node_repeats_is_one_instance():
    node = with_first_device(
        machine(), instances=[DeviceInstance(id="0", healthy=True)] * 2
    )

    cluster = running(job(ask(count=2)), nodes=[node])

    assert failure(cluster).constraint_filtered == {"missing devices": 1}


def test_an_infinite_device_attribute_satisfies_no_comparison():
    node = with_first_device(
        machine(), attributes={"x": DeviceAttribute(float_=math.inf)}
    )
    needs = DeviceNeeds(job(ask(needs="${device.attr.x} > 1")).task_groups[0])

    assert finish(needs.offers_of(node)) is None


def test_an_allocation_with_malformed_devices_claims_no_device():
    assert claim_of(allocated(devices=[{"DeviceIDs": 7}])).devices == ()


def test_a_plan_that_gives_two_tasks_one_instance_is_refused():
    cluster = running().register(job())
    [evaluation] = cluster.pending()
    command = cluster.plan(Scheduling(evaluation), evaluation)
    tasks = command.plan.placements[0].resources.tasks
    tasks["twin"] = tasks["t0"]

    [rejected] = cluster.accept(command).plan.rejected

    assert rejected.reason == "device oversubscribed"


def test_missing_devices_are_reported_before_a_missing_feature():
    own = {"nomad.version": "1.6.3+nodestate"}
    cluster = running(job(ask("fpga")), nodes=[replace(machine(), attributes=own)])

    assert failure(cluster).constraint_filtered == {"missing devices": 1}


@pytest.mark.sweep
@settings(max_examples=30)
@given(STALE_STEPS)
def test_under_stale_plans_a_device_is_shared_only_by_an_allocation_and_its_replacement(
    steps,
):
    cluster = running(nodes=[machine("nvidia/gpu/T4,count=4", sick=["1"])])
    stale = []
    for name, asked, count, is_obeyed in steps:
        cluster.register(job(ask(count=asked), id_=name, count=count))
        stale = plan_then_apply(cluster, stale)
        if is_obeyed:
            cluster.obey()

        held = check_holders(cluster, lambda claim: [one[-1] for one in claim.devices])
        assert "1" not in held


@pytest.mark.sweep
@pytest.mark.parametrize("version", [DEVICES_VERSION, LATEST_VERSION])
@pytest.mark.parametrize(
    "name", ["nvidia/gpu/T4-16", "NVIDIA/gpu/T4", "nvidia/card/T4"]
)
def test_an_instance_stays_taken_when_its_device_is_renamed(name, version):
    cluster = running(job(), version=version).add(machine(f"{name},count=2"))

    cluster.register(job(ask(name), id_="other", count=2)).rest()
    assert given_ids(cluster, OTHER) == [[["1"]]]
    assert failure(cluster).dimension_exhausted == NONE_FREE

    assert given_ids(cluster.deregister().rest(), OTHER) == [[["0"]], [["1"]]]


def test_a_replacement_takes_its_predecessors_device_at_once_though_the_model_was_renamed():
    cluster = running(job()).add(machine(A100))

    [new] = cluster.register(job(command="new")).lead().live()

    assert (new.job_version, ids_of(new)) == (1, [["0"]])


def test_devices_of_two_types_may_have_the_same_id():
    jobs, node = (job(), job(ask("fpga"), id_="other")), machine(A100, "x/fpga/U250")

    cluster = running(*jobs, nodes=[node])

    assert given_ids(cluster) == given_ids(cluster, OTHER) == [[["0"]]]


def test_a_device_id_listed_under_two_models_counts_as_one_instance():
    node = machine(A100)
    node.node_resources.devices.extend(machine("nvidia/gpu/T4").node_resources.devices)

    assert not running(job(ask(), ask()), nodes=[node]).live()


@pytest.mark.parametrize(
    ("version", "reasons"), [(DEVICES_VERSION, []), (7, ["device oversubscribed"])]
)
def test_a_stale_plan_is_refused_an_instance_taken_under_another_model(
    version, reasons
):
    cluster = running(version=version).register(job()).register(job(id_="other"))
    first, second = cluster.pending()
    stale = cluster.plan(Scheduling(second), second)
    cluster.add(machine(A100)).evaluate(first)

    result = cluster.add(machine()).accept(stale).plan

    assert [one.reason for one in result.rejected] == reasons
