"""Tests what is planned when a node that runs a group with `max_client_disconnect`
misses its heartbeat.
"""

import random

import pytest
from msgspec.structs import replace

from nodestate.fsm.disconnects import has_ended_early, stopped_by_agent_at_ns
from nodestate.fsm.state import State
from nodestate.jobspec.defaults import complete_job
from nodestate.model.allocation import (
    AllocatedResources,
    AllocMetric,
    AllocState,
    DeploymentStatus,
    NodeScore,
    TaskEvent,
    TaskState,
)
from nodestate.model.command import MarkAllocations
from nodestate.model.job import Disconnect, JobType, Lifecycle
from nodestate.model.node import NodeStatus
from nodestate.model.outcome import Refused
from nodestate.model.text import Timestamp
from nodestate.model.versions import (
    LATEST_VERSION,
    RECONNECTED_WORK_VERSION,
    WHOLE_STOPS_VERSION,
)
from nodestate.planning.disconnects import reconnect_losers
from nodestate.planning.scheduling import Scheduling
from tests import build
from tests.build import allocation, group
from tests.fsm.promises import apply_checked
from tests.fsm.versions import around
from tests.fsm.work import report, reported
from tests.planning import doubting
from tests.planning.clusters import JOB, SECRET, Cluster, roomy
from tests.planning.flaky import HOUR_NS, RESCHEDULE_DELAY_S, disconnected, running
from tests.planning.works import MARK, SECOND_NS
from tests.steps import finish


def job(kind="service", user="", count=1, update=None, **block):
    group = {
        "Name": "g",
        "Count": count,
        "Update": update,
        "Tasks": [{"Name": "app", "Driver": "exec", "User": user}],
    }
    if block:
        group["Disconnect"] = {"LostAfter": HOUR_NS, **block}
    else:
        group["MaxClientDisconnect"] = HOUR_NS
    return complete_job({"ID": "job", "Type": kind, "TaskGroups": [group]})


def test_an_unknown_allocation_is_replaced_but_not_stopped():
    cluster = disconnected(job())

    assert (cluster.status, cluster.statuses()) == (
        "disconnected",
        ["unknown", "running"],
    )
    assert cluster.original.desired_status == "run"
    assert cluster.on(2)[0].previous_allocation == cluster.original.id
    summary = cluster.state.job_summaries[JOB].summary["g"]
    assert (summary.unknown, summary.running) == (1, 1)


@pytest.mark.parametrize("kind", ["service", "batch", "system"])
def test_after_max_client_disconnect_the_allocation_is_lost_and_the_node_down(kind):
    cluster = disconnected(job(kind))
    cluster.now_ns += HOUR_NS - RESCHEDULE_DELAY_S * SECOND_NS - 1
    cluster.register(job(kind)).rest()
    assert cluster.statuses() == ["unknown", "running"]

    cluster.now_ns += 1
    cluster.rest()

    assert (cluster.status, cluster.statuses()) == ("down", ["lost", "running"])


def test_a_disconnect_creates_a_timeout_evaluation_and_a_reconnect_cancels_it():
    cluster = running(job())
    before = cluster.original
    cluster.now_ns += 5
    at_ns, index = cluster.now_ns, cluster.miss(1).index

    (timeout,) = [one for one in cluster.evaluations() if one.wait_until.ns]
    assert (
        timeout.triggered_by,
        timeout.status_description,
        timeout.wait_until.ns,
    ) == (
        "max-disconnect-timeout",
        "created for delayed disconnect timeout",
        at_ns + HOUR_NS,
    )
    assert cluster.original == replace(
        before,
        client_status="unknown",
        client_description="alloc is unknown since its node is disconnected",
        followup_eval_id=timeout.id,
        alloc_states=(AllocState(value="unknown", time=Timestamp(at_ns)),),
        modify_index=index,
        alloc_modify_index=index,
        modify_time=at_ns,
    )
    assert cluster.apply(report_of(before)) == Refused(
        "conflict",
        f"node {before.node_id} is not allowed to update allocs while in status disconnected",
    )

    cluster.now_ns += 5
    back = cluster.back(1).original

    assert (back.followup_eval_id, back.alloc_modify_index) == ("", cluster.index)
    assert back.alloc_states[-1] == AllocState(
        value="running", time=Timestamp(at_ns + 5)
    )
    assert cluster.state.evaluations[timeout.id] == replace(
        timeout,
        status="canceled",
        status_description="no allocation is unknown any more",
        modify_index=cluster.index,
        modify_time=at_ns + 5,
    )


