"""Tests operators' requests about the cluster's members on any server, and what the
leader does unasked.
"""

import asyncio
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cluster.simulation.storm import SETTINGS
from nodestate.errors import NoLeaderError, OutcomeUnknownError, RequestError
from nodestate.interfaces import Member, ServerAddress
from nodestate.model.command import UpdateSetting
from nodestate.model.outcome import Accepted
from nodestate.model.settings import AutopilotSettings
from nodestate.model.text import NANOSECONDS
from nodestate.raft.members import VOTERS_MAX
from nodestate.replication import administration
from nodestate.replication.administration import (
    DEAD_AFTER_S,
    HealthBook,
    Measure,
    find_dead,
    is_member_healthy,
)
from nodestate.replication.leader_calls import ADMINISTRATION
from tests.replication.clusters import (
    KEY,
    all_know_the_leader,
    isolate,
    on_leader,
    register,
    until,
    with_cluster,
)


def all_vote(cluster):
    members = on_leader(cluster).membership().members
    return [one.is_voter for one in members] == [True] * len(cluster.configs)


async def add(cluster, config):
    address = ServerAddress(config.name, config.peer, config.http)
    await on_leader(cluster).add_server(address, deadline_s=3.0)


def logged(cluster, server_id):
    """Return where a member is by the leader's log."""
    engine = cluster.leader().replica.engine
    return engine.configuration().member(server_id).peer_address


async def set_autopilot(cluster, **fields):
    leader = cluster.leader()
    at_ns = leader.clock.now_ns()
    command = UpdateSetting(at_ns=at_ns, setting=AutopilotSettings(**fields))
    outcome = await leader.proposer.propose(command, deadline_s=3.0)
    assert isinstance(outcome, Accepted), outcome


def on_follower(cluster):
    leader = cluster.leader()
    return next(s.administration for s in cluster.servers.values() if s is not leader)


@pytest.fixture(params=[on_leader, on_follower])
def on(request):
    """Ask the leader itself, or one that has to ask it."""
    return request.param


@with_cluster()
async def test_membership_lists_every_server_with_its_role_and_address(cluster, leader):
    membership = leader.administration.membership()

    assert membership.index == 1
    assert [member.server_id for member in membership.members] == [*cluster.configs]
    for member in membership.members:
        assert member.is_voter
        assert member.is_reached
        assert member.is_leader == (member.server_id == leader.server_id)
        assert (member.match_index is None) == member.is_leader
        assert member.peer_address


@pytest.mark.slow
@with_cluster()
async def test_a_leadership_transfer_can_be_requested_on_any_server(on, cluster):
    before = cluster.leader().server_id
    started_s = asyncio.get_running_loop().time()

    after = await on(cluster).transfer_leadership(None, deadline_s=3.0)

    assert after != before
    await until(lambda: all_know_the_leader(cluster))
    # No election timeout has passed.
    elapsed_s = asyncio.get_running_loop().time() - started_s
    assert elapsed_s < SETTINGS["election_timeout_s_min"]
    assert cluster.leader().server_id == after


@pytest.mark.slow
@with_cluster()
async def test_leadership_is_transferred_to_the_named_server(on, cluster):
    for name in ("server2", "server3", "server2", "server2"):
        after = await on(cluster).transfer_leadership(name, deadline_s=3.0)
        assert after == name
        await until(lambda: all_know_the_leader(cluster))


@with_cluster()
async def test_a_transfer_or_removal_that_names_an_unknown_server_is_refused(
    on, cluster
):
    admin = on(cluster)
    for wanted in (
        admin.transfer_leadership("server9", deadline_s=3.0),
        admin.remove_server("server9", deadline_s=3.0),
    ):
        with pytest.raises(RequestError, match="server9"):
            await wanted
    assert on_leader(cluster).membership().index == 1


