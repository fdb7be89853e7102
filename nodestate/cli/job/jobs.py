"""`job`: init, validate, plan, run, eval, status, stop, history, revert, scale, promote."""

import argparse
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from importlib.resources import files
from pathlib import Path
from typing import Annotated, Any, Final

from nodestate.cli.flags import Flag, boolean, free_text, key_values, repeated, switch
from nodestate.cli.job.batch import (
    as_stored,
    launch_text,
    next_launch_text,
    next_run_text,
    show_parent,
)
from nodestate.cli.job.deployments import (
    CHANGE_FLAGS,
    PROMOTION_FLAGS,
    check_wait,
    confirm_unstable_version,
    follow_change,
    progress_of,
    promote,
    show_deployment,
    warn_of_unstable_version,
)
from nodestate.cli.job.health import show_failures, show_services
from nodestate.cli.job.shortages import node_shortage
from nodestate.cli.job.work import (
    MONITOR_FLAGS,
    addresses_of,
    allocation_table,
    evaluation_table,
    failure_report,
    follow,
    newest_first,
)
from nodestate.cli.lookup import (
    WHOLE_ID_FLAG,
    enter_job_namespace,
    find_job_id,
    job_table,
    status_text,
)
from nodestate.cli.session import (
    EXIT_FAILED,
    EXIT_OK,
    CommandError,
    Session,
    as_json,
    command,
    error_prefix,
)
from nodestate.cli.terminal import columns, pairs, point_in_time, short_id, yes_no
from nodestate.cli.watching import next_index, watch
from nodestate.client import Client, Read
from nodestate.errors import NodestateError, RequestError, ResponseError
from nodestate.formats.texts import FILE_BYTES_MAX
from nodestate.model.allocation import RUNNING
from nodestate.model.deployment import DEPLOYMENT_FAILED, GroupRollout
from nodestate.model.encoding import encode_json
from nodestate.model.evaluation import EVAL_CANCELED, EVAL_COMPLETE, Evaluation
from nodestate.model.failures import is_current_failure
from nodestate.model.job import DEFAULT_NAMESPACE, Job, JobSummary, JobType
from nodestate.model.job_diff import (
    DiffType,
    FieldDiff,
    GroupDiff,
    JobDiff,
    ObjectDiff,
    TaskDiff,
)
from nodestate.model.start_first import wish_of
from nodestate.model.text import format_duration, quoted
from nodestate.system.portable import writing_whole
from nodestate.wire.deployments import DeploymentProgress
from nodestate.wire.work import Allocation, JobPlanned, JobWritten, SubmissionSent
lazy from nodestate.cli.job.job_files import read_hcl_job
lazy from nodestate.cli.specifications import read_json
lazy from nodestate.jobspec.keys import read_keys
lazy from nodestate.jobspec.submission import read_submission
lazy from nodestate.local.ending import cleaning_up_at_end

# `job init`

DEFAULT_FILE: Final = "example.json"
DEFAULT_HCL_FILE: Final = "example.nomad.hcl"
HCL_SUFFIXES: Final = (".hcl", ".nomad")
_TYPES: Final = ", ".join(JobType)


_JobFile = Annotated[str, "<file>|-"]


@command(
    "job init",
    "-type batch report.json",
    does="write",
    asks="nobody",
    flags=[
        switch("short", "only the required fields"),
        switch("hcl", f"write HCL, by default to {DEFAULT_HCL_FILE}"),
        Flag(
            "type",
            f"<{'|'.join(JobType)}>",
            "the job's type",
            default=str(JobType.SERVICE),
        ),
    ],
    takes="one argument at most: <file>",
)
def _init(session: Session, file: str | None = None) -> None:
    """Write an example job file.

    The file is HCL if its name ends in .hcl or .nomad, and otherwise JSON.
    """
    args = session.args
    if args.type not in tuple(JobType):
        raise session.refuse(f'No job type "{args.type}": choose from {_TYPES}')
    default = DEFAULT_HCL_FILE if args.hcl else DEFAULT_FILE
    path = default if file is None else file
    if args.hcl and path.endswith(".json"):
        raise session.refuse("-hcl cannot be used with a file name that ends in .json")
    name = "short" if args.short else args.type
    name += ".nomad.hcl" if args.hcl or path.endswith(HCL_SUFFIXES) else ".json"
    text = files("nodestate.jobspec").joinpath("examples", name).read_text("utf-8")
    if args.short:
        text = text.replace(f'"{JobType.SERVICE}"', f'"{args.type}"')
    try:
        with (
            cleaning_up_at_end(),
            writing_whole(Path(path), 0o666, unfinished=Path(path)) as created,
        ):
            created.write(text.encode())
    except FileExistsError as error:
        raise CommandError(f"{path} is there already, and stays as it is") from error
    except OSError as error:
        raise CommandError(f"{path}: cannot be written: {error.strerror}") from error
    other = "It is JSON; 'nodestate job init -hcl' writes HCL.\n"
    word = shlex.quote(path)
    session.console.output(
        f"Example job file written to {path}\n\n"
        f"{'' if args.hcl or file else other}"
        "It runs as it is on a node with raw_exec and python3:\n\n"
        f"nodestate job validate {word}\n"
        f"nodestate job plan {word}\n"
        f"nodestate job run {word}"
    )


