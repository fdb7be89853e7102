"""Tests that batch work which a drain stops early is no success, and runs again
when there is room.
"""

import pytest
from msgspec.structs import replace

from nodestate.model.allocation import (
    CUT_SHORT,
    TIMED_OUT,
    StopReason,
    TaskEvent,
    TaskState,
)
from nodestate.model.job import JobType, ReschedulePolicy
from nodestate.model.versions import (
    CUT_SHORT_VERSION,
    DONE_WORK_VERSION,
    TIMED_OUT_WORK_VERSION,
)
from nodestate.planning.scheduling import Scheduling
from tests.build import new_state
from tests.fsm.versions import around
from tests.planning.clusters import JOB, roomy
from tests.planning.instances import Site
from tests.planning.rolling import plan_then_apply
from tests.planning.works import NEVER, SECOND_NS, group, job, with_command

ONCE = ReschedulePolicy(attempts=1, interval=86_400 * SECOND_NS)
KILLED = "Started Killing Terminated:137 Killed"
FINISHED = "Started Terminated:0"


def ending(story):
    """Return a report of a task with these events; a number is an exit code."""
    words = (word.partition(":") for word in story.split())
    events = tuple(TaskEvent(type=kind, exit_code=int(x or 0)) for kind, _, x in words)
    states = {"app": TaskState(state="dead", events=events)}
    return {"client_status": "complete", "task_states": states}


def drained(version=None, *, spare=False, policy=ONCE):
    site = Site() if version is None else Site(new_state(version=version))
    site.run(spare=spare, kind=JobType.BATCH, reschedule_policy=policy)
    return site.drain(1, -1).lead()


def counts(site):
    found = site.state.job_summaries[JOB].summary["web"]
    return {x: n for x in ("queued", "complete", "failed") if (n := getattr(found, x))}


@pytest.mark.parametrize(
    "story",
    [
        KILLED,
        "Started Killing Terminated:0 Killed",
        "Received Killing",
        "Started Terminated:1 Restarting Killing",
        "Started Terminated:0 Restarting Killing",
        "Started Terminated:0 Started Killing",
        "Started Killing Terminated:2",
    ],
)
def test_batch_work_killed_by_a_drain_counts_as_failed_and_runs_again_when_there_is_room(
    story,
):
    site = drained()

    site.report(site.old, **ending(story)).lead()

    assert (site.old.client_status, site.old.client_description) == (
        "failed",
        CUT_SHORT,
    )
    assert site.old.task_states["app"].failed
    assert (site.job.status, counts(site)) == ("pending", {"queued": 1, "failed": 1})
    assert site.set_eligibility(1, "eligible").lead().live() == [site.new]


def test_killed_batch_work_counts_as_failed_even_if_it_is_replaced_at_once():
    site = drained(spare=True, policy=NEVER)

    site.report(site.old, **ending(KILLED)).lead()

    assert (counts(site), site.live()) == ({"failed": 1}, [site.new])


def test_killed_tasks_do_not_end_the_job_before_their_allocation_ends():
    site = drained()

    site.report(site.old, **ending(KILLED) | {"client_status": "running"})

    assert site.add(roomy(2)).lead().live() == [site.new]


def test_work_that_is_being_killed_has_not_failed_while_it_is_reported_running():
    site = drained()

    site.report(site.old, **ending("Started Killing") | {"client_status": "running"})

    assert site.old.client_status == "running"
    assert not site.old.task_states["app"].failed


def test_lost_work_that_its_agent_kills_on_its_return_runs_again():
    site = Site().run(spare=False, kind=JobType.BATCH).miss(1).lead()

    site.report(site.old, **ending(KILLED)).back(1).lead()

    assert (site.old.client_status, site.live()) == ("failed", [site.new])


def test_work_that_forbids_rescheduling_fails_if_it_has_to_wait_for_room():
    site = drained(policy=NEVER)

    site.report(site.old, **ending(KILLED)).lead()

    assert (site.job.status, counts(site)) == ("dead", {"failed": 1})
    assert site.add(roomy(2)).register(site.wanted).lead().live() == []


def test_a_sysbatch_job_that_is_cut_short_fails():
    site = Site().run(spare=False, kind=JobType.SYSBATCH).drain(1, -1).lead()

    site.report(site.old, **ending(KILLED)).lead()

    assert counts(site) == {"failed": 1}


@pytest.mark.parametrize(
    "report",
    [
        ending(FINISHED),
        ending("Started Terminated:1 Restarting Started Terminated:0 Killing"),
        ending(""),
        ending(KILLED) | {"client_description": TIMED_OUT},
    ],
)
def test_drained_batch_work_that_finished_or_timed_out_stays_complete(report):
    site = drained()

    site.report(site.old, **report).add(roomy(2)).lead()

    assert (site.job.status, counts(site)) == ("dead", {"complete": 1})


