"""Decides an allocation's next steps from its record: which tasks start or stop, and when it ends.

Every stop follows the same sequence, whoever asked for it: leave the service registry, wait for
`shutdown_delay`, signal, wait for `kill_timeout`, kill. The record stores when a stage began, and
not a deadline, so an in-place update of these durations applies even to a stop under way.
"""

import math
from collections.abc import Collection, Sequence
from enum import Enum
from typing import Final, NamedTuple

from msgspec.structs import replace

from nodestate.agents import tasks
from nodestate.agents.host.lifecycle import inputs
from nodestate.agents.host.lifecycle.health import CheckSummary, judged
from nodestate.agents.host.lifecycle.record import (
    START_ORDER,
    AllocationRecord,
    Now,
    RunPhase,
    Stop,
    StopCause,
    StopStage,
    TaskRecord,
    hook_of,
    is_sidecar,
    runs_once,
)
from nodestate.agents.services import GROUP
from nodestate.model.allocation import (
    PENDING,
    RUNNING,
    TASK_CUT_OFF,
    TASK_LOST,
    TaskState,
)
from nodestate.model.job import POSTSTOP, Task

ENDING_WAIT_S_MAX: Final = 30.0
"""The limit without `-max-kill-timeout`: a machine that shuts down does not wait for any job."""
KILL_TIMEOUT_S: Final = 5.0
REGISTRY_S_MAX: Final = 5.0
"""Longest wait for a server to change the registry: a stop must work without servers."""
USUAL_DELAY_NS: Final = 3_000_000_000
"""The delay before the stop signal for services without a `shutdown_delay`: proxies take a moment
to drop an instance."""
DROPPED_S_MAX: Final = 60.0
"""How long poststop tasks may run once the servers have forgotten their allocation."""
CONTACT_S_MAX: Final = 3.0
"""How long a newly started agent may try to reach the servers before it stops an allocation whose
`stop_on_client_after` has already run out."""

_BEGUN: Final = frozenset({"Task Setup", tasks.STARTED})


class Surroundings(NamedTuple):
    """What `next_steps` needs to know besides the allocation's record and the time."""

    may_start: bool
    """Whether tasks may start: the record is trusted or a server has listed the allocation, and no
    other allocation is in its way."""
    listed: Collection[str]
    """The names of the tasks whose service instances may be in the servers' registry. `GROUP`
    stands for the group's own services."""
    checks: CheckSummary
    ttl_end_s: float
    kill_timeout_s_max: float
    answers_names: bool = False
    """Whether the agent has `-dns` or `-consul-api`."""
    unrelieved: Collection[tuple[str, ...]] = ()
    """The entries of `NextSteps.delayed` whose services have no other instance to take their
    requests. Their stops skip the delay."""
    taken_up_s: float = -math.inf
    """When this agent finished looking for an earlier agent's tasks, and could deregister them."""


class Act(Enum):
    """An action that `TaskRunner` performs on a task, once the record is saved."""

    START = "start"
    SIGNAL = "signal"
    KILL = "kill"


class NextSteps(NamedTuple):
    """The result of `next_steps`: the record to save, and the actions to perform on tasks.

    `due_s` is when to call `next_steps` again if nothing happens before.
    """

    record: AllocationRecord
    acts: list[tuple[Act, str]]
    due_s: float
    is_finished: bool
    """No task has a run, and this agent will start none."""
    delayed: Collection[tuple[str, ...]] = ()
    """The task names of each stop that has the default delay, `USUAL_DELAY_NS`. That delay lets the
    services' callers move to other instances."""


def next_steps(record: AllocationRecord, around: Surroundings, now: Now) -> NextSteps:
    if record.is_sought:
        return NextSteps(record, [], math.inf, is_finished=False)
    if record.is_from_earlier_boot:  # from here on, tasks may start
        record = replace(record, is_from_earlier_boot=False)
    turn = _Turn(record, around, now)
    turn.follow_limit()
    turn.follow_disconnect()
    # Judge health before stopping tasks, or the events of the stop would bury those of the verdict.
    turn.record, judge_s = judged(turn.record, around.checks, now)
    turn.stop_group()
    for spec in record.specs:
        turn.stop_run(spec)
    turn.start_tasks()
    is_finished = all(
        one.phase is RunPhase.IDLE and (one.is_dead or record.is_interrupted)
        for one in turn.record.tasks.values()
    )
    due_s = min(turn.due_s, judge_s)
    return NextSteps(turn.record, turn.acts, due_s, is_finished, turn.delayed)


