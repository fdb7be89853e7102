"""Tests how the cost of planning grows with a job's size, by counting Python
calls for two sizes.
"""

import sys
from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from nodestate.model.job import JobType, MigrateStrategy
from nodestate.planning.deployments import (
    awaited_in_order,
    plan_deployments,
    view_deployment,
)
from nodestate.planning.drains import drain_commands, plan_drains
from nodestate.planning.fleet import FleetCache
from nodestate.planning.reconciled import in_order
from nodestate.planning.scheduling import Scheduling
from nodestate.planning.vacancies import Endings, find_vacancies
from nodestate.planning.views import JobViews
from tests.planning.clusters import JOB, roomy
from tests.planning.rolling import Rolling, service, with_group
from tests.planning.works import SECOND_NS, group, job
from tests.runner import sweeps

GROWTH = sweeps.size(4, 2)
NODE_COUNTS = (110, 110 * GROWTH)
PER_NODE = 3


class Counted(Rolling):
    """Counts what the leader and the state machine do, but not what the test does."""

    def __init__(self):
        super().__init__()
        self.fleet, self.views = FleetCache(), JobViews()
        self.costs, self.longest = {}, {}
        self.call_count = self.step_max = 0
        self.is_counting = False
        self.reported_count = 0

    @contextmanager
    def step(self):
        before, earlier = self.call_count, sys.getprofile()
        sys.setprofile(self._count if self.is_counting else earlier)
        try:
            yield
        finally:
            sys.setprofile(earlier)
            self.step_max = max(self.step_max, self.call_count - before)

    def _count(self, _frame, event, _argument):
        self.call_count += event == "call"

    @contextmanager
    def measuring(self, name):
        self.call_count, self.step_max, self.is_counting = 0, 0, True
        yield
        self.costs[name], self.longest[name] = self.call_count, self.step_max
        self.is_counting = False

    def finish(self, work):
        while True:
            with self.step():
                try:
                    next(work)
                except StopIteration as end:
                    return end.value

    def apply(self, command):
        with self.step():
            return super().apply(command)

    def plan(self, scheduling, evaluation):
        scheduling._fleet = self.fleet
        return self.finish(self._planning(scheduling, evaluation.job_key))

    def _planning(self, scheduling: Scheduling, key):
        roster = self.rosters.take(self.state, key)
        with self.views.open(self.state, key) as view:
            yield
            return (yield from scheduling.plan(view, self.index, self.now_ns, roster))

    def turn(self):
        """One pass of the watcher, of the drainer and of the scheduler; then agents report."""
        if self.finish(plan_deployments(self.state, self.now_ns)).ids:
            self.watch()
        plan = self.finish(plan_drains(self.state, self.now_ns, self.waiting_drains))
        for command in drain_commands(plan, self.now_ns, self._seed):
            self.accept(command)
        self.settle()
        new = list(self.state.allocations.values())[self.reported_count :]
        self.reported_count += len(new)
        self.judge(*new)
        return new


def web(command, count, **fields):
    wanted = service(command, count, max_parallel=2)
    return replace(
        with_group(wanted, migrate=MigrateStrategy(max_parallel=2)), **fields
    )


