"""Tests drains that start the replacement first, and what may happen before the old
allocation stops.
"""

import pytest
from hypothesis import given, strategies as st
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.model.allocation import DesiredTransition, StopReason
from nodestate.model.command import (
    MarkAllocations,
    PromoteDeployment,
    ReleaseHold,
    SetHold,
)
from nodestate.model.job import DeviceRequest, EphemeralDisk, VolumeRequest
from nodestate.model.node import DrainStrategy
from nodestate.model.start_first import META_KEY, starts_first, why_stateful
from nodestate.model.versions import LATEST_VERSION
from nodestate.planning.scheduling import Scheduling
from tests.build import SECOND_NS, new_state
from tests.planning.clusters import JOB, roomy
from tests.planning.flaky import Flaky
from tests.planning.rolling import home, service, with_group

GROUP = service().task_groups[0]
TASK = GROUP.tasks[0]
STICKY = {"ephemeral_disk": EphemeralDisk(sticky=True)}


def web(command="old", count=1, wish=UNSET, at_once=1, update=None, **fields):
    migrate = replace(GROUP.migrate, start_first=wish, max_parallel=at_once)
    return with_group(
        service(command, count, **update or {}), migrate=migrate, **fields
    )


def configured(**config):
    return {"tasks": (replace(TASK, config=config),)}


class Moving(Flaky):
    """All instances began on node 0."""

    def __init__(self, wanted=None, others=3, version=LATEST_VERSION):
        super().__init__(new_state(version=version))
        self.add(roomy(0, 10_000)).register(wanted or web()).rest()
        self.old_id = self.live()[0].id
        for number in range(others):
            self.add(roomy(number + 1, 10_000))

    @property
    def old(self):
        return self.state.allocations[self.old_id]

    @property
    def copy(self):
        return self.state.allocations[self.old.next_allocation]

    def begin(self):
        return self.drain(0, start_first=True).lead()

    def healthy_count(self):
        """An allocation and its copy are one instance."""
        up = (x for x in self.instances() if not self.state.nodes[x.node_key].is_silent)
        return len({one.name for one in up if one.is_healthy})


@pytest.mark.parametrize(
    ("fields", "unasked", "asked"),
    [
        ({}, False, True),
        ({"wish": True, **STICKY}, True, True),
        ({"wish": False}, False, False),
        ({"meta": {META_KEY: "true"}}, True, True),
        ({"meta": {META_KEY: "false"}, "wish": True}, False, False),
        ({"meta": {META_KEY: "never"}}, False, False),
        (STICKY, False, False),
        ({"ephemeral_disk": EphemeralDisk(migrate=True)}, False, False),
        ({"volumes": {"a": VolumeRequest()}}, False, False),
        ({"volumes": {"a": VolumeRequest(read_only=True)}}, False, True),
        (configured(volumes=["/srv/db:/db"]), False, False),
        (configured(volumes=["local/${meta.path}:/db"]), False, False),
        (configured(volumes=["data:/db:rw"]), False, False),
        (configured(volumes=["local/../../..:/db"]), False, False),
        (configured(volumes=["/a:/a:z,ro", "./local/a.conf:/a.conf"]), False, True),
        (configured(mount={"source": "local", "target": "/db"}), False, False),
        (configured(mounts=[{"readonly": True}, {"type": "tmpfs"}]), False, True),
        (configured(mounts=[[1]]), False, False),
        (configured(devices=[{"host_path": "/dev/a"}]), False, False),
    ],
)
def test_a_drain_starts_first_if_the_group_asks_or_for_stateless_work_on_request(
    fields, unasked, asked
):
    job = web(**fields)

    assert starts_first(job, job, "web", is_asked=False) is unasked
    assert starts_first(job, job, "web", is_asked=True) is asked


@pytest.mark.parametrize(
    ("fields", "kept"),
    [
        ({"volumes": {"a": VolumeRequest()}}, "a writable volume"),
        (configured(devices=[{"host_path": "/dev/a"}]), "a device"),
    ],
)
def test_a_stateful_group_is_explained_by_its_volume_or_device(fields, kept):
    assert why_stateful(*web(**fields).task_groups) == kept


def test_either_job_version_can_forbid_starting_first():
    resources = replace(TASK.resources, devices=(DeviceRequest(name="gpu"),))
    for other in web(wish=False), web(tasks=(replace(TASK, resources=resources),)):
        assert not starts_first(web(), other, "web", is_asked=True)
        assert not starts_first(other, web(), "web", is_asked=True)


