"""Tests the wait for the cluster's time to follow the servers' clocks."""

from types import SimpleNamespace

import pytest

from nodestate.local import members
from nodestate.local.faults import ServerFault
from nodestate.local.members import MemberReport, until_time_follows

SERVERS = [SimpleNamespace(name=name) for name in "abc"]
SKEWS = [ServerFault("skew_clock", name, by_s=60) for name in "ab"]


@pytest.mark.parametrize(
    ("faults", "ask_count"),
    [
        (SKEWS, 3),
        ([*SKEWS, ServerFault("kill", "c")], 3),
        (SKEWS[:1], 1),
        ([*SKEWS, ServerFault("kill", "b"), ServerFault("pause", "c")], 0),
    ],
)
async def test_the_wait_ends_when_a_majoritys_time_is_taken_and_its_step_is_logged(
    monkeypatch, faults, ask_count
):
    rounds = [(60, False), (0, True), (0, False)]

    async def ask_members(_session, _servers):
        offset_s, is_unlogged = rounds.pop(0)
        report = MemberReport(
            has_leader=True, clock_offset_s=offset_s, has_unlogged_step=is_unlogged
        )
        return {"a": report}

    monkeypatch.setattr(members, "ask_members", ask_members)
    monkeypatch.setattr(members, "VOTING_POLL_S", 0)

    await until_time_follows(SERVERS, faults)

    assert len(rounds) == 3 - ask_count
