"""Runs the checks of an allocation's services, and derives statuses and restarts from the results.

Results live in memory only. After the agent's start every check is `pending` again.
"""

import asyncio
import hashlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final, NamedTuple

import msgspec
import structlog
from msgspec.structs import replace

from nodestate.agents.assignments import Assignment
from nodestate.agents.environment import interpolate
from nodestate.agents.host.health.probes import (
    FAILURE,
    SUCCESS,
    Finding,
    Probe,
    Script,
    run_probe,
)
from nodestate.agents.host.lifecycle.health import (
    CheckSummary,
    Runs,
    runs_behind,
    runs_up,
)
from nodestate.agents.host.lifecycle.record import runs_once
from nodestate.agents.host.recorder import Recorder
from nodestate.agents.services import instance_id, known_to, locate
from nodestate.clock import Clock
from nodestate.jobspec.agent_support import CHECK_TIME_MIN_NS, own_agent_runs_check
from nodestate.jobspec.blocks import CONSUL, JobBlocks, JobService, ServiceCheck
from nodestate.jobspec.interpolation import Filler
from nodestate.model.allocation import FAILED_CHECK
from nodestate.model.job import Job, Task
from nodestate.model.node import PORT_MAX
from nodestate.model.service import CRITICAL, PASSING, PENDING, WARNING
from nodestate.wire.agent_proxy import CheckResult

CHECKS_MAX: Final = 128
"""How many checks of one allocation are run; any further checks fail."""
TIMEOUT_S_MAX: Final = 600.0
FIRST_RUN_S_MAX: Final = 2.0
STARTING_INTERVAL_S_MAX: Final = 10.0
"""The longest pause between runs until a Consul service's check first passes. The check's own
interval may be longer than a deployment waits."""
LISTENING_PAUSE_S_MIN: Final = 0.1
LISTENING_PAUSE_SHARE: Final = 0.1
"""The pause between probes of a task that does not listen yet, as a share of the time since the
task started."""
RECOVERIES_AT_ONCE_MAX: Final = 3
RECOVERY_EVERY_S: Final = 10.0
"""The interval that limits how often an instance's status may improve: `RECOVERIES_AT_ONCE_MAX`
times in quick succession, and after that once per interval."""

_SEVERITY: Final = (PASSING, PENDING, WARNING, CRITICAL).index
_CONSULS_HEADERS: Final = {
    "Accept": "text/plain, text/*, */*",
    "User-Agent": "Consul Health Check",
}
_WAITING: Final = Finding("pending", "nomad: waiting to run")
_TOO_MANY: Final = f"too many checks: at most {CHECKS_MAX} are run (CHECKS_MAX)"

_Variables = Mapping[str, Mapping[str, str]]

log = structlog.get_logger()


class Check(NamedTuple):
    """A service's check, with its variables filled in.

    If the check cannot be run, `probe` is a text that says why.
    """

    names: CheckResult
    probe: Probe | Script | str
    interval_s: float
    block: ServiceCheck
    is_consuls: bool
    instance_id: str
    """The instance whose status depends on the check, if any."""
    owner: str
    """The task that has the service; empty for a service of the group."""
    task: str
    """The task that answers the check, if that is known."""


@dataclass(slots=True)
class _Watched:
    check: Check
    found_ns: int
    finding: Finding = _WAITING
    status: str = PENDING
    runs: Runs = frozenset()
    """The runs of tasks that the status is about. It holds only while all of them are up."""
    streak: int = 0
    """The number of successes in a row; if negative, the number of failures in a row."""
    has_passed: bool = False
    passing_since_s: float | None = None
    hurry_s: float | None = None
    """A shorter pause before the next run, set when a task that may answer has ended or started."""
    runner: asyncio.Task[None] | None = None


