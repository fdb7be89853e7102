"""Limits the rate of requests from each client and on each connection.

A client is identified by its token if that is valid, or else by its address
(`calls.caller.client_of`).

The generic cell rate algorithm keeps one number for each client: when its next request is
due at the allowed rate. A request is refused if it is more than a burst ahead of that.
"""

from collections import OrderedDict
from math import ceil
from typing import Final

from nodestate.clock import Clock
from nodestate.config.settings import ServerConfig
from nodestate.server.api.connections import Connection
from nodestate.wire.problems import Problem

BURST_S: Final = 2.0
"""The size of a permitted burst, in seconds' worth of requests. One request is always permitted."""
ROUNDING_S: Final = 1e-6
CLIENTS_MAX: Final = 65_536
"""The maximum number of clients whose rate is tracked; when there are more, idle clients are
dropped first."""

ONE_CLIENT: Final = "requests_per_second_max"
ONE_CONNECTION: Final = "connection_requests_per_second_max"


class RequestRates:
    """Rate limits for each client and each connection; a rate of 0 is no limit."""

    def __init__(self, config: ServerConfig, clock: Clock) -> None:
        self._clock = clock
        self._of_client = config.requests_per_second_max
        self._of_connection = config.connection_requests_per_second_max
        self._next_s: OrderedDict[str, float] = OrderedDict()
        self._swept_at_s = clock.monotonic_s()
        self.are_limited = bool(self._of_client or self._of_connection)

    def judge_connection(self, connection: Connection) -> Problem | None:
        """Count a connection's request; return a 429 if it is over the limit."""
        if not self._of_connection:
            return None
        now_s = self._clock.monotonic_s()
        next_s, wait_s = _after(connection.next_request_s, now_s, self._of_connection)
        connection.next_request_s = next_s
        if not wait_s:
            return None
        return _too_fast("connection", ONE_CONNECTION, self._of_connection, wait_s)

    def judge_client(self, client: str) -> Problem | None:
        """Count a client's request; return a 429 if it is over the limit."""
        if not self._of_client:
            return None
        now_s = self._clock.monotonic_s()
        known_s = self._next_s.get(client)
        if known_s is None:
            self._make_room(now_s)
            known_s = now_s
        next_s, wait_s = _after(known_s, now_s, self._of_client)
        self._next_s[client] = next_s
        if not wait_s:
            return None
        return _too_fast("client", ONE_CLIENT, self._of_client, wait_s)

    def _make_room(self, now_s: float) -> None:
        if len(self._next_s) < CLIENTS_MAX:
            return
        if now_s - self._swept_at_s > BURST_S:
            # Drop clients whose whole burst is available again: they are the same as new clients.
            self._swept_at_s = now_s
            self._next_s = OrderedDict(
                (client, next_s)
                for client, next_s in self._next_s.items()
                if next_s > now_s
            )
        while len(self._next_s) >= CLIENTS_MAX:
            self._next_s.popitem(last=False)


def _after(next_s: float, now_s: float, rate: float) -> tuple[float, float]:
    """Return when the next request is due, and by how much this one is too early."""
    interval_s = 1 / rate
    burst_s = max(BURST_S, interval_s)
    due_s = max(next_s, now_s) + interval_s
    early_s = due_s - now_s - burst_s
    # A refused request does not count, or a client that retries would never get in.
    return (due_s, 0.0) if early_s <= ROUNDING_S else (next_s, early_s)


def _too_fast(whose: str, setting: str, rate: float, wait_s: float) -> Problem:
    text = f"too many requests of one {whose}: at most {rate:g} a second ({setting})"
    return Problem(429, text, b"Retry-After: %d\r\n" % max(ceil(wait_s), 1))