@pytest.mark.parametrize(
    "change",
    [
        lambda site: site.deregister(),
        lambda site: site.drain(1, -1).lead().deregister(),
        lambda site: site.drain(1, -1).lead().deregister(is_purge=True),
        lambda site: site.register(with_command(site.wanted)),
    ],
)
def test_batch_work_killed_by_a_job_stop_or_update_stays_complete(change):
    site = Site().run(spare=False, kind=JobType.BATCH)

    change(site).lead().report(site.old, **ending(KILLED))

    assert site.old.client_status == "complete"


def test_an_upgrade_reruns_no_killed_batch_work_that_older_servers_counted_as_complete():
    site = drained(version=7)
    site.report(site.old, **ending(KILLED)).lead()

    site.upgrade()
    site.report(site.old, **ending(KILLED)).add(roomy(2)).register(site.wanted).lead()

    assert (site.job.status, counts(site)) == ("dead", {"complete": 1})


@around(CUT_SHORT_VERSION)
def test_a_report_of_work_cut_short_makes_an_evaluation(version, is_new):
    site = drained(version)

    site.report(site.old, client_status="failed", client_description=CUT_SHORT)

    triggers = [one.triggered_by for one in site.pending()]
    assert ("alloc-failure" in triggers) is is_new


def test_work_that_finishes_as_it_is_moved_does_not_run_again():
    site = drained(spare=True)

    site.report(site.old, **ending(FINISHED))

    assert site.new.desired_description == StopReason.DONE_MEANWHILE
    assert site.new.alloc_modify_index == site.index
    assert site.register(site.wanted).lead().live() == []
    assert site.rest().register(site.wanted).lead().job.status == "dead"


@around(TIMED_OUT_WORK_VERSION)
def test_work_that_reaches_its_time_limit_as_it_is_moved_does_not_run_again(
    version, is_new
):
    site = drained(version, spare=True)

    site.report(site.old, **ending(KILLED), client_description=TIMED_OUT)

    assert site.register(site.wanted).lead().live() == ([] if is_new else [site.new])


def test_work_that_reaches_its_time_limit_while_it_waits_for_room_does_not_run_again():
    site = drained()

    site.report(site.old, **ending(KILLED), client_description=TIMED_OUT)

    assert site.add(roomy(2)).register(site.wanted).lead().live() == []


def test_drained_work_that_has_succeeded_stays_done_when_its_poststop_task_fails():
    site = drained()
    states = ending(FINISHED)["task_states"]
    states["poststop"] = TaskState(state="dead", failed=True)

    site.report(site.old, client_status="failed", task_states=states).lead()

    assert not site.add(roomy(7)).lead().live()


def test_an_original_that_finishes_stops_the_last_of_a_chain_of_replacements():
    site = drained(spare=True)
    site.add(roomy(3)).drain(2, -1).lead()

    site.report(site.old, **ending(FINISHED))

    assert site.new.desired_description == StopReason.DONE_MEANWHILE
    assert site.rest().register(site.wanted).lead().job.status == "dead"


@around(DONE_WORK_VERSION)
def test_lost_work_that_reports_its_success_late_prevents_a_third_run(version, is_new):
    site = Site(new_state(version=version)).run(kind=JobType.BATCH).miss(1).rest()
    site.report(site.old, **ending(FINISHED)).back(1).rest()

    site.drain(2, -1).lead()

    assert len(site.all()) == 3
    assert site.live() == ([] if is_new else [site.new])


@around(DONE_WORK_VERSION)
def test_batch_work_that_finishes_before_its_in_place_update_is_applied_does_not_run_again(
    version, is_new
):
    site = Site(new_state(version=version)).run(kind=JobType.BATCH)
    updated = replace(site.wanted, priority=60)
    plans = plan_then_apply(site.register(updated), [])
    site.report(site.old, **ending(FINISHED))

    plan_then_apply(site, plans)

    assert site.old.job_version == (1 if is_new else 0)
    assert bool(site.register(updated).lead().live()) is not is_new


@pytest.mark.parametrize("end", ["it fails", "its predecessor finishes"])
def test_work_that_ends_without_its_in_place_update_is_planned_again(end):
    """Otherwise the new version would run the work at the job's next evaluation, whenever that is."""
    if end == "it fails":
        site = Site().run(kind=JobType.BATCH, reschedule_policy=NEVER)
    else:
        site = drained(spare=True)
    (evaluation,) = site.register(replace(site.wanted, priority=60)).pending()
    scheduling = Scheduling(evaluation)
    command = site.plan(scheduling, evaluation)
    assert command.plan.updates
    if end == "it fails":
        site.fail(site.old)
    else:
        site.report(site.old, **ending(FINISHED))

    site.propose(scheduling, command)

    assert scheduling.is_open
    assert evaluation in site.pending()
    site.propose(scheduling, site.plan(scheduling, evaluation))
    assert [one.job_version for one in site.live()] == [1]
    assert not scheduling.is_open