# Job files: HCL, or the API's JSON with or without the `Job` wrapper.

_READING: Final = "Error getting job struct"
_HCL: Final = re.compile(r"(?>\s|(?:#|//)[^\r\n]*|/\*.*?\*/)*+(\w+)", re.DOTALL)
"""Matches the first word of a file, after any comments. JSON starts with a brace."""


_VARIABLE_FLAGS: Final = [
    key_values("var", "set a variable of a job file in HCL"),
    repeated("var-file", "read variables from a file", "<file>"),
    boolean("hcl2-strict", "=false lets -var and -var-file set undeclared ones"),
]


def read_job(
    session: Session, path: str
) -> tuple[dict[str, Any], SubmissionSent | None]:
    """Read a job file, or standard input for `-`; return the job's JSON and its submission.

    The submission is the source and variables of a file in HCL. For JSON it is `None`.
    """
    with error_prefix(_READING):
        text = session.read_text(path)
        if _is_hcl(path, text):
            return read_hcl_job(session, path, text)
        sent = read_json(text, path)
    if session.args.var or session.args.var_file:
        raise _unusable(path, "-var and -var-file are for HCL, and this is JSON")
    if isinstance(sent, dict):
        sent = _unwrapped(path, sent)
    if not isinstance(sent, dict):
        raise _unusable(path, "a job is a JSON object, alone or as the key Job of one")
    job_id = read_keys(sent).job.get("ID")
    if not isinstance(job_id, str) or not job_id:
        raise _unusable(path, "the job has no ID")
    return {**sent, "ID": sent.get("ID") or job_id}, None


def _unwrapped(path: str, sent: dict[str, Any]) -> object:
    """Return the value of the key `Job`, or `sent` itself if it has no such key."""
    keys = [key for key in sent if key.lower() == "job"]
    if not keys:
        return sent
    if len(keys) > 1:
        raise _unusable(path, "the key Job is given in two spellings")
    # The API's request has such keys as `Namespace` and `EnforceIndex`, but only the job is sent.
    for key, value in sent.items():
        if value and key not in keys:
            reason = f"{quoted(key)} beside Job would have no effect: remove it, or give a flag"
            raise _unusable(path, reason)
    return sent[keys[0]]


def _is_hcl(path: str, text: str) -> bool:
    """Say whether a job file is HCL rather than JSON.

    The content decides. If it looks like neither, the file's name is used too, so that the error
    comes from the right parser.
    """
    word = _HCL.match(text)
    if word and word[1] in {"job", "variable", "variables", "locals"}:
        return True
    if text.lstrip().startswith("{") or path.endswith(".json"):
        return False
    return bool(word) or path.endswith(HCL_SUFFIXES)


def _session_for(session: Session, job: Mapping[str, Any]) -> Session:
    """Return a session for the namespace and region that the job names, if any."""
    job = read_keys(job).job
    named = {
        name.lower(): job[name]
        for name in ("Namespace", "Region")
        if isinstance(job.get(name), str) and job[name]
    }
    for flag, value in named.items():
        session.refuse_contradiction(flag, value, "the file")
    return session.with_args(**named)


def _unusable(path: str, reason: str) -> CommandError:
    return CommandError(f"{_READING}: {path}: {reason}")


# `job run` and `job eval`

_ENFORCING = "Enforcing job modify index"
_SENT_BYTES_MAX: Final = FILE_BYTES_MAX - 1024
"""The maximum size of a job plus its source; it keeps the request within a server's default
limit."""


