"""The leader's services neither collect external nodes nor spend time on them."""

import asyncio

from nodestate.fsm.state import State
from nodestate.model.command import CollectGarbage, SeenNode, SuspectNodes
from nodestate.model.node import NodeStatus
from nodestate.model.outcome import CollectNow
from tests.build import job, key, node
from tests.planning.clusters import roomy
from tests.server.leader.worlds import Clients, ask, started


class NeverScanned(dict):
    """A table of which only single records may be read."""

    scan_count = 0

    def _scan(self):
        self.scan_count += 1
        raise AssertionError("all nodes were read")

    __iter__ = copy = items = values = _scan


async def test_an_election_a_plan_and_a_collection_scan_no_external_node(world):
    state = world.replica.state()
    state.put_at(State.nodes, key(9), node(9, external=True, status=NodeStatus.DOWN))
    Clients(world).add(roomy(1)).register(job())
    state.nodes = NeverScanned(state.nodes)
    state.node_keys = NeverScanned()

    services, task = await started(world)
    await world.clock.step(2)
    await ask(services, CollectNow("admin"))
    task.cancel()
    await asyncio.wait([task])

    assert len(state.allocations) == 2
    assert key(9) in state.nodes
    assert state.nodes.scan_count == state.node_keys.scan_count == 0


def test_the_state_machine_neither_collects_nor_suspects_an_external_node(world):
    state = world.replica.state()
    down = node(1, name="down", external=True, status=NodeStatus.DOWN)
    ready = node(2, name="ready", external=True)
    state.put_at(State.nodes, key(1), down)
    state.put_at(State.nodes, key(2), ready)

    seen = SeenNode(key(1), down.modify_index)
    world.replica.apply(CollectGarbage(at_ns=1, nodes=(seen,)))
    world.replica.apply(SuspectNodes(at_ns=1, keys=(key(2),), seed=bytes(16)))

    assert state.nodes == {key(1): down, key(2): ready}
