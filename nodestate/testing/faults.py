"""Context managers that inject faults into HTTP requests, to a cluster or to any other server."""

import asyncio
import math
import warnings
import weakref
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from functools import wraps
from types import TracebackType
from typing import Any, Final, Self, TypedDict, Unpack
from urllib.parse import urlsplit

from nodestate.client.loop_thread import LoopThread
from nodestate.client.times import in_seconds
from nodestate.local.processes import release_ports, take_free_ports
from nodestate.testing.forks import UnsharedLoop
from nodestate.testing.own_node import OwnNode
from nodestate.testing.proxy import (
    AimedFault,
    Exchange,
    Proxy,
    ProxyFault,
    RequestFault,
    plain_answer,
)
from nodestate.testing.trouble import NO_LEADER_ANSWER, HalfAnswer, needs_leader
from nodestate.testing.watch_faults import Cut, NewIndex, Stale, Stall

EXCHANGES_KEPT_MAX: Final = 40
"""How many of the latest requests are kept, to be shown in the report of a failed test."""
REQUESTS_SHOWN_MAX: Final = 10


def fault_block[**P, T](
    steps: Callable[P, Iterator[T]],
) -> Callable[P, AbstractContextManager[T]]:
    """Like `contextmanager`, but warn if the block is never entered."""

    @wraps(steps)
    def make(*args: P.args, **kwargs: P.kwargs) -> AbstractContextManager[T]:
        @contextmanager
        def entered() -> Iterator[T]:
            __tracebackhide__ = True
            unused.detach()
            yield from steps(*args, **kwargs)

        block = entered()
        text = "this fault did nothing: use it in a `with` statement"
        unused = weakref.finalize(block, warnings.warn, text, RuntimeWarning, 2)
        return block

    return make


class Which(TypedDict, total=False):
    """The options that select which requests a fault hits; by default it hits all.

    `path` is a pattern such as `/v1/node/*/drain`, without the query. Of the requests that match,
    the first `skip` pass, and the next `times` are hit. A `with` block in which no request was hit
    raises `AssertionError`, unless `required` is false.
    """

    method: str
    path: str
    skip: int
    times: int
    required: bool


