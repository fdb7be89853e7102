"""Tests which work moves when a node shuts itself down, which waits for the node, and
what ends the wait.
"""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.model.allocation import StopReason
from nodestate.model.command import (
    EndHolds,
    MarkAllocations,
    MissHeartbeats,
    ReleaseHold,
    SetHold,
)
from nodestate.model.holds import SHUTDOWN, hold_of
from nodestate.model.job import (
    Constraint,
    Disconnect,
    EphemeralDisk,
    JobType,
    ReschedulePolicy,
)
from nodestate.model.node import DrainStrategy, NodeStatus
from nodestate.model.versions import (
    DRAINED_SHUTDOWNS_VERSION,
    FIRM_MARKS_VERSION,
    LATE_DECISIONS_VERSION,
    LATEST_VERSION,
)
from nodestate.planning.deployments import view_deployment
from nodestate.planning.forecast import dry_run
from tests.build import SECOND_NS, group, job, new_state
from tests.planning.clusters import roomy
from tests.planning.rolling import Rolling, service, with_group
from tests.planning.works import with_command
from tests.steps import finish

DEADLINE_NS, WAIT_NS = 60 * SECOND_NS, 600 * SECOND_NS
DRAIN = DrainStrategy(deadline=DEADLINE_NS)
STICKY = {"ephemeral_disk": EphemeralDisk(sticky=True, size_mb=10)}
SERVICE, BATCH = JobType.SERVICE, JobType.BATCH
STAYING = [
    (SERVICE, STICKY),
    (BATCH, STICKY),
    (JobType.SYSTEM, {}),
    (JobType.SYSBATCH, {}),
]


def work(kind=SERVICE, count=1, **fields):
    if kind is not SERVICE:
        fields["migrate"] = None
    return job("job", group(count=count, **fields), type=kind)


class Rebooting(Rolling):
    """All instances began on node 0; node 1, if `has_spare`, has room for them."""

    def __init__(self, wanted, *, has_spare, version=LATEST_VERSION):
        super().__init__(new_state(version=version))
        self.add(roomy(0)).register(wanted).rest()
        self.ids = [one.id for one in self.on(0)]
        if has_spare:
            self.add(roomy(1)).rest()

    @property
    def node(self):
        return self.state.nodes[self.key(0)]

    @property
    def old(self):
        return self.state.allocations[self.ids[0]]

    def kept_ids(self):
        return [one.id for one in self.on(0) if not one.is_terminal]

    def shut_down(self, drain=DRAIN):
        fields = {"owner": SHUTDOWN, "drain": drain, "wait_ns": WAIT_NS}
        return self.do(SetHold, key=self.key(0), **fields).rest()

    def go_down(self):
        return self.set_status(0, NodeStatus.DOWN).rest()

    def boot(self):
        self.set_status(0, NodeStatus.INITIALIZING)
        self.do(ReleaseHold, key=self.key(0), owner=SHUTDOWN)
        return self.set_status(0, NodeStatus.READY).rest()

    def after(self, span_ns):
        self.now_ns += span_ns
        return self.do(EndHolds, keys=(self.key(0),)).rest()


@pytest.mark.sweep
@pytest.mark.parametrize("drain", [DRAIN, None])
@pytest.mark.parametrize(
    ("kind", "fields", "has_spare"),
    [*((*one, True) for one in STAYING), (SERVICE, {}, False), (BATCH, {}, False)],
)
def test_work_that_gains_nothing_by_moving_restarts_in_place_after_a_reboot(
    kind, fields, has_spare, drain
):
    cluster = Rebooting(work(kind, 2, **fields), has_spare=has_spare)

    cluster.shut_down(drain).after(DEADLINE_NS)
    assert not cluster.node.is_draining
    cluster.go_down().after(WAIT_NS - 1).boot()

    assert cluster.kept_ids() == cluster.ids
    assert [one.id for one in cluster.on(0)] == cluster.ids
    assert kind.runs_on_every_node or not cluster.on(1)
    assert (cluster.old.client_status, cluster.old.is_migrating) == ("running", False)
    assert not cluster.evaluations("blocked")


@pytest.mark.parametrize("start_first", [UNSET, True])
def test_work_without_room_elsewhere_stays_if_its_node_boots_before_the_drain_deadline(
    start_first,
):
    cluster = Rebooting(work(), has_spare=False)

    cluster.shut_down(replace(DRAIN, start_first=start_first)).go_down().boot()

    assert [one.id for one in cluster.live()] == cluster.ids