@with_cluster()
async def test_a_removed_server_learns_of_its_removal_and_gets_no_more_entries(
    cluster, leader, follower
):

    index = await leader.administration.remove_server(
        follower.server_id, deadline_s=3.0
    )

    assert index > 1
    await until(lambda: len(follower.administration.membership().members) == 2)
    await register(leader)
    await asyncio.sleep(3 * SETTINGS["election_timeout_s_max"])
    assert cluster.leader() is leader
    assert follower.replica.state().node(KEY) is None


@with_cluster()
async def test_the_leader_removes_itself(on, cluster):
    before = cluster.leader()

    await on(cluster).remove_server(before.server_id, deadline_s=3.0)

    await until(lambda: cluster.leader() not in (None, before))
    members = cluster.leader().administration.membership().members
    assert before.server_id not in [member.server_id for member in members]
    await register(cluster.leader())


@pytest.mark.slow
@with_cluster(4, founders=3)
async def test_a_new_server_is_added_as_a_learner_and_is_given_a_vote(cluster):
    new = cluster.configs["server4"]
    server = await cluster.start("server4")
    await register(cluster.leader())
    await asyncio.sleep(2.0)
    # It waits, and disturbs nobody, until somebody adds it.
    assert server.replica.state().node(KEY) is None

    await add(cluster, new)

    await until(lambda: server.replica.state().node(KEY) is not None)
    await until(lambda: all_vote(cluster))
    assert [one.server_id for one in server.replica.servers()] == [*cluster.configs]


@pytest.mark.sweep
@pytest.mark.parametrize("gone_s", [0.2, 1.0, 5.0])
@with_cluster()
async def test_a_server_that_was_removed_is_added_again(gone_s, cluster, follower):
    admin = on_leader(cluster)
    config = cluster.configs[follower.server_id]
    await admin.remove_server(follower.server_id, deadline_s=3.0)
    await asyncio.sleep(gone_s)

    await admin.add_server(
        ServerAddress(config.name, config.peer, config.http), deadline_s=3.0
    )

    await until(lambda: all_vote(cluster))


@pytest.mark.slow
@with_cluster(4, founders=3)
async def test_a_moved_servers_new_address_is_written_to_the_log(cluster):
    """So it is known there, should all of them stop at once and its disk be lost."""

    old = cluster.configs["server4"]
    await cluster.start("server4")
    await add(cluster, old)
    await until(lambda: all_vote(cluster))
    cluster.kill("server4", has_power_loss=False)
    moved = [
        replace(one, peer="127.0.0.1:4711", http="127.0.0.1:4712")
        if one.name == "server4"
        else one
        for one in old.servers
    ]
    for name, config in cluster.configs.items():
        cluster.configs[name] = replace(
            config, servers=tuple(moved), formation_wait_s=3.0
        )
    cluster.configs["server4"] = replace(
        cluster.configs["server4"], peer="127.0.0.1:4711"
    )
    await cluster.start("server4")

    await until(lambda: logged(cluster, "server4") == "127.0.0.1:4711")

    for name in cluster.configs:
        cluster.kill(name, has_power_loss=True)
    cluster.wipe("server4")
    for name in cluster.configs:
        await cluster.start(name)
    await until(lambda: cluster.leader() is not None and all_vote(cluster))


@pytest.mark.sweep
@pytest.mark.parametrize("name", ["server4", "server2", "server1"])
@with_cluster(4, founders=3)
async def test_adding_a_server_at_another_clusters_address_is_refused(
    on, name, cluster
):
    config = cluster.configs["server4"]
    cluster.configs["server4"] = replace(config, servers=config.servers[3:])
    other = await cluster.start("server4")
    await until(lambda: other.replica.status().leader_id == "server4")

    with pytest.raises(RequestError, match=f"{name}.* of another cluster"):
        await on(cluster).add_server(
            ServerAddress(name, config.peer, config.http), deadline_s=3.0
        )

    assert on_leader(cluster).membership().index == 1


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    ("server_id", "address", "reason"),
    [
        ("server9", "127.0.0.1:4002", "address of 'server2'"),
        ("server9", "10.0.0..4:4002", "is none"),
        ("server1", "127.0.0.1:4002", "address of 'server2'"),
        ("server3", "127.0.0.1:4002", "address of 'server2'"),
        ("server9", "192.0.2.1:4002", "takes a cluster key"),
        ("server1", "192.0.2.1:4002", "takes a cluster key"),
    ],
)
@with_cluster()
async def test_adding_a_server_at_an_unusable_address_is_refused(
    on, server_id, address, reason, cluster
):
    server = ServerAddress(server_id, address, "127.0.0.1:99")
    with pytest.raises(RequestError, match=reason):
        await on(cluster).add_server(server, deadline_s=3.0)


