"""Tests that a new allocation waits for the earlier allocations of its instance, and knows
its predecessor.
"""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm.waits import wait_end_ns
from nodestate.model.allocation import StopReason, TaskEvent, TaskState
from nodestate.model.command import MarkAllocations, StartAllocation
from nodestate.model.job import DEFAULT_UPDATE, EphemeralDisk, JobType
from nodestate.model.node import NodeStatus
from nodestate.model.outcome import ALLOCATION_NOT_FOUND
from nodestate.model.versions import HUNG_BATCH_VERSION, WHOLE_STOPS_VERSION
from tests.build import new_state, set_version
from tests.fsm.versions import around
from tests.planning.clusters import roomy
from tests.planning.instances import Site
from tests.planning.works import SECOND_NS, group, job, with_command, with_count

SINGLE = {"meta": {"nodestate_start_first": "false"}}
DOUBLE = {"meta": {"nodestate_start_first": "true"}}
STICKY = {"ephemeral_disk": EphemeralDisk(size_mb=10, sticky=True)}
CUT_OFF = {"stop_after_client_disconnect": 100 * SECOND_NS}


def drained(**fields):
    return Site().run(**fields).drain(1).lead()


def drained_batch_work():
    return Site().run(kind=JobType.BATCH).drain(1, -1).lead()


def moved(site):
    site.do(MarkAllocations, ids=(site.old.id,))


def stopped_and_run(site):
    site.deregister().lead().register(site.wanted)


def purged_and_run(site):
    site.deregister(is_purge=True).lead().register(site.wanted)


def scaled_down_and_up(site):
    site.register(with_count(site.wanted, 0)).lead().register(site.wanted)


@pytest.mark.sweep
@pytest.mark.parametrize("fields", [SINGLE, STICKY])
@pytest.mark.parametrize(
    "replace_it",
    [
        lambda site: site.drain(1),
        lambda site: site.drain(1, -1),
        lambda site: site.drain(1, start_first=True),
        lambda site: site.register(with_command(site.wanted)),
        moved,
        stopped_and_run,
        purged_and_run,
        scaled_down_and_up,
    ],
)
def test_a_single_writer_waits_until_its_predecessor_has_ended(replace_it, fields):
    site = Site().run(**fields)
    replace_it(site)
    site.lead()
    assert site.new.waits_for == site.wait_of(None)

    site.report(site.old, client_status="running", client_description="stopping")
    assert site.new.waits_for == site.wait_of(None)

    site.report(site.old, client_status="complete")
    assert (site.new.waits_for, site.new.modify_index) == (UNSET, site.index)
    assert site.new.alloc_modify_index == site.new.create_index


@around(HUNG_BATCH_VERSION)
@pytest.mark.parametrize(
    "replace_it",
    [
        moved,
        lambda site: site.drain(1, -1),
        lambda site: site.register(with_command(site.wanted)),
        stopped_and_run,
        purged_and_run,
    ],
)
def test_batch_work_waits_without_a_limit_for_a_stop_that_hangs(
    replace_it, version, is_new
):
    site = Site(new_state(version=version)).run(kind=JobType.BATCH)

    replace_it(site)

    assert site.lead().new.waits_for == site.wait_of(None if is_new else 30)


def test_a_single_writer_waits_without_a_limit_before_batch_work_does():
    site = Site(new_state(version=HUNG_BATCH_VERSION - 1)).run(**SINGLE)

    assert site.drain(1).lead().new.waits_for == site.wait_of(None)


def test_batch_work_that_has_finished_behind_a_hung_driver_does_not_run_again():
    site = drained_batch_work()
    site.now_ns += 3600 * SECOND_NS
    assert site.lead().new.waits_for == site.wait_of(None)

    exited = TaskState(state="dead", events=(TaskEvent(type="Terminated"),))
    site.report(site.old, client_status="complete", task_states={"app": exited})

    assert site.new.desired_description == StopReason.DONE_MEANWHILE


def test_an_operator_can_start_batch_work_whose_predecessors_stop_hangs():
    site = drained_batch_work()

    site.accept(StartAllocation(at_ns=site.now_ns, id=site.new.id))

    assert site.new.waits_for == site.wait_of(0)


def test_with_older_servers_no_replacement_waits_for_its_predecessor():
    site = Site(new_state(version=7)).run(**SINGLE).drain(1).lead()

    assert site.new.waits_for is UNSET


def test_either_version_of_the_job_can_forbid_two_copies():
    for before, after in ((SINGLE, {}), ({}, SINGLE)):
        site = Site().run(**before)
        site.register(with_command(job(group(count=1, **after)))).lead()

        assert site.new.waits_for == site.wait_of(None)


