"""The `deployment` commands, and the monitor that follows a deployment to its end.

The commands are list, status, promote, fail, pause and resume, and `job deployments`.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from http import HTTPStatus
from typing import Final

from nodestate.cli.flags import Flag, repeated, switch
from nodestate.cli.job.failures import TaskFailures
from nodestate.cli.job.work import MONITOR_FLAGS, follow_evaluations
from nodestate.cli.lookup import confirm, find_by_id, find_job_id
from nodestate.cli.session import (
    EXIT_FAILED,
    EXIT_OK,
    CommandError,
    Session,
    command,
    error_prefix,
)
from nodestate.cli.terminal import (
    bar,
    columns,
    pairs,
    point_in_time,
    shell_quoted,
    short_id,
    yes_no,
)
from nodestate.cli.watching import patiently
from nodestate.client import Client, Query
from nodestate.errors import ResponseError
from nodestate.model.deployment import (
    DEPLOYMENT_RUNNING,
    DEPLOYMENT_SUCCESSFUL,
    ROLLING_BACK,
    Deployment,
)
from nodestate.model.stability import fallback_of, instability_of
from nodestate.wire.deployments import DeploymentProgress, DeploymentWritten
from nodestate.wire.work import JobWritten

POLL_WAIT_S: Final = 2.0
"""The longest wait of a blocking query.

It is short because the reason why a deployment waits can change without a new index.
"""
ROLLBACK_POLLS_MAX: Final = 10
"""How many times to poll for a rollback's deployment.

The limit is needed because a job version without allocations never gets a deployment.
"""

NO_DEPLOYMENT: Final = (
    "==> This change has no deployment, so its health is not followed"
)

_READING: Final = "Error retrieving deployment"
_NONE_FOUND: Final = "No deployments found"

# Output


def _table(session: Session, deployments: Sequence[Deployment]) -> str:
    ordered = sorted(
        deployments, key=lambda each: (-each.create_index, -each.job_version)
    )
    rows = [["ID", "Job ID", "Job Version", "Status", "Description", "Namespace"]]
    rows += [
        [
            _id(session, each),
            each.job_id,
            str(each.job_version),
            each.status,
            each.status_description,
            each.namespace,
        ]
        for each in ordered
    ]
    return columns(rows, without=[] if session.is_in_all_namespaces else ["Namespace"])


def _id(session: Session, deployment: Deployment) -> str:
    return short_id(deployment.id, verbose=session.args.verbose)


async def progress_of(client: Client, deployment: Deployment) -> DeploymentProgress:
    """Read what a deployment waits for.

    Nomad's servers lack this endpoint, and refuse its path as an invalid id. The result then has
    only the deployment.
    """
    try:
        return await client.deployments.progress(deployment.id)
    except ResponseError as error:
        if "UUID must be 36 characters" not in str(error):
            raise
        return DeploymentProgress(deployment=deployment)


def show_deployment(session: Session, progress: DeploymentProgress) -> None:
    """Write a deployment, the numbers of its groups, and what they wait for."""
    console, deployment = session.console, progress.deployment
    basics = [
        ("ID", _id(session, deployment)),
        ("Job ID", deployment.job_id),
        ("Job Version", str(deployment.job_version)),
        ("Status", deployment.status),
        ("Description", deployment.status_description),
    ]
    console.output(pairs(basics))
    console.heading("Deployed")
    console.output(_group_table(deployment))
    if progress.waits_for:
        console.heading("Waits For")
        console.output(pairs((one.task_group, one.text) for one in progress.waits_for))


def _group_table(deployment: Deployment) -> str:
    """Return Nomad's table, which leaves out the columns that no group uses."""
    names = sorted(deployment.task_groups)
    groups = [deployment.task_groups[name] for name in names]
    table: dict[str, Sequence[object]] = {
        "Task Group": names,
        "Auto Revert": [yes_no(one.auto_revert) for one in groups],
        "Promoted": [
            yes_no(one.promoted) if one.desired_canaries else "N/A" for one in groups
        ],
        "Desired": [one.desired_total for one in groups],
        "Canaries": [one.desired_canaries for one in groups],
        "Placed": [one.placed_allocs for one in groups],
        "Healthy": [one.healthy_allocs for one in groups],
        "Unhealthy": [one.unhealthy_allocs for one in groups],
        "Progress Deadline": [
            point_in_time(one.require_progress_by.ns) or "N/A" for one in groups
        ],
    }
    if not any(one.auto_revert for one in groups):
        del table["Auto Revert"]
    if not any(one.desired_canaries for one in groups):
        del table["Promoted"], table["Canaries"]
    rows = zip(*table.values(), strict=True)
    return columns([[*table], *([*map(str, row)] for row in rows)])


