"""Shows a job's failures, services and checks for `job status`, and implements `job wait`.

Logs and check results come from agents, and an agent may be the very thing that is broken. So only
a few agents are asked, concurrently. If one does not answer in time, the output says so, and the
command does not fail.
"""

import asyncio
from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from http import HTTPStatus
from typing import Final, NamedTuple

from nodestate.cli.flags import duration
from nodestate.cli.job.failures import stderr_lines
from nodestate.cli.job.shortages import node_shortage
from nodestate.cli.job.wait_verdict import (
    Done,
    Failed,
    Observed,
    Verdict,
    Waiting,
    judge,
    judge_allocation,
    judge_version,
    needs_checks,
)
from nodestate.cli.job.work import CHECKS_S_MAX, cause_of, failure_report, newest_first
from nodestate.cli.lookup import find_job_id
from nodestate.cli.session import CommandError, Session, command, duration_flag
from nodestate.cli.terminal import columns, short_id
from nodestate.client import Client, Query
from nodestate.clock import in_slices
from nodestate.errors import NodestateError, ResponseError, is_temporary
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    RUN,
    RUNNING,
    TIMED_OUT,
    awaits_reboot,
    failing_task,
    has_timed_out,
)
from nodestate.model.failures import current_failures
from nodestate.model.job import DEFAULT_UPDATE, Job, TaskGroup
from nodestate.model.service import CRITICAL, PASSING, WARNING
from nodestate.model.text import NANOSECONDS
from nodestate.wire.agent_proxy import CheckResult
from nodestate.wire.work import Allocation

CAUSES_MAX: Final = 5
"""The maximum number of distinct failure causes that are shown.

Current failures and past failures are counted separately.
"""
CHECKED_MAX: Final = 20
"""The maximum number of allocations whose agents are asked for check results."""
LOOK_EVERY_S: Final = 1.0
EXIT_TIMEOUT: Final = 2

_LATEST: Final = Query(consistent=True)
_WORDS: Final = {PASSING: "healthy", WARNING: "failing", CRITICAL: "failing"}
_UNHEALTHY: Final = "Alloc Unhealthy"
_AFTER_RUNNING: Final = frozenset({"Terminated", "Restart Signaled", _UNHEALTHY})
"""The types of failure events after which a task's stderr is worth showing.

After any other failure the task has not run, so its log is empty or from an earlier run.
"""

# Failures


class _Failure(NamedTuple):
    allocation: Allocation
    cause: str
    logging_task: str
    """The task whose stderr may say more, if any."""


def _was_judged_unhealthy(one: Allocation) -> bool:
    return one.deployment_status is not None and one.deployment_status.healthy is False


def _failure_of(one: Allocation) -> _Failure | None:
    if has_timed_out(one):
        return _Failure(one, TIMED_OUT, "")
    is_down = one.client_status == FAILED
    is_up = one.desired_status == RUN and one.client_status in {"pending", RUNNING}
    if not (is_down or is_up):
        return None
    if is_up and awaits_reboot(one):
        return _Failure(one, one.client_description, "")
    if found := failing_task(one.task_states):
        task, event = found
        logging_task = task if event.type in _AFTER_RUNNING else ""
        return _Failure(one, cause_of(one), logging_task)
    for task, state in sorted((one.task_states or {}).items()):
        for event in reversed(state.events or ()):
            if event.type == _UNHEALTHY and _was_judged_unhealthy(one):
                return _Failure(one, f'task "{task}": {event.cause}', task)
    if is_down or _was_judged_unhealthy(one):
        return _Failure(one, cause_of(one) or "its node has reported no cause", "")
    return None


def _failures(
    job: Job, allocations: Sequence[Allocation], missing_ids: Container[str]
) -> tuple[list[_Failure], list[_Failure]]:
    """Return a job's current failures and its past failures.

    `missing_ids` are the ended allocations whose failure still matters. Of several failures with
    the same task group and cause, only the newest is returned.
    """
    current: dict[tuple[str, str], _Failure] = {}
    past: dict[tuple[str, str], _Failure] = {}
    for one in newest_first(allocations):
        if failure := _failure_of(one):
            has_ended = one.client_status in {FAILED, COMPLETE}
            is_current = one.id in missing_ids if has_ended else not job.stop
            key = one.task_group, failure.cause
            (current if is_current else past).setdefault(key, failure)
    others = [one for key, one in past.items() if key not in current]
    return [*current.values()][:CAUSES_MAX], others[:CAUSES_MAX]


