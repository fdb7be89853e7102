"""Tests the calls of Nomad's agents that depend on a state version, just before that
version and at it.
"""

import asyncio
from contextlib import nullcontext

import pytest

from nodestate.errors import RpcError
from nodestate.model.command import AdmitAgents
from nodestate.model.versions import ADMISSIONS_VERSION, DEPLOYMENTS_VERSION
from tests.build import set_version
from tests.fsm.versions import around


@around(DEPLOYMENTS_VERSION)
async def test_an_agent_registers_once_its_networks_can_be_stored(
    served, version, is_new
):
    state = served.api.replica.state()
    set_version(state, version)

    with (
        nullcontext() if is_new else pytest.raises(RpcError, match="No cluster leader")
    ):
        await served.join()

    assert bool(state.nodes) is is_new


@around(ADMISSIONS_VERSION)
async def test_an_agent_is_admitted_when_it_fetches_an_allocation(
    served, version, is_new
):
    set_version(served.api.replica.state(), version)
    agent = await served.join(Attributes={"nomad.revision": "abc"})
    id_ = await served.place()

    await agent.call("Alloc.GetAllocs", AllocIDs=[id_])

    assert (AdmitAgents in map(type, served.api.proposer.commands)) is is_new


@pytest.mark.parametrize(
    ("version", "is_caught_up", "cause"),
    [(0, True, "this new cluster"), (6, False, "this server has not caught up")],
)
async def test_a_registration_fails_while_the_clusters_version_is_unknown(
    served, version, is_caught_up, cause
):
    api = served.api
    set_version(api.replica.state(), version)
    api.replica.caught_up = is_caught_up

    joining = asyncio.create_task(served.join(NodeMaxAllocs=7))
    await api.until(lambda: joining.done() or api.services.polling_count)
    await api.clock.step(api.services.config.propose_timeout_s)

    with pytest.raises(RpcError, match=f"No cluster leader: {cause}"):
        await joining
    assert not api.replica.state().nodes