def report_of(allocation):
    return report(reported(allocation.id), node_key=allocation.node_key, secret=SECRET)


def test_the_entry_that_loses_the_last_unknown_allocation_marks_the_node_down():
    cluster = disconnected(job())
    before = cluster.state.nodes[cluster.key(1)]
    cluster.now_ns += HOUR_NS
    (timeout,) = cluster.pending()

    plan = cluster.plan(Scheduling(timeout), timeout)
    apply_checked(cluster.state, 99, plan)

    assert cluster.state.nodes[cluster.key(1)] == replace(
        before,
        status=NodeStatus.DOWN,
        status_updated_at=cluster.now_ns // SECOND_NS,
        modify_index=99,
    )


def scored(*scores):
    listed = tuple(NodeScore(norm_score=one) for one in scores)
    return {"metrics": AllocMetric(score_meta_data=listed)}


def started(*times_ns):
    return {
        "task_states": {str(ns): TaskState(started_at=Timestamp(ns)) for ns in times_ns}
    }


WAS_AWAY = (AllocState(value="running"),)
WELL = {"deployment_status": DeploymentStatus(healthy=True)}
UNKNOWN = {"client_status": "unknown", "alloc_states": (AllocState(value="unknown"),)}


@pytest.mark.parametrize(
    ("strategy", "original", "replacement", "loser"),
    [
        ("keep_original", {"client_status": "pending"}, WELL, "replacement"),
        ("keep_original", {}, {"client_status": "complete"}, "original"),
        ("keep_original", {"client_status": "failed"}, {}, "original"),
        ("keep_original", {"desired_transition": MARK}, {}, "original"),
        ("keep_original", {"job_version": 1}, {}, "original"),
        ("keep_replacement", {}, {}, "original"),
        ("keep_replacement", {}, UNKNOWN, "replacement"),
        ("best_score", {}, {}, "replacement"),
        ("best_score", scored(0.4), scored(0.5, 0.1), "original"),
        ("best_score", {}, scored(0.5), "original"),
        ("best_score", scored(0.9), scored(0.1) | WELL, "original"),
        ("best_score", scored(0.9) | {"client_status": "pending"}, {}, "original"),
        ("longest_running", started(1, 9), started(5), "original"),
        ("longest_running", started(4), started(5) | scored(1.0), "replacement"),
        ("longest_running", started(4), started(5) | WELL, "original"),
    ],
)
def test_the_reconcile_strategy_picks_original_or_replacement_after_a_reconnect(
    strategy, original, replacement, loser
):
    running = {"client_status": "running", "name": "a"}
    counted = [
        allocation(
            "original", create_index=1, alloc_states=WAS_AWAY, **running | original
        ),
        allocation("replacement", create_index=2, **running | replacement),
        *(allocation(id_, name="never away") for id_ in "xy"),
    ]
    block = group(disconnect=Disconnect(reconcile=strategy))

    losers = finish(reconnect_losers(block, counted, lambda one: bool(one.job_version)))

    assert [one.id for one in losers] == [loser]


def state_with(made, version=LATEST_VERSION):
    """Return a state in which every allocation runs a job with the group `made`."""
    state = build.new_state(version=version)
    state.job_of = lambda _: build.job("web", made)
    return state