async def show_failures(
    session: Session,
    client: Client,
    job: Job,
    allocations: Sequence[Allocation],
    *,
    asks_agents: bool,
) -> None:
    """Print a job's past failures, its current failures, and the stderr of the failing tasks.

    The stderr is read from agents, and so only with `asks_agents`.
    """
    console, verbose = session.console, session.args.verbose
    missing = await in_slices(current_failures(job, allocations), session.clock)
    current, past = _failures(job, allocations, {one.id for one in missing})
    for title, failures in ("Past Failures", past), ("Failures", current):
        rows = [
            [short_id(one.id, verbose=verbose), one.task_group, cause]
            for one, cause, _ in failures
        ]
        if rows:
            console.heading(title)
            console.output(columns([["ID", "Task Group", "Cause"], *rows]))
    logged = [(one.id, task) for one, _, task in current if task and asks_agents]
    tails = await asyncio.gather(
        *(stderr_lines(session, client, id_, task) for id_, task in logged)
    )
    for (id_, task), lines in zip(logged, tails, strict=True):
        console.heading(f'Stderr of task "{task}" in {short_id(id_, verbose=verbose)}')
        for line in lines:
            console.output(line)


# Services and checks


def _services_of(group: TaskGroup) -> list[Mapping[str, object]]:
    blocks = (group.services, *(task.services for task in group.tasks))
    lists = (one for one in blocks if isinstance(one, list))
    return [one for each in lists for one in each if isinstance(one, dict)]


async def _checks_of(client: Client, allocation_id: str) -> list[CheckResult] | None:
    try:
        async with asyncio.timeout(CHECKS_S_MAX):
            return [*(await client.tasks.checks(allocation_id)).values()]
    except NodestateError, TimeoutError:
        return None


def _health(results: Iterable[CheckResult] | None, service: str) -> str:
    if results is None:
        return "unknown"
    statuses = {one.status for one in results if one.service == service}
    if not statuses:
        return "without checks"
    if "failure" in statuses:
        return "failing"
    return "healthy" if statuses == {"success"} else "pending"


async def show_services(
    session: Session, client: Client, job: Job, allocations: Sequence[Allocation]
) -> None:
    """Print each service with its healthy instances, and the checks with their output."""
    services = {group.name: _services_of(group) for group in job.task_groups}
    if not any(services.values()):
        return
    checked = [
        one.id
        for one in sorted(
            newest_first(allocations), key=_was_judged_unhealthy, reverse=True
        )
        if one.client_status == RUNNING
        and (
            one.version != job.version
            or any(each.get("Checks") for each in services.get(one.task_group, ()))
        )
    ]
    asked = checked[:CHECKED_MAX]
    answers = await asyncio.gather(*(_checks_of(client, id_) for id_ in asked))
    results: dict[str, list[CheckResult] | None] = {
        one.id: [] for one in allocations if one.client_status == RUNNING
    }
    results |= dict.fromkeys(checked) | dict(zip(asked, answers, strict=True))
    await _show_instances(session, client, job, results)
    _show_checks(session, results)
    if len(checked) > len(asked):
        session.console.output(
            f"The checks of {len(checked) - len(asked)} more allocations were not read: "
            "'nodestate alloc checks' shows those of each"
        )


async def _show_instances(
    session: Session,
    client: Client,
    job: Job,
    results: Mapping[str, list[CheckResult] | None],
) -> None:
    try:
        instances = await client.services.of_job(job.id)
    except NodestateError as error:
        session.console.heading("Services")
        session.console.output(f"They cannot be read: {error}")
        return
    counts: dict[str, Counter[str]] = {}
    for one in instances:
        health = one.health or _health(results.get(one.alloc_id), one.service_name)
        counts.setdefault(one.service_name, Counter())[_WORDS.get(health, health)] += 1
    rows = []
    for name, each in sorted(counts.items()):
        health = ", ".join(f"{n} {k}" for k, n in sorted(each.items()))
        rows.append([name, str(each.total()), health])
    if rows:
        session.console.heading("Services")
        session.console.output(columns([["Name", "Instances", "Health"], *rows]))


def _show_checks(
    session: Session, results: Mapping[str, list[CheckResult] | None]
) -> None:
    """Print a row for each check and status, with the output of one allocation."""
    alike: dict[tuple[str, str, str], list[tuple[str, CheckResult]]] = {}
    for id_, checks in results.items():
        for one in checks or ():
            key = one.service, one.check, one.status
            alike.setdefault(key, []).append((id_, one))
    rows = [["Service", "Check", "Status", "Allocations", "Example", "Output"]]
    for key, found in sorted(alike.items()):
        id_, one = found[0]
        shown = short_id(id_, verbose=session.args.verbose)
        code = f"HTTP {one.status_code}: " if one.status_code else ""
        rows.append([*key, str(len(found)), shown, code + " ".join(one.output.split())])
    if alike:
        session.console.heading("Checks")
        session.console.output(columns(rows))


