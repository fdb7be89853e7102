"""Our own agent's reports get through, whatever the server's limit on a body."""

import pytest

from nodestate.agents.assignments import Report
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink
from nodestate.client import ONCE, Client
from nodestate.model.allocation import TaskEvent, TaskState
from tests.api.conftest import NODE_ID, SECRET, running_api
from tests.api.working import run_job
from tests.build import group_body

NODE = Identity(number=0, node_id=NODE_ID, secret_id=SECRET, name="alpha", node={})
EVENTS = tuple(TaskEvent(time=number) for number in range(10))


@pytest.mark.filterwarnings("ignore:Sending a large body:ResourceWarning")
@pytest.mark.parametrize(
    ("body_bytes_max", "task_count"), [(1 << 20, 100), (1 << 20, 257), (2000, 30)]
)
async def test_a_report_that_is_too_large_is_split_or_shortened(
    body_bytes_max, task_count
):
    states = {
        f"t{n}": TaskState(state="dead", events=EVENTS) for n in range(task_count)
    }
    states["last"] = TaskState(state="dead", failed=True, events=EVENTS)
    async with (
        running_api(body_bytes_max=body_bytes_max) as api,
        Client(f"http://127.0.0.1:{api.port}", retries=ONCE) as client,
    ):
        await run_job(api, TaskGroups=[group_body(Count=3)])
        stored = api.replica.state().allocations
        reports = [
            Report(
                id=id_,
                node_id=NODE_ID,
                client_status="failed",
                client_description="",
                task_states=states,
            )
            for id_ in stored
        ]

        await HttpLink(client).report(NODE, reports)

        assert [one.client_status for one in stored.values()] == ["failed"] * 3
        assert all(one.task_states["last"].failed for one in stored.values())
