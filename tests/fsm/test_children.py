"""Tests how the state machine handles periodic and parameterized jobs, and their child jobs."""

import pytest
from msgspec.structs import astuple, replace

from nodestate.fsm.machine import check
from nodestate.model.batch import Parameterized, Periodic
from nodestate.model.command import EvaluateJob, RevertJob, ScaleJob
from nodestate.model.job import JobKey, JobStatus, JobType, job_text
from nodestate.model.node import NodeStatus
from nodestate.model.outcome import NOT_YET
from nodestate.model.versions import KEPT_PARENTS_VERSION, LATEST_VERSION
from nodestate.planning.garbage import plan_garbage
from tests.build import new_state
from tests.fsm.pooling import dispatch, force_launch, launch, raise_version
from tests.fsm.saving import restoring
from tests.fsm.work import register_job
from tests.planning.clusters import JOB, Cluster, roomy
from tests.planning.works import NOW_NS, SECOND_NS, group, job
from tests.steps import finish

PLAIN = job(group(count=1, migrate=None), kind=JobType.BATCH)
TIMETABLE = Periodic(specs=("* * * * *",))
CLOCK = replace(PLAIN, periodic=TIMETABLE)
ALONE = replace(PLAIN, periodic=replace(TIMETABLE, prohibit_overlap=True))
PRINT = replace(PLAIN, parameterized_job=Parameterized(meta_optional=("page",)))
NOW_S = NOW_NS // SECOND_NS
HOUR_NS = 3600 * SECOND_NS


class Family(Cluster):
    def begin(self, parent):
        return self.add(roomy(1)).register(parent)

    @property
    def cursor(self):
        return self.state.launch_cursors.get(job_text(JOB))

    def launch(self, at_s):
        self.accept(launch(self.cursor, at_s))
        return self

    def children(self):
        return [
            id_.removeprefix("job/") for _, id_ in self.state.job_keys if "/" in id_
        ]

    def counts(self):
        return astuple(self.state.job_summaries[JOB].children)

    def complete(self):
        return self.report(*self.state.allocations.values(), client_status="complete")


@pytest.mark.parametrize("parent", [CLOCK, PRINT])
def test_a_parent_is_never_evaluated(parent):
    family = Family().begin(parent).register(parent)
    family.do(ScaleJob, key=JOB, group="web", count=3).do(RevertJob, key=JOB, version=0)
    refused = family.apply(EvaluateJob(at_ns=1, key=JOB, seed=b""))
    assert family.state.jobs[JOB].status is JobStatus.RUNNING
    assert family.state.jobs[JOB].version == 2

    family.deregister()

    assert refused.reason.startswith("can't evaluate p")
    assert family.state.jobs[JOB].status is JobStatus.DEAD
    assert family.deregister(is_purge=True).evaluations() == []


def test_a_dispatched_child_copies_its_parent_with_the_sent_payload_meta_and_priority():
    parent = replace(PRINT, meta={"page": "1", "tray": "a"})
    family = Family().register(parent)
    sent = {"payload": b"hi", "meta": {"page": "2"}, "priority": 9}

    told = family.accept(dispatch(parent, idempotency_token="t", **sent))
    again = family.accept(dispatch(parent, "2", idempotency_token="t"))

    id_, index = "job/dispatch-1", told.index
    assert family.state.jobs["default", id_] == replace(
        parent,
        id=id_,
        name=id_,
        parent_id="job",
        dispatched=True,
        priority=9,
        payload="aGk=",
        meta={"page": "2", "tray": "a"},
        dispatch_idempotency_token="t",
        submit_time=dispatch().at_ns,
        create_index=index,
        modify_index=index,
        job_modify_index=index,
    )
    for one in told, again:
        assert (one.written_ids, one.job_modify_index) == ((id_,), index)
    (made,) = family.evaluations()
    assert (made.triggered_by, made.job_modify_index) == ("job-register", index)