@pytest.mark.parametrize(
    ("fields", "of_group", "of_task", "expected_s"),
    [
        ({}, {}, {}, 1000 + 60 + 5),
        ({"client_status": "lost"}, {}, {}, 100 + 60 + 5),
        ({"client_status": "lost", "alloc_states": WAS_AWAY}, {}, {}, 100 + 60 + 5),
        (
            {
                "alloc_states": (
                    *WAS_AWAY,
                    *WAS_AWAY,
                    AllocState(value="unknown", time=Timestamp(10 * SECOND_NS)),
                )
            },
            {},
            {},
            10 + 60 + 5,
        ),
        (
            {},
            {"shutdown_delay": 2 * SECOND_NS},
            {"shutdown_delay": 3 * SECOND_NS, "kill_timeout": 20 * SECOND_NS},
            1000 + 60 + 25,
        ),
        ({}, {"stop_after_client_disconnect": None}, {}, 0),
        ({"task_group": "gone"}, {}, {}, 0),
    ],
)
def test_a_silent_agents_stop_time_includes_all_shutdown_delays_and_timeouts(
    fields, of_group, of_task, expected_s
):
    made = group(**{"stop_after_client_disconnect": 60 * SECOND_NS} | of_group)
    made = replace(made, tasks=(replace(made.tasks[0], **of_task),))
    lost = allocation(modify_time=100 * SECOND_NS, **fields)

    at_ns = stopped_by_agent_at_ns(state_with(made), lost, 1000 * SECOND_NS)

    assert at_ns == expected_s * SECOND_NS


@around(WHOLE_STOPS_VERSION)
@pytest.mark.parametrize(
    ("roles", "turn_count"),
    [
        ([{}, {}], 1),
        ([{"leader": True}, {}, {}], 2),
        ([{}, {"lifecycle": Lifecycle(hook="prestart", sidecar=True)}], 2),
        ([{}, {"lifecycle": Lifecycle(hook="prestart")}], 1),
        (
            [
                {"leader": True},
                {},
                {"lifecycle": Lifecycle(hook="poststart", sidecar=True)},
            ],
            3,
        ),
    ],
)
def test_the_stop_time_has_a_kill_timeout_for_each_phase_of_stopping_tasks(
    roles, turn_count, version, is_new
):
    made = group(stop_after_client_disconnect=60 * SECOND_NS)
    slow = replace(made.tasks[0], kill_timeout=15 * SECOND_NS)
    made = replace(made, tasks=tuple(replace(slow, **one) for one in roles))

    at_ns = stopped_by_agent_at_ns(state_with(made, version), allocation(), 0)

    assert at_ns == (60 + 15 * (turn_count if is_new else 1)) * SECOND_NS


@pytest.mark.parametrize(
    ("killed", "is_early"), [("ab", True), ("a", False), ("as", False), ("", False)]
)
def test_batch_work_has_ended_early_if_all_its_main_tasks_were_killed(killed, is_early):
    wanted = build.job("web", group(stop_after_client_disconnect=1))
    states = {
        name: TaskState(events=(TaskEvent(type="Killed"),) if name in killed else None)
        for name in "abs"
    }
    ended = allocation(
        job_type=JobType.BATCH,
        client_status="complete",
        task_states=states if killed else None,
        allocated_resources=AllocatedResources(
            task_lifecycles={"a": None, "s": Lifecycle()}
        ),
    )

    assert has_ended_early(ended, wanted) is is_early