@with_cluster()
async def test_a_server_that_is_not_there_yet_can_be_added(cluster):
    later = ServerAddress("server9", "127.0.0.1:9", "127.0.0.1:10")
    assert await on_leader(cluster).add_server(later, deadline_s=3.0) > 1


@with_cluster()
async def test_a_leader_that_is_about_to_stop_hands_over_and_a_follower_does_not(
    cluster, leader
):
    await on_follower(cluster).retire()
    assert cluster.leader() is leader
    started_s = asyncio.get_running_loop().time()

    await leader.administration.retire()
    await until(lambda: cluster.leader() not in (None, leader))

    elapsed_s = asyncio.get_running_loop().time() - started_s
    assert elapsed_s < SETTINGS["election_timeout_s_min"]


@with_cluster(5)
async def test_a_leader_hands_over_to_another_voter_if_its_successor_exits(
    cluster, leader
):
    await until(lambda: all_know_the_leader(cluster))
    successor = leader.replica.engine.best_successor()
    started_s = asyncio.get_running_loop().time()
    cluster.kill(successor, has_power_loss=False)
    assert leader.replica.engine.best_successor() == successor  # the news is under way

    await leader.administration.retire()
    await until(lambda: cluster.leader() not in (None, leader))

    elapsed_s = asyncio.get_running_loop().time() - started_s
    assert elapsed_s < SETTINGS["election_timeout_s_min"]


@with_cluster()
async def test_a_leader_stops_after_one_try_for_each_voter(
    cluster, leader, monkeypatch
):
    await until(lambda: all_know_the_leader(cluster))
    for server in cluster.servers.values():
        monkeypatch.setattr(server.replica.engine, "campaign_at_once", Mock())
    started_s = asyncio.get_running_loop().time()

    await leader.administration.retire()

    elapsed_s = asyncio.get_running_loop().time() - started_s
    assert cluster.leader() is leader
    assert elapsed_s < 3 * SETTINGS["election_timeout_s_max"]


@with_cluster(1)
async def test_a_single_server_stays_leader_when_it_retires(cluster, leader):
    await leader.administration.retire()
    assert cluster.leader() is leader


@with_cluster()
async def test_an_unreadable_administration_request_is_refused(cluster):
    replica = cluster.leader().replica
    with pytest.raises(NoLeaderError, match="cannot be read"):
        await replica.peer_requests.ask_leader(
            b"\xc1", deadline_s=1.0, kind=ADMINISTRATION
        )


@with_cluster()
async def test_a_leadership_transfer_fails_without_a_leader(cluster):
    for name in ("server1", "server2"):
        cluster.kill(name, has_power_loss=False)
    (last,) = cluster.servers.values()
    await until(lambda: last.replica.status().leader_id is None)

    with pytest.raises(NoLeaderError):
        await last.administration.transfer_leadership(None, deadline_s=0.5)


@with_cluster()
async def test_any_server_reports_member_health_as_the_leader_sees_it(
    on, cluster, leader
):
    await until(lambda: all_have_all(cluster))
    ends = leader.administration.log_ends()
    # Long enough for the leader to have looked by itself.
    await asyncio.sleep(1.0)

    members = await on(cluster).health(deadline_s=3.0)

    assert [one.server_id for one in members] == [*cluster.configs]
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


