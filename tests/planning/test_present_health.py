"""Tests that drains, previews and updates use the current results of checks, not the
first health verdict.
"""

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm.availability import first_verdict
from nodestate.model.allocation import (
    DeploymentStatus,
    Health,
    Standing,
    present_health,
)
from nodestate.model.command import (
    MarkAllocations,
    PromoteDeployment,
    SetAllocationHealth,
)
from nodestate.model.job import JobType
from nodestate.model.versions import LATEST_VERSION, PRESENT_HEALTH_VERSION
from nodestate.planning import roster
from nodestate.planning.drain_progress import view_drain
from nodestate.planning.moves import missing_work
from tests.build import new_state
from tests.planning.clusters import roomy
from tests.planning.rolling import DEADLINE_S, Rolling, home, service
from tests.planning.test_gaps import FIRST, NEVER_AGAIN, verdict
from tests.planning.test_preview import HOUR, LOST
from tests.planning.test_start_first import web
from tests.steps import finish

FAILING, RECOVERING, PASSING = (one.value for one in Standing)
WITH_AND_WITHOUT_UPDATES = pytest.mark.parametrize("update", [{}, {"max_parallel": 0}])


class Checked(Rolling):
    """Its first `here` instances run on node 0, and the others on node 1."""

    def __init__(self, wanted, here=None, version=LATEST_VERSION):
        super().__init__(new_state(version=version))
        group = wanted.task_groups[0]
        first = replace(
            wanted, task_groups=(replace(group, count=here or group.count),)
        )
        self.add(roomy(0, 10_000)).register(first).rest()
        self.set_eligibility(0, "ineligible")
        self.add(roomy(1, 10_000)).register(wanted).rest()
        self.first = self.instances()

    def tell(self, checks, *allocations, status="running"):
        for one in allocations:
            first = first_verdict(self.now(one))
            told = DeploymentStatus(healthy=first, checks=checks)
            self.report(one, client_status=status, deployment_status=told)
        return self

    def late(self, checks, *allocations):
        """Have them miss their `healthy_deadline`, and then stand so."""
        return self.judge(*allocations, is_healthy=False).tell(checks, *allocations)

    def now(self, allocation):
        return self.state.allocations[allocation.id]

    def stopped(self):
        """Let the leader act, and return the numbers of the first allocations that stop."""
        self.lead()
        return [x.index for x in self.first if self.now(x).is_server_terminal]

    def waits_for(self):
        return view_drain(self.state, self.key(0), self.now_ns).groups[0].waits


# The record


@pytest.mark.parametrize(
    ("first", "checks", "expected"),
    [
        (True, UNSET, Health.HEALTHY),
        (False, UNSET, Health.NEVER_HEALTHY),
        (True, FAILING, Health.FAILING),
        (True, RECOVERING, Health.RECOVERING),
        (False, PASSING, Health.HEALTHY),
        (True, "of a later release", Health.HEALTHY),
    ],
)
def test_reported_checks_override_the_first_health_verdict(first, checks, expected):
    cluster = Checked(web())
    (one,) = cluster.first
    before = cluster.judge(one, is_healthy=first).now(one)

    after = cluster.tell(checks, one).now(one)

    assert present_health(after) is expected
    assert replace(after.deployment_status, checks=UNSET) == before.deployment_status
    assert after.alloc_modify_index == before.alloc_modify_index


def test_an_older_state_version_ignores_check_results_after_the_first_health_verdict():
    cluster = Checked(web(), version=PRESENT_HEALTH_VERSION - 1)
    (one,) = cluster.first

    assert cluster.tell(FAILING, one).now(one) == one


def test_only_a_report_with_a_health_verdict_changes_an_allocations_present_health():
    cluster = Checked(web())
    (one,) = cluster.first

    cluster.tell(FAILING, one).judge(one, is_healthy=None)
    assert present_health(cluster.now(one)) is Health.FAILING
    cluster.judge(one)  # by an older agent
    assert present_health(cluster.now(one)) is Health.HEALTHY


