"""Tests what becomes of a plan whose node or allocation changes before the plan is applied.

Each story is also played on nodes that are written behind every plan.
"""

from functools import partial
from operator import methodcaller

import pytest
from msgspec.structs import replace

from nodestate.model.command import ApplyPlan, EvaluateJob
from nodestate.model.job import Constraint
from nodestate.model.node import NodeAddress, NodeNetwork, NodeStatus
from nodestate.model.versions import LATE_DECISIONS_VERSION, LATEST_VERSION
from nodestate.planning.scheduling import ATTEMPTS_MAX, Scheduling
from tests.build import new_state
from tests.planning.clusters import roomy
from tests.planning.doubting import job
from tests.planning.racing import Racing
from tests.planning.rolling import home, with_group

OLDER = LATE_DECISIONS_VERSION - 1
KINDS = ["service", "batch", "system", "sysbatch"]
PORT = {"Networks": [{"DynamicPorts": [{"Label": "http"}]}]}
NO_ATTEMPTS = {"ReschedulePolicy": {"Attempts": 0, "Unlimited": False}}
IN_RACK = Constraint(l_target="${meta.rack}", operand="=", r_target="a")


@pytest.fixture(params=[False, True], ids=["quiet", "busy"])
def new_cluster(request):
    def new_cluster(version=LATEST_VERSION):
        cluster = Racing(new_state(version=version))
        cluster.is_busy = request.param
        return cluster

    return new_cluster


def machine(number, address="10.0.0.1", **fields):
    node = roomy(number, **({"meta": {"rack": "a"}} | fields))
    offered = [NodeAddress(alias="default", address=address)]
    networks = [NodeNetwork(mode="host", addresses=offered)]
    return replace(
        node, node_resources=replace(node.node_resources, node_networks=networks)
    )


def choosy(kind):
    return replace(job(kind, **PORT), datacenters=("dc1",), constraints=(IN_RACK,))


def work_of(cluster):
    """Return where the live allocations are, with their addresses and job versions."""
    return sorted(
        (home(one), one.job_version, [x.host_ip for x in ports or ()])
        for one in cluster.live()
        for ports in [one.allocated_resources.shared.ports]
    )


def assert_at_rest(cluster):
    """Assert that no evaluation has failed, and that another one would change nothing."""
    assert not cluster.evaluations("failed")
    work = work_of(cluster)
    cluster.ask(EvaluateJob)
    assert work_of(cluster.rest()) == work


# A node that changes


def leaves_datacenter(cluster):
    cluster.change_node(1, datacenter="dc2")


def is_replaced_elsewhere(cluster):
    cluster.purge(1).add(machine(1, datacenter="dc2"))


def returns_with_another_address(cluster):
    cluster.lose(1).add(machine(1, "10.0.0.2"))


CHANGES = {
    "datacenter": leaves_datacenter,
    "pool": methodcaller("change_node", 1, node_pool="other"),
    "constraint": methodcaller("change_node", 1, meta={"rack": "b"}),
    "driver": methodcaller("change_node", 1, drivers={}),
    "address": lambda cluster: cluster.add(machine(1, "10.0.0.2")),
    "same again": methodcaller("change_node", 1),
    "closed": methodcaller("set_eligibility", 1, "ineligible"),
    "drained": methodcaller("drain", 1, -1),
    "drain cancelled": lambda x: x.drain(1).stop_drain(1, mark_eligible=True),
    "suspected": methodcaller("suspect", 1),
    "suspected and heard": lambda cluster: cluster.suspect(1).hear(1),
    "down": methodcaller("lose", 1),
    "down and back": lambda cluster: cluster.lose(1).back(1),
    "back elsewhere": lambda cluster: cluster.lose(1).add(machine(1, datacenter="dc2")),
    "back with another address": returns_with_another_address,
    "purged": methodcaller("purge", 1),
    "purged and new elsewhere": is_replaced_elsewhere,
}


def first_run(cluster, kind):
    cluster.add(machine(1)).register(choosy(kind))


def update_in_place(cluster, kind):
    first_run(cluster, kind)
    cluster.rest().register(replace(choosy(kind), priority=70))