@with_cluster()
async def test_a_dead_member_is_reported_unhealthy_and_unreached(
    cluster, leader, follower
):
    cluster.kill(follower.server_id, has_power_loss=False)
    await asyncio.sleep(2 * SETTINGS["election_timeout_s_min"])

    members = await leader.administration.health(deadline_s=3.0)

    unhealthy = [one.server_id for one in members if not one.is_healthy]
    assert unhealthy == [follower.server_id]
    for asked in cluster.servers.values():
        listed = asked.administration.membership().members
        unreached = [one.server_id for one in listed if not one.is_reached]
        assert unreached == [follower.server_id]


def all_have_all(cluster):
    ends = {
        server.administration.log_ends().last_index
        for server in cluster.servers.values()
    }
    applied = {server.replica.applied_index() for server in cluster.servers.values()}
    return len(ends) == 1 and applied == ends


@pytest.mark.slow
@pytest.mark.parametrize("is_set", [True, False])
@with_cluster(4)
async def test_a_dead_member_is_removed_only_with_cleanup_dead_servers(
    is_set, monkeypatch, cluster, follower
):
    monkeypatch.setattr(administration, "DEAD_AFTER_S", 3.0)

    await set_autopilot(cluster, cleanup_dead_servers=is_set)
    cluster.kill(follower.server_id, has_power_loss=False)

    await asyncio.sleep(6.0)

    members = on_leader(cluster).membership().members
    is_there = follower.server_id in {one.server_id for one in members}
    assert is_there is not is_set


@pytest.mark.slow
@with_cluster(VOTERS_MAX + 1, founders=VOTERS_MAX)
async def test_a_spare_takes_the_place_of_a_dead_voter(monkeypatch, cluster, follower):
    """With as many votes as there can be it has none until that one is removed."""
    monkeypatch.setattr(administration, "DEAD_AFTER_S", 3.0)

    await set_autopilot(cluster, cleanup_dead_servers=True)
    name, spare = list(cluster.configs.items())[-1]
    await cluster.start(name)
    await add(cluster, spare)
    cluster.kill(follower.server_id, has_power_loss=False)

    def voters():
        members = on_leader(cluster).membership().members
        return {one.server_id for one in members if one.is_voter}

    await until(lambda: voters() == set(cluster.configs) - {follower.server_id})


@pytest.mark.slow
@with_cluster(4, founders=3)
async def test_a_learner_is_promoted_after_the_server_stabilization_time(cluster):
    await set_autopilot(cluster, server_stabilization_time=5 * NANOSECONDS)
    new = cluster.configs["server4"]
    await cluster.start("server4")
    await add(cluster, new)

    def votes():
        members = on_leader(cluster).membership().members
        return members[-1].is_voter

    await asyncio.sleep(4.0)
    assert not votes()
    # A correction of the machine's time is no reason to wait for longer.
    for server in cluster.servers.values():
        server.own_clock.offset_ns -= 3600 * NANOSECONDS
    await until(votes)


@pytest.mark.slow
@with_cluster(5, founders=3)
async def test_learners_that_are_due_together_are_promoted_one_per_pass(
    monkeypatch, cluster, leader
):
    """A second change of one pass would be built on the members from before the first."""

    def all_have_entries():
        members = leader.administration.membership().members
        return all(one.is_leader or one.match_index for one in members)

    await set_autopilot(cluster, server_stabilization_time=3600 * NANOSECONDS)
    for name in "server4", "server5":
        await cluster.start(name)
        await add(cluster, cluster.configs[name])
        await until(all_have_entries)
    engine = leader.replica.engine
    propose = Mock(wraps=engine.propose_members)
    monkeypatch.setattr(engine, "propose_members", propose)

    await set_autopilot(cluster, server_stabilization_time=0)
    await until(lambda: all_vote(cluster))

    assert [len(call.args[0].voters()) for call in propose.call_args_list] == [4, 5]


@with_cluster()
async def test_a_member_silent_within_last_contact_threshold_is_healthy(
    cluster, follower
):
    await set_autopilot(cluster, last_contact_threshold=60 * NANOSECONDS)
    cluster.kill(follower.server_id, has_power_loss=False)
    await asyncio.sleep(2 * SETTINGS["election_timeout_s_min"])

    members = await on_leader(cluster).health(deadline_s=3.0)

    assert all(one.is_healthy for one in members)


