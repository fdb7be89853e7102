"""Tests which cluster a client connects to when environment variables name one."""

import asyncio

import pytest

from nodestate.client import DEFAULT_ADDRESS, Client, Query, SyncClient
from nodestate.errors import ConfigError
from tests.scripted_server import Answer, scripted_server

OTHER = "http://127.0.0.1:1"


@pytest.fixture
async def exported(monkeypatch):
    async with scripted_server() as server:
        server.on("/v1/nodes", Answer([]))
        monkeypatch.delenv("NODESTATE_TEST_DIR", raising=False)
        monkeypatch.setenv("NODESTATE_ADDR", server.address)
        monkeypatch.setenv("NODESTATE_TOKEN", "ours")
        monkeypatch.setenv("NOMAD_ADDR", OTHER)
        yield server


async def token_sent_by(client, server):
    with client:
        assert client.asynchronous.addresses == (server.address,)
        await asyncio.to_thread(client.nodes.list)
    return server.asked[-1].headers.get("X-Nomad-Token")


async def test_from_environment_prefers_arguments_then_our_variables(exported):
    assert await token_sent_by(SyncClient.from_environment(), exported) == "ours"
    assert await token_sent_by(SyncClient.from_environment(token="x"), exported) == "x"
    assert Client.from_environment().addresses == (exported.address,)
    assert Client.from_environment({"NOMAD_ADDR": OTHER}).addresses == (OTHER,)
    assert Client.from_environment({}).addresses == (DEFAULT_ADDRESS,)


def test_from_environment_reads_the_files_for_tls_only_with_https():
    variables = {"NOMAD_CACERT": "/no/such.pem"}

    assert Client.from_environment(variables).addresses == (DEFAULT_ADDRESS,)
    with pytest.raises(ConfigError, match="/no/such"):
        Client.from_environment(variables, addresses=["HTTPS://127.0.0.1:1"])


async def test_the_default_address_ignores_the_environment(exported):
    assert Client().addresses == (DEFAULT_ADDRESS,)


async def test_under_nodestate_test_a_client_without_an_address_uses_the_environment(
    exported, monkeypatch
):
    monkeypatch.setenv("NODESTATE_TEST_DIR", "files")

    assert await token_sent_by(SyncClient(), exported) == "ours"
    assert await token_sent_by(SyncClient(token="own"), exported) == "own"
    assert await token_sent_by(SyncClient(exported.address), exported) is None
    monkeypatch.delenv("NODESTATE_ADDR")
    monkeypatch.delenv("NOMAD_ADDR")
    assert Client().addresses == (DEFAULT_ADDRESS,)


async def test_a_query_that_opts_out_of_consistency_stays_stale_in_a_stale_client(
    exported,
):
    async with Client(exported.address, stale=True) as client:
        await client.nodes.list(Query(consistent=False))

    assert exported.queries("/v1/nodes") == [{"stale": "true", "consistent": "false"}]


async def test_a_consistent_query_wins_over_a_stale_client(exported):
    async with Client(exported.address, stale=True) as client:
        await client.nodes.list()
        await client.nodes.list(Query(consistent=True))

    assert exported.queries("/v1/nodes") == [{"stale": "true"}, {"consistent": "true"}]
