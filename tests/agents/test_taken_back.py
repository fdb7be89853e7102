"""Tests how an agent goes on with an allocation that was lost during a silence and is wanted again.

The servers list such an allocation as `unknown` even before the node's first heartbeat, but ignore
reports until that heartbeat.
"""

import asyncio

import pytest

from nodestate.agents.fates import Behaviour, Span
from nodestate.agents.fleet import AgentFleet
from nodestate.agents.identities import FleetSpec
from nodestate.wire.work import AllocationsReported
from tests.agents.assigned import ALLOCATION_ID, SECOND
from tests.agents.cluster import FakeClient, unreachable
from tests.agents.virtual import task, virtual
from tests.fakes import SequentialIds

SERVICES = [{"Name": "web", "Provider": "nomad"}]


class Server(FakeClient):
    """Treats the work of one node as servers do that keep it for the node's return."""

    def __init__(self, cluster):
        super().__init__(cluster)
        self.is_lost = False
        self.ignored_count = 0
        self.takes_heartbeats = asyncio.Event()
        self.takes_heartbeats.set()

    def lose(self, node_id):
        self.is_lost = True
        self.cluster.statuses[node_id] = "down"
        self.cluster.instances.clear()
        self.cluster.update(
            node_id, ALLOCATION_ID, client_status="unknown", alloc_modify_index=100
        )

    async def heartbeat(self, node_id, *more, **named):
        await self.takes_heartbeats.wait()
        written = await super().heartbeat(node_id, *more, **named)
        self._take_back(node_id)
        return written

    async def register(self, node, join_secret=""):
        written = await super().register(node, join_secret)
        self._take_back(node["ID"])
        return written

    def _take_back(self, node_id):
        if self.is_lost and self.cluster.statuses[node_id] != "down":
            self.is_lost = False
            self.cluster.update(node_id, ALLOCATION_ID, alloc_modify_index=200)

    async def report(self, *sent):
        if not self.is_lost:
            return await super().report(*sent)
        self._ask()
        self.ignored_count += 1
        return AllocationsReported(index=self.cluster.index)

    async def update_services(self, *sent, **named):
        await super().update_services(*sent, **named)
        if self.is_lost:
            self.cluster.instances.clear()

    async def silence(self, node_id, *, reads_first, meanwhile=lambda: None):
        """Cut the node off until its work is lost, and let it return."""
        await asyncio.sleep(5)
        assert self.cluster.instances
        self.error = unreachable()
        self.cluster.change()
        await asyncio.sleep(30)
        self.lose(node_id)
        meanwhile()
        self.error = None
        if reads_first:
            self.takes_heartbeats.clear()
            await asyncio.sleep(40)
            assert self.ignored_count
            self.takes_heartbeats.set()
        await asyncio.sleep(40)
        assert self.cluster.statuses[node_id] == "ready"


def with_server(node):
    node.client = Server(node.cluster)
    node.start()
    return node.client


@pytest.mark.parametrize("reads_first", [False, True])
@virtual
async def test_a_task_taken_back_after_a_silence_runs_on_and_is_reported_and_registered(
    node, reads_first
):
    server = with_server(node)
    node.add("service", task(), Services=SERVICES)

    await server.silence(node.id, reads_first=reads_first)

    assert (node.times("start"), node.times("stop")) == ([0], [])
    assert (node.status(), node.listed()) == ("running", ["web"])


@pytest.mark.parametrize("reads_first", [False, True])
@virtual
async def test_batch_work_that_ended_during_its_nodes_silence_is_reported_complete(
    node, reads_first
):
    server = with_server(node)
    node.add("batch", task("run_s=20"), Services=SERVICES)

    await server.silence(node.id, reads_first=reads_first)

    assert (node.times("start"), node.status(), node.listed()) == ([0], "complete", [])


@pytest.mark.parametrize(("is_rebooted", "start_count"), [(False, 1), (True, 2)])
@virtual
async def test_a_restarted_agent_continues_an_allocation_that_is_taken_back(
    node, is_rebooted, start_count
):
    def start_again():
        if is_rebooted:
            node.machine.reboot(has_power_loss=True)
        node.start()

    server = with_server(node)
    node.add("service", task(), Services=SERVICES)

    await server.silence(node.id, reads_first=False, meanwhile=start_again)

    assert (len(node.times("start")), node.times("stop")) == (start_count, [])
    assert (node.status(), node.listed()) == ("running", ["web"])


@pytest.mark.parametrize("reads_first", [False, True])
@virtual
async def test_a_simulated_allocation_taken_back_is_reported_and_registered_again(
    node, reads_first
):
    server = Server(node.cluster)
    behaviour = Behaviour(start=Span(SECOND, SECOND))
    spec = FleetSpec(node_count=1)
    clock = node.machine.clock
    async with AgentFleet(
        [server], spec, behaviour, clock=clock, ids=SequentialIds()
    ) as fleet:
        node_id = fleet.agents[0].node_id
        node.cluster.add(
            node_id, ALLOCATION_ID, "service", group={"Services": SERVICES}
        )

        await server.silence(node_id, reads_first=reads_first)

    report = node.cluster.last_report(ALLOCATION_ID)
    (state,) = report.task_states.values()
    assert [one.type for one in state.events].count("Started") == 1
    assert (node.cluster.status_of(node_id, ALLOCATION_ID), node.listed()) == (
        "running",
        ["web"],
    )
