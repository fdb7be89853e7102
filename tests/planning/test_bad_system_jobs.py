"""A bad version of a system job stops at its first node."""

import pytest
from msgspec.structs import replace

from nodestate.model.command import (
    EvaluateJob,
    FailDeployment,
    MissHeartbeats,
    PauseDeployment,
    ReleaseHold,
    SetDrain,
    SetHold,
    SetJobStability,
)
from nodestate.model.holds import SHUTDOWN
from nodestate.model.node import DrainStrategy, NodeStatus
from nodestate.planning import roster
from nodestate.planning.scheduling import Scheduling
from tests.build import new_state
from tests.planning.clusters import roomy
from tests.planning.rolling import DEADLINE_S, Rolling, home, running, with_group
from tests.planning.test_system_rollouts import only_on, outcome, system, versions
from tests.planning.works import SECOND_NS

DRAIN = DrainStrategy(deadline=60 * SECOND_NS)


@pytest.fixture(params=[0, 64], ids=["roster", "plain"])
def _rosters(request, monkeypatch):
    monkeypatch.setattr(roster, "ROSTER_ALLOCATIONS_MIN", request.param)


def changing(old, new, version=8):
    cluster = Rolling(new_state(version=version)).add(*map(roomy, range(3)))
    return cluster.register(old).rest().register(new).lead()


def updating(version=8, **update):
    return changing(system("old", **update), system("new", **update), version)


def hold(cluster, owner, drain=None, number=0):
    return cluster.do(SetHold, key=cluster.key(number), owner=owner, drain=drain)


def drain_itself(cluster):
    return cluster.do(
        SetDrain, key=cluster.key(0), strategy=DRAIN, accessor_id="client:0"
    )


def silence(cluster, *numbers):
    return cluster.do(MissHeartbeats, keys=tuple(map(cluster.key, numbers or [0])))


DEPARTURES = {
    "silent": silence,
    "down": lambda cluster: cluster.set_status(0, NodeStatus.DOWN),
    "purged": lambda cluster: cluster.purge(0),
    "shut down": lambda cluster: hold(cluster, SHUTDOWN),
    "drained by its agent": drain_itself,
    "drained by a rule": lambda cluster: hold(cluster, "rule:disk", DRAIN),
}


def others(cluster):
    """The versions on all nodes but the first."""
    return [one.job_version for one in sorted(cluster.live(), key=home) if home(one)]


# Nodes that go away


@pytest.mark.sweep
@pytest.mark.parametrize("how", DEPARTURES)
def test_a_node_that_goes_away_before_reporting_health_fails_the_deployment(how):
    cluster = DEPARTURES[how](updating()).rest()
    assert (cluster.deployment.status, others(cluster)) == ("failed", [0, 0])
    assert cluster.progress.unhealthy_allocs == 1
    assert cluster.deployment.status_description == (
        'Failed due to unhealthy allocations - node "node-0" went away'
    )


def test_a_disconnect_fails_the_deployment_and_the_allocation_stays_unknown():
    old, new = (
        with_group(system(one), max_client_disconnect=3600 * SECOND_NS) for one in "ab"
    )
    cluster = changing(old, new)
    (first,) = cluster.unjudged()
    silence(cluster.report(first, client_status="running")).rest()
    assert (cluster.deployment.status, others(cluster)) == ("failed", [0, 0])
    assert cluster.state.allocations[first.id].is_unknown
    counts = cluster.state.job_summaries[first.job_key].summary["web"]
    assert (counts.running, counts.unknown) == (2, 1)


@pytest.mark.parametrize(("version", "is_healthy"), [(7, True), (8, False)])
def test_an_agent_cannot_report_an_unhealthy_system_allocation_healthy_again(
    version, is_healthy
):
    cluster = updating(version)
    (first,) = cluster.unjudged()
    cluster.judge(first, is_healthy=False).judge(first)
    assert cluster.state.allocations[first.id].is_healthy is is_healthy


def test_losing_a_node_fails_the_deployment_unless_its_ended_allocation_was_replaced():
    cluster = updating()
    silence(cluster.report(*cluster.unjudged(), client_status="complete"))
    assert cluster.deployment.status == "failed"

    cluster = updating()
    cluster.report(*cluster.unjudged(), client_status="complete").lead()
    silence(cluster.judge(*cluster.unjudged()))
    assert cluster.deployment.status == "running"


