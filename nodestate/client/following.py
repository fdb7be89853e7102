"""A cache of nodes that keeps itself up to date, with `GET /v1/nodes?since=`."""
# ruff: noqa: SLF001  a reader of changes is a part of its cache

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, ItemsView, Iterator, Mapping, ValuesView
from datetime import timedelta
from typing import Any, Final, NoReturn, Self
from weakref import WeakSet

from msgspec import Raw, ValidationError
from typing_extensions import override

from nodestate.client.decoding import decode_answer
from nodestate.client.reads import Query, Read
from nodestate.client.times import in_seconds
from nodestate.client.transport import Transport
from nodestate.clock import Pace
from nodestate.errors import ResponseError, UnreachableError, is_temporary
from nodestate.model.node import Node

WAIT_S: Final = 1.0
"""Of each blocking query: short, because only an answer says how old the cache is."""
SLACK_S_MAX: Final = 120.0
"""An answer may take as much longer as the cache is old: it may be a huge whole list."""
UNTIL_S: Final = 30.0
TOO_OLD: Final = "this server is too old to follow nodes: upgrade all servers"


class NodeMapping(Mapping[str, Node]):
    """Nodes by id, which may change while they are iterated, even on another thread."""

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
        return filter(self._current().__contains__, list(self._current()))

    @override
    def values(self) -> ValuesView[Node]:
        return self._current().copy().values()

    @override
    def items(self) -> ItemsView[str, Node]:
        return self._current().copy().items()


class FollowedNodes(NodeMapping):
    """Whole nodes by id, for `async with`. After a server's refusal, each read raises it."""

    def __init__(
        self, calls: Transport, chosen: dict[str, str], wait_s: float | timedelta
    ) -> None:
        self.index = 0
        self._calls = calls
        self._wait_s = wait_s
        self._parameters = {**chosen, "fields": "*", "stale": "false", "since": ""}
        self._nodes: dict[str, Node] = {}
        self._current_at_s = -SLACK_S_MAX
        self._cluster_id = ""
        self._too_old_count = 0
        self._readers: WeakSet[Changes] = WeakSet()
        self._news = asyncio.Event()
        self._task: asyncio.Task[NoReturn] | None = None

    async def __aenter__(self) -> Self:
        await self.until(0, wait_s=self._wait_s)
        self._task = asyncio.create_task(self._keep_up())
        self._task.add_done_callback(lambda _: self._news.set())
        self._calls.tasks.add(self._task)
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._task is not None
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)

    @property
    def age_s(self) -> float:
        """Return how old the cache may be: it has every change that is older."""
        return self._calls.clock.monotonic_s() - self._current_at_s

    def changes(self) -> AsyncIterator[tuple[Node | None, Node | None]]:
        """Yield old and new nodes, `None` if absent; first the nodes that are there."""
        return Changes(self)

    async def until(self, index: int, *, wait_s: float | timedelta = UNTIL_S) -> None:
        """Return once the cache shows the write with this index; with 0, all writes so far."""
        if self._has_ended():
            raise RuntimeError("the block of this `follow()` has ended")
        try:
            async with asyncio.timeout(in_seconds(wait_s)):
                while not 0 < index <= self.index:
                    # A write may change no node, and then no list ever has its index.
                    index = await self._update(consistent=True)
        except TimeoutError:
            text = f"no current list of nodes within {in_seconds(wait_s):g} s"
            raise UnreachableError(text) from None

    @override
    def _current(self) -> dict[str, Node]:
        if self._task is None:
            raise RuntimeError("use it as a context: `with client.nodes.follow() as …`")
        self._has_ended()
        return self._nodes

    def _has_ended(self) -> bool:
        """Say whether the block was left; raise the error if one has ended the task."""
        if self._task is None or not self._task.done():
            return False
        if not self._task.cancelled():
            self._task.result()
        return True

    async def _keep_up(self) -> NoReturn:
        while True:
            await self._update(index=1, wait_s=WAIT_S)

    async def _update(self, **options: Any) -> int:
        """Apply one answer, unless another has come first; return its index, 0 without one."""
        sent, asked_at_s = self._parameters, self._calls.clock.monotonic_s()
        query = Query(cluster_id=self._cluster_id, **options)
        if (read := await self._ask(query, sent)) is None:
            return 0
        changed = await self._changed_by(read)
        if sent["since"] != self._parameters["since"]:
            return read.index
        for node_id, new in changed.items():
            for reader in self._readers:
                if reader.told.setdefault(node_id, self._nodes.get(node_id)) == new:
                    del reader.told[node_id]
            if new is None:
                self._nodes.pop(node_id, None)
            else:
                self._nodes[node_id] = new
        self.index, self._parameters = read.index, {**sent, "since": read.cursor}
        self._current_at_s = asked_at_s - read.last_contact_ms / 1000
        self._cluster_id = read.cluster_id
        self._news.set()
        return read.index

    async def _ask(self, query: Query, sent: dict[str, str]) -> Read[list[Raw]] | None:
        """Raise a refusal; after a failure that may pass, pause and return `None`."""
        calls, slack_s = self._calls, min(self.age_s, SLACK_S_MAX)
        reading = calls.read("/v1/nodes", list[Raw], query, sent, slack_s=slack_s)
        try:
            if (read := await reading.answer()).cursor:
                return read
            reason, address = TOO_OLD, calls.address
        except (ResponseError, UnreachableError) as error:
            reason = TOO_OLD if 'unknown field "*"' in str(error) else str(error)
            address = error.address
            if reason != TOO_OLD and not is_temporary(error):
                raise
        # During an upgrade another server may be new enough. Once begun, wait for one.
        self._too_old_count += reason == TOO_OLD
        if self._task is None and self._too_old_count >= len(calls.addresses):
            raise ResponseError(400, TOO_OLD)
        calls.connections.warn_once(f"cannot follow the nodes: {reason}")
        calls.move_on(address)
        await calls.clock.sleep(WAIT_S)
        return None

    async def _changed_by(self, read: Read[list[Raw]]) -> dict[str, Node | None]:
        """Return the nodes in which an answer differs from the cache, `None` if gone."""
        changed = dict.fromkeys(() if read.is_partial else self._nodes)
        pace, warn = Pace(self._calls.clock), self._calls.connections.warn_once
        for entry in map(bytes, read.value):
            keys = decode_answer(entry, dict[str, Raw])
            node_id = decode_answer(bytes(keys["ID"]), str)
            new = old = self._nodes.get(node_id)
            try:
                new = None if "Removed" in keys else decode_answer(entry, Node)
            except ValidationError as error:
                warn(f"cannot decode node {node_id}: {error}")
            changed[node_id] = new
            if new == old:
                del changed[node_id]
            await pace.pause_if_due()
        return changed


class Changes(AsyncIterator[tuple[Node | None, Node | None]]):
    """One reader's changes. Not a generator, which a cancelled wait would end."""

    def __init__(self, followed: FollowedNodes) -> None:
        self._followed = followed
        self.told: OrderedDict[str, Node | None] = OrderedDict()
        """Of each node that has changed since, what this reader has last been told."""

    @override
    async def __anext__(self) -> tuple[Node | None, Node | None]:
        followed = self._followed
        if self not in followed._readers:
            followed._readers.add(self)
            self.told = OrderedDict.fromkeys(followed)
        while not followed._has_ended():
            if self.told:
                node_id, old = self.told.popitem(last=False)
                return old, followed.get(node_id)
            followed._news.clear()
            await followed._news.wait()
        raise StopAsyncIteration
