"""Tests which allocations a drain moves, what it waits for, and when it is complete."""

from functools import partial

import pytest
from hypothesis import given, strategies as st
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.allocation import (
    Allocation,
    AllocMetric,
    DeploymentStatus,
    DesiredTransition,
    RescheduleEvent,
    RescheduleTracker,
)
from nodestate.model.command import (
    SERVER,
    CompletedDrain,
    CompleteDrains,
    MarkAllocations,
)
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import (
    DEFAULT_UPDATE,
    JobKey,
    JobType,
    MigrateStrategy,
    ReschedulePolicy,
)
from nodestate.model.node import DrainStrategy
from nodestate.model.text import Timestamp
from nodestate.model.versions import HEALTHY_DRAINS_VERSION, LATEST_VERSION
from nodestate.planning.drain_progress import (
    DrainingGroup,
    DrainProgress,
    Waits,
    view_drain,
)
from nodestate.planning.drains import (
    DRAINS_PER_COMMAND_MAX,
    MARKS_PER_COMMAND_MAX,
    DrainPlan,
    WaitingDrains,
    drain_commands,
    plan_drains,
)
from nodestate.planning.guard import Guard, of_job, of_node
from nodestate.planning.moves import Lack, Missing
from tests.build import new_state
from tests.fsm.versions import around
from tests.planning.works import (
    MARK,
    NOW_NS,
    SECOND_NS,
    draining,
    group,
    job,
    key_of,
    node,
)
from tests.steps import finish

SERVICE, BATCH, SYSTEM = JobType.SERVICE, JobType.BATCH, JobType.SYSTEM
HEALTHY = DeploymentStatus(healthy=True)
HOUR_NS = 3600 * SECOND_NS
LATER = Timestamp(NOW_NS + HOUR_NS)


class World:
    """Node 1 drains for an hour, unless said otherwise; there is one job of each kind."""

    def __init__(self, max_parallel=1, count=10, version=LATEST_VERSION, **strategy):
        self.state = new_state(version=version)
        self._allocation_count = 0
        migrate = MigrateStrategy(max_parallel=max_parallel)
        self.add_job(SERVICE, group(count=count, migrate=migrate))
        self.add_job(BATCH, group(count=count, migrate=None))
        self.add_job(SYSTEM, group(count=1, migrate=None))
        self.put(
            1, draining(1, **(strategy or {"deadline": 1, "force_deadline": LATER}))
        )
        self.put(2, node(2))
        self.put(3, node(3))

    def add_job(self, kind, *groups):
        self.state.put(State.jobs, job(*groups, kind=kind, id=str(kind)))
        return self

    def change(self, id_, **fields):
        self.state.put(
            State.allocations, replace(self.state.allocations[id_], **fields)
        )

    def put(self, number, one):
        self.state.put_at(State.nodes, key_of(number), one)

    def add(self, count, number=1, kind=SERVICE, **fields):
        """Add allocations to a node; they run and are healthy unless said otherwise."""
        for _ in range(count):
            made = {
                "id": f"a{self._allocation_count:03}",
                "job_id": str(kind),
                "job_type": kind,
                "node_key": key_of(number),
                "task_group": "web",
                "client_status": "running",
                "deployment_status": HEALTHY if kind is SERVICE else None,
                "create_index": self._allocation_count,
                "job_create_index": 100,
            }
            self.state.put(State.allocations, Allocation(**(made | fields)))
            self._allocation_count += 1
        return self

    def plan(self, now_ns=NOW_NS, **given):
        return finish(plan_drains(self.state, now_ns, **given))

    @property
    def paced(self):
        return len(self.plan().paced_ids)

    def ended(self, now_ns=NOW_NS):
        return [
            (one.key, one.deadline_reached) for one in self.plan(now_ns).completions
        ]

    def group(self, kind=SERVICE, **asked):
        strategy = DrainStrategy(**asked) if asked else None
        found = view_drain(self.state, key_of(1), NOW_NS, strategy)
        assert found is not None
        (one,) = [each for each in found.groups if each.job_type is kind]
        return one


DONE = {"client_status": "complete", "desired_status": "stop"}
STOPPING = {"desired_status": "stop"}
MARKED = {"desired_transition": MARK}
UNKNOWN = {"deployment_status": None}
UNHEALTHY = {"deployment_status": DeploymentStatus(healthy=False)}
OUTGOING = {
    "desired_transition": DesiredTransition(migrate=True, start_first=True),
    "next_allocation": "copy",
}
ROLLING = group(update=DEFAULT_UPDATE)
SERVICE_KEY = JobKey(("default", "service"))


