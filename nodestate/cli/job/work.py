"""The `alloc` and `eval` commands that show what runs where and why, or stop and start it.

This module also has what other commands share: the tables of allocations and evaluations, the texts
of placement failures, and the monitor that follows an evaluation.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from nodestate.cli.flags import Flag, switch
from nodestate.cli.job.shortages import has_no_nodes, node_shortage
from nodestate.cli.lookup import find_by_id
from nodestate.cli.session import (
    EXIT_FAILED,
    EXIT_OK,
    CommandError,
    Session,
    as_json,
    command,
    error_prefix,
)
from nodestate.cli.terminal import (
    NONE,
    age,
    columns,
    counted,
    pairs,
    point_in_time,
    shell_quoted,
    short_id,
    size,
    yes_no,
)
from nodestate.cli.watching import patiently
from nodestate.client import Client, Query, Read
from nodestate.errors import NodestateError
from nodestate.jobspec.drivers import driver_advice
from nodestate.model.allocation import (
    FAILED,
    MISSING_DRIVERS,
    RUNNING,
    TIMED_OUT,
    AllocatedResources,
    AllocMetric,
    TaskState,
    devices_of,
    failure_text,
    has_timed_out,
)
from nodestate.model.encoding import encode_json
from nodestate.model.evaluation import EVAL_COMPLETE, EVAL_FAILED, Evaluation, Trigger
from nodestate.model.job import Job, TaskGroup
from nodestate.model.order import CREATED
from nodestate.model.text import format_duration, host_and_port
from nodestate.wire.agent_proxy import CheckResult
from nodestate.wire.work import Allocation, AllocationResources

# Allocation tables and placement failures, shared with other commands.


def when(session: Session, ns: int) -> str:
    """Format a time as an age, or with `-verbose` as a timestamp."""
    if session.args.verbose:
        return point_in_time(ns)
    return age(ns, session.clock.now_ns())


def allocation_table(
    session: Session, allocations: Sequence[Allocation], *, with_jobs: bool = False
) -> str:
    """Return allocations as a table, the newest first; `with_jobs` names their jobs."""
    if not allocations:
        return "No allocations placed"
    verbose = session.args.verbose
    rows = [["ID", "Eval ID", "Node ID", "Node Name", "Job ID", "Task Group"]]
    rows[0] += ["Version", "Desired", "Status", "Created", "Modified", "Namespace"]
    rows += [
        [
            short_id(each.id, verbose=verbose),
            each.eval_id,
            short_id(each.node_id, verbose=verbose),
            each.node_name,
            each.job_id,
            each.task_group,
            str(each.version),
            each.desired_status,
            each.client_status,
            when(session, each.create_time),
            when(session, each.modify_time),
            each.namespace,
        ]
        for each in newest_first(allocations)
    ]
    without = [] if verbose and not with_jobs else ["Eval ID", "Node Name"]
    without += [] if with_jobs else ["Job ID"]
    without += [] if with_jobs and session.is_in_all_namespaces else ["Namespace"]
    return columns(rows, without=without)


def newest_first(allocations: Iterable[Allocation]) -> list[Allocation]:
    """Sort allocations newest first, as Nomad's client does, and those of one plan by name."""
    return sorted(
        allocations, key=lambda each: (-each.create_index, -each.create_time, each.name)
    )


def cause_of(allocation: Allocation) -> str:
    """Return why an allocation has failed, or restarts a task; "" if it does neither."""
    if has_timed_out(allocation):
        return TIMED_OUT
    has_failed = allocation.client_status == FAILED
    return failure_text(allocation.task_states) or (
        allocation.client_description if has_failed else ""
    )


def failure_lines(
    failed: Mapping[str, AllocMetric] | None, job: Job | None = None, shortage: str = ""
) -> Iterator[str]:
    """Yield what could not be placed and why, group by group."""
    for name, metric in sorted((failed or {}).items()):
        count = counted(metric.coalesced_failures + 1, "allocation")
        yield f'Task Group "{name}" (failed to place {count}):'
        group = job.group(name) if job else None
        yield from (f"  * {one}" for one in _reasons(metric, group, shortage))