class Checks:
    """Runs the checks of one allocation, and keeps their results.

    The callbacks take a task's name. `started_s` returns when the task was started, or `None` while
    it does not run. `restart` restarts the task, with a reason. For these two, `""` means the whole
    group, whose start is that of its last task. `masked` removes the task's secrets from a text.
    """

    def __init__(
        self,
        node: Mapping[str, Any],
        clock: Clock,
        recorder: Recorder,
        *,
        run_script: Callable[[str, Script], Awaitable[tuple[int | None, str]]],
        masked: Callable[[str, str], str],
        started_s: Callable[[str], float | None],
        restart: Callable[[str, str], None],
    ) -> None:
        self.statuses: Mapping[str, str] = {}
        """The status to report for each service instance that has checks, as of the last
        `follow`."""
        self.due_s = math.inf
        """When to call `follow` again, so that a delayed improvement of a status takes effect."""
        self._node = node
        self._clock = clock
        self._recorder = recorder
        self._run_script = run_script
        self._masked = masked
        self._started_s = started_s
        self._restart = restart
        self._watched: dict[str, _Watched] = {}
        self._group: asyncio.TaskGroup | None = None
        self._is_stopped = False
        self._followed: tuple[Assignment, _Variables] | None = None
        self._up: Runs | None = None
        self._held_ids: set[str] = set()
        self._recover_s: dict[str, float] = {}
        """By instance, the time from which its status may improve."""

    def summary(self) -> CheckSummary:
        record = self._recorder.record
        idle = {
            x.name
            for x in record.specs
            if runs_once(x) and not record.tasks[x.name].is_up
        }
        watched = [x for x in self._watched.values() if x.check.task not in idle]
        failures = [
            one.status != PENDING and one.passing_since_s is None
            for one in watched
            if one.check.names.mode != "readiness"
        ]
        return CheckSummary(
            [
                one.check.names.check
                for one in watched
                if one.passing_since_s is None
                or one.check.instance_id in self._held_ids
            ],
            max((one.passing_since_s or 0.0 for one in watched), default=0.0),
            any(failures) if failures else None,
        )

    def results(self) -> dict[str, CheckResult]:
        """Return the latest results by id."""
        return {
            id_: replace(
                one.check.names,
                **one.finding._asdict(),
                timestamp=one.found_ns // 1_000_000_000,
            )
            for id_, one in self._watched.items()
        }

    def follow(self, assignment: Assignment, variables: _Variables) -> None:
        """Update the checks to the allocation's latest version, and update `statuses`.

        Checks that have not changed keep running.
        """
        if not self._is_stopped and (assignment, variables) != self._followed:
            self._followed = assignment, variables
            self._watch(checks_of(assignment, self._node, variables))
        if not self._recorder.record.is_sought:
            self._follow_runs()
            self._follow_statuses()

    def names(self, task_name: str) -> bool:
        return any(x.check.block.task_name == task_name for x in self._watched.values())

    def stop(self) -> None:
        """End the checks for good, and forget their results."""
        self._is_stopped = True
        self._watch({})

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as self._group:
            try:
                yield
            finally:
                self.stop()

    def _watch(self, checks: Mapping[str, Check]) -> None:
        before, self._watched = self._watched, {}
        for id_, check in checks.items():
            is_known = id_ in before and before[id_].check == check
            one = before.pop(id_) if is_known else _Watched(check, self._clock.now_ns())
            if one.runner is None and self._group is not None:
                one.runner = self._group.create_task(self._keep_checking(one))
            self._watched[id_] = one
        for one in before.values():
            if one.runner is not None:
                one.runner.cancel()

    def _follow_runs(self) -> None:
        """Discard the results from those runs of tasks that have ended, or were told to stop."""
        record, before = self._recorder.record, self._up
        self._up = up = runs_up(record)
        has_run = any(one.state.started_at.ns > 0 for one in record.tasks.values())
        for one in self._watched.values():
            behind = runs_behind(record, one.check.task)
            has_new_run = before is not None and behind - before
            # With `check_restart`, an early run would restart a task that starts slowly.
            may_hurry = one.check.is_consuls or one.check.block.check_restart is None
            if not one.runs <= up and one.runs & behind:
                # Some of the runs are left, and the task that answers the check may be one of them.
                # So check again at once.
                one.runs, one.hurry_s = one.runs & behind, 0.0
                self._recorder.wake()
            elif one.status == CRITICAL and has_new_run and may_hurry:
                one.hurry_s = min(one.check.interval_s / 2, FIRST_RUN_S_MAX)
                self._recorder.wake()
            # Use `CRITICAL`, since for `PENDING` the servers would keep the old status.
            if not one.runs <= up or (has_run and not (one.runs or behind)):
                one.status, one.runs, one.streak = CRITICAL, frozenset(), 0
                one.passing_since_s, one.has_passed = None, False
            initial = one.check.block.initial_status if one.check.is_consuls else ""
            if has_new_run and not one.runs and initial in (PASSING, WARNING, CRITICAL):
                one.status, one.runs = initial, behind

    def _follow_statuses(self) -> None:
        """Give each instance the worst status of its checks. Only improvements are rate-limited."""
        worst: dict[str, str] = {}
        for one in self._watched.values():
            if id_ := one.check.instance_id:
                worst[id_] = max(worst.get(id_, PASSING), one.status, key=_SEVERITY)
        now_s = self._clock.monotonic_s()
        rested_s = now_s - (RECOVERIES_AT_ONCE_MAX - 1) * RECOVERY_EVERY_S
        self._recover_s = {
            x: max(self._recover_s.get(x, rested_s), rested_s) for x in worst
        }
        self._held_ids = set()
        for id_, status in worst.items():
            before = self.statuses.get(id_, PENDING)
            is_better = _SEVERITY(status) < _SEVERITY(before)
            if status == PENDING:
                worst[id_] = before
            elif is_better and now_s < self._recover_s[id_]:
                worst[id_] = before
                self._held_ids.add(id_)
            elif is_better:
                self._recover_s[id_] += RECOVERY_EVERY_S
        self.statuses = worst
        self.due_s = min((self._recover_s[x] for x in self._held_ids), default=math.inf)

    async def _keep_checking(self, watched: _Watched) -> None:
        check, recorder = watched.check, self._recorder
        restart = check.block.check_restart
        failure_count, counted_start_s = 0, None
        pause_s = check.interval_s / 2
        while True:
            await self._until_due(watched, pause_s)
            began_ns, began_s = self._clock.now_ns(), self._clock.monotonic_s()
            runs = runs_behind(recorder.record, check.task) or watched.runs
            status, finding = await self._run(check)
            watched.finding, watched.found_ns = finding, began_ns
            if runs and runs | watched.runs <= runs_up(recorder.record):
                self._count(watched, status, runs)
            pause_s = check.interval_s
            if restart is not None and restart.limit > 0 and self._may_restart(check):
                start_s = self._started_s(check.owner)
                if start_s != counted_start_s:
                    failure_count, counted_start_s = 0, start_s
                bad = {CRITICAL} if restart.ignore_warnings else {CRITICAL, WARNING}
                is_counted = (
                    {status, watched.status} <= bad
                    and start_s is not None
                    and began_s >= start_s + (restart.grace or 0) / 1e9
                )
                failure_count = failure_count + 1 if is_counted else 0
                if failure_count >= restart.limit:
                    name = msgspec.json.encode(check.names.check).decode()
                    self._restart(check.owner, f"{FAILED_CHECK}check {name} unhealthy")
            elif check.is_consuls and not watched.has_passed:
                pause_s = min(pause_s, self._starting_pause_s(watched))

    def _starting_pause_s(self, watched: _Watched) -> float:
        """Return the longest pause between two runs of a check that has not passed yet.

        An instance gets no requests until its check passes, so a whole interval would lengthen
        the outage of each move. Probes of a closed port cost the task nothing.
        """
        check = watched.check
        start_s = self._started_s(check.owner)
        is_unanswered = (
            isinstance(check.probe, Probe) and not watched.finding.status_code
        )
        # Results that count towards a threshold must not come in quick succession.
        is_failing = watched.status == CRITICAL and watched.streak < 0
        if start_s is None or not (is_unanswered and is_failing):
            return STARTING_INTERVAL_S_MAX
        pause_s = (self._clock.monotonic_s() - start_s) * LISTENING_PAUSE_SHARE
        return min(max(pause_s, LISTENING_PAUSE_S_MIN), STARTING_INTERVAL_S_MAX)

    async def _until_due(self, watched: _Watched, pause_s: float) -> None:
        """Wait until a check's next run is due: after `pause_s`, or sooner if `hurry_s` is set.

        The check of a Consul service starts over with each run of its task: it waits until the task
        is up, and then for at most `FIRST_RUN_S_MAX`.
        """
        check, recorder = watched.check, self._recorder

        def begins_anew() -> bool:
            return check.is_consuls and not watched.streak

        await recorder.until(
            lambda: begins_anew() or watched.hurry_s is not None, pause_s
        )
        if begins_anew():
            await recorder.until(lambda: bool(runs_behind(recorder.record, check.task)))
            await self._clock.sleep(min(check.interval_s / 2, FIRST_RUN_S_MAX))
        elif watched.hurry_s:
            await self._clock.sleep(watched.hurry_s)
        watched.hurry_s = None

    async def _run(self, check: Check) -> tuple[str, Finding]:
        """Run a check once; return its status by its provider's rules, and what users are shown."""
        if isinstance(check.probe, str):
            return CRITICAL, Finding(FAILURE, check.probe)
        if isinstance(check.probe, Script):
            code, output = await self._run_script(check.task, check.probe)
            status = PASSING if code == 0 else WARNING if code == 1 else CRITICAL
            finding = Finding("", output)
        else:
            finding = await run_probe(check.probe._replace(interval_s=check.interval_s))
            status = PASSING if finding.status == SUCCESS else CRITICAL
            code = finding.status_code
            is_2xx = HTTPStatus.OK <= code < HTTPStatus.MULTIPLE_CHOICES
            if check.is_consuls and code and not is_2xx:
                status = WARNING if code == HTTPStatus.TOO_MANY_REQUESTS else CRITICAL
        if check.task in self._recorder.record.tasks:
            # An answer may quote the header that was sent, and `read-job` shows the output.
            finding = finding._replace(output=self._masked(check.task, finding.output))
        return status, finding._replace(
            status=SUCCESS if _is_good(check, status) else FAILURE
        )

    def _count(self, watched: _Watched, status: str, runs: Runs) -> None:
        check, before = watched.check, (watched.status, watched.passing_since_s)
        if watched.status != PASSING:
            watched.runs = runs
        if status == CRITICAL:
            watched.streak = min(watched.streak, 0) - 1
            needed = check.block.failures_before_critical
        else:
            watched.streak = max(watched.streak, 0) + 1
            needed = check.block.success_before_passing
        if check.is_consuls and abs(watched.streak) < needed:
            if status not in (CRITICAL, watched.status):
                watched.finding = watched.finding._replace(status=PENDING)
            return
        watched.status = status
        watched.has_passed |= status != CRITICAL
        if not _is_good(check, status) and check.names.mode != "readiness":
            watched.passing_since_s = None
        elif watched.passing_since_s is None:
            watched.passing_since_s = self._clock.monotonic_s()
        if (status, watched.passing_since_s) == before:
            return
        names, record = check.names, self._recorder.record
        log.info(
            "check result",
            allocation=names.group,
            check=names.check,
            status=watched.finding.status,
        )
        if status == PASSING and not self._may_restart(check):
            passed = (*(record.passed_check_ids or ()), names.id)[-CHECKS_MAX:]
            self._recorder.put(replace(record, passed_check_ids=passed))
        self._recorder.wake()

    def _may_restart(self, check: Check) -> bool:
        passed = self._recorder.record.passed_check_ids
        is_proven = not check.is_consuls or passed is None or check.names.id in passed
        return is_proven and not isinstance(check.probe, str)