@pytest.mark.parametrize(
    ("allocations", "is_done"),
    [
        ([], True),
        ([(BATCH, {})], False),
        ([(SERVICE, {})], False),
        ([(SYSTEM, MARKED)], True),
        ([(one, DONE) for one in JobType], True),
        ([(SERVICE, DONE), (BATCH, {}), (SYSTEM, {})], False),
        ([(SERVICE, DONE), (BATCH, DONE), (SYSTEM, MARKED)], True),
        pytest.param([(SERVICE, STOPPING)], False),
        pytest.param([(SERVICE, {"client_status": "failed"})], True, id="failed"),
        ([(SERVICE, {**DONE, "client_status": "lost"})], True),
        pytest.param([(BATCH, {"client_status": "complete"})], True),
    ],
)
def test_an_unforced_drain_completes_only_when_service_and_batch_work_has_ended(
    allocations, is_done
):
    world = World()
    for kind, fields in allocations:
        world.add(1, kind=kind, **fields)

    assert world.ended() == ([(key_of(1), False)] if is_done else [])


def test_system_allocations_are_drained_last():
    """System work is marked once nothing else is left, and then the drain ends."""
    world = World().add(1, kind=SYSTEM).add(1, **DONE).add(1, 2, SYSTEM)
    world.put(2, draining(2))

    assert world.plan() == DrainPlan(system_ids=("a000", "a002"))


def test_ignore_system_jobs_leaves_system_allocations_unmarked():
    world = World(ignore_system_jobs=True).add(1, kind=SYSTEM)

    assert world.plan().system_ids == ()
    assert world.ended() == [(key_of(1), False)]


@pytest.mark.parametrize(
    ("strategy", "is_forced"),
    [
        ({"deadline": -1}, True),
        ({"deadline": 1, "force_deadline": Timestamp(NOW_NS)}, True),
        ({"deadline": 1, "force_deadline": Timestamp(NOW_NS + 1)}, False),
        ({"deadline": 0}, False),
    ],
)
def test_a_deadline_forces_all_remaining_allocations(strategy, is_forced):
    """The job's type and the group's settings make no difference."""
    world = World(0, **strategy)
    for kind in JobType:
        world.add(1, kind=kind).add(1, kind=kind, **DONE)

    forced_ids = ("a000", "a002", "a006", "a004")
    assert world.plan().forced_ids == (forced_ids if is_forced else ())
    assert world.ended() == ([(key_of(1), True)] if is_forced else [])


def test_a_forced_drain_may_leave_system_work_alone():
    world = World(deadline=-1, ignore_system_jobs=True).add(1).add(1, kind=SYSTEM)

    assert world.plan().forced_ids == ("a000",)


def test_a_forced_drain_ends_once_every_allocation_is_marked():
    """The drain does not wait for the work to stop."""
    world = World(deadline=-1).add(1, **MARKED).add(1, kind=SYSTEM, **MARKED)

    assert world.ended() == [(key_of(1), True)]


@pytest.mark.parametrize("kind", [None, SYSTEM])
def test_a_forced_drain_with_nothing_to_move_reports_no_reached_deadline(kind):
    world = World(deadline=-1)
    if kind:
        world.add(1, kind=kind, **MARKED)

    assert world.ended() == [(key_of(1), False)]


def test_each_drain_is_forced_at_its_own_deadline():
    """Nothing waits for another one's deadline."""
    world = World(deadline=-1).add(1)
    for number, seconds in ((2, 5), (3, 9)):
        until = Timestamp(NOW_NS + seconds * SECOND_NS)
        world.put(number, draining(number, deadline=1, force_deadline=until))
        world.add(1, number)

    assert world.plan().forced_ids == ("a000",)
    assert world.plan(NOW_NS + 4 * SECOND_NS).forced_ids == ("a000",)
    assert len(world.plan(NOW_NS + 9 * SECOND_NS).forced_ids) == 3
    assert world.plan().next_deadline_ns == NOW_NS + 5 * SECOND_NS
    assert world.plan(NOW_NS + 5 * SECOND_NS).forced_ids == ("a000", "a001")
    assert world.plan(NOW_NS + 9 * SECOND_NS).next_deadline_ns is None