async def failure_report(
    client: Client,
    failed: Mapping[str, AllocMetric] | None,
    job: Job | None,
    *,
    indent: str = "",
) -> str:
    """Return `failure_lines` as one text. If a group had no node to try, add the reason why."""
    shortage = await node_shortage(client, job) if has_no_nodes(failed) else ""
    return "\n".join(indent + line for line in failure_lines(failed, job, shortage))


async def _report_failures(
    client: Client, evaluation: Evaluation, *, indent: str = ""
) -> str:
    """Return the `failure_report` of an evaluation.

    The job is read only if the report needs it, to explain a lack of nodes or of drivers.
    """
    failed, job = evaluation.failed_tg_allocs or {}, None
    if has_no_nodes(failed) or any(
        MISSING_DRIVERS in (one.constraint_filtered or ()) for one in failed.values()
    ):
        job = await _job_of(client, evaluation)
    return await failure_report(client, failed, job, indent=indent)


async def _job_of(client: Client, evaluation: Evaluation) -> Job | None:
    """Return the evaluation's job, `None` if it cannot be read or has changed since."""
    with suppress(NodestateError):
        job = await client.jobs.read(evaluation.job_id)
        return job if job.submit_time <= evaluation.modify_time else None
    return None


def _reasons(
    metric: AllocMetric, group: TaskGroup | None, shortage: str
) -> Iterator[str]:
    """Yield the reasons why a group could not be placed.

    The wording is Nomad's, even "1 nodes", because people search for these messages.
    """
    if metric.nodes_evaluated == 0:
        yield "No nodes were eligible for evaluation"
        if shortage:
            yield shortage
    for datacenter, count in sorted((metric.nodes_available or {}).items()):
        if count == 0:
            yield f'No nodes are available in datacenter "{datacenter}"'
    for name, count in sorted((metric.class_filtered or {}).items()):
        yield f'Class "{name}": {count} nodes excluded by filter'
    for name, count in sorted((metric.constraint_filtered or {}).items()):
        line = f'Constraint "{name}": {count} nodes excluded by filter'
        if name == MISSING_DRIVERS and group is not None:
            need, advice = driver_advice(group)
            yield f"{line} ({need})"
            yield advice
        else:
            yield line
    if metric.nodes_exhausted:
        yield f"Resources exhausted on {metric.nodes_exhausted} nodes"
    for name, count in sorted((metric.class_exhausted or {}).items()):
        yield f'Class "{name}" exhausted on {count} nodes'
    for name, count in sorted((metric.dimension_exhausted or {}).items()):
        yield f'Dimension "{name}" exhausted on {count} nodes'
    for name in metric.quota_exhausted or ():
        yield f'Quota limit hit "{name}"'


def score_table(metric: AllocMetric, *, verbose: bool) -> str:
    """Return the scores of the best nodes, or "" if there are none."""
    scored = metric.score_meta_data or ()
    names = sorted({name for each in scored for name in each.scores})
    rows = [["Node", *names, "final score"]]
    rows += [
        [
            short_id(each.node_id, verbose=verbose),
            *(f"{each.scores.get(name, 0.0):.3g}" for name in names),
            f"{each.norm_score:.3g}",
        ]
        for each in scored
    ]
    return columns(rows) if scored else ""


# The evaluation monitor, in Nomad's format.

EXIT_NOT_PLACED: Final = 2
"""The exit code for an evaluation that has finished with placement failures."""

FOLLOWED_MAX: Final = 32
"""Longest chain of evaluations to follow."""

_FOLLOWING: Final = "Error reading evaluation"
_ALLOCATIONS: Final = "Error reading allocations"


class _Reported(msgspec.Struct, frozen=True):
    """What has been reported of an evaluation: its status, and its allocations."""

    status: str = ""
    allocations: dict[str, Allocation] = msgspec.field(default_factory=dict)


MONITOR_FLAGS: Final = [
    switch("detach", "do not wait: write the evaluation's id"),
    switch("verbose", "full ids"),
]
"""The flags of a command that creates an evaluation and follows it."""


async def follow(session: Session, client: Client, evaluation_id: str) -> int:
    """Report what an evaluation does until it is over; return the exit code."""
    code, _ = await follow_evaluations(session, client, evaluation_id)
    return code


