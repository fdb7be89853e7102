"""An event loop for the proxies, whose sockets are closed at once in any forked child.

A proxy injects most faults by closing a socket. While a child, such as a tool in a
`multiprocessing.Process`, has a copy of that socket, the port goes on listening, or the connection
stays open: the tool would hang instead of meeting the fault.
"""

import asyncio
import os
import socket
import threading
import weakref
from collections.abc import Callable
from typing import Any, Final, override

from nodestate.system.resolving import ResolvingLoop

_unshared: Final[weakref.WeakSet[socket.socket]] = weakref.WeakSet()
without_fork: Final = threading.RLock()
"""A lock that keeps other threads from forking.

Hold it until a new socket is in `_unshared`, so that no child inherits the socket before that. Hold
it around the start of a process too. `Popen` waits until a pipe of its own is closed, and a child
that is forked just then would keep that pipe open for life.
"""


class _Listener(socket.socket):
    @override
    def accept(self) -> tuple[socket.socket, Any]:
        with without_fork:
            accepted, address = super().accept()
            _unshared.add(accepted)
        return accepted, address


class UnsharedLoop(ResolvingLoop):
    """An event loop that records its sockets, so that a forked child can close its copies.

    It records each socket that listens, was accepted, or connects.
    """

    @override
    async def create_server(  # type: ignore[override]  # at one address alone
        self, factory: Callable[[], Any], host: str, port: int, **options: Any
    ) -> asyncio.Server:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        with without_fork:
            # asyncio turns Nagle's delay off only for sockets that name their protocol.
            listener = _Listener(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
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
        with without_fork:
            _unshared.add(sock)
        await super().sock_connect(sock, address)


def _close_copies() -> None:
    """In a forked child, close the inherited copies of the proxies' sockets.

    Only the descriptors are closed: closing a transport would also change the parent's selector.
    """
    without_fork.release()
    for one in _unshared:
        if one.fileno() != -1:
            os.close(one.detach())


os.register_at_fork(
    before=without_fork.acquire,
    after_in_parent=without_fork.release,
    after_in_child=_close_copies,
)
