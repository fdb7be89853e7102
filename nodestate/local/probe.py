"""Probes servers over HTTP, and waits until a cluster serves."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import aiohttp
import msgspec
from aiohttp.http import HttpProcessingError

from nodestate.client import Client
from nodestate.client.chunks import failing_at_bad_chunks
from nodestate.errors import system_reason
from nodestate.local.processes import ServerFiles, StartDeadline
from nodestate.wire.doctor import MAJORITY_LOST, Diagnosis

ASK_S: Final = 2.0
STANDING_S: Final = 1.0
POLL_S: Final = 0.05
DIAGNOSIS_INTERVAL_S: Final = 3.0
VOTING_S_MAX: Final = 120.0
VOTING_POLL_S: Final = 0.1
DOWN: Final = "down"
LEADERLESS: Final = "no leader"
"""The text with which a server's health check says that it knows no leader."""
NO_MEMBER: Final = "not a member"
"""The text with which a server's health check begins to say that it was removed."""
NO_ANSWER: Final = "does not answer"


class ServerAnswer(msgspec.Struct, frozen=True):
    """The result of probing one server: the leader that it knows, and whether it serves.

    `problem` describes what is wrong; it is empty if the server serves.
    """

    leader: str = ""
    problem: str = ""

    @property
    def is_serving(self) -> bool:
        """Say whether the server knows a leader and answers reads."""
        return not self.problem


@asynccontextmanager
async def open_session(token: str = "") -> AsyncIterator[aiohttp.ClientSession]:
    """Yield an HTTP session whose requests all have a time limit.

    Certificates are not checked, since the servers are our own child processes.
    """
    timeout = aiohttp.ClientTimeout(total=ASK_S)
    connector = failing_at_bad_chunks(aiohttp.TCPConnector(limit=0, ssl=False))
    headers = {"X-Nomad-Token": token} if token else None
    async with aiohttp.ClientSession(
        timeout=timeout, connector=connector, headers=headers
    ) as session:
        yield session


async def ask_server(
    session: aiohttp.ClientSession, files: ServerFiles
) -> ServerAnswer:
    """Probe one server: its health, its leader, and a real read.

    No request waits for a leader or a quorum: the wait would make a living server look silent.
    """
    try:
        async with session.get(f"{files.url}/v1/agent/health") as answer:
            if answer.status != 200:
                return ServerAnswer(
                    problem=f"not healthy: {_cause(await answer.text())}"
                )
        async with session.get(f"{files.url}/v1/status/leader?stale") as answer:
            leader = await answer.json() if answer.status == 200 else ""
        async with session.get(
            f"{files.url}/v1/nodes?per_page=1&consistent=false"
        ) as answer:
            # With ACLs on, a 403 also shows that the server serves.
            if answer.status not in {200, 403}:
                return ServerAnswer(leader, f"fails a read: {await answer.text()}")
    except TimeoutError:
        return ServerAnswer(problem=f"{NO_ANSWER} within {ASK_S:g} s")
    except aiohttp.ClientConnectorError as error:
        reason = system_reason(error.os_error)
        return ServerAnswer(problem=f"{NO_ANSWER}: {reason}")
    except (aiohttp.ClientError, HttpProcessingError) as error:
        return ServerAnswer(problem=f"{NO_ANSWER}: {error}")
    return ServerAnswer(leader, "" if leader else f"knows {LEADERLESS}")


def _cause(health: str) -> str:
    """Return the message in a health check's answer, or else all of the answer."""
    try:
        return str(msgspec.json.decode(health)["server"]["message"])
    except ValueError, KeyError, TypeError:
        return health


async def ask_leader(
    session: aiohttp.ClientSession, servers: Iterable[ServerFiles]
) -> ServerFiles | None:
    """Return the first of these servers that says it leads; this needs no token."""
    for files in servers:
        with suppress(aiohttp.ClientError, HttpProcessingError, TimeoutError):
            async with session.get(f"{files.url}/v1/status/leader?stale") as answer:
                if answer.status == 200 and await answer.json() == files.peer:
                    return files
    return None