@command(
    "job run",
    "web.json",
    does="write",
    flags=[
        *CHANGE_FLAGS,
        *_VARIABLE_FLAGS,
        Flag(
            "check-index",
            "<index>",
            "only if the job's JobModifyIndex is still this; 0 for a job that is new",
            kind=int,
        ),
        switch("preserve-counts", "keep the counts that the groups have now"),
        switch("preserve-resources", "keep the resources that the tasks have now"),
        switch("output", "write the request, and send nothing"),
        switch("json", "write the server's answer, and do not wait"),
    ],
)
async def _run(session: Session, path: _JobFile) -> int:
    """Submit or update a job, and follow its deployment."""
    check_wait(session)
    args, console = session.args, session.console
    job, submission = read_job(session, path)
    session = _session_for(session, job)
    if args.output:
        console.output(as_json(encode_json({"Job": job})))
        return 0
    if args.check_index is not None and args.check_index < 0:
        raise CommandError("Error parsing check-index value: it is below 0")
    if submission and len(encode_json([job, submission])) > _SENT_BYTES_MAX:
        console.error("Warning: the file is too large to be kept beside the job")
        submission = None
    async with session.client() as client:
        if await _would_stop_first(client, job):
            raise CommandError(
                "Error submitting job: these servers cannot start replacements first"
            )
        with error_prefix("Error submitting job"):
            written = await _register(client, job, submission, args)
        warn_of_unstable_version(session, written)
        if session.wrote_json(written):
            return 0
        if written.warnings:
            console.heading("Job Warnings:")
            console.output(f"{written.warnings}\n")
        if args.detach or not written.eval_id:
            console.output("Job registration successful")
            if written.eval_id:
                console.output(f"Evaluation ID: {written.eval_id}")
            elif (parent := as_stored(job)) and parent.is_parent:
                console.output(await next_run_text(session, client, parent))
            return 0
        return await follow_change(session, client, written)


async def _would_stop_first(client: Client, sent: dict[str, object]) -> bool:
    """Say whether the job wants replacements to start first, but the servers would ignore that.

    Nomad's servers do, and they name no state version. The result is false if the token may not
    ask for that version.
    """
    # Parsing the job needs slow imports, and few jobs use start_first, so search the text first.
    job = as_stored(sent) if re.search(r"(?i)start_?first", str(sent)) else None
    if job and any(wish_of(job, group) for group in job.task_groups):
        with suppress(NodestateError):  # the token may lack `agent:read`
            raft = (await client.status.agent()).get("stats", {}).get("raft", {})
            return "state_version" not in raft
    return False


async def _register(
    client: Client,
    job: dict[str, object],
    submission: SubmissionSent | None,
    args: argparse.Namespace,
) -> JobWritten:
    try:
        return await client.jobs.register(
            job,
            enforced_index=args.check_index,
            preserve_counts=args.preserve_counts,
            preserve_resources=args.preserve_resources,
            submission=submission,
        )
    except ResponseError as error:
        if _ENFORCING in error.text:
            raise CommandError(f"{error.text.strip()}\nJob not updated") from error
        if error.status == HTTPStatus.BAD_REQUEST:
            # Without the usual parentheses, which garble a multi-line list of errors.
            text = f"Error submitting job: {error.text.strip()}"
            raise CommandError(text) from error
        raise


@command(
    "job eval",
    "web",
    does="write",
    flags=[
        *MONITOR_FLAGS,
        switch("force-reschedule", "replace failed allocations now, ignoring limits"),
        switch("json", "write the server's answer, and do not wait"),
    ],
    error_prefix="Error evaluating job",
)
async def _eval(session: Session, client: Client, job: str) -> int:
    """Create a new evaluation for a job."""
    args, console = session.args, session.console
    job_id = await find_job_id(session, client, job)
    written = await client.jobs.evaluate(job_id, force_reschedule=args.force_reschedule)
    if session.wrote_json(written):
        return 0
    if args.detach:
        console.output(f'Created eval ID: "{written.eval_id}"')
        return 0
    return await follow(session, client, written.eval_id)


# `job status`

ADDRESSES_MAX: Final = 10
"""The maximum number of allocations whose addresses `job status` shows."""
FAILED_GROUPS_MAX: Final = 5
"""How many groups' failures are shown; the evaluation has the rest."""

_JOBS: Final = "Error querying jobs"
_JOB: Final = "Error querying job"


