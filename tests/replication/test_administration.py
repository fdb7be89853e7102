"""What operators ask of the cluster, on any server; and what the leader does by itself."""

import asyncio
from contextlib import asynccontextmanager

import msgspec
import pytest

from cluster.simulation.sender import registration
from cluster.simulation.servers import SimulatedCluster
from cluster.simulation.storm import SETTINGS
from nodestate.errors import NoLeaderError, RequestError
from nodestate.model.command import RaiseVersion, UpdateSetting
from nodestate.model.node import NodeKey
from nodestate.model.outcome import Accepted
from nodestate.model.settings import LATEST_VERSION, AutopilotSettings
from nodestate.model.text import NANOSECONDS
from nodestate.ports import ServerAddress
from nodestate.raft.members import VOTERS_MAX
from nodestate.replication import administration
from nodestate.replication.leader_calls import ADMINISTRATION
from nodestate.testing.simulated import loop

KEY = NodeKey("n1")


@asynccontextmanager
async def running(server_count=3, *, founders=None):
    """Run a cluster that the first so many servers form; all of them, if it is not said."""
    cluster = SimulatedCluster(1, server_count, SETTINGS)
    names = list(cluster.configs)[:founders]
    for name in names:
        config = cluster.configs[name]
        cluster.configs[name] = msgspec.structs.replace(
            config, servers=config.servers[: len(names)]
        )
        await cluster.start(name)
    try:
        await until(lambda: all_know_the_leader(cluster))
        yield cluster
    finally:
        await cluster.stop()


async def until(condition, timeout_s=20.0):
    waited_s = 0.0
    while not condition():
        assert waited_s < timeout_s, "it never came true"
        await asyncio.sleep(0.01)
        waited_s += 0.01


def all_know_the_leader(cluster):
    leader = cluster.leader()
    return leader is not None and all(
        server.replica.status().leader_id == leader.server_id
        for server in cluster.servers.values()
    )


def all_vote(cluster):
    members = on_leader(cluster).membership().members
    return [one.is_voter for one in members] == [True] * len(cluster.configs)


def logged(cluster, server_id):
    """Return where a member is by the leader's log."""
    engine = cluster.leader().replica.engine
    return engine.configuration().member(server_id).peer_address


async def set_autopilot(cluster, **fields):
    """Change the settings, which can be once every server knows of them."""
    leader = cluster.leader()
    at_ns = leader.clock.now_ns()
    for command in (
        RaiseVersion(at_ns=at_ns, version=LATEST_VERSION),
        UpdateSetting(at_ns=at_ns, setting=AutopilotSettings(**fields)),
    ):
        outcome = await leader.proposer.propose(command, deadline_s=3.0)
        assert isinstance(outcome, Accepted), outcome


def on_leader(cluster):
    return cluster.leader().administration


def on_follower(cluster):
    leader = cluster.leader()
    return next(s.administration for s in cluster.servers.values() if s is not leader)


@pytest.fixture(params=[on_leader, on_follower])
def on(request):
    """Ask the leader itself, or one that has to ask it."""
    return request.param


def test_who_the_members_are():
    async def main():
        async with running() as cluster:
            leader = cluster.leader()
            membership = leader.administration.membership()

            assert membership.index == 1
            assert [member.server_id for member in membership.members] == [
                "server1",
                "server2",
                "server3",
            ]
            for member in membership.members:
                assert member.is_voter
                assert member.is_reached
                assert member.is_leader == (member.server_id == leader.server_id)
                assert (member.match_index is None) == member.is_leader
                assert member.peer_address

    loop.run(main())


def test_leadership_is_handed_over_from_anywhere(on):
    async def main():
        async with running() as cluster:
            before = cluster.leader().server_id
            started_s = asyncio.get_running_loop().time()

            after = await on(cluster).transfer_leadership(None, deadline_s=3.0)

            assert after != before
            await until(lambda: all_know_the_leader(cluster))
            # No election timeout has passed.
            elapsed_s = asyncio.get_running_loop().time() - started_s
            assert elapsed_s < SETTINGS["election_timeout_s_min"]
            assert cluster.leader().server_id == after

    loop.run(main())


def test_leadership_goes_to_whom_it_is_given(on):
    async def main():
        async with running() as cluster:
            for name in ("server2", "server3", "server2", "server2"):
                after = await on(cluster).transfer_leadership(name, deadline_s=3.0)
                assert after == name
                await until(lambda: all_know_the_leader(cluster))

    loop.run(main())