def to_list(record: AllocationRecord) -> tuple[str, ...]:
    """Return the names of the tasks, and `GROUP`, whose services belong in the registry now.

    A group's services are listed before its tasks start, and stay listed while they restart.
    Otherwise instances that read each other from the registry would restart each other without end.
    """
    if record.stop is not None or record.is_over or not record.has_begun:
        return ()
    # An earlier agent's stop of the group is over, but it may have sent this signal. So the stop of
    # that task goes on, and the signal is sent again.
    stops = filter(None, map(_stop_with_group, record.tasks.values()))
    if any(one.stage is StopStage.SIGNALLING for one in stops):
        return ()
    up = (one for one in record.specs if one.services and record.tasks[one.name].is_up)
    group = record.assignment.group
    return (*([GROUP] if group and group.services else []), *(one.name for one in up))


def _stop_with_group(task: TaskRecord) -> Stop | None:
    """Return the stop of a running task, if that stop was begun as a part of its group's."""
    if task.is_dead or task.phase is not RunPhase.RUNNING or task.stop is None:
        return None
    return task.stop if task.stop.cause is StopCause.ALLOCATION else None


def is_ending(record: AllocationRecord) -> bool:
    """Say whether the allocation ends for good."""
    if record.is_unwanted or record.failed_name or record.is_timed_out:
        return True
    living = [one for one in record.specs if not record.tasks[one.name].is_dead]
    # Only a stop ends a service's main task. A restore may have undone that stop.
    is_batch = record.assignment.is_batch
    needed = (
        one for one in record.specs if one.leader or not (is_batch or hook_of(one))
    )
    return (
        record.has_begun
        and not record.is_restarting
        and (
            any(record.tasks[one.name].is_dead for one in needed)
            or all(is_sidecar(one) or hook_of(one) == POSTSTOP for one in living)
        )
    )


def kill_timeout_s(spec: Task, timeout_s_max: float) -> float:
    return min(spec.kill_timeout / 1e9 or KILL_TIMEOUT_S, timeout_s_max)


def ending_wait_s_max(kill_timeout_s_max: float) -> float:
    """Return the limit of each kill timeout and shutdown delay while the agent itself ends."""
    return ENDING_WAIT_S_MAX if math.isinf(kill_timeout_s_max) else kill_timeout_s_max


def stop_on_client_after_s(record: AllocationRecord) -> float:
    """Return the group's `stop_on_client_after` in seconds, or 0 if it runs on without servers."""
    group = record.assignment.group
    after_ns = group.on_disconnect.stop_on_client_after if group else None
    return (after_ns or 0) / 1e9


