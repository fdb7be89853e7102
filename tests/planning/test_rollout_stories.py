"""Tests random rollouts, in which any change may come between computing a plan and applying it."""

import random

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from cluster.checkers.rollouts import check_entry, unfinished_deployments
from nodestate.fsm import machine
from nodestate.model.command import (
    FailDeployment,
    MissHeartbeats,
    PauseDeployment,
    PromoteDeployment,
    RevertJob,
    ScaleJob,
)
from nodestate.model.job import DEFAULT_UPDATE, Constraint, MigrateStrategy, version_key
from nodestate.model.node import NodeStatus
from nodestate.model.outcome import Refused
from nodestate.model.versions import LATEST_VERSION
from nodestate.planning.scheduling import EvaluationResult
from tests.build import new_state
from tests.fsm.images import decode_state, encode_state
from tests.planning.clusters import JOB, roomy
from tests.planning.rolling import DEADLINE_S, Rolling, service, with_group
from tests.planning.works import SECOND_NS

NODE_COUNT = 5


class CanceledError(Exception):
    """A stop of the job has canceled the evaluation whose plan was under way."""


class Story(Rolling):
    def __init__(self, seed, version=LATEST_VERSION):
        super().__init__(new_state(version=version))
        self.rng = random.Random(seed)
        self.is_calm = False
        cpu = self.rng.choice((200, 1000))
        self.add(*(roomy(number, cpu) for number in range(NODE_COUNT)))
        self.change_job()

    def apply(self, command):
        before = self.state.shallow_copy()
        self.index += 1
        self.entries.append(command)
        applied = machine.apply(self.state, self.index, command)
        assert not list(check_entry(before, self.state, command, applied.events))
        for id_ in self.state.active_deployment_ids:
            assert self.deployment.id == id_
            assert self.deployment.version_key == version_key(self.job)
        return applied.outcome

    def propose(self, scheduling, command):
        if not self.is_calm and self.rng.random() < 0.25:
            self.happen()
            if self.state.evaluations[command.plan.eval_id].is_terminal:
                assert isinstance(self.apply(command), Refused)
                raise CanceledError
        super().propose(scheduling, command)

    def evaluate(self, evaluation):
        try:
            return super().evaluate(evaluation)
        except CanceledError:
            return EvaluationResult(())

    def change_job(self):
        choose = self.rng.choice
        wanted = service(
            choose("abc"),
            choose((1, 3, 4, 4, 6)),
            max_parallel=choose((1, 1, 2)),
            canary=choose((0, 0, 1, 2)),
            auto_promote=choose((True, False)),
            auto_revert=choose((True, False)),
        )
        if self.rng.random() < 0.3:
            default = with_group(wanted, update=DEFAULT_UPDATE)
            wanted = replace(default, explicit_update=UNSET)
        avoided = Constraint(
            l_target="${node.unique.name}",
            operand="!=",
            r_target=choose(("node-0", "node-1")),
        )
        migrate = MigrateStrategy(max_parallel=choose((1, 2)))
        on_disconnect = choose(
            (
                {},
                {"max_client_disconnect": 20 * SECOND_NS},
                {"stop_after_client_disconnect": 10 * SECOND_NS},
            )
        )
        self.register(
            with_group(wanted, migrate=migrate, constraints=(avoided,), **on_disconnect)
        )

    def happen(self):
        rng = self.rng
        number, is_rare = rng.randrange(NODE_COUNT), rng.random() < 0.25
        live, unjudged = self.live(), self.unjudged()
        some = rng.sample(live, min(1, len(live)))
        events = [
            self.change_job,
            self.obey,
            self.obey,
            self.move,
            self.collect,
            lambda: self.judge(*unjudged[:1], is_healthy=not is_rare),
            lambda: self.fail(*some),
            lambda: self.report(*unjudged, client_status="running"),
            lambda: self.report(*some, client_status="complete"),
            lambda: self.drain(number, 0).move(),
            lambda: self.stop_drain(number, mark_eligible=True),
            lambda: self.set_status(
                number, NodeStatus.DOWN if is_rare else NodeStatus.READY
            ),
            lambda: self.ask(MissHeartbeats, keys=(self.key(number),)),
            lambda: self.reconnect(number),
            lambda: self.ask(ScaleJob, group="web", count=rng.randrange(7)),
            lambda: is_rare and self.ask(RevertJob, version=rng.randrange(4)),
            lambda: is_rare and self.deregister(is_purge=rng.random() < 0.5),
        ]
        if self.state.active_deployment_ids:
            events += [
                lambda: self.ask(PromoteDeployment, is_all=True),
                lambda: self.ask(PauseDeployment, is_paused=is_rare),
                lambda: is_rare and self.ask(FailDeployment),
            ]
        rng.choice(events)()
        self.now_ns += SECOND_NS

    def reconnect(self, number):
        self.set_status(number, NodeStatus.INITIALIZING)
        unknown = [one for one in self.on(number) if one.is_unknown]
        self.report(*unknown, client_status="running").set_status(
            number, NodeStatus.READY
        )

    def calm_down(self):
        """Make room, and do what deployments say they wait for."""
        self.is_calm = True
        for number in range(NODE_COUNT):
            self.reconnect(number)
        self.add(roomy(9, 10_000))
        for _ in range(6):
            self.rest()
            self.wait(30)
            self.rest()
            if not self.state.active_deployment_ids:
                return
            if self.waits() == "unhealthy":
                self.wait(DEADLINE_S)
                continue
            assert not list(unfinished_deployments(self.state))
            self.ask(PauseDeployment, is_paused=False)
            self.ask(PromoteDeployment, is_all=True)
        raise AssertionError(f"it still waits for {self.waits()}")


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(60))
def test_random_rollouts_keep_enough_instances_running_and_always_end(seed):
    story = Story(seed)
    for _ in range(story.rng.choice((15, 40, 80))):
        story.happen()
        if story.rng.random() < 0.5:
            story.lead()
            if story.state.active_deployment_ids:
                assert story.waits() not in ("", "scheduler")
    story.state = decode_state(encode_state(story.state))

    story.calm_down()

    names = [one.name for one in story.live()]
    assert len(names) == len(set(names))
    assert not story.canaries()
    job, latest = story.state.job(JOB), story.state.latest_deployment(JOB)
    if job and not job.stop and latest and latest.status == "successful":
        assert story.versions() == [job.version] * job.task_groups[0].count