@command(
    "job status",
    "web",
    does="read",
    past=True,
    flags=[
        switch("short", "only the basics of a single job"),
        switch("evals", "show the evaluations of a single job"),
        switch("all-allocs", "allocations of purged jobs of the same id as well"),
        switch("verbose", "full ids, and the evaluations"),
        switch("json", "write the server's answer"),
        switch("watch", "update the output on every change"),
    ],
    error_prefix=_JOB,
    lists="job",
)
async def _status(session: Session, client: Client, job: str | None = None) -> int:
    """List all jobs, or show one by its id or an id prefix."""
    show = partial(_list_jobs, client=client)
    if job is not None:
        show = partial(_show_job, client=client, named=job)
    if not session.args.watch:
        await show(session)
        return 0
    waits = [next_index(client.jobs.list)]
    if job is not None:
        job_id = await find_job_id(session, client, job)
        waits = [
            next_index(partial(client.jobs.read, job_id)),
            next_index(partial(client.jobs.summary, job_id)),
            next_index(partial(client.jobs.allocations, job_id)),
            next_index(partial(client.jobs.evaluations, job_id)),
            next_index(partial(client.jobs.deployment, job_id)),
        ]
    return await watch(session, show, waits)


async def _list_jobs(session: Session, client: Client) -> None:
    with error_prefix(_JOBS):
        listed = await client.jobs.list().answer()
    if not session.wrote_json(listed):
        table = job_table(listed.value, with_namespace=session.is_in_all_namespaces)
        session.console.output(table if listed.value else "No running jobs")
        _repeat_warnings(session, listed)


def _repeat_warnings(session: Session, read: Read[Any]) -> None:
    """With `-watch`, repeat the read's warnings on stdout, because redrawing overwrites stderr."""
    for text in read.warnings if session.args.watch else ():
        session.console.output(f"\nWarning: {text}")


async def _show_job(session: Session, client: Client, named: str) -> None:
    args, console = session.args, session.console
    with error_prefix(_JOB):
        job_id = await find_job_id(session, client, named)
        found = await client.jobs.read(job_id).answer()
    if session.wrote_json(found):
        return
    job, basics = found.value, _basics(found.value)
    if job.periodic is not None and found.at_index is None:
        at = await next_launch_text(session, client, job)
        basics.append(("Next Periodic Launch", at))
    console.output(pairs(basics))
    _repeat_warnings(session, found)
    if args.short:
        return
    if job.is_parent:
        await show_parent(session, client, job, asks_agents=found.at_index is None)
        return
    with error_prefix("Error querying job summary"):
        summary = await client.jobs.summary(job_id)
    with error_prefix("Error querying job evaluations"):
        evaluations = await client.jobs.evaluations(job_id)
    with error_prefix("Error querying job allocations"):
        allocations = await client.jobs.allocations(
            job_id, all_incarnations=args.all_allocs
        ).answer()
    console.heading("Summary")
    console.output(_summary_table(summary))
    if args.evals or args.verbose:
        console.heading("Evaluations")
        without = "Job ID", "Namespace", "Node ID"
        console.output(evaluation_table(session, evaluations, without=without))
    await _show_failure(session, client, evaluations, job)
    with error_prefix("Error querying latest job deployment"):
        latest = await client.jobs.deployment(job_id)
        if latest is not None:
            session.console.heading("Latest Deployment")
            progress = DeploymentProgress(deployment=latest)
            if found.at_index is None:
                progress = await progress_of(client, latest)
            show_deployment(session, progress)
            if latest.status == DEPLOYMENT_FAILED and not is_current_failure(
                job, latest
            ):
                console.output(
                    f"\nThis failure is past: the job has version {job.version} now."
                )
    console.heading("Allocations")
    console.output(allocation_table(session, allocations.value))
    is_now = found.at_index is None  # agents know only the present
    if is_now:
        await show_services(session, client, job, allocations.value)
    await _show_addresses(session, client, job, allocations.value)
    await show_failures(session, client, job, allocations.value, asks_agents=is_now)