def test_a_child_that_is_dispatched_without_a_payload_has_none():
    family = Family().register(PRINT)

    family.accept(dispatch(PRINT))

    assert family.state.jobs["default", "job/dispatch-1"].payload is None


def test_a_skipped_launch_does_not_block_the_other_launches_of_its_entry():
    family = Family().register(CLOCK)
    due = launch(family.cursor, NOW_S + 60)
    gone = launch(replace(family.cursor, job_id="gone"), NOW_S + 60)

    family.accept(replace(due, launches=gone.launches + due.launches))

    assert family.children() == [f"periodic-{NOW_S + 60}"]
    assert (family.cursor.after_s, family.cursor.create_index) == (
        NOW_S + 60,
        family.index,
    )
    assert [one.triggered_by for one in family.evaluations()] == ["periodic-job"]


def test_a_purged_jobs_evaluation_places_nothing_for_a_new_parent_with_its_id():
    family = Family().begin(PLAIN).settle().deregister(is_purge=True)

    assert family.register(CLOCK).settle().live() == []


@pytest.mark.parametrize("parent", [CLOCK, PRINT])
def test_a_cluster_with_older_servers_refuses_a_parent(parent):
    cluster = Cluster(new_state(version=4))

    assert check(cluster.state, register_job(parent)).reason == NOT_YET


@pytest.mark.parametrize(
    ("before", "after", "text"),
    [
        (PRINT, PLAIN, "cannot update parameterized job to being non-parameterized"),
        (PLAIN, PRINT, "cannot update non-parameterized job to being parameterized"),
    ],
)
def test_a_job_cannot_switch_between_parameterized_and_plain(before, after, text):
    assert Family().begin(before).apply(register_job(after)).reason == text


def test_a_repeated_launch_makes_no_child_even_if_the_first_child_is_purged():
    family = Family().begin(CLOCK)
    first = launch(family.cursor, 60)
    family.accept(first)
    family.deregister(JobKey(("default", "job/periodic-60")), is_purge=True)

    again = family.accept(first), family.accept(launch(first.launches[0].seen, 61))

    assert ([one.index for one in again], family.children()) == ([0, 0], [])


@pytest.mark.parametrize(
    ("changed", "children"),
    [
        (replace(CLOCK, priority=60), ["periodic-60"]),
        (replace(CLOCK, periodic=Periodic(specs=("@daily",))), []),
        (replace(CLOCK, periodic=replace(TIMETABLE, enabled=False)), []),
        (replace(CLOCK, stop=True), []),
    ],
)
def test_only_a_new_timetable_drops_a_launch_that_is_under_way(changed, children):
    family = Family().begin(CLOCK)
    late = launch(family.cursor, 60)

    family.register(changed).accept(late)

    assert family.children() == children


def test_a_restarted_periodic_job_skips_the_launches_it_missed():
    family = Family().begin(CLOCK).deregister()
    assert family.cursor is None
    family.now_ns += HOUR_NS

    assert family.register(CLOCK).cursor.after_s == NOW_S + 3600


def test_a_launch_that_would_overlap_is_left_out_for_good():
    family = Family().begin(ALONE).launch(60).launch(120).settle().launch(180)
    assert (family.children(), family.cursor.after_s) == (["periodic-60"], 180)

    assert len(family.complete().launch(240).children()) == 2


@pytest.mark.parametrize("is_purge", [False, True])
def test_a_child_that_is_stopping_holds_launches_back_until_it_has_ended(is_purge):
    family = Family().begin(ALONE).launch(60).settle().obey()
    family.deregister(JobKey((JOB[0], "job/periodic-60")), is_purge=is_purge).settle()

    assert "periodic-120" not in family.launch(120).children()
    assert "periodic-180" in family.complete().launch(180).children()