async def follow_evaluations(
    session: Session, client: Client, evaluation_id: str
) -> tuple[int, Evaluation]:
    """Follow an evaluation and its successors; return the exit code and the last one."""
    count = 0
    while count < FOLLOWED_MAX:
        evaluation = await _follow_evaluation(session, client, evaluation_id)
        failures = await _report_failures(client, evaluation, indent="    ")
        code = _report_result(session, evaluation, failures)
        evaluation_id = evaluation.next_eval
        if not evaluation_id:
            return code, evaluation
        # Rolling updates do not count toward the limit: a system job's can take one evaluation per
        # node.
        count += evaluation.triggered_by != Trigger.ROLLING_UPDATE
        wait = format_duration(evaluation.wait) if evaluation.wait else ""
        text = f'Monitoring next evaluation "{_short_id(session, evaluation_id)}"'
        session.console.output(f"    {text}" + (f" in {wait}" if wait else ""))
    raise CommandError(
        f"Stopped following after {FOLLOWED_MAX} evaluations in a row: 'job status' shows how the job goes on"
    )


async def _follow_evaluation(
    session: Session, client: Client, evaluation_id: str
) -> Evaluation:
    """Print an evaluation's progress until it has ended, which may take long if it is blocked."""
    console = session.console
    console.output(f'==> Monitoring evaluation "{_short_id(session, evaluation_id)}"')
    known, index = _Reported(), 0
    while True:
        with error_prefix(_FOLLOWING):
            read = client.evaluations.read(evaluation_id, Query(index=index))
            found = await patiently(session, read.answer)
        with error_prefix(_ALLOCATIONS):
            listing = client.evaluations.allocations(evaluation_id)
            allocations = (await patiently(session, listing.answer)).value
        known = _report(session, known, found.value, allocations)
        if found.value.is_terminal:
            console.progress("")
            if not allocations:
                await _warn_of_idle_system_job(session, client, found.value)
            return found.value
        placed = f"{len(allocations)} allocations so far"
        console.progress(f"The evaluation is {found.value.status}, {placed} …")
        index = found.index


async def _warn_of_idle_system_job(
    session: Session, client: Client, evaluation: Evaluation
) -> None:
    """Warn if a newly registered system or sysbatch job has no node to run on.

    The scheduler does not count that as a placement failure.
    """
    is_new = evaluation.triggered_by == Trigger.JOB_REGISTER
    if (
        is_new
        and evaluation.type.runs_on_every_node
        and not evaluation.failed_tg_allocs
    ):
        job = await _job_of(client, evaluation)
        if shortage := await node_shortage(client, job):
            session.console.error(f"Warning: the job runs nowhere. {shortage}")


def _report(
    session: Session,
    known: _Reported,
    evaluation: Evaluation,
    allocations: list[Allocation],
) -> _Reported:
    """Print what changed since `known`, and return the new state."""
    if not known.status:
        cause = f'job "{evaluation.job_id}"'
        if evaluation.node_id:
            cause = f'node "{_short_id(session, evaluation.node_id)}"'
        _say(session, f"Evaluation triggered by {cause}")
    for each in newest_first(allocations):
        text = _allocation_change(
            session, known.allocations.get(each.id), each, evaluation
        )
        if text:
            _say(session, f'Allocation "{_short_id(session, each.id)}" {text}')
    status = str(evaluation.status)
    if known.status and known.status != status:
        _say(session, f'Evaluation status changed: "{known.status}" -> "{status}"')
    return _Reported(status, {each.id: each for each in allocations})


def _allocation_change(
    session: Session,
    before: Allocation | None,
    after: Allocation,
    evaluation: Evaluation,
) -> str:
    if before is None:
        verb = "created"
        if CREATED(after) < CREATED(evaluation):
            verb = "modified"
        node_id = _short_id(session, after.node_id)
        return f'{verb}: node "{node_id}", group "{after.task_group}"'
    if before.client_status != after.client_status:
        more = f" ({after.client_description})" if after.client_description else ""
        return (
            f'status changed: "{before.client_status}" -> "{after.client_status}"{more}'
        )
    return ""