async def _show_addresses(
    session: Session, client: Client, job: Job, allocations: Sequence[Allocation]
) -> None:
    """Print the addresses of the newest running allocations.

    Each allocation is read separately, because a list of allocations does not include their ports.
    """
    with_ports = {
        group.name
        for group in job.task_groups
        if group.networks or any(task.resources.networks for task in group.tasks)
    }
    running = [
        one
        for one in newest_first(allocations)
        if one.client_status == RUNNING and one.task_group in with_ports
    ]
    rows = []
    for stub in running[:ADDRESSES_MAX]:
        with error_prefix("Error querying allocation"):
            one = await client.allocations.read(stub.id)
        shown = short_id(one.id, verbose=session.args.verbose)
        ports = addresses_of(one, (one.task_resources or {}).values())
        rows += [[shown, one.task_group, *port] for port in ports]
    if rows:
        session.console.heading("Addresses")
        session.console.output(
            columns([["ID", "Task Group", "Label", "Address"], *rows])
        )
        if len(running) > ADDRESSES_MAX:
            session.console.output(
                f"{len(running) - ADDRESSES_MAX} more allocations: "
                "'nodestate alloc status' shows the addresses of each"
            )


def _basics(job: Job) -> list[tuple[str, str]]:
    of_child = (
        ("Parent ID", job.parent_id),
        ("Idempotency Token", job.dispatch_idempotency_token),
    )
    return [
        ("ID", job.id),
        ("Name", job.name),
        ("Submit Date", point_in_time(job.submit_time)),
        ("Type", str(job.type)),
        ("Priority", str(job.priority)),
        ("Datacenters", ",".join(job.datacenters)),
        ("Namespace", job.namespace),
        ("Status", status_text(str(job.status), is_stopped=job.stop)),
        *(
            [("Status Description", job.status_description)]
            if job.status_description
            else []
        ),
        ("Periodic", yes_no(job.periodic is not None)),
        ("Parameterized", yes_no(job.is_parameterized)),
        *(row for row in of_child if row[1]),
    ]


def _summary_table(summary: JobSummary) -> str:
    rows = [["Task Group", "Queued", "Starting", "Running"]]
    rows[0] += ["Failed", "Complete", "Lost"]
    for name, group in sorted(summary.summary.items()):
        counts = [group.queued, group.starting, group.running]
        counts += [group.failed, group.complete, group.lost]
        rows.append([name, *map(str, counts)])
    return columns(rows)


async def _show_failure(
    session: Session, client: Client, evaluations: Sequence[Evaluation], job: Job
) -> None:
    """Print the latest placement failures, if they still hold."""
    # Sort by the last change, because a blocked evaluation is updated when it has placed some of
    # its allocations.
    by_change = sorted(
        evaluations,
        key=lambda one: (
            -one.modify_index,
            -one.create_index,
            -one.create_time,
            one.id,
        ),
    )
    if not any(each.is_blocked for each in evaluations):
        if job.stop or not job.type.runs_on_every_node:
            return
        # A system job that fits no node has no blocked evaluation.
        by_change = [each for each in by_change if each.status == EVAL_COMPLETE][:1]
    failed = [
        each
        for each in by_change
        if each.failed_tg_allocs and each.status != EVAL_CANCELED
    ]
    if not failed:
        return
    metrics = dict(sorted((failed[0].failed_tg_allocs or {}).items()))
    shown = dict(list(metrics.items())[:FAILED_GROUPS_MAX])
    session.console.heading("Placement Failure")
    session.console.output(await failure_report(client, shown, job))
    if len(shown) < len(metrics):
        session.console.output(
            "\nPlacement failures truncated. To see remainder run:\n"
            f"nodestate eval status {failed[0].id}"
        )


# `job stop`


@command(
    "job stop",
    "-purge web",
    does="destroy",
    flags=[
        *MONITOR_FLAGS,
        switch("purge", "also delete the job"),
        switch("no-shutdown-delay", "skip the shutdown_delay of groups and tasks"),
        WHOLE_ID_FLAG,
        switch("json", "write the server's answer, and do not wait"),
    ],
    error_prefix="Error deregistering job",
)
async def _stop(session: Session, client: Client, job: str) -> int:
    """Stop a job and its allocations."""
    args, console = session.args, session.console
    job_id = await find_job_id(session, client, job, asks_to="stop")
    written = await client.jobs.stop(
        job_id, purge=args.purge, no_shutdown_delay=args.no_shutdown_delay
    )
    if args.json:
        console.output(as_json(encode_json(written)))
    elif not written.job_modify_index:
        console.output(f'Job "{job_id}" is gone')
    elif not written.eval_id:
        done = "purged" if args.purge else "stopped"
        console.output(f'Job "{job_id}" is {done}; its children are left as they are')
    elif args.detach:
        console.output(written.eval_id)
    else:
        return await follow(session, client, written.eval_id)
    return 0


# Job diffs