# The monitor


CHANGE_FLAGS: Final = [
    *MONITOR_FLAGS,
    switch("wait", "also say so if there is no deployment to follow"),
]
"""The flags of a command that changes a job. Such a command calls `check_wait` first."""


def check_wait(session: Session) -> None:
    if session.args.wait and (session.args.detach or session.args.json):
        raise session.refuse("-wait cannot be used with -detach or -json")


async def confirm_unstable_version(
    session: Session, client: Client, job_id: str
) -> None:
    """Ask a person before a start or a new count rolls out a change that never became stable.

    A script is not asked, as with Nomad: a refusal could keep it from adding capacity.
    """
    if session.args.yes or not session.console.is_interactive:
        return
    try:
        deployments = await client.jobs.deployments(job_id)
        versions = (await client.jobs.versions(job_id)).versions
    except ResponseError as error:
        # A token for scaling need not be allowed to read the job. The write reports an unknown job.
        if error.status in {HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND}:
            return
        raise
    text = instability_of(versions[0], versions, deployments)
    if not text:
        return
    if fallback := fallback_of(versions, text):
        text += f" To go back first: nodestate job revert {shell_quoted(job_id)} {fallback.version}"
    session.console.output(text)
    confirm(session, "roll out the unstable version", "Nothing was changed")


def warn_of_unstable_version(session: Session, written: JobWritten) -> None:
    """Repeat what the servers have against the written version; Nomad's servers say nothing."""
    if written.unstable:
        session.console.error(f"Warning: {written.unstable}")


async def follow_change(session: Session, client: Client, written: JobWritten) -> int:
    """Follow the evaluation of a changed job, then the deployment of that version."""
    code, evaluation = await follow_evaluations(session, client, written.eval_id)
    if code != EXIT_OK:
        return code
    with error_prefix(_READING):
        read = partial(_deployment_of, client, evaluation.deployment_id, written)
        deployment = await patiently(session, read)
    if deployment is None:
        if session.args.wait:
            session.console.output(NO_DEPLOYMENT)
        return code
    return await _monitor(session, client, deployment.id)


async def _deployment_of(
    client: Client, deployment_id: str, written: JobWritten
) -> Deployment | None:
    """Return the deployment, if it belongs to the written or the current version.

    An evaluation names the job's latest deployment even if the written version created none. The
    indexes must match exactly, because an older deployment may have a higher index if it was
    restored from another cluster.
    """
    if not deployment_id:
        return None
    deployment = await client.deployments.read(deployment_id)
    job = await client.jobs.read(deployment.job_id)
    indexes = written.job_modify_index, job.job_modify_index
    return deployment if deployment.job_spec_modify_index in indexes else None


async def _monitor(session: Session, client: Client, deployment_id: str) -> int:
    """Follow a deployment and any rollback; return 0 only if the deployment itself succeeded."""
    deployment = await _follow_deployment(session, client, deployment_id)
    if ROLLING_BACK.format("") in deployment.status_description:
        await _follow_rollback(session, client, deployment)
    return _exit_code(deployment)


def _exit_code(deployment: Deployment) -> int:
    return EXIT_OK if deployment.status == DEPLOYMENT_SUCCESSFUL else EXIT_FAILED


async def _follow_rollback(session: Session, client: Client, failed: Deployment) -> int:
    index = 0
    for _ in range(ROLLBACK_POLLS_MAX):
        with error_prefix(_READING):
            query = Query(index=index, wait_s=POLL_WAIT_S)
            latest = await client.jobs.deployment(failed.job_id, query).answer()
        if latest.value is not None and latest.value.id != failed.id:
            return _exit_code(
                await _follow_deployment(session, client, latest.value.id)
            )
        index = latest.index
    session.console.output("==> The rollback has made no deployment so far")
    return EXIT_OK


