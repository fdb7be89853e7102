"""Looks up host names, each on a thread of its own.

A look-up cannot be cancelled, and takes 5 s or more while a name server is silent. An event loop
has too few threads for such look-ups: uvloop runs only two at once, and even a connection to an IP
address waits behind them. A loop also waits for its threads before it closes.
"""

import _thread
import asyncio
import ipaddress
import socket
from collections.abc import Coroutine
from concurrent.futures import Future
from functools import cached_property
from typing import Any, Final, override

from nodestate.system.portable import BLOCK_S_MAX, LOOP_SOCKETS_MAX, loop_time_s

LOOK_UPS_MAX: Final = 64
"""The maximum number of look-ups that one resolver runs at once, including those whose callers have
left."""

_Host = str | bytes | None
_Port = str | bytes | int | None
_Question = tuple[_Host, _Port, int, int, int, int]
"""The arguments of `socket.getaddrinfo`."""


class NameResolver:
    """Resolves host names without blocking the event loop, with one thread for each look-up.

    Callers with the same arguments share a running look-up. No answer is cached.
    """

    def __init__(self) -> None:
        self._running: dict[_Question, Future[list[Any]]] = {}

    async def look_up(
        self,
        host: _Host,
        port: _Port,
        *,
        family: int = 0,
        type: int = 0,  # noqa: A002  as in `socket.getaddrinfo`
        proto: int = 0,
        flags: int = 0,
    ) -> list[Any]:
        """Return or raise what `socket.getaddrinfo` does; the caller sets the deadline."""
        if _is_ip_address(host):
            flags |= socket.AI_NUMERICHOST
            return socket.getaddrinfo(host, port, family, type, proto, flags)
        question = (host, port, family, type, proto, flags)
        answer = self._running.get(question) or self._start(question)
        return list(await asyncio.wrap_future(answer))

    def _start(self, question: _Question) -> Future[list[Any]]:
        if len(self._running) >= LOOK_UPS_MAX:
            reason = f"{LOOK_UPS_MAX} look-ups wait for a name server (LOOK_UPS_MAX)"
            raise socket.gaierror(socket.EAI_AGAIN, reason)
        answer: Future[list[Any]] = Future()
        # A running future cannot be cancelled, so a caller who leaves fails no other caller.
        answer.set_running_or_notify_cancel()
        self._running[question] = answer
        try:
            # `Thread.start` would wait for ever if the new thread ran out of memory.
            _thread.start_new_thread(self._ask, (question, answer))
        except RuntimeError as error:
            del self._running[question]
            raise socket.gaierror(socket.EAI_AGAIN, str(error)) from error
        return answer

    def _ask(self, question: _Question, answer: Future[list[Any]]) -> None:
        try:
            found = socket.getaddrinfo(*question)
        except Exception as error:  # noqa: BLE001  raised again in each caller
            self._running.pop(question, None)
            answer.set_exception(error)
        else:
            self._running.pop(question, None)
            answer.set_result(found)


def _is_ip_address(host: _Host) -> bool:
    try:
        ipaddress.ip_address(str(host))
    except ValueError:
        return False
    return True


class ResolverMixin:
    """Makes an event loop, and so the libraries on that loop, use a `NameResolver`."""

    @cached_property
    def _resolver(self) -> NameResolver:
        return NameResolver()

    async def getaddrinfo(self, host: _Host, port: _Port, **hints: int) -> list[Any]:
        return await self._resolver.look_up(host, port, **hints)


class ResolvingLoop(ResolverMixin, asyncio.SelectorEventLoop):
    """An event loop that uses a `NameResolver`; commands, the agent and `SyncClient` run on it."""

    _sockets: tuple[socket.socket, ...] = ()

    @classmethod
    def run[T](cls, main: Coroutine[Any, Any, T]) -> T:
        """Like `asyncio.run`, but on a `ResolvingLoop`.

        A simulation in virtual time replaces both this method and `asyncio.run`.
        """
        with asyncio.Runner(loop_factory=cls) as runner:
            if BLOCK_S_MAX is not None:
                _keep_waking(runner.get_loop(), BLOCK_S_MAX)
            return runner.run(main)

    @override
    def time(self) -> float:
        """Return the loop's time, which advances even if a test freezes `time.monotonic`.

        Otherwise no timer would ever be due in such a test.
        """
        return loop_time_s()

    @override
    async def sock_connect(self, sock: socket.socket, address: Any) -> None:
        """Connect, or raise `OSError` if the loop already has `LOOP_SOCKETS_MAX` connections.

        On Windows, too many sockets would end the loop, and all of its callers would hang.
        """
        if LOOP_SOCKETS_MAX is not None:
            others = [one for one in self._sockets if one.fileno() != -1]
            if len(others) >= LOOP_SOCKETS_MAX:
                raise OSError(
                    f"{LOOP_SOCKETS_MAX} connections are open (LOOP_SOCKETS_MAX)"
                )
            self._sockets = (*others, sock)
        await super().sock_connect(sock, address)


def _keep_waking(loop: asyncio.AbstractEventLoop, every_s: float) -> None:
    loop.call_later(every_s, _keep_waking, loop, every_s)