_MARKERS: Final = {
    DiffType.NONE: "",
    DiffType.ADDED: "+ ",
    DiffType.DELETED: "- ",
    DiffType.EDITED: "+/- ",
}
_INDENT: Final = "  "


def diff_lines(diff: JobDiff, *, verbose: bool) -> Iterator[str]:
    """Yield a job's diff; `verbose` includes unchanged fields and new blocks in full."""
    yield f'{_MARKERS[diff.type]}Job: "{diff.id}"'
    if diff.type is DiffType.EDITED or verbose:
        yield from _block_lines(diff.fields, diff.objects, "", verbose=verbose)
    for group in diff.task_groups or ():
        yield from _group_lines(group, verbose=verbose)


def _group_lines(group: GroupDiff, *, verbose: bool) -> Iterator[str]:
    text = updates_text(group.updates or {})
    yield f'{_MARKERS[group.type]}Task Group: "{group.name}"{text}'
    if group.type is DiffType.EDITED or verbose:
        yield from _block_lines(group.fields, group.objects, _INDENT, verbose=verbose)
    for task in group.tasks or ():
        yield from _task_lines(task, verbose=verbose)


def updates_text(updates: Mapping[str, int]) -> str:
    """Return a suffix like ` (2 create, 1 ignore)`, or ""."""
    text = ", ".join(f"{count} {kind}" for kind, count in updates.items() if count)
    return f" ({text})" if text else ""


def _task_lines(task: TaskDiff, *, verbose: bool) -> Iterator[str]:
    yield f'{_INDENT}{_MARKERS[task.type]}Task: "{task.name}"{_notes(task.annotations)}'
    if task.type is DiffType.EDITED or verbose:
        yield from _block_lines(task.fields, task.objects, _INDENT * 2, verbose=verbose)


def _block_lines(
    fields: Sequence[FieldDiff] | None,
    objects: Sequence[ObjectDiff] | None,
    indent: str,
    *,
    verbose: bool,
) -> Iterator[str]:
    """Yield the fields and blocks that differ; with `verbose` the others too."""
    for field in fields or ():
        if field.type is not DiffType.NONE or verbose:
            yield f"{indent}{_MARKERS[field.type]}{_field_text(field)}"
    for block in objects or ():
        if block.type is not DiffType.NONE or verbose:
            yield f"{indent}{_MARKERS[block.type]}{block.name} {{"
            yield from _block_lines(
                block.fields, block.objects, indent + _INDENT, verbose=verbose
            )
            yield f"{indent}}}"


def _field_text(field: FieldDiff) -> str:
    match field.type:
        case DiffType.EDITED:
            text = f'"{field.old}" => "{field.new}"'
        case DiffType.DELETED:
            text = f'"{field.old}"'
        case _:
            text = f'"{field.new}"'
    return f"{field.name}: {text}{_notes(field.annotations)}"


def _notes(annotations: Sequence[str] | None) -> str:
    return f" ({', '.join(annotations)})" if annotations else ""


# `job plan` and `job validate`

EXIT_CHANGES: Final = 1
EXIT_PLAN_FAILED: Final = 255

_KINDS: Final = (
    ("canary", "canary"),
    ("place", "create"),
    ("stop", "destroy"),
    ("migrate", "migrate"),
    ("destructive_update", "create/destroy update"),
    ("in_place_update", "in-place update"),
    ("ignore", "ignore"),
)
_CHANGING: Final = ("place", "stop", "migrate", "destructive_update", "canary")


@command(
    "job plan",
    "web.json",
    does="read",
    asks="server",
    flags=[
        *_VARIABLE_FLAGS,
        switch("verbose", "also show unchanged fields, and new blocks in full"),
        switch("json", "write the server's answer"),
    ],
)
async def _plan(session: Session, *paths: _JobFile) -> int:
    """Preview what running a job file would change.

    The exit code is 1 if allocations would change, and 255 on errors.
    """
    try:
        if len(paths) != 1:  # checked here, so that the error gets exit code 255
            raise session.refuse("This command takes one argument: <file>")
        (path,) = paths
        job, _ = read_job(session, path)
        stored = as_stored(job)
        async with _session_for(session, job).client() as client:
            with error_prefix("Error during plan"):
                plan = await client.jobs.plan(str(job["ID"]), job)
            failures = await failure_report(
                client, plan.failed_tg_allocs, stored, indent="  "
            )
            if not failures and stored and stored.type.runs_on_every_node:
                failures = await node_shortage(client, stored)
    except CommandError as error:
        raise CommandError(str(error), EXIT_PLAN_FAILED) from error
    if not session.wrote_json(plan):
        session.console.output(
            "\n".join(_plan_lines(session, job, plan, path, failures))
        )
    if plan.diff is not None and stored and stored.is_parent:
        # The dry run of a periodic or parameterized job always places a child, even if nothing has
        # changed. So the diff decides.
        return EXIT_OK if plan.diff.type is DiffType.NONE else EXIT_CHANGES
    changes = any(
        getattr(updates, name)
        for updates in plan.annotations.desired_tg_updates.values()
        for name in _CHANGING
    )
    return EXIT_CHANGES if changes else EXIT_OK


