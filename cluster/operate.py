"""What a second terminal can do to a cluster: look at it, and break it by hand.

Servers are found by their processes, so it does not matter who started them. `leader`
stands for whoever leads at the moment.
"""

import asyncio
import os
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from cluster.checkers.growth import memory_mib
from cluster.down import find_keeper, find_servers, wait_until
from cluster.probe import ServerAnswer, ask_all, open_session
from cluster.real.behind import LinkFile, read_links, write_links
from cluster.real.servers import DOWN, Standing, ask_standing
from cluster.up import EXIT_FAILED, EXIT_OK, ClusterError, start_request
from nodestate.processes import STOP_S, ServerFiles

LEADER: Final = "leader"
LOOK_S: Final = 1.0
HEADINGS: Final = (
    *("SERVER", "ROLE", "TERM", "COMMIT", "APPLIED", "LAG"),
    *("DIGEST", "MEMORY", "ADDRESS"),
)
_CLEAR: Final = "\x1b[H\x1b[J"


def run_status(servers: Sequence[ServerFiles], *, is_live: bool) -> int:
    """Print how each server is, again and again if asked to.

    The exit code says whether all of them serve.
    """
    try:
        while True:
            text, are_serving = asyncio.run(_look(servers))
            is_redrawn = is_live and sys.stdout.isatty()
            print(f"{_CLEAR}{text}" if is_redrawn else text, flush=True)
            if not is_live:
                return EXIT_OK if are_serving else EXIT_FAILED
            time.sleep(LOOK_S)
    except KeyboardInterrupt:
        return EXIT_OK


async def _look(servers: Sequence[ServerFiles]) -> tuple[str, bool]:
    async with open_session() as session:
        answers = await ask_all(session, servers)
        standings = await asyncio.gather(
            *(ask_standing(session, files.url) for files in servers)
        )
    memories = {}
    for name, pid in find_servers(servers).items():
        # It may have ended just now.
        with suppress(OSError, StopIteration):
            memories[name] = f"{memory_mib(pid):.0f} MiB"
    text = to_table(servers, answers, standings, memories)
    return text, all(answer.is_serving for answer in answers)


def to_table(
    servers: Sequence[ServerFiles],
    answers: Sequence[ServerAnswer],
    standings: Sequence[Standing],
    memories: dict[str, str],
) -> str:
    """Return a line for each server, and below them what is wrong."""
    commit_index = max(standing.commit_index for standing in standings)
    rows: list[tuple[str, ...]] = [HEADINGS]
    for files, standing in zip(servers, standings, strict=True):
        rows.append(
            (
                files.name,
                _role(standing.role),
                *_progress(standing, commit_index),
                memories.get(files.name, "-"),
                files.url,
            )
        )
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = [
        "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        for row in rows
    ]
    problems = [
        f"{files.name}: {answer.problem}"
        for files, answer in zip(servers, answers, strict=True)
        if answer.problem
    ]
    return "\n".join([line.rstrip() for line in lines] + problems)


def _progress(standing: Standing, commit_index: int) -> tuple[str, ...]:
    """Return term, indexes, lag and digest: of a server that is down nobody knows them."""
    if standing.role == DOWN:
        return ("-",) * 5
    return (
        f"{standing.term}",
        f"{standing.commit_index}",
        f"{standing.applied_index}",
        f"{commit_index - standing.applied_index}",
        f"{standing.digest}@{standing.digest_index}" if standing.digest else "-",
    )


def _role(role: str) -> str:
    return {"leader": "leads", "follower": "follows"}.get(role, role)


# Processes


def run_signal(servers: Sequence[ServerFiles], name: str, what: str) -> int:
    """Kill, pause or resume one server."""
    number = {
        "kill": signal.SIGKILL,
        "pause": signal.SIGSTOP,
        "resume": signal.SIGCONT,
    }[what]
    files = _find(servers, name)
    pid = find_servers(servers).get(files.name)
    if pid is None:
        raise ClusterError(f"{files.name} does not run")
    os.kill(pid, number)
    print(f"{what} {files.name}, process {pid}")
    return EXIT_OK