def replacement(cluster, kind):
    first_run(cluster, kind)
    changed = choosy(kind)
    task = replace(changed.task_groups[0].tasks[0], user="other")
    cluster.rest().register(with_group(changed, tasks=(task,)))


@pytest.mark.sweep
@pytest.mark.parametrize("begin", [first_run, update_in_place, replacement])
@pytest.mark.parametrize("kind", ["system", "sysbatch", "service", "batch"])
@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_a_node_change_that_races_a_plan_ends_as_if_it_came_before_or_after(
    new_cluster, change, kind, begin
):
    before, behind, after = clusters = [new_cluster() for _ in range(3)]
    for cluster in clusters:
        begin(cluster, kind)

    change(before)
    behind.behind = [change]
    change(after.settle())

    assert work_of(behind.rest()) in (work_of(before.rest()), work_of(after.rest()))
    assert not behind.behind
    assert not behind.evaluations("failed")


@pytest.mark.parametrize(("version", "homes"), [(LATEST_VERSION, [2]), (OLDER, [1, 2])])
@pytest.mark.parametrize("kind", ["system", "sysbatch"])
def test_a_system_job_gets_no_node_that_has_left_its_datacenter(
    new_cluster, kind, version, homes
):
    cluster = new_cluster(version).add(machine(1), machine(2)).register(choosy(kind))
    cluster.behind = [leaves_datacenter]

    cluster.rest()

    assert sorted(map(home, cluster.state.allocations.values())) == homes


@pytest.mark.parametrize(
    ("version", "address"), [(LATEST_VERSION, "10.0.0.2"), (OLDER, "10.0.0.1")]
)
def test_no_port_is_placed_on_an_address_that_is_gone(new_cluster, version, address):
    cluster = new_cluster(version)
    first_run(cluster, "service")
    cluster.behind = [returns_with_another_address]

    assert work_of(cluster.rest()) == [(1, 0, [address])]


def test_a_replacement_gets_the_new_address_if_its_nodes_address_changes_during_planning():
    cluster = Racing()
    replacement(cluster, "service")
    cluster.behind = [returns_with_another_address]

    assert work_of(cluster.rest()) == [(1, 1, ["10.0.0.2"])]


def test_a_service_stays_on_a_node_that_has_left_its_datacenter():
    cluster = Racing()
    first_run(cluster, "service")
    cluster.behind = [leaves_datacenter]

    assert list(map(home, cluster.rest().live())) == [1]


@pytest.mark.parametrize(("is_all_at_once", "count"), [(False, 1), (True, 0)])
def test_a_partly_applied_plan_begins_its_deployment_unless_the_job_is_all_at_once(
    is_all_at_once, count
):
    wanted = replace(job(Count=2), all_at_once=is_all_at_once)
    cluster = Racing().add(roomy(1), roomy(2)).register(wanted)
    cluster.behind = [CHANGES["closed"]]
    (evaluation,) = cluster.pending()
    scheduling = Scheduling(evaluation)

    cluster.propose(scheduling, cluster.plan(scheduling, evaluation))

    assert len(cluster.state.deployments) == len(cluster.live()) == count


@pytest.mark.parametrize("kind", KINDS)
def test_an_irrelevant_node_write_causes_no_second_plan_or_evaluation(kind):
    cluster = Racing()
    cluster.is_busy = True
    first_run(cluster, kind)
    cluster.behind = [methodcaller("change_node", 1)]

    cluster.rest()

    assert len(cluster.live()) == 1
    assert (
        sum(
            isinstance(one, ApplyPlan) and bool(one.plan.placements)
            for one in cluster.entries
        )
        == 1
    )
    assert {one.triggered_by for one in cluster.evaluations()} <= {
        "job-register",
        "deployment-watcher",
    }


@pytest.mark.parametrize("kind", KINDS)
def test_a_node_whose_metadata_change_races_every_plan_gets_its_work(kind):
    def write(cluster):
        cluster.change_node(1, meta={"rack": "a", "load": str(cluster.index)})

    cluster = Racing()
    first_run(cluster, kind)
    cluster.behind = [write] * 20

    cluster.rest()

    assert len(cluster.state.allocations) == 1
    assert len(cluster.behind) >= 18
    assert_at_rest(cluster)


