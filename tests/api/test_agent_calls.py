"""What agents ask for, asked by another protocol than HTTP."""

import pytest

from nodestate.api.request import decode_body
from nodestate.calls import agents as agent_calls
from nodestate.calls.caller import Caller
from nodestate.calls.options import ReadOptions
from nodestate.calls.problems import ProblemError
from nodestate.model.encoding import encode_json
from nodestate.wire.nodes import HeartbeatSent, NodeSent
from nodestate.wire.work import AllocationSent, ReportSent
from tests.api.conftest import NODE_ID, SECRET, TTL_NS
from tests.api.working import DRIVERS, ROOM, schedule, submit
from tests.build import node_body


class Agent(Caller):
    """An agent on a connection that is there as long as the test."""

    def __init__(self, api, secret=SECRET):
        middleware = api.server.request_handler.__self__
        super().__init__(middleware._services, NODE_ID, {}, api.clock.monotonic_s())
        self.secret = secret

    def token(self):
        return self.secret

    def is_reading(self):
        return False

    def has_certificate(self):
        return True

    def address(self):
        return "127.0.0.1"

    def is_gone(self):
        return False

    def call_when_gone(self, callback):
        pass


async def test_a_node_is_registered_kept_alive_and_told_of_its_work(api):
    sent = decode_body(
        encode_json(node_body(NODE_ID, NodeResources=ROOM, Drivers=DRIVERS)), NodeSent
    )

    registered = await agent_calls.register(Agent(api), sent)
    beat = await agent_calls.heartbeat(Agent(api), HeartbeatSent(status="ready"))
    await submit(api)
    schedule(api)
    state, index, (allocation,) = await agent_calls.allocations_of(
        Agent(api), ReadOptions()
    )
    running = AllocationSent(id=allocation.id, client_status="running")
    reported = await agent_calls.report(Agent(api), ReportSent(alloc=[running]))

    assert (registered.heartbeat_ttl, beat.heartbeat_ttl) == (TTL_NS, TTL_NS)
    assert registered.index < index < reported.index
    assert state.allocations[allocation.id].client_status == "running"


async def test_a_stranger_is_refused(api):
    await api.register()
    stranger = Agent(api, "11111111-0000-4000-8000-000000000001")

    with pytest.raises(ProblemError) as caught:
        await agent_calls.heartbeat(stranger, HeartbeatSent())

    assert caught.value.problem.status == 403
