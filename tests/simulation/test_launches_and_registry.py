"""Tests the checkers that judge periodic jobs and services by real servers' log, also
with wrong logs.
"""

import msgspec
import pytest
from msgspec.structs import replace

from cluster.checkers.jobs import check_work
from cluster.checkers.launches import GO_ON, LAUNCHED_ONCE, SILENT_S_MAX, LaunchJudge
from cluster.checkers.registry import REGISTRY
from cluster.checkers.verdicts import Result
from cluster.history import Entry, History, Part, Run
from cluster.scenario import Scenario
from cluster.simulation.storm import play
from cluster.workload.jobs import job_of
from cluster.workload.operations import RunJob
from nodestate.fsm import children, services
from nodestate.jobspec.defaults import complete_job
from nodestate.model.command import (
    Launch,
    LaunchJobs,
    RaiseVersion,
    UpdateEvaluations,
    UpdateServices,
)
from nodestate.model.encoding import encode_json
from nodestate.model.service import ServiceInstance, id_prefix
from nodestate.model.text import NANOSECONDS
from nodestate.model.versions import LATEST_VERSION
from nodestate.replication.inspection import redacted
from tests.build import new_state
from tests.planning.clusters import Cluster, roomy

EVERY_S = 3
RUN = RunJob(
    at_ms=0, op=1, server="", job="j", kind="batch", count=1, max_parallel=1, cpu=50
)


def cluster_with(step: RunJob) -> Cluster:
    # The checkers replay the entries, from the first one on.
    cluster = Cluster(new_state(version=0), index=0)
    cluster.accept(RaiseVersion(at_ns=cluster.now_ns, version=LATEST_VERSION))
    job = complete_job(job_of(step) | {"Datacenters": ["*"]})
    return cluster.add(roomy(1)).register(job)


def result(cluster: Cluster, promise: str, healed_ns: int = 1) -> Result:
    shown = [redacted(msgspec.json.decode(encode_json(one))) for one in cluster.entries]
    entries = [
        Entry(index=index, command=msgspec.Raw(msgspec.json.encode(one)))
        for index, one in enumerate(shown, 1)
    ]
    run = Run(engine="real", healed_ns=healed_ns, parts=tuple(Part))
    verdicts = check_work(History(run=run, entries=entries))
    return next(one.result for one in verdicts if one.promise == promise)


# Launches


@pytest.fixture
def periodic():
    return cluster_with(replace(RUN, every_s=EVERY_S))


def launch(cluster: Cluster, late_s: int = 0, now_late_s: int | None = None) -> None:
    """Launch for a second, and at a time, that many seconds after the one that is due."""
    (cursor,) = cluster.state.launch_cursors.values()
    due_s = (cursor.after_s // EVERY_S + 1) * EVERY_S
    now_s = due_s + (late_s if now_late_s is None else now_late_s)
    cluster.now_ns = now_s * NANOSECONDS
    cluster.do(LaunchJobs, launches=(Launch(cursor, due_s + late_s),))


def idle(cluster: Cluster, steps_s: list[int]) -> None:
    """Add entries that change nothing, each that many seconds after the last."""
    for step_s in steps_s:
        cluster.now_ns += step_s * NANOSECONDS
        cluster.apply(UpdateEvaluations(at_ns=cluster.now_ns, changes=()))


def test_punctual_or_merged_launches_pass_the_check(periodic):
    assert result(periodic, LAUNCHED_ONCE) is Result.INCONCLUSIVE
    for late_s in (0, 0, EVERY_S + 1, 0, 3600, -3600, 0):
        launch(periodic, late_s)

    assert result(periodic, LAUNCHED_ONCE) is Result.HELD
    assert result(periodic, GO_ON) is Result.HELD


@pytest.mark.parametrize(
    ("late_s", "now_late_s"), [(1, 1), (-EVERY_S, 0), (-2 * EVERY_S, 0), (0, -1)]
)
def test_a_launch_off_the_timetable_repeated_or_early_is_found(
    periodic, late_s, now_late_s
):
    launch(periodic)
    launch(periodic, late_s, now_late_s)

    assert result(periodic, LAUNCHED_ONCE) is Result.VIOLATED


@pytest.mark.parametrize("count", [0, 2])
def test_a_launch_with_no_child_or_two_is_found(periodic, monkeypatch, count):
    real = children._launch
    monkeypatch.setattr(children, "_launch", lambda *given: real(*given) * count)
    launch(periodic)

    assert result(periodic, LAUNCHED_ONCE) is Result.VIOLATED


def test_a_second_launch_of_a_purged_child_is_found(periodic):
    launch(periodic)
    (child,) = (one for one in periodic.state.jobs.values() if one.parent_id)
    periodic.deregister(child.key, is_purge=True)
    launch(periodic, 3600)
    launch(periodic, -3600 - 2 * EVERY_S)

    assert result(periodic, LAUNCHED_ONCE) is Result.VIOLATED


@pytest.mark.parametrize("is_placed", [False, True])
def test_a_launch_beside_a_child_is_found_where_overlap_is_prohibited(
    monkeypatch, is_placed
):
    cluster = cluster_with(replace(RUN, every_s=EVERY_S, prohibit_overlap=True))
    launch(cluster)
    if is_placed:
        cluster.settle()
    launch(cluster)
    assert result(cluster, LAUNCHED_ONCE) is not Result.VIOLATED

    monkeypatch.setattr(children, "_has_running_child", lambda *_: False)

    assert result(cluster, LAUNCHED_ONCE) is Result.VIOLATED


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("steps_s", "expected"),
    [
        ([1] * (SILENT_S_MAX + 1), Result.VIOLATED),
        ([1] * (SILENT_S_MAX - 1), Result.HELD),
        ([10 * SILENT_S_MAX, 1], Result.HELD),
        ([1, -1] * SILENT_S_MAX * 2, Result.HELD),
    ],
    ids=["too long", "not yet", "no leader", "out of order"],
)
def test_a_periodic_job_that_stops_launching_while_the_log_grows_is_found(
    periodic, steps_s, expected
):
    launch(periodic)
    launch(periodic)
    idle(periodic, steps_s)

    assert result(periodic, GO_ON) is expected