def _is_good(check: Check, status: str) -> bool:
    return status == PASSING or (
        status == WARNING and check.block.on_update == "ignore_warnings"
    )


def checks_of(
    assignment: Assignment, node: Mapping[str, Any], variables: _Variables
) -> dict[str, Check]:
    """Return the checks of an allocation that this agent runs, by id."""
    checks: dict[str, Check] = {}
    for check in _checks(assignment, node, variables):
        id_ = check.names.id
        if id_ in checks:
            # The id leaves out the service and its port. Nomad runs only the first of such
            # checks, and so calls an allocation healthy whose second port is closed.
            id_ = _digest(f"{id_}{len(checks)}".encode())
        checks[id_] = check._replace(
            names=replace(check.names, id=id_),
            probe=check.probe if len(checks) < CHECKS_MAX else _TOO_MANY,
        )
    return checks


def _checks(
    assignment: Assignment, node: Mapping[str, Any], variables: _Variables
) -> Iterator[Check]:
    group = assignment.group
    if group is None or assignment.job is None:
        return
    view = JobBlocks(Job(name=assignment.job.name, namespace=assignment.namespace))
    for task in (None, *group.tasks):
        pairs = [
            (service, check)
            for service in view.of(group, task).services
            for check in service.checks or ()
            if own_agent_runs_check(service, check)
        ]
        if pairs:
            known = known_to(assignment, task, node, variables)
            yield from (_check(assignment, task, *x, known, variables) for x in pairs)


