"""Tests how simulated nodes call a real server on its RPC port for agents."""

import pytest

from nodestate.agents.fleet import AgentFleet
from nodestate.agents.identities import FleetSpec, identities
from nodestate.agents.rpc import RpcLink
from nodestate.client import Client
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.errors import (
    ConfigError,
    OutcomeUnknownError,
    ResponseError,
    UnreachableError,
)
from nodestate.local.processes import take_free_ports
from tests.real_server import running_server
from tests.scripted_server import raw_server

(NODE,) = identities(FleetSpec(node_count=1))


def test_an_rpc_address_given_as_a_url_is_refused():
    with pytest.raises(ConfigError, match="host:port"):
        RpcLink("http://127.0.0.1:1")


async def test_an_rpc_call_cut_off_has_an_unknown_outcome_and_the_next_call_dials_again():
    async def hang_up(reader, writer):
        await reader.readuntil(b"Node.UpdateStatus")

    async with raw_server(hang_up, *take_free_ports(1)) as address:
        link = RpcLink(address)
        with pytest.raises(OutcomeUnknownError):
            await link.heartbeat(NODE, "")

    with pytest.raises(UnreachableError):
        await link.heartbeat(NODE, "")


@pytest.mark.slow
async def test_a_servers_refusal_over_rpc_raises_a_response_error(tmp_path):
    address = f"127.0.0.1:{take_free_ports(1)[0]}"
    link = RpcLink(address)
    with running_server(tmp_path, rpc=address) as server:
        with pytest.raises(ResponseError, match="404"):
            await link.heartbeat(NODE, "")
        fleet = AgentFleet(
            [Client(f"http://{server.address}")],
            FleetSpec(node_count=2, node_pool="all"),
            clock=SystemClock(),
            ids=SystemIdSource(),
            rpc=[link],
        )
        with pytest.raises(ResponseError, match='node pool "all"'):
            await fleet.__aenter__()
