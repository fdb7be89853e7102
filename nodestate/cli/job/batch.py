"""The commands `job dispatch`, `job periodic force`, `job allocs` and `job inspect`.

This module also has what `job run`, `job plan` and `job status` print about a parent, which is a
periodic or parameterized job, and about the child jobs that are launched from it.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated, Final

from msgspec.structs import replace

from nodestate.cli.flags import Flag, key_values, switch
from nodestate.cli.job.health import show_failures
from nodestate.cli.job.work import (
    MONITOR_FLAGS,
    allocation_table,
    cause_of,
    follow,
    newest_first,
)
from nodestate.cli.lookup import (
    children_of,
    enter_job_namespace,
    find_job_id,
    status_text,
)
from nodestate.cli.session import (
    EXIT_OK,
    CommandError,
    Session,
    as_json,
    command,
    error_prefix,
)
from nodestate.cli.terminal import (
    age,
    columns,
    pairs,
    point_in_time,
    shell_quoted,
    short_id,
)
from nodestate.client import Client
from nodestate.clock import in_slices
from nodestate.errors import RequestError, ResponseError, UnreachableError
from nodestate.languages.cron import LOCAL
from nodestate.model.allocation import FAILED, LOST, TIMED_OUT
from nodestate.model.batch import PAYLOAD_BYTES_MAX
from nodestate.model.encoding import encode_json
from nodestate.model.fields import without_empties
from nodestate.model.job import PRIORITY_MAX, GroupSummary, Job, JobStatus, JobType
from nodestate.model.text import LocalTimestamp, Timestamp
from nodestate.wire.work import Allocation, JobStub
lazy from nodestate.jobspec.submission import read_submission
lazy from nodestate.planning.launches import expected_launch

CHILDREN_READ_MAX: Final = 20
"""The maximum number of child jobs with failures that `job status` examines.

