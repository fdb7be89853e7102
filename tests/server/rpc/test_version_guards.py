"""Tests the calls of Nomad's agents at a server whose state is too old to take writes."""

import asyncio

import pytest

from nodestate.errors import RpcError
from nodestate.model.versions import (
    OLDEST_LIVE_VERSION,
)
from tests.build import set_version


async def test_an_agent_is_told_to_try_again_while_the_state_is_old(served):
    api = served.api
    set_version(api.replica.state(), OLDEST_LIVE_VERSION - 1)

    joining = asyncio.create_task(served.join(NodeMaxAllocs=7))
    await api.until(lambda: joining.done() or api.services.polling_count)
    await api.clock.step(api.services.config.propose_timeout_s)

    with pytest.raises(RpcError, match="No cluster leader"):
        await joining
    assert not api.replica.state().nodes
