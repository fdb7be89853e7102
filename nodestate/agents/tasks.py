"""Pure functions that move a task to its next state, and add the event that records the step.

`Restarts` applies a task's restart policy. Simulated and real tasks both use this module.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from nodestate.model.allocation import (
    PENDING,
    RUNNING,
    TASK_EVENTS_MAX,
    TIMED_OUT,
    TaskEvent,
    TaskState,
)
from nodestate.model.job import RestartPolicy
from nodestate.model.text import Timestamp, format_duration

DEAD: Final = "dead"
MESSAGE_CHARACTERS_MAX: Final = 1024

RECEIVED: Final = "Received"
STARTED: Final = "Started"
TERMINATED: Final = "Terminated"
RESTARTING: Final = "Restarting"
RESTART_SIGNALED: Final = "Restart Signaled"
NOT_RESTARTING: Final = "Not Restarting"
KILLING: Final = "Killing"
KILLED: Final = "Killed"
SIBLING_FAILED: Final = "Sibling Task Failed"

_WITHIN_POLICY: Final = "Restart within policy"
_POLICY_FAILS: Final = "Policy allows no restarts"
_OOM_KILLED: Final = "OOM Killed"
_USED_UP: Final = "Exceeded allowed attempts"


def received(at_ns: int) -> TaskState:
    """Return the state of a newly received task."""
    line = TaskEvent(
        type=RECEIVED, time=at_ns, display_message="Task received by client"
    )
    return TaskState(state=PENDING, events=(line,))


def set_up(task: TaskState, at_ns: int) -> TaskState:
    """Add the event "Task Setup", unless the task has been set up or started before."""
    if task.restarts or {"Task Setup", STARTED} & {
        one.type for one in task.events or ()
    }:
        return task
    return noted(task, at_ns, "Task Setup", "Building Task Directory")


def downloading(task: TaskState, at_ns: int) -> TaskState:
    line = TaskEvent(
        type="Downloading Artifacts",
        time=at_ns,
        display_message="Client is downloading artifacts",
    )
    return replace(task, events=_with(task, line))


def download_failed(task: TaskState, at_ns: int, reason: str) -> TaskState:
    reason = _fitted(reason)
    line = TaskEvent(
        type="Failed Artifact Download",
        time=at_ns,
        download_error=reason,
        display_message=reason,
        details={"download_error": reason},
    )
    return replace(task, events=_with(task, line))


def started(task: TaskState, at_ns: int) -> TaskState:
    line = TaskEvent(type=STARTED, time=at_ns, display_message="Task started by client")
    return replace(
        task, state=RUNNING, started_at=Timestamp(at_ns), events=_with(task, line)
    )


def not_started(task: TaskState, at_ns: int, reason: str) -> TaskState:
    """Mark a task as failed and dead, because it cannot start and a restart would not help."""
    task = noted(task, at_ns, "Driver Failure", reason, fails=True)
    return replace(task, state=DEAD, finished_at=Timestamp(at_ns))


def interrupted(task: TaskState, at_ns: int) -> TaskState:
    text = "The agent ended before the task was done"
    return replace(noted(task, at_ns, "Interrupted", text), state=PENDING)


def terminated(
    task: TaskState,
    at_ns: int,
    exit_code: int,
    signal: int = 0,
    *,
    is_oom_killed: bool = False,
) -> TaskState:
    """Record a process's exit; the task is dead unless restarted."""
    details = {"exit_code": str(exit_code), "signal": str(signal)}
    text = f"Exit Code: {exit_code}" + (f", Signal: {signal}" if signal else "")
    if is_oom_killed:
        details |= {"oom_killed": "true", "exit_message": _OOM_KILLED}
        text += f', Exit Message: "{_OOM_KILLED}"'
    line = TaskEvent(
        type=TERMINATED,
        time=at_ns,
        exit_code=exit_code,
        signal=signal,
        message=_OOM_KILLED if is_oom_killed else "",
        display_message=text,
        details=details,
    )
    return replace(
        task, state=DEAD, finished_at=Timestamp(at_ns), events=_with(task, line)
    )


def restarting(
    task: TaskState, at_ns: int, delay_ns: int, reason: str = _WITHIN_POLICY
) -> TaskState:
    line = TaskEvent(
        type=RESTARTING,
        time=at_ns,
        restart_reason=reason,
        start_delay=delay_ns,
        display_message=f"Task restarting in {delay_ns / 1e9:g}s",
    )
    return replace(
        task,
        state=PENDING,
        restarts=task.restarts + 1,
        last_restart=Timestamp(at_ns),
        events=_with(task, line),
    )