It chooses the newest such jobs, and reads their allocations to find the cause.
"""


@command(
    "job dispatch",
    "-meta page=7 print in.txt",
    does="write",
    json=True,
    flags=[
        *MONITOR_FLAGS,
        key_values("meta", "metadata for the child; the job says which keys it takes"),
        Flag("idempotency-token", "<text>", "make no second child with this token"),
        Flag(
            "id-prefix-template",
            "<text>",
            "put this into the child's id",
            may_be_empty=True,
        ),
        Flag(
            "priority",
            "<n>",
            "the child's priority, from 1 to 100",
            default=0,
            kind=int,
        ),
    ],
    error_prefix="Failed to dispatch job",
)
async def _dispatch(
    session: Session,
    client: Client,
    job: str,
    path: Annotated[str | None, "[<file>|-]"] = None,
) -> int:
    """Run an instance of a parameterized job.

    The payload comes from a file or standard input.
    """
    args = session.args
    if not 0 <= args.priority <= PRIORITY_MAX:
        raise session.refuse(f"-priority must be from 1 to {PRIORITY_MAX}")
    payload = b"" if path is None else _read_payload(session, path)
    # The job is not looked up, because a token for dispatching may not be allowed to list jobs.
    await enter_job_namespace(client, job)
    child = await client.jobs.dispatch(
        job,
        payload=payload,
        meta=dict(args.meta),
        id_prefix=args.id_prefix_template,
        priority=args.priority,
        idempotency_token=args.idempotency_token,
    )
    if session.wrote_json(child):
        return EXIT_OK
    rows = [("Dispatched Job ID", child.dispatched_job_id)]
    if child.eval_id:
        rows.append(("Evaluation ID", short_id(child.eval_id, verbose=args.verbose)))
    session.console.output(pairs(rows))
    if args.detach or not child.eval_id:
        return EXIT_OK
    session.console.output("")
    return await follow(session, client, child.eval_id)


def _read_payload(session: Session, path: str) -> bytes:
    payload = session.read_bytes(path, PAYLOAD_BYTES_MAX + 1)
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise CommandError(f"The payload is larger than {PAYLOAD_BYTES_MAX} bytes")
    return payload


@command(
    "job periodic force",
    "backup",
    does="write",
    json=True,
    flags=MONITOR_FLAGS,
    error_prefix="Error forcing periodic job",
)
async def _force(session: Session, client: Client, job: str) -> int:
    """Run an instance of a periodic job now."""
    await enter_job_namespace(client, job)
    launched = await client.jobs.force_launch(job)
    if session.wrote_json(launched):
        return EXIT_OK
    if session.args.detach:
        session.console.output(
            f"Force periodic successful\nEvaluation ID: {launched.eval_id}"
        )
        return EXIT_OK
    return await follow(session, client, launched.eval_id)


@command(
    "job allocs",
    "web",
    does="read",
    template=True,
    past=True,
    flags=[
        switch("all", "allocations of purged jobs of the same id as well"),
        switch("verbose", "full ids"),
    ],
    error_prefix="Error querying job allocations",
)
async def _allocs(session: Session, client: Client, job: str) -> None:
    """List the allocations of a job."""
    job_id = await find_job_id(session, client, job)
    listed = await client.jobs.allocations(
        job_id, all_incarnations=session.args.all
    ).answer()
    if not session.wrote_json(listed, "newest first"):
        session.console.output(allocation_table(session, listed.value))


@command(
    "job inspect",
    "web",
    does="read",
    template=True,
    flags=[
        Flag("version", "<n>", "this version, not the current one", kind=int),
        switch("hcl", "the file that the job was written as, if it was sent along"),
        switch("json", "the job alone, without the key Job around it"),
    ],
    error_prefix="Error inspecting job",
)
async def _inspect(session: Session, client: Client, job: str | None = None) -> None:
    """Print a job with its defaults, as JSON that `job run` accepts."""
    args = session.args
    if job is None:
        if not args.json:
            raise session.refuse("This command takes one argument: <job>")
        session.wrote_json(await client.jobs.list().answer())
        return
    job_id = await find_job_id(session, client, job)
    versions = (await client.jobs.versions(job_id)).versions
    shown = next((one for one in versions if args.version in {None, one.version}), None)
    if shown is None:
        numbers = ", ".join(str(one.version) for one in versions)
        raise CommandError(
            f'Job "{job_id}" has no version {args.version}: it has {numbers}'
        )
    if args.hcl:
        written = await client.jobs.submission(job_id, shown.version)
        session.console.output(written.source.rstrip("\n"))
        return
    if shown is versions[0]:
        shown = await client.jobs.read(job_id)  # a version has no current status
    if not session.wrote_json(shown):
        session.console.output(as_json(encode_json({"Job": without_empties(shown)})))


# Parents, in `job run`, `job plan` and `job status`


def as_stored(sent: object) -> Job | None:
    """Return a job file's JSON as a `Job`, with the defaults that a server would fill in.

    Return `None` if this release cannot read the job; a server of another release may accept it.
    """
    with suppress(RequestError):
        return read_submission(sent).job
    return None


async def next_run_text(session: Session, client: Client, parent: Job) -> str:
    """Return a line that says when a periodic job next runs, or how to run a parameterized job.

    Users need it because registering such a job starts nothing.
    """
    if parent.is_parameterized:
        return f"To run it: nodestate job dispatch {shell_quoted(parent.id)}"
    at = await next_launch_text(session, client, parent)
    return f"Approximate next launch time: {at}"


def launch_text(session: Session, at: Timestamp) -> str:
    """Format the time of a periodic launch, followed by how far away it is."""
    if not at.ns:
        return "none"
    shown = at.text() if isinstance(at, LocalTimestamp) else point_in_time(at.ns)
    return f"{shown} ({age(at.ns, session.clock.now_ns())})"


async def next_launch_text(session: Session, client: Client, job: Job) -> str:
    """Return a text that says when a periodic job launches next, or why it does not."""
    clock = session.clock
    at, reason = await in_slices(expected_launch(job, clock.now_ns()), clock)
    if job.launches and job.periodic is not None and job.periodic.time_zone == LOCAL:
        try:
            shown = await client.jobs.next_launch(job.id)
        except ResponseError, UnreachableError:  # Nomad has no such route
            return "unknown (it is in the server's time zone)"
        at, reason = shown.next_launch, shown.reason
    return f"none ({reason})" if reason else launch_text(session, at)


async def show_parent(
    session: Session, client: Client, job: Job, *, asks_agents: bool
) -> None:
    """Print the part of `job status` that is special to a periodic or parameterized job.

    It shows the job's parameters, its child jobs, and why the latest child fails, if it does.
    """
    console, block = session.console, job.parameterized_job
    if block is not None and job.is_parameterized:
        console.heading("Parameterized Job")
        rows = [
            ("Payload", block.payload),
            ("Required Metadata", ",".join(block.meta_required or ())),
            ("Optional Metadata", ",".join(block.meta_optional or ())),
        ]
        console.output(pairs(rows))
    with error_prefix("Error querying job summary"):
        counts = (await client.jobs.summary(job.id)).children
    console.heading("Children Job Summary")
    numbers = [str(counts.pending), str(counts.running), str(counts.dead)]
    console.output(columns([["Pending", "Running", "Dead"], numbers]))
    with error_prefix("Error querying job"):
        children = await children_of(client, job.id)
        # Job summaries count allocations that timed out as complete, so look for them separately.
        late = await client.allocations.list(
            filter=f'ClientDescription == "{TIMED_OUT}"'
        )
        late_ids = {one.job_id for one in late}
        troubled = [x.id for x in children if _has_had_trouble(x) or x.id in late_ids]
        allocations = {
            id_: await client.jobs.allocations(id_)
            for id_ in troubled[-CHILDREN_READ_MAX:]
        }
    table = [["ID", "Status", "Outcome"]]
    table += [
        [
            one.id,
            status_text(one.status, is_stopped=one.stop),
            _outcome(one, allocations.get(one.id, ()), is_late=one.id in late_ids),
        ]
        for one in sorted(children, key=lambda one: one.id)
    ]
    console.heading(
        "Dispatched Jobs" if job.is_parameterized else "Previously Launched Jobs"
    )
    console.output(columns(table) if children else "None")
    latest = max(children, key=_creation_of, default=None)
    if latest is None or job.stop:
        return
    own = allocations.get(latest.id, ())
    if not own and latest.status == JobStatus.RUNNING:  # a task may be restarting
        with error_prefix("Error querying job allocations"):
            own = await client.jobs.allocations(latest.id)
    child = replace(job, stop=latest.stop)
    await show_failures(session, client, child, own, asks_agents=asks_agents)


def _counts(child: JobStub) -> list[GroupSummary]:
    return list(child.job_summary.summary.values()) if child.job_summary else []


def _has_had_trouble(child: JobStub) -> bool:
    return any(one.failed or one.lost for one in _counts(child))


def _outcome(
    child: JobStub, allocations: Sequence[Allocation], *, is_late: bool = False
) -> str:
    """Return the Outcome cell of a child job: how it has ended, or what it waits for.

    The child's summary also counts failed allocations whose replacements have succeeded. Only
    `allocations` can tell these from final failures, and only if they were read and have not been
    garbage collected.
    """
    counts = _counts(child)
    last = {
        (one.name, one.node_id if child.type == JobType.SYSBATCH else ""): one
        for one in reversed(newest_first(allocations))
    }
    for one in last.values():
        if one.client_status in {FAILED, LOST}:
            return ": ".join(filter(None, (one.client_status, cause_of(one))))
    if child.status != JobStatus.DEAD:
        return "not placed yet" if any(one.queued for one in counts) else "-"
    if child.stop:
        return "stopped"
    if is_late:
        return "timed out"
    failed = sum(one.failed + one.lost for one in counts)
    complete = sum(one.complete for one in counts)
    if failed and not allocations:
        return f"{failed} failed, {complete} complete" if complete else "failed"
    return "complete" if complete else "nothing ran"


def _creation_of(child: JobStub) -> tuple[int, int]:
    """Return a child's sort key, the oldest first.

    A restored job keeps its index, which may be ahead of this log. Its summary's index is capped.
    """
    own = child.job_summary or child
    return own.create_index, child.create_index
