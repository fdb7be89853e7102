"""The event loop of the proxies, whose sockets a forked child closes at once.

A proxy makes most faults by closing a socket. While a child, such as a tool in a
`multiprocessing.Process`, has a copy of that socket, the port goes on listening, or the connection
stays open: the tool would hang instead of meeting the fault.
"""

import asyncio
import os
import socket
import threading
import weakref
from collections.abc import Callable
from typing import Any, Final

from typing_extensions import override

from nodestate.resolving import ResolvingLoop

_unshared: Final[weakref.WeakSet[socket.socket]] = weakref.WeakSet()
_opening: Final = threading.RLock()
"""Held during a fork, so that no socket is open without being in `_unshared`."""


class _Listener(socket.socket):
    @override
    def accept(self) -> tuple[socket.socket, Any]:
        with _opening:
            accepted, address = super().accept()
            _unshared.add(accepted)
        return accepted, address


class UnsharedLoop(ResolvingLoop):
    """Notes each socket that listens, was accepted, or connects."""

    @override
    async def create_server(  # type: ignore[override]  # at one IPv4 address alone
        self, factory: Callable[[], Any], host: str, port: int, **options: Any
    ) -> asyncio.Server:
        with _opening:
            # asyncio turns Nagle's delay off only for sockets that name their protocol.
            listener = _Listener(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP)
            _unshared.add(listener)
        try:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind((host, port))
        except OSError:
            listener.close()
            raise
        return await super().create_server(factory, sock=listener, **options)

    @override
    async def sock_connect(self, sock: socket.socket, address: Any) -> None:
        with _opening:
            _unshared.add(sock)
        await super().sock_connect(sock, address)


def _close_copies() -> None:
    """Close only the descriptors: a transport would also change the parent's selector."""
    _opening.release()
    for one in _unshared:
        if one.fileno() != -1:
            os.close(one.detach())


os.register_at_fork(
    before=_opening.acquire,
    after_in_parent=_opening.release,
    after_in_child=_close_copies,
)
