"""Tests that new work avoids a node suspected to be unreachable, and that its work is not
stopped or given up.
"""

import pytest
from msgspec.structs import replace

from nodestate.model.command import (
    ConditionReport,
    MissHeartbeats,
    SetConditions,
    SuspectNodes,
)
from nodestate.model.conditions import SERVERS_SOURCE, UNREACHABLE
from nodestate.model.job import JobType
from nodestate.model.versions import LIVENESS_VERSION
from nodestate.planning import roster
from nodestate.planning.demands import demand_of
from nodestate.planning.deployments import DeploymentWaits
from nodestate.planning.room import find_room
from nodestate.planning.scheduling import Scheduling
from tests.build import SECOND_NS, new_state
from tests.planning.clusters import roomy
from tests.planning.rolling import Rolling, home, running, service, with_group
from tests.planning.test_default_deployments import service as without_block
from tests.planning.test_gaps import verdict
from tests.planning.test_present_health import WITH_AND_WITHOUT_UPDATES, Checked
from tests.planning.test_preview import HOUR, LOST
from tests.planning.test_start_first import STICKY, Moving, web
from tests.planning.test_system_rollouts import outcome, system
from tests.steps import finish

REASON = {"node is unreachable": 1}
BOTH_VERSIONS = pytest.mark.parametrize(
    "version", [LIVENESS_VERSION - 1, LIVENESS_VERSION]
)


@pytest.fixture(autouse=True, params=[0, 64], ids=["roster", "plain"])
def _rosters(request, monkeypatch):
    monkeypatch.setattr(roster, "ROSTER_ALLOCATIONS_MIN", request.param)


def suspect(cluster, number):
    return cluster.do(SuspectNodes, keys=(cluster.key(number),))


def hear(cluster, number):
    return cluster.do(SuspectNodes, keys=(), heard=(cluster.key(number),))


def lose(cluster, number, **fields):
    return cluster.do(MissHeartbeats, keys=(cluster.key(number),), **fields)


def say_unreachable(cluster, number):
    """Write the condition as a user can, also in an older state."""
    report = ConditionReport(UNREACHABLE, healthy=False, source=SERVERS_SOURCE)
    key = cluster.key(number)
    cluster.accept(SetConditions(at_ns=cluster.now_ns, key=key, reports=(report,)))
    return cluster


def fleet(count, **options):
    return Rolling(new_state(**options)).add(*map(roomy, range(count)))


def homes(cluster):
    return sorted(map(home, cluster.live()))


def reasons(cluster):
    failed = [x.failed_tg_allocs for x in cluster.evaluations() if x.failed_tg_allocs]
    return failed[-1]["web"].constraint_filtered


def planned(cluster):
    """Return the plan for the one pending evaluation, without applying it."""
    (evaluation,) = cluster.pending()
    return cluster.plan(Scheduling(evaluation), evaluation)


def of_kind(kind):
    wanted = system("old") if kind.runs_on_every_node else service(count=1)
    if kind.runs_to_completion:
        wanted = with_group(wanted, update=None, migrate=None)
    return replace(wanted, type=kind)


# Placement


@pytest.mark.parametrize(
    "kind", [JobType.SERVICE, JobType.BATCH, JobType.SYSTEM, JobType.SYSBATCH]
)
def test_work_waits_for_a_suspected_node_and_says_why(kind):
    cluster = suspect(fleet(1), 0).register(of_kind(kind)).lead()
    assert (homes(cluster), reasons(cluster)) == ([], REASON)

    assert homes(hear(cluster, 0).lead()) == [0]


@pytest.mark.parametrize("kind", [JobType.SYSTEM, JobType.SYSBATCH])
def test_a_system_or_sysbatch_job_stays_blocked_on_a_suspected_node_until_it_is_down(
    kind,
):
    cluster = suspect(fleet(2), 0).register(of_kind(kind)).lead()
    assert (homes(cluster), reasons(cluster)) == ([1], REASON)

    assert not lose(cluster, 0).lead().evaluations("blocked")


def test_a_sysbatch_job_runs_on_a_node_that_returns_from_a_network_doubt():
    cluster = suspect(fleet(2), 0).register(of_kind(JobType.SYSBATCH)).lead()

    lose(cluster, 0, doubt_ns=600 * SECOND_NS).lead().add(roomy(0))

    assert homes(cluster.lead()) == [0, 1]


@BOTH_VERSIONS
def test_a_stale_plan_places_nothing_on_a_node_that_is_suspected_since(version):
    cluster = fleet(1, version=version).register(service(count=1))
    command = planned(cluster)

    say_unreachable(cluster, 0).accept(command)

    assert bool(cluster.live()) == (version < LIVENESS_VERSION)


@pytest.mark.parametrize("wanted", [service(count=2), system("old")])
def test_an_update_in_place_replaces_nothing_on_a_suspected_node(wanted):
    cluster = running(wanted, node_count=2)
    ids = {one.id for one in cluster.live()}

    suspect(cluster, 0).lead().register(replace(wanted, priority=51)).lead()

    assert {(x.id, x.job_version) for x in cluster.live()} == {(x, 1) for x in ids}