def test_other_jobs_on_a_disconnected_node_are_lost_at_once():
    cluster = running(job())
    groups = [{"Name": "g", "Tasks": [{"Name": "t", "Driver": "exec"}]}]
    cluster.register(complete_job({"ID": "other", "TaskGroups": groups})).rest()

    cluster.miss(1).rest()

    assert cluster.statuses() == ["unknown", "lost", "running"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("wanted", "status", "expected"),
    [
        (job(), "running", ["running", "complete"]),
        (job(), "failed", ["failed", "running"]),
        (job("batch"), "complete", ["complete", "complete"]),
        (job("system"), "running", ["running", "running"]),
        (job(Reconcile="keep_original"), "pending", ["running", "complete"]),
        (job(Reconcile="longest_running"), "pending", ["complete", "running"]),
        (job(Reconcile="keep_replacement"), "running", ["complete", "running"]),
    ],
)
def test_a_reconnect_resolves_the_duplicate_and_leaves_no_evaluation_pending(
    wanted, status, expected
):
    cluster = disconnected(wanted)

    cluster.back(1, status).rest()

    assert cluster.statuses() == expected
    assert [one.value for one in cluster.original.alloc_states or ()] == [
        "unknown",
        status,
    ]
    assert cluster.evaluations("pending") == []


def test_alloc_states_at_their_limit_keep_the_newest_entries(monkeypatch):
    monkeypatch.setattr("nodestate.fsm.disconnects.ALLOC_STATES_MAX", 1)
    cluster = disconnected(job())

    cluster.back(1, "running").rest()

    assert [one.value for one in cluster.original.alloc_states] == ["running"]


@pytest.mark.parametrize(
    ("strategy", "node"), [("keep_original", 1), ("keep_replacement", 2)]
)
def test_create_time_identifies_the_original_if_a_restore_made_indexes_equal(
    strategy, node
):
    cluster = disconnected(job(Reconcile=strategy))
    for number in 1, 2:
        (one,) = cluster.on(number)
        restored = replace(one, create_index=1, create_time=number)
        cluster.state.put(State.allocations, restored)

    cluster.back(1, "running").rest()

    assert [one.node_key for one in cluster.live()] == [cluster.key(node)]


def test_a_replacement_with_newer_tasks_wins_a_reconnect_despite_keep_original():
    cluster = disconnected(job(Reconcile="keep_original"))
    cluster.register(job(user="new", Reconcile="keep_original")).rest()

    cluster.back(1).rest()

    assert cluster.statuses() == ["complete", "complete", "running"]


def test_a_report_before_the_heartbeat_leaves_an_allocation_unknown():
    cluster = disconnected(job())

    cluster.report(cluster.original, client_status="running").rest()

    assert cluster.statuses() == ["unknown", "running"]


def test_an_unknown_allocation_gets_no_replacement_on_its_own_node_before_the_agent_reports():
    cluster = running(job())
    cluster.purge(2)

    cluster.miss(1).rest().set_status(1, NodeStatus.READY).rest()

    assert cluster.statuses() == ["unknown"]


def test_an_allocation_that_reconnects_during_planning_can_still_be_updated():
    cluster = running(job())
    cluster.miss(1).now_ns += RESCHEDULE_DELAY_S * SECOND_NS
    scheduling = Scheduling(cluster.pending()[0])
    plan = finish(
        scheduling.plan(cluster.state.shallow_copy(), cluster.index, cluster.now_ns)
    )
    assert plan is not None

    cluster.back(1).propose(scheduling, plan)
    cluster.rest().register(job(user="new")).rest()

    assert [one.job_version for one in cluster.live()] == [1]


@around(RECONNECTED_WORK_VERSION)
@pytest.mark.parametrize(
    ("kind", "status"), [("service", "running"), ("batch", "complete")]
)
def test_a_plan_does_not_replace_an_allocation_that_has_reconnected_since(
    kind, status, version, is_new
):
    cluster = running(job(kind))
    build.set_version(cluster.state, version)
    cluster.miss(1).now_ns += RESCHEDULE_DELAY_S * SECOND_NS
    scheduling = Scheduling(cluster.pending()[0])
    plan = finish(
        scheduling.plan(cluster.state.shallow_copy(), cluster.index, cluster.now_ns)
    )
    assert plan.plan.placements

    cluster.back(1, status).propose(scheduling, plan)

    assert cluster.statuses() == ([status] if is_new else [status, "pending"])