def test_an_ordinary_replacement_waits_until_its_predecessors_stop_is_overdue():
    (task,) = group().tasks
    task = replace(task, kill_timeout=20 * SECOND_NS, shutdown_delay=2 * SECOND_NS)

    site = drained(tasks=(task,), shutdown_delay=4 * SECOND_NS)

    assert site.new.waits_for == site.wait_of(56)


@pytest.mark.parametrize(("late_s", "limit_s"), [(10, 20), (31, 0)])
def test_a_late_replacement_waits_only_for_the_remaining_stop_time(late_s, limit_s):
    site = drained(spare=False)
    site.now_ns += late_s * SECOND_NS

    site.add(roomy(2)).lead()

    assert site.new.waits_for == site.wait_of(limit_s)


def test_stop_after_client_disconnect_is_added_to_the_time_before_a_stop_is_overdue():
    site = drained(**CUT_OFF)

    assert site.new.waits_for == site.wait_of(130)


def test_a_replacement_in_a_start_first_group_does_not_wait_for_its_predecessor():
    site = Site().run(**DOUBLE)

    site.register(with_command(site.wanted)).lead()

    assert site.old.is_stopping
    assert site.new.waits_for is UNSET


def test_no_later_replacement_waits_for_an_original_that_a_start_first_drain_has_stopped():
    site = Site().run().drain(1, start_first=True).lead().obey().lead()
    copy = site.new
    site.report(copy, client_status="complete").lead()

    assert site.old.is_stopping
    assert (site.new.previous_allocation, site.new.waits_for) == (copy.id, UNSET)


def test_a_stop_is_overdue_by_the_timeouts_of_the_version_that_stops():
    (task,) = group().tasks
    site = Site().run(tasks=(replace(task, kill_timeout=20 * SECOND_NS),))

    site.register(with_command(job(group(count=1)))).lead()

    assert site.new.waits_for == site.wait_of(50)


def test_a_report_during_a_stop_does_not_restart_the_replacements_wait():
    site = drained()
    before = site.new
    site.now_ns += 10 * SECOND_NS

    site.report(site.old, client_status="running", client_description="stopping")
    site.now_ns += 10 * SECOND_NS
    site.report(site.new, client_status="pending", client_description="waiting")

    assert site.new.waits_for == before.waits_for


def test_a_canary_waits_for_no_stopping_allocation():
    site = Site().run(update=replace(DEFAULT_UPDATE, canary=1), **SINGLE)
    site.drain(1).lead()

    site.register(replace(with_command(site.wanted), explicit_update=True)).lead()

    assert [one.waits_for for one in site.canaries()] == [UNSET]


def test_an_instance_added_by_scaling_does_not_wait_for_another_instances_predecessor():
    site = drained(**SINGLE)

    site.register(with_count(site.wanted, 2)).lead()

    assert [one.waits_for for one in site.instances()] == [site.wait_of(None), UNSET]


def test_a_system_job_waits_only_on_its_own_node():
    site = Site().run(spare=False, kind=JobType.SYSTEM, **SINGLE)
    site.deregister().lead().add(roomy(2)).register(site.wanted).lead()

    waits = {one.node_name: one.waits_for for one in site.live()}

    assert waits == {"node-1": site.wait_of(None), "node-2": UNSET}


def test_the_replacement_of_a_waiting_allocation_waits_for_both_predecessors():
    site = drained(**SINGLE)
    second = site.new
    site.add(roomy(3)).drain(2, -1).lead()
    assert site.state.allocations[second.id].waits_for is UNSET

    awaited = {site.new.waits_for.alloc_id}
    site.report(site.state.allocations[min(awaited)], client_status="complete")
    awaited.add(site.new.waits_for.alloc_id)
    site.report(site.old, second, client_status="complete")

    assert (awaited, site.new.waits_for) == ({site.old.id, second.id}, UNSET)


GONE = [
    lambda site: site.miss(1),
    lambda site: site.set_status(1, NodeStatus.DOWN),
    lambda site: site.purge(1),
]


@pytest.mark.parametrize("lose", GONE)
def test_a_replacement_stops_waiting_when_its_predecessors_node_is_gone(lose):
    site = drained(**SINGLE)

    lose(site).lead()

    assert site.new.waits_for is UNSET


def test_a_replacement_stops_waiting_if_its_predecessor_is_collected_before_being_marked_lost():
    site = drained(**SINGLE).miss(1)

    site.collect()

    assert [one.waits_for for one in site.all()] == [UNSET]