def measure(node_count):
    cluster, count = Counted(), node_count * PER_NODE
    known = {"nomad.revision": "1"}
    cluster.add(*(roomy(one, 10_000, attributes=known) for one in range(node_count)))
    with cluster.measuring("placing"):
        cluster.register(web("old", count)).settle()
    with cluster.measuring("listing what a deployment waits for"):
        with cluster.step():
            (progress,) = view_deployment(cluster.state, cluster.deployment)
        awaited = cluster.finish(awaited_in_order(cluster.state, progress))
    assert awaited == in_order(cluster.live())
    cluster.turn()
    cluster.turn()
    with cluster.measuring("updating in place"):
        cluster.register(web("old", count, priority=70)).settle()
    cluster.judge(*cluster.live()).turn()

    failing = cluster.live()[0]
    with cluster.measuring("one reschedule"):
        cluster.fail(failing).settle()
        cluster.now_ns += 60 * SECOND_NS
        assert len(cluster.turn()) == 1

    for number in range(node_count // 10):
        cluster.drain(number)
    cluster.turn()
    with cluster.measuring("a step of a drain"):
        assert len(cluster.turn()) == 2
    with cluster.measuring("a forced drain"):
        for number in range(node_count // 3):
            cluster.drain(number, -1)
        cluster.turn()

    cluster.register(web("new", count)).turn()
    cluster.turn()
    with cluster.measuring("a step of a rolling update"):
        assert len(cluster.turn()) == 2
    with cluster.measuring("showing a deployment"), cluster.step():
        view_deployment(cluster.state, cluster.deployment)

    with cluster.measuring("stopping"):
        cluster.deregister().settle()
    assert not cluster.live(JOB)

    with cluster.measuring("placing a system job"):
        cluster.register(job(group(count=1), kind=JobType.SYSTEM, id="s")).settle()
    with cluster.measuring("a new node for a system job"):
        cluster.add(roomy(node_count)).settle()
    return cluster


@pytest.fixture(scope="module")
def measured():
    with pytest.MonkeyPatch.context() as patch:
        for name in (
            "plan.PLACEMENTS_MAX",
            "plan.STOPS_MAX",
            "drains.MARKS_PER_COMMAND_MAX",
            "drains.DRAINS_PER_COMMAND_MAX",
        ):
            patch.setattr(f"nodestate.planning.{name}", 8)
        patch.setattr("nodestate.model.steps.RUN_RECORDS", 64)
        return [measure(count) for count in NODE_COUNTS]


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "placing",
        "updating in place",
        "a forced drain",
        "stopping",
        "listing what a deployment waits for",
        "placing a system job",
    ],
)
def test_whole_job_changes_cost_linear_time_in_steps_of_constant_size(measured, name):
    small, large = measured

    assert large.costs[name] < 1.25 * GROWTH * small.costs[name]
    assert large.longest[name] < 1.5 * small.longest[name]


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "one reschedule",
        "a step of a drain",
        "a step of a rolling update",
        "showing a deployment",
        "a new node for a system job",
    ],
)
def test_a_small_change_costs_the_same_in_a_larger_job(measured, name):
    small, large = measured

    assert large.costs[name] < 1.25 * small.costs[name]


def test_only_the_first_search_for_vacancies_reads_allocations():
    def cost(count):
        cluster, endings = Counted(), Endings()
        cluster.add(roomy(1, 10_000)).register(job(group(count=count))).settle()
        cluster.finish(find_vacancies(cluster.state, 0, endings))
        with cluster.measuring("search"):
            cluster.finish(find_vacancies(cluster.state, 0, endings))
        return cluster.costs["search"]

    assert cost(2) == cost(20)


def drain_cost(node_count, **asked):
    """Return the calls for each allocation that a drain of a tenth of the nodes moves."""
    cluster, migrate = Counted(), MigrateStrategy(max_parallel=10)
    cluster.add(*(roomy(one, 10_000) for one in range(node_count)))
    cluster.register(with_group(web("old", node_count * PER_NODE), migrate=migrate))
    cluster.turn()
    cluster.turn()
    with cluster.measuring("draining"):
        for number in range(node_count // 10):
            cluster.drain(number, **asked)
        while cluster.state.draining_keys:
            cluster.turn()
            stopping = (x for x in cluster.state.allocations.values() if x.is_stopping)
            cluster.report(*stopping, client_status="complete")
    return cluster.call_count / (cluster.reported_count - node_count * PER_NODE)


@pytest.mark.slow
def test_a_start_first_drain_costs_little_more_than_a_plain_one_and_scales_with_its_work():
    small, large = (drain_cost(count, start_first=True) for count in NODE_COUNTS)

    assert large < 1.3 * drain_cost(NODE_COUNTS[1])
    assert large < 1.2 * small
