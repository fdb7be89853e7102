"""Tests which allocation `-job` picks when a task is named."""

import pytest

from tests.build import group_body
from tests.cli.conftest import run_at
from tests.server.api.conftest import NODE_PATH, SECRET
from tests.server.api.working import add_node, schedule, submit


@pytest.fixture
async def run(api):
    """Place two groups with a task each; a command's first line names its choice."""
    await add_node(api)
    (task,) = group_body()["Tasks"]
    groups = [group_body(Name=one, Tasks=[task | {"Name": one}]) for one in "ab"]
    await submit(api, TaskGroups=groups)
    schedule(api)
    reports = [
        {"ID": one.id, "ClientStatus": status, "TaskStates": {one.task_group: {}}}
        for one in api.replica.state().allocations.values()
        for status in ["running" if one.task_group == "a" else "complete"]
    ]
    await api.put(f"{NODE_PATH}/allocations", {"SecretID": SECRET, "Alloc": reports})
    return lambda line: run_at(f"http://127.0.0.1:{api.port}", line)


@pytest.mark.sweep
@pytest.mark.parametrize(
    "line",
    [
        "logs -job -task b web",
        "logs -job web b",
        "exec -i=false -job -task b web true",
        "restart -job -task b web",
        "restart -job web b",
        "signal -job -task b web",
        "signal -job web b",
    ],
)
async def test_the_job_flag_picks_an_allocation_that_has_the_named_task(api, run, line):
    found = api.replica.state().allocations.values()
    (wanted,) = (one.id for one in found if one.task_group == "b")

    ran = await run(f"alloc {line.replace('-job', '-verbose -job')}")

    assert ran.err.startswith(f'Using allocation "{wanted}" of 2\n')


async def test_a_task_that_no_allocation_has_is_refused(run):
    assert 'no task "c"' in (await run("alloc logs -job web c")).err
