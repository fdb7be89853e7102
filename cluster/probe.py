"""Probes servers over HTTP, and waits until a cluster serves."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Final

import aiohttp
import msgspec

from nodestate.errors import system_reason
from nodestate.testing.processes import ServerFiles

ASK_S: Final = 2.0
POLL_S: Final = 0.05


class ServerAnswer(msgspec.Struct, frozen=True):
    """A probed server's leader, and whether it serves.

    `problem` describes what is wrong; it is empty if the server serves.
    """

    leader: str = ""
    problem: str = ""

    @property
    def is_serving(self) -> bool:
        """Say whether the server knows a leader and answers reads."""
        return not self.problem


@asynccontextmanager
async def open_session() -> AsyncIterator[aiohttp.ClientSession]:
    """Give a session whose requests all have a time limit.

    The servers are the lab's own: certificates are not checked.
    """
    timeout = aiohttp.ClientTimeout(total=ASK_S)
    connector = aiohttp.TCPConnector(limit=0, ssl=False)
    async with aiohttp.ClientSession(timeout=timeout, connector=connector) as session:
        yield session


async def ask_server(
    session: aiohttp.ClientSession, files: ServerFiles
) -> ServerAnswer:
    """Probe one server: its health, its leader, and a real read."""
    try:
        async with session.get(f"{files.url}/v1/agent/health") as answer:
            if answer.status != 200:
                return ServerAnswer(problem=f"not healthy: {await answer.text()}")
        async with session.get(f"{files.url}/v1/status/leader") as answer:
            leader = await answer.json() if answer.status == 200 else ""
        async with session.get(f"{files.url}/v1/nodes?per_page=1") as answer:
            # With ACLs on, a 403 also shows that the server serves.
            if answer.status not in {200, 403}:
                return ServerAnswer(leader, f"does not read: {await answer.text()}")
    except TimeoutError:
        return ServerAnswer(problem=f"does not answer within {ASK_S:g} s")
    except aiohttp.ClientConnectorError as error:
        reason = system_reason(error.os_error)
        return ServerAnswer(problem=f"does not answer: {reason}")
    except aiohttp.ClientError as error:
        return ServerAnswer(problem=f"does not answer: {error}")
    return ServerAnswer(leader, "" if leader else "knows no leader")


async def wait_for_leader(
    session: aiohttp.ClientSession,
    servers: Sequence[ServerFiles],
    *,
    within_s: float,
    check: Callable[[], None] = lambda: None,
) -> ServerFiles:
    """Return the leader once every server serves and all agree on it.

    `check` is called before each round and may raise. Raises `TimeoutError` with what
    each server said last.
    """
    loop = asyncio.get_running_loop()
    end = loop.time() + within_s
    while True:
        check()
        answers = await asyncio.gather(*(ask_server(session, one) for one in servers))
        for files in servers:
            if set(answers) == {ServerAnswer(files.peer)}:
                return files
        if loop.time() > end:
            said = "; ".join(
                f"{files.name}: {answer.problem or f'follows {answer.leader}'}"
                for files, answer in zip(servers, answers, strict=True)
            )
            raise TimeoutError(
                f"no leader on all servers within {within_s:g} s ({said})"
            )
        await asyncio.sleep(POLL_S)
