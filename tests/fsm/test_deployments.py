"""Tests deployments in the state machine: deadlines, failures, reverts, commands,
scaling and garbage.
"""

import msgspec
import pytest
from msgspec.structs import replace

from nodestate.fsm import machine
from nodestate.fsm.snapshot import encode_pieces
from nodestate.fsm.state import State
from nodestate.model.allocation import DeploymentStatus
from nodestate.model.command import (
    AdvanceDeployments,
    FailDeployment,
    PauseDeployment,
    PromoteDeployment,
    RevertJob,
    ScaleJob,
    SetAllocationHealth,
    SetJobStability,
)
from nodestate.model.deployment import (
    FAILED_DEADLINE,
    FAILED_UNHEALTHY,
    NEEDS_PROMOTION,
    ScalingEvent,
    ScalingHistory,
)
from nodestate.model.job import Scaling
from nodestate.model.outcome import NOT_YET, Accepted, RefusalCode, Refused
from nodestate.model.text import Timestamp
from nodestate.planning.garbage import ANY_AGE, plan_garbage
from tests.build import new_state
from tests.fsm.images import encode_state
from tests.fsm.saving import restoring
from tests.model.test_versions import FIRST_RELEASE
from tests.planning.clusters import JOB, roomy
from tests.planning.rolling import (
    DEADLINE_S,
    Rolling,
    running,
    service,
    updating,
    with_group,
)
from tests.planning.works import NEVER, SECOND_NS
from tests.steps import finish


def test_each_healthy_allocation_starts_the_progress_deadline_again():
    cluster = updating()
    cluster.wait(DEADLINE_S - 1)

    cluster.obey()
    assert (
        cluster.progress.require_progress_by.ns
        == cluster.now_ns + DEADLINE_S * SECOND_NS
    )

    cluster.wait(DEADLINE_S - 1)
    assert cluster.deployment.is_active
    cluster.wait(1)
    assert cluster.deployment.status_description == FAILED_DEADLINE


def test_a_pause_stops_the_deadline_and_a_resume_restores_the_description():
    cluster = updating(canary=1)
    cluster.ask(PauseDeployment, is_paused=True)
    cluster.wait(2 * DEADLINE_S)
    assert cluster.deployment.status == "paused"

    cluster.ask(PauseDeployment, is_paused=False)
    cluster.wait(DEADLINE_S - 1)

    assert cluster.deployment.status_description == NEEDS_PROMOTION


@pytest.mark.parametrize(
    "new",
    [
        service("new", progress_deadline=0),
        with_group(service("new"), reschedule_policy=NEVER),
    ],
)
def test_a_failed_allocation_fails_a_deployment_without_progress_deadline_or_rescheduling(
    new,
):
    cluster = running(service())
    cluster.register(new).lead().fail(*cluster.unjudged())

    cluster.wait(10)

    assert cluster.deployment.status_description == FAILED_UNHEALTHY
    assert cluster.versions() == [0] * 3


def test_a_failed_deployment_stays_failed_when_all_becomes_healthy():
    cluster = updating(count=1)
    cluster.ask(FailDeployment)
    cluster.rest().entries.clear()

    cluster.register(service("new", 1)).rest()

    assert (cluster.deployment.status, cluster.progress.healthy_allocs) == ("failed", 1)
    assert [type(one).__name__ for one in cluster.entries] == [
        "RegisterJob",
        "UpdateEvaluations",
    ]


def judged_by_servers(cluster, allocation):
    index, now_ns = cluster.index, cluster.now_ns
    status = DeploymentStatus(
        healthy=True, timestamp=Timestamp(now_ns), modify_index=index
    )
    return replace(
        allocation, deployment_status=status, modify_index=index, modify_time=now_ns
    )


def test_presumed_health_is_written_like_an_operators_verdict():
    cluster = Rolling().add(roomy(1))
    cluster.register(replace(service(count=1), explicit_update=False)).lead()
    (before,) = cluster.report(*cluster.live(), client_status="running").live()
    cluster.now_ns += 10 * SECOND_NS

    assert cluster.watch()

    assert cluster.live() == [judged_by_servers(cluster, before)]
    assert (cluster.progress.healthy_allocs, len(cluster.pending())) == (1, 1)
    assert cluster.deployment.modify_time == cluster.now_ns


