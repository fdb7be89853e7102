"""A cache of nodes that keeps itself up to date, with `GET /v1/nodes?since=`.

`_ListReader` gets answers from the servers, and `_NodeCache` applies them. `FollowedNodes`
runs the two in a task, and `Changes` iterates over what has changed in the cache.
"""

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, ItemsView, Iterator, Mapping, ValuesView
from datetime import timedelta
from typing import Final, NoReturn, Self, override
from weakref import WeakSet

from msgspec import Raw, Struct, ValidationError
from msgspec.structs import replace

from nodestate.client.decoding import decode_answer
from nodestate.client.reads import Query, Read
from nodestate.client.times import in_seconds
from nodestate.client.transport import Transport
from nodestate.clock import Pace
from nodestate.errors import ResponseError, UnreachableError, is_temporary
from nodestate.model.node import Node

WAIT_S: Final = 1.0
"""The wait of each blocking query, and the pause after a failure.

It is short because only an answer shows that the cache is still current.
"""
SLACK_S_MAX: Final = 120.0
"""A request's timeout grows by the cache's age, up to this many seconds.

With a fixed timeout, a whole list that takes longer would be asked for again for ever.
"""
UNTIL_S: Final = 30.0
NO_CURSOR: Final = "this server cannot follow nodes: its answer has no cursor"
_CONSISTENT: Final = Query(consistent=True)
# Any index makes a query block; the cursor says which changes it waits for.
_BLOCKING: Final = Query(index=1, wait_s=WAIT_S)


class _Answer(Struct, frozen=True):
    """A server's list of nodes, with the cursor and the time of the request for it."""

    read: Read[list[Raw]]
    since: str
    asked_at_s: float


class _NodeCache:
    """The nodes, and the index, cursor and cluster of the last answer that was applied."""

    def __init__(self, calls: Transport) -> None:
        self._clock = calls.clock
        self._warn_once = calls.connections.warn_once
        self.nodes: dict[str, Node] = {}
        self.index = 0
        self.cursor = ""
        self.cluster_id = ""
        self._current_at_s = -SLACK_S_MAX  # so the first request gets the most slack
        self.iterators: WeakSet[Changes] = WeakSet()
        self.wake_iterators = asyncio.Event()

    @property
    def age_s(self) -> float:
        return self._clock.monotonic_s() - self._current_at_s

    async def apply(self, answer: _Answer) -> None:
        """Apply an answer, unless another answer has moved the cursor since its request."""
        read = answer.read
        changed = await self._changed_by(read)
        # The background task and `until` ask at the same time. The answer that arrives
        # last may be the older one, and would take the cache back.
        if answer.since != self.cursor:
            return
        for node_id, new in changed.items():
            for iterator in self.iterators:
                iterator.note(node_id, self.nodes.get(node_id), new)
            if new is None:
                self.nodes.pop(node_id, None)
            else:
                self.nodes[node_id] = new
        self.index = read.index
        self.cursor = read.cursor
        self.cluster_id = read.cluster_id
        self._current_at_s = answer.asked_at_s - read.last_contact_ms / 1000
        self.wake_iterators.set()

    async def _changed_by(self, read: Read[list[Raw]]) -> dict[str, Node | None]:
        """Return the nodes in which an answer differs from the cache, `None` if removed.

        A node that cannot be decoded is reported, and counts as unchanged.
        """
        changed: dict[str, Node | None] = {}
        if not read.is_partial:
            # A whole list removes every node that it does not name.
            changed = dict.fromkeys(self.nodes)
        pace = Pace(self._clock)
        for entry in map(bytes, read.value):
            fields = decode_answer(entry, dict[str, Raw])
            node_id = decode_answer(bytes(fields["ID"]), str)
            old = self.nodes.get(node_id)
            try:
                new = None if "Removed" in fields else decode_answer(entry, Node)
            except ValidationError as error:
                self._warn_once(f"cannot decode node {node_id}: {error}")
                new = old
            if new == old:
                changed.pop(node_id, None)
            else:
                changed[node_id] = new
            await pace.pause_if_due()
        return changed


class _ListReader:
    """Asks the servers for the changes that a cache lacks, and retries after failures."""

    def __init__(
        self, calls: Transport, chosen: dict[str, str], cache: _NodeCache
    ) -> None:
        self._calls = calls
        self._parameters = {**chosen, "fields": "*", "stale": "false"}
        self._cache = cache

    async def next_answer(self, query: Query) -> _Answer:
        """Ask one server after another, with pauses, until one answers.

        Raises a server's refusal, such as that of a revoked token. Raises `ResponseError` too if
        the answer has no cursor, as from Nomad: such a list has stubs, and not whole nodes.
        """
        while True:
            try:
                answer = await self._ask(query)
            except (ResponseError, UnreachableError) as error:
                if not is_temporary(error):
                    raise
                self._calls.connections.warn_once(f"cannot follow the nodes: {error}")
                self._calls.move_on(error.address)
                await self._calls.clock.sleep(WAIT_S)
                continue
            if not answer.read.cursor:
                raise ResponseError(400, NO_CURSOR)
            return answer

    async def _ask(self, query: Query) -> _Answer:
        since = self._cache.cursor
        asked_at_s = self._calls.clock.monotonic_s()
        reading = self._calls.read(
            "/v1/nodes",
            list[Raw],
            replace(query, cluster_id=self._cache.cluster_id),
            {**self._parameters, "since": since},
            slack_s=min(self._cache.age_s, SLACK_S_MAX),
        )
        return _Answer(await reading.answer(), since, asked_at_s)


