"""Tests that a restarted server answers no read from its state until it is back at the index
that it had served.
"""

import asyncio

import pytest
from msgspec.structs import replace

from nodestate.interfaces import Recovery
from nodestate.server.api.route import READS
from nodestate.server.calls.problems import NOT_RECOVERED
from tests.server.api.conftest import OTHER_ID
from tests.server.api.everything import (
    MANAGER,
    ROUTE,
    QuietAgents,
    acl_requests,
    fill,
    requests,
)
from tests.server.api.guarding import told

NOT_OF_THE_STATE = {
    "agent.health",
    "agent.members",
    "agent.monitor",
    "agent.self",
    "agent.servers",
    "jobs.statuses",
    "metrics",
    "metrics.servers",
    "openapi",
    "operator.license",
    "operator.raft_configuration",
    "regions",
    "status.ca",
    "status.doctor",
    "status.leader",
    "status.peers",
    "status.server",
}
"""Routes that tell of the server itself, which an operator needs most at that time."""


def restart_alone(api, stage=Recovery.BEHIND_MARK):
    api.replica.recovery_stage = stage
    api.replica.caught_up = False
    api.leadership.lose(None)


@pytest.mark.parametrize("stage", NOT_RECOVERED)
@pytest.mark.parametrize("query", ["stale", "stale&index=1&wait=1m"])
async def test_a_stale_read_during_recovery_is_refused_at_once_with_the_reason(
    api, stage, query
):
    restart_alone(api, stage)

    answer = await api.get(f"/v1/nodes?{query}")

    assert (answer.status, answer.text) == (503, NOT_RECOVERED[stage].text)
    assert answer.headers["retry-after"] == "1"
    assert "x-nomad-index" not in answer.headers


@pytest.mark.slow
async def test_during_recovery_no_route_answers_a_stale_read_from_the_state(api):
    api.services.agents = QuietAgents()
    await fill(api)
    reads = [one for one in requests(api) if ROUTE[one.name].methods is READS]
    restart_alone(api)

    answered = set()
    for asked in reads:
        asking = asyncio.create_task(api.get(asked.path({"stale": "true"})))
        while not asking.done():
            await api.pass_time(asking, 1)
        if asking.result().status != 503:
            answered.add(asked.name)

    assert answered == NOT_OF_THE_STATE


async def test_a_stale_read_waits_while_a_leader_brings_the_server_back(api):
    api.replica.recovery_stage = Recovery.NO_MARK
    timer_count = api.clock.timer_count()
    reading = asyncio.create_task(api.get("/v1/nodes?stale"))
    await api.until(lambda: api.clock.timer_count() > timer_count)
    assert not reading.done()

    api.replica.recovery_stage = Recovery.DONE
    await api.pass_time(reading, 0.1)

    assert (await reading).status == 200


@pytest.mark.parametrize(
    ("then", "seconds", "status"),
    [("recovers", 0.1, 200), ("stops", 0.1, 503), ("stays behind", 4, 503)],
)
async def test_a_stale_read_waits_without_a_leader_while_the_log_is_replayed(
    api, then, seconds, status
):
    restart_alone(api)
    replaying = replace(api.leadership.status(), commit_index=99)
    api.leadership.status = lambda: replaying
    reading = asyncio.create_task(api.get("/v1/nodes?stale"))
    await api.until(lambda: reading.done() or api.services.polling_count)
    assert not reading.done()

    if then == "recovers":
        api.replica.recovery_stage = Recovery.DONE
    api.services.is_stopping = then == "stops"
    await api.clock.step(seconds)

    assert api.services.polling_count == 0
    assert (await reading).status == status


async def test_a_stopping_server_answers_a_read_that_waits_for_a_leader_with_503(api):
    api.leadership.lose(None)
    reading = asyncio.create_task(api.get("/v1/nodes"))
    await api.until(lambda: reading.done() or api.services.polling_count)

    api.services.is_stopping = True
    await api.clock.step(0.1)

    assert api.services.polling_count == 0
    assert told(await reading) == (503, "No cluster leader")


async def test_during_recovery_no_acl_route_answers_a_stale_read(acl_api):
    asked = await acl_requests(acl_api)
    paths = [
        one.path({"stale": "true"})
        for one in asked
        if ROUTE[one.name].methods is READS and one.name not in NOT_OF_THE_STATE
    ]
    restart_alone(acl_api)

    for path in paths:
        asking = asyncio.create_task(acl_api.get(path, {"X-Nomad-Token": MANAGER}))
        while not asking.done():
            await acl_api.pass_time(asking, 1)
        assert asking.result().status == 503, path


@pytest.mark.parametrize("query", ["", "?stale"])
async def test_during_recovery_an_unknown_token_is_503_and_not_403(acl_api, query):
    restart_alone(acl_api)

    answer = await acl_api.ask(
        "GET", f"/v1/nodes{query}", None, {"X-Nomad-Token": OTHER_ID}
    )

    assert answer.status == 503


@pytest.mark.parametrize(
    ("stage", "status"),
    [(Recovery.POWER_LOST, 200), (Recovery.BEHIND_MARK, 503), (Recovery.NO_MARK, 503)],
)
async def test_a_recovering_server_saves_a_stale_snapshot_only_after_a_power_cut(
    api, stage, status
):
    restart_alone(api, stage)
    api.services.admin._check = lambda _: None  # the real one needs no leader either

    assert (await api.get("/v1/operator/snapshot?stale")).status == status
