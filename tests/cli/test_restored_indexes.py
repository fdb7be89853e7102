"""Tests that no decision and no exit code depends on the log into which a backup is restored.

A restore into a shorter log caps most indexes, but not those of jobs.
"""

import random
import tomllib
from pathlib import Path

import pytest
from msgspec.structs import replace

from nodestate.cli.job.health import _read_verdict
from nodestate.cli.job.wait_verdict import Done, Failed
from nodestate.client import Client
from nodestate.model.allocation import TaskState
from nodestate.model.batch import Parameterized
from nodestate.model.command import SetJobStability
from nodestate.model.job import JobType
from nodestate.model.node_rule import Budget, Repair
from nodestate.planning.node_rules import step_command
from tests.cli.conftest import run_at
from tests.fsm.pooling import dispatch
from tests.fsm.ruling import plan_rule, put_rule, report
from tests.planning.clusters import JOB
from tests.planning.moving import LONG, SHORT, Timed, restored
from tests.planning.rolling import DEADLINE_S, home, service
from tests.planning.stories.judge import Referee
from tests.planning.stories.scenes import SCENES
from tests.planning.stories.world import World
from tests.planning.works import SECOND_NS, group, job

STORIES = Path(__file__).parents[1] / "planning/stories/settled.toml"
SETTLED = tomllib.loads(STORIES.read_text())["story"]
ALL_EVENTS = {kind for scene in SCENES.values() for kind in scene.events}
EVENTS_BEFORE = 6
EVENTS_AFTER = 5
REPAIR = job(
    group(count=0), id="repair", type=JobType.BATCH, parameterized_job=Parameterized()
)


class Unjudged(Referee):
    """Judges nothing: these stories are longer than the search's, and are only compared."""

    def fork(self):
        return self

    def see_entry(self, *_): ...

    def see_shutdown(self, *_): ...

    def see_plan(self, *_, **__): ...

    def see_start(self, *_): ...

    def see_rest(self, *_): ...


class Ruling(World):
    """A story's cluster with a node rule, which dispatches a repair for each unhealthy node."""

    def __init__(self, scene):
        super().__init__(scene, Unjudged())
        self.index += 400
        self.register(REPAIR).put_rule()

    def apply(self, command):
        self.now_ns += 1000  # as on a real server, no two entries have the same time
        return super().apply(command)

    def _seed(self):
        return self.now_ns.to_bytes(16, "big")

    def do(self, kind, **fields):
        """Apply a command, which the rule's hold may refuse."""
        self.apply(kind(at_ns=self.now_ns, seed=self._seed(), **fields))
        return self

    def put_rule(self):
        fields = {"dispatch": Repair(job_id="repair"), "budget": Budget(nodes=3)}
        self.accept(
            put_rule(
                description=str(self.now_ns), recover_after=90 * SECOND_NS, **fields
            )
        )

    def take_step(self):
        rule = self.state.node_rules["disk"]
        plan = plan_rule(self.state, rule, self.state.nodes.keys(), self.now_ns)
        for one in [one for one in plan.findings if one.step][:1]:
            self.apply(step_command(self.state, rule, one, self.now_ns, self._seed()))

    def all_allocations(self):
        found = self.state.allocations.values()
        return sorted(found, key=lambda one: (one.name, one.create_time, home(one)))


def rule_events(world):
    def tell(number, is_healthy, world):
        world.apply(report(world.key(number), is_healthy, at_ns=world.now_ns))
        world.take_step()

    yield "the rule takes a step", Ruling.take_step
    yield "the rule is written again", Ruling.put_rule
    yield (
        "the repair changes",
        lambda x: x.register(replace(REPAIR, meta={"at": str(x.now_ns)})),
    )
    yield "A is unhealthy", lambda x: tell(0, False, x)
    yield "A recovers", lambda x: tell(0, True, x)


def play(world, rng, count):
    """Play events at random, and return their sentences."""
    story = []
    for _ in range(count):
        kinds = (*world.scene.events, rule_events, rule_events, rule_events)
        if possible := list(rng.choice(kinds)(world)):
            sentence, act = rng.choice(possible)
            story.append(sentence)
            world.now_ns += SECOND_NS
            act(world)
            world.rest()
    return story


