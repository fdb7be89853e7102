"""Shared by the listeners: the limit on TLS handshakes, and the watch for a ClientHello.

Answering a ClientHello takes up to 3 ms, and a thousand answers in one iteration of the event loop
would cost the leader its majority. So a listener begins only a few handshakes in each iteration.
That limits the answers only if each ClientHello has arrived when its handshake begins. But busy
clients connect first, and send their ClientHello much later.

A socket's handshake therefore does not begin until its first TLS record has arrived. Until then the
socket does not count against the limit, and delays no other client. Common clients send their
ClientHello in one record.

The later steps of a handshake are not limited, although the check of a client's certificate costs
as much as the answer to the ClientHello, or more. Pacing those steps would need the event loop's
`SSLProtocol`, which is not public in asyncio or uvloop. The later steps of ordinary clients arrive
spread out, because their ClientHellos were answered a few at a time. docs/reference/limits.md lists
the cases that remain.
"""

import asyncio
import socket
from collections.abc import Callable
from functools import partial
from typing import Final

from nodestate.system.portable import set_option

HANDSHAKES_PER_ITERATION_MAX: Final = 4
"""How many ClientHellos a listener may answer in one iteration of the event loop."""

_HANDSHAKE: Final = 22
"""The first byte of a TLS record that carries a handshake message."""
_HEAD_BYTES: Final = 5
"""The length of a record's head, whose last two bytes give the length of the rest."""
_RECORD_BYTES_MAX: Final = _HEAD_BYTES + (1 << 14)
_PEEK: Final = int(socket.MSG_PEEK | socket.MSG_DONTWAIT)


def watch_for_hello(
    accepted: socket.socket, on_hello: Callable[[], None], on_reset: Callable[[], None]
) -> None:
    """Call `on_hello` once the socket's first TLS record has arrived, which may be at once.

    `on_hello` is also called if the client has closed the socket or does not speak TLS, since a
    handshake would not wait then either. If the connection is reset, `on_reset` is called instead.
    No byte is consumed. Call `stop_watching` before the socket is used or closed.
    """
    _look(accepted, on_hello, on_reset, known_count=-1)


def stop_watching(accepted: socket.socket) -> None:
    asyncio.get_running_loop().remove_reader(accepted.fileno())
    # Otherwise the client's later, shorter messages would not wake the loop.
    _wake_at(accepted, 1)


def _look(
    accepted: socket.socket,
    on_hello: Callable[[], None],
    on_reset: Callable[[], None],
    known_count: int,
) -> None:
    """Peek at the socket, and either call `on_hello` or `on_reset`, or wait for more bytes.

    `known_count` is how many bytes the previous peek found, or -1 at the first peek.
    """
    try:
        start = accepted.recv(_RECORD_BYTES_MAX, _PEEK)
    except BlockingIOError:
        start = b""
    except OSError:
        on_reset()
        return
    needed_count = _record_bytes(start)
    # A socket that wakes without new bytes was closed by its client.
    if len(start) >= needed_count or len(start) == known_count:
        on_hello()
        return
    # A peek does not report a reset that follows the buffered bytes, and uvloop would stop watching
    # such a socket. So ask the socket for its error.
    if accepted.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        on_reset()
        return
    if start:  # bytes that were only peeked at would wake the loop again at once
        _wake_at(accepted, needed_count)
    look_again = partial(_look, accepted, on_hello, on_reset, len(start))
    asyncio.get_running_loop().add_reader(accepted.fileno(), look_again)


def _record_bytes(start: bytes) -> int:
    """Return the length of the TLS record that begins with `start`; 0 if it is no handshake.

    While the record's head is incomplete, returns the length of the head.
    """
    if start and start[0] != _HANDSHAKE:
        return 0
    if len(start) < _HEAD_BYTES:
        return _HEAD_BYTES
    return min(_HEAD_BYTES + int.from_bytes(start[3:_HEAD_BYTES]), _RECORD_BYTES_MAX)


def _wake_at(accepted: socket.socket, byte_count: int) -> None:
    """Make the socket count as readable only once it has `byte_count` bytes, or has ended."""
    set_option(accepted, socket.SOL_SOCKET, socket.SO_RCVLOWAT, byte_count)