class _Turn:
    """The working state of one call of `next_steps`: the record and the actions so far."""

    def __init__(
        self, record: AllocationRecord, around: Surroundings, now: Now
    ) -> None:
        self.record = record
        self.acts: list[tuple[Act, str]] = []
        self.due_s = math.inf
        self.delayed: list[tuple[str, ...]] = []
        self._around = around
        self._now = now

    def follow_limit(self) -> None:
        """End the allocation at its `max_run_duration`, which also bounds poststop tasks."""
        record, now = self.record, self._now
        states = [one.state for one in record.tasks.values()]
        # A record may have lost what the servers know.
        if record.is_timed_out or tasks.has_timed_out(states):
            self.record = replace(record, is_timed_out=True)
            return
        # An idle allocation waits for the servers, which may have raised the limit.
        if not (
            self._around.may_start or self._in_phase(record.specs, RunPhase.RUNNING)
        ):
            return
        if (began_s := record.began_s) is None:
            # The allocation begins now, unless its events show an earlier start: its record may
            # have been lost, or written by an earlier release.
            events = (x for one in states for x in one.events or ())
            ages_ns = (now.wall_ns - x.time for x in events if x.type in _BEGUN)
            began_s = now.monotonic_s - max([0, *ages_ns]) / 1e9
            self.record = record = replace(record, began_s=began_s)
        # The limit only ends the poststop tasks of work that the servers have stopped. If lost work
        # were reported as timed out when its machine returns late, it would never run again.
        if record.is_unwanted:
            return
        is_left = not is_ending(record) or any(
            hook_of(x) == POSTSTOP and not record.tasks[x.name].is_dead
            for x in record.specs
        )
        if is_left and self._is_past_limit():
            record = inputs.changed(record, lambda x: tasks.timed_out(x, now.wall_ns))
            self.record = replace(record, is_timed_out=True)

    def _is_past_limit(self) -> bool:
        began_s = self.record.began_s
        limit_ns = self.record.assignment.max_run_ns
        if began_s is None or not limit_ns:
            return False
        return self._has_come(began_s + limit_ns / 1e9)

    def follow_disconnect(self) -> None:
        after_s = stop_on_client_after_s(self.record)
        if not after_s or is_ending(self.record):
            return
        own_s = self._around.ttl_end_s
        if (end_s := self.record.ttl_end_s) is None:
            self.record, end_s = inputs.heard(self.record, own_s), own_s
        if self._has_come(max(end_s + after_s, own_s + min(after_s, CONTACT_S_MAX))):
            self.record = inputs.failing(self.record, TASK_CUT_OFF, self._now)

    # Stops

    def stop_group(self) -> None:
        """Stop the leader, then the other tasks, then the sidecars that serve them."""
        record, group = self.record, self.record.assignment.group
        if not (is_ending(record) or record.is_interrupted or record.is_restarting):
            self.record = replace(record, stop=None)
            # An agent that shuts down notes a stop for each task, and waits out the task's
            # `shutdown_delay`. If the agent is killed in that wait, the next agent finds the noted
            # stops. No signal was sent yet and the allocation goes on, so those stops are dropped.
            for name, task in record.tasks.items():
                if (left := _stop_with_group(task)) and left.is_waiting:
                    self.record = self.record.with_task(name, stop=None)
            return
        specs = [one for one in record.specs if hook_of(one) != POSTSTOP]
        stop = record.stop or Stop(since_s=self._now.monotonic_s)
        if stop.is_waiting and self._in_phase(record.specs, RunPhase.RUNNING):
            delay_ns = (group.shutdown_delay if group else 0) or self._usual_delay_ns(
                specs
            )
            stop = self._waited(stop, delay_ns, is_listed=bool(self._around.listed))
        self.record = replace(record, stop=stop)
        self._stop_tasks(
            [x for x in specs if record.tasks[x.name].phase is not RunPhase.RUNNING]
        )
        if running := self._in_phase(specs, RunPhase.RUNNING):
            if stop_on_client_after_s(record):
                # A killed task may hang in a write, and the replacement starts all the same.
                running = [x for x in running if not record.tasks[x.name].is_killed]
            if not stop.is_waiting:
                leaders = [one for one in running if one.leader]
                served = [one for one in running if not is_sidecar(one)]
                self._stop_tasks(leaders or served or running)
        elif not self._in_phase(specs, RunPhase.STARTING):
            self._after_the_stop(stop)

    def _after_the_stop(self, stop: Stop) -> None:
        record = self.record
        last = [one for one in record.specs if hook_of(one) == POSTSTOP]
        if not is_ending(record):
            if record.is_restarting:
                self._rewind()
        elif record.is_interrupted or self._skips_poststop():
            spared = self._in_phase(last, RunPhase.RUNNING) if stop.is_waiting else []
            self._stop_tasks([one for one in last if one not in spared])
        else:
            self._stop_tasks([x for x in last if record.tasks[x.name].state.failed])
            self._start([x for x in last if not record.tasks[x.name].state.failed])

    def _skips_poststop(self) -> bool:
        dropped_s = self.record.dropped_s
        return (
            not self.record.has_begun
            or self.record.is_timed_out
            or (self.record.is_unwanted and self._is_past_limit())
            or (dropped_s is not None and self._has_come(dropped_s + DROPPED_S_MAX))
        )

    def _stop_tasks(self, specs: Sequence[Task]) -> None:
        """Begin to stop tasks, whose instances have left the registry with the group's."""
        record, at_ns = self.record, self._now.wall_ns
        is_for_good, sibling = is_ending(record), record.failed_name
        # The servers take a batch task that is dead without a failure for done.
        is_cut_short = (
            record.is_lost
            and record.assignment.is_batch
            and not is_ending(replace(record, is_unwanted=False))
        )
        for spec in specs:
            task = record.tasks[spec.name]
            state, is_idle = task.state, task.phase is RunPhase.IDLE
            # The next agent runs the poststop tasks of an allocation that was interrupted.
            is_last = is_for_good and (
                hook_of(spec) != POSTSTOP or state.failed or self._skips_poststop()
            )
            if is_idle and (task.is_dead or not is_last):
                continue
            if task.stop is None and not (task.is_dead or state.failed):
                if sibling and is_last:
                    state = tasks.sibling_failed(state, at_ns, sibling)
                elif record.is_restarting and not is_for_good:
                    state = tasks.restart_signaled(state, at_ns, inputs.BY_USER)
            if is_idle:
                if is_cut_short and not is_sidecar(spec):
                    state = tasks.noted(state, at_ns, "Lost", TASK_LOST, fails=True)
                self._set(spec, tasks.killed(state, at_ns), None)
            elif task.stop is None:
                self._set(
                    spec,
                    state,
                    Stop(stage=StopStage.DELAYING, since_s=self._now.monotonic_s),
                )

    def stop_run(self, spec: Task) -> None:
        """Take a task through the stages of its stop."""
        task, now = self.record.tasks[spec.name], self._now
        state, stop = task.state, task.stop
        if task.phase is RunPhase.IDLE:
            if state.state == RUNNING and (
                not self.record.is_restarting or hook_of(spec) == POSTSTOP
            ):
                self._set(spec, tasks.interrupted(state, now.wall_ns), None)
            return
        if stop is None and task.is_dead:  # the servers know more than the record did
            stop = Stop(since_s=now.monotonic_s)
        if stop is None:
            return
        if task.phase is RunPhase.RUNNING:
            limit_s = self._around.kill_timeout_s_max
            if self.record.is_interrupted:
                limit_s = ending_wait_s_max(limit_s)
            timeout_s = kill_timeout_s(spec, limit_s)
            if stop.is_waiting:
                is_listed = spec.name in self._around.listed
                delay_ns = spec.shutdown_delay
                if stop.cause is not StopCause.ALLOCATION:  # else the group has waited
                    delay_ns = delay_ns or self._usual_delay_ns([spec])
                stop = self._waited(stop, delay_ns, is_listed=is_listed)
                is_restart = self.record.stop is None or self.record.is_restarting
                if not (stop.is_waiting or is_restart or task.is_dead):
                    state = tasks.killing(state, now.wall_ns, round(timeout_s * 1e9))
            if stop.stage is StopStage.SIGNALLING:
                self.acts.append((Act.SIGNAL, spec.name))
            elif stop.stage is StopStage.SIGNALLED and self._has_come(
                stop.since_s + timeout_s
            ):
                stop = replace(stop, stage=StopStage.KILLED)
                self.acts.append((Act.KILL, spec.name))
                self.due_s = now.monotonic_s  # `stop_group` may go on to the next tasks
        self._set(spec, state, stop)

    def _usual_delay_ns(self, stopped: Sequence[Task]) -> int:
        """Return the default delay before the stop signal, for tasks without a `shutdown_delay`.

        The delay is for the callers of services, so it is 0 if neither the tasks nor their group
        have services. Except in a `start_first` handover, it is also 0 if the agent has neither
        `-dns` nor `-consul-api`, or if no other instance can take the requests. A task's restart
        skips the group's `shutdown_delay`, which then only caps the default.
        """
        group = self.record.assignment.group
        transition = self.record.assignment.desired_transition
        hands_over = transition is not None and transition.start_first is True
        if group is None or not (self._around.answers_names or hands_over):
            return 0
        delay_ns = USUAL_DELAY_NS
        if group.shutdown_delay is not None:
            delay_ns = min(delay_ns, group.shutdown_delay)
        if not delay_ns or any(one.shutdown_delay for one in stopped):
            return 0
        has_services = group.services or any(one.services for one in stopped)
        if not has_services:
            return 0
        if hands_over:
            return delay_ns
        # If callers have nowhere else to go, the delay only puts off the replacement.
        names = tuple(one.name for one in stopped)
        self.delayed.append(names)
        return 0 if names in self._around.unrelieved else delay_ns

    def _waited(self, stop: Stop, delay_ns: int, *, is_listed: bool) -> Stop:
        """Advance a stop past each wait that is over: first the registry's, then the delay."""
        now_s, transition = (
            self._now.monotonic_s,
            self.record.assignment.desired_transition,
        )
        asked_s = max(stop.since_s, self._around.taken_up_s)
        if self.record.ttl_end_s is not None:
            # With `stop_on_client_after` the replacement starts on time, so a restart of the agent
            # must not prolong this wait.
            fence_s = self.record.ttl_end_s + stop_on_client_after_s(self.record)
            asked_s = min(asked_s, fence_s)
        if stop.stage is StopStage.UNLISTING and (
            not is_listed or self._has_come(asked_s + REGISTRY_S_MAX)
        ):
            stop = replace(stop, stage=StopStage.DELAYING, since_s=now_s)
        delay_s = 0.0 if transition and transition.no_shutdown_delay else delay_ns / 1e9
        if self.record.is_interrupted:  # no job holds up the agent's end for long
            delay_s = min(delay_s, ending_wait_s_max(self._around.kill_timeout_s_max))
        if stop.stage is StopStage.DELAYING and self._has_come(stop.since_s + delay_s):
            stop = replace(stop, stage=StopStage.SIGNALLING, since_s=now_s)
        return stop

    # Starts

    def _rewind(self) -> None:
        """Reset all tasks, to start again from the prestart hook with no failures counted."""
        for name, task in self.record.tasks.items():
            state = task.state
            if state.state != PENDING:
                state = tasks.restarting(state, self._now.wall_ns, 0, "")
            self.record = self.record.with_task(
                name, state=state, stop=None, failure_count=0, not_before_s=0.0
            )
        self.record = replace(self.record, is_restarting=False, hook_count=1)
        if not self.record.is_interrupted:
            self.record = replace(self.record, stop=None)

    def start_tasks(self) -> None:
        record = self.record
        if record.stop is not None or not self._around.may_start:
            return

        def lets_others_start(spec: Task) -> bool:
            task = record.tasks[spec.name]
            return task.is_dead if runs_once(spec) else task.state.state != PENDING

        count = record.hook_count
        while count < len(START_ORDER) and all(
            lets_others_start(one)
            for one in record.specs
            if hook_of(one) == START_ORDER[count - 1]
        ):
            count += 1
        # Take another turn at once: the allocation's health deadline begins now, and there may be
        # no task whose start would cause that turn.
        if not record.has_begun:
            self.due_s = self._now.monotonic_s
        self.record = replace(record, has_begun=True, hook_count=count)
        self._start([x for x in record.specs if hook_of(x) in START_ORDER[:count]])

    def _start(self, specs: Sequence[Task]) -> None:
        for spec in self._in_phase(
            specs if self._around.may_start else (), RunPhase.IDLE
        ):
            task = self.record.tasks[spec.name]
            if task.state.state == PENDING and self._has_come(task.not_before_s):
                self.record = self.record.with_task(
                    spec.name,
                    state=tasks.set_up(task.state, self._now.wall_ns),
                    phase=RunPhase.STARTING,
                    stop=None,
                    not_before_s=self._now.monotonic_s,
                )
                self.acts.append((Act.START, spec.name))

    def _in_phase(self, specs: Sequence[Task], phase: RunPhase) -> list[Task]:
        return [one for one in specs if self.record.tasks[one.name].phase is phase]

    def _set(self, spec: Task, state: TaskState, stop: Stop | None) -> None:
        task = self.record.tasks[spec.name]
        if state is not task.state or stop is not task.stop:
            self.record = self.record.with_task(spec.name, state=state, stop=stop)

    def _has_come(self, at_s: float) -> bool:
        """Say whether `at_s` has come; if not, have `next_steps` called again by then."""
        if at_s > self._now.monotonic_s:
            self.due_s = min(self.due_s, at_s)
        return at_s <= self._now.monotonic_s