def test_two_nodes_lost_together_cause_one_revert():
    cluster = silence(updating(auto_revert=True, max_parallel=2), 0, 1).rest()
    assert (cluster.job.version, outcome(cluster)) == (2, ("successful", 1, [2]))


def test_a_revert_goes_on_past_a_node_that_was_dead_already():
    cluster = silence(updating(auto_revert=True, max_parallel=2), 0).lead()
    assert outcome(silence(cluster, 1).rest()) == ("successful", 1, [2])


def test_losing_a_node_that_runs_the_new_version_fails_the_deployment_even_if_marked_stable():
    cluster = updating()
    cluster.ask(SetJobStability, version=1, is_stable=True)
    silence(cluster.report(*cluster.unjudged(), client_status="running"))
    assert cluster.deployment.status == "failed"


def test_a_node_that_goes_away_in_an_update_in_place_is_skipped():
    cluster = changing(system("old"), replace(system("old"), priority=60))
    assert outcome(silence(cluster).rest()) == ("successful", 2, [1, 1])


def test_switching_off_a_node_that_an_operator_has_drained_fails_no_deployment():
    cluster = updating().drain(0).lead()
    cluster.report(*cluster.on(0), client_status="complete")
    assert outcome(silence(cluster).rest()) == ("successful", 2, [1, 1])


@pytest.mark.parametrize(("owner", "drain"), [("rule:disk", None), ("ops", DRAIN)])
def test_a_rules_hold_or_an_operators_drain_fails_no_deployment(owner, drain):
    assert hold(updating(), owner, drain).rest().deployment.status == "successful"


def test_an_agents_earlier_drain_fails_no_deployment():
    cluster = drain_itself(running(system("old"), node_count=2)).rest()
    cluster.set_eligibility(0, "eligible").register(system("new")).lead()
    assert cluster.set_eligibility(0, "ineligible").deployment.status == "running"


def test_state_version_7_skips_a_node_that_goes_away():
    assert outcome(silence(updating(7)).rest()) == ("successful", 2, [1, 1])


# Nodes that a version leaves out, and renamed groups


def renamed(wanted):
    return with_group(wanted, name="www")


def groups(cluster):
    return [one.task_group for one in sorted(cluster.live(), key=home)]


@pytest.mark.sweep
@pytest.mark.usefixtures("_rosters")
@pytest.mark.parametrize("change", [lambda one: one, renamed], ids=["same", "renamed"])
def test_a_mistyped_datacenter_stops_nothing_and_is_reported(change):
    cluster = changing(
        system("old"), replace(change(system("new")), datacenters=("x",))
    )
    assert versions(cluster.rest()) == [0, 0, 0]
    assert cluster.evaluations()[-1].failed_tg_allocs
    assert versions(cluster.register(system("new")).rest()) == [2, 2, 2]


@pytest.mark.parametrize("eligibility", ["eligible", "ineligible"])
def test_a_mistyped_node_pool_stops_nothing(eligibility):
    cluster = running(system("old"), node_count=2).set_eligibility(0, eligibility)
    cluster.add(roomy(9, node_pool="empty")).purge(9)
    cluster.register(replace(system("new"), node_pool="empty")).rest()
    assert versions(cluster) == [0, 0]


def moving():
    cluster = running(replace(system("old"), datacenters=("*",)), node_count=2)
    cluster.add(roomy(2, datacenter="far")).rest()
    return cluster.register(replace(system("new"), datacenters=("far",))).lead()


@pytest.mark.usefixtures("_rosters")
def test_nodes_of_a_dropped_datacenter_run_the_old_version_until_the_new_one_is_healthy():
    cluster = moving()
    assert versions(cluster) == [0, 0, 1]
    assert outcome(cluster.rest()) == ("successful", 1, [1])


def test_nodes_of_a_dropped_datacenter_keep_the_old_version_if_the_deployment_fails():
    cluster = moving()
    cluster.ask(FailDeployment)
    assert versions(cluster.rest().do(EvaluateJob, key=cluster.job.key).rest()) == [
        0,
        0,
        1,
    ]


