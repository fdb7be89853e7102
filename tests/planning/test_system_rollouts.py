"""Tests the deployments of system jobs that have an update block."""

import random

import pytest
from msgspec.structs import replace

from nodestate.fsm.jobs import reverted_to
from nodestate.model.allocation import DeploymentStatus, Standing, TaskEvent, TaskState
from nodestate.model.command import FailDeployment, PauseDeployment
from nodestate.model.job import DEFAULT_UPDATE, Constraint, JobType
from nodestate.model.node import NodeStatus
from nodestate.model.versions import CLOSED_GAPS_VERSION
from nodestate.planning import plan, roster
from nodestate.planning.scheduling import Scheduling
from tests.build import new_state
from tests.planning.clusters import JOB, roomy
from tests.planning.rolling import DEADLINE_S, Rolling, home, running, with_group
from tests.planning.works import SECOND_NS, group, job, with_command
from tests.runner import sweeps
from tests.steps import finish

JUDGING = {"nodestate.version": "1", "nodestate.features": "system_health"}


@pytest.fixture(autouse=True, params=[0, 64], ids=["roster", "plain"])
def _rosters(request, monkeypatch):
    monkeypatch.setattr(roster, "ROSTER_ALLOCATIONS_MIN", request.param)


def system(command, cpu=100, **update):
    web = group(count=1, update=replace(DEFAULT_UPDATE, **update))
    (task,) = web.tasks
    task = replace(task, resources=replace(task.resources, cpu=cpu))
    web = replace(web, tasks=(task,), migrate=None, reschedule_policy=None)
    return with_command(job(web, kind=JobType.SYSTEM), command)


def only_on(wanted, pattern):
    name = "${node.unique.name}"
    rule = Constraint(l_target=name, operand="regexp", r_target=pattern)
    return replace(wanted, constraints=(rule,))


def updating(**update):
    cluster = running(system("old", **update), node_count=4)
    return cluster.register(system("new", **update)).lead()


def versions(cluster):
    return [one.job_version for one in sorted(cluster.live(), key=home)]


def outcome(cluster):
    return cluster.deployment.status, cluster.progress.desired_total, versions(cluster)


def test_each_step_waits_for_health_and_the_canary_setting_is_ignored():
    cluster = updating(max_parallel=2, canary=1)
    assert outcome(cluster) == ("running", 4, [1, 1, 0, 0])
    assert versions(cluster.judge(cluster.unjudged()[0]).lead()) == [1, 1, 1, 0]
    assert outcome(cluster.rest()) == ("successful", 4, [1, 1, 1, 1])
    assert cluster.job.stable
    assert {one.type for one in cluster.evaluations()} == {JobType.SYSTEM}


def test_no_further_node_is_updated_after_an_unhealthy_one_even_before_the_watcher_runs():
    cluster = updating(max_parallel=2)
    good, bad = cluster.unjudged()
    cluster.judge(good).watch()
    cluster.judge(bad, is_healthy=False)
    (evaluation,) = cluster.pending()
    assert cluster.plan(Scheduling(evaluation), evaluation) is None


def test_a_revert_to_a_version_without_an_update_block_is_unchanged_and_unpaced():
    cluster = running(with_group(system("old"), update=None), node_count=2)
    plain = cluster.job
    cluster.register(system("new")).rest()
    assert reverted_to(cluster.state, cluster.job, plain) == plain
    assert versions(cluster.register(plain).lead()) == [2, 2]


def test_a_failure_reverts_only_the_nodes_that_were_updated():
    cluster = updating(auto_revert=True)
    untouched = {one.id for one in cluster.live() if home(one)}
    cluster.fail(*cluster.unjudged()).rest()
    assert outcome(cluster) == ("successful", 4, [2, 2, 2, 2])
    assert untouched < {one.id for one in cluster.live()}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("kind", "fields", "newcomers"),
    [(FailDeployment, {}, 0), (PauseDeployment, {"is_paused": True}, 1)],
)
def test_a_failed_or_paused_deployment_updates_no_node_but_places_on_new_and_returning_nodes(
    kind, fields, newcomers
):
    cluster = updating()
    cluster.ask(kind, **fields)
    cluster.drain(2).set_status(3, NodeStatus.DOWN).rest().collect()
    cluster.set_eligibility(2, "eligible").set_status(3, NodeStatus.READY)
    assert versions(cluster.add(roomy(4)).rest()) == [1, 0, 0, 0, newcomers]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("how", "number"), [("drain", 0), ("drain", 3), ("purge", 3), ("set_status", 3)]
)
def test_a_node_that_leaves_is_not_waited_for(how, number):
    cluster = updating()
    getattr(cluster, how)(number, *[NodeStatus.DOWN] * (how == "set_status"))
    assert outcome(cluster.rest()) == ("successful", 3, [1, 1, 1])


