"""A simulated client that reads past states with `at_index`, and checks the answers.

This client, the traveller, reads from a random server, and remembers the answer along with the
index that the server had applied. Later it asks a random server for the state at that index. The
answer must be the same, byte for byte, unless that server says that its history does not cover the
index. At the end, all servers must agree on each entry of their history, and must list the node
outages that the traveller has seen.
"""

import asyncio
import random
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from cluster.checkers.raft import NO_SURPRISE
from cluster.simulation.sender import DirectCall, serve_route
from cluster.simulation.servers import SimulatedCluster, SimulatedServer
from nodestate.errors import NoLeaderError, RequestError
from nodestate.fsm.state import State
from nodestate.model.encoding import from_json_value
from nodestate.wire.history import HistoryEntry, HistoryPage, OutageList
from nodestate.wire.problems import ProblemError

PAST: Final = "a read of the past answers what a read then answered"
OUTAGES: Final = "a node is in a listed outage exactly while lists showed it as down"
LOOK_S: Final = 0.1
ANSWER_S_MAX: Final = 3.0
LAST_READS: Final = 8
"""How many reads of past states each server gets once the cluster is healed."""
_OUT_OF_REACH: Final = ("before the history's beginning", "is not reached")


class Asked(NamedTuple):
    """A read request: the name of its route, and the id in its path."""

    route: str
    id: str = ""


class Told(NamedTuple):
    """A server's answer: its status, its `X-Nomad-Index` header line, and its body."""

    status: int
    index_line: bytes
    body: bytes


def _reads_of(state: State) -> Iterator[Asked]:
    yield Asked("nodes.list")
    if not state.jobs:
        return  # without jobs, node ids are not valid in a URL path
    yield from map(Asked, ("jobs.list", "allocations.list", "evaluations.list"))
    for node in state.nodes.values():
        if node.id == node.name:
            continue  # the clients' nodes have such ids even if there are jobs
        yield from (Asked(f"node.{one}", node.id) for one in ("read", "allocations"))
    for _, job_id in state.jobs:
        parts = ("read", "summary", "allocations", "deployments")
        yield from (Asked(f"job.{one}", job_id) for one in parts)
    yield from (Asked("allocation.read", id_) for id_ in [*state.allocations][-3:])


class Traveller:
    """A client that checks that reads of past states give the answers that were given then.

    The constructor starts the client, if the servers keep a history.
    """

    def __init__(self, cluster: SimulatedCluster, seed: int) -> None:
        self._cluster = cluster
        self._rng = random.Random(f"{seed}/traveller")  # noqa: S311  it has to be repeatable
        self._seen: dict[tuple[Asked, int], Told] = {}
        self._is_over = not cluster.has_history
        self._task = None if self._is_over else asyncio.create_task(self._travel())

    async def finish(self) -> None:
        """Stop the client, read from every server again, and compare the servers' histories."""
        if self._task is None:
            return
        self._is_over = True
        await self._task
        told: dict[int, HistoryEntry] = {}
        for server in self._cluster.running_servers():
            for _ in range(LAST_READS):
                await self._compare(server)
            answer = await self._ask(server, Asked("history.list"), "per_page=200")
            if answer is not None:
                self._compare_entries(server, answer, told)
            await self._compare_outages(server)

    async def _travel(self) -> None:
        while not self._is_over:
            for visit in (self._look, self._compare):
                if running := self._cluster.running_servers():
                    await visit(self._rng.choice(running))
            await asyncio.sleep(LOOK_S)

    async def _look(self, server: SimulatedServer) -> None:
        index = server.replica.applied_index()
        asked = self._rng.choice(sorted(_reads_of(server.replica.state())))
        if (asked, index) not in self._seen:
            answer = await self._ask(server, asked)
            if answer is not None and server.replica.applied_index() == index:
                self._seen[asked, index] = answer

    async def _compare(self, server: SimulatedServer) -> None:
        if not self._seen:
            return
        (asked, index), then = self._rng.choice([*self._seen.items()])
        is_past = index < server.replica.applied_index()
        answer, judge = (
            await self._ask(server, asked, f"at_index={index}"),
            self._cluster.judge,
        )
        if answer is None:
            judge.count("reads of the past not answered")
        elif answer != then:
            judge.blame(
                PAST, f"{server.server_id} answers {asked} otherwise at {index}"
            )
        elif is_past:
            judge.count("reads of the past compared")

    async def _compare_outages(self, server: SimulatedServer) -> None:
        judge = self._cluster.judge
        last_index = server.replica.applied_index()
        answer = await self._ask(
            server, Asked("nodes.outages"), "since=1970-01-02T00:00:00Z"
        )
        if answer is None:
            return
        found = msgspec.json.decode(
            answer.body, type=OutageList, dec_hook=from_json_value
        )
        for (asked, index), then in self._seen.items():
            if (
                asked != Asked("nodes.list")
                or not found.travel_begins.index <= index <= last_index
            ):
                continue
            stubs = msgspec.json.decode(then.body)
            seen = [
                one["ID"] for one in stubs if one["Status"] in {"down", "disconnected"}
            ]
            listed = [
                one.node_id
                for one in found.outages
                if one.from_index <= index < (one.to_index or index + 1)
            ]
            if sorted(listed) != sorted(seen):
                judge.blame(
                    OUTAGES, f"{server.server_id} lists other outages at {index}"
                )
            elif seen:
                judge.count("outages compared")

    def _compare_entries(
        self, server: SimulatedServer, answer: Told, told: dict[int, HistoryEntry]
    ) -> None:
        page = msgspec.json.decode(
            answer.body, type=HistoryPage, dec_hook=from_json_value
        )
        # If a server's history has a gap, the server may not know what a change led to.
        for entry in () if page.gaps else page.entries:
            if told.setdefault(entry.index, entry) != entry:
                text = f"{server.server_id} tells entry {entry.index} otherwise"
                self._cluster.judge.blame(PAST, text)

    async def _ask(
        self, server: SimulatedServer, asked: Asked, query: str = ""
    ) -> Told | None:
        """Send a stale read, and return the answer.

        Return `None` if the server is gone or not ready, or if its history does not cover the
        requested index.
        """

        async def ask() -> Told:
            call = DirectCall(
                server, asked.id, f"stale&{query}", f"/{asked.route}/{asked.id}"
            )
            reply = await serve_route(asked.route, call)
            lines = reply.headers.splitlines()
            index_line = b"".join(
                one for one in lines if one.startswith(b"X-Nomad-Index")
            )
            return Told(reply.status, index_line, reply.body.plain)

        task = server.process.spawn(ask())
        await server.wait_for(task, ANSWER_S_MAX)
        if not task.done() or task.cancelled():
            task.cancel()
            return None
        error = task.exception()
        if error is None:
            return task.result()
        is_expected = (
            isinstance(error, NoLeaderError)
            or (isinstance(error, ProblemError) and error.problem.status == 503)
            or (
                isinstance(error, RequestError)
                and any(one in str(error) for one in _OUT_OF_REACH)
            )
        )
        if not is_expected:
            self._cluster.judge.blame(NO_SURPRISE, f"{asked} was told {error!r}")
        return None
