"""Tests when a wipe is safe, and when servers agree."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from nodestate.local import members
from nodestate.local.faults import ServerFault
from nodestate.local.members import (
    CaughtUp,
    MemberReport,
    ask_members,
    objection_to_wipe,
    until_agreed,
)
from nodestate.local.probe import open_session
from nodestate.testing.simulated import loop
from tests.local.pretending import SOUND
from tests.scripted_server import Answer, scripted_server

SERVERS = [SimpleNamespace(name=name) for name in "abc"]
LEADING = SOUND._replace(leads=True, term=4)


def reports(**changed):
    return {"a": LEADING, "b": SOUND, "c": SOUND} | changed


def at(*indexes):
    pairs = zip(reports().items(), indexes, strict=True)
    return {name: one._replace(applied_index=index) for (name, one), index in pairs}


@pytest.mark.parametrize(
    ("faults", "found", "reason"),
    [
        ([], reports(), ""),
        ([], reports(c=MemberReport()), ""),
        ([ServerFault("fill_disk", "b")], reports(), "b is on a full disk"),
        ([], {}, "no server leads"),
        ([], {"a": LEADING, "c": SOUND}, "the members are a, c"),
        ([], reports(d=MemberReport()), "the members are a, b, c, d"),
        ([], reports(b=MemberReport()), "b does not follow the leader"),
        ([], reports(b=SOUND._replace(votes=False)), "b has no vote yet"),
        ([], reports(b=SOUND._replace(is_damaged=True)), "b has damaged data"),
    ],
)
def test_a_wipe_is_refused_unless_all_others_are_sound_voters(faults, found, reason):
    objection = objection_to_wipe("c", "abc", faults, found)

    assert bool(objection) == bool(reason)
    assert reason in objection


def test_servers_agree_once_all_have_what_one_had_although_writes_go_on(monkeypatch):
    looks = [{}, at(9, 5, 9), at(12, 8, 12), at(15, 9, 13)]
    monkeypatch.setattr(members, "ask_members", AsyncMock(side_effect=looks))
    check = Mock()

    agreed = loop.run(until_agreed(None, SERVERS, check))

    assert (agreed, check.call_count) == (CaughtUp("a", 4, 9), len(looks))


@pytest.mark.parametrize(
    ("found", "reason"),
    [
        (at(9, 8, 9), "b has not applied entry 9"),
        ({"a": LEADING, "b": SOUND}, "c is not a member"),
        (reports(b=LEADING), "the leader is changing"),
        (reports(a=SOUND), "the leader is changing"),
    ],
)
def test_servers_that_never_agree_are_given_up_with_the_reason(
    monkeypatch, found, reason
):
    monkeypatch.setattr(members, "ask_members", AsyncMock(return_value=found))
    monkeypatch.setattr(members, "VOTING_S_MAX", 1)

    with pytest.raises(TimeoutError, match=f"after 1 s, {reason}"):
        loop.run(until_agreed(None, SERVERS))


def member(name, **values):
    gauges = [
        {"Name": f"nodestate_replication_{key}", "Value": value, "Labels": {}}
        for key, value in values.items()
    ]
    empty = {"Timestamp": "", "Points": [], "Counters": [], "Samples": []}
    return {"Name": name, "Voter": True, "Metrics": empty | {"Gauges": gauges}}


async def test_a_member_votes_only_by_its_own_word(monkeypatch):
    listed = [
        member("a", has_vote=1, has_leader=1, is_leader=1, term=4, applied_index=9),
        member("b", has_vote=0, journal_lost=1),
        member("c", in_dispute=1),
        {"Name": "d", "Voter": True},
    ]
    async with scripted_server() as server, open_session() as session:
        server.on("/v1/metrics/servers", Answer(listed), Answer(b"broken", status=500))
        leader = SimpleNamespace(url=server.address)
        monkeypatch.setattr(
            members, "ask_leader", AsyncMock(side_effect=[leader, leader, None])
        )

        found = [await ask_members(session, []) for _ in range(3)]

    damaged = MemberReport(is_damaged=True)
    first = {
        "a": LEADING._replace(applied_index=9),
        "b": damaged,
        "c": damaged,
        "d": MemberReport(),
    }
    assert found == [first, {}, {}]