class HttpFaults:
    """Injects faults into the requests that pass a set of proxies.

    Each fault is a context manager, and lasts for its `with` block. Where faults overlap, the
    newest one that matches a request wins. `run` runs an awaitable on the proxies' event loop, and
    returns its result.
    """

    def __init__(self, run: Callable[[Awaitable[Any]], Any], *proxies: Proxy) -> None:
        self.run = run
        self._proxies = proxies
        self.request_faults: list[ProxyFault] = []
        for proxy in proxies:
            proxy.faults = self.request_faults
        self.before_request: Callable[[Exchange], Awaitable[None]] | None = None
        self.exchanges: deque[Exchange] = deque(maxlen=EXCHANGES_KEPT_MAX)
        self.own_node: OwnNode | None = None
        self.key_salt = ""
        """A salt for all idempotency keys. When it changes, used keys count as new again."""
        self._seen: deque[str] = deque(maxlen=REQUESTS_SHOWN_MAX)

    def lose_answers(
        self, **which: Unpack[Which]
    ) -> AbstractContextManager[RequestFault]:
        """Let the server handle requests, then close the connection without an answer."""
        return self._breaking(which, answer=b"")

    def lose_requests(
        self, **which: Unpack[Which]
    ) -> AbstractContextManager[RequestFault]:
        """Close the connection without an answer; the server never sees the request."""
        return self._breaking(which, answer=b"", is_forwarded=False)

    def answer_with(
        self,
        status: int,
        body: str = "",
        *,
        headers: Mapping[str, str] | None = None,
        applied: bool = False,
        **which: Unpack[Which],
    ) -> AbstractContextManager[RequestFault]:
        """Answer requests with `status` and `body`, in the server's place.

        With `applied`, the server handles the request first. Otherwise it never sees the request.
        """
        check_count("status", status, 200, 599)
        answer = plain_answer(status, body, dict(headers or {}))
        return self._breaking(which, answer=answer, is_forwarded=applied)

    def slow(
        self, seconds: float | timedelta, **which: Unpack[Which]
    ) -> AbstractContextManager[RequestFault]:
        """Delay requests by `seconds`, or until the block ends if that is sooner.

        They reach the server even if their client has given up by then.
        """
        seconds = in_seconds(seconds)
        check_seconds(seconds)
        return self._breaking(which, delay_s=seconds)

    def no_leader(self, **which: Unpack[Which]) -> AbstractContextManager[RequestFault]:
        """Refuse requests at once with 503, except those that a server answers without a leader."""
        return self._breaking(
            which, answer=NO_LEADER_ANSWER, is_forwarded=False, fits=needs_leader
        )

    def half_answer(self, **which: Unpack[Which]) -> AbstractContextManager[HalfAnswer]:
        """Close connections in the middle of an answer's body, or of an event stream's next event."""
        return self._aimed(HalfAnswer, which)

    def cut(self) -> AbstractContextManager[ProxyFault]:
        """Close all open connections, and close each new connection at once."""
        return self._breaking_watches(Cut())

    def stall(self) -> AbstractContextManager[ProxyFault]:
        """Silence the open blocking queries and event streams, and close them when the block ends.

        New queries and streams work.
        """
        return self._breaking_watches(Stall())

    def new_index(self) -> AbstractContextManager[ProxyFault]:
        """Make the cluster look like another one, whose indexes are a million higher.

        Open blocking queries and event streams are closed when the block begins.
        """
        return self._breaking_watches(NewIndex())

    @fault_block
    def stale(
        self, seconds: float | timedelta = 10, *, required: bool = True
    ) -> Iterator[ProxyFault]:
        """Give one read with the parameter `stale` an outdated answer, when the block ends.

        Inside the block, the first answer to each such read is recorded. Leaving the block waits up
        to `seconds` for one of those reads to be open or come again, and gives it the recorded
        answer. If there is none, `AssertionError` is raised, unless `required` is false.
        """
        seconds = in_seconds(seconds)
        check_seconds(seconds)
        fault = Stale()
        with self._breaking_watches(fault):
            yield fault
            fault.is_due = not fault.ended.is_set()
            self.run(self.strike(fault))
            with suppress(TimeoutError):
                self.run(asyncio.wait_for(fault.ended.wait(), seconds))  # noqa: TID251  its task does nothing else
        if required and fault.is_due:
            self._expect_hit(fault, fault.name)

    def _breaking(
        self, which: Which, **effect: Any
    ) -> AbstractContextManager[RequestFault]:
        return self._aimed(RequestFault, which, **effect)

    @fault_block
    def _aimed[F: AimedFault](
        self, kind: type[F], which: Which, **effect: Any
    ) -> Iterator[F]:
        __tracebackhide__ = True
        _check_which(which)
        options: dict[str, Any] = {**which}
        is_required = options.pop("required", True)
        fault = kind(**options, **effect)
        with self._in_force(fault):
            yield fault
        if is_required:
            self._expect_hit(fault, options or "any kind")

    @fault_block
    def _breaking_watches(self, fault: ProxyFault) -> Iterator[ProxyFault]:
        __tracebackhide__ = True
        with self._in_force(fault):
            self.run(self.strike(fault))
            yield fault

    @contextmanager
    def _in_force(self, fault: ProxyFault) -> Iterator[None]:
        __tracebackhide__ = True
        if not self.request_faults:
            self._seen.clear()
        self.request_faults.append(fault)
        try:
            yield
        finally:
            self.run(self.end_request_fault(fault))

    async def strike(self, fault: ProxyFault) -> None:
        """Let the fault act on every open connection."""
        if not self._proxies:
            raise ValueError(f"{fault.name}: not with the setting http or TLS")
        for proxy in self._proxies:
            for passage in proxy.passages.values():
                fault.strike(passage)

    def _expect_hit(self, fault: ProxyFault, wanted: object) -> None:
        __tracebackhide__ = True
        if not fault.hits:
            seen = ", ".join(tuple(self._seen)) or "none"
            raise AssertionError(
                f"the fault hit no request of {wanted},"
                f" so it tested nothing (required=False allows that); the last requests: {seen}"
            )

    async def end_request_fault(self, fault: ProxyFault) -> None:
        if fault in self.request_faults:
            self.request_faults.remove(fault)
        await fault.end()

    async def _choose(self, exchange: Exchange) -> RequestFault | None:
        exchange.key_salt = self.key_salt
        self.exchanges.append(exchange)
        self._seen.append(f"{exchange.method} {exchange.path}")
        if self.before_request is not None:
            await self.before_request(exchange)
        usual = self.own_node.treatment_of(exchange) if self.own_node else None
        for fault in self.request_faults[::-1]:
            if isinstance(fault, RequestFault) and fault.takes(exchange):
                return fault
        return usual


class FaultProxy(HttpFaults):
    """A proxy that injects request faults in front of any plain HTTP server.

    Enter it with `with`, and give its `url` to the tool under test.
    """

    def __init__(self, address: str) -> None:
        parts = urlsplit(address if "://" in address else f"http://{address}")
        if parts.scheme != "http" or not parts.hostname or "@" in parts.netloc:
            raise ValueError(
                "address: must be like http://127.0.0.1:4646, without TLS or a user"
            )
        back = parts.netloc if parts.port else f"{parts.netloc}:80"
        self._ports = take_free_ports(1)
        front = f"127.0.0.1:{self._ports[0]}"
        self.url = f"http://{front}{parts.path}"
        self._proxy = Proxy(front, back, self._choose)
        self._loop = LoopThread(
            self._proxy.listen, self._proxy.close, new_loop=UnsharedLoop
        )
        super().__init__(self._loop.run, self._proxy)

    def __enter__(self) -> Self:
        self._loop.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._loop.is_running:
            self._loop.run(self._proxy.close())
        self._loop.stop()
        release_ports(self._ports)
        self._ports = []  # by a second exit, another proxy may have reserved the port


def check_count(name: str, value: object, least: int, most: float = math.inf) -> None:
    if not isinstance(value, int) or not least <= value <= most:
        bound = "" if most == math.inf else f" to {most}"
        raise ValueError(f"{name}={value!r}: must be an integer from {least}{bound}")


def check_seconds(value: object, name: str = "seconds") -> None:
    if not isinstance(value, int | float) or not 0 < value < math.inf:
        raise ValueError(f"{name}={value!r}: must be a number above 0")


def _check_which(which: Mapping[str, object]) -> None:
    for name, value in which.items():
        if name not in Which.__annotations__:
            known = ", ".join(Which.__annotations__)
            raise TypeError(f"a fault has no option {name!r}; it has {known}")
        if name in {"method", "path"} and not isinstance(value, str):
            raise TypeError(f"{name}={value!r}: must be a string")
    check_count("skip", which.get("skip", 0), 0)
    check_count("times", which.get("times", 1), 1)