def _report_result(session: Session, evaluation: Evaluation, failures: str) -> int:
    """Print how the evaluation has ended, and return the exit code."""
    console = session.console
    text = f'==> Evaluation "{_short_id(session, evaluation.id)}" '
    text += f'finished with status "{evaluation.status}"'
    if not failures:
        if evaluation.status != EVAL_COMPLETE and evaluation.status_description:
            text += f": {evaluation.status_description}"
        console.output(text)
        return EXIT_FAILED if evaluation.status == EVAL_FAILED else EXIT_OK
    console.output(f"{text} but failed to place all allocations:")
    console.output(failures)
    if evaluation.blocked_eval:
        blocked = _short_id(session, evaluation.blocked_eval)
        _say(
            session,
            f'Evaluation "{blocked}" waiting for additional capacity to place remainder',
        )
    return EXIT_NOT_PLACED


def _short_id(session: Session, id_: str) -> str:
    return short_id(id_, verbose=session.args.verbose)


def _say(session: Session, text: str) -> None:
    session.console.output(f"    {text}")


# `alloc status`, `alloc stop` and `alloc start`: one allocation, or all of them.

_HEALTH_BY_CHECKS: Final = {
    "failing": "unhealthy",
    "recovering": "recovering",
    "passing": "healthy",
}
_READING: Final = "Error querying allocation"
_LISTING: Final = "Error querying allocations"
_MIB: Final = 1 << 20
CHECKS_S_MAX: Final = 2.0
"""How long a status command waits for an agent's check results; the node itself may be broken."""


@command(
    "alloc status",
    "0af996ed",
    does="read",
    past=True,
    template=True,
    flags=[
        switch("short", "only the last event of each task"),
        switch("verbose", "full ids, and how the node was chosen"),
    ],
    error_prefix=_LISTING,
    lists="alloc",
)
async def _status(
    session: Session, client: Client, allocation: str | None = None
) -> None:
    """List all allocations, or show one by its id or an id prefix."""
    if allocation is not None:
        found = await find_allocation(session, client, allocation)
        _show(session, found, await _checks_to_show(session, client, found))
    else:
        listed = await client.allocations.list().answer()
        if not session.wrote_json(listed, "newest first"):
            session.console.output(
                allocation_table(session, listed.value, with_jobs=True)
            )


async def find_allocation(
    session: Session, client: Client, named: str
) -> Read[Allocation]:
    found = await find_by_id(
        session,
        client,
        named,
        lambda prefix: client.allocations.list(prefix=prefix),
        lambda matching: allocation_table(session, matching),
        noun="allocation",
        listed_by="alloc status",
        if_job="with -job, the argument is a job"
        if hasattr(session.args, "job")
        else "'nodestate job allocs' shows those of a job",
    )
    with error_prefix(_READING):
        return await client.allocations.read(found.id).answer()


async def _checks_to_show(
    session: Session, client: Client, found: Read[Allocation]
) -> list[CheckResult]:
    is_live = found.value.client_status == RUNNING and found.at_index is None
    if is_live and not (session.args.json or session.args.short):
        with suppress(NodestateError, TimeoutError):
            async with asyncio.timeout(CHECKS_S_MAX):
                return [*(await client.tasks.checks(found.value.id)).values()]
    return []


def _show(
    session: Session, found: Read[Allocation], checks: Sequence[CheckResult]
) -> None:
    args, console = session.args, session.console
    if session.wrote_json(found):
        return
    allocation = found.value
    console.output(pairs(_basics(session, allocation)))
    if checks:
        rows = sorted(
            [one.service, one.task or "(group)", one.check, one.mode, one.status]
            for one in checks
        )
        console.heading("Nomad Service Checks:")
        console.output(columns([["Service", "Task", "Name", "Mode", "Status"], *rows]))
    states = allocation.task_states or {}
    if args.short:
        console.heading("Tasks")
        console.output(_short_table(states))
        return
    for name in sorted({*states, *(allocation.task_resources or {})}):
        _show_task(session, allocation, name, states.get(name, TaskState()))
    metric = allocation.metrics
    scores = score_table(metric, verbose=args.verbose) if metric else ""
    if args.verbose and scores:
        console.heading("Placement Metrics")
        console.output(scores)


