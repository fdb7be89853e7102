"""Tests the client's calls for servers, settings, search, namespaces and pools, on
the real handlers.
"""

import pytest

from nodestate.client import ONCE, Client, Query
from nodestate.errors import ResponseError
from nodestate.wire.operator import Match
from tests.build import job_body
from tests.scripted_server import Answer, scripted_server
from tests.server.api.conftest import NODE_ID, OTHER_ID, THREE, running_api
from tests.server.api.working import add_namespaces, submit


@pytest.fixture
async def api():
    async with running_api() as api:
        api.leadership.addresses = THREE
        yield api


@pytest.fixture
async def client(api):
    async with Client(f"http://127.0.0.1:{api.port}", retries=ONCE) as client:
        yield client


async def test_servers_are_listed(client):
    assert await client.status.server_addresses() == [one.peer_address for one in THREE]


async def test_autopilot_health_is_returned_whether_healthy_or_not(api, client):
    well = await client.operator.health()
    api.admin.unhealthy = {"server3"}
    unwell = await client.operator.health()

    assert (well.healthy, well.failure_tolerance, well.min_quorum) == (True, 1, 2)
    assert well.leader == "server1"
    assert well.servers[1].last_contact == "50ms"
    assert well.servers[1].stable_since.ns > 0
    assert (unwell.healthy, unwell.failure_tolerance) == (False, 0)
    assert [one.healthy for one in unwell.servers] == [True, True, False]


async def test_a_plain_429_from_autopilot_health_is_raised():
    async with scripted_server() as script:
        script.on("/v1/operator/autopilot/health", Answer("too many", status=429))
        async with Client(script.address, retries=ONCE) as client:
            with pytest.raises(ResponseError, match="too many") as refused:
                await client.operator.health()

    assert refused.value.status == 429


async def test_settings_are_read_and_written(client):
    autopilot = await client.operator.autopilot_configuration()
    scheduler = await client.operator.scheduler_configuration()

    assert autopilot.last_contact_threshold == "1s"
    assert autopilot.max_trailing_logs == 250
    assert scheduler.scheduler_algorithm == "binpack"
    setters = (
        (client.operator.set_autopilot_configuration, autopilot),
        (client.operator.set_scheduler_configuration, scheduler),
    )
    for write, read in setters:
        assert await write(read, cas=read.modify_index)
        assert not await write(read, cas=read.modify_index)
        assert not await write(read, cas=0)
        assert await write(read)


async def test_prefix_and_fuzzy_search_find_nodes_and_jobs(api, client):
    await api.register(NODE_ID, Name="alpha")
    add_namespaces(api, "team")
    await api.put("/v1/jobs?namespace=team", {"Job": job_body(Namespace="team")})

    nodes = await client.search.by_prefix(NODE_ID[:5], "nodes")
    everywhere = await client.search.by_prefix("we", namespace="*")
    fuzzy = await client.search.fuzzy("lph", "nodes")
    of_team = await client.search.fuzzy("web", "jobs", namespace="team")

    assert nodes.matches == {"nodes": (NODE_ID,)}
    assert nodes.truncations == {"nodes": False}
    assert everywhere.matches["jobs"] == ("web",)
    assert fuzzy.matches == {"nodes": (Match(id="alpha", scope=(NODE_ID,)),)}
    assert of_team.matches["jobs"] == (Match(id="web", scope=("team", "web")),)
    with pytest.raises(ResponseError, match="context must be one of"):
        await client.search.by_prefix("a", "bogus")


async def test_namespaces_and_pools_are_listed(api, client):
    await api.register(NODE_ID, NodePool="gpu")
    await api.register(OTHER_ID)
    await submit(api)

    namespaces = await client.namespaces.list().answer()
    pools = await client.node_pools.list(Query(stale=True), prefix="g").answer()

    assert [one.name for one in namespaces.value] == ["default"]
    assert namespaces.index >= 1
    assert [one.name for one in pools.value] == ["gpu"]
    assert [one.id for one in await client.node_pools.nodes("gpu")] == [NODE_ID]
    assert [one.id for one in await client.node_pools.jobs("default")] == ["web"]
    assert await client.namespaces.list(prefix="x") == []


@pytest.mark.parametrize(
    ("capability", "names"),
    [
        ("enabled_task_drivers", ("exec",)),
        ("disabled_task_drivers", ("exec",)),
        ("enabled_network_modes", ("bridge",)),
        ("disabled_network_modes", ("bridge",)),
    ],
)
async def test_a_namespace_is_written_with_its_capabilities(client, capability, names):
    await client.namespaces.put("team", **{capability: names})

    read = await client.namespaces.read("team")

    assert getattr(read.capabilities, capability) == names


async def test_a_pool_is_written_read_and_deleted(api, client):
    await client.node_pools.put("gpu", description="machines", meta={"env": "prod"})
    read = await client.node_pools.read("gpu")
    await client.node_pools.delete("gpu")

    assert (read.description, read.meta) == ("machines", {"env": "prod"})
    assert await client.node_pools.list(prefix="g") == []
