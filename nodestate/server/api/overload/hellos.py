"""A new TLS connection waits here, as a bare socket, until its ClientHello has arrived.

`calls.handshakes` says why. A connection that waits here holds only a file descriptor, and gives
that up when descriptors run low. So slow or silent clients keep no other client out.
"""

import socket
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from nodestate.clock import Clock, Timer
from nodestate.server.calls.handshakes import stop_watching, watch_for_hello
from nodestate.server.calls.sockets import has_room_for_client

SPARE_DESCRIPTORS: Final = 16
"""How many of the clients' file descriptors the waiting sockets leave free for newer clients."""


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
        """Call `on_hello`, which takes the socket over, once there is nothing left to wait for.

        If many sockets wait and file descriptors run low, the oldest waiting socket is closed.
        """
        # A few waiting sockets are not what fills the budget, and have probably just connected.
        are_many = len(self._waiting) > SPARE_DESCRIPTORS
        if are_many and not has_room_for_client(spare=SPARE_DESCRIPTORS):
            self._close(next(iter(self._waiting)))
        close = partial(self._close, accepted)
        timeout = self._clock.call_later(self._wait_s_max, close)
        self._waiting[accepted] = _Waiting(on_hello, timeout)
        watch_for_hello(accepted, partial(self._hand_over, accepted), on_reset=close)

    def hand_all_over(self) -> None:
        """End all waits: a stopping server still answers the clients that have connected."""
        for accepted in [*self._waiting]:
            self._hand_over(accepted)

    def _hand_over(self, accepted: socket.socket) -> None:
        self._end_wait(accepted).on_hello()

    def _close(self, accepted: socket.socket) -> None:
        self._end_wait(accepted)
        accepted.close()

    def _end_wait(self, accepted: socket.socket) -> _Waiting:
        waiting = self._waiting.pop(accepted)
        waiting.timeout.cancel()
        stop_watching(accepted)
        return waiting