def _basics(session: Session, allocation: Allocation) -> list[tuple[str, str]]:
    verbose = session.args.verbose
    rows = [
        ("ID", allocation.id),
        ("Eval ID", short_id(allocation.eval_id, verbose=verbose)),
        ("Name", allocation.name),
        ("Node ID", short_id(allocation.node_id, verbose=verbose)),
        ("Node Name", allocation.node_name),
        ("Job ID", allocation.job_id),
        ("Job Version", str(allocation.version)),
        ("Client Status", allocation.client_status),
        ("Client Description", allocation.client_description),
        ("Desired Status", allocation.desired_status),
        ("Desired Description", allocation.desired_description),
        ("Created", when(session, allocation.create_time)),
        ("Modified", when(session, allocation.modify_time)),
    ]
    rows += _rollout_rows(session, allocation)
    if verbose and allocation.metrics is not None:
        rows += [
            ("Evaluated Nodes", str(allocation.metrics.nodes_evaluated)),
            ("Filtered Nodes", str(allocation.metrics.nodes_filtered)),
            ("Exhausted Nodes", str(allocation.metrics.nodes_exhausted)),
            ("Allocation Time", f"{allocation.metrics.allocation_time / 1000:g}µs"),
            ("Failures", str(allocation.metrics.coalesced_failures)),
        ]
    return rows


def _rollout_rows(session: Session, allocation: Allocation) -> list[tuple[str, str]]:
    """Return the rows on deployment, migration and rescheduling."""
    verbose = session.args.verbose
    status, transition = allocation.deployment_status, allocation.desired_transition
    rows = []
    if allocation.deployment_id:
        rows.append(
            ("Deployment ID", short_id(allocation.deployment_id, verbose=verbose))
        )
    if status is not None and status.canary:
        rows.append(("Canary", "true"))
    if status is not None and status.healthy is not None:
        first = "healthy" if status.healthy else "unhealthy"
        rows.append(("Health", _HEALTH_BY_CHECKS.get(status.checks or "", first)))
    if transition is not None and transition.migrate:
        rows.append(("Migrating", "true"))
    for name, id_ in (
        ("Previous Alloc ID", allocation.previous_allocation),
        ("Waits For Alloc ID", wait.alloc_id if (wait := allocation.waits_for) else ""),
        ("Replacement Alloc ID", allocation.next_allocation),
        ("Followup Eval ID", allocation.followup_eval_id),
    ):
        if id_:
            rows.append((name, short_id(id_, verbose=verbose)))
    tracker = allocation.reschedule_tracker
    if tracker is not None and tracker.events:
        rows.append(("Reschedule Attempts", str(len(tracker.events))))
    return rows


def _short_table(states: dict[str, TaskState]) -> str:
    rows = [["Name", "State", "Last Event", "Time"]]
    for name, state in sorted(states.items()):
        last = state.events[-1] if state.events else None
        about = ["", ""] if last is None else [last.type, point_in_time(last.time)]
        rows.append([name, state.state, *about])
    return columns(rows)


def _show_task(
    session: Session, allocation: Allocation, name: str, state: TaskState
) -> None:
    console = session.console
    console.heading(f'Task "{name}" is "{state.state}"')
    needs = (allocation.task_resources or {}).get(name)
    if needs is not None:
        console.output("Task Resources")
        console.output(_resource_table(allocation, needs))
        console.output("")
    given = (allocation.allocated_resources or AllocatedResources()).tasks.get(name)
    if given is not None and (devices := devices_of(given)):
        rows = [["Device", "IDs"]]
        rows += [
            [f"{one.vendor}/{one.type}/{one.name}", ",".join(one.device_ids or ())]
            for one in devices
        ]
        console.output(f"Task Devices\n{columns(rows)}\n")
    console.output("Task Events:")
    console.output(
        pairs(
            [
                ("Started At", point_in_time(state.started_at.ns) or "N/A"),
                ("Finished At", point_in_time(state.finished_at.ns) or "N/A"),
                ("Total Restarts", str(state.restarts)),
                ("Last Restart", point_in_time(state.last_restart.ns) or "N/A"),
            ]
        )
    )
    if state.events:
        rows = [["Time", "Type", "Description"]]
        rows += [
            [point_in_time(each.time), each.type, each.display_message or each.message]
            for each in reversed(state.events)
        ]
        console.output(f"\nRecent Events:\n{columns(rows)}")