async def _find_job(session: Session, client: Client, text: str) -> Job:
    """Read the job with this id, and look for a prefix only if there is no such job.

    A token may be allowed to read jobs, but not to list them.
    """
    missing = None
    if client.namespace != "*":
        try:
            return await client.jobs.read(text, _LATEST)
        except ResponseError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            missing = error
    try:
        job_id = await find_job_id(session, client, text)
    except NodestateError as error:
        raise missing or error from None
    return await client.jobs.read(job_id, _LATEST)


@command(
    "job wait",
    "-timeout 5m web",
    does="read",
    asks="server",
    flags=[duration("timeout", "then give up, with exit code 2", default="15m")],
)
async def _wait(session: Session, client: Client, job: str) -> None:
    """Wait until a job's current version is healthy or has completed."""
    clock = session.clock
    end_s = clock.monotonic_s() + duration_flag(session, "timeout") / NANOSECONDS
    first = await _find_job(session, client, job)
    if first.is_parent:
        raise CommandError(
            f'Job "{first.id}" runs only through child jobs: wait for one of those'
        )
    updates = (one.update or DEFAULT_UPDATE for one in first.task_groups)
    steady_s = max(one.min_healthy_time for one in updates) / NANOSECONDS
    last_awaited = ""
    known_starts = frozenset[int]()
    steady_since_s = 0.0
    while True:
        verdict = await _read_verdict(client, first)
        if isinstance(verdict, Failed):
            raise CommandError(verdict.reason)
        awaited = verdict.awaited if isinstance(verdict, Waiting) else ""
        starts = verdict.unjudged_starts if isinstance(verdict, Done) else frozenset()
        # A task may crash and restart between two polls; only its new start time shows that.
        if awaited or starts != known_starts:
            known_starts = starts
            steady_since_s = clock.monotonic_s()
        if starts and clock.monotonic_s() < steady_since_s + steady_s:
            awaited = f"tasks to run for {steady_s:g}s without a restart"
        if not awaited:
            break
        if clock.monotonic_s() >= end_s:
            raise CommandError(f"Timed out waiting for {awaited}", EXIT_TIMEOUT)
        if awaited != last_awaited:
            session.console.output(f"{session.now()}: Waiting for {awaited}")
        last_awaited = awaited
        await clock.sleep(LOOK_EVERY_S)
    end = "is complete" if first.type.runs_to_completion else "is healthy"
    end = end if any(x.count for x in first.task_groups) else "wants no allocations"
    session.console.output(f'Version {first.version} of job "{first.id}" {end}')


async def _read_verdict(client: Client, awaited_job: Job) -> Verdict:
    """Read the job's state once, and return the verdict. A temporary error gives `Waiting`."""
    try:
        observed = await _observe(client, awaited_job)
        verdict = judge(observed)
        if isinstance(verdict, Done) or not verdict.is_unplaced:
            return verdict
        why = await _why_unplaced(client, observed)
    except NodestateError as error:
        if "job not found" in str(error):
            raise CommandError("The job was purged") from error
        if not is_temporary(error):
            raise
        return Waiting(f"an answer ({error})")
    if isinstance(verdict, Failed):
        return Failed(f"{verdict.reason}\n{why}")
    return Waiting(f"{verdict.awaited}\n{why}".strip())


async def _observe(client: Client, awaited_job: Job) -> Observed:
    """Read what `judge` needs. Stop at the first problem, which decides the verdict."""
    id_ = awaited_job.id
    observed = Observed(
        awaited_job=awaited_job,
        evaluations_before=await client.jobs.evaluations(id_, _LATEST),
        allocations=await client.jobs.allocations(id_, _LATEST),
        job=await client.jobs.read(id_, _LATEST),
        evaluations=await client.jobs.evaluations(id_, _LATEST),
        deployments=await client.jobs.deployments(id_, _LATEST),
    )
    if judge_version(observed):
        return observed
    instances = await client.services.of_job(id_, _LATEST)
    observed.failing_ids = {one.alloc_id for one in instances if not one.is_healthy}
    for one in observed.unfinished:
        if needs_checks(observed, one):
            observed.checks[one.id] = await _checks_of(client, one.id) or []
        if judge_allocation(observed, one):
            break
    return observed


async def _why_unplaced(client: Client, observed: Observed) -> str:
    failures = (one.failed_tg_allocs for one in observed.recent_evaluations)
    report = await failure_report(
        client, next(filter(None, failures), None), observed.job
    )
    return report or await node_shortage(client, observed.job)