def test_a_promotion_writes_the_chosen_groups_and_their_live_canaries():
    def both(command):
        web = service(command, 1, canary=1)
        return replace(
            web, task_groups=(*web.task_groups, replace(*web.task_groups, name="db"))
        )

    cluster = running(both("old"), 1).register(both("new")).lead().obey()
    (db, web), before = cluster.canaries(), cluster.deployment
    cluster.now_ns += 5

    cluster.ask(PromoteDeployment, groups=("web", "unknown"))

    index, now_ns = cluster.index, cluster.now_ns
    due = Timestamp(now_ns + DEADLINE_S * SECOND_NS)
    promoted = replace(
        before.task_groups["web"], promoted=True, require_progress_by=due
    )
    assert cluster.deployment == replace(
        before,
        task_groups=before.task_groups | {"web": promoted},
        modify_index=index,
        modify_time=now_ns,
    )
    assert cluster.canaries() == [db]
    assert cluster.state.allocations[web.id] == replace(
        web,
        deployment_status=replace(
            web.deployment_status, canary=False, modify_index=index
        ),
        modify_index=index,
        alloc_modify_index=index,
        modify_time=now_ns,
    )


def test_an_operator_can_overrule_an_unhealthy_verdict():
    cluster = updating(health_check="manual")
    (new,) = cluster.unjudged()
    assert cluster.waits() == "manual_health"
    cluster.judge(new, is_healthy=False)

    cluster.now_ns += 1
    before = cluster.state.allocations[new.id]

    outcome = cluster.ask(SetAllocationHealth, healthy_ids=(new.id,))

    assert cluster.state.allocations[new.id] == judged_by_servers(cluster, before)
    assert outcome.deployment_modify_index == cluster.index
    made = cluster.state.evaluations[outcome.eval_ids[0]]
    assert (made.triggered_by, made.deployment_id) == (
        "deployment-watcher",
        cluster.deployment.id,
    )
    assert (cluster.progress.healthy_allocs, cluster.progress.unhealthy_allocs) == (
        1,
        0,
    )


@pytest.mark.sweep
@pytest.mark.parametrize(
    "ask",
    [
        lambda cluster: cluster.ask(PauseDeployment, is_paused=True),
        lambda cluster: cluster.ask(PromoteDeployment, is_all=True),
        lambda cluster: cluster.ask(FailDeployment),
        lambda cluster: cluster.ask(
            SetAllocationHealth, unhealthy_ids=(cluster.canaries()[0].id,)
        ),
        lambda cluster: cluster.ask(AdvanceDeployments, ids=(cluster.deployment.id,)),
        lambda cluster: cluster.ask(SetJobStability, version=1, is_stable=True),
        lambda cluster: cluster.ask(RevertJob, version=0, prior_version=1),
    ],
    ids=["pause", "promote", "fail", "health", "advance", "stable", "revert"],
)
def test_a_repeated_deployment_command_changes_nothing(ask):
    cluster = updating(canary=2, auto_promote=True, auto_revert=True).obey()
    assert ask(cluster).index
    once = encode_state(cluster.state)

    ask(cluster)

    assert encode_state(cluster.state) == once


# Reverting


def test_a_rollback_that_fails_is_not_rolled_back():
    cluster = updating(auto_revert=True)

    outcome = cluster.ask(FailDeployment)
    assert isinstance(outcome, Accepted)
    assert (outcome.reverted_job_version, cluster.job.stable) == (0, True)
    assert (cluster.deployment.status, cluster.deployment.status_description) == (
        "failed",
        "Deployment marked as failed - rolling back to job version 0",
    )
    cluster.lead()
    cluster.wait(DEADLINE_S)

    assert cluster.job.version == 2
    assert (
        "not rolling back to stable job version 2"
        in cluster.deployment.status_description
    )


def test_an_unhealthy_allocation_does_not_trigger_another_groups_auto_revert():
    def with_two_groups(command):
        web = service(command)
        (other,) = service(command, auto_revert=True).task_groups
        return replace(web, task_groups=(*web.task_groups, replace(other, name="db")))

    cluster = running(with_two_groups("old"))
    cluster.register(with_two_groups("new")).lead()
    new = [one for one in cluster.live() if one.job_version == 1]
    (id_,) = [one.id for one in new if one.task_group != "db"]

    cluster.ask(SetAllocationHealth, unhealthy_ids=(id_,))

    assert (cluster.job.version, cluster.deployment.status) == (1, "failed")