def test_finished_batch_work_does_not_run_again_though_its_replacement_was_lost():
    site = drained(spare=True).set_status(2, "down").lead()

    site.report(site.old, **ending(FINISHED))

    assert site.add(roomy(3)).lead().live() == []


def test_an_original_that_finishes_does_not_stop_a_running_replacement():
    site = drained(spare=True)
    site.report(site.new, client_status="running")

    site.report(site.old, **ending(FINISHED))

    assert [one.previous_allocation for one in site.live()] == [site.old.id]


@pytest.mark.parametrize(
    ("version", "story", "runs_again"),
    [(8, FINISHED, False), (8, KILLED, True), (7, FINISHED, True)],
)
def test_work_that_finishes_while_its_move_is_planned_does_not_run_again(
    version, story, runs_again
):
    site = Site(new_state(version=version)).run(kind=JobType.BATCH).drain(1, -1)
    site.move()
    (plan,) = plan_then_apply(site, [])

    site.report(site.old, **ending(story)).accept(plan)

    assert bool(site.lead().live()) is runs_again


@pytest.mark.parametrize("story", ["", KILLED])
def test_a_replacement_is_kept_unless_task_events_show_the_original_finished(story):
    site = drained(spare=True)

    site.report(site.old, **ending(story))

    assert site.live() == [site.new]


def test_a_new_version_runs_although_the_old_one_has_finished_meanwhile():
    site = Site().run(kind=JobType.BATCH)
    site.register(with_command(site.wanted)).lead()

    site.report(site.old, **ending(FINISHED))

    assert site.live() == [site.new]


def test_a_service_that_exits_with_0_as_it_is_moved_is_replaced():
    site = Site().run().drain(1).lead()

    site.report(site.old, **ending(FINISHED))

    assert (site.old.client_status, site.live()) == ("complete", [site.new])


def test_batch_work_is_complete_if_its_leader_task_finished_before_the_kill():
    (app,) = group().tasks
    tasks = (replace(app, leader=True), replace(app, name="logs"))
    site = Site().run(spare=False, kind=JobType.BATCH, tasks=tasks).drain(1, -1).lead()
    report = ending(FINISHED)
    report["task_states"]["logs"] = ending(KILLED)["task_states"]["app"]

    site.report(site.old, **report)

    assert site.old.client_status == "complete"


def test_a_new_version_runs_after_a_finished_original_stopped_its_replacement():
    site = drained(spare=True)
    site.report(site.old, **ending(FINISHED)).rest()

    site.register(with_command(site.wanted)).lead()

    assert [one.job_version for one in site.live()] == [1]


def batch_of(count):
    return job(group(count=count), kind=JobType.BATCH)


def with_the_first_of_three_apart():
    """Number 0 runs on node 1, and the other two on node 2, which is closed."""
    site = Site().add(roomy(1)).register(batch_of(1)).rest()
    site.set_eligibility(1, "ineligible").add(roomy(2)).register(batch_of(3)).rest()
    return site.set_eligibility(2, "ineligible")


@pytest.mark.parametrize(
    "cut_short",
    [
        lambda site: site.drain(1, -1).lead().report(site.old, **ending(KILLED)),
        lambda site: site.drain(1, -1).lead(),
        lambda site: site.set_status(1, "down").lead(),
        lambda site: site.set_status(1, "down"),
    ],
    ids=["killed", "stopping", "lost", "not yet lost"],
)
def test_a_scale_down_reruns_unfinished_work_and_stops_the_surplus_index(cut_short):
    site = cut_short(with_the_first_of_three_apart())

    site.register(batch_of(2)).add(roomy(3)).lead()

    assert sorted(one.index for one in site.live()) == [0, 1]


def test_a_scale_down_stops_no_work_to_repeat_finished_work():
    site = with_the_first_of_three_apart()
    site.drain(1, -1).lead().report(site.old, **ending(FINISHED))

    site.register(batch_of(2)).add(roomy(3)).lead()

    assert sorted(one.index for one in site.live()) == [1, 2]


def test_a_scale_down_leaves_a_finished_index_beyond_the_count_alone():
    site = with_the_first_of_three_apart()
    (last,) = (one for one in site.live() if one.index == 2)
    site.report(last, **ending(FINISHED))

    site.register(batch_of(2)).lead()

    assert sorted(one.index for one in site.live()) == [0, 1]
    assert not any(one.is_server_terminal for one in site.all())