@pytest.mark.parametrize(
    ("first", "expected"), [(None, Health.UNJUDGED), (False, Health.HEALTHY)]
)
def test_checks_in_a_first_report_count_only_with_a_health_verdict(first, expected):
    cluster = Checked(web())
    (one,) = cluster.register(web("new")).lead().unjudged()
    told = DeploymentStatus(healthy=first, checks=PASSING)

    cluster.report(one, client_status="running", deployment_status=told)

    assert present_health(cluster.now(one)) is expected


def test_a_report_of_checks_does_not_undo_an_operators_verdict():
    cluster = Checked(web(count=2))
    (one,) = cluster.register(web("new", 2)).lead().unjudged()
    cluster.judge(one, is_healthy=False).ask(SetAllocationHealth, healthy_ids=(one.id,))
    told = DeploymentStatus(healthy=False, checks=PASSING)

    cluster.report(one, client_status="running", deployment_status=told)

    assert first_verdict(cluster.now(one)) is True


def test_an_update_in_place_sets_was_healthy_from_the_present_check_results():
    cluster = Checked(web(count=2))
    sick, late = cluster.first
    cluster.tell(FAILING, sick).late(PASSING, late).register(web(count=3)).lead()

    assert [cluster.now(x).was_healthy for x in (sick, late)] == [False, True]


# Drains


def test_instances_that_became_healthy_late_migrate_one_at_a_time():
    cluster = Checked(web(count=3))
    cluster.late(PASSING, *cluster.first)

    found = verdict(cluster, HOUR)
    assert (found.gap, found.before, found.least) == ("fewer", 3, 2)
    assert "healthy" not in found.advice
    assert len(cluster.drain(0).stopped()) == 1


def test_an_instance_that_became_healthy_late_on_another_node_delays_no_drain():
    cluster = Checked(web(count=2), here=1)

    assert cluster.late(PASSING, cluster.first[1]).drain(0).stopped() == [0]


@WITH_AND_WITHOUT_UPDATES
def test_a_drain_waits_until_another_instance_has_recovered(update):
    cluster = Checked(web(count=2, update=update), here=1)
    other = cluster.first[1]

    assert cluster.tell(FAILING, other).drain(0).stopped() == []
    assert cluster.waits_for() == "health"
    assert cluster.tell(RECOVERING, other).stopped() == []
    assert cluster.tell(PASSING, other).stopped() == [0]


@pytest.mark.sweep
@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("at_once", [1, 2])
@WITH_AND_WITHOUT_UPDATES
def test_a_drain_moves_max_parallel_instances_if_all_checks_fail(
    update, at_once, is_late
):
    cluster = Checked(web(count=3, at_once=at_once, update=update))
    if is_late:
        cluster.late(PASSING, *cluster.first)

    assert len(cluster.tell(FAILING, *cluster.first).drain(0).stopped()) == at_once


def test_a_stale_migration_command_marks_no_more_than_the_checks_allow():
    cluster = Checked(web(count=3))
    ids = tuple(one.id for one in cluster.first)
    cluster.tell(FAILING, *cluster.first).drain(0)

    cluster.do(MarkAllocations, ids=ids, is_drain=True, is_paced=True)

    assert sum(one.is_migrating for one in cluster.live()) == 1


def test_a_drain_moves_no_instance_while_the_checks_of_all_have_only_just_begun_to_pass():
    cluster = Checked(web(count=2))

    assert cluster.tell(RECOVERING, *cluster.first).drain(0).stopped() == []
    assert len(cluster.tell(PASSING, *cluster.first).stopped()) == 1


