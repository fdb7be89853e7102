"""A read: its options, its answer, and the watch that repeats it."""

from collections.abc import Awaitable, Callable, Coroutine, Generator
from datetime import timedelta
from math import ceil
from types import TracebackType
from typing import Any, Final, Self, TypedDict, override

import msgspec
from msgspec.structs import replace

from nodestate.client.messages import differ
from nodestate.client.times import Time, in_seconds, time_text
from nodestate.wire.waits import WATCH_WAIT_S

BLOCKING_WAIT_S_DEFAULT: Final = 300.0
"""The total duration of a blocking query without `wait_s`, over all its requests."""
_JITTER_PART: Final = 16  # a server adds up to a sixteenth to a wait


def nonempty_strings(**values: object) -> dict[str, str]:
    """Return the values as strings for a query, body or header, without empty, zero or false ones."""
    return {
        name: "true" if value is True else str(value)
        for name, value in values.items()
        if value
    }


def check_position(after: str | None) -> None:
    """Refuse an `after` that is no position. Taken for "from the start", it would hide a gap."""
    if not isinstance(after, str | None):
        raise TypeError(f"after={after!r}: expected the text of a `position`")
    if after == "":
        raise ValueError("`after` is empty: only a list's first page has a `position`")


def check_strings(name: str, values: tuple[object, ...]) -> None:
    """Raise `TypeError` unless each argument of the parameter `*name` is a string."""
    for value in values:
        if not isinstance(value, str):
            raise TypeError(
                f"{name}: each argument must be a string, not a {type(value).__name__};"
                f" write *{name} to pass a list"
            )


class ListOptions(TypedDict, total=False):
    """Options that every list accepts.

    `prefix` matches ids; `filter` is an expression such as `Status == "ready"`. With
    `per_page`, the answer's `next_token` starts the next page.
    """

    prefix: str
    filter: str
    per_page: int
    next_token: str
    reverse: bool


class Query(msgspec.Struct, frozen=True, kw_only=True):
    """Blocking and consistency options of a read.

    With `index`, the read waits for a higher index, for up to `wait_s` seconds. Without `wait_s` it
    waits for five minutes, in requests of 25 seconds, which proxies allow.

    A read sees every acknowledged write, unless the servers' `read_consistency` says otherwise.
    `consistent=True` insists on that. With `consistent=False`, the server answers without asking
    the leader, and may lack the last writes. A `stale` read is answered even without a leader.

    With `at` (a time; as text, RFC 3339) or `at_index`, nodes, jobs and allocations are read as
    they were then. `cluster_id` names the cluster that `index` came from: a server of another
    cluster answers at once.
    """

    index: int = 0
    wait_s: float | timedelta = 0.0
    stale: bool = False
    consistent: bool | None = None
    at: Time = ""
    at_index: int | None = None
    cluster_id: str = ""

    def parameters(self) -> dict[str, str]:
        """Return the URL's query parameters."""
        wait_s = in_seconds(self.wait_s)
        return nonempty_strings(
            index=max(self.index, 0),
            wait=f"{ceil(wait_s * 1000)}ms" if wait_s > 0 else "",
            stale=self.stale,
            consistent="false" if self.consistent is False else self.consistent,
            at=time_text(self.at),
            at_index="" if self.at_index is None else str(self.at_index),
        )

    @property
    def is_past(self) -> bool:
        return bool(time_text(self.at)) or self.at_index is not None

    def longest_wait_s(self) -> float:
        """Return how long the server may block, including its jitter."""
        if self.index <= 0:
            return 0.0
        wait_s = in_seconds(self.wait_s) or BLOCKING_WAIT_S_DEFAULT
        return wait_s + wait_s / _JITTER_PART


NOW: Final = Query()


class Read[T](msgspec.Struct, frozen=True, kw_only=True):
    """A value with its index, the server's freshness, and the raw body.

    For a read of the past, `at_index` is the index whose state is shown. `warnings` has all
    of this answer's warnings, even those that `on_warning` was given before. For a list that
    takes `since`, such as `agents.allocations`, `cursor` is the next `since`, and
    `is_partial` says that the value has only the changes. `position` is the `after` of an event
    stream with all later changes; only a list's first page has one.
    """

    value: T
    body: bytes
    index: int
    known_leader: bool
    last_contact_ms: int
    next_token: str = ""
    at_index: int | None = None
    warnings: tuple[str, ...] = ()
    cursor: str = ""
    is_partial: bool = False
    cluster_id: str = ""
    position: str = ""