def addresses_of(
    allocation: Allocation, tasks: Iterable[AllocationResources]
) -> list[tuple[str, str]]:
    """Return the label and address of each port of the group, and of these tasks."""
    resources = allocation.allocated_resources or AllocatedResources()
    shared = resources.shared
    # When a single allocation is read, its shared ports include the ports of its tasks.
    of_tasks = {
        (port.label, network.ip, port.value)
        for task in resources.tasks.values()
        for network in task.networks or ()
        for port in network.ports
    }
    listed = ((one.label, one.host_ip, one.value) for one in shared.ports or ())
    ports = [one for one in listed if one not in of_tasks]
    networks = [] if ports else list(shared.networks or ())
    networks += [network for task in tasks for network in task.networks or ()]
    ports += [
        (port.label, network.ip, port.value)
        for network in networks
        for port in (*(network.reserved_ports or ()), *(network.dynamic_ports or ()))
    ]
    return [(label, host_and_port(ip, port)) for label, ip, port in ports]


def _resource_table(allocation: Allocation, needs: AllocationResources) -> str:
    disk_mb = allocation.resources.disk_mb if allocation.resources else needs.disk_mb
    row = [f"{needs.cpu} MHz", size(needs.memory_mb * _MIB), size(disk_mb * _MIB)]
    addresses = [f"{label}: {at}" for label, at in addresses_of(allocation, [needs])]
    rows = [["CPU", "Memory", "Disk", "Addresses"], [*row, (addresses or [NONE])[0]]]
    rows += [[" ", " ", " ", address] for address in addresses[1:]]
    return columns(rows, empty="")


@command(
    "alloc stop",
    "0af996ed",
    does="destroy",
    flags=[
        *MONITOR_FLAGS,
        switch("no-shutdown-delay", "skip the shutdown_delay of groups and tasks"),
        switch("json", "write the server's answer, and do not wait"),
    ],
    error_prefix="Error stopping allocation",
)
async def _stop(session: Session, client: Client, allocation: str) -> int:
    """Stop an allocation, and have it replaced elsewhere."""
    args, console = session.args, session.console
    found = await find_allocation(session, client, allocation)
    written = await client.allocations.stop(
        found.value.id, no_shutdown_delay=args.no_shutdown_delay
    )
    if args.json:
        console.output(as_json(encode_json(written)))
    elif args.detach or not written.eval_id:
        console.output(written.eval_id or "It is stopped already")
    else:
        return await follow(session, client, written.eval_id)
    return 0


@command(
    "alloc start", "0af996ed", does="destroy", error_prefix="Error starting allocation"
)
async def _start(session: Session, client: Client, allocation: str) -> None:
    """Start a replacement before the old allocation has stopped.

    Both allocations may then run at once.
    """
    found = await find_allocation(session, client, allocation)
    written = await client.allocations.start(found.value.id)
    said = "waits no longer" if written.index else "was not waiting for another"
    session.console.output(f'Allocation "{found.value.id[:8]}" {said}')


# `eval status` and `eval list`

_READING_EVALUATION: Final = "Error querying evaluation"
_LISTING_EVALUATIONS: Final = "Error querying evaluations"
_IN_PROGRESS: Final = "N/A - In Progress"


@command(
    "eval status",
    "-monitor 2ae0e6a5",
    does="read",
    template=True,
    flags=[
        switch("monitor", "follow it to its end"),
        switch("verbose", "full ids, and the evaluations before and after"),
    ],
    error_prefix="Error querying allocations",
)
async def _eval_status(session: Session, client: Client, evaluation: str) -> int:
    """Show an evaluation, by its id or an id prefix."""
    args = session.args
    if args.monitor and args.json:
        raise session.refuse("The -monitor flag cannot be used with -json or -t")
    found = await _find_evaluation(session, client, evaluation)
    if session.wrote_json(found):
        return 0
    if args.monitor:
        return await follow(session, client, found.value.id)
    placed = await client.evaluations.allocations(found.value.id)
    failures = await _report_failures(client, found.value)
    shown = found.value
    session.console.output(pairs(_evaluation_basics(session, shown)))
    if shown.failed_tg_allocs:
        session.console.heading("Failed Placements")
        session.console.output(failures)
        if shown.blocked_eval:
            blocked = short_id(shown.blocked_eval, verbose=args.verbose)
            session.console.output(
                f'\nEvaluation "{blocked}" waiting for additional capacity to place '
                "remainder"
            )
    if placed:
        session.console.heading("Placed Allocations")
        session.console.output(allocation_table(session, placed))
    return 0


