"""Tests `next_steps`, the agent's pure core, with random inputs and a runner that
obeys each action.
"""

import math

import pytest
from hypothesis import given, strategies as st
from msgspec.structs import replace

from nodestate.agents.host.drivers.interface import Exit
from nodestate.agents.host.lifecycle import inputs
from nodestate.agents.host.lifecycle.health import CheckSummary
from nodestate.agents.host.lifecycle.record import (
    Now,
    RunPhase,
    StopCause,
    broken_invariants,
)
from nodestate.agents.host.lifecycle.report import progress_of
from nodestate.agents.host.lifecycle.steps import Act, Surroundings, next_steps
from nodestate.model.allocation import DeploymentStatus, TaskState
from tests.agents.assigned import SECOND, assigned
from tests.agents.virtual import ONE_RESTART, task

TASKS = (
    task("", "boss", Leader=True),
    task("", "first", "prestart"),
    task("", "side", "prestart", sidecar=True),
    task("", "after", "poststart"),
    task("", "last", "poststop"),
    task("", "slow", ShutdownDelay=2 * SECOND),
)
INPUTS = (
    *["launch"] * 6,
    *["wait", "succeed", "fail"] * 2,
    *("refuse", "restart", "restart all", "new agent", "stop", "drop", "interrupt"),
)


def first_record(kind="service", others=()):
    group = {"Tasks": [task(), *others], "RestartPolicy": ONE_RESTART}
    return inputs.received(assigned(kind, group=group), "", Now(0.0, 1))


class Runner:
    """Its processes ignore every signal but SIGKILL, unless the test ends them."""

    def __init__(self, record):
        self.record, self.now_s, self.due_s = record, 0.0, math.inf
        self.starting, self.running, self.run_count = set(), {}, 0
        self.is_finished = False
        self.listed = ()
        self.turn()

    @property
    def now(self):
        return Now(self.now_s, round(self.now_s * SECOND) + 1)

    def turn(self):
        around = Surroundings(True, self.listed, CheckSummary(), math.inf, 30.0)
        for _ in range(10):
            before = self.record
            steps = next_steps(before, around, self.now)
            self.record, self.due_s = steps.record, steps.due_s
            for act, name in steps.acts:
                self.take(act, name)
            assert broken_invariants(self.record) == []
            if steps.is_finished:
                assert {*self.starting, *self.running} == set(), "finished, with a run"
                self.is_finished = True
            if self.record == before or self.is_finished:
                return
        raise AssertionError("the steps do not come to rest")

    def take(self, act, name):
        if act is Act.START:
            assert name not in {*self.starting, *self.running}, "a second run"
            assert not self.record.tasks[name].is_dead, "a start after the end"
            is_stopped = self.record.is_unwanted and name != "last"
            assert not is_stopped, "a start in a stop"
            assert not self.record.is_interrupted, "a start as the agent ends"
            self.starting.add(name)
        elif act is Act.SIGNAL:
            self.record = inputs.signalled(self.record, name, self.now)
        else:
            self.end(name, -9)

    def end(self, name, code):
        del self.running[name]
        self.record = inputs.exited(self.record, name, Exit(code), self.now)

    def launch(self, name, *, is_refused=False):
        self.starting.remove(name)
        known = self.record.tasks[name]
        if known.stop or known.is_dead:
            self.record = inputs.without_run(self.record, name)
        elif is_refused:
            self.record = inputs.failed_once(self.record, name, known.state, self.now)
        else:
            self.run_count += 1
            self.running[name] = run_id = str(self.run_count)
            self.record = inputs.started(self.record, name, run_id, self.now)

    def begin_anew(self):
        self.starting.clear()
        self.record = inputs.resumed(self.record)
        for name in self.record.tasks:
            if run_id := self.running.get(name):
                self.record = inputs.started(self.record, name, run_id, self.now)
            else:
                self.record = inputs.without_run(self.record, name)

    def play(self, what, number=0):
        def one_of(names):
            return sorted(names)[number % len(names)]

        record, now = self.record, self.now
        if what in ("launch", "refuse") and self.starting:
            self.launch(one_of(self.starting), is_refused=what == "refuse")
        elif what in ("succeed", "fail") and self.running:
            self.end(one_of(self.running), int(what == "fail"))
        elif what == "wait":
            self.now_s = min(self.due_s, self.now_s + 10)
        elif what == "restart":
            name, cause = one_of(record.tasks), StopCause.RESTART
            self.record = inputs.restart_asked(record, name, cause, "", now)
        elif what == "restart all" and record.has_begun and not record.stop:
            self.record = inputs.restart_of_all_asked(record)
        elif what == "new agent":
            self.begin_anew()
        elif what == "stop":
            self.record = inputs.unwanted(record)
        elif what == "drop":
            self.record = inputs.dropped(record, now)
        elif what == "interrupt":
            self.record = inputs.interrupted(record)
        self.turn()