def test_a_stopped_child_on_a_node_that_is_down_holds_no_launch_back():
    family = Family().begin(ALONE).launch(60).settle().obey()
    family.deregister(JobKey((JOB[0], "job/periodic-60"))).settle()

    family.set_status(1, NodeStatus.DOWN).settle().launch(120)

    assert "periodic-120" in family.children()


def test_a_job_that_is_only_named_like_a_child_holds_no_launch_back():
    family = (
        Family().begin(ALONE).register(replace(PLAIN, id="job/periodic-1")).settle()
    )

    assert "periodic-60" in family.obey().launch(60).children()


def test_older_servers_launch_beside_a_child_that_is_stopping():
    family = Family(new_state(version=5))
    family.add(roomy(1)).register(ALONE).launch(60).settle().obey()
    family.deregister(JobKey((JOB[0], "job/periodic-60"))).settle()

    assert "periodic-120" in family.launch(120).children()


def test_a_child_of_a_purged_parent_holds_launches_back_but_is_not_counted():
    family = Family().begin(ALONE).launch(60).settle().deregister(is_purge=True)

    family.register(ALONE).launch(120).complete()

    assert (family.children(), family.counts()) == (["periodic-60"], (0, 0, 0))


def test_two_forced_launches_in_a_second_both_run_and_replace_the_next_seconds_launch():
    family = Family().begin(ALONE)
    for seed in b"1", b"2":
        family.accept(replace(force_launch(ALONE, seed), at_ns=59 * SECOND_NS))
    assert family.children() == ["periodic-59", "periodic-60"]

    family.settle().complete().launch(60)

    assert (family.pending(), family.counts()) == ([], (0, 0, 2))


def test_a_parents_child_counts_include_removed_children():
    family = Family().begin(CLOCK).launch(60).launch(120)
    assert family.counts() == (2, 0, 0)
    assert family.settle().counts() == (0, 2, 0)

    family.deregister(JobKey(("default", "job/periodic-60")), is_purge=True).settle()
    assert family.counts() == (0, 1, 1)
    assert family.complete().counts() == (0, 0, 2)

    family.accept(finish(plan_garbage(family.state, NOW_NS + 24 * HOUR_NS)))

    assert (family.state.job_keys, family.counts()) == ([JOB], (0, 0, 2))


@pytest.mark.parametrize(
    ("version", "parent_id"),
    [(KEPT_PARENTS_VERSION, "job"), (KEPT_PARENTS_VERSION - 1, "")],
)
@pytest.mark.parametrize("changes", [{}, {"priority": 70}], ids=["same", "changed"])
def test_a_child_that_is_registered_again_keeps_its_parent(changes, version, parent_id):
    family = Family(new_state(version=version)).begin(ALONE).launch(60).settle()
    key = JobKey(("default", "job/periodic-60"))

    family.register(replace(family.state.jobs[key], parent_id="", **changes))

    assert family.state.jobs[key].parent_id == parent_id
    assert family.state.jobs[key].version == int(bool(changes) or not parent_id)
    family.settle().obey().settle()
    assert len(family.launch(120).children()) == (1 if parent_id else 2)


def test_a_dispatched_child_cannot_be_registered_again_and_so_keeps_its_parent():
    family = Family().begin(PRINT)
    (id_,) = family.accept(dispatch(PRINT)).written_ids
    child = family.state.jobs["default", id_]

    sent = replace(child, parent_id="", dispatched=False)

    assert "'Dispatched' is read-only" in family.apply(register_job(sent)).reason
    assert family.state.jobs["default", id_] == child


def test_a_job_that_only_names_a_parent_loses_it_when_it_is_registered_again():
    family = Family().begin(ALONE).register(replace(PLAIN, id="x", parent_id="job"))

    family.register(replace(PLAIN, id="x"))

    assert family.state.jobs["default", "x"].parent_id == ""


def test_a_job_that_only_names_a_parent_is_not_its_child():
    family = Family().begin(ALONE).register(replace(PLAIN, id="x", parent_id="job"))

    assert family.launch(60).counts() == (1, 0, 0)