async def _ask_about_lost_majority(
    session: aiohttp.ClientSession, servers: Iterable[ServerFiles]
) -> str:
    """Return the advice of `doctor` if most servers have lost their data, or else ""."""
    for files in servers:
        try:
            async with session.get(f"{files.url}/v1/status/doctor") as answer:
                diagnosis = msgspec.json.decode(await answer.read(), type=Diagnosis)
        except (
            aiohttp.ClientError,
            HttpProcessingError,
            TimeoutError,
            msgspec.DecodeError,
        ):
            continue
        for one in diagnosis.findings:
            if one.title.startswith(MAJORITY_LOST):
                advice = one.advice.replace("SETTINGS", files.command[-1])
                return (
                    f"{one.title}. {advice}\n  {one.command}\n"
                    f"Run both commands in {files.directory}. The save needs running servers:"
                    " if they have stopped, start them again, and use another terminal."
                )
    return ""


async def wait_for_leader(
    session: aiohttp.ClientSession,
    servers: Sequence[ServerFiles],
    *,
    within_s: float,
    awaited: Sequence[ServerFiles] | None = None,
    check: Callable[[], None] = lambda: None,
    pids: Callable[[], Iterable[int]] = tuple,
    advise: Callable[[str], None] | None = None,
) -> ServerFiles:
    """Return the leader once every server serves and all agree on the leader.

    With `awaited`, only the leader and those of the servers have to serve.

    `check` is called before each round of probes, and may raise. Time in which one of `pids` is
    busy does not count towards `within_s`. Raises `TimeoutError` with each server's last answer.

    If no leader can be elected because most servers have lost their data, `advise` is called once
    with the steps to recover. The wait then goes on, because those steps need running servers.
    """
    deadline = StartDeadline(within_s, pids)
    now_s = asyncio.get_running_loop().time
    diagnosed_s = now_s()
    advice = ""
    while True:
        check()
        answers = await asyncio.gather(*(ask_server(session, one) for one in servers))
        answer_of = dict(zip(servers, answers, strict=True))
        for leader in servers:
            asked = servers if awaited is None else [leader, *awaited]
            if all(answer_of[one] == ServerAnswer(leader.peer) for one in asked):
                return leader
        if advise and not advice and now_s() - diagnosed_s > DIAGNOSIS_INTERVAL_S:
            advice = await _ask_about_lost_majority(session, servers)
            diagnosed_s = now_s()
            if advice:
                advise(f"Error: {advice}")
        if deadline.is_over():
            said = "; ".join(
                f"{files.name}: {answer.problem or f'follows {answer.leader}'}"
                for files, answer in answer_of.items()
            )
            raise TimeoutError(
                f"the servers did not all become ready under one leader within {within_s:g} s ({said})\n{advice}".rstrip()
            )
        await asyncio.sleep(POLL_S)


async def until_all_vote(client: Client) -> None:
    """Wait until every server in the Raft configuration is a voter.

    A cluster that is seeded from a snapshot begins with one voter, and cannot survive the loss of
    that server until the other servers vote too.
    """
    async with asyncio.timeout(VOTING_S_MAX):
        while True:
            servers = (await client.operator.raft_configuration()).servers
            if all(one.voter for one in servers):
                return
            await asyncio.sleep(VOTING_POLL_S)


class Standing(msgspec.Struct, frozen=True, kw_only=True):
    """A server's Raft status, as it last reported it."""

    role: str = DOWN
    term: int = 0
    commit_index: int = 0
    applied_index: int = 0
    first_index: int = 0
    last_index: int = 0
    members: str = ""
    members_index: int = 0
    digest_index: int = 0
    digest: str = ""


async def ask_standing(session: aiohttp.ClientSession, url: str) -> Standing:
    """Fetch a server's Raft status; a server that does not answer is `down`."""
    timeout = aiohttp.ClientTimeout(total=STANDING_S)
    try:
        async with session.get(f"{url}/v1/agent/self", timeout=timeout) as answer:
            if answer.status != 200:
                return Standing()
            raft: dict[str, Any] = (await answer.json())["stats"]["raft"]
    except (
        aiohttp.ClientError,
        HttpProcessingError,
        TimeoutError,
        KeyError,
        ValueError,
    ):
        return Standing()
    return Standing(
        role=raft["state"].lower(),
        term=int(raft["term"]),
        commit_index=int(raft["commit_index"]),
        applied_index=int(raft["applied_index"]),
        first_index=int(raft.get("first_log_index", 0)),
        last_index=int(raft["last_log_index"]),
        members=raft.get("latest_configuration", ""),
        members_index=int(raft.get("latest_configuration_index", 0)),
        digest_index=int(raft.get("digest_index", 0)),
        digest=raft.get("digest", ""),
    )