def test_a_late_deadline_does_not_revert_a_newer_version():
    cluster = updating(auto_revert=True)
    cluster.now_ns += DEADLINE_S * SECOND_NS

    cluster.register(service("fixed"))
    cluster.ask(AdvanceDeployments, ids=(cluster.deployment.id,))

    assert (cluster.job.version, cluster.deployment.status) == (2, "cancelled")


def test_a_revert_to_a_version_without_an_update_block_is_paced():
    cluster = running(replace(service(), explicit_update=msgspec.UNSET))
    cluster.register(service("new")).rest()

    cluster.ask(RevertJob, version=0)
    cluster.lead()

    assert cluster.versions() == [2, 1, 1, 1]


@pytest.mark.parametrize(
    ("kind", "fields"),
    [(RevertJob, {"version": 0}), (ScaleJob, {"group": "web", "count": 5})],
)
def test_a_reverted_or_scaled_version_is_stable_only_once_it_has_run(kind, fields):
    cluster = updating()
    cluster.rest()

    cluster.ask(kind, **fields)
    before = cluster.job
    cluster.rest()

    assert (before.version, before.stable, cluster.job.stable) == (2, False, True)


def test_marking_an_old_version_unstable_leaves_the_current_version_stable():
    cluster = updating()
    current = cluster.rest().state.jobs[JOB]

    cluster.ask(SetJobStability, version=0, is_stable=False)

    assert cluster.job == replace(current, modify_index=cluster.index)
    assert [one.stable for one in cluster.state.history_of(current)] == [True, False]


def test_the_only_stable_version_is_kept():
    cluster = running(service(count=0))
    cluster.ask(SetJobStability, version=0, is_stable=True)

    for number in range(7):
        cluster.register(service(f"try {number}", 0))

    assert [one.version for one in cluster.state.versions_of(JOB)] == [7, 6, 5, 4, 3, 0]


def test_of_two_old_stable_versions_the_newer_is_kept():
    cluster = running(service(count=0))

    for number in range(8):
        if number < 2:
            cluster.ask(SetJobStability, version=number, is_stable=True)
        cluster.register(service(f"try {number}", 0))

    assert [one.version for one in cluster.state.versions_of(JOB)] == [8, 7, 6, 5, 4, 1]


# Scaling


def test_a_scaling_policy_changes_only_with_its_block_or_a_job_stop():
    cluster = running(with_group(service(), scaling=Scaling(min=1, max=5)))
    policies = cluster.state.scaling_policies
    (policy,) = policies.values()
    created = cluster.job.create_index
    assert policy == Scaling(
        min=1,
        max=5,
        id=policy.id,
        target={"Group": "web", "Job": "job", "Namespace": "default"},
        create_index=created,
        modify_index=created,
    )

    cluster.ask(ScaleJob, group="web", count=5)
    cluster.register(cluster.job)
    assert (cluster.job.version, policies) == (1, {policy.id: policy})

    cluster.deregister()
    assert policies[policy.id] == replace(
        policy, enabled=False, modify_index=cluster.index
    )

    cluster.register(service())
    assert not policies


@pytest.mark.parametrize(("kind", "is_kept"), [("horizontal", True), ("other", False)])
def test_an_imported_scaling_policy_keeps_its_id_unless_its_type_changes(kind, is_kept):
    def scaled(**fields):
        return with_group(service(), scaling=Scaling(**{"type": "horizontal"} | fields))

    cluster = Rolling().register(scaled(max=5))
    imported = scaled(max=5, id="nomads").task_groups
    cluster.state.put(State.jobs, replace(cluster.job, task_groups=imported))

    cluster.register(scaled(max=6, type=kind))

    assert (cluster.job.task_groups[0].scaling.id == "nomads") is is_kept


