"""Reports why tasks fail while a deployment is followed: the exit code and the end of stderr."""

import asyncio
import math
from functools import partial
from typing import Final

from nodestate.cli.job.tasks import last_lines
from nodestate.cli.session import Session
from nodestate.cli.terminal import shell_quoted, short_id
from nodestate.client import Client
from nodestate.errors import NodestateError
from nodestate.model.allocation import RUNNING, TaskEvent
from nodestate.model.deployment import DEPLOYMENT_FAILED, Deployment
from nodestate.model.order import CREATED
from nodestate.wire.work import Allocation

LOOK_EVERY_S: Final = 1.0
POLLED_ALLOCATIONS_MAX: Final = 200
"""The maximum number of allocations of a deployment that are polled for failures.

For a larger deployment they are listed only when more have become unhealthy, or it has failed.
"""
TASKS_MAX: Final = 5
LINES_MAX: Final = 10
BYTES_MAX: Final = 4 << 10
LINE_CHARACTERS_MAX: Final = 300
LOG_S_MAX: Final = 3.0


class TaskFailures:
    """Reports the first failure of each task of a deployment's job."""

    def __init__(self, session: Session, client: Client) -> None:
        self._session = session
        self._client = client
        self._reported: set[tuple[str, str]] = set()
        self._looked_at_s = -math.inf
        self._unhealthy_count = 0

    async def report(self, deployment: Deployment) -> None:
        """Print the task failures that have not been reported yet.

        A failed request is not raised: only the deployment's outcome decides the command's result.
        """
        if not self._is_due(deployment):
            return
        try:
            allocations = await self._client.deployments.allocations(deployment.id)
        except NodestateError:
            return
        for allocation in allocations:
            for name, state in sorted((allocation.task_states or {}).items()):
                key = allocation.task_group, name
                if key in self._reported or len(self._reported) == TASKS_MAX:
                    continue
                # A task that was updated in place may have failed long ago.
                is_old = CREATED(allocation) < CREATED(deployment)
                if (event := state.failure) and not (is_old and state.state == RUNNING):
                    self._reported.add(key)
                    await self._write(allocation, name, event)

    def _is_due(self, deployment: Deployment) -> bool:
        groups, now_s = (
            deployment.task_groups.values(),
            self._session.clock.monotonic_s(),
        )
        unhealthy_count = sum(one.unhealthy_allocs for one in groups)
        is_worse = (
            unhealthy_count > self._unhealthy_count
            or deployment.status == DEPLOYMENT_FAILED
        )
        is_polled = (
            deployment.is_active
            and 0 < sum(one.placed_allocs for one in groups) <= POLLED_ALLOCATIONS_MAX
        )
        if not (is_worse or is_polled):
            return False
        if deployment.is_active and now_s < self._looked_at_s + LOOK_EVERY_S:
            return False
        self._looked_at_s, self._unhealthy_count = now_s, unhealthy_count
        return True

    async def _write(self, allocation: Allocation, task: str, event: TaskEvent) -> None:
        session = self._session
        shown = short_id(allocation.id, verbose=session.args.verbose)
        start = f'    {session.now()}: Task "{task}" of allocation "{shown}"'
        if event.type != "Terminated":
            session.console.output(f"{start} failed: {event.cause}")
            return
        session.console.output(f"{start} exited with code {event.exit_code}")
        for line in await stderr_lines(
            session, self._client, allocation.id, task, LINE_CHARACTERS_MAX
        ):
            session.console.output(f"      {line}")


async def stderr_lines(
    session: Session,
    client: Client,
    allocation_id: str,
    task: str,
    line_characters_max: int | None = None,
) -> list[str]:
    """Return the last lines of a task's stderr, followed by the command that shows more.

    If the log cannot be read, return one line that says why.
    """
    source = partial(client.tasks.logs, allocation_id, task, stderr=True)
    try:
        async with asyncio.timeout(LOG_S_MAX):
            end = await last_lines(source, LINES_MAX, BYTES_MAX)
    except (NodestateError, TimeoutError) as error:
        return [f"Its stderr cannot be read: {str(error) or 'no answer in time'}"]
    # `Console.output` escapes control characters, and the "|" keeps a task's line from being
    # mistaken for this command's own output.
    lines = end.decode(errors="replace").splitlines()[-LINES_MAX:]
    lead, flag = ("More", "-stderr") if end else ("Nothing on stderr; try", "-stdout")
    shown = short_id(allocation_id, verbose=session.args.verbose)
    return [
        *(f"| {line[:line_characters_max]}" for line in lines),
        f"{lead}: nodestate alloc logs {flag} {shown} {shell_quoted(task)}",
    ]
