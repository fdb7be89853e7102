"""Clients that send reads, writes and watches, and record the answers.

They check nothing, and reach servers only through a `Sender`: HTTP for real servers,
the functions behind the API for simulated ones.
"""

import asyncio
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from random import Random
from typing import Final, NamedTuple, Protocol

from cluster.history import ALL_NODES, Answer, Operation, Verb, Watch
from cluster.workload.operations import Follow, Read, Workload, Write

ATTEMPTS_MAX: Final = 4
RETRY_S: Final = 0.1
WATCH_MS: Final = 2000
IMPATIENT_MS: Final = 150
LIST_SHARE: Final = 0.1
STALE_SHARE: Final = 0.3
AVOIDED_NS: Final = 1_000_000_000
"""How long clients avoid a server after a failed request."""
VISITS: Final = 0.05
"""The chance that a client chooses among all servers, avoided ones included."""
WEIGHTS: Final = {
    Verb.EVENT: 30,
    Verb.OPEN: 12,
    Verb.CLOSE: 12,
    Verb.READY: 8,
    Verb.DOWN: 8,
    Verb.REGISTER: 12,
    Verb.DRAIN: 6,
    Verb.UNDRAIN: 4,
    Verb.CANCEL_DRAIN: 4,
    Verb.PURGE: 4,
    Verb.HOLD: 2,
    Verb.RELEASE: 6,
}
KEYLESS: Final = (Verb.READY, Verb.DOWN, Verb.MISS)
"""Writes without an idempotency key: they are never sent twice."""
UNANSWERED: Final = (Answer.FAILED, Answer.UNKNOWN)


class Request(NamedTuple):
    """One request about a node, which has a scenario's name such as `n3`.

    A read with an `after_index` is a blocking query.
    """

    op: str
    verb: Verb
    node: str
    is_stale: bool = False
    after_index: int = 0
    wait_ms: int = 0


class Reply(NamedTuple):
    """The result of one request, with the fields that the history records."""

    answer: Answer
    at_index: int = 0
    seen: str = ""
    digest: str = ""
    knows_leader: bool = True
    last_contact_ms: int = 0


class Sender(Protocol):
    """The transport through which clients send requests to real or simulated servers."""

    def node_id(self, node: str) -> str:
        """Return the node id for a scenario's node name."""

    async def send(self, server: str, request: Request) -> Reply:
        """Send a request once; errors are returned as replies, not raised."""


