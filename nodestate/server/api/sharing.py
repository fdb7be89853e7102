"""Lets concurrent identical requests share one computation, or one encoded list."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakValueDictionary

from nodestate.server.api.replies import Body
from nodestate.server.calls.caller import Caller


class _Share[T]:
    """The lock and the result of one computation; it lives while any request runs or awaits it."""

    __slots__ = ("__weakref__", "lock", "result")

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.result: T | None = None


class SharedWork[T]:
    """Gives concurrent requests with the same key the result of the first one's work."""

    def __init__(self) -> None:
        self._shares: WeakValueDictionary[Hashable, _Share[T]] = WeakValueDictionary()

    async def result(self, key: Hashable, work: Callable[[], Awaitable[T]]) -> T:
        """Return the result of `work`, which runs once for all concurrent calls with this key.

        If `work` raises, only its own caller gets the error, and the next caller runs its
        `work`.
        """
        share = self._shares.setdefault(key, _Share())
        # A lock lets one request go on in each turn of the event loop. A shared future would
        # resume all of them in one turn, and each would send its answer in that turn.
        async with share.lock:
            if share.result is None:
                share.result = await work()
            return share.result


class Readers:
    """Tracks the requests that await one piece of work, and cancels it once all have hung up.

    If the work ended when the first caller left, the next caller would start it again, with less
    time left.
    """

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()
        self._present: set[Caller] = set()

    @contextmanager
    def including(self, call: Caller) -> Iterator[None]:
        if call.is_gone():
            raise ConnectionResetError("the client has gone")

        def note_gone() -> None:
            self._present.discard(call)
            if not self._present:
                while self._tasks:
                    self._tasks.pop().cancel()

        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        self._present.add(call)
        call.call_when_gone(note_gone)
        try:
            yield
        finally:
            call.call_when_gone(None)
            self._tasks.discard(task)
            note_gone()


class SharedList(Body):
    """The encoded body of a list, with the header lines of its answer."""

    __slots__ = ("__weakref__", "headers")

    def __init__(self, headers: bytes, plain: bytes) -> None:
        super().__init__(plain)
        self.headers = headers


class SharedLists:
    """Shares a filtered or paged list among identical requests, while it is being sent."""

    def __init__(self) -> None:
        self._making: SharedWork[SharedList] = SharedWork()
        self._known: WeakValueDictionary[Hashable, SharedList] = WeakValueDictionary()

    async def at(
        self,
        index: Callable[[], int],
        asked: Hashable,
        make: Callable[[], Awaitable[tuple[bytes, Body]]],
    ) -> SharedList:
        """Return the list for the request key `asked`, as of the state's current index or later.

        `index` returns the current index. `make` returns the header lines and the body, and is
        called only if no identical request has the list for that index. `make` must take all
        that it needs from the state before its first `await`, after which the state may have
        changed.
        """
        key = asked, index()
        known = self._known.get(key)
        if known is not None:
            return known

        async def make_known() -> SharedList:
            headers, body = await make()
            made = SharedList(headers, body.plain)
            self._known[key] = made
            return made

        return await self._making.result(key, make_known)
