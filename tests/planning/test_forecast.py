"""Tests what `job plan` predicts: the numbers of the first scheduling pass, and the
rollout after it.
"""

import pytest
from msgspec.structs import replace

from nodestate.model.allocation import StopReason
from nodestate.model.command import UpdateSetting
from nodestate.model.job import DEFAULT_UPDATE, Constraint, JobType, UpdateStrategy
from nodestate.model.settings import SchedulerSettings
from nodestate.model.versions import OLDEST_LIVE_VERSION, PERMITS_VERSION
from nodestate.planning.forecast import dry_run, forecast
from nodestate.planning.reconciled import Changes
from nodestate.planning.roster import Roster
from tests.build import SECOND_NS, set_version
from tests.planning.clusters import roomy
from tests.planning.flaky import HOUR_NS, Flaky
from tests.planning.rolling import Rolling, home, running, service, with_group
from tests.planning.works import group, job, with_command, with_count
from tests.steps import finish

STOPS = "After 10m0s without progress it fails and stops where it is."
DOWN = "The group is down until the new allocations run. "
NEEDS_BLOCK = DOWN + "An Update block with MaxParallel above 0 replaces them in steps."
NEEDS_CANARY = DOWN + "A Canary, or a MaxParallel below its Count, keeps it up."
MANUAL = "HealthCheck is manual: each step waits for an operator's verdict."
WAIT = "Wait for an operator to promote 1 allocation (nodestate job promote)"
CANARY = [
    ("canary", 1, "Start 1 allocation as canary, beside the old ones"),
    ("promote", 1, WAIT),
    ("stop", 1, "Stop 1 allocation made surplus by the canaries"),
]


def tried(cluster, wanted=None):
    """Return the arguments of a dry run of the job's next version, or of the stored one."""
    known = cluster.job
    proposed = wanted and replace(
        wanted,
        version=known.version + 1,
        create_index=known.create_index,
        job_modify_index=cluster.index + 1,
    )
    roster = Roster(cluster.state, known.key)
    return cluster.state, proposed or known, cluster.index, cluster.now_ns, roster


def foretold(cluster, wanted):
    """Return by group the steps, the least seconds, what a failure does, and the risks."""
    state, proposed, *at = tried(cluster, wanted)
    first = finish(dry_run(state, proposed, *at))
    return {
        name: (
            [(step.action, step.count, step.text) for step in one.steps],
            one.duration_min / SECOND_NS,
            one.on_failure,
            *one.risks,
        )
        for name, one in finish(forecast(state, proposed, first, *at)).items()
    }


def replacing(count, at_a_time):
    pace = f"{at_a_time} at a time as new ones become healthy"
    return "replace", count, f"Replace {count} allocations, {pace}"


def in_place(count):
    return "in-place", count, f"Update {count} allocations in place, without a restart"


def at_once(count):
    return "replace", count, f"Replace {count} allocations at once"


@pytest.fixture(scope="module")
def four():
    return running(service("old", 4))


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        (service("new"), ([replacing(4, 1)], 40, STOPS)),
        (service("new", max_parallel=3), ([replacing(4, 3)], 20, STOPS)),
        (service("new", max_parallel=5), ([replacing(4, 4)], 10, STOPS, NEEDS_CANARY)),
        (service("new", max_parallel=0), ([at_once(4)], 0, "", NEEDS_BLOCK)),
        (service("new", health_check="manual"), ([replacing(4, 1)], 0, STOPS, MANUAL)),
        (
            service("old", 7, max_parallel=2),
            ([in_place(4), ("place", 3, "Start 3 allocations")], 10, STOPS),
        ),
        (
            service("new", 7, max_parallel=2),
            ([("place", 3, "Start 3 allocations"), replacing(4, 2)], 30, STOPS),
        ),
        (
            service("old", 3),
            (
                [("stop", 1, "Stop 1 allocation no longer needed"), in_place(3)],
                10,
                STOPS,
            ),
        ),
        (
            service("new", 0),
            ([("stop", 4, "Stop 4 allocations no longer needed")], 0, ""),
        ),
        (service("new", canary=1), ([*CANARY, replacing(3, 1)], 40, STOPS)),
        (
            service("new", 8, canary=1, max_parallel=2),
            (
                [*CANARY, ("place", 4, "Start 4 allocations"), replacing(3, 2)],
                40,
                STOPS,
            ),
        ),
        (
            service("new", canary=6, auto_promote=True),
            (
                [
                    ("canary", 6, "Start 6 allocations as canary, beside the old ones"),
                    ("promote", 6, "Promote 6 allocations once healthy"),
                    ("stop", 6, "Stop 6 allocations made surplus by the canaries"),
                ],
                10,
                STOPS,
            ),
        ),
        (
            service("new", progress_deadline=0, auto_revert=True),
            (
                [replacing(4, 1)],
                40,
                "If an allocation is unhealthy it fails, "
                "and the job goes back to version 0.",
            ),
        ),
    ],
)
def test_a_service_is_rolled_out_by_its_update_block(four, wanted, expected):
    assert foretold(four, wanted) == {"web": expected}