def _plan_lines(
    session: Session, job: dict[str, Any], plan: JobPlanned, path: str, failures: str
) -> Iterator[str]:
    if plan.diff is not None:
        yield from diff_lines(plan.diff, verbose=session.args.verbose)
    else:
        yield f'Job: "{job["ID"]}"'
        for name, updates in sorted(plan.annotations.desired_tg_updates.items()):
            counts = {text: getattr(updates, kind) for kind, text in _KINDS}
            yield f'Task Group: "{name}"{updates_text(counts)}'
    yield "\nScheduler dry-run:"
    if plan.failed_tg_allocs:
        yield "- WARNING: Failed to place all allocations."
        yield failures
    elif failures:
        yield f"- WARNING: New allocations would run nowhere. {failures}"
    else:
        yield "- All tasks successfully allocated."
    if plan.unstable:
        yield f"- WARNING: {plan.unstable}"
    if plan.next_periodic_launch.ns:
        at = launch_text(session, plan.next_periodic_launch)
        yield f"- If submitted now, next periodic launch would be at {at}."
    for name, rollout in sorted((plan.rollout or {}).items()):
        yield from _rollout_lines(name, rollout)
    if plan.warnings:
        yield f"\nJob Warnings:\n{plan.warnings}"
    yield f"\nJob Modify Index: {plan.job_modify_index}"
    # Without these flags, the command would submit the job elsewhere.
    place = {one: vars(session.args)[one] for one in ("address", "region", "namespace")}
    again = [f"-{flag}={value}" for flag, value in place.items() if value]
    again += [f"-var={name}={value}" for name, value in session.args.var]
    again += [f"-var-file={one}" for one in session.args.var_file]
    again += ["-hcl2-strict=false"] if session.args.hcl2_strict is False else []
    arguments = shlex.join([*again, path])
    yield (
        "To submit the job with version verification run:\n\n"
        f"nodestate job run -check-index {plan.job_modify_index} {arguments}\n\n"
        "When running the job with the check-index flag, the job will only be run if "
        "the\njob modify index given matches the server-side version. If the index has\n"
        "changed, another user has modified the job and the plan's results are\n"
        "potentially invalid."
    )


def _rollout_lines(name: str, rollout: GroupRollout) -> Iterator[str]:
    yield f'\nRollout of task group "{name}":'
    for number, step in enumerate(rollout.steps, 1):
        yield f"{number}. {step.text}"
    if rollout.duration_min:
        yield f"This takes at least {format_duration(rollout.duration_min)}."
    if rollout.on_failure:
        yield rollout.on_failure
    yield from (f"- WARNING: {text}" for text in rollout.risks)


@command("job validate", "web.json", does="read", asks="nobody", flags=_VARIABLE_FLAGS)
def _validate(session: Session, path: _JobFile) -> int:
    """Check a job file, without any server."""
    sent, _ = read_job(session, path)
    named = session.setting("namespace", "NAMESPACE").replace("*", "")
    try:
        submission = read_submission(sent, namespace=named or DEFAULT_NAMESPACE)
    except RequestError as error:
        raise CommandError(f"Job validation errors:\n{error}") from error
    if faults := submission.faults().text:
        session.console.error(f"Job validation errors:\n{faults.rstrip()}")
        return EXIT_FAILED
    if submission.warnings:
        session.console.output(f"Job Warnings:\n{submission.warnings}\n")
    session.console.output("Job validation successful")
    return EXIT_OK


# `job history`, `job revert`, `job scale` and `job promote`