def test_a_drain_that_completes_schedules_no_deadline():
    assert World().plan().next_deadline_ns is None


def test_two_draining_nodes_share_a_groups_max_parallel():
    world = World().add(5)
    world.put(2, draining(2, deadline=0))
    world.add(5, 2)

    assert world.paced == 1


def test_a_running_allocation_of_a_purged_job_is_unmarked_and_holds_up_the_drain():
    world = World().add(1)
    world.state.remove(
        State.jobs, next(key for key in world.state.jobs if key[1] == "service")
    )

    assert world.plan() == DrainPlan(next_deadline_ns=LATER.ns)


def test_the_oldest_allocations_migrate_first():
    world = World(2, 4).add(4)

    assert world.plan().paced_ids == ("a000", "a001")


def test_each_group_of_a_job_moves_by_its_own_limit():
    world = World().add_job(SERVICE, group("web", 2), group("api", 2))

    world.add(2).add(2, task_group="api")

    assert world.plan().paced_ids == ("a000", "a002")


class Skipping(Guard):
    def __init__(self, subject):
        self.subject = subject

    def skips(self, subject):
        return subject == self.subject


@pytest.mark.parametrize(
    ("skipped", "paced_ids"),
    [(None, ("a000",)), (of_node(key_of(1)), ()), (of_job(SERVICE_KEY), ())],
)
def test_a_node_or_job_that_is_set_aside_is_skipped_and_delays_no_other_drain(
    skipped, paced_ids
):
    world = World().add(1, **OUTGOING).add(1, 3, id="copy")
    world.put(2, draining(2))

    plan = world.plan(guard=Skipping(skipped))

    assert plan.paced_ids == paced_ids
    assert plan.completions == (CompletedDrain(key_of(2), 0),)


def test_a_pass_looks_again_only_at_the_drains_that_have_changed():
    world = World().add_job(SERVICE, ROLLING).add(2, **UNHEALTHY)
    waiting = WaitingDrains()
    assert world.plan(waiting=waiting).paced_ids == ("a000", "a001")

    world.change("a000", **MARKED)
    assert world.plan(waiting=waiting).paced_ids == ("a001",)
    assert waiting.to_survey(world.state, NOW_NS) == []

    world.put(1, node(1))
    assert world.plan(waiting=waiting) == DrainPlan()


def test_a_node_whose_allocations_raise_leaves_none_of_them_waiting():
    waiting, found = WaitingDrains(), World().add(1).state.allocations_on(key_of(1))

    with pytest.raises(AttributeError):
        waiting.add(key_of(1), LATER.ns, [*found, None])

    assert (waiting.queues, waiting.deadlines) == ({}, {})


@pytest.mark.parametrize(
    "part", ["forced_ids", "paced_ids", "holder_ids", "system_ids", "completions"]
)
def test_a_drain_plan_with_any_mark_or_completion_is_not_empty(part):
    assert DrainPlan(next_deadline_ns=1).is_empty
    assert not DrainPlan(**{part: ("x",)}).is_empty


@pytest.mark.slow
@given(
    there=st.lists(
        st.tuples(
            st.integers(1, 3),
            st.sampled_from([{}, MARKED, DONE, STOPPING, UNKNOWN, UNHEALTHY]),
        ),
        max_size=12,
    ),
    max_parallel=st.integers(0, 4),
    count=st.integers(0, 8),
)
def test_a_drain_keeps_count_minus_max_parallel_allocations_healthy(
    there, max_parallel, count
):
    """What is healthy after the marks is Count - MaxParallel, or what it was before."""
    world = World(max_parallel, count)
    world.put(2, draining(2, deadline=0))
    for number, fields in there:
        world.add(1, number, **fields)
    healthy = {
        one.id
        for one in world.state.allocations.values()
        if not one.is_terminal and not one.is_migrating and one.is_healthy
    }

    plan = world.plan()

    left = healthy - set(plan.paced_ids)
    assert len(left) >= min(count - max_parallel, len(healthy))
    assert len(healthy - left) <= max_parallel
    for id_ in plan.paced_ids:
        one = world.state.allocations[id_]
        assert one.node_key != key_of(3)
        assert not one.is_migrating
        assert not one.is_terminal