@pytest.mark.sweep
@given(
    st.sampled_from(["service", "batch"]),
    st.lists(st.sampled_from(TASKS), unique_by=lambda one: one["Name"], max_size=4),
    st.lists(st.tuples(st.sampled_from(INPUTS), st.integers(0, 4)), min_size=15),
    st.sampled_from(["drop", "interrupt"]),
)
def test_any_sequence_of_inputs_finishes_after_a_stop_and_breaks_no_invariant(
    kind, others, played, ending
):
    runner = Runner(first_record(kind, others))

    for step in [*played, (ending, 0), *[("launch", 0), ("wait", 0)] * 30]:
        if not runner.is_finished:
            runner.play(*step)

    assert runner.is_finished
    assert broken_invariants(inputs.cleared(runner.record)) == []


@pytest.mark.parametrize(
    ("phase", "flags", "broken"),
    [
        (RunPhase.RUNNING, {"has_begun": True}, []),
        (RunPhase.SOUGHT, {"is_over": True}, []),
        (RunPhase.RUNNING, {"has_begun": True, "is_over": True}, ["over, with a run"]),
        (RunPhase.STARTING, {}, ["not begun, with a run"]),
        (RunPhase.IDLE, {"is_lost": True}, ["lost or dropped, but wanted"]),
        (RunPhase.IDLE, {"dropped_s": 0.0}, ["lost or dropped, but wanted"]),
        (RunPhase.IDLE, {"is_lost": True, "is_unwanted": True}, []),
        (RunPhase.IDLE, {"is_trusted": True}, []),
        (
            RunPhase.IDLE,
            {"is_interrupted": True, "is_trusted": True},
            ["interrupted, but trusted"],
        ),
    ],
)
def test_an_impossible_record_has_its_broken_invariants_named(phase, flags, broken):
    record = replace(first_record().with_task("web", phase=phase), **flags)

    assert broken_invariants(record) == broken


@pytest.mark.parametrize(("is_first", "is_healthy"), [(True, True), (False, False)])
def test_a_new_agent_adopts_the_deployment_health_that_the_servers_have(
    is_first, is_healthy
):
    record = replace(first_record(), health=DeploymentStatus(healthy=False))
    known = replace(record.assignment, deployment_status=DeploymentStatus(healthy=True))

    listed = inputs.listed(record, known, is_first=is_first, keeps_tasks=True)

    assert listed.health.healthy is is_healthy


def test_a_report_keeps_the_servers_task_states_if_they_are_further_along():
    saved = first_record()
    further = {"web": TaskState(state="pending", restarts=2)}

    told = progress_of(saved, replace(saved.assignment, task_states=further))

    assert told == ("pending", further, None)


def test_the_health_of_an_earlier_deployment_is_not_reported():
    saved = replace(first_record(), health=DeploymentStatus(healthy=True))
    later = replace(saved.assignment, deployment_id="later")

    assert progress_of(saved, saved.assignment).health == saved.health
    assert progress_of(saved, later).health is None


@pytest.mark.parametrize("cause", ["stop", "restart"])
@pytest.mark.parametrize(("now_s", "acts"), [(64.9, []), (65.0, [Act.SIGNAL])])
def test_a_new_agent_waits_the_full_time_for_deregistration_before_it_signals(
    cause, now_s, acts
):
    runner = Runner(first_record())
    runner.play("launch")
    runner.listed = set(runner.record.tasks)
    runner.play(cause)
    around = Surroundings(
        True, runner.listed, CheckSummary(), math.inf, 30.0, taken_up_s=60.0
    )

    steps = next_steps(runner.record, around, Now(now_s, 1))

    assert [act for act, _ in steps.acts] == acts
