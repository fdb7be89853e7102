"""Tests the rules that begin with a state version, each just before that version and at it.

A server that lost such a guard would diverge from the older servers during an upgrade.
"""

import pytest
from msgspec.structs import replace

from nodestate.fsm import acl, machine
from nodestate.fsm.admissions import is_trusted
from nodestate.fsm.allocations import move_limit
from nodestate.fsm.disconnects import restore_index
from nodestate.fsm.jobs import with_released_pace
from nodestate.fsm.node_rules import awaits_drain
from nodestate.fsm.returns import is_kept_for_node
from nodestate.fsm.rule_cases import Spending
from nodestate.fsm.state import State
from nodestate.model.admission import Admission
from nodestate.model.command import (
    AdmitAgents,
    CollectGarbage,
    RemoveRootKey,
    RotateRootKey,
    ScaleJob,
    SetHold,
)
from nodestate.model.event import (
    AdmissionUpdated,
    AllocationUpdated,
    JobSummaryUpdated,
    NamespaceUpserted,
    NodePoolUpserted,
)
from nodestate.model.holds import SHUTDOWN
from nodestate.model.job import (
    DEFAULT_UPDATE,
    ChildrenSummary,
    JobType,
    MigrateStrategy,
)
from nodestate.model.node import OWN_BUILD, NodeStatus
from nodestate.model.node_rule import Action, Budget, RuleCase
from nodestate.model.outcome import Refused
from nodestate.model.versions import (
    ADMISSIONS_VERSION,
    DEFAULT_DEPLOYMENTS_VERSION,
    DEPLOYMENTS_VERSION,
    EARLY_JOBS_VERSION,
    HARMLESS_RETURNS_VERSION,
    HTTP_ADMISSIONS_VERSION,
    LATEST_VERSION,
    LIVE_BUDGETS_VERSION,
    NAMESPACES_VERSION,
    PERMITS_VERSION,
    RAISED_PLANS_VERSION,
    RECONNECTS_VERSION,
    RETURNS_VERSION,
    ROTATIONS_VERSION,
    SERVICE_HEALTH_VERSION,
    SHUTDOWNS_VERSION,
    TASK_TOKENS_VERSION,
    TRUE_COUNTS_VERSION,
)
from tests.build import SECOND_NS, UNLIMITED, group, job, key, new_state, set_version
from tests.fsm.acls import bootstrap
from tests.fsm.entries import (
    N1,
    SECRET,
    SEED,
    START_NS,
    Log,
    drain,
    miss,
    purge,
    register,
    registration,
)
from tests.fsm.pooling import CLOCK, SOURCE, put_variable, raise_version
from tests.fsm.ruling import Ruled, put_rule
from tests.fsm.saving import restoring
from tests.fsm.test_node_rules import closings
from tests.fsm.test_services import FIRST, placed
from tests.fsm.versions import around
from tests.fsm.work import (
    WorkLog,
    evaluate_job,
    placement,
    register_job,
    stop,
    update_services,
)
from tests.planning.clusters import JOB, roomy
from tests.planning.doubting import scale, spread_over
from tests.planning.rolling import Rolling, service, with_group

TASK = acl.TASK_PREFIX + "a-1"


def miscount_children(log):
    """Register a parent whose summary has a running child that does not exist."""
    log.accept(register_job(CLOCK))
    summary = log.state.job_summaries[CLOCK.key]
    log.state.put(
        State.job_summaries, replace(summary, children=ChildrenSummary(running=1))
    )


def admit(**fields):
    return AdmitAgents(
        at_ns=START_NS, secrets_sha256={N1: SECRET}, task_key=b"k", **fields
    )


def restore(log, saved):
    for command in restoring(saved):
        log.accept(command)


# Raising the version