@command(
    "job history",
    "-p web",
    does="read",
    template=True,
    flags=[
        switch("p", "show what each version changed"),
        Flag("version", "<n>", "show only this version", kind=int),
        Flag(
            "diff-version",
            "<n>",
            "show how each version differs from this one",
            kind=int,
        ),
    ],
    error_prefix="Error retrieving job versions",
)
async def _history(session: Session, client: Client, job: str) -> None:
    """List the versions of a job, and which of them are stable."""
    args = session.args
    job_id = await find_job_id(session, client, job)
    kept = await client.jobs.versions(
        job_id, diffs=args.p, diff_version=args.diff_version
    )
    shown = [one for one in kept.versions if args.version in {None, one.version}]
    numbers = [one.version for one in kept.versions]
    for named in args.version, args.diff_version:
        if named not in {None, *numbers}:
            raise CommandError(
                f'Job "{job_id}" has no version {named}: '
                f"it has {', '.join(map(str, numbers))}"
            )
    is_one = session.has_template and args.version is not None
    if session.wrote_json(shown[0] if is_one else shown):
        return
    diffs = dict(zip(numbers, kept.diffs or (), strict=False))
    texts = (_version_text(one, diffs.get(one.version)) for one in shown)
    session.console.output("\n\n".join(texts))


def _version_text(job: Job, diff: JobDiff | None) -> str:
    basics = [
        ("Version", str(job.version)),
        ("Stable", yes_no(job.stable)),
        ("Submit Date", point_in_time(job.submit_time)),
    ]
    changes = () if diff is None else diff_lines(diff, verbose=False)
    return "\n".join([pairs(basics), *changes])


@command(
    "job revert",
    "web 3",
    does="destroy",
    json=True,
    flags=CHANGE_FLAGS,
    error_prefix="Error reverting job",
)
async def _revert(session: Session, client: Client, job: str, version: str) -> int:
    """Roll a job back to an earlier version.

    Follows the deployment.
    """
    check_wait(session)
    number = _whole_number(session, "version", version)
    written = await client.jobs.revert(await find_job_id(session, client, job), number)
    return await _follow_unless_detached(session, client, written)


def _whole_number(session: Session, name: str, text: str) -> int:
    if re.fullmatch("[0-9]{1,18}", text) is None:
        raise session.refuse(f'The {name} must be an integer, not "{text}"')
    return int(text)


async def _follow_unless_detached(
    session: Session, client: Client, written: JobWritten
) -> int:
    warn_of_unstable_version(session, written)
    if session.wrote_json(written):
        return EXIT_OK
    if not written.eval_id:
        session.console.output("The job's next children will run this version")
        return EXIT_OK
    if session.args.detach:
        session.console.output(f"Evaluation ID: {written.eval_id}")
        return EXIT_OK
    return await follow_change(session, client, written)


@command(
    "job scale",
    "web frontend 12",
    does="write",
    json=True,
    flags=[
        *CHANGE_FLAGS,
        free_text(
            "message",
            "for the scaling event",
            default="scaled by an operator",
        ),
        switch("yes", "do not ask before an unstable version is rolled out"),
    ],
    error_prefix="Error scaling job",
)
async def _scale(
    session: Session, client: Client, *words: Annotated[str, "<job> [<group>] <count>"]
) -> int:
    """Change the number of allocations of a task group.

    If the job has only one group, the group's name may be left out.
    """
    check_wait(session)
    if len(words) not in {2, 3}:
        raise session.refuse(
            "This command takes two or three arguments: <job> [<group>] <count>"
        )
    job_id, *groups, number = words
    count = _whole_number(session, "count", number)
    # The job is not looked up, because a token for scaling may not be allowed to list jobs.
    await enter_job_namespace(client, job_id)
    groups = groups or sorted((await client.jobs.scale_status(job_id)).task_groups)
    if len(groups) != 1:
        raise session.refuse(f"Name one of the groups: {', '.join(groups)}")
    if count:  # a count of 0 starts nothing
        await confirm_unstable_version(session, client, job_id)
    written = await client.jobs.scale(
        job_id, groups[0], count, message=session.args.message
    )
    return await _follow_unless_detached(session, client, written)


@command(
    "job promote",
    "web",
    does="write",
    json=True,
    flags=PROMOTION_FLAGS,
    error_prefix="Error promoting job",
)
async def _promote(session: Session, client: Client, job: str) -> int:
    """Promote the canaries of a job's latest deployment.

    Follows the rest of the deployment.
    """
    job_id = await find_job_id(session, client, job)
    deployment = await client.jobs.deployment(job_id)
    if deployment is None:
        raise CommandError(f'Job "{job_id}" has no deployment to promote')
    return await promote(session, client, deployment)
