"""Simulates an allocation, as a state machine whose caller passes in the time.

Each step is stamped with the time at which it was due, not the time at which `advance` was called.
So the steps are the same however often `advance` is called.
"""

from collections.abc import Collection
from enum import StrEnum
from functools import partial
from typing import Final, override

from msgspec.structs import replace

from nodestate.agents.assignments import Assignment
from nodestate.agents.fates import Behaviour, Fate, Origin, draw_fate, draw_kill_ns
from nodestate.agents.tasks import (
    DEAD,
    Restarts,
    given_up,
    killed,
    killing,
    received,
    restarting,
    sibling_failed,
    started,
    terminated,
    timed_out,
)
from nodestate.agents.work import NOT_SERVING, Serving, Work, is_judged
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    LOST,
    PENDING,
    RUNNING,
    UNKNOWN,
    DeploymentStatus,
    Wait,
)
from nodestate.model.job import POSTSTOP, SIMULATED_FAILURE
from nodestate.model.text import Timestamp


class Phase(StrEnum):
    """The phase that a simulated allocation is in."""

    WAITING = "waiting"
    STARTING = "starting"
    RUNNING = "running"
    RESTARTING = "restarting"
    STOPPING = "stopping"
    OVER = "over"


_UNDER_WAY: Final = (Phase.STARTING, Phase.RUNNING, Phase.RESTARTING)
_DELAY_POLL_NS: Final = 50_000_000