def step_of(event):
    match event:
        case NodePoolUpserted():
            return "pools"
        case NamespaceUpserted():
            return "namespaces"
        case JobSummaryUpdated():
            return "children"
        case AllocationUpdated():
            return f"services of {event.allocation.id}"
        case AdmissionUpdated():
            return "over HTTP" if event.admission.is_over_http else "admissions"
    return None


@pytest.mark.parametrize(
    ("version", "steps"),
    [
        (1, {"pools"}),
        (2, set()),
        (3, set()),
        (4, set()),
        (5, {"namespaces", "services of a-1", "services of a-2"}),
        (6, {"children", "admissions"}),
        (7, {"services of a-1", "over HTTP"}),
        (8, set()),
    ],
)
def test_each_step_of_an_upgrade_is_taken_at_its_own_version(version, steps):
    log = placed()
    attributes = {"nodestate.features": "consul_services"}
    node = replace(log.node(), node_pool="gpu", attributes=attributes)
    log.state.put_at(State.nodes, N1, node)
    log.state.put_at(State.admissions, N1, Admission(is_agent=True, node_pool="gpu"))
    miscount_children(log)
    set_version(log.state, version - 1)

    events = log.apply(raise_version(version)).events

    assert set(filter(None, map(step_of, events))) == steps


# Permits and admissions


@around(TASK_TOKENS_VERSION)
def test_tasks_have_permits(version, is_new):
    assert acl.knows_permit(new_state(version=version), TASK) is is_new


@around(ADMISSIONS_VERSION)
def test_a_task_keeps_its_permit_while_it_is_stopping(version, is_new):
    log = WorkLog(register_job(), version=version)
    log.place(placement("a-1"))
    running = acl.permit_of(log.state, TASK)

    log.accept(evaluate_job())
    log.place(stop("a-1"))

    assert (acl.permit_of(log.state, TASK) == running) is is_new


@around(ADMISSIONS_VERSION)
def test_agents_are_admitted(version, is_new):
    log = Log(register(), admit(), version=version)

    assert (bool(log.state.admissions), bool(log.state.task_keys)) == (is_new, is_new)


@around(ADMISSIONS_VERSION)
def test_a_node_that_was_not_admitted_is_not_trusted(version, is_new):
    log = Log(register(), version=version)

    assert is_trusted(log.state, N1) is not is_new


@around(HTTP_ADMISSIONS_VERSION)
def test_an_admission_over_http_is_noted(version, is_new):
    log = Log(register(), admit(is_over_http=True), version=version)

    assert log.state.admissions[N1].is_over_http is is_new


# Jobs


@around(NAMESPACES_VERSION)
def test_the_source_of_a_job_is_kept(version, is_new):
    log = Log(register_job(source=SOURCE), version=version)

    assert bool(log.state.job_sources) is is_new


@around(DEFAULT_DEPLOYMENTS_VERSION)
def test_a_new_job_skips_the_versions_that_a_restore_gave_its_index(version, is_new):
    log = Log(version=version)
    log.state.put(State.job_versions, job(create_index=log.index + 1, version=3))

    log.accept(register_job())

    assert log.state.jobs[job().key].version == (4 if is_new else 0)


@around(DEFAULT_DEPLOYMENTS_VERSION)
def test_a_job_without_an_update_block_scales_during_its_deployment(version, is_new):
    cluster = Rolling().add(roomy(1))
    cluster.register(replace(service(), explicit_update=False)).lead()
    set_version(cluster.state, version)

    outcome = cluster.apply(ScaleJob(at_ns=1, key=JOB, group="web", count=5, seed=SEED))

    assert cluster.state.deployments
    assert isinstance(outcome, Refused) is not is_new


@around(TRUE_COUNTS_VERSION)
def test_a_job_stop_cancels_a_delayed_reschedule_evaluation(version, is_new):
    cluster = Rolling(new_state(version=version)).add(roomy(1))
    policy = replace(UNLIMITED, delay=60 * SECOND_NS)
    cluster.register(
        with_group(service(count=1), update=None, reschedule_policy=policy)
    ).rest()
    cluster.fail(*cluster.live()).settle()
    (waiting,) = cluster.state.open_evaluations_of(JOB)

    cluster.deregister()

    assert cluster.state.evaluations[waiting.id].is_terminal is is_new