def run_restart(servers: Sequence[ServerFiles], name: str) -> int:
    """Stop a server if it runs, and have it started again."""
    _expect_keeper(servers)
    files = _find(servers, name)
    pid = find_servers(servers).get(files.name)
    # Before its end, so that it is not missed.
    start_request(files).touch()
    if pid is not None:
        os.kill(pid, signal.SIGCONT)
        os.kill(pid, signal.SIGTERM)
        if not wait_until(
            lambda: find_servers(servers).get(files.name) != pid, within_s=STOP_S
        ):
            os.kill(pid, signal.SIGKILL)
    _wait_for_start(files, servers, after=pid)
    return EXIT_OK


def _expect_keeper(servers: Sequence[ServerFiles]) -> None:
    if find_keeper(servers) is None:
        raise ClusterError(
            "these servers were not started by `scripts/run`, which would end with the "
            "others what is started here"
        )


def _wait_for_start(
    files: ServerFiles, servers: Sequence[ServerFiles], *, after: int | None = None
) -> None:
    """Return when the keeper has started a server, in another process than before."""
    if not wait_until(
        lambda: find_servers(servers).get(files.name, after) != after, within_s=STOP_S
    ):
        raise ClusterError(f"{files.name} was not started within {STOP_S:g} s")
    print(f"started {files.name}, process {find_servers(servers).get(files.name)}")


def _find(servers: Sequence[ServerFiles], name: str) -> ServerFiles:
    """Return a server by its name, or the one that leads."""
    known = {files.name: files for files in servers}
    if name in known:
        return known[name]
    if name != LEADER:
        raise ClusterError(
            f"no server is called {name!r}; there are {', '.join(known)}"
        )
    leader = asyncio.run(_find_leader(servers))
    if leader is None:
        raise ClusterError("nobody leads at the moment")
    return leader


async def _find_leader(servers: Sequence[ServerFiles]) -> ServerFiles | None:
    async with open_session() as session:
        standings = await asyncio.gather(
            *(ask_standing(session, files.url) for files in servers)
        )
    leading = [
        (standing.term, files.name, files)
        for files, standing in zip(servers, standings, strict=True)
        if standing.role == LEADER
    ]
    return max(leading)[2] if leading else None


# Links


def run_cut(servers: Sequence[ServerFiles], one: str, other: str) -> int:
    """Cut two servers off from each other."""
    links = _links(servers)
    pair = _find(servers, one).name, _find(servers, other).name
    if pair[0] == pair[1]:
        raise ClusterError(f"{pair[0]} cannot be cut off from itself")
    write_links(servers, LinkFile(links.listen, (*links.cut, pair)))
    print(f"cut {' and '.join(pair)} off from each other; `heal` ends it")
    return EXIT_OK


def run_heal(servers: Sequence[ServerFiles]) -> int:
    """Have all servers run and reach each other, unless none runs at all."""
    running = find_servers(servers)
    if not running:
        raise ClusterError("no server runs; `scripts/run` starts all of them")
    missing = [files for files in servers if files.name not in running]
    if missing:
        _expect_keeper(servers)
    links = read_links(servers)
    if links is not None:
        write_links(servers, LinkFile(links.listen))
    for pid in running.values():
        os.kill(pid, signal.SIGCONT)
    for files in missing:
        start_request(files).touch()
    for files in missing:
        _wait_for_start(files, servers)
    print("healed")
    return EXIT_OK


def _links(servers: Sequence[ServerFiles]) -> LinkFile:
    links = read_links(servers)
    if links is None:
        raise ClusterError(
            "these servers speak to each other directly; "
            "start them with `scripts/lab up --links` to have what can be cut"
        )
    return links