def test_missing_launches_are_found_even_if_the_jobs_launch_cursor_was_dropped(
    periodic, monkeypatch
):
    launch(periodic)
    launch(periodic)
    observe = LaunchJudge.observe

    def without_cursors(judge, command, before, events):
        if isinstance(command, UpdateEvaluations):
            before.launch_cursors.clear()
        return observe(judge, command, before, events)

    monkeypatch.setattr(LaunchJudge, "observe", without_cursors)
    idle(periodic, [1] * (SILENT_S_MAX + 1))

    assert result(periodic, GO_ON) is Result.VIOLATED


def test_a_stopped_periodic_job_is_not_expected_to_launch(periodic):
    (job,) = periodic.state.jobs
    launch(periodic)
    launch(periodic)
    periodic.deregister(job)
    idle(periodic, [1] * (SILENT_S_MAX + 1))

    assert result(periodic, GO_ON) is Result.HELD


# The registry


def registered(*names: str) -> Cluster:
    """Return a running allocation with two services, and these in the registry."""
    cluster = cluster_with(replace(RUN, kind="service", services=("a", "b"))).rest()
    (running,) = cluster.state.allocations.values()
    instances = tuple(
        ServiceInstance(
            id=id_prefix(running.id) + name, alloc_id=running.id, service_name=name
        )
        for name in names
    )
    secret = cluster.entries[1].registrations[0].secret_sha256
    cluster.accept(
        UpdateServices(
            at_ns=cluster.now_ns,
            key=running.node_key,
            secret_sha256=secret,
            instances=instances,
        )
    )
    return cluster


@pytest.mark.parametrize(
    ("names", "expected"),
    [("ab", Result.HELD), ("a", Result.VIOLATED), ("abc", Result.VIOLATED)],
)
def test_a_missing_or_extra_service_instance_is_found(names, expected):
    assert result(registered(*names), REGISTRY) is expected


def test_an_instance_that_outlives_its_allocation_is_found(monkeypatch):
    cluster = registered(*"ab")
    (job,) = cluster.state.jobs
    cluster.deregister(job).rest()
    assert result(cluster, REGISTRY) is Result.INCONCLUSIVE

    monkeypatch.setattr(services, "decide_followed_services", lambda *_: [])

    assert result(cluster, REGISTRY) is Result.VIOLATED


def test_an_instance_of_an_allocation_that_was_told_to_stop_is_found():
    cluster = registered(*"ab")
    (job,) = cluster.state.jobs
    cluster.deregister(job).settle()

    assert result(cluster, REGISTRY) is Result.VIOLATED


def test_the_simulation_finds_a_service_that_is_never_listed(monkeypatch):
    async def write_nothing(*_):
        return 1

    monkeypatch.setattr("nodestate.server.calls.services.update", write_nothing)
    run = replace(RUN, at_ms=1500, server="server1", kind="service", services=("a",))
    scenario = Scenario(
        name="a service", servers=1, duration_ms=1500, has_jobs=True, operations=(run,)
    )

    assert {one.promise for one in play(scenario).violations} == {REGISTRY}


def test_the_registry_is_not_judged_before_healing():
    assert result(registered("a"), REGISTRY, healed_ns=0) is Result.INCONCLUSIVE