@pytest.mark.parametrize("kind", KINDS)
def test_a_node_whose_address_change_races_every_plan_gets_its_work(kind):
    cluster = Racing()
    first_run(cluster, kind)
    cluster.behind = [lambda x: x.add(machine(1, f"10.0.0.{x.index}"))] * 20

    assert len(cluster.rest().live()) == 1
    assert_at_rest(cluster)


@pytest.mark.parametrize("kind", ["system", "sysbatch"])
def test_a_datacenter_change_that_races_many_plans_fails_no_evaluation(kind):
    cluster = Racing()
    first_run(cluster, kind)
    (evaluation,) = cluster.pending()
    scheduling = Scheduling(evaluation)

    for _ in range(ATTEMPTS_MAX):
        cluster.behind = [leaves_datacenter]
        cluster.propose(scheduling, cluster.plan(scheduling, evaluation))
        cluster.add(machine(1))

    assert scheduling.is_open
    assert not cluster.live()


def test_a_racing_node_write_and_one_real_conflict_do_not_fail_batch_work(new_cluster):
    cluster = new_cluster().add(machine(1)).register(choosy("batch"))
    cluster.behind = [lambda x: x.set_eligibility(1, "ineligible").add(machine(2))]

    assert list(map(home, cluster.rest().live())) == [2]
    assert_at_rest(cluster)


# A node that returns


def falls_silent_and_returns(cluster):
    cluster.lose(2).back(2).hear(2)


def is_suspected_and_heard(cluster):
    cluster.now_ns += 1
    cluster.suspect(2).hear(2)


def losing_work(cluster, lose=methodcaller("lose", 1)):
    cluster.add(roomy(1)).register(job()).rest().add(roomy(2)).rest()
    lose(cluster)


def losing_a_canary(cluster):
    paced = {"Update": {"Canary": 1}}
    cluster.add(roomy(3)).register(job(**paced)).rest()
    cluster.set_eligibility(3, "ineligible").add(roomy(1))
    cluster.register(job(user="other", **paced)).rest().add(roomy(2)).rest().lose(1)


def having_lost_a_canary(cluster):
    """The canary is marked lost before there is room, so its successor has no predecessor."""
    paced = {"Update": {"Canary": 1}}
    cluster.add(roomy(3)).register(job(**paced)).rest()
    cluster.set_eligibility(3, "ineligible").add(roomy(1))
    cluster.register(job(user="other", **paced)).rest().lose(1).rest().add(roomy(2))


@pytest.mark.parametrize(
    ("begin", "change"),
    [
        (losing_work, falls_silent_and_returns),
        (losing_a_canary, falls_silent_and_returns),
        (having_lost_a_canary, falls_silent_and_returns),
        (partial(losing_work, lose=methodcaller("cut", 1)), falls_silent_and_returns),
        (partial(losing_work, lose=methodcaller("cut", 1)), is_suspected_and_heard),
    ],
    ids=["lost", "canary", "lost canary", "in doubt", "only suspected"],
)
@pytest.mark.parametrize(("version", "count"), [(LATEST_VERSION, 0), (OLDER, 1)])
def test_a_node_that_returns_during_planning_gets_no_lost_work_for_30_s(
    new_cluster, begin, change, version, count
):
    cluster = new_cluster(version)
    begin(cluster)
    cluster.behind = [change]

    assert len(cluster.rest().on(2)) == count
    assert not cluster.behind
    assert len(cluster.after(31).on(2)) == 1
    assert not cluster.evaluations("failed")


def test_a_node_that_returns_during_planning_gets_new_work_at_once(new_cluster):
    cluster = new_cluster().add(roomy(1), roomy(2)).lose(1).register(job())
    cluster.behind = [falls_silent_and_returns]

    assert len(cluster.rest().on(2)) == 1
    assert (
        sum(
            isinstance(one, ApplyPlan) and bool(one.plan.placements)
            for one in cluster.entries
        )
        == 1
    )