def test_a_node_that_moves_to_another_datacenter_loses_the_job():
    cluster = updating().add(roomy(2, datacenter="far"))
    assert versions(cluster.lead()) == [1, 0]


def test_a_job_without_an_update_block_leaves_a_datacenter_at_once():
    old = with_group(system("old"), update=None)
    assert versions(changing(old, replace(old, datacenters=("x",)))) == []


@pytest.mark.sweep
@pytest.mark.usefixtures("_rosters")
@pytest.mark.parametrize(
    "new", [renamed(system("old")), replace(system("old"), name="other")]
)
def test_a_renamed_job_or_group_is_rolled_out_one_node_at_a_time(new):
    cluster = changing(system("old"), new)
    assert versions(cluster) == [1, 0, 0]
    assert (versions(cluster.rest()), cluster.job.stable) == ([1, 1, 1], True)
    assert "job.web[0]" not in {one.name for one in cluster.live()}


def test_a_bad_version_with_a_renamed_group_is_reverted_on_its_one_node():
    cluster = changing(system("old"), renamed(system("new", auto_revert=True)))
    untouched = {one.id for one in cluster.live() if home(one)}
    assert groups(cluster.fail(*cluster.unjudged()).rest()) == ["web"] * 3
    assert untouched < {one.id for one in cluster.live()}


def test_a_removed_group_stops_at_once():
    old = system("old")
    both = replace(old, task_groups=old.task_groups + renamed(old).task_groups)
    assert groups(changing(both, old)) == ["web"] * 3


# After a failure


def failed(old=None, new=None, version=8):
    cluster = changing(old or system("old"), new or system("new"), version)
    return cluster.judge(cluster.unjudged()[0], is_healthy=False).rest()


@pytest.mark.slow
@pytest.mark.usefixtures("_rosters")
def test_new_and_returning_nodes_get_the_stable_version():
    cluster = silence(updating()).rest()
    cluster.set_status(0, NodeStatus.READY).add(roomy(3)).rest()
    assert versions(cluster) == [0, 0, 0, 0]
    assert versions(cluster.register(system("newer")).rest()) == [2, 2, 2, 2]


@pytest.mark.sweep
@pytest.mark.usefixtures("_rosters")
@pytest.mark.parametrize("goes_down", [False, True])
def test_a_version_that_shuts_its_node_down_does_not_start_again_there(goes_down):
    cluster = updating()
    cluster.report(*cluster.unjudged(), client_status="running")
    shutdown = {"key": cluster.key(0), "owner": SHUTDOWN}
    cluster.do(SetHold, **shutdown, wait_ns=600 * SECOND_NS).lead()
    if goes_down:
        silence(cluster).lead().set_status(0, NodeStatus.READY)
    assert versions(cluster.do(ReleaseHold, **shutdown).rest()) == [0, 0, 0]


def test_a_new_node_is_not_updated_in_place_to_the_failed_version():
    cluster = failed(new=replace(system("old"), priority=60)).add(roomy(3)).rest()
    assert versions(cluster.add(roomy(4)).rest()) == [1, 1, 1, 0, 0]


def test_a_new_node_gets_the_stable_version_under_its_own_name():
    cluster = failed(new=renamed(system("new"))).add(roomy(3), roomy(4, drivers={}))
    assert groups(cluster.rest().add(roomy(5)).rest()) == ["www"] + ["web"] * 4


@pytest.mark.parametrize(
    "old",
    [only_on(system("old"), "[012]"), replace(system("old"), datacenters=("dc1",))],
)
def test_a_new_node_that_the_stable_version_rules_out_gets_nothing(old):
    cluster = failed(old, replace(system("new"), datacenters=("*",)))
    assert versions(cluster.add(roomy(3, datacenter="far")).rest()) == [1, 0, 0]


def test_a_group_that_the_failed_version_added_reaches_no_new_node():
    old = system("old")
    both = replace(old, task_groups=old.task_groups + renamed(old).task_groups)
    cluster = failed(old, both).add(roomy(3)).rest()
    assert [one.task_group for one in cluster.on(3)] == ["web"]