@pytest.mark.sweep
@pytest.mark.parametrize("number", [0, 1], ids=["healthy", "unjudged"])
@pytest.mark.parametrize("how", ["closed", "moved", "full", "ruled out"])
def test_a_deployment_does_not_wait_for_ended_work_that_its_node_cannot_replace(
    how, number
):
    cluster = running(system("old"), node_count=4)
    cluster.register(only_on(system("new"), "node")).lead()
    ended = cluster.judge(*cluster.unjudged()).lead().on(number)
    if how == "closed":
        cluster.set_eligibility(number, "ineligible")
    else:
        fields = {"moved": {"datacenter": "x"}, "full": {"cpu": 10}}
        cluster.add(roomy(number, **fields.get(how, {"name": "other-9"})))
    cluster.report(*ended, client_status="complete")
    assert outcome(cluster.rest()) == ("successful", 3, [1, 1, 1])
    assert "failed" not in {one.status for one in cluster.evaluations()}


def test_a_deployment_counts_an_ineligible_node_again_once_the_node_becomes_eligible():
    cluster = updating().set_eligibility(0, "ineligible")
    cluster.report(*cluster.on(0), client_status="complete").lead()
    assert outcome(cluster) == ("running", 3, [1, 0, 0])
    cluster.set_eligibility(0, "eligible")
    assert outcome(cluster.rest()) == ("successful", 4, [1, 1, 1, 1])


@pytest.mark.parametrize("is_closed", [False, True], ids=["full", "closed"])
def test_an_unhealthy_allocation_that_ended_without_a_replacement_fails_the_deployment(
    is_closed,
):
    cluster = updating(max_parallel=4)
    if is_closed:
        cluster.set_eligibility(0, "ineligible")
    else:
        cluster.add(roomy(0, 10))
    cluster.judge(*cluster.on(0), is_healthy=False).judge(*cluster.unjudged())
    cluster.report(*cluster.on(0), client_status="complete").settle()
    assert outcome(cluster) == ("running", 4, [1, 1, 1])
    assert cluster.rest().deployment.status == "failed"


def test_a_step_that_skips_a_full_node_is_applied_despite_an_unrelated_report():
    cluster = updating().add(roomy(0, 10))
    cluster.report(*cluster.on(0), client_status="complete")
    evaluation, *_ = cluster.pending()
    stale = cluster.plan(Scheduling(evaluation), evaluation)
    cluster.report(*cluster.on(3), client_status="pending").apply(stale)
    assert versions(cluster) == [1, 0, 0]


@pytest.mark.sweep
@pytest.mark.parametrize("is_closed", [False, True], ids=["full", "closed"])
@pytest.mark.parametrize(
    ("version", "expected"),
    [(CLOSED_GAPS_VERSION - 1, [0, 0]), (CLOSED_GAPS_VERSION, [1, 0])],
)
def test_an_ended_allocation_uses_up_max_parallel_only_in_older_state_versions(
    version, expected, is_closed
):
    cluster = Rolling(new_state(version=version)).add(*map(roomy, range(3)))
    cluster.register(system("old")).rest().register(system("new")).lead()
    if is_closed:
        cluster.set_eligibility(0, "ineligible")
    else:
        cluster.add(roomy(0, 10))
    cluster.report(*cluster.unjudged(), client_status="complete").lead()
    assert versions(cluster) == expected


def test_a_version_that_lost_all_its_nodes_is_stable_only_once_it_has_run():
    cluster = updating().purge(1, 2, 3).drain(0).rest()
    assert (cluster.deployment.status, cluster.job.stable) == ("cancelled", False)
    assert cluster.add(roomy(4)).rest().job.stable