async def _follow_deployment(session: Session, client: Client, id_: str) -> Deployment:
    """Write a line whenever a group's numbers, or what it waits for, have changed."""
    console, shown = session.console, short_id(id_, verbose=session.args.verbose)
    console.output(f'==> Monitoring deployment "{shown}"')
    said: list[str] = []
    index, failures = 0, TaskFailures(session, client)
    while True:
        with error_prefix(_READING):
            read = partial(_next_progress, client, id_, index)
            index, progress = await patiently(session, read)
        deployment = progress.deployment
        lines = [*_group_lines(progress)]
        for line in lines:
            if line not in said:
                console.output(f"    {session.now()}: {line}")
        said = lines
        await failures.report(deployment)
        if not deployment.is_active:
            console.progress("")
            ending = f"{deployment.status}: {deployment.status_description}"
            console.output(f'==> Deployment "{shown}" {ending}')
            return deployment
        console.progress(_progress_line(deployment))
        console.check_reader()


def _progress_line(deployment: Deployment) -> str:
    """Return the progress bar, with the earliest progress deadline of a running deployment."""
    groups = deployment.task_groups.values()
    healthy = sum(one.healthy_allocs for one in groups)
    line = bar(healthy, sum(one.desired_total for one in groups))
    deadlines = [
        one.require_progress_by.ns
        for one in groups
        if one.require_progress_by.ns and one.healthy_allocs < one.desired_total
    ]
    if deadlines and deployment.status == DEPLOYMENT_RUNNING:
        return f"{line}  progress deadline {point_in_time(min(deadlines))}"
    return line


async def _next_progress(
    client: Client, id_: str, index: int
) -> tuple[int, DeploymentProgress]:
    query = Query(index=index, wait_s=POLL_WAIT_S)
    changed = await client.deployments.read(id_, query).answer()
    return changed.index, await progress_of(client, changed.value)


def _group_lines(progress: DeploymentProgress) -> Iterator[str]:
    """Yield a status line for each task group.

    Groups without an update block are not part of the deployment, but may wait for capacity too.
    """
    groups = progress.deployment.task_groups
    waits = {one.task_group: one.text for one in progress.waits_for}
    for name in sorted({*groups, *waits}):
        parts = []
        if group := groups.get(name):
            parts.append(f"{group.healthy_allocs} of {group.desired_total} healthy")
            if group.unhealthy_allocs:
                parts.append(f"{group.unhealthy_allocs} unhealthy")
        if name in waits:
            parts.append(f"waits for {waits[name]}")
        yield f'Group "{name}": {", ".join(parts)}'


# Commands


@command(
    "deployment list",
    does="read",
    template=True,
    past=True,
    flags=[
        Flag("filter", "<expression>", "only those that match"),
        switch("verbose", "full ids"),
    ],
    error_prefix="Error retrieving deployments",
    lists="deployment",
)
async def _list(session: Session, client: Client) -> None:
    """List deployments, the newest first."""
    wanted = session.args.filter or ""
    listed = await client.deployments.list(filter=wanted).answer()
    if not session.wrote_json(listed, "newest first"):
        found = listed.value
        session.console.output(_table(session, found) if found else _NONE_FOUND)


@command(
    "job deployments",
    "-latest web",
    does="read",
    template=True,
    flags=[
        switch("latest", "show the latest one in full"),
        switch("all", "as in Nomad; a purge removes deployments, so it adds none"),
        switch("verbose", "full ids"),
    ],
    error_prefix="Error retrieving deployments",
)
async def _of_job(session: Session, client: Client, job: str) -> None:
    """List the deployments of a job, the newest first."""
    console = session.console
    job_id = await find_job_id(session, client, job)
    if not session.args.latest:
        listed = await client.jobs.deployments(job_id).answer()
        if not session.wrote_json(listed, "newest first"):
            found = listed.value
            console.output(_table(session, found) if found else _NONE_FOUND)
        return
    latest = await client.jobs.deployment(job_id).answer()
    if session.wrote_json(latest):
        return
    if latest.value is None:
        console.output(_NONE_FOUND)
    else:
        show_deployment(session, await progress_of(client, latest.value))


@contextmanager
def _changing(doing: str, deployment: Deployment) -> Iterator[None]:
    """Prefix errors as `error_prefix` does, with a plainer text for HTTP 400 and 409.

    That text leaves out the status code. If the deployment has already ended, the text says so.
    """
    with error_prefix(doing):
        try:
            yield
        except ResponseError as error:
            if error.status not in {HTTPStatus.BAD_REQUEST, HTTPStatus.CONFLICT}:
                raise
            text = f"{doing}: {error.text.strip()}"
            if not deployment.is_active:
                text += f'; it has ended as "{deployment.status}"'
            hint = f"'nodestate deployment status {deployment.id}' shows how far it got"
            raise CommandError(text, hint=hint) from error