def test_a_stopped_parent_is_kept_as_long_as_any_job_that_has_ended():
    family = Family().begin(CLOCK)
    family.now_ns += 100 * HOUR_NS
    family.deregister()

    assert finish(plan_garbage(family.state, family.now_ns + HOUR_NS)) is None
    assert finish(plan_garbage(family.state, family.now_ns + 5 * HOUR_NS)).jobs


def test_an_idempotency_token_returns_the_same_child_until_the_child_is_purged():
    family = Family().begin(PRINT)

    def child_of(name, token):
        (id_,) = family.accept(
            dispatch(PRINT, name, idempotency_token=token)
        ).written_ids
        return id_[-1]

    assert [*map(child_of, "12345", ("a", "a", "b", "", ""), strict=True)] == [*"11345"]
    family.deregister(JobKey(("default", "job/dispatch-1")), is_purge=True)
    assert child_of("6", "a") == "6"


def test_a_dispatched_child_is_neither_dispatched_nor_registered_again():
    family = Family().begin(PRINT)
    family.accept(dispatch(PRINT))
    child = family.state.jobs["default", "job/dispatch-1"]

    assert "not a parameterized job" in family.apply(dispatch(child)).reason
    again = register_job(replace(child, dispatched=False))
    assert family.apply(again).reason == "field 'Dispatched' is read-only"


def test_a_periodic_parameterized_job_dispatches_periodic_children():
    family = Family().begin(replace(PRINT, periodic=TIMETABLE))
    family.accept(dispatch(PRINT, payload=b"x", meta={"page": "7"}))
    assert (family.cursor, family.evaluations()) == (None, [])

    family.accept(launch(*family.state.launch_cursors.values(), 60))

    (placed,) = family.settle().state.allocations.values()
    run = family.state.job_of(placed)
    assert (run.id, run.payload) == ("job/dispatch-1/periodic-60", "eA==")
    assert (run.meta, family.counts()) == ({"page": "7"}, (0, 1, 0))


def restored_into_younger(family, version=LATEST_VERSION):
    younger = Family(new_state(version=version))
    for command in restoring(family.state):
        younger.accept(command)
    return younger


def test_a_restored_parent_counts_the_children_that_it_gets_in_a_younger_cluster():
    family = restored_into_younger(Family(index=5000).begin(CLOCK).launch(60))

    assert family.launch(120).settle().counts() == (0, 2, 0)
    assert family.complete().counts() == (0, 0, 2)


def test_a_new_parent_counts_no_restored_child_of_its_predecessor():
    family = restored_into_younger(Family(index=5000).begin(CLOCK).launch(60).settle())

    family.deregister(is_purge=True).register(CLOCK)

    assert family.complete().counts() == (0, 0, 0)


def test_counts_stay_true_where_a_restore_makes_parent_and_child_equally_old():
    saved = Family(index=5000).begin(CLOCK).launch(60).settle()
    saved.deregister(is_purge=True).register(CLOCK).launch(120).settle()
    family = restored_into_younger(saved)
    first = JobKey(("default", "job/periodic-60"))

    family.report(*family.state.allocations_of(first), client_status="complete")

    assert family.counts()[:2] == (0, 1)


def test_the_upgrade_corrects_child_counts_that_a_restore_left_wrong():
    saved = Family(new_state(version=5), index=5000)
    family = restored_into_younger(saved.add(roomy(1)).register(CLOCK), version=5)
    family.launch(60).settle().complete().launch(120).settle()
    assert family.counts() == (2, 0, 0)

    family.accept(raise_version())

    assert family.counts() == (0, 1, 1)


def test_a_restore_counts_no_child_of_a_purged_parent():
    family = Family().begin(CLOCK).launch(60).settle()
    family.deregister(is_purge=True).register(CLOCK)

    for command in restoring(family.state):
        family.accept(command)

    assert family.counts() == (0, 0, 0)