def test_nodes_that_were_ineligible_get_a_deployment_of_their_own():
    cluster = updating()
    cluster.set_eligibility(2, "ineligible").set_eligibility(3, "ineligible")
    assert outcome(cluster.rest()) == ("successful", 2, [1, 1, 0, 0])
    cluster.set_eligibility(2, "eligible").set_eligibility(3, "eligible")
    assert outcome(cluster.lead()) == ("running", 2, [1, 1, 1, 0])
    assert outcome(cluster.rest().add(roomy(4)).rest()) == ("successful", 2, [1] * 5)


def test_a_deployment_waits_for_a_full_node_only_if_the_node_runs_an_old_version():
    cluster = running(system("old"), node_count=1).add(roomy(1, 10), roomy(2, 5000))
    cluster.rest().register(system("new")).lead()
    assert cluster.waits() == "health"
    assert outcome(cluster.rest()) == ("successful", 2, [1, 1])
    assert cluster.register(system("new", cpu=2000)).rest().waits() == "room"
    cluster.wait(DEADLINE_S)
    assert outcome(cluster) == ("failed", 2, [1, 2])


def test_nodes_that_no_longer_fit_run_on_until_the_new_version_is_healthy():
    cluster = running(system("old"), node_count=3)
    assert versions(cluster.register(only_on(system("new"), "x")).rest()) == [0, 0, 0]
    assert cluster.evaluations()[-1].failed_tg_allocs
    assert not cluster.deployment.is_active
    assert versions(cluster.register(only_on(system("new"), "1")).lead()) == [0, 2, 0]
    assert outcome(cluster.rest()) == ("successful", 1, [2])


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("attributes", "update", "wait_s", "is_presumed"),
    [
        ({"nomad.revision": "1"}, {}, 10, True),
        ({"nodestate.version": "0.3.0"}, {}, 10, True),
        ({}, {"stagger": 2 * SECOND_NS}, 2, True),
        ({}, {"stagger": SECOND_NS, "min_healthy_time": 5 * SECOND_NS}, 5, True),
        ({}, {"stagger": 3600 * SECOND_NS}, 3600, True),
        ({}, {"health_check": "manual"}, 10, False),
        (JUDGING, {}, 10, False),
    ],
)
def test_the_servers_presume_health_for_agents_that_report_none(
    attributes, update, wait_s, is_presumed
):
    cluster = running(system("old", **update), node_count=0).add(roomy(0)).lead()
    cluster.add(roomy(0, attributes=attributes))
    cluster.report(*cluster.live(), client_status="running").wait(wait_s - 1)
    assert cluster.deployment.status == "running"
    cluster.wait(1)
    assert cluster.job.stable == is_presumed


def test_the_servers_do_not_take_a_restarting_task_for_healthy():
    cluster = updating()
    events = (TaskEvent(type="Terminated", exit_code=1),)
    tasks = {"app": TaskState(state="pending", restarts=1, events=events)}
    cluster.report(*cluster.unjudged(), client_status="running", task_states=tasks)
    cluster.wait(60)
    assert versions(cluster) == [1, 0, 0, 0]


def test_the_upgrade_changes_no_stored_job():
    cluster = Rolling(new_state(version=6)).add(roomy(0), roomy(1))
    cluster.register(system("older")).rest().register(system("old")).lead()
    assert versions(cluster) == [1, 1]
    before = cluster.report(*cluster.live(), client_status="running").live()
    cluster.upgrade()
    assert cluster.register(system("old")).lead().live() == before
    assert not cluster.add(roomy(2)).lead().state.deployments
    assert versions(cluster.register(system("new")).lead()) == [1, 1, 2]


@pytest.mark.parametrize("status", ["pending", "complete"])
def test_a_stale_plan_takes_no_second_node_down(status):
    cluster = updating()
    (first,) = cluster.unjudged()
    cluster.judge(first).watch()
    (evaluation,) = cluster.pending()
    stale = cluster.plan(Scheduling(evaluation), evaluation)
    cluster.report(first, client_status=status).apply(stale)
    assert versions(cluster).count(0) == 3