def test_without_a_stable_version_a_new_node_gets_the_newest():
    cluster = failed(with_group(system("old"), update=None)).add(roomy(3)).rest()
    assert versions(cluster) == [1, 0, 0, 1]


def test_a_placement_is_dropped_if_its_job_version_is_not_stored():
    cluster = failed().add(roomy(3))
    (evaluation,) = cluster.pending()
    command = cluster.plan(Scheduling(evaluation), evaluation)
    (placement,) = command.plan.placements
    plan = replace(command.plan, placements=(replace(placement, job_version=7),))
    assert cluster.accept(replace(command, plan=plan)).plan.dropped == (placement.id,)


def test_state_version_7_gives_a_new_node_the_failed_version():
    assert versions(failed(version=7).add(roomy(3)).rest()) == [1, 0, 0, 1]


# The same file again

CLOSINGS = {
    "ineligible": lambda cluster: cluster.set_eligibility(0, "ineligible"),
    "drained": lambda cluster: cluster.drain(0),
    "held": lambda cluster: hold(cluster, "ops"),
}


def is_tried_again(cluster):
    return cluster.register(system("new")).job.version == 2


@pytest.mark.sweep
@pytest.mark.parametrize("how", CLOSINGS)
def test_resubmitting_retries_a_failed_version_once_the_failing_node_is_closed(how):
    cluster = updating()
    cluster.fail(*cluster.unjudged()).rest()
    assert not is_tried_again(cluster)
    CLOSINGS[how](cluster).rest().collect()
    assert is_tried_again(cluster)
    assert (cluster.rest().deployment.status, others(cluster)) == ("successful", [2, 2])
    assert cluster.register(system("new")).job.version == 2


@pytest.mark.sweep
@pytest.mark.parametrize("how", DEPARTURES)
def test_resubmitting_retries_nothing_if_the_failing_node_has_only_gone_away(how):
    cluster = DEPARTURES[how](updating()).rest()
    assert not is_tried_again(cluster)
    assert others(cluster.rest()) == [0, 0]


def test_a_resubmission_retries_once_every_unhealthy_node_is_closed_even_if_others_are_open():
    cluster = updating(max_parallel=3)
    same = cluster.job
    cluster.judge(*sorted(cluster.live(), key=home)[:2], is_healthy=False).lead()
    assert cluster.set_eligibility(0, "ineligible").register(same).job.version == 1
    assert cluster.set_eligibility(1, "ineligible").register(same).job.version == 2


def test_closing_a_node_that_missed_the_deadline_allows_a_retry():
    cluster = updating()
    cluster.judge(*cluster.unjudged()).lead().wait(DEADLINE_S)
    assert not is_tried_again(cluster)
    assert is_tried_again(cluster.set_eligibility(1, "ineligible"))


def test_closing_a_node_allows_a_retry_despite_an_old_drain_by_its_agent():
    cluster = drain_itself(running(system("old"), node_count=2)).rest()
    cluster.set_eligibility(0, "eligible").rest().wait(60)
    cluster.register(system("new")).lead().fail(*cluster.unjudged()).rest()
    assert is_tried_again(cluster.set_eligibility(0, "ineligible"))


@pytest.mark.parametrize(
    ("kind", "fields"), [(FailDeployment, {}), (PauseDeployment, {"is_paused": True})]
)
def test_resubmitting_retries_no_deployment_that_an_operator_failed_or_paused(
    kind, fields
):
    cluster = updating()
    cluster.ask(kind, **fields)
    assert not is_tried_again(cluster.set_eligibility(0, "ineligible"))


def test_resubmitting_retries_nothing_if_no_node_caused_the_failure():
    cluster = running(system("old"), node_count=1).add(roomy(1, 5000)).rest()
    large = system("new", cpu=2000)
    cluster.register(large).rest().wait(DEADLINE_S)
    assert (cluster.deployment.status, cluster.register(large).job.version) == (
        "failed",
        1,
    )


def test_state_version_7_does_not_retry_a_resubmitted_failed_version():
    assert not is_tried_again(failed(version=7).set_eligibility(0, "ineligible"))