def test_a_node_that_has_returned_gets_the_work_that_a_drain_has_marked():
    cluster = Racing()
    losing_work(cluster, falls_silent_and_returns)
    cluster.drain(1, -1).mark(*cluster.on(1)).lose(1)

    assert len(cluster.rest().on(2)) == 1


# An allocation that ends


def ends(number, how="fail"):
    def end(cluster):
        (ended,) = (x for x in cluster.live() if (x.index, home(x)) == number)
        if how == "fail":
            cluster.fail(ended)
        else:
            cluster.report(ended, client_status=how)

    return end


@pytest.mark.parametrize(("version", "count"), [(LATEST_VERSION, 1), (OLDER, 0)])
def test_an_instance_whose_failure_races_a_scale_down_is_replaced(
    new_cluster, version, count
):
    cluster = new_cluster(version).add(roomy(1))
    cluster.register(job(Count=2, **NO_ATTEMPTS)).rest().register(job(**NO_ATTEMPTS))
    cluster.behind = [ends((0, 1))]

    assert len(cluster.after(0).after(3600).live()) == count


@pytest.mark.parametrize("is_all_at_once", [False, True])
@pytest.mark.parametrize("how", ["fail", "complete"])
@pytest.mark.parametrize("kind", KINDS)
def test_work_whose_end_races_its_update_is_handled_by_the_same_evaluation(
    new_cluster, kind, how, is_all_at_once
):
    policy = NO_ATTEMPTS if kind in {"service", "batch"} else {}
    wanted = replace(job(kind, **policy), all_at_once=is_all_at_once)
    cluster = new_cluster().add(roomy(1)).register(wanted).rest()
    cluster.register(replace(wanted, priority=70))
    cluster.behind = [ends((0, 1), how)]

    cluster.rest().after(3600)

    runs_again = kind in {"service", "system"} or (kind, how) == ("batch", "fail")
    assert len(cluster.live()) == runs_again
    assert_at_rest(cluster)


@pytest.mark.parametrize("is_all_at_once", [False, True])
def test_an_update_raced_by_an_allocations_end_and_then_a_node_loss_still_places_batch_work(
    new_cluster, is_all_at_once
):
    wanted = replace(job("batch", **NO_ATTEMPTS), all_at_once=is_all_at_once)
    cluster = new_cluster().add(roomy(1)).register(wanted).rest()
    cluster.register(replace(wanted, priority=70))
    cluster.behind = [
        ends((0, 1)),
        lambda x: x.set_status(1, NodeStatus.DOWN).add(roomy(2)),
    ]

    assert list(map(home, cluster.rest().live())) == [2]
    assert_at_rest(cluster)


def test_batch_work_whose_failure_races_its_update_runs_again():
    wanted = job("batch", **NO_ATTEMPTS)
    cluster = Racing().add(roomy(1)).register(wanted).rest()
    cluster.register(replace(wanted, priority=70))
    cluster.behind = [ends((0, 1))]
    (evaluation,) = cluster.pending()

    cluster.evaluate(evaluation)

    assert cluster.versions() == [1]


def test_the_plan_that_updates_batch_work_completes_its_evaluation():
    cluster = Racing()
    update_in_place(cluster, "batch")
    (evaluation,) = cluster.pending()

    assert cluster.evaluate(evaluation).completed


def test_a_missed_update_holds_up_no_other_part_of_an_all_at_once_plan():
    wanted = replace(job(Count=2, **NO_ATTEMPTS), all_at_once=True)
    cluster = Racing().add(roomy(1)).register(wanted).rest()
    cluster.register(replace(wanted, priority=70))
    cluster.behind = [ends((0, 1))]
    (evaluation,) = cluster.pending()
    scheduling = Scheduling(evaluation)

    cluster.propose(scheduling, cluster.plan(scheduling, evaluation))

    assert (cluster.versions(), cluster.deployment.job_version) == ([1], 1)
    assert scheduling.is_open
    assert cluster.rest().versions() == [1, 1]
