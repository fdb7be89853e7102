"""`job start`: run a stopped job again."""

from http import HTTPStatus

import msgspec

from nodestate.cli.job.batch import next_run_text
from nodestate.cli.job.deployments import (
    CHANGE_FLAGS,
    check_wait,
    confirm_unstable_version,
    follow_change,
    warn_of_unstable_version,
)
from nodestate.cli.lookup import WHOLE_ID_FLAG, find_job_id
from nodestate.cli.session import EXIT_OK, CommandError, Session, command
from nodestate.cli.terminal import shell_quoted
from nodestate.client import Client, Query, Read
from nodestate.errors import ResponseError
from nodestate.model.job import Job
from nodestate.wire.work import JobWritten, SubmissionSent


@command(
    "job start",
    "web",
    does="write",
    json=True,
    flags=[*CHANGE_FLAGS, WHOLE_ID_FLAG],
    error_prefix="Error starting job",
)
async def _start(session: Session, client: Client, job: str) -> int:
    """Run a stopped job again as it was, and follow its deployment."""
    check_wait(session)
    console = session.console
    job_id = await find_job_id(session, client, job, asks_to="start")
    found = await client.jobs.read(job_id, Query(consistent=True)).answer()
    stopped = found.value
    if not stopped.stop:
        raise CommandError(
            f'Job "{job_id}" is not stopped: it is {stopped.status}',
            hint="'nodestate job restart' restarts the tasks that run",
        )
    await confirm_unstable_version(session, client, job_id)
    written = await _register_unstopped(client, found)
    warn_of_unstable_version(session, written)
    if session.wrote_json(written):
        return EXIT_OK
    if not written.eval_id:
        console.output(f'Job "{job_id}" is started')
        started = msgspec.structs.replace(stopped, stop=False)
        console.output(await next_run_text(session, client, started))
    elif session.args.detach:
        console.output(f"Evaluation ID: {written.eval_id}")
    else:
        return await follow_change(session, client, written)
    return EXIT_OK


async def _register_unstopped(client: Client, found: Read[Job]) -> JobWritten:
    """Register the stopped job again with `Stop` cleared, together with its source file.

    Raises `CommandError` if the job has changed since it was read. A revert to the previous version
    would not do: it would undo changes that were made while the job was stopped.
    """
    job = found.value
    try:
        return await client.jobs.register(
            {**msgspec.json.decode(found.body), "Stop": False},
            enforced_index=job.job_modify_index,
            submission=await _source_of(client, job),
        )
    except ResponseError as error:
        if "Enforcing job modify index" not in error.text:
            raise
        raise CommandError(
            f'Job "{job.id}" was changed by somebody else just now, and stays as it is',
            hint=f"to see the change: nodestate job history -p {shell_quoted(job.id)}",
        ) from error


async def _source_of(client: Client, job: Job) -> SubmissionSent | None:
    """Return the source file that the stopped job was submitted as, if the servers have it."""
    try:
        kept = await client.jobs.submission(job.id, job.version)
    except ResponseError as error:
        if error.status != HTTPStatus.NOT_FOUND:
            raise
        return None
    return SubmissionSent(
        source=kept.source,
        format=kept.format,
        variable_flags=kept.variable_flags,
        variables=kept.variables,
    )
