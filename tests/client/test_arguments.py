"""Tests that the client takes Python's durations and times, and node names, against
the real handlers.
"""

import asyncio
import time
from datetime import UTC, datetime, timedelta

import pytest

from nodestate.client import ONCE, Client, Query, Retries, SyncClient
from nodestate.client.acl import TokenSpec
from nodestate.errors import ResponseError
from nodestate.model.text import NANOSECONDS, Timestamp
from nodestate.wire.nodes import DrainSpec
from nodestate.wire.operator import AutopilotConfiguration
from tests.build import NODE_ID, group_body, id_of, job_body
from tests.scripted_server import Answer, node
from tests.server.api.conftest import SECRET, running_api

HALF_HOUR, HALF_HOUR_NS = timedelta(minutes=30), 1800 * NANOSECONDS
NAME = 'web "1"'


@pytest.fixture
async def api():
    async with running_api() as api:
        await api.register(Name=NAME)
        yield api


@pytest.fixture
async def real(api):
    warnings, attempts = [], []
    async with Client(
        f"http://127.0.0.1:{api.port}",
        retries=ONCE,
        on_warning=warnings.append,
        on_attempt=lambda *one: attempts.append(one),
    ) as client:
        client.warnings, client.attempts = warnings, attempts
        yield client


@pytest.fixture
def berlin(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "Europe/Berlin")
        time.tzset()
        yield
    time.tzset()


async def test_a_drains_deadline_is_a_timedelta(real):
    spec = DrainSpec(deadline=HALF_HOUR)

    await real.nodes.drain_view(NODE_ID, spec)
    await real.nodes.preview([NODE_ID], spec)
    await real.nodes.drain(NODE_ID, spec)

    assert (await real.nodes.read(NODE_ID)).drain_strategy.deadline == HALF_HOUR_NS
    assert real.warnings == []


async def test_settings_and_jobs_take_a_timedelta(real):
    job = job_body(TaskGroups=[group_body(ShutdownDelay=HALF_HOUR)])
    settings = AutopilotConfiguration(
        last_contact_threshold=timedelta(milliseconds=250),
        server_stabilization_time=HALF_HOUR,
    )

    await real.jobs.plan("web", job)
    await real.jobs.register(job)
    await real.operator.set_autopilot_configuration(settings)

    assert (await real.jobs.read("web")).task_groups[0].shutdown_delay == HALF_HOUR_NS
    stored = await real.operator.autopilot_configuration()
    assert stored.last_contact_threshold == "250ms"
    assert stored.server_stabilization_time == "30m0s"


async def test_waits_and_a_tokens_life_take_a_timedelta(scripted):
    scripted.on("/v1/nodes", Answer([]))
    scripted.on("/v1/acl/token", Answer("no", status=400))

    async with Client(scripted.address, retries=Retries(deadline_s=HALF_HOUR)) as one:
        await one.nodes.list(Query(index=1, wait_s=HALF_HOUR))
        await anext(one.nodes.list().watch(wait_s=HALF_HOUR))
        with pytest.raises(ResponseError):
            await one.acl.create_token(TokenSpec(expiration_ttl=HALF_HOUR))

    assert [one["wait"] for one in scripted.queries("/v1/nodes")] == ["1800000ms"] * 2
    assert scripted.bodies("/v1/acl/token")[0]["ExpirationTTL"] == f"{HALF_HOUR_NS}ns"


@pytest.mark.sweep
@pytest.mark.parametrize("deadline", [0, -1, 1, 10**9])
async def test_a_drain_deadline_in_another_unit_is_refused(real, deadline):
    too_short = DrainSpec(deadline=10**9 - 1)
    with pytest.raises(ResponseError, match="in nanoseconds"):
        await real.nodes.hold(NODE_ID, "me", drain=too_short)
    with pytest.raises(ResponseError, match="in nanoseconds"):
        await real.nodes.drain(NODE_ID, too_short)
    with pytest.raises(ResponseError, match="in nanoseconds"):
        await real.nodes.preview([NODE_ID], too_short)

    await real.nodes.hold(NODE_ID, "me", drain=DrainSpec(deadline=deadline))


@pytest.mark.usefixtures("berlin")
async def test_a_time_without_a_zone_is_local_everywhere(real):
    naive = datetime(2100, 1, 1, 13, 0, 0, 5)  # noqa: DTZ001  the point
    at = Timestamp(int(datetime(2100, 1, 1, 12, tzinfo=UTC).timestamp()) * 10**9 + 5000)

    await real.nodes.hold(NODE_ID, "me", until=naive)
    event = {"Message": "m", "Subsystem": "s", "Timestamp": naive}
    await real.agents.emit_events(NODE_ID, SECRET, [event])

    held = await real.nodes.read(NODE_ID)
    assert (held.holds[0].until, held.events[-1].timestamp) == (at, at)
    assert not (await real.history.list(since=at)).entries


async def test_every_call_about_a_node_takes_its_name(real):
    nodes = real.nodes

    assert (await nodes.read(NAME)).id == NODE_ID
    assert (await anext(nodes.read(NAME).watch())).id == NODE_ID
    assert await nodes.allocations(NAME) == []
    assert not (await nodes.drain_view(NAME)).draining
    assert (await nodes.preview([NAME])).complete
    await nodes.set_eligibility(NAME, "ineligible")
    await nodes.hold(NAME, "me")
    await nodes.release_hold(NAME, "me")
    await nodes.drain(NAME, DrainSpec())
    await nodes.evaluate(NAME)
    assert (await real.history.of("node", NAME)).entries
    before = Query(at_index=(await nodes.read(NAME)).modify_index)
    await nodes.purge(NAME)

    assert await nodes.list() == []
    assert (await nodes.read(NAME, before)).id == NODE_ID


async def test_the_blocking_client_takes_a_name(api):
    def read():
        with SyncClient(f"http://127.0.0.1:{api.port}") as client:
            client.nodes.drain(NAME, DrainSpec(deadline=HALF_HOUR))
            return client.nodes.read(NAME), next(client.nodes.read.watch(NAME))

    assert [one.drain for one in await asyncio.to_thread(read)] == [True, True]


async def test_an_id_costs_no_further_request(real):
    await real.nodes.read(NODE_ID.upper())
    await real.nodes.evaluate(NODE_ID)

    assert len(real.attempts) == 2


async def test_a_name_must_be_that_of_exactly_one_node(real, api):
    await api.register(id_of(2), Name=NAME)

    with pytest.raises(ResponseError, match="2 nodes are named") as several:
        await real.nodes.purge(NAME)
    with pytest.raises(ResponseError, match='no node is named "web"') as none:
        await real.tasks.node_stats("web")

    assert NODE_ID in several.value.text
    assert none.value.status == 404
    assert len(await real.nodes.list()) == 2


async def test_a_node_name_as_long_as_an_id_is_still_looked_up(real, api):
    await api.register(id_of(2), Name="w" * 36)

    assert (await real.nodes.read("w" * 36)).id == id_of(2)


async def test_a_watch_looks_a_name_up_once_and_without_blocking(scripted):
    scripted.add_nodes(node())
    path = f"/v1/node/{node()['ID']}"
    scripted.on(path, Answer(node(), index=50), Answer(node(), index=51))

    async with Client(scripted.address) as client:
        watch = client.nodes.read("web1", Query(index=42)).watch()
        await anext(watch)
        await anext(watch)

    assert ["index" in one for one in scripted.queries("/v1/nodes")] == [False]