@with_cluster()
async def test_a_member_more_than_max_trailing_logs_behind_is_unhealthy(
    cluster, follower
):
    silence_ns = 60 * NANOSECONDS
    await set_autopilot(cluster, last_contact_threshold=silence_ns, max_trailing_logs=1)
    await asyncio.sleep(1.0)
    cluster.kill(follower.server_id, has_power_loss=False)

    for is_within in (True, False):
        await register(cluster.leader())
        members = await on_leader(cluster).health(deadline_s=3.0)
        assert all(one.is_healthy for one in members) is is_within


# How the leader judges the members, and since when


COMMITTED = 1000
LAG_MAX = 250


def measure(*, term=3, commit_index=COMMITTED):
    return Measure(
        term=term,
        last_index=commit_index + 5,
        commit_index=commit_index,
        contact_s_max=1.0,
        lag_entries_max=LAG_MAX,
        term_at=lambda index: 2 if index < COMMITTED else 3,
    )


def member(
    name="server2",
    *,
    match_index=COMMITTED,
    contact_s=0.1,
    is_leader=False,
    is_voter=True,
):
    return Member(
        server_id=name,
        incarnation="",
        peer_address=f"{name}:4647",
        http_address=f"{name}:4646",
        is_voter=is_voter,
        is_leader=is_leader,
        match_index=None if is_leader else match_index,
        contact_s=None if is_leader else contact_s,
    )


LEADER = member("server1", is_leader=True)


def look(book, *members, at_s, term=3):
    """Look when both clocks show the same."""
    return book.assess(
        members, measure(term=term), now_ns=at_s * NANOSECONDS, now_s=at_s
    )


def seconds(healths):
    return [one.since_ns // NANOSECONDS for one in healths]


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (LEADER, True),
        (member(), True),
        (member(contact_s=1.0), True),
        (member(contact_s=1.01), False),
        (member(contact_s=None), False),
        (member(match_index=COMMITTED - LAG_MAX), True),
        (member(match_index=COMMITTED - LAG_MAX - 1), False),
    ],
)
def test_a_member_is_healthy_if_recently_heard_and_not_far_behind(given, expected):
    assert is_member_healthy(given, measure()) is expected


def test_a_member_without_entries_is_unhealthy_however_short_the_log():
    assert not is_member_healthy(member(match_index=0), measure(commit_index=3))


def test_the_leaders_health_row_shows_the_end_of_its_own_log():
    leader, follower = look(HealthBook(), LEADER, member(match_index=990), at_s=77)

    assert (leader.last_index, leader.last_term, leader.contact_s) == (1005, 3, 0.0)
    assert (follower.last_index, follower.last_term) == (990, 2)
    assert (follower.contact_s, follower.since_ns) == (0.1, 77 * NANOSECONDS)
    assert leader.is_leader
    assert not follower.is_leader


def test_a_members_since_time_is_that_of_its_last_health_change():
    book = HealthBook()
    silent = member(contact_s=5.0)

    looks = [
        look(book, given, at_s=at_s)[0]
        for given, at_s in [
            (member(), 10),
            (member(contact_s=0.9), 20),
            (silent, 30),
            (silent, 40),
            (member(), 50),
        ]
    ]

    assert [one.is_healthy for one in looks] == [True, True, False, False, True]
    assert seconds(looks) == [10, 10, 30, 30, 50]


def test_a_members_since_time_restarts_with_a_new_term_or_after_rejoining():
    book = HealthBook()
    look(book, member(), member("server3"), at_s=10)
    look(book, member(), at_s=20)

    back = look(book, member(), member("server3"), at_s=30)
    later = look(book, member(), at_s=40, term=4)

    assert seconds(back) == [10, 30]
    assert seconds(later) == [40]