def test_drain_commands_batch_migration_marks_before_completions_and_flag_the_paced_marks():
    plan = DrainPlan(
        forced_ids=tuple(f"f{one}" for one in range(MARKS_PER_COMMAND_MAX + 1)),
        paced_ids=("p",),
        system_ids=("s",),
        completions=(CompletedDrain(key_of(1), 5),) * (DRAINS_PER_COMMAND_MAX + 1),
    )
    seeds = (bytes([number]) for number in range(9))

    commands = list(drain_commands(plan, NOW_NS, lambda: next(seeds)))

    mark = partial(MarkAllocations, at_ns=NOW_NS, asked_by=SERVER, is_drain=True)
    end = partial(CompleteDrains, at_ns=NOW_NS, asked_by=SERVER)
    assert commands == [
        mark(ids=plan.forced_ids[:-1], seed=b"\0"),
        mark(ids=plan.forced_ids[-1:], seed=b"\1"),
        mark(ids=("p",), seed=b"\2", is_paced=True),
        mark(ids=("s",), seed=b"\3"),
        end(drains=plan.completions[:-1]),
        end(drains=plan.completions[-1:]),
    ]
    assert list(drain_commands(DrainPlan(), NOW_NS, bytes)) == []


# What a drain waits for


@around(HEALTHY_DRAINS_VERSION)
def test_without_rolling_updates_too_the_last_healthy_allocation_stays(version, is_new):
    world = World(count=2, version=version).add(1).add(1, **UNHEALTHY)

    assert world.plan().paced_ids == (("a001",) if is_new else ("a000",))


def test_a_drain_view_lists_the_moving_and_the_next_allocations():
    world = World(5).add(1, **DONE).add(1, **STOPPING)
    world.add(1, **MARKED).add(4).add(9, 2)

    assert view_drain(world.state, key_of(1), NOW_NS) == DrainProgress(
        is_draining=True,
        deadline_ns=LATER.ns,
        ignore_system_jobs=False,
        groups=(
            DrainingGroup(
                job_key=SERVICE_KEY,
                task_group="web",
                job_type=SERVICE,
                moving_ids=("a001", "a002"),
                next_ids=("a003", "a004", "a005", "a006"),
                waiting_ids=(),
                waits=Waits.NOTHING,
                wanted_count=10,
                max_parallel=5,
                settled_count=13,
                finished_count=1,
                outgoing=(),
            ),
        ),
    )


@pytest.mark.parametrize("gone", [{"task_group": "gone"}, {"job_id": "gone"}])
def test_an_allocation_of_a_removed_group_waits_for_the_drain_deadline(gone):
    found = World().add(1, **gone).group()

    assert (found.wanted_count, found.max_parallel) == (0, 0)
    assert (found.waiting_ids, found.waits) == (("a000",), Waits.DEADLINE)


@pytest.mark.parametrize(
    ("ago_ns", "lack"), [(0, Lack.GIVEN_UP), (HOUR_NS, Lack.FAILED)]
)
def test_a_drain_view_tells_a_failed_replacement_from_one_out_of_attempts(ago_ns, lack):
    once = ReschedulePolicy(attempts=1, interval=HOUR_NS)
    tried = RescheduleTracker(
        events=(RescheduleEvent(reschedule_time=NOW_NS - ago_ns),)
    )
    world = World().add_job(SERVICE, group(reschedule_policy=once)).add(1, **OUTGOING)
    world.add(1, 2, id="copy", client_status="failed", reschedule_tracker=tried)

    old, copy = world.state.allocations.values()
    assert world.group().outgoing == (Missing(old, lack, copy),)


def copy_that_lacks(lack):
    return {"moving_ids": ("a",), "outgoing": (Missing(Allocation(), lack),)}


@pytest.mark.parametrize(
    ("fields", "if_draining", "otherwise"),
    [
        ({}, False, False),
        ({"moving_ids": ("a",)}, True, True),
        ({"next_ids": ("a",)}, True, False),
        ({"waits": Waits.MAX_PARALLEL}, True, False),
        ({"waits": Waits.HEALTH}, True, False),
        ({"waits": Waits.FINISH}, True, False),
        ({"waits": Waits.ROOM}, False, False),
        ({"waits": Waits.DEADLINE}, False, False),
        (copy_that_lacks(Lack.HEALTH), True, True),
        (copy_that_lacks(Lack.ROOM), False, False),
        (copy_that_lacks(Lack.UNHEALTHY), False, False),
        (copy_that_lacks(Lack.GIVEN_UP) | {"waits": Waits.MAX_PARALLEL}, False, False),
    ],
)
def test_a_drain_view_is_advancing_while_work_can_leave_without_an_operator(
    fields, if_draining, otherwise
):
    groups = (World().add(1, **DONE).group()._replace(**fields),)

    assert bool(DrainProgress(True, None, False, groups).advancing) is if_draining
    assert bool(DrainProgress(False, None, False, groups).advancing) is otherwise