@pytest.mark.parametrize("status", ["running", "pending"])
@pytest.mark.parametrize(("at_once", "expected"), [(1, [2]), (2, [0, 2])])
def test_a_drain_moves_the_sick_instance_first(at_once, expected, status):
    cluster = Checked(web(count=3, at_once=at_once))
    cluster.first.sort(key=lambda one: (one.create_index, one.id))
    cluster.tell(FAILING, cluster.first[2], status=status)

    stopped = cluster.drain(0).stopped()

    assert stopped == [cluster.first[one].index for one in expected]


def test_sick_instances_go_on_moving_when_their_replacements_are_sick_too():
    cluster = Checked(web(count=2))
    cluster.tell(FAILING, *cluster.first).drain(0).lead()

    assert len(cluster.judge(*cluster.unjudged(), is_healthy=False).stopped()) == 2


@pytest.mark.parametrize("checks", [PASSING, RECOVERING, FAILING])
def test_an_instance_that_became_healthy_late_gets_its_replacement_started_first(
    checks,
):
    cluster = Checked(web())
    cluster.late(checks, *cluster.first).drain(0, start_first=True)

    assert cluster.stopped() == []
    assert cluster.judge(*cluster.unjudged()).stopped() == [0]


def test_a_copy_takes_over_only_while_it_is_healthy():
    cluster = Checked(web())
    (copy,) = cluster.drain(0, start_first=True).lead().unjudged()

    def lack():
        (group,) = view_drain(cluster.state, cluster.key(0), cluster.now_ns).groups
        return group.outgoing[0].lack

    assert (cluster.judge(copy).tell(FAILING, copy).stopped(), lack()) == (
        [],
        "unhealthy",
    )
    assert (cluster.late(RECOVERING, copy).stopped(), lack()) == ([], "health")
    assert cluster.tell(PASSING, copy).stopped() == [0]


def test_a_sick_instance_holds_up_no_drain_that_starts_first():
    cluster = Checked(web(count=3), here=2)
    cluster.tell(FAILING, cluster.first[2]).drain(0, start_first=True).lead()

    assert len(cluster.unjudged()) == 1
    assert cluster.rest().stopped() == [0, 1]


@pytest.mark.parametrize("is_any_ailing", [False, True])
def test_an_instance_on_a_purged_node_holds_up_a_start_first_migration(is_any_ailing):
    cluster = Checked(web(count=3), here=2)
    if is_any_ailing:
        cluster.tell(RECOVERING, cluster.first[0])
    cluster.purge(home(cluster.first[2])).drain(0, start_first=True).move()

    assert [one for one in cluster.live() if one.is_migrating] == []


@pytest.mark.parametrize("is_first", [False, True])
def test_moved_work_is_missing_while_its_checks_fail(is_first):
    cluster = Checked(web()).drain(0, start_first=is_first)
    (one,) = (cluster if is_first else cluster.rest()).lead().on(0 if is_first else 1)

    def missing():
        return finish(missing_work(cluster.state, cluster.key(0), cluster.now_ns))

    assert not missing()
    cluster.tell(FAILING, one)
    assert missing()


# Previews


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("checks", "number", "strategy", "expected"),
    [
        (FAILING, 1, HOUR, ("outage", 1, 0)),
        (FAILING, 1, LOST, ("outage", 1, 0)),
        (FAILING, 1, FIRST, ("none", 1, 1)),
        (FAILING, 0, HOUR, ("none", 1, 1)),
        (FAILING, 0, LOST, ("none", 1, 1)),
        (RECOVERING, 1, HOUR, ("fewer", 2, 1)),
    ],
)
def test_a_preview_counts_no_instance_whose_checks_fail(
    checks, number, strategy, expected
):
    cluster = Checked(web(count=2), here=1)
    found = verdict(cluster.tell(checks, cluster.first[number]), strategy)

    assert (found.gap, found.before, found.least) == expected
    assert checks == FAILING or "healthy" not in found.advice


# Updates


@pytest.fixture(params=[1, roster.ROSTER_ALLOCATIONS_MIN])
def three(request, monkeypatch):
    """Three instances, reconciled with a roster and without."""
    monkeypatch.setattr(roster, "ROSTER_ALLOCATIONS_MIN", request.param)
    return Checked(web(count=3))


