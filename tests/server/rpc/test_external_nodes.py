"""Tests that no call on the RPC port for agents creates an external node or acts as its agent."""

import pytest

from nodestate.errors import RpcError
from tests.build import external_body, external_node, node_body, register_external
from tests.server.api.conftest import NODE_ID, OTHER_ID, SECRET


@pytest.mark.parametrize("secret", ["", SECRET])
async def test_no_agent_writes_to_an_external_node(served, secret):
    replica = served.api.replica
    await served.join(OTHER_ID)
    replica.apply(register_external(external_node(id=NODE_ID, name="db1")))
    before = dict(replica.state().nodes)
    agent = await served.connect(NODE_ID, secret)

    for method, fields in (
        ("Node.Register", {"Node": external_body("new")}),
        ("Node.Register", {"Node": node_body(SecretID=secret, External=True)}),
        ("Node.UpdateStatus", {"Status": "down"}),
        ("Node.EmitEvents", {"NodeEvents": {NODE_ID: [{"Message": "x"}]}}),
        ("Node.GetClientAllocs", {"SecretID": secret}),
    ):
        with pytest.raises(RpcError):
            await agent.call(method, **fields)
    assert replica.state().nodes == before


async def test_an_agent_that_says_external_gets_an_ordinary_node(served):
    await served.join(External=True, Address=5, TTL=[])

    assert "External" not in await served.api.read()
