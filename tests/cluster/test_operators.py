"""Tests operators' requests on real servers: membership changes, leadership
transfers and snapshots.
"""

import pytest

from nodestate.cli.cluster.snapshot_files import read_snapshot_file
from nodestate.client import ONCE, Client
from nodestate.local.processes import take_free_ports
from tests.real_server import RealServer
from tests.waiting import soon

pytestmark = pytest.mark.slow


async def voters(files):
    """Return who is a member, as one server is sure of it, and has a vote."""
    async with Client(files.url, retries=ONCE) as client:
        listed = await client.operator.raft_configuration()
    return {server.id: server.voter for server in listed.servers}


async def test_members_come_and_go_whichever_server_is_asked(make_cluster):
    async with make_cluster() as cluster:
        leader, gone, other = await cluster.roles()
        await cluster.register(leader, 10)
        async with Client(other.url, retries=ONCE) as client:
            await client.operator.remove_peer(server_id=gone.name)
            peers = await client.status.peers()
            shown = (await client.status.members()).members or ()

        assert await voters(leader) == {leader.name: True, other.name: True}
        assert {*peers} == {leader.peer, other.peer}
        assert {member.name for member in shown} == {
            f"{one.name}.global" for one in (leader, other)
        }

        async def says_so():
            async with Client(gone.url, retries=ONCE) as client:
                return "not a member" in (await client.status.health()).message

        await soon(says_so)
        async with Client(other.url, retries=ONCE) as client:
            await client.operator.add_peer(gone.name, address=gone.peer, http=gone.http)

        async def votes_again():
            return (await voters(other)).get(gone.name, False)

        await soon(votes_again)
        await cluster.settle()
        assert len((await cluster.get(gone, "/v1/nodes?stale")).json) == 10


async def test_a_server_joins_a_cluster_that_does_not_have_it_in_its_settings(
    make_cluster, tmp_path
):
    async with make_cluster(count=1) as cluster:
        (first,) = cluster.servers
        await cluster.register(first, 10)
        http, peer = (f"127.0.0.1:{port}" for port in take_free_ports(2))
        settings = {"name": "late", "peer": peer, "http": http, "join": True}
        with RealServer(tmp_path / "late", **settings) as late:
            async with Client(first.url, retries=ONCE) as client:
                await client.operator.add_peer("late", address=peer, http=http)

            async def votes():
                return (await voters(first)).get("late", False)

            await soon(votes)
            assert len(late.get("/v1/nodes?consistent").json) == 10
            await soon(lambda: "operator raft add-peer -peer-id late" in late.log())


async def test_leadership_is_transferred_to_the_named_server(make_cluster):
    async with make_cluster() as cluster:
        leader, asked, wanted = await cluster.roles()
        async with Client(asked.url, retries=ONCE) as client:
            done = await client.operator.transfer_leadership(server_id=wanted.name)

        assert (done.from_.id, done.to.id) == (leader.name, wanted.name)
        assert (await cluster.wait_for_leader()).name == wanted.name


async def test_a_snapshot_has_every_write_acknowledged_before_it(
    make_cluster, tmp_path
):
    """Asked of a server that leads nothing, right after a write to the leader."""
    async with make_cluster() as cluster:
        leader, follower, _ = await cluster.roles()
        for number in range(5):
            await cluster.register(leader, 10 * (number + 1))
            path = tmp_path / f"{number}.snap"
            with path.open("wb") as file:
                async with Client(follower.url, retries=ONCE) as client:
                    sent = await client.operator.save_snapshot(file.write)

            found = read_snapshot_file(path)
            assert found.meta.index == sent.index
            assert len(found.state.nodes) == 10 * (number + 1)


async def test_a_snapshot_is_restored_on_every_server(make_cluster, tmp_path):
    """Into another cluster, whose log is shorter and whose nodes are others."""
    path = tmp_path / "backup.snap"
    async with make_cluster(count=1) as cluster:
        (alone,) = cluster.servers
        await cluster.register(alone, 200)
        for _ in range(50):
            await cluster.heartbeat(alone, 1)
        saved = (await cluster.get(alone, "/v1/nodes")).json
        with path.open("wb") as file:
            async with Client(alone.url, retries=ONCE) as client:
                await client.operator.save_snapshot(file.write)
    async with make_cluster() as cluster:
        leader, follower, _ = await cluster.roles()
        await cluster.register(leader, 300)
        async with Client(follower.url, retries=ONCE) as client:
            index = await client.operator.restore_snapshot(path)

        await cluster.settle()
        for files in cluster.servers:
            answer = await cluster.get(files, "/v1/nodes?stale")
            assert [node["ID"] for node in answer.json] == [
                node["ID"] for node in saved
            ]
            assert answer.index == index
        assert (await cluster.heartbeat(leader, 199)).status == 200
        cluster.destroy()
        cluster.start_all()
        await cluster.wait_for_leader()
        answer = await cluster.get(follower, "/v1/nodes?consistent")
        assert len(answer.json) == len(saved)