@pytest.mark.parametrize("lose", GONE)
def test_a_replacement_waits_until_a_cut_off_node_must_have_stopped_its_work(lose):
    site = drained(**SINGLE, **CUT_OFF)

    lose(site).lead().collect()

    assert site.new.waits_for == site.wait_of(105)


def test_a_node_that_reports_the_end_of_lost_work_frees_the_replacement():
    site = drained(**SINGLE, **CUT_OFF).miss(1).lead()

    site.back(1).report(site.old, client_status="complete")

    assert site.new.waits_for is UNSET


@pytest.mark.parametrize(
    ("fields", "back_s", "limit_s"), [(SINGLE, 10, 20), (SINGLE, 30, 0), ({}, 10, 0)]
)
def test_a_single_writers_replacement_gives_a_returned_node_time_to_stop_the_lost_work(
    fields, back_s, limit_s
):
    site = Site().run(spare=False, **fields).miss(1).lead()
    site.set_eligibility(1, "ineligible").back(1).lead()
    site.now_ns += back_s * SECOND_NS

    site.add(roomy(2)).lead()

    assert site.new.waits_for == (site.wait_of(limit_s) if limit_s else UNSET)


def test_a_replacement_on_the_node_of_its_lost_predecessor_gets_no_wait():
    site = Site().run(spare=False, **SINGLE).miss(1).lead().back(1).lead()

    assert (site.new.previous_allocation, site.new.waits_for) == (site.old.id, UNSET)


def test_a_replacement_reported_as_running_no_longer_waits_for_its_predecessor():
    site = drained()

    site.report(site.new, client_status="running")

    assert site.new.waits_for is UNSET


def start(site, id_):
    return site.apply(StartAllocation(at_ns=site.now_ns, id=id_))


def test_an_operator_can_start_a_replacement_whose_predecessors_stop_hangs():
    site = drained(**SINGLE, **CUT_OFF)
    assert wait_end_ns(site.state, site.old.id, site.now_ns) is None

    start(site, site.new.id)

    assert site.new.waits_for == site.wait_of(0)
    assert site.new.modify_index == site.old.modify_index == site.index
    assert site.new.alloc_modify_index == site.new.create_index
    assert wait_end_ns(site.state, site.old.id, site.now_ns) == 0
    assert site.miss(1).lead().new.waits_for == site.wait_of(0)


def test_starting_an_allocation_that_does_not_wait_changes_nothing():
    site = drained()

    assert start(site, site.old.id).index == 0
    assert start(site, "unknown").reason == ALLOCATION_NOT_FOUND


# Predecessors


@pytest.mark.parametrize("kind", [JobType.SERVICE, JobType.BATCH])
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_replacement_that_had_to_wait_for_room_knows_its_predecessor(kind, is_lost):
    site = Site().run(spare=False, kind=kind, **STICKY)
    (site.miss(1) if is_lost else site.drain(1, -1)).lead()
    site.fail(site.old).lead().collect()

    site.add(roomy(2)).lead()

    assert site.new.previous_allocation == site.old.id
    assert site.old.next_allocation == site.new.id


def test_a_sticky_disk_draws_a_late_replacement_back_to_its_node():
    site = drained(spare=False, **STICKY).rest()

    site.add(*(roomy(x, 200) for x in range(2, 6))).set_eligibility(1, "eligible")

    assert site.lead().new.node_name == "node-1"


def test_an_unreplaced_predecessor_is_collected_once_its_group_has_nothing_queued():
    site = drained(spare=False).rest()

    site.register(with_count(site.wanted, 0)).rest().collect()

    assert site.all() == []


@pytest.mark.parametrize("again", [stopped_and_run, purged_and_run, scaled_down_and_up])
def test_a_new_instance_has_no_predecessor(again):
    site = Site().run()

    again(site)

    assert site.lead().new.previous_allocation == ""


def test_an_allocation_of_a_purged_job_is_no_predecessor():
    site = drained(spare=False).rest().add(roomy(2))

    purged_and_run(site)

    assert [one.previous_allocation for one in site.lead().live()] == [""]


@around(WHOLE_STOPS_VERSION)
def test_a_job_that_was_purged_waits_for_its_lost_work_on_the_same_node(
    version, is_new
):
    site = Site().run(spare=False, **SINGLE).miss(1).lead()
    set_version(site.state, version)
    wanted = site.job

    site.deregister(is_purge=True).lead().register(wanted).lead().back(1).lead()

    assert site.new.waits_for == (site.wait_of(30) if is_new else UNSET)