def test_a_stopped_job_has_no_rollout(four):
    assert foretold(four, replace(service("new"), stop=True)) == {}


def test_a_forecast_replaces_pending_allocations_first_and_has_no_stable_version():
    def plain(command):
        return replace(service(command, 5), explicit_update=False)

    cluster = Rolling().add(roomy(1)).register(plain("old")).lead()
    cluster.judge(*cluster.instances()[:2])

    pending = "replace", 3, "Replace 3 allocations still pending, at once"
    assert foretold(cluster, plain("new")) == {
        "web": ([pending, replacing(2, 1)], 30, STOPS)
    }
    assert foretold(cluster, service("new", 5, auto_revert=True))["web"][2] == (
        "After 10m0s without progress it fails, "
        "and there is no stable version to go back to."
    )


@pytest.mark.parametrize(
    ("is_automatic", "text"),
    [(True, "Promote 1 allocation once healthy"), (False, WAIT)],
)
def test_canaries_are_promoted_automatically_only_if_all_groups_say_so(
    is_automatic, text
):
    def groups(command):
        updates = {
            "a": replace(DEFAULT_UPDATE, canary=1, auto_promote=True),
            "b": replace(DEFAULT_UPDATE, canary=1, auto_promote=is_automatic),
            "c": DEFAULT_UPDATE,
            "d": None,
        }
        made = (group(name, 1, update=one) for name, one in updates.items())
        return with_command(job(*made), command)

    steps, *_ = foretold(running(groups("old"), 1), groups("new"))["a"]

    assert steps[1] == ("promote", 1, text)


def test_a_forecast_warns_of_a_version_that_fits_only_partly_or_nowhere(four):
    nowhere = (Constraint(l_target="${node.class}", operand="=", r_target="none"),)

    ruled_out = foretold(four, with_group(service("new"), constraints=nowhere))
    too_many = foretold(running(service(), 1, cpu=500), service("old", 6))

    assert ruled_out["web"][3:] == ("No node fits 4 allocations of the new version.",)
    assert too_many["web"][3:] == (
        "There is no room for 1 allocation of the new version.",
    )


@pytest.mark.parametrize(
    ("job_id", "has_ended", "max_parallel", "is_moved"),
    [
        ("job", False, 1, True),
        ("other", False, 1, False),
        ("job", True, 1, False),
        ("job", False, 0, False),
    ],
)
def test_a_forecast_warns_of_a_drain_that_is_moving_the_updated_group(
    job_id, has_ended, max_parallel, is_moved
):
    cluster = Rolling().add(roomy(1)).register(replace(service(count=1), id=job_id))
    (drained,) = cluster.rest().on(1)
    cluster.drain(1).add(roomy(2)).register(service(count=2)).settle()
    if has_ended:
        cluster.report(drained, client_status="complete")

    rollout = foretold(cluster, service("new", 2, max_parallel=max_parallel))

    risk = "A drain is moving this group too: the update may wait for it."
    assert (risk in rollout["web"]) is is_moved


def test_a_paused_scheduler_is_a_risk():
    cluster = running(service())
    cluster.ask(UpdateSetting, setting=SchedulerSettings(pause_eval_broker=True))

    assert foretold(cluster, service("new"))["web"][3:] == (
        "The scheduler is paused: nothing happens until it is resumed.",
    )


def system(command, **update):
    block = replace(DEFAULT_UPDATE, **update)
    return with_command(job(group(count=1, update=block), kind=JobType.SYSTEM), command)


def staggered(command):
    update = UpdateStrategy(max_parallel=2, stagger=30 * SECOND_NS)
    made = job(group(count=1), kind=JobType.SYSTEM, update=update)
    return with_command(made, command)


UNHEALTHY = "If an allocation is unhealthy it fails and stops where it is."


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (system, ([replacing(3, 1)], 30, UNHEALTHY)),
        (
            lambda command: system(command, max_parallel=3),
            (
                [replacing(3, 3)],
                10,
                UNHEALTHY,
                "The group is down on all its nodes at once.",
            ),
        ),
        (
            staggered,
            (
                [("replace", 3, "Replace 3 allocations, 2 every 30s")],
                30,
                "It goes on even if new allocations fail: health is not checked.",
            ),
        ),
        (
            lambda command: with_command(
                job(group(count=2), kind=JobType.BATCH), command
            ),
            ([at_once(2)], 0, ""),
        ),
        (service, ([replacing(4, 1)], 40, STOPS)),
    ],
)
def test_each_kind_of_job_has_its_own_pace(make, expected):
    cluster = Rolling()
    cluster.add(*map(roomy, range(3))).register(make("old")).rest()

    assert foretold(cluster, make("new")) == {"web": expected}


# The numbers of the first pass


def each_node(command="old", kind=JobType.SYSTEM, **fields):
    return with_command(job(group(count=1, **fields), kind=kind), command)


def sysbatch(command="old"):
    return each_node(command, JobType.SYSBATCH)


def lose(cluster):
    cluster.miss(home(cluster.instances()[0]))


def drain(cluster, **asked):
    cluster.drain(home(cluster.instances()[0]), **asked).move()