@pytest.mark.parametrize(
    ("world", "waits"),
    [
        (World().add(10), Waits.MAX_PARALLEL),
        (World().add(9).add(1, 2, **UNKNOWN), Waits.HEALTH),
        (World(0).add(10), Waits.DEADLINE),
        (World().add(9).add(1, 2, **UNKNOWN, **MARKED), Waits.MAX_PARALLEL),
        (World().add(9).add(1, 2, **UNKNOWN, task_group="api"), Waits.MAX_PARALLEL),
        (World().add(9).add(1, 2, **UNHEALTHY), Waits.HEALTH),
        (World().add_job(SERVICE, ROLLING).add(9).add(1, 2, **UNHEALTHY), Waits.HEALTH),
        (World().add_job(SERVICE, ROLLING).add(10), Waits.MAX_PARALLEL),
    ],
)
def test_a_drain_view_says_if_a_group_waits_for_max_parallel_health_or_deadline(
    world, waits
):
    assert world.group().waits is waits


@pytest.mark.parametrize("is_again", [False, True])
def test_a_drain_view_says_that_a_blocked_group_waits_for_room(is_again):
    world = World().add(9)
    failed = {"web": AllocMetric()}
    world.state.put(
        State.evaluations,
        Evaluation(
            id="e1", job_id="service", status="complete", failed_tg_allocs=failed
        ),
    )
    world.state.put(
        State.evaluations,
        Evaluation(
            id="e2",
            job_id="service",
            status="blocked",
            previous_eval="" if is_again else "e1",
            failed_tg_allocs=failed if is_again else None,
        ),
    )

    assert world.group().waits is Waits.ROOM


def test_batch_work_is_left_to_finish():
    found = World().add(2, kind=BATCH).group(BATCH)

    assert (found.waits, found.waiting_ids) == (Waits.FINISH, ("a000", "a001"))


@pytest.mark.parametrize(
    ("strategy", "is_held_up", "waits"),
    [
        ({"deadline": 0}, True, Waits.LAST),
        ({"deadline": 0}, False, Waits.NOTHING),
        ({"deadline": -1}, True, Waits.NOTHING),
        ({"deadline": -1, "ignore_system_jobs": True}, False, Waits.IGNORED),
    ],
)
def test_a_drain_view_says_if_system_work_goes_last_goes_now_or_is_ignored(
    strategy, is_held_up, waits
):
    world = World(**strategy).add(1, kind=SYSTEM)
    if is_held_up:
        world.add(1)

    assert world.group(SYSTEM).waits is waits


def test_a_hypothetical_drain_can_be_viewed_on_a_node_that_is_not_draining():
    world = World().add(3)
    world.put(1, node(1))

    assert view_drain(world.state, key_of(1), NOW_NS) is None
    found = view_drain(world.state, key_of(1), NOW_NS, DrainStrategy(deadline=HOUR_NS))
    forced = view_drain(world.state, key_of(1), NOW_NS, DrainStrategy(deadline=-1))

    assert (found.is_draining, found.deadline_ns) == (False, NOW_NS + HOUR_NS)
    assert not found.is_done
    assert found.groups[0].waits is Waits.MAX_PARALLEL
    assert forced.groups[0].next_ids == ("a000", "a001", "a002")


@pytest.mark.parametrize("asked", [DrainStrategy(), None])
def test_an_unknown_node_has_no_drain_view(asked):
    assert view_drain(new_state(), key_of(1), NOW_NS, asked) is None


def test_a_drain_is_done_when_only_system_work_is_left():
    found = view_drain(World().add(1, kind=SYSTEM).state, key_of(1), NOW_NS)

    assert found.is_done


@pytest.mark.parametrize("elsewhere", [0, 6])
def test_a_drain_view_names_the_same_next_allocations_as_the_plan(elsewhere):
    world = World(2, 5 + elsewhere).add(5).add(elsewhere, 2)

    assert world.group().next_ids == world.plan().paced_ids == ("a000", "a001")