def test_a_members_healthy_duration_ignores_the_wall_clock():
    book = HealthBook()
    members = member(), member("server3", contact_s=5.0)
    hour_ns = 3600 * NANOSECONDS

    book.assess(members, measure(), now_ns=2 * hour_ns, now_s=10.0)
    book.assess(members, measure(), now_ns=hour_ns, now_s=15.0)

    assert book.healthy_for_s("server2", 17.0) == 7.0
    assert book.healthy_for_s("server3", 17.0) == 0.0
    assert book.healthy_for_s("server4", 17.0) == 0.0


DEAD = member("server2", contact_s=DEAD_AFTER_S + 1)
OTHERS = tuple(member(f"server{number}") for number in (3, 4, 5))


@pytest.mark.parametrize(
    ("members", "expected"),
    [
        ((LEADER, DEAD, *OTHERS), "server2"),
        ((LEADER, DEAD, *OTHERS[:2]), "server2"),
        ((LEADER, DEAD, OTHERS[0]), None),
        ((LEADER, member(contact_s=DEAD_AFTER_S), *OTHERS), None),
        ((LEADER, member(contact_s=None), *OTHERS), None),
        ((LEADER, member(contact_s=DEAD_AFTER_S + 1, is_voter=False)), "server2"),
    ],
    ids=["of five", "of four", "of three", "not yet", "never heard", "a learner"],
)
def test_a_dead_member_is_chosen_for_removal_unless_its_vote_is_needed(
    members, expected
):
    assert find_dead(members) == expected


# A server that is removed finds out, whatever it was doing at that moment


@with_cluster()
async def test_a_server_that_still_owes_an_acknowledgement_is_sent_its_removal(
    leader, follower
):
    await asyncio.sleep(3.0)
    follower.replica.engine.on_durable = lambda: None  # as with a slow disk
    leader.replica.engine._heartbeat_due_at_s += 0.2  # none comes in between
    await register(leader)

    await leader.administration.remove_server(follower.server_id, deadline_s=3.0)

    await until(lambda: len(follower.administration.membership().members) == 2)


@pytest.mark.slow
@with_cluster()
async def test_a_server_that_missed_its_removal_knows_it_from_being_refused(
    leader, follower
):
    await asyncio.sleep(3.0)
    assert not follower.replica.status().is_removed
    follower.replica.engine.deliver = lambda *_: None

    await leader.administration.remove_server(follower.server_id, deadline_s=3.0)

    await until(lambda: follower.replica.status().is_removed)
    assert len(follower.administration.membership().members) == 3


# Operators' requests that overlap with a snapshot or an election


@pytest.mark.slow
@pytest.mark.parametrize("slow_step", ["write", "prune"])
@with_cluster(propose_timeout_s=30.0)
async def test_a_backup_has_a_write_that_an_unfinished_snapshot_lacks(
    monkeypatch, slow_step, leader
):
    step = getattr(leader.replica._store, slow_step)

    async def slowly(*arguments):
        await asyncio.sleep(2.0)
        return await step(*arguments)

    monkeypatch.setattr(leader.replica._store, slow_step, slowly)
    save = leader.administration.save_snapshot
    earlier = asyncio.create_task(save(deadline_s=10.0))
    written = await register(leader, deadline_s=1.0)

    backup = await save(deadline_s=10.0)

    assert (await earlier).index < written.index <= backup.index


@with_cluster(propose_timeout_s=30.0)
async def test_a_removal_that_the_next_leader_overwrites_is_not_reported_as_done(
    cluster,
):
    deposed = cluster.leader()
    others = sorted(set(cluster.configs) - {deposed.server_id})
    engine = deposed.replica.engine
    propose = engine.propose_members

    def propose_in_isolation(configuration):
        isolate(cluster, deposed)
        return propose(configuration)

    engine.propose_members = propose_in_isolation
    removal = asyncio.create_task(
        deposed.administration.remove_server(others[0], deadline_s=30.0)
    )
    await asyncio.sleep(5.0)

    cluster.network.heal()

    with pytest.raises(OutcomeUnknownError):
        await removal
    assert len(cluster.leader().administration.membership().members) == 3