def test_what_cannot_be_done_is_said_and_changes_nothing(on):
    async def main():
        async with running() as cluster:
            admin = on(cluster)
            for wanted in (
                admin.transfer_leadership("server9", deadline_s=3.0),
                admin.remove_server("server9", deadline_s=3.0),
            ):
                with pytest.raises(RequestError, match="server9"):
                    await wanted
            assert on_leader(cluster).membership().index == 1

    loop.run(main())


def test_a_removed_server_is_a_member_no_more_and_knows_it(on):
    async def main():
        async with running() as cluster:
            leader = cluster.leader()
            gone = next(s for s in cluster.servers.values() if s is not leader)

            index = await leader.administration.remove_server(
                gone.server_id, deadline_s=3.0
            )

            assert index > 1
            await until(lambda: len(gone.administration.membership().members) == 2)
            await leader.proposer.propose(registration(KEY), deadline_s=3.0)
            await asyncio.sleep(3 * SETTINGS["election_timeout_s_max"])
            assert cluster.leader() is leader
            assert gone.replica.state().node(KEY) is None

    loop.run(main())


def test_the_leader_removes_itself(on):
    async def main():
        async with running() as cluster:
            before = cluster.leader()

            await on(cluster).remove_server(before.server_id, deadline_s=3.0)

            await until(lambda: cluster.leader() not in (None, before))
            members = cluster.leader().administration.membership().members
            assert before.server_id not in [member.server_id for member in members]
            await cluster.leader().proposer.propose(registration(KEY), deadline_s=3.0)

    loop.run(main())


def test_a_new_server_is_added_as_a_learner_and_is_given_a_vote():
    async def main():
        async with running(4, founders=3) as cluster:
            new = cluster.configs["server4"]
            server = await cluster.start("server4")
            await cluster.leader().proposer.propose(registration(KEY), deadline_s=3.0)
            await asyncio.sleep(2.0)
            # It waits, and disturbs nobody, until somebody adds it.
            assert server.replica.state().node(KEY) is None

            await on_leader(cluster).add_server(
                ServerAddress("server4", new.peer, new.http), deadline_s=3.0
            )

            await until(lambda: server.replica.state().node(KEY) is not None)
            await until(
                lambda: (
                    [
                        member.is_voter
                        for member in on_leader(cluster).membership().members
                    ]
                    == [True] * 4
                )
            )
            assert [one.server_id for one in server.replica.servers()] == [
                "server1",
                "server2",
                "server3",
                "server4",
            ]

    loop.run(main())


@pytest.mark.parametrize("gone_s", [0.2, 1.0, 5.0])
def test_a_server_that_was_removed_is_added_again(gone_s):
    async def main():
        async with running() as cluster:
            admin = on_leader(cluster)
            gone = next(
                s for s in cluster.servers.values() if s is not cluster.leader()
            )
            config = cluster.configs[gone.server_id]
            await admin.remove_server(gone.server_id, deadline_s=3.0)
            await asyncio.sleep(gone_s)

            await admin.add_server(
                ServerAddress(config.name, config.peer, config.http), deadline_s=3.0
            )

            await until(
                lambda: (
                    [one.is_voter for one in admin.membership().members] == [True] * 3
                )
            )

    loop.run(main())


def test_a_server_that_moved_is_in_the_log_where_it_is_now():
    """So it is known there, should all of them stop at once and its disk be lost."""

    async def main():
        async with running(4, founders=3) as cluster:
            old = cluster.configs["server4"]
            await cluster.start("server4")
            await on_leader(cluster).add_server(
                ServerAddress("server4", old.peer, old.http), deadline_s=3.0
            )
            await until(lambda: all_vote(cluster))
            await cluster.kill("server4", with_power_loss=False)
            moved = [
                msgspec.structs.replace(
                    one, peer="127.0.0.1:4711", http="127.0.0.1:4712"
                )
                if one.name == "server4"
                else one
                for one in old.servers
            ]
            for name, config in cluster.configs.items():
                cluster.configs[name] = msgspec.structs.replace(
                    config, servers=tuple(moved), formation_wait_s=3.0
                )
            cluster.configs["server4"] = msgspec.structs.replace(
                cluster.configs["server4"], peer="127.0.0.1:4711"
            )
            await cluster.start("server4")

            await until(lambda: logged(cluster, "server4") == "127.0.0.1:4711")

            for name in cluster.configs:
                cluster.kill_now(name, has_power_loss=True)
            cluster.wipe("server4")
            for name in cluster.configs:
                await cluster.start(name)
            await until(lambda: cluster.leader() is not None and all_vote(cluster))

    loop.run(main())