# One pass, row by row


GONE = 99


def passed(world):
    """How many are told to move, how many are over, and whether the drain is."""
    plan = world.plan()
    found = view_drain(world.state, key_of(1), NOW_NS)
    assert found is not None
    finished = sum(one.finished_count for one in found.groups)
    assert found.is_done is bool(plan.completions)
    assert plan.forced_ids == plan.system_ids == ()
    return len(plan.paced_ids), finished, found.is_done


OVER = {"client_status": "complete"}


@pytest.mark.parametrize(
    ("world", "drained", "finished", "is_done"),
    [
        (World().add(10), 1, 0, False),
        (World().add(10, 2), 0, 0, True),
        (World().add(5).add(5, 2, **UNKNOWN), 0, 0, False),
        (World().add(1).add(9, 2), 1, 0, False),
        (World().add(1, **MARKED).add(9, 2), 0, 0, False),
        (World().add(1, **MARKED).add(9), 0, 0, False),
        (World().add(1, **DONE).add(9, 2), 0, 1, True),
        pytest.param(
            World().add(1, kind=BATCH, **OVER).add(9, 2, BATCH),
            0,
            1,
            True,
            id="batch",
        ),
        (World().add(1, **DONE).add(9), 0, 1, False),
        (World().add(10, **DONE), 0, 10, True),
        pytest.param(World().add(10, kind=BATCH, **OVER), 0, 10, True, id="batch"),
        (World().add(5, **DONE).add(5, **STOPPING), 0, 5, False),
        (World(10).add(10), 10, 0, False),
        (World(2).add(10), 2, 0, False),
        (World(2).add(1, 2).add(1, **DONE).add(8), 1, 1, False),
        (World(2).add(8, 2).add(1, **DONE).add(1), 1, 1, False),
        (World(5).add(5, 2).add(2, **DONE).add(3), 3, 2, False),
        (
            World(3).add(4, 2).add(1, 2, **UNKNOWN).add(1, **DONE).add(4),
            1,
            1,
            False,
        ),
        (
            World(5).add(3, 2).add(2, 2, **UNKNOWN).add(1, **DONE).add(4),
            2,
            1,
            False,
        ),
        (World(5).add(4, **MARKED).add(6), 1, 0, False),
        (World().add(10, kind=BATCH), 0, 0, False),
        pytest.param(
            World().add(4, kind=BATCH, **OVER).add(6, kind=BATCH),
            0,
            4,
            False,
            id="over",
        ),
        (World().add(10, **UNKNOWN), 0, 0, False),
        (World().add(1, 2, **UNHEALTHY).add(9), 0, 0, False),
        (World().add(9, **DONE).add(1, GONE, **DONE), 0, 9, True),
        (World().add(1, **STOPPING), 0, 0, False),
        pytest.param(World().add(1, client_status="lost"), 0, 1, True, id="lost"),
    ],
)
def test_a_drain_pass_marks_as_many_allocations_as_the_groups_health_allows(
    world, drained, finished, is_done
):
    assert passed(world) == (drained, finished, is_done)


@pytest.mark.parametrize(
    "world",
    [
        World(0).add(10),
        World().add(10, task_group="gone"),
    ],
)
def test_allocations_that_may_not_migrate_are_forced_at_the_deadline(world):
    before, then = world.plan(LATER.ns - 1), world.plan(LATER.ns)

    assert (before.paced_ids, before.forced_ids) == ((), ())
    assert len(then.forced_ids) == 10


def test_a_drain_view_shows_all_allocations_as_next_from_the_deadline_on():
    world = World(0).add(3)

    views = [view_drain(world.state, key_of(1), LATER.ns - ago) for ago in (1, 0)]

    assert [len(one.groups[0].next_ids) for one in views if one] == [0, 3]


@pytest.mark.parametrize(
    ("deadline", "deadline_ns", "count"), [(0, None, 0), (1, NOW_NS + 1, 0), (-1, 0, 3)]
)
def test_a_hypothetical_drain_with_a_negative_deadline_is_viewed_as_forced(
    deadline, deadline_ns, count
):
    world = World(0).add(3)
    asked = DrainStrategy(deadline=deadline)

    view = view_drain(world.state, key_of(1), NOW_NS, asked)

    assert (view.deadline_ns, len(view.groups[0].next_ids)) == (deadline_ns, count)
