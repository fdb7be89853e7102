"""A new TLS connection waits here, as a bare socket, until its ClientHello has arrived.

Answering a ClientHello takes 1 to 3 ms, which is most of a handshake's cost. `arrivals`
limits how many connections are set up in an iteration of the event loop. That limits the answers
only if each ClientHello is there already. Busy clients connect first and send theirs much later,
and a thousand answers in one iteration would cost the leader its majority.

A connection that waits here holds no place that another client needs, so a slow or silent client
delays nobody. Only the first TLS record is waited for: clients send their ClientHello in one.
"""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple

from nodestate.clock import Clock, Timer

_HANDSHAKE: Final = 22
"""The first byte of a TLS record that carries a handshake message."""
_HEAD_BYTES: Final = 5
"""The length of a record's head, whose last two bytes give the length of the rest."""
_RECORD_BYTES_MAX: Final = _HEAD_BYTES + (1 << 14)
_PEEK: Final = int(socket.MSG_PEEK | socket.MSG_DONTWAIT)


class _Waiting(NamedTuple):
    on_hello: Callable[[], None]
    timeout: Timer


class Hellos:
    """Watches sockets until their first TLS record has arrived; closes them after `wait_s_max`."""

    def __init__(self, clock: Clock, wait_s_max: float) -> None:
        self._clock = clock
        self._wait_s_max = wait_s_max
        self._waiting: dict[socket.socket, _Waiting] = {}

    def wait_for(self, accepted: socket.socket, on_hello: Callable[[], None]) -> None:
        """Call `on_hello`, which takes the socket over, once there is nothing left to wait for."""
        timeout = self._clock.call_later(
            self._wait_s_max, lambda: self._close(accepted)
        )
        self._waiting[accepted] = _Waiting(on_hello, timeout)
        self._look(accepted, -1)

    def hand_all_over(self) -> None:
        """End all waits: a stopping server still answers the clients that have connected."""
        for accepted in [*self._waiting]:
            self._end_wait(accepted)()

    def _look(self, accepted: socket.socket, known_count: int) -> None:
        """Hand the socket over, or wait for more bytes than the `known_count` of the last look."""
        try:
            start = accepted.recv(_RECORD_BYTES_MAX, _PEEK)
        except BlockingIOError:
            start = b""
        except OSError:
            self._close(accepted)
            return
        needed_count = _record_bytes(start)
        # A socket that wakes without new bytes was closed by its client.
        if len(start) >= needed_count or len(start) == known_count:
            self._end_wait(accepted)()
            return
        # A peek does not report a reset behind the bytes, and uvloop would then stop watching.
        if accepted.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            self._close(accepted)
            return
        if start:  # bytes that were only peeked at would wake the loop again at once
            _wake_at(accepted, needed_count)
        loop = asyncio.get_running_loop()
        loop.add_reader(accepted.fileno(), self._look, accepted, len(start))

    def _end_wait(self, accepted: socket.socket) -> Callable[[], None]:
        """Stop watching the socket, and return its `on_hello`."""
        on_hello, timeout = self._waiting.pop(accepted)
        timeout.cancel()
        asyncio.get_running_loop().remove_reader(accepted.fileno())
        # Otherwise the client's later, shorter messages would not wake the loop.
        _wake_at(accepted, 1)
        return on_hello

    def _close(self, accepted: socket.socket) -> None:
        self._end_wait(accepted)
        accepted.close()


def _record_bytes(start: bytes) -> int:
    """Return the length of the record that begins so, as far as known; 0 if it is no handshake."""
    if start and start[0] != _HANDSHAKE:
        return 0
    if len(start) < _HEAD_BYTES:
        return _HEAD_BYTES
    return min(_HEAD_BYTES + int.from_bytes(start[3:_HEAD_BYTES]), _RECORD_BYTES_MAX)


def _wake_at(accepted: socket.socket, byte_count: int) -> None:
    """Let the socket count as readable only once it has so many bytes, or has ended."""
    with suppress(OSError):  # the connection may have been reset
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, byte_count)
