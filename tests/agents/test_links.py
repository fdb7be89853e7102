"""Tests our own agent's calls to a server over HTTP."""

from contextlib import aclosing

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from msgspec.structs import replace

from nodestate.agents.assignments import Report
from nodestate.agents.host.templates.reads import TemplateReads
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink
from nodestate.agents.servers import Servers
from nodestate.client import ONCE, Client
from nodestate.clock import SystemClock
from nodestate.errors import UnreachableError
from nodestate.interfaces import ServerAddress
from nodestate.languages.templating import Dependency
from nodestate.model.allocation import TaskEvent, TaskState
from nodestate.model.node import OWN_BUILD
from tests.build import group_body, node_body
from tests.fakes import SequentialIds
from tests.scripted_server import Answer, scripted_server
from tests.server.api.conftest import NODE_ID, SECRET, running_api
from tests.server.api.leading import leading_api
from tests.server.api.working import run_job

NODE = Identity(number=0, node_id=NODE_ID, secret_id=SECRET, name="alpha", node={})
EVENTS = tuple(TaskEvent(time=number) for number in range(10))


@pytest.mark.slow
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


async def test_a_report_arrives_without_the_events_that_cannot_be_encoded():
    state = TaskState(state="dead", events=(TaskEvent(type="\udcff"), *EVENTS))
    async with running_api() as api, Client(f"127.0.0.1:{api.port}") as client:
        await run_job(api, TaskGroups=[group_body(Count=1)])
        (id_,) = stored = api.replica.state().allocations
        report = Report(
            id=id_,
            node_id=NODE_ID,
            client_status="failed",
            client_description="",
            task_states={"t": state},
        )

        await HttpLink(client).report(NODE, [report])

        assert stored[id_].task_states["t"].events[-1] == EVENTS[-1]


@pytest.mark.parametrize("step_ns", [-(10**15), 10**15])
async def test_servers_accept_an_allocation_report_after_the_agents_clock_has_jumped(
    step_ns,
):
    async with running_api() as api, Client(f"127.0.0.1:{api.port}") as client:
        await run_job(api, TaskGroups=[group_body(Count=1)])
        (id_,) = stored = api.replica.state().allocations
        events = tuple(TaskEvent(time=api.clock.now_ns() + ns) for ns in (0, step_ns))
        for count, status in ((1, "pending"), (2, "running"), (1, "pending")):
            states = {"t": TaskState(state=status, events=events[:count])}
            report = Report(
                id=id_,
                node_id=NODE_ID,
                client_status=status,
                client_description="",
                task_states=states,
            )
            await HttpLink(client).report(NODE, [report])

        assert stored[id_].client_status == "running"


async def test_heartbeat_answers_list_the_servers_and_flag_a_second_agent_for_the_node():
    async with leading_api() as api, Client(f"127.0.0.1:{api.port}") as client:
        await api.register(Attributes={"nomad.version": OWN_BUILD})
        api.leadership.addresses = (
            ServerAddress("server1", "a:1", "b:2"),
            ServerAddress("server2", "[fd00::1]:1", "[::]:3"),
            ServerAddress("server3", "c:1", ""),
        )
        twins = [NODE, NODE]
        for number in (0, 1) * 4:
            written = await HttpLink(client).heartbeat(twins[number], "ready")
            twins[number] = replace(NODE, receipt=written.receipt or "")

    assert written.has_twin
    assert written.cluster
    assert written.cluster.addresses == ("http://b:2", "http://[fd00::1]:3")


async def test_a_learnt_server_of_another_cluster_counts_as_unreachable():
    async with (
        running_api() as api,
        Client(f"127.0.0.1:{api.port}", retries=ONCE, cluster_id="ours") as client,
    ):
        api.admin.cluster_id = "other"
        with pytest.raises(UnreachableError, match=str(api.port)):
            await client.agents.register(node_body())
        assert not api.replica.state().nodes

        api.admin.cluster_id = "ours"
        await client.agents.register(node_body())
        assert (await HttpLink(client).pull(NODE, 0, "", {})).cursor


async def test_a_learnt_server_that_ignores_the_cluster_id_counts_as_unreachable():
    async def list_nothing(_):
        return web.json_response([])

    async with (
        RawTestServer(list_nothing) as old,
        Client(f"127.0.0.1:{old.port}", retries=ONCE, cluster_id="ours") as client,
    ):
        with pytest.raises(UnreachableError):
            await HttpLink(client).pull(NODE, 0, "", {})


@pytest.mark.parametrize(
    ("path", "body", "call", "consistent"),
    [
        ("conditions", {}, lambda link: link.probe(NODE), "false"),
        ("conditions", {}, lambda link: link.conditions(NODE), "true"),
        ("allocations", [], lambda link: link.pull(NODE, 7, "", {}), "false"),
        ("allocations", [], lambda link: link.pull(NODE, 0, "", {}), "true"),
        (
            "service-lookup",
            {"Index": 7, "Names": {}},
            lambda link: link.look_up(NODE, {"a.b": 7}, 1),
            "false",
        ),
    ],
    ids=["probe", "conditions", "blocking pull", "first pull", "look-up"],
)
async def test_each_read_of_an_agent_names_its_mode(path, body, call, consistent):
    path = f"/v1/node/{NODE_ID}/{path}"
    async with scripted_server() as server, Client(server.address) as client:
        server.on(path, Answer(body))

        await call(HttpLink(client))

    assert [one.get("consistent") for one in server.queries(path)] == [consistent]


async def test_a_template_reads_the_current_value_and_then_watches_the_replica():
    async with scripted_server() as server, Client(server.address) as client:
        server.on("/v1/vars", Answer([]))
        servers = Servers([HttpLink(client)], clock=SystemClock(), ids=SequentialIds())
        reads = TemplateReads(servers, NODE)

        async with aclosing(
            reads.watch("token", "default", Dependency("variables", ""))
        ) as values:
            assert [await anext(values), await anext(values)] == [(), ()]

    assert [one.get("consistent") for one in server.queries("/v1/vars")] == [
        "true",
        "false",
    ]