class TaskMachine(Work):
    """A simulated allocation, whose tasks start, fail, restart and end as drawn from a seed.

    It starts from the state that the servers have, so a restarted simulator resumes the allocation.
    """

    def __init__(
        self, assignment: Assignment, behaviour: Behaviour, seed: str, now_ns: int
    ) -> None:
        super().__init__(assignment)
        self._health_ns: tuple[int, int] | None = None
        self._judged_from_ns = now_ns
        self._updated_ns = 0
        self._behaviour = behaviour
        self._origin = Origin(seed, assignment.node_id, assignment.id)
        self._phase_due_ns: int | None = None
        self._running_since_ns = 0
        self._restarts = Restarts()
        times_ns = [x.time for one in self._tasks.values() for x in one.events or ()]
        self._began_ns = min(times_ns, default=now_ns)
        self._limit_known_ns = max(times_ns, default=now_ns)
        self.phase = Phase.STARTING
        self._resume(now_ns)
        self.see(assignment, now_ns)

    @property
    @override
    def due_at_ns(self) -> int | None:
        due = (self._phase_due_ns, self._limit_due_ns(), self._health_due_ns())
        return min((one for one in due if one is not None), default=None)

    @property
    @override
    def is_stopping(self) -> bool:
        return self.phase is Phase.STOPPING

    @override
    def stop(self, now_ns: int) -> None:
        if self.is_over or self.is_stopping:
            return
        is_started = self.phase is Phase.RUNNING
        kill_ns = draw_kill_ns(self._behaviour, self._origin) if is_started else 0
        self._change_tasks(lambda task: killing(task, now_ns))
        self._enter(Phase.STOPPING, now_ns + kill_ns)

    @override
    def advance(self, now_ns: int) -> None:
        """Take every step that is due by `now_ns`, stamping each with its own due time."""
        while True:
            due_ns = self.due_at_ns
            if due_ns is None or due_ns > now_ns:
                return
            if due_ns == self._phase_due_ns:
                self._step(due_ns)
            elif due_ns == self._limit_due_ns():
                self._change_tasks(partial(timed_out, at_ns=due_ns))
                self.stop(due_ns)
            else:
                assert self._health_ns is not None
                is_in_time = due_ns < self._judged_from_ns + self._health_ns[1]
                self._judge(due_ns, is_healthy=is_in_time)

    @override
    def see(self, assignment: Assignment, now_ns: int) -> None:
        if assignment.deployment_id != self.assignment.deployment_id:
            self._judged_from_ns = self._updated_ns = now_ns
        if assignment.max_run_ns != self.assignment.max_run_ns:
            self._limit_known_ns = now_ns
        if (
            self.phase is Phase.WAITING
            and assignment.waits_for != self.assignment.waits_for
        ):
            self._wait(assignment.waits_for, now_ns)
        super().see(assignment, now_ns)
        self._health_ns = self._health_limits_ns()

    @override
    def serving(self) -> Serving:
        group = self.assignment.group
        if self.client_status != RUNNING or self.is_stopping or group is None:
            return NOT_SERVING
        has_services = group.services or any(task.services for task in group.tasks)
        if not (has_services or self.registration.has_served):
            return NOT_SERVING
        running = (name for name, task in self._tasks.items() if task.state == RUNNING)
        return Serving(self.assignment.alloc_modify_index, tuple(running))

    # Initial state

    def _resume(self, now_ns: int) -> None:
        if self.assignment.client_status in {COMPLETE, FAILED}:
            self._enter(Phase.OVER, None, self.assignment.client_status)
            return
        states = {task.state for task in self._tasks.values()}
        if not states:
            self._tasks = {
                name: received(now_ns) for name in self.assignment.task_names
            }
            self._revision += 1
        has_run = any(task.started_at.ns for task in self._tasks.values())
        if self.assignment.waits_for and not has_run:
            self._wait(self.assignment.waits_for, now_ns)
            return
        if states == {DEAD} or PENDING in states or not states:
            due_ns = now_ns + self._fate().start_ns
            self._enter(Phase.STARTING, due_ns, self._status_of_all())
            return
        self._running_since_ns = max(
            task.started_at.ns for task in self._tasks.values()
        )
        self._restarts = Restarts(self._running_since_ns, self._restart_count())
        self._enter(Phase.RUNNING, self._end_of_life(), RUNNING)

    # Steps

    def _wait(self, wait: Wait | None, now_ns: int) -> None:
        limit_ns = wait.limit if wait else 0
        scaled_ns = self._behaviour.scaled_ns
        due_ns = None if limit_ns is None else now_ns + scaled_ns(limit_ns)
        self._enter(Phase.WAITING, due_ns, PENDING)

    def _step(self, at_ns: int) -> None:
        delays, asked = self._behaviour.delays_drain, self.assignment.desired_transition
        is_drained = self.is_stopping and asked and asked.migrate
        if is_drained and delays and delays(self.assignment.node_id, at_ns):
            self._enter(Phase.STOPPING, at_ns + _DELAY_POLL_NS)
            return
        match self.phase:
            case Phase.WAITING:
                self._judged_from_ns = self._began_ns = at_ns
                self._enter(Phase.STARTING, at_ns + self._fate().start_ns)
                return
            case Phase.STARTING | Phase.RESTARTING:
                self._start(at_ns)
            case Phase.RUNNING:
                self._end(at_ns, self._fate())
            case Phase.STOPPING:
                self._change_tasks(lambda task: killed(task, at_ns))
                self._enter(Phase.OVER, None, COMPLETE)
            case Phase.OVER:
                raise AssertionError("nothing is due after the end")
        self._revision += 1

    def _start(self, at_ns: int) -> None:
        self._running_since_ns = at_ns
        self._change_tasks(
            lambda task: task if task.state == RUNNING else started(task, at_ns)
        )
        self._enter(Phase.RUNNING, self._end_of_life(), RUNNING)

    def _end(self, at_ns: int, fate: Fate) -> None:
        if fate.exit_code == 0:
            self._change_tasks(lambda task: terminated(task, at_ns, 0))
            self._enter(Phase.OVER, None, COMPLETE)
            return
        names = sorted(self._tasks)
        name = names[fate.task_number % len(names)]
        self._tasks = {
            **self._tasks,
            name: terminated(self._tasks[name], at_ns, fate.exit_code),
        }
        restart_at_ns = self._restart_at_ns(at_ns)
        if restart_at_ns is None:
            self._fail(at_ns, name)
            return
        delay_ns = restart_at_ns - at_ns
        self._tasks[name] = restarting(self._tasks[name], at_ns, delay_ns)
        start_ns = self._fate().start_ns
        self._enter(Phase.RESTARTING, restart_at_ns + start_ns, self._status_of_all())

    def _restart_at_ns(self, at_ns: int) -> int | None:
        """Return when the restart policy restarts a failed task, or `None`."""
        policy = self.assignment.restart_policy
        scaled_ns = self._behaviour.scaled_ns
        scaled = replace(
            policy, interval=scaled_ns(policy.interval), delay=scaled_ns(policy.delay)
        )
        return self._restarts.next_ns(scaled, at_ns)

    def _fail(self, at_ns: int, name: str) -> None:
        attempts = self.assignment.restart_policy.attempts
        self._tasks = {
            other: given_up(task, at_ns, attempts)
            if other == name
            else killed(sibling_failed(task, at_ns, name), at_ns)
            for other, task in self._tasks.items()
        }
        self._judge(at_ns, is_healthy=False)
        self._enter(Phase.OVER, None, FAILED)

    # Health

    def _is_health_open(self) -> bool:
        return not is_judged(self._health) and self._health_ns is not None

    def _health_due_ns(self) -> int | None:
        """Return when health is decided: at the minimum healthy time or the deadline."""
        if not self._is_health_open() or self.phase not in _UNDER_WAY:
            return None
        assert self._health_ns is not None
        healthy_ns, deadline_ns = self._health_ns
        latest_ns = self._judged_from_ns + deadline_ns
        if self.phase is not Phase.RUNNING:
            return latest_ns
        return min(
            max(self._running_since_ns, self._updated_ns) + healthy_ns, latest_ns
        )

    def _judge(self, at_ns: int, *, is_healthy: bool) -> None:
        """Record whether the allocation is healthy; within a deployment the first verdict stays."""
        if self._is_health_open():
            self._health = DeploymentStatus(
                healthy=is_healthy, timestamp=Timestamp(at_ns)
            )
            self._revision += 1

    def _health_limits_ns(self) -> tuple[int, int] | None:
        limits_ns, behaviour = self.assignment.health_ns, self._behaviour
        if limits_ns is None:
            return None
        healthy_ns, deadline_ns = limits_ns
        if behaviour.healthy_after_ns is not None:
            healthy_ns = behaviour.healthy_after_ns
        return behaviour.scaled_ns(healthy_ns), behaviour.scaled_ns(deadline_ns)

    # Shared by the steps

    def _fate(self) -> Fate:
        fate = draw_fate(
            self._behaviour,
            self._origin,
            life=self._restart_count(),
            is_batch=self.assignment.is_batch,
        )
        group = self.assignment.group
        for task in group.tasks if group else ():
            if SIMULATED_FAILURE in (task.meta or ()) and task.name in self._tasks:
                number = sorted(self._tasks).index(task.name)
                return Fate(fate.start_ns, 0, exit_code=1, task_number=number)
        return fate

    def _restart_count(self) -> int:
        return sum(task.restarts for task in self._tasks.values())

    def _end_of_life(self) -> int | None:
        ends_after_ns = self._fate().ends_after_ns
        return None if ends_after_ns is None else self._running_since_ns + ends_after_ns

    def _limit_due_ns(self) -> int | None:
        limit_ns = self.assignment.max_run_ns
        if limit_ns is None or self.phase not in _UNDER_WAY:
            return None
        due_ns = self._began_ns + self._behaviour.scaled_ns(limit_ns)
        return max(due_ns, self._limit_known_ns)

    def _status_of_all(self) -> str:
        is_any_running = any(task.state == RUNNING for task in self._tasks.values())
        return RUNNING if is_any_running else PENDING

    def _enter(self, phase: Phase, due_ns: int | None, client_status: str = "") -> None:
        self.phase = phase
        self._phase_due_ns = due_ns
        self.client_status = client_status or self.client_status