def _check(
    assignment: Assignment,
    task: Task | None,
    service: JobService,
    sent: ServiceCheck,
    known: Mapping[str, str],
    variables: _Variables,
) -> Check:
    """Build a `Check` from a job's `check` block, and fill in its variables.

    The variables of the check's task are filled in too, but the task's secrets only into the values
    of headers.
    """
    own = variables.get(task.name if task else sent.task_name, {})
    secrets = {x: own[x] for x in own if x.startswith("secret.")}
    public = {x: own[x] for x in own if x not in secrets} | dict(known)
    filler = Filler(secrets)  # a variable of `env` may stand for a secret
    private = {x: filler.text(public[x]) for x in public} | secrets
    texts = ("name", "path", "protocol", "port_label", "method")
    check = replace(
        sent, **{name: interpolate(getattr(sent, name), public) for name in texts}
    )
    is_consuls = service.provider == CONSUL
    answering = task.name if task else _task_behind(assignment, service, check)
    probe = _target(assignment, task, service, check, known)
    if isinstance(probe, Script) and not (task or answering == check.task_name):
        probe = f'the group has no task "{check.task_name}"'
    if isinstance(probe, Probe) and check.type.lower() == "http":
        scheme = check.protocol.lower() or "http"
        headers = dict(check.header or {})
        for name, usual in _CONSULS_HEADERS.items() if is_consuls else ():
            if name.lower() not in map(str.lower, headers):
                headers[name] = [usual]
        probe = probe._replace(
            scheme=scheme,
            method=check.method.upper() or "GET",
            path=check.path,
            headers=tuple(
                (interpolate(name, public), interpolate(value, private))
                for name, values in headers.items()
                for value in values
            ),
            body=check.body,
            tls_server_name=check.tls_server_name,
            is_verified=not check.tls_skip_verify,
        )
        if scheme not in ("http", "https"):
            probe = f'nomad: unsupported protocol scheme "{scheme}"'
    # Skip a Consul check that cannot be run, and do not fail it: Nomad refuses such a job, but
    # earlier agents have run it.
    is_skipped = is_consuls and isinstance(probe, str)
    is_ignored = is_skipped or check.on_update == "ignore"
    return Check(
        names=CheckResult(
            id=check_id(assignment.id, assignment.task_group, check),
            check=check.name,
            group=assignment.name,
            task=service.task_name,
            service=interpolate(service.name, known),
            mode="readiness" if is_ignored else "healthiness",
        ),
        probe=probe or "the container has no address",
        # Shorter times are accepted, with a warning.
        interval_s=max(check.interval, CHECK_TIME_MIN_NS) / 1e9,
        block=check,
        is_consuls=is_consuls,
        instance_id="" if is_skipped else instance_id(assignment, task, service, known),
        owner="" if task is None else task.name,
        task=answering,
    )