def stopped(cluster, allocation, description):
    """Return the allocation as the last entry would stop it."""
    return replace(
        allocation,
        desired_status="stop",
        desired_description=description,
        modify_index=cluster.index,
        alloc_modify_index=cluster.index,
        modify_time=cluster.now_ns,
    )


def test_a_start_first_replacement_that_completes_is_itself_replaced():
    cluster = Moving().begin()
    ended = cluster.copy

    cluster.report(ended, client_status="complete").lead()

    assert {one.id for one in cluster.live()} == {cluster.old_id, cluster.copy.id}
    assert cluster.copy.previous_allocation == ended.id


def test_cancelling_a_drain_stops_the_replacement_unless_it_is_already_healthy():
    waiting, relieved = Moving().begin(), Moving().begin()
    old, copy, left = waiting.old, waiting.copy, relieved.judge(relieved.copy).old

    for cluster in waiting, relieved:
        cluster.now_ns += 1
        cluster.stop_drain(0)

    assert waiting.state.allocations[copy.id] == stopped(
        waiting, copy, StopReason.DRAIN_CANCELLED
    )
    assert waiting.old == replace(
        old,
        desired_transition=DesiredTransition(),
        next_allocation="",
        modify_index=waiting.index,
    )
    assert relieved.old == stopped(relieved, left, "alloc is being migrated")


@pytest.mark.parametrize(("wish", "asked"), [(True, UNSET), (UNSET, True)])
def test_the_old_allocation_stops_only_when_its_replacement_is_healthy(wish, asked):
    cluster = Moving(web(wish=wish)).drain(0, start_first=asked).lead()
    copy = cluster.copy
    cluster.report(copy, client_status="running").lead()
    assert (copy.name, copy.previous_allocation) == (cluster.old.name, cluster.old_id)
    assert cluster.state.job_summaries[JOB].summary["web"].running == 2

    assert not cluster.old.is_terminal
    before = cluster.judge(copy).old
    cluster.now_ns += 1
    cluster.move()

    assert cluster.old == stopped(cluster, before, "alloc is being migrated")
    assert cluster.lead().live() == [cluster.copy]
    assert not cluster.rest().state.draining_keys


@pytest.mark.parametrize(
    "drained",
    [
        lambda: Moving().drain(0),
        lambda: Moving(web(**STICKY)).begin(),
        lambda: Moving().drain(0, -1, start_first=True),
        lambda: Moving(web(meta={META_KEY: "true"}), version=6).drain(0),
    ],
)
def test_a_plain_forced_or_stateful_drain_stops_the_old_allocation_first(drained):
    assert drained().lead().old.is_terminal


@pytest.mark.parametrize("update", [{}, {"max_parallel": 0}])
def test_max_parallel_bounds_the_replacements_until_the_old_allocations_have_ended(
    update,
):
    cluster = Moving(web(count=5, at_once=2, update=update)).begin()

    for count in 2, 2, 1:
        assert len(cluster.unjudged()) == count
        cluster.judge(*cluster.unjudged()).lead()
        assert (len(cluster.live()), cluster.healthy_count()) == (5, 5)
        cluster.obey().lead()


def test_an_unhealthy_allocation_is_stopped_first():
    cluster = Moving().register(web("new")).lead()
    (sick,) = cluster.unjudged()

    cluster.judge(sick, is_healthy=False).drain(home(sick), start_first=True).move()

    marked = cluster.state.allocations[sick.id]
    assert (marked.is_migrating, marked.is_outgoing) == (True, False)


def test_without_room_the_old_allocation_runs_until_there_is_some():
    cluster = Moving(others=0).begin()
    assert cluster.live() == [cluster.old]

    cluster.add(roomy(1)).rest()

    assert cluster.live() == [cluster.copy]


@pytest.mark.parametrize("others", [0, 1])
def test_the_deadline_stops_the_old_allocation_and_keeps_the_replacement(others):
    cluster = Moving(others=others).begin()
    cluster.judge(*cluster.unjudged(), is_healthy=False).wait(3599)
    assert not cluster.old.is_terminal

    cluster.wait(1)

    assert (len(cluster.live()), len(cluster.state.allocations)) == (others, others + 1)
    assert not cluster.state.draining_keys