@around(DEPLOYMENTS_VERSION)
def test_a_rolling_jobs_move_limit_frees_expendable_allocations(version, is_new):
    web = group(update=DEFAULT_UPDATE, migrate=MigrateStrategy(max_parallel=1))
    rolling = job("web", web, explicit_update=True)

    is_rolling = move_limit(new_state(version=version), rolling, web).frees_expendable

    assert is_rolling is is_new


@around(EARLY_JOBS_VERSION)
def test_a_system_job_of_version_6_keeps_its_pace(version, is_new):
    logs = job("web", group(update=DEFAULT_UPDATE), type=JobType.SYSTEM)
    log = WorkLog(register_job(replace(logs, update=DEFAULT_UPDATE)), version=6)

    log.accept(raise_version(version))

    assert (with_released_pace(log.state, log.job()) != log.job()) is is_new


@around(RAISED_PLANS_VERSION)
def test_a_plan_from_before_a_raise_stops_nothing(version, is_new):
    log = WorkLog(register_job(), version=version - 1)
    log.place(placement("a-1"))
    log.accept(evaluate_job())
    plan = log.plan(stop("a-1"), snapshot_index=log.index)
    log.accept(raise_version(version))

    log.apply(plan)

    assert log.alloc("a-1").is_server_terminal is not is_new


@around(HARMLESS_RETURNS_VERSION)
def test_a_lost_instance_beyond_a_services_count_is_kept_for_its_node(version, is_new):
    cluster = spread_over(2, 1)
    set_version(cluster.state, version)

    scale(cluster.lose(1).rest(), 1)

    (second,) = (one for one in cluster.state.allocations.values() if one.index == 1)
    assert is_kept_for_node(cluster.state, second) is is_new


# Nodes, holds, node rules and idempotency keys


@around(RETURNS_VERSION)
def test_a_node_that_joins_as_ineligible_has_an_event_that_says_why(version, is_new):
    own = {"nomad.version": f"1.6.3{OWN_BUILD}"}
    closed = registration(attributes=own, scheduling_eligibility="ineligible")

    log = Log(register(closed), version=version)

    assert any(one.details for one in log.node().events) is is_new


@around(HARMLESS_RETURNS_VERSION)
def test_the_repair_of_a_dead_node_without_room_awaits_no_drain(version, is_new):
    log = Ruled(version=version)
    log.accept(put_rule(action=Action.DRAIN))
    log.tell(1)
    dead = replace(log.node(key(1)), status=NodeStatus.DOWN)
    case = RuleCase(rule="disk", node_key=key(1), postponed="no room")

    awaits = awaits_drain(log.state, log.state.node_rules["disk"], dead, case)

    assert awaits is not is_new


@around(DEPLOYMENTS_VERSION)
def test_a_nodes_event_has_the_reason_of_its_drain(version, is_new):
    log = Log(register(), drain(reason="kernel"), version=version)

    details = [one.details or {} for one in log.node().events]

    assert any(one.get("reason") == "kernel" for one in details) is is_new


@around(SHUTDOWNS_VERSION)
def test_the_hold_of_a_shutdown_prevents_no_purge(version, is_new):
    hold = SetHold(at_ns=START_NS, key=N1, owner=SHUTDOWN, seed=SEED)
    log = Log(register(), hold)
    set_version(log.state, version)

    log.apply(purge())

    assert (N1 not in log.state.nodes) is is_new


@around(LIVE_BUDGETS_VERSION)
def test_a_held_node_that_is_down_adds_to_the_nodes_of_a_budget(version, is_new):
    log = Ruled(version=version)
    log.accept(put_rule(budget=Budget(percent=20)))
    for command in closings(log, 1):
        log.accept(command)
    log.accept(miss(key(1)))
    spending = Spending(log.state, log.state.node_rules["disk"])

    refusal = spending.spend(key(2), log.node(key(2)), matching_count=9)

    assert (not refusal) is is_new


