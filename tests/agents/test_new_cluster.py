"""Tests in virtual time what the real agent does when its servers return as a
new, empty cluster.
"""

import asyncio

import pytest
from structlog.testing import capture_logs

from nodestate.agents.host.service import HostAgent
from nodestate.agents.links import HttpLink
from nodestate.client.connections import IS_FOR_ANY_CLUSTER
from nodestate.errors import OtherClusterError
from nodestate.wire.nodes import ClusterListed
from tests.agents.assigned import ALLOCATION_ID
from tests.agents.cluster import FakeClient, FakeCluster, unreachable
from tests.agents.virtual import OTHER_ID, task, virtual
from tests.fakes import SequentialIds

ADDRESSES = tuple(f"http://server{number}:4646" for number in (1, 2, 3))


class Address(FakeClient):
    """A client of whichever cluster `clusters` has at its address."""

    def __init__(self, clusters, address, joined_id=""):
        super().__init__(clusters[address], address)
        self.clusters = clusters
        self.joined_id = joined_id

    def _ask(self):
        self.cluster = self.clusters[self.addresses[0]]
        if self.cluster is None:
            raise unreachable()
        is_other = self.joined_id not in ("", self.cluster.listed.id)
        if is_other and not IS_FOR_ANY_CLUSTER.get():
            raise OtherClusterError("another cluster")

    async def register(self, node, join_secret=""):
        await super().register(node, join_secret)
        return await self.heartbeat(node["ID"], node["SecretID"], node["Status"])


class Site:
    """A node, and the cluster that answers at each address."""

    def __init__(self, node, server_count=1, given_count=1):
        self.node = node
        self.addresses = ADDRESSES[:server_count]
        self.given = ADDRESSES[:given_count]
        self.clusters = {}
        self.old = self.start_cluster("old", self.addresses)
        self.start_agent()

    def start_cluster(self, id_, addresses):
        self.node.cluster.change()  # ends the blocking query
        cluster = self.node.cluster = FakeCluster(self.node.cluster.clock)
        cluster.listed = ClusterListed(id=id_, addresses=addresses)
        cluster.heartbeat_fields["cluster"] = cluster.listed
        self.clusters |= dict.fromkeys(addresses, cluster)
        return cluster

    def start_agent(self, **options):
        async def connect(address, cluster_id=""):
            return HttpLink(Address(self.clusters, address, cluster_id))

        machine = self.node.machine
        self.agent = HostAgent(
            [HttpLink(Address(self.clusters, one)) for one in self.given],
            machine.for_agent(keeps_tasks=True),
            clock=machine.clock,
            ids=SequentialIds(),
            connect=connect,
            **options,
        )
        self.node.running = machine.process.spawn(self.agent.run(asyncio.Event()))


@pytest.mark.sweep
@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize(("server_count", "given_count"), [(1, 1), (3, 1), (3, 3)])
@virtual
async def test_an_agent_without_allocations_joins_a_new_cluster_and_gets_work(
    node, is_restarted, server_count, given_count
):
    site = Site(node, server_count, given_count)
    site.old.index = 1000
    await node.at(20)
    new = site.start_cluster("new", site.addresses)
    if is_restarted:
        site.start_agent()
    await node.at(35)
    assert new.statuses == {node.id: "ready"}

    node.add("service", task())
    await node.at(37)
    assert node.status() == "running"
    assert {x._client.joined_id for x in site.agent.links} == {"new"}


@pytest.mark.sweep
@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("work", ["running", "pending", "stray", "silent driver"])
@virtual
async def test_an_agent_that_may_have_tasks_does_not_join_a_new_cluster(
    node, work, is_restarted
):
    site = Site(node)
    if work != "silent driver":
        node.add("service", task("start_s=999" if work == "pending" else ""))
    await node.at(20)
    new = site.start_cluster("new", site.addresses)
    if work == "stray":
        node.machine.store.remove(f"records/{ALLOCATION_ID}")
    node.machine.driver.hang.set(is_on=work == "silent driver")
    if is_restarted or work in ("stray", "silent driver"):
        site.start_agent()
    await node.at(200)

    assert new.statuses == {}
    assert not node.times("stop")


@pytest.mark.parametrize("join_secret", ["", "that the agent lacks"])
@virtual
async def test_an_agent_logs_once_that_it_asks_to_join_a_new_cluster(node, join_secret):
    site = Site(node)
    await node.at(20)
    site.start_cluster("new", site.addresses).join_secret = join_secret
    with capture_logs() as logs:
        await node.at(200)

    assert len([one for one in logs if "asks to join" in one["event"]]) == 1


@virtual
async def test_an_agent_joins_a_new_cluster_once_its_hung_driver_lists_no_tasks(node):
    site = Site(node)
    await node.at(20)
    new = site.start_cluster("new", site.addresses)
    node.machine.driver.hang.set(is_on=True)
    site.start_agent()
    await node.at(60)
    node.machine.driver.hang.set(is_on=False)
    await node.at(90)

    assert new.statuses == {node.id: "ready"}


@virtual
async def test_an_agent_joins_once_its_tasks_have_ended_and_keeps_their_directories(
    node,
):
    site = Site(node)
    node.add("batch", task("run_s=60"))
    node.add("batch", task("run_s=1", "early"), id_=OTHER_ID)
    await node.at(20)
    new = site.start_cluster("new", site.addresses)
    await node.at(59)
    assert new.statuses == {}
    await node.at(100)
    assert new.statuses == {node.id: "ready"}
    site.start_agent()
    await node.at(200)
    assert set(node.machine.folders.ids()) == {ALLOCATION_ID, OTHER_ID}

    new.allocations = site.old.allocations  # a restore, which lacks the batch job's end
    new.change()
    await node.at(210)
    assert node.status() == "complete"
    assert len(node.times("start")) == 1


@pytest.mark.sweep
@pytest.mark.parametrize("others", ["healthy", "silent", "unknown"])
@pytest.mark.parametrize("given_count", [1, 3])
@virtual
async def test_an_idle_node_does_not_join_when_only_one_server_is_of_a_new_cluster(
    node, given_count, others
):
    site = Site(node, 3, given_count)
    site.start_agent(learns_servers=others != "unknown")
    await node.at(20)
    for stranger in site.given:
        site.clusters |= dict.fromkeys(
            ADDRESSES, None if others == "silent" else site.old
        )
        new = site.start_cluster("new", (stranger,))
        await asyncio.sleep(100)
        assert new.statuses == {}


@virtual
async def test_a_node_refused_by_a_new_cluster_can_return_to_its_old_cluster(node):
    site = Site(node)
    await node.at(20)
    new = site.start_cluster("new", site.addresses)
    new.join_secret = "of the new cluster"
    await node.at(200)
    assert new.statuses == {}
    assert "another cluster" in site.agent.status()

    site.clusters[ADDRESSES[0]] = site.old
    site.old.statuses.clear()
    await node.at(230)
    assert site.old.statuses == {node.id: "ready"}