async def _find(session: Session, client: Client, named: str) -> Deployment:
    return await find_by_id(
        session,
        client,
        named,
        lambda prefix: client.deployments.list(prefix=prefix),
        lambda found: _table(session, found),
        noun="deployment",
        listed_by="deployment list",
    )


@command(
    "deployment status",
    "-monitor 5b1c8e2a",
    does="read",
    template=True,
    flags=[
        switch("monitor", "follow it to its end; exit code 1 unless it succeeds"),
        switch("verbose", "full ids"),
    ],
    error_prefix=_READING,
)
async def _status(session: Session, client: Client, deployment: str) -> int:
    """Show a deployment's progress, and what it waits for."""
    if session.args.monitor and session.args.json:
        raise session.refuse("The -monitor flag cannot be used with -json or -t")
    found = await _find(session, client, deployment)
    if session.args.monitor:
        return await _monitor(session, client, found.id)
    if not session.wrote_json(found):
        show_deployment(session, await progress_of(client, found))
    return EXIT_OK


PROMOTION_FLAGS: Final = [
    *MONITOR_FLAGS,
    repeated("group", "promote only this group; may be given several times"),
]


@command(
    "deployment promote", "5b1c8e2a", does="write", json=True, flags=PROMOTION_FLAGS
)
async def _promote(session: Session, client: Client, deployment: str) -> int:
    """Promote the canaries, and follow the rest of the update."""
    return await promote(session, client, await _find(session, client, deployment))


async def promote(session: Session, client: Client, deployment: Deployment) -> int:
    """Promote the groups that `-group` names, or all; return the exit code."""
    # The API would accept an unknown group's name, and silently promote nothing.
    if unknown := sorted(set(session.args.group) - deployment.task_groups.keys()):
        raise CommandError(
            f'The deployment has no task group "{unknown[0]}": '
            f"it has {', '.join(sorted(deployment.task_groups))}"
        )
    with _changing("Error promoting deployment", deployment):
        written = await client.deployments.promote(
            deployment.id, groups=session.args.group or None
        )
    if _report_and_detach(session, deployment, "promoted", written):
        return EXIT_OK
    return await _monitor(session, client, deployment.id)


def _report_and_detach(
    session: Session, deployment: Deployment, done: str, written: DeploymentWritten
) -> bool:
    """Print the result; return whether to exit instead of monitoring."""
    if session.wrote_json(written):
        return True
    session.console.output(f'Deployment "{_id(session, deployment)}" {done}')
    if session.args.detach and written.eval_id:
        session.console.output(f"Evaluation ID: {written.eval_id}")
    return bool(session.args.detach)


@command("deployment fail", "5b1c8e2a", does="destroy", json=True, flags=MONITOR_FLAGS)
async def _fail(session: Session, client: Client, deployment: str) -> int:
    """Fail a deployment; with AutoRevert, follow the rollback."""
    found = await _find(session, client, deployment)
    with _changing("Error failing deployment", found):
        written = await client.deployments.fail(found.id)
    done, version = "failed", written.reverted_job_version
    if version is not None:
        done += f". Auto-reverted to job version {version}."
    if _report_and_detach(session, found, done, written) or version is None:
        return EXIT_OK
    return await _follow_rollback(session, client, found)


@command(
    "deployment pause",
    "5b1c8e2a",
    does="destroy",
    json=True,
    flags=[switch("verbose", "full ids")],
)
async def _pause(session: Session, client: Client, deployment: str) -> None:
    """Pause a deployment: no more allocations are replaced."""
    found = await _find(session, client, deployment)
    with _changing("Error pausing deployment", found):
        written = await client.deployments.pause(found.id)
    if not session.wrote_json(written):
        session.console.output(f'Deployment "{_id(session, found)}" paused')


@command("deployment resume", "5b1c8e2a", does="write", json=True, flags=MONITOR_FLAGS)
async def _resume(session: Session, client: Client, deployment: str) -> int:
    """Resume a paused deployment, and follow it."""
    found = await _find(session, client, deployment)
    with _changing("Error resuming deployment", found):
        written = await client.deployments.resume(found.id)
    if _report_and_detach(session, found, "resumed", written):
        return EXIT_OK
    return await _monitor(session, client, found.id)