@pytest.mark.sweep
@pytest.mark.parametrize(
    "lose",
    [
        lambda cluster: cluster.fail(cluster.copy),
        lambda cluster: cluster.report(cluster.copy, client_status="complete"),
        lambda cluster: cluster.miss(home(cluster.copy)),
        lambda cluster: cluster.drain(home(cluster.copy), -1),
        lambda cluster: cluster.do(MarkAllocations, ids=(cluster.copy.id,)),
        lambda cluster: cluster.register(web(f"new{cluster.index}")),
    ],
)
@pytest.mark.parametrize("disconnect_ns", [None, 3600 * SECOND_NS])
def test_the_old_allocation_keeps_running_however_its_replacement_is_lost(
    lose, disconnect_ns
):
    cluster = Moving(web(max_client_disconnect=disconnect_ns)).begin()

    for _ in range(2):
        lost_id = cluster.copy.id
        lose(cluster).lead().wait(120)
        cluster.collect()
        assert {one.id for one in cluster.live()} == {cluster.old_id, cluster.copy.id}
        assert cluster.copy.id != lost_id

    assert cluster.rest().live() == [cluster.copy]
    assert cluster.deployment.status == "successful"


@pytest.mark.sweep
@pytest.mark.parametrize(
    "end",
    [
        lambda cluster: cluster.fail(cluster.old),
        lambda cluster: cluster.miss(0),
        lambda cluster: cluster.miss(0).stop_drain(0),
        lambda cluster: cluster.purge(0).add(roomy(0)),
        lambda cluster: cluster.do(MarkAllocations, ids=(cluster.old_id,)),
        lambda cluster: cluster.register(web(wish=False)),
        lambda cluster: cluster.judge(cluster.copy).stop_drain(0),
    ],
)
def test_the_replacement_takes_over_when_the_old_allocation_cannot_stay(end):
    cluster = Moving().begin()

    end(cluster).lead().wait(120)

    assert (cluster.live(), len(cluster.state.allocations)) == ([cluster.copy], 2)


@pytest.mark.sweep
@pytest.mark.parametrize(
    "cancel",
    [
        lambda cluster: cluster.stop_drain(0),
        lambda cluster: cluster.do(SetHold, key=cluster.key(0), owner="me"),
        lambda cluster: cluster.do(ReleaseHold, key=cluster.key(0), owner="me"),
    ],
)
@pytest.mark.parametrize("copy", ["starting", "failed", "planned", "without room"])
def test_a_cancelled_drain_leaves_only_the_old_allocation_running(cancel, copy):
    cluster = Moving(others=int(copy != "without room"))
    drain = DrainStrategy(start_first=True)
    cluster.do(SetHold, key=cluster.key(0), owner="me", drain=drain).move()
    plans = [cluster.plan(Scheduling(one), one) for one in cluster.pending()]
    if copy != "planned":
        cluster.lead()
    if copy == "failed":
        cluster.fail(cluster.copy).lead()

    cancel(cluster)
    cluster.apply(plans[0]) if copy == "planned" else cluster.wait(120)

    assert (cluster.live(), cluster.serving()) == ([cluster.old], 1)
    assert not cluster.evaluations("blocked")
    assert cluster.add(roomy(5)).begin().rest().live() == [cluster.copy]


def test_another_hold_on_a_draining_node_keeps_original_and_replacement_running():
    cluster = Moving().begin()

    cluster.do(SetHold, key=cluster.key(0), owner="me")

    assert cluster.old.is_outgoing
    assert not cluster.copy.is_terminal


@pytest.mark.parametrize("count", [0, 1, 3])
def test_scaling_counts_an_original_and_its_replacement_as_one_instance(count):
    cluster = Moving(web(count=2, at_once=2)).begin()

    cluster.register(web(count=count, at_once=2)).lead()

    assert (cluster.healthy_count(), len(cluster.unjudged())) == (min(count, 2), count)
    assert len(cluster.rest().live()) == count


@pytest.mark.sweep
@pytest.mark.parametrize("other", ["running", "failed", "complete"])
@pytest.mark.parametrize("copy", ["failed", "complete"])
@pytest.mark.parametrize("seconds", [0, 120])
@pytest.mark.parametrize("number", [0, 1])
def test_scaling_down_counts_an_original_in_place_of_its_ended_replacement(
    other, copy, seconds, number
):
    cluster = Moving(web(count=2, at_once=2)).begin()
    copies = sorted(cluster.unjudged(), key=lambda one: one.index != number)
    cluster.judge(copies[1]).lead()
    cluster.report(copies[0], client_status=copy).report(copies[1], client_status=other)

    cluster.register(web(update={"max_parallel": 0})).wait(seconds)

    assert cluster.healthy_count() == 1
    cluster.rest().wait(120)
    assert (len(cluster.rest().live()), len(cluster.state.draining_keys)) == (1, 0)


