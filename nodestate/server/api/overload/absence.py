"""Computes a request's age, allowing for the time in which this server was frozen or cut off.

A request that is read just after such an absence may have been sent when the absence began. If its
sender has left meanwhile, the request must not count as new: an old report would undo newer
reports.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from nodestate.clock import Clock, Timer

YOUNG_S: Final = 1.0
"""Up to this age, a request is served although its caller has sent a FIN.

A caller who gives up sends the same FIN as a caller who has only finished sending, as `nc -N` does.
"""
TICK_S: Final = 0.1
LATENESS_S_MAX: Final = 0.25
"""A tick that is later than this shows that the process was frozen, and not merely busy."""


class Absence:
    """Measures for how long the server was absent: frozen, or cut off from its cluster.

    A timer ticks every `TICK_S`. A very late tick reveals a standstill, in which the event loop did
    not run. The time in which `is_cut_off` returns true is added to the standstills.
    """

    def __init__(self, clock: Clock, is_cut_off: Callable[[], bool]) -> None:
        self.clock = clock
        self._is_cut_off = is_cut_off
        self._timer: Timer | None = None
        self._due_s = inf
        self._total_s = 0.0
        self._last_standstill_s = 0.0
        """The length of the standstill that ended with the latest tick, or 0."""

    def start(self) -> None:
        self._due_s = self.clock.monotonic_s() + TICK_S
        self._timer = self.clock.call_later(TICK_S, self._tick)

    def stop(self) -> None:
        self._due_s = inf
        if self._timer is not None:
            self._timer.cancel()

    def total_s(self, now_s: float) -> float:
        """Return the length of all absences since `start`."""
        return self._total_s + self._unnoted_standstill_s(now_s)

    def recent_standstill_s(self, now_s: float) -> float:
        """Return the length of a standstill that has just ended, or 0."""
        return self._last_standstill_s + self._unnoted_standstill_s(now_s)

    def _unnoted_standstill_s(self, now_s: float) -> float:
        """Return the length of a standstill that no tick has counted yet, or 0.

        After a standstill, the event loop may read its sockets before it runs the tick.
        """
        lateness_s = now_s - self._due_s
        return lateness_s if lateness_s > LATENESS_S_MAX else 0.0

    def _tick(self) -> None:
        self._last_standstill_s = self._unnoted_standstill_s(self.clock.monotonic_s())
        self._total_s += self._last_standstill_s
        if self._is_cut_off():
            self._total_s += TICK_S
        self.start()


class RequestAge:
    """Tracks the age of a connection's latest request.

    The age counts from the earliest time at which the request's last byte may have arrived.
    `connected_s` is when the client connected; the first request may have waited since then.
    """

    __slots__ = ("_absence", "_absent_s", "_delay_s", "_read_s")

    def __init__(self, absence: Absence, connected_s: float) -> None:
        self._absence = absence
        self._read_s = absence.clock.monotonic_s()
        self._absent_s = absence.total_s(self._read_s)
        self._delay_s = self._read_s - connected_s

    def note_bytes(self, *, of_next_request: bool) -> None:
        if of_next_request:
            self._delay_s = 0.0
        self._read_s = self._absence.clock.monotonic_s()
        absent_s = self._absence.total_s(self._read_s)
        self._delay_s += absent_s - self._absent_s
        self._absent_s = absent_s

    def young_for_s(self) -> float:
        """Return the time until the request is `YOUNG_S` old; negative if it is older."""
        age_s = self._absence.clock.monotonic_s() - self._read_s + self._delay_s
        return YOUNG_S - age_s
