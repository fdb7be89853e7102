"""Servers about themselves."""

import pytest

from nodestate.errors import ResponseError
from nodestate.wire.operator import PartHealth
from tests.scripted_server import Answer


@pytest.mark.parametrize("status", [200, 500])
async def test_bad_health_is_an_answer(scripted, client, status):
    health = {"server": {"ok": status == 200, "message": "no leader"}}
    scripted.on("/v1/agent/health", Answer(health, status))

    assert await client.status.health() == PartHealth(status == 200, "no leader")


async def test_health_of_a_server_without_it_is_an_error(client):
    with pytest.raises(ResponseError, match="404"):
        await client.status.health()


async def test_members_and_metrics(scripted, client):
    members = [{"Name": "s1.global", "Addr": "127.0.0.1", "Tags": {"port": "4647"}}]
    scripted.on("/v1/agent/members", Answer({"ServerDC": "dc1", "Members": members}))
    scripted.on("/v1/agent/self", Answer({"stats": {}}))
    scripted.on("/v1/metrics", Answer({"Gauges": []}), Answer("a 1\n"))

    listed = await client.status.members()
    assert listed.server_dc == "dc1"
    assert listed.members[0].tags == {"port": "4647"}
    assert await client.status.agent() == {"stats": {}}
    assert await client.status.metrics() == {"Gauges": []}
    assert await client.status.metrics_text() == "a 1\n"
