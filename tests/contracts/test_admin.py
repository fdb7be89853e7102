"""Tests that the fake cluster administration, which other tests rely on, behaves
like the real one.
"""

import pytest

from nodestate.errors import RequestError
from nodestate.interfaces import ServerAddress
from tests.contracts.servers import DEADLINE_S, on_both

NEWCOMER = ServerAddress("server9", "127.0.0.9:4647", "127.0.0.9:4646")


def members(server):
    return {member.server_id: member for member in server.admin.membership().members}


@on_both
async def test_a_server_alone_is_its_own_leader(server):
    (member,) = members(server).values()

    assert (member.server_id, member.is_voter, member.is_leader) == (
        "server1",
        True,
        True,
    )
    assert server.admin.membership().index >= 1


@on_both
async def test_an_added_server_has_no_vote_and_its_addresses_can_change(server):
    before = server.admin.membership().index
    moved = ServerAddress(NEWCOMER.server_id, "127.0.0.8:4647", "127.0.0.8:4646")

    first = await server.admin.add_server(NEWCOMER, deadline_s=DEADLINE_S)
    second = await server.admin.add_server(moved, deadline_s=DEADLINE_S)

    assert before < first < second == server.admin.membership().index
    added = members(server)[NEWCOMER.server_id]
    assert not added.is_voter
    assert not added.is_leader
    assert (added.peer_address, added.http_address) == (
        moved.peer_address,
        moved.http_address,
    )
    assert list(members(server)) == ["server1", "server9"]


@on_both
async def test_a_removed_server_is_no_longer_a_member(server):
    added = await server.admin.add_server(NEWCOMER, deadline_s=DEADLINE_S)

    index = await server.admin.remove_server("server9", deadline_s=DEADLINE_S)

    assert index > added
    assert list(members(server)) == ["server1"]
    with pytest.raises(RequestError):
        await server.admin.remove_server("server9", deadline_s=DEADLINE_S)


@on_both
async def test_leadership_goes_to_voters_only(server):
    await server.admin.add_server(NEWCOMER, deadline_s=DEADLINE_S)

    for server_id in ("server9", "nobody", None):
        with pytest.raises(RequestError):
            await server.admin.transfer_leadership(server_id, deadline_s=DEADLINE_S)

    assert members(server)["server1"].is_leader


@on_both
async def test_a_snapshot_is_read_in_pieces(server):
    saved = await server.admin.save_snapshot(deadline_s=DEADLINE_S)

    pieces = [
        await server.admin.read_snapshot(saved, offset, 3)
        for offset in range(0, saved.byte_count, 3)
    ]
    assert sum(map(len, pieces)) == saved.byte_count > 0
    assert {len(piece) for piece in pieces[:-1]} <= {3}
    assert await server.admin.read_snapshot(saved, saved.byte_count, 3) == b""
    assert saved.index <= server.view.applied_index()


@on_both
async def test_a_linearizable_read_returns_an_index_that_is_already_applied(server):
    index = await server.view.wait_until_linearizable(deadline_s=DEADLINE_S)

    assert 0 < index <= server.view.applied_index()


@on_both
async def test_a_single_server_reports_itself_healthy_and_its_last_log_index(server):
    ends = server.admin.log_ends()
    (one,) = await server.admin.health(deadline_s=DEADLINE_S)

    assert ends.last_index >= server.view.applied_index()
    assert ends.last_term >= 1
    assert (one.server_id, one.is_leader, one.is_voter) == ("server1", True, True)
    assert one.is_healthy
    assert one.contact_s == 0.0
    assert one.last_index >= server.view.applied_index()
    assert one.since_ns > 0