@pytest.mark.parametrize("name", ["server4", "server2", "server1"])
def test_no_member_is_where_a_server_of_another_cluster_is(on, name):
    async def main():
        async with running(4, founders=3) as cluster:
            config = cluster.configs["server4"]
            cluster.configs["server4"] = msgspec.structs.replace(
                config, servers=config.servers[3:]
            )
            other = await cluster.start("server4")
            await until(lambda: other.replica.status().leader_id == "server4")

            with pytest.raises(RequestError, match=f"{name}.* of another cluster"):
                await on(cluster).add_server(
                    ServerAddress(name, config.peer, config.http), deadline_s=3.0
                )

            assert on_leader(cluster).membership().index == 1

    loop.run(main())


@pytest.mark.parametrize(
    ("server_id", "address", "reason"),
    [
        ("server9", "127.0.0.1:4002", "address of 'server2'"),
        # Passed on by a server of an older release.
        ("server9", "10.0.0..4:4002", "is none"),
        ("server1", "127.0.0.1:4002", "address of 'server2'"),
        ("server3", "127.0.0.1:4002", "address of 'server2'"),
        ("server9", "192.0.2.1:4002", "takes a cluster key"),
        ("server1", "192.0.2.1:4002", "takes a cluster key"),
    ],
)
def test_no_server_is_put_where_it_cannot_be(on, server_id, address, reason):
    async def main():
        async with running() as cluster:
            server = ServerAddress(server_id, address, "127.0.0.1:99")
            with pytest.raises(RequestError, match=reason):
                await on(cluster).add_server(server, deadline_s=3.0)

    loop.run(main())


def test_a_server_that_is_not_there_yet_can_be_added():
    async def main():
        async with running() as cluster:
            later = ServerAddress("server9", "127.0.0.1:9", "127.0.0.1:10")
            assert await on_leader(cluster).add_server(later, deadline_s=3.0) > 1

    loop.run(main())


def test_a_leader_that_is_about_to_stop_hands_over_and_a_follower_does_not():
    async def main():
        async with running() as cluster:
            leader = cluster.leader()
            await on_follower(cluster).retire()
            assert cluster.leader() is leader
            started_s = asyncio.get_running_loop().time()

            await leader.administration.retire()
            await until(lambda: cluster.leader() not in (None, leader))

            elapsed_s = asyncio.get_running_loop().time() - started_s
            assert elapsed_s < SETTINGS["election_timeout_s_min"]

    loop.run(main())


def test_a_server_alone_has_nobody_to_hand_over_to():
    async def main():
        async with running(1) as cluster:
            leader = cluster.leader()
            await leader.administration.retire()
            assert cluster.leader() is leader

    loop.run(main())


def test_an_errand_that_cannot_be_read_is_not_done():
    async def main():
        async with running() as cluster:
            replica = cluster.leader().replica
            with pytest.raises(NoLeaderError, match="cannot be read"):
                await replica.questions.ask_leader(
                    b"\xc1", deadline_s=1.0, kind=ADMINISTRATION
                )

    loop.run(main())


def test_without_a_leader_nothing_is_done():
    async def main():
        async with running() as cluster:
            for name in ("server1", "server2"):
                await cluster.kill(name, with_power_loss=False)
            (last,) = cluster.servers.values()
            await until(lambda: last.replica.status().leader_id is None)

            with pytest.raises(NoLeaderError):
                await last.administration.transfer_leadership(None, deadline_s=0.5)

    loop.run(main())


def test_how_the_members_do_is_the_leaders_to_say(on):
    async def main():
        async with running() as cluster:
            leader = cluster.leader()
            await until(lambda: all_have_all(cluster))
            ends = leader.administration.log_ends()
            # Long enough for the leader to have looked by itself.
            await asyncio.sleep(1.0)

            members = await on(cluster).health(deadline_s=3.0)

            assert [one.server_id for one in members] == [
                "server1",
                "server2",
                "server3",
            ]
            now_ns = leader.clock.now_ns()
            for one in members:
                assert one.is_healthy
                assert one.is_voter
                assert one.is_leader == (one.server_id == leader.server_id)
                assert one.contact_s < SETTINGS["election_timeout_s_min"]
                assert (one.last_index, one.last_term) == (
                    ends.last_index,
                    ends.last_term,
                )
                assert 0 < one.since_ns < now_ns - 400_000_000

    loop.run(main())