@around(RECONNECTED_WORK_VERSION)
@pytest.mark.parametrize(
    ("kind", "status"), [("service", "running"), ("batch", "complete")]
)
def test_a_plan_does_not_give_up_a_migrating_allocation_that_has_reconnected_since(
    kind, status, version, is_new
):
    cluster = running(job(kind))
    build.set_version(cluster.state, version)
    cluster.miss(1).drain(1, deadline_s=-1).move()
    evaluation = cluster.pending()[0]
    scheduling = Scheduling(evaluation)
    plan = cluster.plan(scheduling, evaluation)
    assert [stop.is_lost for stop in plan.plan.stops] == [True]

    cluster.back(1, status).propose(scheduling, plan)

    assert (cluster.statuses() == [status]) is is_new
    is_done = is_new and status == "complete"
    assert len(cluster.rest().live()) == (0 if is_done else 1)


def test_with_replace_false_an_allocation_stays_unknown_until_an_operator_stops_it():
    cluster = disconnected(job(Replace=False))
    cluster.now_ns += 2 * HOUR_NS
    cluster.register(job(user="new", Replace=False)).rest()
    assert cluster.statuses() == ["unknown"]

    ids = (cluster.original.id,)
    cluster.accept(MarkAllocations(at_ns=cluster.now_ns, ids=ids, seed=b"stop"))
    cluster.rest()

    assert (cluster.status, cluster.statuses()) == ("down", ["lost", "running"])


@pytest.mark.sweep
@pytest.mark.parametrize(
    "act",
    [
        Cluster.deregister,
        lambda cluster: cluster.register(job(count=0)),
        lambda cluster: cluster.purge(1),
        lambda cluster: cluster.set_status(1, NodeStatus.DOWN),
        lambda cluster: cluster.drain(1),
    ],
)
def test_an_unwanted_unknown_allocation_is_lost_and_leaves_no_evaluation_pending(act):
    cluster = disconnected(job())

    act(cluster).rest()

    assert cluster.original.client_status == "lost"
    assert cluster.evaluations("pending") == []


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(20))
def test_each_instance_runs_once_after_random_disconnects_and_updates(seed):
    rng = random.Random(seed)
    block = rng.choice([{}, {"Replace": False}, {"Reconcile": "keep_replacement"}])
    block["update"] = rng.choice(
        [None, {"MaxParallel": 1}, {"Canary": 1, "AutoPromote": True}]
    )
    cluster = running(job(count=3, **block))
    cluster.add(roomy(3))
    for _ in range(40):
        number = rng.randint(1, 3)
        match rng.randrange(9):
            case 0 | 1:
                cluster.miss(number)
            case 2:
                cluster.back(number, rng.choice(["running", "running", "failed"]))
            case 3:
                cluster.set_status(number, NodeStatus.READY)
            case 4:
                cluster.register(job("service", rng.choice("ab"), number, **block))
            case 5:
                cluster.now_ns += HOUR_NS // 2
            case _:
                cluster.rest()

    for number in (1, 2, 3):
        cluster.back(number).rest()
    cluster.register(job(user="last", count=3, **block)).rest()

    version = cluster.state.jobs[JOB].version
    found = sorted(
        (one.index, one.job_version, one.client_status) for one in cluster.live()
    )
    assert found == [(index, version, "running") for index in range(3)]
    assert cluster.evaluations("failed") == []


def test_the_wait_for_stop_on_client_after_begins_anew_if_the_node_was_back_meanwhile():
    """The agent has had contact, but may not have read the stop."""
    cluster = doubting.running(doubting.job(StopAfterClientDisconnect=600 * SECOND_NS))
    cluster.lose(1).rest().after(300)

    cluster.set_status(1, NodeStatus.READY).hear(1).lose(1).rest()

    assert not cluster.after(600).live()
    assert cluster.after(10).live()
