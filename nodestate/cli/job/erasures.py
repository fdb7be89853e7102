"""`job erase`: remove a job's past from the history on all servers."""

import asyncio
from typing import Annotated, Final

from nodestate.cli.flags import Flag, switch
from nodestate.cli.lookup import confirm
from nodestate.cli.session import CommandError, Session, command, error_prefix
from nodestate.client import Client
from nodestate.errors import ResponseError
from nodestate.model.job import DEFAULT_NAMESPACE
from nodestate.wire.history import ErasureProgress

WAIT_S_DEFAULT: Final = 120
LOOKS_APART_S: Final = 0.5
EXIT_UNFINISHED: Final = 2
NO_HISTORY: Final = 501
ELSEWHERE: Final = """\
Other copies remain, so change any secret that the job had. Each server's journal, snapshots and
events file may hold the job until the server has written two more snapshots, and its journal has
gone on by snapshot_tail_entries and one segment. Saved snapshots and backups hold it for good."""


@command(
    "job erase",
    "-m 'leaked a password' web",
    does="destroy",
    json=True,
    flags=[
        switch("yes", "do not ask"),
        switch("force", "also if the asked server's history has nothing of the job"),
        switch("status", "erase nothing: say which servers have not finished"),
        Flag(
            "timeout",
            "<seconds>",
            "how long to wait for all servers; then the exit code is 2",
            default=WAIT_S_DEFAULT,
            kind=int,
        ),
    ],
    error_prefix="Error erasing job",
)
async def _erase(
    session: Session, client: Client, *jobs: Annotated[str, "<job>"]
) -> int:
    """Permanently erase a purged job from the history.

    The job is erased on all servers.
    """
    if session.args.status:
        if jobs:
            raise session.refuse("-status takes no job")
        progress = await client.history.erasures()
        return _tell(session, progress, "No server has an erasure left to do")
    if len(jobs) != 1:
        raise session.refuse("This command takes one argument: <job>")
    (job_id,) = jobs
    namespace = session.setting("namespace", "NAMESPACE", DEFAULT_NAMESPACE)
    named = f'job "{job_id}" in namespace "{namespace}"'
    # Erasing a mistyped id would report success, and leave the intended job in the history.
    if not session.args.force and await _is_unknown(client, job_id):
        raise CommandError(
            f"This server's history has no {named}",
            hint="give the whole id; -force erases it from all servers anyway",
        )
    if not session.args.yes:
        confirm(session, f"erase the past of {named} for good", "Nothing was erased")
    progress = await client.history.erase(job_id)
    with error_prefix("The erasure is in the log, but its progress cannot be read"):
        if any(one.id == job_id for one in await client.jobs.list(prefix=job_id)):
            session.console.error(
                "The job is still registered, so its current version is not erased"
            )
        end_s = session.clock.monotonic_s() + session.args.timeout
        while progress.unfinished and session.clock.monotonic_s() < end_s:
            await asyncio.sleep(LOOKS_APART_S)
            progress = await client.history.erasures()
    code = _tell(
        session, progress, f"Erased the past of {named} from every server's history"
    )
    session.console.error(ELSEWHERE)
    return code


async def _is_unknown(client: Client, job_id: str) -> bool:
    try:
        page = await client.history.of("job", job_id, per_page=1).answer()
    except ResponseError as error:
        if error.status == NO_HISTORY:
            return True
        raise
    return not page.value.entries and not page.next_token


def _tell(session: Session, progress: ErasureProgress, done: str) -> int:
    if not session.wrote_json(progress):
        lines = [
            f"Not yet erased on {server_id}: {reason}"
            for server_id, reason in (progress.unfinished or {}).items()
        ]
        later = "Each server erases it as soon as it can: 'nodestate job erase -status' says"
        session.console.output("\n".join([*lines, later]) if lines else done)
    return EXIT_UNFINISHED if progress.unfinished else 0