def moved(world, log_length):
    other = restored(world, log_length)
    other.machines = world.machines.copy()
    other.unheard_since_ns = world.unheard_since_ns.copy()
    other.copies = world.copies.copy()
    other.tasks = world.tasks.copy()
    for blocked in other.evaluations(
        "blocked"
    ):  # as the scheduler does after a restore
        other.evaluate(blocked)
    return other.rest()


def work_of(world):
    return [
        (x.name, home(x), x.job_version, x.desired_status, x.client_status)
        for x in world.allocations()
    ]


def dispatches_of(world):
    return sum(one.dispatched for one in world.state.jobs.values())


def serve(api, cluster):
    api.replica.install(cluster.state)
    api.replica._index = cluster.index


async def verdict_of(api, cluster):
    """Return the class of the verdict, which decides the exit code of `job wait`."""
    serve(api, cluster)
    async with Client(f"http://127.0.0.1:{api.port}") as client:
        return type(await _read_verdict(client, await client.jobs.read("job")))


@pytest.mark.slow
@pytest.mark.parametrize("name", [x for x in SCENES if not SCENES[x].has_races])
async def test_random_scenarios_end_the_same_after_a_restore_into_a_short_or_long_log(
    api, name
):
    for seed in range(8):
        world = Ruling(SCENES[name])
        story = play(world, random.Random(seed), EVENTS_BEFORE)
        ends = []
        for log_length in SHORT, LONG:
            other = moved(world, log_length)
            rest = play(other, random.Random(-seed - 1), EVENTS_AFTER)
            # Whether a job that cannot succeed fails at once depends on its random ids.
            succeeds = await verdict_of(api, other) is Done
            ends.append((rest, work_of(other), dispatches_of(other), succeeds))

        assert ends[0] == ends[1], (seed, story)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settled",
    [x for x in SETTLED if not SCENES[x["scene"]].has_races],
    ids=lambda x: x["name"],
)
def test_log_length_changes_no_outcome_at_whichever_step_a_restore_happens(settled):
    def end_of(position, log_length):
        world = Ruling(SCENES[settled["scene"]])
        for number, sentence in enumerate(settled["story"]):
            if number == position:
                world = moved(world, log_length)
            events = (event for kind in ALL_EVENTS for event in kind(world))
            dict(events)[sentence](world)
            world.rest()
        return work_of(world)

    for position in range(1, len(settled["story"])):
        assert end_of(position, SHORT) == end_of(position, LONG), position


# Single cases


@pytest.mark.parametrize("log_length", [SHORT, LONG])
@pytest.mark.parametrize(("is_submitted", "verdict"), [(True, Done), (False, Failed)])
@pytest.mark.parametrize("has_log_caught_up", [False, True])
async def test_a_job_that_was_submitted_again_after_its_rollback_is_healthy(
    api, log_length, is_submitted, verdict, has_log_caught_up
):
    cluster = Timed().register(service(count=1, auto_revert=True)).rest()
    cluster.register(service("new", count=1, auto_revert=True)).settle()
    cluster.judge(*cluster.unjudged(), is_healthy=False).rest().after(DEADLINE_S + 1)
    assert cluster.job.version == 2
    if is_submitted:
        cluster.register(cluster.job).rest()
    running = {"app": TaskState(state="running")}
    cluster.report(*cluster.live(), client_status="running", task_states=running)
    cluster = restored(cluster, log_length)
    if has_log_caught_up:
        cluster.index += 1000
        for is_stable in False, True:
            cluster.ask(SetJobStability, version=2, is_stable=is_stable)

    assert await verdict_of(api, cluster) is verdict


@pytest.mark.parametrize("log_length", [SHORT, LONG])
async def test_job_status_shows_the_failure_of_the_child_that_came_last(
    api, log_length
):
    parent = replace(REPAIR, id="job", task_groups=(group(count=1),))
    cluster = Timed().register(parent)
    cluster.accept(replace(dispatch(parent, "old"), at_ns=cluster.now_ns))
    cluster = restored(cluster.rest(), log_length)
    cluster.accept(replace(dispatch(parent, "new"), at_ns=cluster.now_ns))
    (new,) = cluster.settle().live((JOB[0], "job/dispatch-new"))
    serve(api, cluster.fail(new))

    ran = await run_at(f"http://127.0.0.1:{api.port}", "job status job")

    assert new.id[:8] in ran.out