def restart_signaled(task: TaskState, at_ns: int, reason: str) -> TaskState:
    reason = _fitted(reason)
    line = TaskEvent(
        type=RESTART_SIGNALED,
        time=at_ns,
        restart_reason=reason,
        display_message=reason,
        details={"restart_reason": reason},
    )
    return replace(task, events=_with(task, line))


def unhealthy(
    task: TaskState, at_ns: int, limits_ns: tuple[int, int], checks: Sequence[str]
) -> TaskState:
    """Add the event that says why the task makes its allocation unhealthy in a deployment.

    `limits_ns` has the minimum healthy time and the healthy deadline. `checks` names the checks
    that do not pass.
    """
    healthy, deadline = map(format_duration, limits_ns)
    if task.failed:
        text = "Unhealthy because of failed task"
    elif task.state == DEAD:
        text = "Unhealthy because of dead task"
    elif task.state == PENDING:
        text = f"Task not running by healthy_deadline of {deadline}"
    else:
        text = f"Task not running for min_healthy_time of {healthy} by healthy_deadline of {deadline}"
        # Nomad's message ends here. We add the checks, because their results are gone once the
        # allocation is replaced.
        if checks:
            text += f"; checks not passing: {', '.join(checks)}"
    return noted(task, at_ns, "Alloc Unhealthy", text)


def given_up(task: TaskState, at_ns: int, attempts: int) -> TaskState:
    """Record that the restart policy is exhausted."""
    reason = _USED_UP if attempts else _POLICY_FAILS
    if attempts:
        reason = f'{reason} {attempts} in interval and mode is "fail"'
    line = TaskEvent(
        type=NOT_RESTARTING,
        time=at_ns,
        fails_task=True,
        restart_reason=reason,
        display_message=reason,
    )
    if task.state != DEAD:  # the task failed before it was started
        task = replace(task, finished_at=Timestamp(at_ns))
    return replace(task, state=DEAD, failed=True, events=_with(task, line))


def sibling_failed(task: TaskState, at_ns: int, sibling: str) -> TaskState:
    line = TaskEvent(
        type=SIBLING_FAILED,
        time=at_ns,
        failed_sibling=sibling,
        display_message=f'Task\'s sibling "{sibling}" failed',
    )
    return replace(task, events=_with(task, line))


def killing(task: TaskState, at_ns: int, timeout_ns: int = 0) -> TaskState:
    text = "Sent interrupt"
    if timeout_ns:
        text += f". Waiting {format_duration(timeout_ns)} before force killing"
    line = TaskEvent(
        type=KILLING, time=at_ns, kill_timeout=timeout_ns, display_message=text
    )
    return replace(task, events=_with(task, line))


def timed_out(task: TaskState, at_ns: int) -> TaskState:
    return noted(task, at_ns, KILLING, TIMED_OUT)


def has_timed_out(states: Iterable[TaskState]) -> bool:
    return any(x.message == TIMED_OUT for one in states for x in one.events or ())


def killed(task: TaskState, at_ns: int) -> TaskState:
    line = TaskEvent(
        type=KILLED, time=at_ns, display_message="Task successfully killed"
    )
    return replace(
        task, state=DEAD, finished_at=Timestamp(at_ns), events=_with(task, line)
    )


def noted(
    task: TaskState, at_ns: int, kind: str, text: str, *, fails: bool = False
) -> TaskState:
    text = _fitted(text)
    line = TaskEvent(
        type=kind, time=at_ns, message=text, display_message=text, fails_task=fails
    )
    return replace(task, failed=task.failed or fails, events=_with(task, line))


def _fitted(text: str) -> str:
    """Shorten an event's text, and replace what JSON cannot hold, like a file name's raw bytes."""
    return text[:MESSAGE_CHARACTERS_MAX].encode(errors="replace").decode()


def _with(task: TaskState, line: TaskEvent) -> tuple[TaskEvent, ...]:
    return (*(task.events or ()), line)[-TASK_EVENTS_MAX:]


class Restarts:
    """Counts restarts within the interval of a restart policy."""

    def __init__(self, began_ns: int = 0, count: int = 0) -> None:
        self.began_ns = began_ns
        self.count = count

    def next_ns(self, policy: RestartPolicy, at_ns: int) -> int | None:
        """Count a failure; return when to start again, `None` for never."""
        if self.count == 0 or at_ns >= self.began_ns + policy.interval:
            self.began_ns, self.count = at_ns, 0
        self.count += 1
        if self.count <= policy.attempts:
            return at_ns + policy.delay
        return self.began_ns + policy.interval if policy.mode == "delay" else None
