"""The checks of an allocation's services: when they run, and what follows from the results.

Results live in memory only. After the agent's start every check is `pending` again.
"""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import msgspec
import structlog
from msgspec.structs import replace

from nodestate.agents.assignments import Assignment
from nodestate.agents.environment import (
    interpolate,
    ports_of,
)
from nodestate.agents.host.health.probes import (
    FAILURE,
    SUCCESS,
    Finding,
    Probe,
    run_probe,
)
from nodestate.agents.host.lifecycle.health import CheckSummary
from nodestate.agents.services import known_to
from nodestate.clock import Clock
from nodestate.jobspec.agent_support import CHECK_TIME_MIN_NS, own_agent_runs_check
from nodestate.jobspec.blocks import CheckRestart, JobBlocks, JobService, ServiceCheck
from nodestate.model.allocation import FAILED_CHECK
from nodestate.model.job import Job, Task
from nodestate.wire.agent_proxy import CheckResult

CHECKS_MAX: Final = 128
"""Checks of one allocation that are run; further ones fail."""
TIMEOUT_S_MAX: Final = 600.0
PORT_MAX: Final = 65_535

_WAITING: Final = Finding("pending", "nomad: waiting to run")
_TOO_MANY: Final = f"too many checks: at most {CHECKS_MAX} are run (CHECKS_MAX)"

_Variables = Mapping[str, Mapping[str, str]]

log = structlog.get_logger()


class Check(NamedTuple):
    """A check with its variables filled in. `probe` is a text if there is nothing to ask."""

    names: CheckResult
    probe: Probe | str
    interval_s: float
    restart: CheckRestart | None
    owner: str
    """The task that has the service; empty for a service of the group."""


@dataclass(slots=True)
class _Watched:
    check: Check
    found_ns: int
    finding: Finding = _WAITING
    passing_since_s: float | None = None
    runner: asyncio.Task[None] | None = None


class Checks:
    """The checks of one allocation.

    `started_s` says when a task, or for `""` the last task of the group, was started, or
    `None` while it does not run. `restart` takes the same name, and a reason.
    """

    def __init__(
        self,
        node: Mapping[str, Any],
        clock: Clock,
        *,
        on_change: Callable[[], None],
        started_s: Callable[[str], float | None],
        restart: Callable[[str, str], None],
    ) -> None:
        self._node = node
        self._clock = clock
        self._on_change = on_change
        self._started_s = started_s
        self._restart = restart
        self._watched: dict[str, _Watched] = {}
        self._group: asyncio.TaskGroup | None = None
        self._is_stopped = False
        self._followed: tuple[Assignment, _Variables] | None = None

    def summary(self) -> CheckSummary:
        watched = self._watched.values()
        return CheckSummary(
            [one.check.names.check for one in watched if one.passing_since_s is None],
            max((one.passing_since_s or 0.0 for one in watched), default=0.0),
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
        """Take the checks of the allocation's latest version; unchanged ones go on."""
        if not self._is_stopped and (assignment, variables) != self._followed:
            self._followed = assignment, variables
            self._watch(checks_of(assignment, self._node, variables))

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

    async def _keep_checking(self, watched: _Watched) -> None:
        check, probe, restart = (
            watched.check,
            watched.check.probe,
            watched.check.restart,
        )
        failure_count, counted_start_s = 0, None
        await self._clock.sleep(check.interval_s / 2)
        while True:
            began_ns, began_s = self._clock.now_ns(), self._clock.monotonic_s()
            if isinstance(probe, str):
                self._record(watched, Finding(FAILURE, probe), began_ns)
                return  # restarting a task would not help
            self._record(watched, await run_probe(probe), began_ns)
            if restart is not None:
                start_s = self._started_s(check.owner)
                if start_s != counted_start_s:
                    failure_count, counted_start_s = 0, start_s
                is_counted = (
                    watched.finding.status == FAILURE
                    and start_s is not None
                    and began_s >= start_s + (restart.grace or 0) / 1e9
                )
                failure_count = failure_count + 1 if is_counted else 0
                if failure_count >= restart.limit:
                    name = msgspec.json.encode(check.names.check).decode()
                    self._restart(check.owner, f"{FAILED_CHECK}check {name} unhealthy")
            await self._clock.sleep(check.interval_s)

    def _record(self, watched: _Watched, finding: Finding, began_ns: int) -> None:
        names, before = watched.check.names, watched.finding
        watched.finding, watched.found_ns = finding, began_ns
        if finding.status == before.status:
            return
        log.info(
            "check result",
            allocation=names.group,
            check=names.check,
            status=finding.status,
        )
        if finding.status != SUCCESS and names.mode != "readiness":
            watched.passing_since_s = None
        elif watched.passing_since_s is None:
            watched.passing_since_s = self._clock.monotonic_s()
        self._on_change()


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
            yield from (_check(assignment, task, *pair, known) for pair in pairs)


def _check(
    assignment: Assignment,
    task: Task | None,
    service: JobService,
    sent: ServiceCheck,
    known: Mapping[str, str],
) -> Check:
    texts = ("name", "path", "protocol", "port_label", "method")
    check = replace(
        sent, **{name: interpolate(getattr(sent, name), known) for name in texts}
    )
    label = check.port_label or interpolate(service.port_label, known)
    probe = _target(assignment, task, check, interpolate(service.address, known), label)
    if isinstance(probe, Probe) and check.type.lower() == "http":
        scheme = check.protocol.lower() or "http"
        probe = probe._replace(
            scheme=scheme,
            method=check.method.upper() or "GET",
            path=check.path,
            headers=tuple(
                (interpolate(name, known), interpolate(value, known))
                for name, values in (check.header or {}).items()
                for value in values
            ),
            body=check.body,
            tls_server_name=check.tls_server_name if scheme == "https" else "",
            is_verified=not check.tls_skip_verify,
        )
        if scheme not in ("http", "https"):
            probe = f'nomad: unsupported protocol scheme "{scheme}"'
    restart = check.check_restart
    return Check(
        names=CheckResult(
            id=check_id(assignment.id, assignment.task_group, check),
            check=check.name,
            group=assignment.name,
            task=service.task_name,
            service=interpolate(service.name, known),
            mode="readiness" if check.on_update == "ignore" else "healthiness",
        ),
        probe=probe,
        # Shorter times are accepted, with a warning.
        interval_s=max(check.interval, CHECK_TIME_MIN_NS) / 1e9,
        restart=restart if restart is not None and restart.limit > 0 else None,
        owner="" if task is None else task.name,
    )


def _target(
    assignment: Assignment,
    task: Task | None,
    check: ServiceCheck,
    address: str,
    label: str,
) -> Probe | str:
    """Return a probe that connects to the check's port, or why there is none."""
    timeout_s = min(max(check.timeout, CHECK_TIME_MIN_NS) / 1e9, TIMEOUT_S_MAX)
    ports = {one.label: one for one in ports_of(assignment, task)}
    if label in ports:
        return Probe(address or ports[label].host_ip, ports[label].value, timeout_s)
    is_number = label.isascii() and label.isdigit() and len(label) < 10
    if not (is_number and 0 < int(label) <= PORT_MAX):
        return f'invalid port "{label}": port label not found'
    if check.address_mode == "alloc":
        # On the node, that port may belong to any other program.
        return 'cannot use address_mode="alloc": no allocation network status reported'
    return Probe(address or "127.0.0.1", int(label), timeout_s)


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