def _task_behind(
    assignment: Assignment, service: JobService, check: ServiceCheck
) -> str:
    """Return the task that answers a group's check, or `""` if that is unknown.

    It is the task that the check names, or else a task that lists the check's port.
    """
    if check.task_name in assignment.task_names:
        return check.task_name
    label = check.port_label or service.port_label
    for task in assignment.group.tasks if assignment.group else ():
        if _lists_port(task, label) and not runs_once(task):
            return task.name
    return ""


def _lists_port(task: Task, label: str) -> bool:
    ports = task.config.get("ports") if isinstance(task.config, dict) else None
    return isinstance(ports, list) and label in ports


def _target(
    assignment: Assignment,
    task: Task | None,
    service: JobService,
    check: ServiceCheck,
    known: Mapping[str, str],
) -> Probe | Script | str | None:
    """Return the probe or script that a check runs, or a text that says why it cannot run.

    Returns `None` if the check needs a container's address, and the container does not run yet.
    """
    timeout_s = min(max(check.timeout, CHECK_TIME_MIN_NS) / 1e9, TIMEOUT_S_MAX)
    if check.type.lower() == "script":
        return Script((check.command, *(check.args or ())), timeout_s)
    label, mode = check.port_label or service.port_label, check.address_mode
    if service.provider == CONSUL and mode:
        service = replace(service, address="")
    # Prefer a published port, since the node may have no route to a container. A port that is not
    # published can only be reached at the container's address.
    if not mode and task and _lists_port(task, label):
        mode = "host"
    service = replace(
        service, port_label=label, address_mode=mode or service.address_mode
    )
    place = locate(assignment, task, service, known)
    if not isinstance(place, tuple):
        return place
    host, port = place
    if not 0 < port <= PORT_MAX:
        return f'invalid port "{label}": port label not found'
    if not host and mode == "alloc":
        # On the node, that port may belong to any other program.
        return 'cannot use address_mode="alloc": no allocation network status reported'
    return Probe(host or "127.0.0.1", port, timeout_s)


def check_id(allocation_id: str, group_name: str, check: ServiceCheck) -> str:
    """Return the id that Nomad's agent gives the check."""
    first = (allocation_id, group_name, check.task_name, check.name, check.type)
    second = (check.port_label, check.on_update, check.address_mode)
    times = (
        (ns % 2**64).to_bytes(8, "little") for ns in (check.interval, check.timeout)
    )
    last = check.protocol + check.path + check.method
    return _digest("".join(first + second).encode() + b"".join(times) + last.encode())


def _digest(content: bytes) -> str:
    return hashlib.md5(content, usedforsecurity=False).hexdigest()