class Clients:
    """The clients that read, write and watch nodes during one run.

    `note` records each answer in the history. `now` returns the nanoseconds since the run began.
    """

    def __init__(
        self,
        sender: Sender,
        servers: Sequence[str],
        *,
        note: Callable[[Operation | Watch], None],
        now: Callable[[], int],
    ) -> None:
        self.sender = sender
        self._servers = servers
        self._note = note
        self._now = now
        self._avoided_until_ns: dict[str, int] = {}

    async def ask(
        self, request: Request, servers: Iterable[str], client: str = ""
    ) -> Answer:
        """Try the servers in turn, with one idempotency key, until one answers."""
        called_ns = self._now()
        attempts: list[tuple[str, Reply]] = []
        for server in servers:
            if attempts:
                await asyncio.sleep(RETRY_S)
            attempts.append((server, await self._send(server, request)))
            if attempts[-1][1].answer not in UNANSWERED or request.verb in KEYLESS:
                break
        server, reply = attempts[-1]
        answer = reply.answer
        # A node event for an absent node does not use up its idempotency key, so an
        # earlier attempt that is still in flight may be applied later.
        is_key_unused = answer is Answer.FAILED or (
            answer is Answer.ABSENT and request.verb is Verb.EVENT
        )
        if is_key_unused and any(one.answer is Answer.UNKNOWN for _, one in attempts):
            answer = Answer.UNKNOWN
        self._note(
            Operation(
                op=request.op,
                client=client or request.op,
                verb=request.verb,
                node=self.sender.node_id(request.node),
                called_ns=called_ns,
                returned_ns=self._now(),
                answer=answer,
                index=reply.at_index,
                seen=reply.seen,
                digest=reply.digest,
                server=server,
                is_stale=request.is_stale,
                attempts=len(attempts),
            )
        )
        return answer

    async def _follow(
        self, request: Request, server: str, goes_on: Callable[[], bool]
    ) -> int:
        """Repeat a blocking query until it fails or `goes_on` is false; return the latest index."""
        while goes_on():
            called_ns = self._now()
            reply = await self._send(server, request)
            self._note(
                Watch(
                    client=request.op,
                    node=self.sender.node_id(request.node),
                    server=server,
                    asked_index=request.after_index,
                    wait_ms=request.wait_ms,
                    called_ns=called_ns,
                    returned_ns=self._now(),
                    answer=reply.answer,
                    index=reply.at_index,
                    seen=reply.seen,
                    digest=reply.digest,
                    is_stale=request.is_stale,
                    knows_leader=reply.knows_leader,
                    last_contact_ms=reply.last_contact_ms,
                )
            )
            if reply.answer is not Answer.DONE:
                break
            if reply.at_index > request.after_index:
                request = request._replace(after_index=reply.at_index)
        return request.after_index

    async def _send(self, server: str, request: Request) -> Reply:
        reply = await self.sender.send(server, request)
        if reply.answer in UNANSWERED:
            self._avoided_until_ns[server] = self._now() + AVOIDED_NS
        return reply

    async def take(self, step: Write | Read | Follow, server: str) -> None:
        """Run one operation of the scenario; a `Follow` lasts until it is cancelled or fails."""
        op = f"op{step.op}"
        match step:
            case Read():
                is_stale = not step.is_consistent
                await self.ask(Request(op, Verb.READ, step.node, is_stale), [server])
            case Write():
                first = self._servers.index(server)
                last = first + (ATTEMPTS_MAX if step.is_retried else 1)
                servers = itertools.islice(itertools.cycle(self._servers), first, last)
                await self.ask(Request(op, Verb(step.verb), step.node), servers)
            case Follow():
                is_stale = not step.is_consistent
                request = Request(op, Verb.READ, step.node, is_stale, 1, step.wait_ms)
                await self._follow(request, server, lambda: True)

    async def run(
        self,
        workload: Workload,
        stop: asyncio.Event,
        *,
        seed: int,
        nodes: Sequence[str] = (),
        verbs: Sequence[Verb] = tuple(WEIGHTS),
    ) -> None:
        """Send random operations until `stop` is set, then wait for the requests in flight."""
        nodes = nodes or [f"n{number}" for number in range(workload.nodes)]
        weights = [WEIGHTS[verb] for verb in verbs]
        pause_s = workload.clients / max(workload.operations_per_s, 0.001)

        async def keep_asking(client: str) -> None:
            rng = Random(f"{seed}/{client}")  # noqa: S311  no secrets
            for count in itertools.count(1):
                if await is_set(stop, rng.uniform(0, 2 * pause_s)):
                    return
                op, node = f"{seed}-{client}-{count}", rng.choice(nodes)
                if rng.random() * 100 < workload.read_percent:
                    node = ALL_NODES if rng.random() < LIST_SHARE else node
                    request = Request(op, Verb.READ, node, rng.random() < STALE_SHARE)
                    await self.ask(request, [self._choose(rng)], client)
                else:
                    request = Request(op, rng.choices(verbs, weights)[0], node)
                    servers = self._attempts(rng, workload.retry_percent)
                    await self.ask(request, servers, client)

        async with asyncio.TaskGroup() as group:
            for number in range(workload.clients):
                group.create_task(keep_asking(f"c{number + 1}"))
            for number in range(0, workload.watchers, 2):
                node = nodes[number // 2 % len(nodes)] if number else ALL_NODES
                rng = Random(f"{seed}/w{number}")  # noqa: S311  no secrets
                is_pair = number + 1 < workload.watchers
                group.create_task(self._watch(number + 1, node, is_pair, rng, stop))

    async def _watch(
        self, number: int, node: str, is_pair: bool, rng: Random, stop: asyncio.Event
    ) -> None:
        """Watch a node, moving to another server after each failure.

        With `is_pair`, a second watcher waits for the same node on the same server with
        a shorter wait, so that one watcher leaves while the other still waits.
        """
        server = self._choose(rng)

        def is_on(here: str) -> bool:
            return server == here and not stop.is_set()

        async def keep_company() -> None:
            request = Request(f"w{number + 1}", Verb.READ, node, False, 1, IMPATIENT_MS)
            while is_pair and not await is_set(stop, RETRY_S):
                await self._follow(request, server, partial(is_on, server))

        async with asyncio.TaskGroup() as group:
            group.create_task(keep_company())
            index = 1
            while not await is_set(stop, RETRY_S):
                request = Request(f"w{number}", Verb.READ, node, False, index, WATCH_MS)
                index = await self._follow(request, server, lambda: not stop.is_set())
                server = self._choose(rng)

    def _attempts(self, rng: Random, retry_percent: int) -> Iterator[str]:
        for _ in range(ATTEMPTS_MAX):
            yield self._choose(rng)
            if rng.random() * 100 >= retry_percent:
                return

    def _choose(self, rng: Random) -> str:
        """Choose a server, usually one that has not failed a request lately."""
        now_ns, avoided = self._now(), self._avoided_until_ns
        good = [one for one in self._servers if avoided.get(one, 0) < now_ns]
        return rng.choice(good if good and rng.random() > VISITS else self._servers)


async def is_set(event: asyncio.Event, within_s: float | None) -> bool:
    """Wait for the event, and say whether it was set within `within_s` seconds."""
    try:
        async with asyncio.timeout(within_s):
            await event.wait()
    except TimeoutError:
        return False
    return True