def test_a_shutdown_moves_only_the_service_instances_that_have_room_elsewhere():
    cluster = Rebooting(work(count=3, ask=(300, 64, 10)), has_spare=False)

    cluster.add(roomy(1, cpu=300)).shut_down().after(DEADLINE_NS)

    assert (len(cluster.kept_ids()), len(cluster.on(1))) == (2, 1)


def test_batch_work_with_room_may_finish_until_the_deadline_and_then_moves():
    cluster = Rebooting(work(BATCH), has_spare=True).shut_down()
    assert cluster.kept_ids() == cluster.ids

    cluster.after(DEADLINE_NS)
    assert [one.previous_allocation for one in cluster.on(1)] == cluster.ids


def test_an_allocations_own_distinct_property_does_not_block_its_move_in_a_shutdown():
    apart = Constraint(operand="distinct_property", l_target="${node.datacenter}")
    cluster = Rebooting(work(constraints=(apart,)), has_spare=True).shut_down()

    assert not cluster.kept_ids()


@pytest.mark.parametrize("drain", [DRAIN, None])
@pytest.mark.parametrize("kind", [SERVICE, BATCH])
def test_stateless_work_takes_room_that_comes_while_its_node_is_away(kind, drain):
    cluster = Rebooting(work(kind), has_spare=False).shut_down(drain).go_down()

    cluster.add(roomy(1)).rest()

    assert cluster.old.client_status == "lost"
    assert [one.previous_allocation for one in cluster.boot().live()] == cluster.ids


def test_a_replacement_still_waits_for_stop_on_client_after():
    stopping = Disconnect(stop_on_client_after=DEADLINE_NS)
    cluster = Rebooting(work(disconnect=stopping), has_spare=True).shut_down(None)

    cluster.do(MissHeartbeats, keys=(cluster.key(0),)).rest()

    assert not cluster.on(1)


@pytest.mark.parametrize("is_orderly", [False, True])
def test_the_wait_for_a_reboot_counts_from_when_the_node_went_down(is_orderly):
    cluster = Rebooting(work(**STICKY), has_spare=True).shut_down().after(WAIT_NS)
    if is_orderly:
        cluster.go_down()
    else:
        cluster.do(MissHeartbeats, keys=(cluster.key(0),))

    cluster.after(WAIT_NS - 1).go_down()
    assert cluster.old.client_status == "pending"
    assert cluster.old.client_description.startswith("Its node has shut down")

    cluster.after(1)
    assert (cluster.old.client_status, len(cluster.on(1))) == ("lost", 1)


def test_a_disconnect_block_still_applies_if_the_agent_falls_silent_in_a_shutdown():
    outlasting = Disconnect(lost_after=2 * WAIT_NS, replace=False)
    cluster = Rebooting(work(disconnect=outlasting), has_spare=True).shut_down(None)

    cluster.do(MissHeartbeats, keys=(cluster.key(0),)).after(WAIT_NS)

    assert (cluster.old.client_status, cluster.on(1)) == ("unknown", [])


