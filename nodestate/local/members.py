"""Asks who the members of a cluster are: to allow a wipe, undo a removal, and await agreement.

`nodestate local` and the fixtures share this. Only adding a member needs a token.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import aiohttp
import msgspec
from aiohttp.http import HttpProcessingError

from nodestate.client import Client
from nodestate.local.faults import SKEW_CLOCK, ServerFault, taken_out
from nodestate.local.probe import VOTING_POLL_S, VOTING_S_MAX, ask_leader, open_session
from nodestate.local.processes import ServerFiles
from nodestate.system.metrics import ServerMetrics

_PREFIX: Final = "nodestate_replication_"
FOLLOWING_S_MAX: Final = 5.0
"""How long the servers get to follow their clocks, which they read once a second."""


class MemberReport(NamedTuple):
    """What a member says of itself; the defaults stand for a member that does not answer."""

    votes: bool = False
    """The member's own word. The leader's list would not do: it still has a member that was wiped
    as a voter, until the leader has noticed the new data directory."""
    has_leader: bool = False
    leads: bool = False
    is_damaged: bool = False
    """Whether the member has lost its journal, or the members have different states."""
    term: int = 0
    applied_index: int = 0
    clock_offset_s: float = 0.0
    """How far the member's clock is ahead of the cluster's time."""
    has_unlogged_step: bool = False


class CaughtUp(NamedTuple):
    """All servers follow `leader`, vote, and have applied the log at least up to `applied_index`."""

    leader: str
    term: int
    applied_index: int


async def ask_members(
    session: aiohttp.ClientSession, servers: Sequence[ServerFiles]
) -> dict[str, MemberReport]:
    """Return each member's report by name, or nothing if none of these servers leads."""
    leader = await ask_leader(session, servers)
    if leader is None:
        return {}
    url = f"{leader.url}/v1/metrics/servers?prefix={_PREFIX}"
    with suppress(
        aiohttp.ClientError, HttpProcessingError, TimeoutError, msgspec.DecodeError
    ):
        async with session.get(url) as answer:
            members = msgspec.json.decode(await answer.read(), type=list[ServerMetrics])
        return {one.name: _report_of(one) for one in members}
    return {}


def _report_of(member: ServerMetrics) -> MemberReport:
    if member.metrics is None:
        return MemberReport()
    gauges = {
        one.name.removeprefix(_PREFIX): one.value for one in member.metrics.gauges
    }
    return MemberReport(
        votes=bool(gauges.get("has_vote")),
        has_leader=bool(gauges.get("has_leader")),
        leads=bool(gauges.get("is_leader")),
        is_damaged=bool(gauges.get("journal_lost") or gauges.get("in_dispute")),
        term=int(gauges.get("term", 0)),
        applied_index=int(gauges.get("applied_index", 0)),
        clock_offset_s=gauges.get("clock_offset_seconds", 0.0),
        has_unlogged_step=bool(gauges.get("clock_step_seconds")),
    )


def _shortfall(names: Sequence[str], members: Mapping[str, MemberReport]) -> str:
    """Say why one of these servers is not a sound voter, or return "" if all are."""
    if not members:
        return "no server leads"
    for name in names:
        if name not in members:
            return f"{name} is not a member"
        if not members[name].has_leader:
            return f"{name} does not follow the leader"
        if not members[name].votes:
            return f"{name} has no vote yet"
        if members[name].is_damaged:
            return f"{name} has damaged data, which `nodestate doctor` explains"
    return ""


def objection_to_wipe(
    name: str,
    names: Sequence[str],
    faults: Sequence[ServerFault],
    members: Mapping[str, MemberReport],
) -> str:
    """Return why wiping the server `name` could lose an acknowledged write, or "" if it cannot.

    An acknowledged write may be on only one other server. And a wiped server gets its vote back
    only from a leader, which the others must elect alone. So all others must be sound voters.
    """
    others = [one for one in names if one != name]
    if faults:
        reason = f"{faults[0].server} is {faults[0].state}"
    elif members and members.keys() != set(names):
        reason = f"the members are {', '.join(members)}"
    else:
        reason = _shortfall(others, members)
    return reason and f"{name} is not wiped, because that could lose writes: {reason}"


async def add_member(files: ServerFiles, leader: ServerFiles, token: str) -> None:
    """Add a server that was removed; raises `NodestateError`."""
    async with Client(leader.url, token=token) as client:
        await client.operator.add_peer(files.name, address=files.peer, http=files.http)


async def until_agreed(
    session: aiohttp.ClientSession,
    servers: Sequence[ServerFiles],
    check: Callable[[], None] = lambda: None,
) -> CaughtUp:
    """Wait until these servers vote, and have applied all that any of them had applied by then.

    Their indexes need never be equal, since a tool may write all the time. `check` is called before
    each look, and may raise. Raises `TimeoutError` with the reason after `VOTING_S_MAX`.
    """
    names = [files.name for files in servers]
    now_s = asyncio.get_running_loop().time
    end_s = now_s() + VOTING_S_MAX
    index = 0
    while True:
        check()
        members = await ask_members(session, servers)
        reason = _shortfall(names, members)
        if not reason:
            index = index or max(one.applied_index for one in members.values())
            behind = [name for name in names if members[name].applied_index < index]
            leaders = [name for name in names if members[name].leads]
            if behind:
                reason = f"{behind[0]} has not applied entry {index}"
            elif len(leaders) == 1:
                return CaughtUp(leaders[0], members[leaders[0]].term, index)
            else:
                reason = "the leader is changing"
        if now_s() > end_s:
            raise TimeoutError(f"after {VOTING_S_MAX:g} s, {reason}")
        await asyncio.sleep(VOTING_POLL_S)


async def until_time_follows(
    servers: Sequence[ServerFiles], faults: Sequence[ServerFault]
) -> None:
    """Wait until the cluster's time is that of the majority's clocks, and its step is logged.

    Otherwise a hold that is placed just after a clock's fault could get its end by the old time.
    The wait ends in silence if the time cannot follow, as without a leader.
    """
    skews_s = {files.name: 0.0 for files in servers}
    for fault in faults:
        if fault.kind == SKEW_CLOCK:
            skews_s[fault.server] += fault.by_s
    out = taken_out(faults)
    heard = [skew_s for name, skew_s in skews_s.items() if name not in out]
    quorum = len(servers) // 2 + 1
    if len(heard) < quorum:
        return
    # The time stays where it is unless a majority is ahead of it, or behind it.
    low_s, high_s = sorted(heard)[-quorum] - 1, sorted(heard)[quorum - 1] + 1

    def has_followed(name: str, report: MemberReport) -> bool:
        time_s = skews_s.get(name, 0.0) - report.clock_offset_s
        return low_s <= time_s <= high_s and not report.has_unlogged_step

    present = [files for files in servers if files.name not in out]
    with suppress(TimeoutError):
        async with asyncio.timeout(FOLLOWING_S_MAX), open_session() as session:
            while True:
                members = await ask_members(session, present)
                if all(
                    has_followed(*one) for one in members.items() if one[1].has_leader
                ):
                    return
                await asyncio.sleep(VOTING_POLL_S)
