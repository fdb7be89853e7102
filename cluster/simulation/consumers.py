"""Consumers of the event stream that move from server to server, and their checks.

A consumer calls a server's HTTP handler, and reads for a while or until the server
dies. It then resumes on another server, after the last index it received. By the end it
must have received every event once and in order, as a replay of the log produces them,
except in gaps that it was told of.
"""

import asyncio
import random
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from cluster.checkers.raft import NO_SURPRISE, Violation
from cluster.simulation.sender import DirectCall
from cluster.simulation.servers import SimulatedCluster, SimulatedServer
from nodestate.errors import NoLeaderError
from nodestate.model.event import Event, StateRestored
from nodestate.server.api.endpoints import events
from nodestate.server.api.event_lines import NOTHING, EventLines, select
from nodestate.server.api.replies import EndlessReply
from nodestate.watches.event_buffer import Recorded

EVENTS: Final = "every event once, in order, or a gap is told"
TOPICS: Final = ((), ("Node",))
"""Each consumer's topics; none means all."""
LOOK_S: Final = 0.05
STAY_S: Final = (0.2, 3.0)
CATCH_UP_S: Final = 0.4
CATCH_UPS_MAX: Final = 10
_HEARTBEAT: Final = b"{}"


class _Line(msgspec.Struct, rename="pascal"):
    """A line of the event stream, decoded without its events, which are compared as bytes."""

    index: int = 0
    gap: dict[str, Any] | None = None
    error: Any = None


_LINE: Final = msgspec.json.Decoder(_Line)


class Told(msgspec.Struct, frozen=True):
    """A line that a consumer received; the stream resumes at `next_index`."""

    server: str
    line: bytes
    index: int
    next_index: int
    is_gap: bool = False


class Consumer:
    """One client of the event stream, which reconnects when its server dies."""

    def __init__(
        self, cluster: SimulatedCluster, topics: tuple[str, ...], rng: random.Random
    ) -> None:
        self.topics = topics
        self.told: list[Told] = []
        self.is_calm = False
        self.is_over = False
        self._next_index = 1
        self._cluster = cluster
        self._rng = rng
        self._connection: object = None
        self._listening: asyncio.Task[None] | None = None

    async def follow(self) -> None:
        """Read from random servers; once `is_calm`, only from the leader."""
        while not self.is_over:
            if self.is_calm:
                server = self._cluster.leader()
            else:
                running = self._cluster.running_servers()
                server = self._rng.choice(running) if running else None
            if server is not None:
                await self._visit(server)
            await asyncio.sleep(LOOK_S)

    def leave(self) -> None:
        if self._listening is not None:
            self._listening.cancel()

    async def _visit(self, server: SimulatedServer) -> None:
        topics = "".join(f"&topic={topic}" for topic in self.topics)
        query = f"index={self._next_index}&namespace=*{topics}"
        self._connection = call = DirectCall(server, query=query)
        self._listening = task = server.process.spawn(self._listen(server, call))
        stay_s = None if self.is_calm else self._rng.uniform(*STAY_S)
        await server.wait_for(task, stay_s)
        self._connection = None
        error = task.exception() if task.done() and not task.cancelled() else None
        if error is not None and not isinstance(error, NoLeaderError):
            self._cluster.judge.blame(NO_SURPRISE, f"a consumer was told {error!r}")
        task.cancel()

    async def _listen(self, server: SimulatedServer, call: DirectCall) -> None:
        """Read a server's stream until the consumer has left this connection."""
        reply = await events.stream_events(call)
        assert isinstance(reply, EndlessReply)
        try:
            async for piece in reply.pieces:
                if self._connection is not call:
                    return
                for line in piece.splitlines():
                    self._take(server.server_id, line)
        finally:
            await reply.pieces.aclose()
            reply.release()

    def _take(self, server_id: str, line: bytes) -> None:
        if line == _HEARTBEAT:
            return
        sent = _LINE.decode(line)
        if sent.error is not None:
            self._cluster.judge.count("event streams ended")
            return
        is_gap = sent.gap is not None
        index = sent.index if sent.gap is None else sent.gap["WantedIndex"]
        self._next_index = sent.index + 1
        self.told.append(Told(server_id, line, index, self._next_index, is_gap))
        self._cluster.judge.count("event gaps told" if is_gap else "event lines told")


class Consumers:
    """All clients of the event stream in one scenario; the constructor starts them."""

    def __init__(
        self, cluster: SimulatedCluster, seed: int, *, is_idle: bool = False
    ) -> None:
        # A separate random generator, so that the consumers do not change the scenario's other
        # random draws.
        rng = random.Random(f"{seed}/consumers")  # noqa: S311  it has to be repeatable
        self._consumers = [
            Consumer(cluster, topics, rng) for topics in TOPICS if not is_idle
        ]
        self._judge, self._last_index = cluster.judge, 0
        if is_idle:
            self._judge.unjudged[EVENTS] = "no client reads events beside real agents"
        self._tasks = [asyncio.create_task(one.follow()) for one in self._consumers]

    async def finish(self) -> None:
        """Let the consumers catch up from the leader, then stop them."""
        for consumer in self._consumers:
            consumer.is_calm = True
            consumer.leave()
        # The log may still grow: the agents have ended, so the leader marks their nodes as
        # unreachable.
        for _ in range(CATCH_UPS_MAX):
            self._last_index = self._judge.commit_index
            await asyncio.sleep(CATCH_UP_S)
            if self._last_index == self._judge.commit_index:
                break
        for consumer in self._consumers:
            consumer.is_over = True
            consumer.leave()
        for task in self._tasks:
            await task

    def violations(
        self, happened: Mapping[int, Sequence[Event]]
    ) -> Iterator[Violation]:
        """Compare each consumer's lines with the events of the replayed log."""
        in_time = {at: one for at, one in happened.items() if at <= self._last_index}
        for number, consumer in enumerate(self._consumers):
            expected = expected_lines(in_time, consumer.topics)
            for text in judge_told(consumer.told, expected):
                yield Violation(EVENTS, f"consumer {number} {text}")


def expected_lines(
    happened: Mapping[int, Sequence[Event]], topics: tuple[str, ...]
) -> dict[int, bytes]:
    lines, selection = EventLines(), select(topics, "*")
    found = {
        index: lines.line(Recorded(index, following), selection, None)
        for index, following in happened.items()
        if following and not isinstance(following[0], StateRestored)
    }
    return {index: line for index, line in found.items() if line != NOTHING}


def judge_told(told: Sequence[Told], expected: Mapping[int, bytes]) -> Iterator[str]:
    """Describe the first duplicate, missing or wrong line that a consumer received, if any."""
    next_index = 1
    for one in told:
        if one.index < next_index:
            yield f"was told of {one.index} by {one.server}, and had all before {next_index}"
            return
        missed = [index for index in expected if next_index <= index < one.index]
        if missed:
            yield f"was not told of {missed[0]}, and of {one.index} by {one.server}"
            return
        if one.is_gap and one.next_index <= one.index:
            yield f"was told by {one.server} that there is no entry {one.index}"
            return
        if not one.is_gap and one.line + b"\n" != expected.get(one.index):
            yield f"was told something else of {one.index} by {one.server}"
            return
        next_index = one.next_index
    missed = [index for index in expected if index >= next_index]
    if missed:
        yield f"was never told of {missed[0]}"