@pytest.mark.parametrize("is_down", [False, True])
def test_an_allocation_updated_in_place_delays_a_repair_only_if_it_is_down(is_down):
    cluster = running(system("old"), node_count=2)
    cluster.register(system("new")).lead()
    (updated,) = cluster.unjudged()
    (outdated,) = (one for one in cluster.live() if one.job_version == 0)
    if not is_down:
        cluster.judge(updated)
    failing = DeploymentStatus(healthy=True, checks=Standing.FAILING)
    cluster.report(outdated, client_status="running", deployment_status=failing)

    cluster.register(system("new", min_healthy_time=SECOND_NS)).settle()

    assert cluster.state.allocations[updated.id].job_version == 2
    assert cluster.state.allocations[outdated.id].is_terminal is not is_down


def test_a_stale_plan_replaces_an_ended_allocation_but_updates_no_further_node():
    cluster = updating(max_parallel=2)
    ended, other = cluster.unjudged()
    cluster.judge(other).report(ended, client_status="complete")
    evaluation, *_ = cluster.pending()
    stale = cluster.plan(Scheduling(evaluation), evaluation)
    assert len(stale.plan.placements) == 2
    cluster.report(other, client_status="pending").apply(stale)
    assert versions(cluster) == [1, 1, 0, 0]


def test_a_rollout_step_does_not_reconcile_the_nodes_that_await_their_turn(monkeypatch):
    monkeypatch.setattr(roster, "ROSTER_ALLOCATIONS_MIN", 0)
    cluster = updating()
    kept = cluster.rosters.take(cluster.state, JOB)
    finish(kept.catch_up(cluster.state))
    assert finish(kept.to_reconcile()) == ([], {})


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sweeps.size(8, 3)))
def test_an_update_never_takes_more_than_max_parallel_nodes_down(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(plan, "PLACEMENTS_MAX", rng.choice((2, 256)))
    limits = {"web": rng.randint(1, 3), "side": rng.randint(1, 3), "free": 0}

    def drawn():
        groups = (
            with_group(
                system(rng.choice("abc"), max_parallel=limit, auto_revert=True),
                name=name,
                max_client_disconnect=3600 * SECOND_NS * (seed % 2) or None,
            ).task_groups[0]
            for name, limit in limits.items()
        )
        return job(*groups, kind=JobType.SYSTEM)

    cluster = running(drawn())
    state, apply, stale = cluster.state, cluster.apply, []

    def is_up(one):
        is_healthy = one.is_healthy or (one.was_healthy and not one.deployment_status)
        return one.client_status == "running" and is_healthy

    def checked(command):
        up = [one for one in cluster.live() if is_up(one) and limits[one.task_group]]
        result = apply(command)
        for old in up:
            if "updated" in state.allocations[old.id].desired_description:
                down_count = sum(
                    one.task_group == old.task_group
                    and one.deployment_id == cluster.deployment.id
                    and not (is_up(one) or one.is_migrating)
                    and not state.nodes[one.node_key].is_silent
                    for one in cluster.live()
                )
                assert 0 < down_count <= limits[old.task_group]
        return result

    def some():
        return rng.sample(cluster.live(), bool(cluster.live()))

    def plan_ahead():
        cluster.watch()
        stale.extend(cluster.plan(Scheduling(x), x) for x in cluster.pending()[:1])

    monkeypatch.setattr(cluster, "apply", checked)
    silent = NodeStatus.DISCONNECTED if seed % 2 else NodeStatus.DOWN
    steps = [
        *[cluster.lead, cluster.obey, plan_ahead] * 4,
        *[lambda: stale and (late := stale.pop()) and cluster.apply(late)] * 4,
        lambda: cluster.register(drawn()),
        lambda: cluster.fail(*some()),
        lambda: cluster.report(*some(), client_status="pending"),
        lambda: cluster.add(roomy(rng.randrange(9))),
        lambda: cluster.set_status(rng.randrange(3), silent),
        lambda: cluster.set_status(rng.randrange(3), NodeStatus.READY),
        lambda: cluster.drain(rng.randrange(3)),
        lambda: cluster.stop_drain(n := rng.randrange(3)).set_eligibility(
            n, "eligible"
        ),
        lambda: cluster.ask(PauseDeployment, is_paused=rng.random() < 0.3),
    ]
    cluster.register(drawn())
    for _ in range(100):
        rng.choice(steps)()
    cluster.ask(PauseDeployment, is_paused=False)
    assert not cluster.judge(*cluster.live()).rest().deployment.is_active