def test_scaling_events_are_kept_whole_and_the_newest_first():
    cluster = running(service(count=1), 1)
    note = {"message": "no metrics", "meta": {"load": 1}}

    first = cluster.ask(ScaleJob, group="web", is_error=True, **note)
    second = cluster.ask(ScaleJob, group="web", count=2)

    assert first.job_modify_index == cluster.job.create_index
    known = {"time": cluster.now_ns, "previous_count": 1}
    events = (
        ScalingEvent(
            count=2, eval_id=second.eval_ids[0], create_index=second.index, **known
        ),
        ScalingEvent(error=True, create_index=first.index, **note, **known),
    )
    assert cluster.state.scaling_events == {
        JOB: ScalingHistory(groups={"web": events}, modify_index=second.index)
    }
    (made,) = cluster.pending()
    assert (made.triggered_by, made.job_modify_index) == ("job-scaling", second.index)


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"count": -1}, "can't be negative"),
        ({"count": 50_001}, "job_max_count"),
        ({"count": 5, "enforced_index": 1}, "conflicting job modify index"),
    ],
)
def test_a_refused_scaling_leaves_no_event(fields, reason):
    cluster = running(service())

    outcome = cluster.ask(ScaleJob, group="web", **fields)

    assert isinstance(outcome, Refused)
    assert reason in outcome.reason
    assert not cluster.state.scaling_events


@pytest.mark.parametrize("count", [1, 2, 4, 5])
def test_scaling_stays_within_the_policy(count):
    sent = service()
    bounded = replace(sent.task_groups[0], count=3, scaling=Scaling(min=2, max=4))
    cluster = running(replace(sent, task_groups=(bounded,)))

    outcome = cluster.ask(ScaleJob, group="web", count=count)

    assert isinstance(outcome, Accepted) is (count in {2, 4})


def test_scaling_one_group_leaves_the_others():
    sent = service()
    (web,) = sent.task_groups
    cluster = running(replace(sent, task_groups=(web, replace(web, name="other"))))

    cluster.ask(ScaleJob, group="web", count=1)

    assert [one.count for one in cluster.job.task_groups] == [1, web.count]


# Garbage, restores and upgrades


def collect(cluster):
    """Collect garbage, and return the job versions that still have a deployment."""
    while command := finish(plan_garbage(cluster.state, cluster.now_ns, ANY_AGE)):
        assert cluster.accept(command).index
    return sorted(one.job_version for one in cluster.state.deployments.values())


def test_a_deployment_is_collected_once_it_is_outdated_and_nothing_of_it_runs():
    cluster = updating(canary=1)
    cluster.ask(FailDeployment)
    cluster.rest()
    assert collect(cluster) == [0, 1]

    cluster.register(with_group(service("newer"), scaling=Scaling(max=9))).rest()
    assert collect(cluster) == [2]

    cluster.ask(ScaleJob, group="web", message="idle")
    cluster.deregister().rest()
    assert collect(cluster) == []
    assert (cluster.state.scaling_policies, cluster.state.scaling_events) == ({}, {})


def test_a_rollout_goes_on_after_a_restore_into_a_younger_cluster():
    saved = updating().obey().state
    cluster = Rolling(index=0)

    for command in restoring(saved):
        cluster.accept(command)
    cluster.index += 100  # other seeds than the saved cluster has used
    cluster.rest()

    assert (cluster.deployment.status, cluster.versions()) == ("successful", [1] * 4)


def test_state_version_3_writes_no_deployment_tables_and_refuses_scaling():
    cluster = Rolling(new_state(version=3))
    for command in restoring(cluster.state):
        cluster.accept(command)

    head = msgspec.msgpack.decode(next(encode_pieces(cluster.state)))
    refused = machine.check(
        cluster.state, ScaleJob(at_ns=1, key=JOB, group="web", seed=b"")
    )

    assert head["fields"] == FIRST_RELEASE
    assert {*head["indexes"], *head["counts"]}.isdisjoint(
        {"deployments", "scaling_policies", "scaling_events"}
    )
    assert refused == Refused(RefusalCode.CONFLICT, NOT_YET)


@pytest.mark.parametrize(("version", "is_refused"), [(3, False), (4, True)])
def test_no_snapshot_is_restored_that_old_servers_would_refuse(version, is_refused):
    saved, cluster = Rolling(new_state(version=version)), Rolling(new_state(version=3))
    begin, head, *_ = restoring(saved.state)
    cluster.accept(begin)

    assert isinstance(machine.check(cluster.state, head), Refused) is is_refused