def test_a_promoted_canary_keeps_serving_if_it_is_drained_before_the_promotion_is_planned():
    cluster = Moving(web(wish=False), others=0)
    wanted = web("new", at_once=2, update={"canary": 1})
    (canary,) = cluster.register(wanted).rest().canaries()
    cluster.add(roomy(1)).ask(PromoteDeployment, is_all=True)
    marks = (cluster.old_id, canary.id)
    cluster.drain(0, start_first=True).do(
        MarkAllocations, ids=marks, is_drain=True, is_paced=True
    )
    assert cluster.state.allocations[canary.id].is_outgoing

    cluster.settle()

    assert cluster.old.is_server_terminal
    assert cluster.healthy_count() == 1


def test_a_promoted_canary_replaces_both_original_and_replacement():
    cluster = Moving().begin()
    cluster.register(web("new", count=2, update={"canary": 1})).lead()

    cluster.judge(*cluster.canaries()).ask(PromoteDeployment, is_all=True)

    assert [one.index for one in cluster.lead().instances()] == [0, 1]


def test_a_stale_plan_starts_no_replacement_first_if_the_job_has_forbidden_that_since():
    cluster = Moving().drain(0, start_first=True)
    cluster.move()
    plans = [cluster.plan(Scheduling(one), one) for one in cluster.pending()]

    cluster.register(web(wish=False)).apply(plans[0])

    assert cluster.live() == [cluster.old]


def test_a_stale_plan_does_not_stop_a_replacement_that_has_taken_over_meanwhile():
    cluster = Moving().begin()
    number = home(cluster.copy)
    (evaluation,) = cluster.miss(number).pending()
    stale = cluster.plan(Scheduling(evaluation), evaluation)
    cluster.back(number).judge(cluster.copy).move()

    cluster.apply(stale)

    assert cluster.live() == [cluster.copy]


def test_stopping_the_job_stops_both_original_and_replacement():
    assert Moving().begin().deregister().lead().live() == []


def test_while_canaries_wait_each_replacement_has_the_old_version():
    cluster = Moving().set_eligibility(0, "ineligible")
    cluster.register(web("new", update={"canary": 1})).rest().begin()
    cluster.miss(home(cluster.copy)).lead()

    assert (cluster.copy.job_version, cluster.copy.is_terminal) == (0, False)
    assert cluster.rest().instances() == [cluster.copy]


class Watched(Moving):
    """Checks each entry of the drainer, and of the scheduler unless the job has changed."""

    is_edited = False

    def apply(self, command):
        before = self.healthy_count()
        outcome = super().apply(command)
        kind = type(command).__name__
        if kind == "MarkAllocations" or (kind == "ApplyPlan" and not self.is_edited):
            count = self.job.task_groups[0].count
            assert self.healthy_count() >= min(before, count)
        return outcome

    def step(self, what, number):
        live = self.live()
        one = [live[number % len(live)]] if live else []
        is_up = one and not self.state.nodes[one[0].node_key].is_silent
        match what:
            case "drain":
                self.drain(number, 0, start_first=True)
            case "cancel":
                self.stop_drain(number, mark_eligible=True)
            case "judge" | "fail" if is_up:
                getattr(self, what)(*one)
            case "miss" | "back":
                getattr(self, what)(number)
            case "scale" | "update":
                self.is_edited = True
                canary = {"canary": int(what == "update" and number % 2)}
                command = f"v{number}" if what == "update" else "old"
                self.register(web(command, number, at_once=2, update=canary))
            case "promote" if self.canaries():
                self.ask(PromoteDeployment, is_all=True)
            case "wait":
                self.wait(60)
            case "lead" | "move" | "obey" | "collect":
                getattr(self, what)()

    def finish(self):
        self.add(roomy(9, 10_000))
        if self.is_edited:  # its deployment may have failed
            self.register(web("last", 3))
        self.rest().wait(3600)
        assert self.rest().serving() == len(self.live()) == 3
        assert not self.state.draining_keys


KINDS = (
    "drain cancel judge fail miss back scale update promote wait lead move obey collect"
)


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.sampled_from(KINDS.split()), st.integers(0, 3)), min_size=8)
)
def test_a_drain_loses_no_instance_and_leaves_no_duplicate_under_random_events(steps):
    cluster = Watched(web(count=3, at_once=2)).drain(0, 0, start_first=True).lead()

    for step in steps:
        cluster.step(*step)
    cluster.finish()