type Ask[T] = Callable[[Query], Awaitable[Read[T]]]


class Reading[T](Coroutine[Any, Any, T]):
    """A read that is sent when it is awaited.

        node = await client.nodes.read(node_id)            the value
        read = await client.nodes.read(node_id).answer()   with index, freshness and body
        async for node in client.nodes.read(node_id).watch():   and each newer one

    It implements the coroutine protocol, so that `asyncio.create_task` accepts it.
    """

    def __init__(
        self, ask: Ask[T], query: Query, servers: int, watching: Ask[T] | None = None
    ) -> None:
        """Take the function `ask`, which sends one query; watches use `watching` if given.

        `servers`, the number of the client's addresses, matters only to watches: after that many
        outdated answers, a watch starts over with a consistent read.
        """
        self.ask = ask
        self._watching = watching or ask
        self._query = query
        self._servers = servers
        self._running: Coroutine[Any, Any, T] | None = None

    async def answer(self) -> Read[T]:
        """Return the value with its index and the server's freshness."""
        return await self.ask(self._query)

    def watch(self, *, wait_s: float | timedelta = WATCH_WAIT_S) -> Watch[T]:
        """Iterate over the current value and each later one.

        If the query has an `index`, begin with the first value that is newer.
        """
        return Watch(self._watching, self._query, wait_s=wait_s, servers=self._servers)

    async def _value(self) -> T:
        return (await self.answer()).value

    @override
    def __await__(self) -> Generator[Any, None, T]:
        return self._value().__await__()

    @override
    def send(self, value: Any) -> Any:
        return self._begun().send(value)

    @override
    def throw(
        self,
        typ: Any,
        val: BaseException | object = None,
        tb: TracebackType | None = None,
    ) -> Any:
        if val is None and tb is None:  # the other form is deprecated
            return self._begun().throw(typ)
        return self._begun().throw(typ, val, tb)

    @override
    def close(self) -> None:
        if self._running is not None:
            self._running.close()

    def _begun(self) -> Coroutine[Any, Any, T]:
        if self._running is None:
            self._running = self._value()
        return self._running


class Watch[T]:
    """Yields the current value, then each newer one.

    After an error or cancellation, iterating again resumes at the same index.
    """

    def __init__(
        self,
        ask: Ask[T],
        query: Query = NOW,
        *,
        wait_s: float | timedelta = WATCH_WAIT_S,
        servers: int = 1,
    ) -> None:
        """Start after the query's index, or with the current value if it has none.

        `wait_s` is the duration of each blocking query, not a limit on the watch. `servers` is
        the number of the client's addresses: after that many outdated answers from servers that
        have a leader, the watch starts over with a consistent read.
        """
        self.index = query.index
        self._ask = ask
        self._query = query
        self._wait_s = wait_s
        self._servers = servers
        self._behind_count = 0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        """Wait for a newer value. A value from another cluster always counts as newer."""
        while True:
            query = replace(self._query, index=self.index, wait_s=self._wait_s)
            if self._behind_count >= self._servers:
                query = replace(query, index=0, stale=False, consistent=True)
            read = await self._ask(query)
            self._query = replace(self._query, cluster_id=read.cluster_id)
            if not query.index or differ(read.cluster_id, query.cluster_id):
                self.index = 0
            if self._is_newer(read.index, has_leader=read.known_leader):
                return read.value

    def _is_newer(self, index: int, *, has_leader: bool) -> bool:
        """Say whether an answer is newer than the last, and remember its index.

        A lower index usually comes from a lagging server, but the state may also have been
        replaced. So lower indexes from servers with a leader are counted. After as many as
        there are servers, `__anext__` starts over with a consistent read.
        """
        if index < self.index:
            if has_leader:
                self._behind_count += 1
            return False
        self._behind_count = 0
        if index == self.index and index > 0:
            return False
        # Index 0 does not block, and would make a busy loop.
        self.index = max(index, 1)
        return True
