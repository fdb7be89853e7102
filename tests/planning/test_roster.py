"""Tests that the scheduler plans the same with a roster, its cache of a job's
allocations, as without one.
"""

import copy
from collections import Counter

import pytest
from msgspec.structs import replace

from nodestate.model.command import EvaluateJob, MarkAllocations
from nodestate.model.job import JobKey, JobType
from nodestate.planning.views import JobViews
from tests.build import VERSIONS
from tests.fsm.saving import restoring
from tests.planning.clusters import JOB, roomy
from tests.planning.rolling import Rolling, running, service, with_group
from tests.planning.test_rollout_stories import NODE_COUNT, Story
from tests.runner import sweeps
from tests.steps import finish


@pytest.fixture(autouse=True)
def _keep_rosters_of_small_jobs(monkeypatch):
    monkeypatch.setattr("nodestate.planning.roster.ROSTER_ALLOCATIONS_MIN", 0)


class Compared(Story):
    """Each plan is computed twice, and the state changes while the roster catches up."""

    def __init__(self, seed, kind):
        self.kind, self.steady_count, self.saved = kind, 0, None
        super().__init__(seed, version=VERSIONS[seed % len(VERSIONS)])

    apply = Rolling.apply

    def register(self, job):
        kind = self.kind if self.rng.random() < 0.9 else self.rng.choice(list(JobType))
        count = 1 if kind.runs_on_every_node else self.rng.choice((3, 9, 9, 12))
        job = replace(with_group(job, count=count), type=kind)
        if self.rng.random() < 0.3:
            other = replace(job.task_groups[0], name="api", count=min(count, 4))
            job = replace(job, task_groups=(*job.task_groups, other))
        known = self.state.job(JOB)
        if known is not None and known.type is not kind:
            self.deregister(is_purge=True)
        return super().register(job)

    def happen(self):
        number, live = self.rng.randrange(NODE_COUNT), self.live()
        match self.rng.randrange(25):
            case 0 if live:
                self.ask(MarkAllocations, ids=(self.rng.choice(live).id,))
            case 1:
                self.purge(number).ask(EvaluateJob)
                self.settle().add(roomy(number))
            case 2:
                self.add(roomy(number, datacenter=self.rng.choice(("dc1", "far"))))
            case 3:
                commands, self.saved = self.saved or (), restoring(self.state)
                for command in commands:
                    self.accept(command)
            case 4 | 5 | 6:
                self.rest()
            case _:
                super().happen()
        self.ask(EvaluateJob)

    def plan(self, scheduling, evaluation):
        frozen, index, now_ns = self.state.shallow_copy(), self.index, self.now_ns
        twin = copy.copy(scheduling)
        twin._backlog = None
        roster = self.rosters.take(self.state, JOB)
        with JobViews().open(self.state, JOB) as view:
            if self.rng.random() < 0.1:
                self.fail(*self.live()[:1])
            command = finish(scheduling.plan(view, index, now_ns, roster))
        assert command == finish(twin.plan(frozen, index, now_ns))
        allocations = frozen.allocations_of(JOB)
        assert {
            (name, key): count
            for name, counts in roster.counts.items()
            for key, count in counts.items()
        } == Counter(
            (one.task_group, one.node_key) for one in allocations if not one.is_terminal
        )
        self.steady_count += len(allocations) - len(finish(roster.to_reconcile())[0])
        return command

    def propose(self, scheduling, command):
        Rolling.propose(self, scheduling, command)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "seed_count"),
    [
        (JobType.SERVICE, 18),
        (JobType.BATCH, 6),
        (JobType.SYSTEM, 6),
        (JobType.SYSBATCH, 2),
    ],
)
def test_plans_with_a_cached_roster_equal_plans_from_scratch(kind, seed_count):
    steady_count = 0
    seeds = sweeps.sliced(range(seed_count))
    for seed in seeds:
        story = Compared(seed, kind)
        for _ in range(40):
            story.happen()
            if story.rng.random() < 0.6:
                story.lead()
        steady_count += story.steady_count
    assert steady_count > 10 * seed_count or not sweeps.is_whole


def test_the_least_recently_used_roster_goes_first(monkeypatch):
    monkeypatch.setattr("nodestate.planning.roster.ROSTERS_ALLOCATIONS_MAX", 8)
    cluster = running(service(count=4))
    for id_ in "bc":
        cluster.register(replace(service(count=4), id=id_)).rest()

    def take(id_):
        return cluster.rosters.take(cluster.state, JobKey(("default", id_)))

    first, second = take("job"), take("b")
    assert take("job") is first
    take("c")

    assert take("job") is first
    assert take("b") is not second


def test_closing_the_rosters_removes_their_change_callback():
    cluster = running(service())
    count = len(cluster.state.on_change)

    cluster.rosters.close()

    assert len(cluster.state.on_change) == count - 1
