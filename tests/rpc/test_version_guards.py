"""Calls of Nomad's agents that depend on a state version, just before it and at it."""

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