def test_a_member_that_is_gone_is_not_well():
    async def main():
        async with running() as cluster:
            leader = cluster.leader()
            gone = next(s for s in cluster.servers.values() if s is not leader)
            await cluster.kill(gone.server_id, with_power_loss=False)
            await asyncio.sleep(2 * SETTINGS["election_timeout_s_min"])

            members = await leader.administration.health(deadline_s=3.0)

            unhealthy = [one.server_id for one in members if not one.is_healthy]
            assert unhealthy == [gone.server_id]
            for asked in cluster.servers.values():
                listed = asked.administration.membership().members
                unreached = [one.server_id for one in listed if not one.is_reached]
                assert unreached == [gone.server_id]

    loop.run(main())


def all_have_all(cluster):
    ends = {
        server.administration.log_ends().last_index
        for server in cluster.servers.values()
    }
    applied = {server.replica.applied_index() for server in cluster.servers.values()}
    return len(ends) == 1 and applied == ends


@pytest.mark.parametrize("is_set", [True, False])
def test_a_dead_member_is_removed_where_that_is_set(is_set, monkeypatch):
    monkeypatch.setattr(administration, "DEAD_AFTER_S", 3.0)

    async def main():
        async with running(4) as cluster:
            await set_autopilot(cluster, cleanup_dead_servers=is_set)
            dead = next(
                s for s in cluster.servers.values() if s is not cluster.leader()
            )
            await cluster.kill(dead.server_id, with_power_loss=False)

            await asyncio.sleep(6.0)

            members = on_leader(cluster).membership().members
            is_there = dead.server_id in {one.server_id for one in members}
            assert is_there is not is_set

    loop.run(main())


def test_a_spare_takes_the_place_of_a_dead_voter(monkeypatch):
    """With as many votes as there can be it has none until that one is removed."""
    monkeypatch.setattr(administration, "DEAD_AFTER_S", 3.0)

    async def main():
        async with running(VOTERS_MAX + 1, founders=VOTERS_MAX) as cluster:
            await set_autopilot(cluster, cleanup_dead_servers=True)
            name, spare = list(cluster.configs.items())[-1]
            await cluster.start(name)
            await on_leader(cluster).add_server(
                ServerAddress(name, spare.peer, spare.http), deadline_s=3.0
            )
            dead = next(
                s for s in cluster.servers.values() if s is not cluster.leader()
            )
            await cluster.kill(dead.server_id, with_power_loss=False)

            def voters():
                members = on_leader(cluster).membership().members
                return {one.server_id for one in members if one.is_voter}

            await until(lambda: voters() == set(cluster.configs) - {dead.server_id})

    loop.run(main())


def test_a_learner_votes_once_it_has_been_well_for_as_long_as_is_set():
    async def main():
        async with running(4, founders=3) as cluster:
            await set_autopilot(cluster, server_stabilization_time=5 * NANOSECONDS)
            new = cluster.configs["server4"]
            await cluster.start("server4")
            await on_leader(cluster).add_server(
                ServerAddress("server4", new.peer, new.http), deadline_s=3.0
            )

            def votes():
                members = on_leader(cluster).membership().members
                return members[-1].is_voter

            await asyncio.sleep(4.0)
            assert not votes()
            # A correction of the machine's time is no reason to wait for longer.
            cluster.leader().clock.offset_ns -= 3600 * NANOSECONDS
            await until(votes)

    loop.run(main())


def test_how_long_a_member_may_be_silent_is_set_for_all():
    async def main():
        async with running() as cluster:
            await set_autopilot(cluster, last_contact_threshold=60 * NANOSECONDS)
            silent = next(
                s for s in cluster.servers.values() if s is not cluster.leader()
            )
            await cluster.kill(silent.server_id, with_power_loss=False)
            await asyncio.sleep(2 * SETTINGS["election_timeout_s_min"])

            members = await on_leader(cluster).health(deadline_s=3.0)

            assert all(one.is_healthy for one in members)

    loop.run(main())
