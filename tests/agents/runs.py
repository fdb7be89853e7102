"""Helpers for testing a task driver without an agent: open it, start a task, leave it running."""

import asyncio
from contextlib import asynccontextmanager, suppress

from nodestate.agents.host.directory import open_directory
from nodestate.agents.host.drivers.interface import StartRequest
from nodestate.agents.host.drivers.process import Processes
from nodestate.agents.host.folders import LocalFolders
from nodestate.agents.host.launch import plan_launch
from nodestate.clock import SystemIdSource
from tests.agents.assigned import assigned
from tests.agents.hosts import NODE


def processes(directory):
    return Processes(directory, is_enabled=True)


@asynccontextmanager
async def opened(path, make=processes, *, keeps_tasks=True):
    with open_directory(path, SystemIdSource(), keeps_tasks=keeps_tasks) as directory:
        driver = make(directory)
        await driver.open()
        yield driver


def start_of(path, task):
    one = assigned(group={"Tasks": [task]})
    (spec,), node = one.group.tasks, NODE | {"Drivers": {task["Driver"]: {}}}
    launch = plan_launch(one, spec, node, path / "alloc" / one.id)
    LocalFolders(path / "alloc").make_at_once(launch, None)
    return StartRequest(
        one, spec, node, launch, lambda _: None, asyncio.Event().wait, lambda _: None
    )


async def leave(context):
    """Enter a run's context, and leave it by cancellation as an exiting agent does.

    Returns the run's id.
    """
    with suppress(asyncio.CancelledError):
        async with context as run:
            raise asyncio.CancelledError
    return run.id
