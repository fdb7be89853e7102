"""Tests that the history credits a node's agent with the writes made with the node's own secret."""

import pytest

from tests.build import instance_body, node_body
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID, SECRET, running_api
from tests.server.api.guarding import KINDS, guard
from tests.server.api.histories import entries
from tests.server.api.working import register_services, run_job

AGENT = f"client:{NODE_ID}"
OWN = {"SecretID": SECRET}
AS_AGENT = {"X-Nomad-Token": SECRET}


@pytest.mark.parametrize("has_acls", [True, False])
async def test_the_history_credits_writes_with_a_nodes_secret_to_its_agent(has_acls):
    async with running_api(acl_enabled=has_acls) as api:
        await (guard(api) if has_acls else run_job(api))
        since = api.replica.applied_index()
        found = api.replica.state().allocations.values()
        id_ = next(one.id for one in found if one.node_id == NODE_ID)
        report = {"Alloc": [{"ID": id_, "ClientStatus": "running"}]}

        await api.put(f"{NODE_PATH}/allocations", OWN | report)
        await register_services(api, instance_body(id_))
        await api.put(f"{NODE_PATH}/shutdown", OWN | {"Deadline": 10**9})
        await api.put(f"{NODE_PATH}/shutdown", OWN | {"Deadline": 0})
        await api.ask("PUT", f"{NODE_PATH}/condition/fan", {"Healthy": False}, AS_AGENT)
        await api.ask("PUT", f"{NODE_PATH}/drain", {"DrainSpec": {}}, AS_AGENT)
        await api.put("/v1/nodes", {"Node": node_body(NODE_ID, Name="new", **OWN)})
        await api.put(f"{NODE_PATH}/heartbeat", OWN | {"Status": "down"})

        listed = await entries(api, secret=KINDS["management"])
        new = [one for one in listed if one["Index"] > since]
        assert len(new) == 8
        assert {one["Operation"] for one in new if one["Actor"] != AGENT} == set()


async def test_the_history_credits_no_agent_for_another_node_or_a_tokens_write(
    api, guarded
):
    await api.register()
    await api.register(OTHER_ID, SecretID=OTHER_ID)
    await api.ask("PUT", f"/v1/node/{OTHER_ID}/drain", {"DrainSpec": {}}, AS_AGENT)

    assert (await entries(api))[0]["Actor"] == "anonymous"
    listed = await entries(guarded.api, secret=KINDS["management"])
    registered = [one["Actor"] for one in listed if one["Operation"] == "node.register"]
    assert registered
    assert not any(one.startswith("client:") for one in registered)