class AdoptedMachine(TaskMachine):
    """A simulated allocation on a node that was taken over, perhaps from a real agent.

    The task states that the earlier agent reported and the services that it registered are kept.
    Its timestamps say nothing about simulated durations, so run times and the time until healthy
    count from now.
    """

    def __init__(
        self,
        assignment: Assignment,
        behaviour: Behaviour,
        seed: str,
        now_ns: int,
        instance_ids: Collection[str],
    ) -> None:
        super().__init__(assignment, behaviour, seed, now_ns)
        if instance_ids:
            self.registration.instance_ids = set(instance_ids)
            self.registration.confirmed = self.serving()

    @override
    def _resume(self, now_ns: int) -> None:
        status = self.assignment.client_status
        self._began_ns = self._limit_known_ns = now_ns
        if status == LOST:
            self._enter(Phase.OVER, None, LOST)
        elif status in {RUNNING, UNKNOWN} and not self._has_task_to_start():
            self._running_since_ns = now_ns
            self._enter(Phase.RUNNING, self._end_of_life(), RUNNING)
        else:
            super()._resume(now_ns)

    def _has_task_to_start(self) -> bool:
        """Say whether a task is waiting to start.

        Poststop tasks do not count: they are pending for as long as the other tasks run.
        """
        group = self.assignment.group
        last = {
            task.name
            for task in (group.tasks if group else ())
            if task.lifecycle and task.lifecycle.hook == POSTSTOP
        }
        return any(
            task.state == PENDING and name not in last
            for name, task in self._tasks.items()
        )