@pytest.mark.parametrize("checks", [FAILING, RECOVERING])
def test_an_update_replaces_the_ailing_instance_first(three, checks):
    three.late(PASSING, three.first[1]).tell(checks, three.first[2])

    assert three.register(web("new", 3)).stopped() == [2]


def test_an_update_stops_one_instance_if_all_checks_fail(three):
    assert three.tell(FAILING, *three.first).register(web("new", 3)).stopped() == [0]
    assert three.rest().versions() == [1, 1, 1]


@pytest.mark.sweep
@pytest.mark.parametrize(("then", "expected"), [(PASSING, [0]), (FAILING, [1])])
def test_an_update_waits_while_several_instances_recover(three, then, expected):
    three.tell(RECOVERING, *three.first).register(web("new", 3))

    assert three.stopped() == []
    assert three.tell(then, *three.first[1:]).stopped() == expected


def test_allocations_that_failed_while_recovering_delay_no_update():
    cluster = Checked(web(count=2, reschedule_policy=NEVER_AGAIN))
    cluster.tell(RECOVERING, *cluster.first).fail(*cluster.first)

    cluster.register(web("new", 2, reschedule_policy=NEVER_AGAIN)).rest()
    assert cluster.versions() == [1, 1]


def test_an_update_waits_for_a_new_instance_that_has_fallen_sick(three):
    (new,) = three.register(web("new", 3)).lead().unjudged()

    assert three.judge(new).tell(FAILING, new).stopped() == [0]
    assert (three.waits(), three.progress.healthy_allocs) == ("health", 1)
    assert three.tell(PASSING, new).stopped() == [0, 1]


def test_an_instance_that_becomes_healthy_late_still_fails_its_deployment(three):
    (new,) = three.register(web("new", 3)).lead().unjudged()

    assert three.late(PASSING, new).stopped() == [0]
    assert three.waits() == "unhealthy"
    three.wait(DEADLINE_S)
    assert three.deployment.status == "failed"


@pytest.mark.parametrize(
    ("first", "checks", "status"),
    [(True, FAILING, "successful"), (False, PASSING, "running")],
)
def test_a_deployments_outcome_follows_first_verdicts_and_not_later_checks(
    three, first, checks, status
):
    (new,) = three.register(web(count=4)).lead().judge(*three.first).unjudged()

    three.judge(new, is_healthy=first).tell(checks, new).lead()

    assert three.deployment.status == status


@pytest.mark.parametrize("checks", [FAILING, RECOVERING])
def test_a_canary_is_promoted_only_while_its_checks_pass(checks):
    cluster = Checked(web())
    update = {"canary": 1, "auto_promote": True}
    (canary,) = cluster.register(web("new", update=update)).lead().unjudged()

    assert cluster.judge(canary).tell(checks, canary).stopped() == []
    assert cluster.waits() == "promotion"
    assert cluster.tell(PASSING, canary).stopped() == [0]


def test_an_operator_can_promote_a_canary_whose_checks_fail():
    cluster = Checked(web())
    (canary,) = cluster.register(web("new", update={"canary": 1})).lead().unjudged()

    cluster.judge(canary).tell(FAILING, canary).ask(PromoteDeployment, is_all=True)

    assert cluster.progress.promoted


def test_a_system_update_replaces_the_sick_instance_first():
    def system(command):
        return replace(service(command, 1), type=JobType.SYSTEM)

    cluster = Checked(system("old"))
    cluster.add(roomy(2), roomy(3)).register(system("mid")).rest()
    cluster.first = sorted(filter(home, cluster.live()), key=home)
    cluster.late(RECOVERING, cluster.first[2]).tell(FAILING, cluster.first[1])

    cluster.register(system("new")).lead()

    assert [home(x) for x in cluster.first if cluster.now(x).is_terminal] == [2]