@around(DEPLOYMENTS_VERSION)
def test_the_leader_expires_idempotency_keys(version, is_new):
    log = Log(version=version)

    applied = log.apply(CollectGarbage(at_ns=START_NS, expired_keys_index=5))

    assert bool(applied.events) is is_new


# Restores


@around(PERMITS_VERSION)
def test_a_restore_keeps_acls_bootstrapped(version, is_new):
    log = Log(bootstrap(), version=version)

    restore(log, new_state(version=version))

    assert bool(log.state.acl_bootstrap) is is_new


@around(RECONNECTS_VERSION)
def test_a_restore_notes_its_index(version, is_new):
    log = Log(version=version)

    restore(log, new_state(version=version))

    assert restore_index(log.state) == (log.index if is_new else 0)


@around(TRUE_COUNTS_VERSION)
def test_a_restore_counts_children_anew(version, is_new):
    log, saved = Log(), Log(version=version)
    miscount_children(saved)

    restore(log, saved.state)

    assert log.state.job_summaries[CLOCK.key].children.running == (0 if is_new else 1)


@pytest.mark.parametrize(
    ("version", "is_kept_out"),
    [
        (PERMITS_VERSION - 1, False),
        (PERMITS_VERSION, True),
        (LATEST_VERSION - 1, True),
        (LATEST_VERSION, False),
    ],
)
def test_a_newer_snapshot_is_kept_out_only_during_an_upgrade(version, is_kept_out):
    saved = new_state()
    set_version(saved, LATEST_VERSION + 1)
    begin, head, *_ = restoring(saved)
    log = Log(begin, version=version)

    assert (machine.check(log.state, head) is not None) is is_kept_out


# Services and root keys


@around(SERVICE_HEALTH_VERSION)
def test_an_instance_from_a_silent_node_is_disconnected(version, is_new):
    log = placed(version, max_client_disconnect=60 * SECOND_NS)
    log.accept(miss(N1))

    log.accept(update_services(FIRST))

    assert (log.state.services[FIRST.id].health == "disconnected") is is_new


@around(ROTATIONS_VERSION)
def test_a_new_root_key_is_younger_though_the_clock_went_back(version, is_new):
    log, late = Log(put_variable("a"), version=version), put_variable("b")
    variable = replace(late.variable, key_id="new")

    log.accept(replace(late, variable=variable, at_ns=START_NS - 1))

    assert log.state.root_keys["new"].create_time == START_NS + (1 if is_new else -1)


def under_new_key(path):
    command = put_variable(path)
    variable = replace(command.variable, key_id="new")
    return replace(command, variable=variable, at_ns=START_NS + 1)


@around(ROTATIONS_VERSION)
def test_a_variable_is_refused_under_a_retired_root_key(version, is_new):
    log = Log(put_variable("a"), under_new_key("b"), version=version)

    applied = log.apply(put_variable("c"))

    assert isinstance(applied.outcome, Refused) is is_new


@around(ROTATIONS_VERSION)
def test_a_retired_root_key_notes_the_loss_of_its_last_variable(version, is_new):
    log = Log(put_variable("a"), under_new_key("b"), version=version)

    log.accept(under_new_key("a"))

    assert (log.state.root_keys["k"].used_until_time == START_NS + 1) is is_new


@around(ROTATIONS_VERSION)
def test_a_restore_keeps_a_root_key_removed(version, is_new):
    log = Log(*(RotateRootKey(at_ns=START_NS, key_id=one) for one in "ab"))
    log.accept(RemoveRootKey(at_ns=START_NS, key_id="a"))

    restore(log, new_state(version=version))

    assert ("a" in log.state.removed_root_keys) is is_new