async def _find_evaluation(
    session: Session, client: Client, named: str
) -> Read[Evaluation]:
    found = await find_by_id(
        session,
        client,
        named,
        lambda prefix: client.evaluations.list(prefix=prefix),
        lambda matching: evaluation_table(session, matching),
        noun="evaluation",
        listed_by="eval list",
    )
    with error_prefix(_READING_EVALUATION):
        return await client.evaluations.read(found.id).answer()


def _evaluation_basics(
    session: Session, evaluation: Evaluation
) -> list[tuple[str, str]]:
    verbose = session.args.verbose
    rows = [
        ("ID", short_id(evaluation.id, verbose=verbose)),
        ("Create Time", when(session, evaluation.create_time)),
        ("Modify Time", when(session, evaluation.modify_time)),
        ("Status", evaluation.status),
        ("Status Description", evaluation.status_description or evaluation.status),
        ("Type", str(evaluation.type)),
        ("TriggeredBy", evaluation.triggered_by),
        ("Job ID", evaluation.job_id),
        ("Namespace", evaluation.namespace),
        ("Node ID", short_id(evaluation.node_id, verbose=verbose)),
        ("Priority", str(evaluation.priority)),
        ("Placement Failures", _failures_text(evaluation)),
    ]
    if verbose:
        rows += [
            ("Previous Eval", evaluation.previous_eval),
            ("Next Eval", evaluation.next_eval),
            ("Blocked Eval", evaluation.blocked_eval),
        ]
    return [(name, text) for name, text in rows if text or name != "Node ID"]


def _failures_text(evaluation: Evaluation) -> str:
    """Return the cell of the Placement Failures column."""
    if evaluation.is_blocked or not evaluation.is_terminal:
        return _IN_PROGRESS
    return yes_no(bool(evaluation.failed_tg_allocs))


@command(
    "eval list",
    "-status blocked",
    does="read",
    template=True,
    flags=[
        Flag("job", "<id>", "only those of this job"),
        Flag("status", "<status>", "only those with this status"),
        Flag("filter", "<expression>", "only those that match"),
        Flag("per-page", "<n>", "list at most so many", kind=int),
        Flag(
            "page-token", "<token>", "continue after an earlier page", may_be_empty=True
        ),
        switch("verbose", "full ids"),
    ],
    error_prefix=_LISTING_EVALUATIONS,
    lists="eval",
)
async def _list_evaluations(session: Session, client: Client) -> None:
    """List evaluations, the newest first."""
    args, console = session.args, session.console
    listed = await client.evaluations.list(
        job=args.job or "",
        status=args.status or "",
        filter=args.filter or "",
        per_page=args.per_page or 0,
        next_token=args.page_token or "",
    ).answer()
    if session.wrote_json(listed, "newest first"):
        return
    found = listed.value
    none = "No evals match the filter" if args.filter else "No evals found"
    console.output(evaluation_table(session, found) if found else none)
    if listed.next_token:
        console.output(_next_page(session, listed.next_token))


def _next_page(session: Session, token: str) -> str:
    args = session.args
    words = ["nodestate eval list", *(["-verbose"] if args.verbose else [])]
    words += [f"-job {shell_quoted(args.job)}"] if args.job else []
    words += [f"-status {args.status}"] if args.status else []
    words += [f"-filter {shell_quoted(args.filter)}"] if args.filter else []
    words += [f"-per-page {args.per_page}"] if args.per_page else []
    return (
        "\nResults have been paginated. To get the next page run:\n\n"
        f"{' '.join(words)} -page-token {token}"
    )


def evaluation_table(
    session: Session, evaluations: Sequence[Evaluation], *, without: Sequence[str] = ()
) -> str:
    verbose = session.args.verbose
    rows = [["ID", "Priority", "Triggered By", "Job ID", "Namespace", "Node ID"]]
    rows[0] += ["Status", "Placement Failures"]
    rows += [
        [
            short_id(each.id, verbose=verbose),
            str(each.priority),
            each.triggered_by,
            each.job_id,
            each.namespace,
            short_id(each.node_id, verbose=verbose),
            each.status,
            _failures_text(each),
        ]
        for each in sorted(
            evaluations, key=lambda one: (-one.create_index, -one.create_time, one.id)
        )
    ]
    return columns(rows, without=without)