def test_work_with_state_waits_for_its_node_although_it_is_unknown():
    replaced = Disconnect(lost_after=WAIT_NS // 2)
    cluster = Rebooting(work(disconnect=replaced, **STICKY), has_spare=True)

    cluster.shut_down(None).do(MissHeartbeats, keys=(cluster.key(0),))
    cluster.after(WAIT_NS - 1)
    assert (cluster.old.client_status, cluster.on(1)) == ("unknown", [])

    cluster.after(1)
    assert (cluster.old.client_status, len(cluster.on(1))) == ("lost", 1)


def test_an_operator_can_move_unknown_work_that_waits_for_its_node():
    replaced = Disconnect(lost_after=2 * WAIT_NS)
    cluster = Rebooting(work(disconnect=replaced, **STICKY), has_spare=True)
    cluster.shut_down(None).do(MissHeartbeats, keys=(cluster.key(0),)).rest()

    cluster.do(MarkAllocations, ids=tuple(cluster.ids)).rest()

    assert (cluster.old.client_status, len(cluster.on(1))) == ("lost", 1)


def test_a_replacement_stays_if_its_unknown_originals_node_then_shuts_down():
    replaced = Disconnect(lost_after=2 * WAIT_NS)
    cluster = Rebooting(work(disconnect=replaced, **STICKY), has_spare=True)
    cluster.do(MissHeartbeats, keys=(cluster.key(0),)).rest().after(DEADLINE_NS)
    (replacement,) = cluster.on(1)

    cluster.set_status(0, NodeStatus.INITIALIZING).shut_down(None)
    cluster.do(MissHeartbeats, keys=(cluster.key(0),)).rest()

    assert replacement.id in [one.id for one in cluster.live()]
    assert cluster.kept_ids() == cluster.ids


def sticky_service(command="old", count=1, **update):
    return with_group(service(command, count, **update), **STICKY)


@pytest.mark.parametrize("max_parallel", [0, 1])
def test_a_drain_does_not_count_on_an_instance_that_waits_for_its_node(max_parallel):
    cluster = Rebooting(sticky_service(max_parallel=max_parallel), has_spare=True)
    cluster.shut_down().register(sticky_service(count=2, max_parallel=max_parallel))
    cluster.rest().go_down().add(roomy(2))

    cluster.drain(1).rest()
    assert not cluster.on(2)

    assert cluster.boot().on(1)[0].is_terminal


@pytest.mark.parametrize(
    ("version", "status"), [(7, NodeStatus.DOWN), (8, NodeStatus.READY)]
)
def test_a_pending_instance_that_awaits_no_reboot_still_counts_as_healthy_in_a_drain(
    version, status
):
    cluster = Rebooting(sticky_service(max_parallel=0), has_spare=True, version=version)
    cluster.set_eligibility(0, "ineligible")
    cluster.register(sticky_service(count=2, max_parallel=0)).rest()
    cluster.report(cluster.old, client_status="pending")

    cluster.set_status(0, status).drain(1).mark(*cluster.on(1))

    assert cluster.on(1)[0].is_migrating


def test_a_deployment_names_the_instance_that_waits_for_its_node():
    cluster = Rebooting(sticky_service(), has_spare=True).shut_down().go_down()

    cluster.register(sticky_service("new")).rest()

    (progress,) = view_deployment(cluster.state, cluster.deployment)
    assert (progress.waits, list(progress.allocation_ids)) == ("health", cluster.ids)
    assert cluster.boot().deployment.status == "successful"


def test_a_system_job_is_updated_elsewhere_and_then_on_the_node_that_was_away():
    def system(command):
        return replace(service(command, count=1), type=JobType.SYSTEM)

    cluster = Rebooting(system("old"), has_spare=True).shut_down().go_down()

    cluster.register(system("new")).rest()
    assert cluster.deployment.status == "successful"
    assert cluster.kept_ids() == cluster.ids

    assert [one.job_version for one in cluster.boot().live()] == [1, 1]


def hold(cluster, **fields):
    return cluster.do(SetHold, key=cluster.key(0), owner="oncall", **fields)


ENDS = {
    "time": lambda cluster: cluster.after(WAIT_NS),
    "time under another hold": lambda cluster: hold(cluster).after(WAIT_NS),
    "purge": lambda cluster: cluster.purge(0),
    "drain": lambda cluster: cluster.drain(0),
    "hold with a drain": lambda cluster: hold(cluster, drain=DrainStrategy()),
    "release": lambda x: x.do(ReleaseHold, key=x.key(0), owner=SHUTDOWN),
}


@pytest.mark.sweep
@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize(("kind", "fields"), STAYING[:3])
def test_work_is_lost_and_replaced_when_the_wait_for_its_nodes_reboot_ends(
    kind, fields, end
):
    cluster = Rebooting(work(kind, **fields), has_spare=True).shut_down().go_down()

    ENDS[end](cluster).rest()

    assert cluster.old.client_status == "lost"
    assert [one.node_key for one in cluster.live()] == [cluster.key(1)]


@pytest.mark.parametrize("away_ns", [WAIT_NS - 1, WAIT_NS])
@pytest.mark.parametrize("fields", [{}, STICKY])
def test_unreplaced_work_runs_on_if_its_node_fell_silent_in_the_shutdown(
    fields, away_ns
):
    cluster = Rebooting(work(**fields), has_spare=False).shut_down(None)
    cluster.do(MissHeartbeats, keys=(cluster.key(0),), keeps_work=True).rest()

    cluster.after(away_ns).boot()

    assert cluster.kept_ids() == cluster.ids


def test_a_hold_without_a_drain_does_not_end_the_wait_for_a_reboot():
    cluster = Rebooting(work(**STICKY), has_spare=True).shut_down().go_down()

    assert hold(cluster).rest().kept_ids() == cluster.ids


@pytest.mark.parametrize("is_before", [False, True])
@pytest.mark.parametrize("fields", [{}, STICKY])
def test_an_operators_drain_beside_the_shutdown_moves_everything(fields, is_before):
    cluster = Rebooting(work(**fields), has_spare=False)
    if is_before:
        cluster.drain(0).shut_down()
    else:
        cluster.shut_down().drain(0, deadline_s=-1).rest()

    assert not cluster.kept_ids()


def drained_but_not_yet_stopped(cluster):
    """Complete a forced drain of node 0, while the scheduler has yet to stop its work."""
    cluster.drain(0, deadline_s=-1)
    while cluster.node.drain_strategy is not None:
        assert cluster.move()
    assert cluster.kept_ids() == cluster.ids
    return cluster


@pytest.mark.parametrize("drain", [DRAIN, None])
@pytest.mark.parametrize(("kind", "fields"), [(SERVICE, {}), (BATCH, {}), *STAYING])
def test_a_shutdown_just_after_a_drains_end_keeps_no_work(kind, fields, drain):
    cluster = Rebooting(work(kind, **fields), has_spare=False)

    drained_but_not_yet_stopped(cluster).shut_down(drain).go_down().boot()

    assert not cluster.kept_ids()


def test_an_older_state_keeps_drained_work_through_a_shutdown():
    cluster = Rebooting(work(), has_spare=False, version=DRAINED_SHUTDOWNS_VERSION - 1)

    drained_but_not_yet_stopped(cluster).shut_down().go_down().boot()

    assert cluster.kept_ids() == cluster.ids


def send_away(cluster, how):
    """Send the job's work away, while the scheduler does nothing."""
    if how == "alloc stop":
        return cluster.do(MarkAllocations, ids=tuple(cluster.ids))
    if how == "hold":
        hold(cluster, drain=DrainStrategy(deadline=-1, ignore_system_jobs=True))
    else:
        cluster.drain(0, deadline_s=-1, ignore_system_jobs=True)
    while cluster.node.is_draining:
        assert cluster.move()
    return cluster


@pytest.mark.sweep
@pytest.mark.parametrize("drain", [DRAIN, None])
@pytest.mark.parametrize("is_before", [True, False])
@pytest.mark.parametrize("how", ["drain", "hold", "alloc stop"])
@pytest.mark.parametrize(("kind", "fields"), [(SERVICE, {}), (BATCH, {}), *STAYING[:2]])
def test_work_that_was_sent_away_is_stopped_at_the_boot_however_late_the_scheduler_is(
    kind, fields, how, is_before, drain
):
    cluster = Rebooting(work(kind, **fields), has_spare=False)
    cluster.register(
        job("agent", group(count=1, migrate=None), type=JobType.SYSTEM)
    ).rest()
    (system,) = [one.id for one in cluster.on(0) if one.job_type is JobType.SYSTEM]

    if is_before:
        send_away(cluster, how)
    cluster.do(
        SetHold, key=cluster.key(0), owner=SHUTDOWN, drain=drain, wait_ns=WAIT_NS
    )
    cluster.move()
    if not is_before:
        send_away(cluster, how)
    cluster.set_status(0, NodeStatus.DOWN).set_status(0, NodeStatus.INITIALIZING)
    cluster.do(ReleaseHold, key=cluster.key(0), owner=SHUTDOWN)

    # A drain beside the shutdown's own ignores system jobs only if both do.
    is_joint = drain and not is_before and how != "alloc stop"
    assert cluster.kept_ids() == [system] or (is_joint and not cluster.kept_ids())
    cluster.set_status(0, NodeStatus.READY).add(roomy(1)).rest()
    assert [one.previous_allocation for one in cluster.live()] == cluster.ids


def test_an_alloc_stop_replaces_a_system_job_that_waits_for_its_node():
    cluster = Rebooting(work(JobType.SYSTEM), has_spare=False).shut_down().go_down()

    send_away(cluster, "alloc stop").boot()

    assert cluster.old.was_stopped_for(StopReason.NODE_TAINTED)
    assert len(cluster.live()) == 1


@pytest.mark.parametrize("is_before", [True, False])
def test_state_version_13_cancels_an_alloc_stop_at_the_boot(is_before):
    cluster = Rebooting(work(count=2), has_spare=False, version=FIRM_MARKS_VERSION - 1)
    if not is_before:
        cluster.shut_down()

    cluster.do(MarkAllocations, ids=(cluster.ids[0],))

    assert cluster.shut_down().go_down().boot().kept_ids() == cluster.ids


@pytest.mark.parametrize("has_spare", [True, False])
def test_batch_work_without_attempts_that_a_shutdown_stops_moves_only_if_there_is_room(
    has_spare,
):
    wanted = work(BATCH, reschedule_policy=ReschedulePolicy(), **STICKY)
    cluster = Rebooting(wanted, has_spare=has_spare).shut_down()

    send_away(cluster, "alloc stop").rest().add(roomy(2)).rest()

    assert [one.node_key for one in cluster.live()] == [cluster.key(1)] * has_spare
    later = finish(dry_run(cluster.state, cluster.job, cluster.index, cluster.now_ns))
    assert not later.plan.placements


def test_an_outgoing_allocation_outlasts_a_shutdown_if_its_drain_is_cancelled():
    cluster = Rebooting(work(), has_spare=False).drain(0, start_first=True).rest()

    cluster.shut_down().stop_drain(0).rest()

    assert (cluster.kept_ids(), cluster.old.is_migrating) == (cluster.ids, False)


def test_an_outgoing_allocation_is_stopped_in_a_shutdown_once_it_no_longer_starts_first():
    cluster = Rebooting(work(), has_spare=False).drain(0, start_first=True).rest()

    cluster.shut_down().drain(0)

    assert not cluster.kept_ids()


@pytest.mark.parametrize("status", ["complete", "failed"])
@pytest.mark.parametrize("is_sent_away", [False, True])
def test_an_ended_service_with_state_waits_for_the_boot_unless_it_was_sent_away(
    status, is_sent_away
):
    cluster = Rebooting(work(**STICKY), has_spare=True)
    if is_sent_away:
        send_away(cluster, "alloc stop")

    cluster.report(cluster.old, client_status=status).shut_down().go_down()

    assert bool(cluster.after(WAIT_NS - 1).on(1)) is is_sent_away
    assert len(cluster.boot().live()) == 1


def test_a_marked_allocation_that_has_ended_is_not_stopped_by_a_shutdown():
    cluster = send_away(Rebooting(work(BATCH), has_spare=True), "alloc stop")

    cluster.report(cluster.old, client_status="complete")
    cluster.do(SetHold, key=cluster.key(0), owner=SHUTDOWN, wait_ns=WAIT_NS)

    assert not cluster.old.is_server_terminal


def test_one_allocation_that_is_told_to_move_does_not_end_the_wait_of_the_others():
    cluster = Rebooting(work(count=2, **STICKY), has_spare=True)
    cluster.do(MarkAllocations, ids=(cluster.ids[0],))

    cluster.shut_down().go_down().boot()

    assert cluster.kept_ids() == cluster.ids[1:]


@pytest.mark.parametrize("is_drained", [False, True])
def test_a_system_job_that_is_not_marked_still_waits_for_its_node(is_drained):
    cluster = Rebooting(work(), has_spare=False)
    cluster.register(
        job("agent", group(count=1, migrate=None), type=JobType.SYSTEM)
    ).rest()
    (system,) = [one for one in cluster.on(0) if one.job_type is JobType.SYSTEM]
    if is_drained:
        cluster.drain(0, deadline_s=-1, ignore_system_jobs=True)
        while cluster.node.drain_strategy is not None:
            assert cluster.move()
    else:
        cluster.do(MarkAllocations, ids=tuple(cluster.ids))

    cluster.shut_down().go_down().boot()

    assert system.id in cluster.kept_ids()


def test_a_second_shutdown_keeps_the_work_that_the_first_has_marked():
    cluster = Rebooting(work(), has_spare=False).shut_down().go_down()
    assert cluster.old.is_migrating

    cluster.set_status(0, NodeStatus.READY).shut_down().go_down().boot()

    assert cluster.kept_ids() == cluster.ids


def test_work_awaits_no_reboot_of_a_node_that_was_down_before_its_shutdown():
    cluster = Rebooting(work(**STICKY), has_spare=True)

    cluster.set_status(0, NodeStatus.DOWN).shut_down(None)

    assert cluster.old.client_status == "lost"


def test_a_new_version_of_work_with_state_waits_for_its_node():
    cluster = Rebooting(work(**STICKY), has_spare=True).shut_down().go_down()

    cluster.register(work(task="other", **STICKY)).rest()
    assert not cluster.on(1)

    (updated,) = cluster.boot().live()
    assert (updated.node_key, updated.job_version) == (cluster.key(0), 1)


@pytest.mark.parametrize(("kind", "waits"), [(SERVICE, True), (BATCH, False)])
def test_a_failed_service_with_state_is_rescheduled_after_the_boot(kind, waits):
    cluster = Rebooting(work(kind, **STICKY), has_spare=True)

    cluster.fail(cluster.old).shut_down().go_down().after(WAIT_NS - 1).boot()

    assert [one.node_key for one in cluster.live()] == [cluster.key(0 if waits else 1)]


def test_a_stale_migration_mark_does_not_move_sticky_work_in_a_shutdown():
    cluster = Rebooting(work(**STICKY), has_spare=True)
    cluster.do(SetHold, key=cluster.key(0), owner=SHUTDOWN, drain=DRAIN, wait_ns=1)

    assert not cluster.mark(cluster.old).old.is_migrating


@pytest.mark.parametrize(("version", "stays"), [(7, False), (8, True)])
def test_before_state_version_8_a_shutdown_moves_everything(version, stays):
    cluster = Rebooting(work(**STICKY), has_spare=True, version=version)

    cluster.shut_down().go_down()

    assert bool(cluster.kept_ids()) is stays
    assert bool(hold_of(cluster.node, SHUTDOWN).until.ns) is stays


def test_an_update_leaves_failed_work_with_state_to_its_rebooting_node():
    cluster = Rebooting(with_group(service("old", 2), **STICKY), has_spare=True)
    cluster.fail(cluster.old).rest().shut_down().go_down()

    cluster.register(with_group(service("new", 2, max_parallel=2), **STICKY)).rest()
    assert not cluster.on(1)

    assert cluster.boot().versions() == [1, 1]


def test_work_that_stays_through_a_shutdown_is_not_updated_meanwhile():
    cluster = Rebooting(work(**STICKY), has_spare=True).shut_down()

    cluster.register(replace(cluster.job, priority=60)).rest()

    assert (cluster.old.job_version, cluster.old.desired_status) == (0, "run")


@pytest.mark.parametrize("status", ["complete", "failed"])
@pytest.mark.parametrize(
    ("version", "count"), [(LATE_DECISIONS_VERSION - 1, 0), (LATEST_VERSION, 1)]
)
def test_batch_work_that_ends_during_a_shutdown_gets_the_update_that_it_has_missed(
    status, version, count
):
    wanted = work(BATCH, reschedule_policy=ReschedulePolicy(), **STICKY)
    cluster = Rebooting(wanted, has_spare=False, version=version).shut_down()
    cluster.register(with_command(wanted)).rest()

    cluster.report(cluster.old, client_status=status).rest().go_down().boot()

    assert [one.job_version for one in cluster.live()] == [1] * count


@pytest.mark.parametrize("kind", [BATCH, JobType.SYSBATCH])
def test_work_that_finishes_during_a_shutdown_needs_no_evaluation(kind):
    cluster = Rebooting(work(kind, **STICKY), has_spare=False).shut_down()
    if (
        kind is JobType.SYSBATCH
    ):  # an evaluation would run it on nodes that have joined since
        cluster.register(with_command(work(kind, **STICKY))).rest()

    assert not cluster.report(cluster.old, client_status="complete").pending()


@pytest.mark.parametrize("version", [FIRM_MARKS_VERSION - 1, FIRM_MARKS_VERSION])
def test_an_agent_that_starts_after_a_crash_finds_drained_work_stopped(version):
    cluster = Rebooting(work(), has_spare=False, version=version)

    send_away(cluster, "drain").add(roomy(0, status=NodeStatus.INITIALIZING))

    assert bool(cluster.kept_ids()) is (version < FIRM_MARKS_VERSION)


def test_an_agent_that_starts_after_a_shutdown_keeps_the_work_that_found_no_room():
    cluster = Rebooting(work(), has_spare=False).shut_down().go_down()

    cluster.add(roomy(0, status=NodeStatus.INITIALIZING)).boot()

    assert cluster.kept_ids() == cluster.ids