def lose_beside_copy(cluster):
    drain(cluster, start_first=True)
    (old,) = (one for one in cluster.settle().live() if one.is_outgoing)
    cluster.miss(home(old))


def fail(cluster):
    cluster.fail(cluster.instances()[0])
    cluster.now_ns += 60 * SECOND_NS


def complete(cluster):
    cluster.report(*cluster.live()[:2], client_status="complete")


def disconnect(cluster):
    cluster.miss(home(cluster.instances()[0])).wait(60)


def reconnect(cluster):
    away = home(cluster.instances()[0])
    disconnect(cluster)
    cluster.back(away)


def begin_canaries(cluster):
    cluster.register(service("new", 3, canary=2)).lead()


PLAIN = with_command(job(group(count=3)), "old")
BATCH = replace(PLAIN, type=JobType.BATCH)
PATIENT = with_group(PLAIN, max_client_disconnect=HOUR_NS)
PACED = service("old", 3)
NOT_NODE_0 = (
    Constraint(l_target="${node.unique.name}", operand="!=", r_target="node-0"),
)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("stored", "change", "wanted", "expected"),
    [
        (PLAIN, lose, None, Changes(ignored=2, stopped=1, placed=1)),
        (PLAIN, drain, None, Changes(ignored=2, migrated=1)),
        (PLAIN, lose_beside_copy, None, Changes(ignored=3, stopped=1)),
        (PLAIN, fail, with_count(PLAIN, 5), Changes(updated_in_place=2, placed=3)),
        (PLAIN, None, replace(PLAIN, stop=True), Changes(stopped=3)),
        (
            PLAIN,
            None,
            with_group(PLAIN, constraints=NOT_NODE_0),
            Changes(updated_in_place=2, updated=1),
        ),
        (BATCH, complete, None, Changes(ignored=3)),
        (PATIENT, reconnect, None, Changes(ignored=3, stopped=1)),
        (PACED, None, service("new", 3), Changes(updated=1, deferred=2, ignored=2)),
        (
            PACED,
            None,
            service("new", 5, canary=2),
            Changes(canaries=2, deferred=3, ignored=3),
        ),
        (
            PACED,
            begin_canaries,
            service("newer", 3),
            Changes(stopped=2, updated=1, deferred=2, ignored=2),
        ),
        (each_node(), lose, None, Changes(ignored=2, stopped=1)),
        (each_node(), drain, None, Changes(ignored=2, migrated=1)),
        (each_node(), fail, None, Changes(ignored=2, placed=1)),
        (each_node(), None, each_node(), Changes(updated_in_place=3)),
        (each_node(), None, each_node("new"), Changes(updated=3)),
        (
            each_node(),
            None,
            replace(each_node(), datacenters=("dc2",)),
            Changes(stopped=3),
        ),
        (
            each_node(),
            None,
            each_node("new", constraints=NOT_NODE_0),
            Changes(updated=2, stopped=1),
        ),
        (
            each_node(max_client_disconnect=HOUR_NS),
            disconnect,
            None,
            Changes(ignored=3),
        ),
        (system("old"), None, system("new"), Changes(updated=1, deferred=2, ignored=2)),
        (
            system("old"),
            None,
            with_group(system("new"), constraints=NOT_NODE_0),
            Changes(updated=1, deferred=2, ignored=2),
        ),
        (
            staggered("old"),
            None,
            staggered("new"),
            Changes(updated=2, deferred=1, ignored=1),
        ),
        (sysbatch(), complete, None, Changes(ignored=3)),
        (sysbatch(), complete, sysbatch("new"), Changes(updated=1, placed=2)),
    ],
)
def test_a_dry_run_counts_each_allocation_by_what_becomes_of_it(
    stored, change, wanted, expected
):
    cluster = Flaky().add(*map(roomy, range(3))).register(stored).rest()
    if change:
        change(cluster)

    found = finish(dry_run(*tried(cluster, wanted)))

    assert found.changes == {"web": expected}
    new_count = expected.placed + expected.updated + expected.canaries
    new_count += expected.migrated if stored.type is JobType.SERVICE else 0
    assert (found.queued, len(found.plan.placements)) == ({"web": new_count}, new_count)
    assert len(found.plan.updates) == expected.updated_in_place


def test_a_finished_run_is_marked_as_stopped_when_the_next_version_runs():
    cluster = running(sysbatch(), 1)
    (ended,) = cluster.live()
    complete(cluster)

    found = finish(dry_run(*tried(cluster, sysbatch("new"))))

    (new,) = found.plan.placements
    assert (new.name, new.task_group) == ("job.web[0]", "web")
    assert (new.node_key, new.previous_allocation) == (ended.node_key, ended.id)
    assert [(one.id, one.description) for one in found.plan.stops] == [
        (ended.id, StopReason.UPDATING)
    ]


@pytest.mark.parametrize("version", range(PERMITS_VERSION, OLDEST_LIVE_VERSION))
def test_a_forecast_answers_from_an_old_state(version):
    cluster = Rolling().add(roomy(0)).register(service()).rest()
    set_version(cluster.state, version)

    assert foretold(cluster, service("new")).keys() == {"web"}