class NodeMapping(Mapping[str, Node]):
    """Nodes by id. Iterating is safe while the nodes change, even on another thread."""

    def _current(self) -> dict[str, Node]:
        raise NotImplementedError

    @override
    def __getitem__(self, node_id: str) -> Node:
        return self._current()[node_id]

    @override
    def __len__(self) -> int:
        return len(self._current())

    @override
    def __iter__(self) -> Iterator[str]:
        # Iterate over a copy of the ids, and skip those that are removed meanwhile.
        return filter(self._current().__contains__, list(self._current()))

    @override
    def values(self) -> ValuesView[Node]:
        return self._current().copy().values()

    @override
    def items(self) -> ItemsView[str, Node]:
        return self._current().copy().items()


class FollowedNodes(NodeMapping):
    """Whole nodes by id, kept up to date inside an `async with` block.

    If a server refuses an update, as for a revoked token, every later use raises that error.
    """

    def __init__(
        self, calls: Transport, chosen: dict[str, str], wait_s: float | timedelta
    ) -> None:
        self._calls = calls
        self._wait_s = wait_s
        self._cache = _NodeCache(calls)
        self._reader = _ListReader(calls, chosen, self._cache)
        self._task: asyncio.Task[NoReturn] | None = None

    async def __aenter__(self) -> Self:
        await self.until(0, wait_s=self._wait_s)
        self._task = asyncio.create_task(self._keep_up())
        self._task.add_done_callback(lambda _: self._cache.wake_iterators.set())
        self._calls.tasks.add(self._task)
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._task is not None
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    @property
    def index(self) -> int:
        """Return the index of the last answer that the cache has applied."""
        return self._cache.index

    @property
    def age_s(self) -> float:
        """Return how many seconds the cache may lag: it has every change older than that."""
        return self._cache.age_s

    def changes(self) -> AsyncIterator[tuple[Node | None, Node | None]]:
        """Yield `(old, new)` for each node that changes, with `None` for an absent node.

        The nodes that are already in the cache come first, as `(None, node)`. A node's unread
        changes are merged into one pair, or into none if they cancel out.
        """
        return Changes(self, self._cache)

    async def until(self, index: int, *, wait_s: float | timedelta = UNTIL_S) -> None:
        """Return once the cache shows the write with this index; with 0, all writes so far.

        Raises `UnreachableError` if that takes longer than `wait_s`, and `RuntimeError` after
        the `with` block has ended. Raises `ResponseError` if a server refuses this read, or has
        refused an earlier update.
        """
        if self._has_ended():
            raise RuntimeError("the block of this `follow()` has ended")
        try:
            async with asyncio.timeout(in_seconds(wait_s)):
                while index <= 0 or self._cache.index < index:
                    answer = await self._reader.next_answer(_CONSISTENT)
                    await self._cache.apply(answer)
                    # A consistent answer shows the write, so its index is enough. A write
                    # may change no node, and then no list ever has the write's own index.
                    index = answer.read.index
        except TimeoutError:
            text = f"no current list of nodes within {in_seconds(wait_s):g} s"
            raise UnreachableError(text) from None

    @override
    def _current(self) -> dict[str, Node]:
        if self._task is None:
            raise RuntimeError("use it as a context: `with client.nodes.follow() as …`")
        self._has_ended()  # raises the error that has ended the updates, if any
        return self._cache.nodes

    def _has_ended(self) -> bool:
        """Say whether the updates were cancelled; if an error ended them, raise it."""
        if self._task is None or not self._task.done():
            return False
        if not self._task.cancelled():
            self._task.result()
        return True

    async def _keep_up(self) -> NoReturn:
        while True:
            # In one expression, so that no huge answer is kept during the next wait.
            await self._cache.apply(await self._reader.next_answer(_BLOCKING))


class Changes(AsyncIterator[tuple[Node | None, Node | None]]):
    """Iterates over the changes of a cache, and merges a node's changes that are unread.

    This is not a generator, because cancelling a wait for the next change would end a generator.
    """

    def __init__(self, followed: FollowedNodes, cache: _NodeCache) -> None:
        self._followed = followed
        self._cache = cache
        self._unread: OrderedDict[str, Node | None] = OrderedDict()
        """For each node with an unread change, the node as it was before that change."""

    def note(self, node_id: str, old: Node | None, new: Node | None) -> None:
        """Record a change. If it undoes all the node's unread changes, forget those."""
        last_seen = self._unread.setdefault(node_id, old)
        if last_seen == new:
            del self._unread[node_id]

    @override
    async def __anext__(self) -> tuple[Node | None, Node | None]:
        if self not in self._cache.iterators:
            self._cache.iterators.add(self)
            self._unread = OrderedDict.fromkeys(self._followed)
        while not self._followed._has_ended():  # noqa: SLF001  not for the cache's users
            if self._unread:
                node_id, old = self._unread.popitem(last=False)
                return old, self._followed.get(node_id)
            self._cache.wake_iterators.clear()
            await self._cache.wake_iterators.wait()
        raise StopAsyncIteration