@pytest.mark.parametrize(("end", "number"), [(hear, 0), (lose, 1)])
def test_a_sticky_disk_waits_for_its_suspected_node(end, number):
    cluster = Moving(web(**STICKY), others=1)
    suspect(cluster.fail(cluster.old), 0).lead().wait(60)
    (blocked,) = cluster.evaluations("blocked")
    assert homes(cluster) == []
    assert demand_of(cluster.state, blocked) is None, "it speaks for no other job"

    assert homes(end(cluster, 0).lead()) == [number]


def test_a_rules_drain_finds_no_room_on_a_suspected_node():
    cluster = suspect(Moving(others=1), 1)
    asked = cluster.index, cluster.now_ns, [cluster.key(0)], HOUR

    assert finish(find_room(cluster.state, *asked)).lack


# Updates


@pytest.mark.sweep
@pytest.mark.parametrize("number", [0, 1])
def test_a_suspected_instance_uses_up_an_updates_limit_and_is_not_replaced(number):
    cluster = suspect(Checked(web(count=3), here=1 + number), number)
    cluster.add(roomy(2)).lead().register(web("new", count=3))

    assert cluster.stopped() == []
    assert cluster.waits() is DeploymentWaits.HEALTH
    assert hear(cluster, number).rest().versions() == [2, 2, 2]


def test_a_large_jobs_roster_learns_of_a_suspicion():
    cluster = Checked(web(count=3), here=2).register(web("new", count=3)).lead()

    suspect(cluster.add(roomy(2)), 0).judge(*cluster.unjudged()).lead()

    assert sorted(cluster.versions()) == [1, 1, 2]


@pytest.mark.sweep
@pytest.mark.parametrize("number", [0, 1], ids=["itself", "another"])
def test_a_stale_update_plan_stops_no_instance_once_a_node_of_the_job_is_suspected(
    number,
):
    cluster = Checked(web(count=2), here=1).set_eligibility(1, "ineligible")
    command = planned(cluster.add(roomy(2)).lead().register(web("new", count=2)))

    suspect(cluster, number).accept(command)

    assert cluster.versions() == [1, 1]


def test_no_canary_on_a_suspected_node_is_promoted_automatically():
    update = {"canary": 1, "auto_promote": True}
    cluster = Moving(web(update=update), others=1).set_eligibility(0, "ineligible")
    cluster.register(web("new", update=update)).lead()

    suspect(cluster.judge(*cluster.canaries()), 1).lead()
    assert not cluster.progress.promoted

    assert hear(cluster, 1).lead().progress.promoted


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("end", "after"), [(hear, (3, [1, 1, 1])), (lose, (2, [1, 1]))]
)
def test_a_system_deployment_waits_until_a_suspected_node_is_heard_or_lost(end, after):
    cluster = suspect(running(system("old"), node_count=3), 0)

    assert outcome(cluster.register(system("new")).rest()) == ("running", 3, [0, 1, 1])
    assert outcome(end(cluster, 0).rest()) == ("successful", *after)


def test_a_system_deployment_pauses_while_an_updated_node_is_suspected():
    cluster = running(system("old"), node_count=2).register(system("new")).lead()

    suspect(cluster.judge(*cluster.unjudged()), 0).lead()

    assert outcome(cluster) == ("running", 2, [1, 0])


# Drains


@pytest.mark.sweep
@WITH_AND_WITHOUT_UPDATES
@pytest.mark.parametrize("number", [0, 1], ids=["itself", "another"])
def test_a_suspected_instance_uses_up_a_drains_limit(update, number):
    cluster = Checked(web(count=2, update=update), here=1).add(roomy(2))

    assert suspect(cluster, number).drain(0).stopped() == []
    assert hear(cluster, number).stopped() == [0]


@WITH_AND_WITHOUT_UPDATES
def test_in_an_older_state_version_the_unreachable_condition_holds_up_no_drain(update):
    cluster = Checked(web(count=2, update=update), 1, LIVENESS_VERSION - 1)

    assert say_unreachable(cluster, 1).drain(0).stopped() == [0]


def test_an_original_runs_on_while_its_healthy_copy_is_suspected():
    cluster = Moving().begin()
    number = home(cluster.copy)

    suspect(cluster.judge(cluster.copy), number).lead()
    assert not cluster.old.is_server_terminal

    assert hear(cluster, number).lead().old.is_server_terminal


@pytest.mark.sweep
@pytest.mark.parametrize("strategy", [LOST, replace(HOUR, deadline=-1)])
@pytest.mark.parametrize(("number", "least"), [(0, 1), (1, 0)])
def test_a_preview_does_not_count_on_a_suspected_instance(strategy, number, least):
    cluster = suspect(Checked(web(count=2), here=1).add(roomy(2)), number)

    found = verdict(cluster, strategy)

    assert (found.before, found.least) == (2, least)


def test_no_health_is_presumed_on_a_suspected_node():
    cluster = fleet(1).register(without_block(Count=1)).lead()
    cluster.report(*cluster.live(), client_status="running")

    suspect(cluster, 0).wait(60)
    assert cluster.unjudged()

    assert not hear(cluster, 0).lead().unjudged()
