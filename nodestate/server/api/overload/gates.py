"""Gates make requests wait before their handlers run, so that a burst is worked off gradually.

A gate is a queue with a number of places, which limits how many of its requests work at once.

Raft's messages and the pings of agents are read once in each iteration of the event loop. If an
iteration began every request that has arrived, a burst would cost the leader its majority.

Passing a gate reserves nothing. A request takes a place only while its work runs, by `with gate:`.
So a slow body, a blocking query, a stream, or a wait for a leader holds no place.
"""

import asyncio
import sys
from collections.abc import Callable
from functools import partial
from typing import Final

from nodestate.clock import TIMER_GRAIN_S, Timer
from nodestate.errors import NoLeaderError, TooBusyError
from nodestate.server.api.overload.queues import NEWEST_FIRST_S, FairQueue
from nodestate.server.calls.caller import Backend, Caller, caller_of
from nodestate.wire.problems import NO_LEADER

ITERATION_S_MAX: Final = 0.02
"""For how long a gate lets new requests begin at once, in one iteration of the event loop."""
ADMITTED_PER_ITERATION_MAX: Final = 32
WAIT_S_MAX: Final = 60.0
"""How long a request may wait at a gate if it has no deadline of its own."""
WRITE_WAIT_S_MAX: Final = 25.0
"""How long a write may wait while the writes ahead of it succeed. Together with the write itself,
this stays below the 30 s after which many proxies give up."""
DEADLINE_PART_MIN: Final = 1 / 8
"""A write with less than this fraction of its time left is refused. If it began, it would likely
end as "outcome unknown"."""
OVERDUE_CHECK_S: Final = NEWEST_FIRST_S / 2
WAITED_TOO_LONG: Final = (
    "the server is overloaded or stalled, and has not begun this request"
)

IsPatient = Callable[[], bool]
"""Says whether a write may stay in its queue after its deadline has passed."""


class Gate:
    """Queues the requests of one kind, and limits how many of them work at once.

    A request begins at once if no other request waits, fewer than `places` are running, and the
    event loop's iteration has not yet used `ITERATION_S_MAX`.
    """

    def __init__(
        self, backend: Backend, places: int | None, *, has_deadline: bool
    ) -> None:
        self._backend = backend
        self._loop = asyncio.get_running_loop()
        self._free_places = places or sys.maxsize
        self._has_deadline = has_deadline
        self.queue: FairQueue[asyncio.Future[bool]] = FairQueue(
            backend.clock.monotonic_s
        )
        self._timers: dict[asyncio.Future[bool], Timer] = {}
        self._iteration_ends_s: float | None = None
        """When the gate closes for this iteration; `None` until the iteration's first request."""
        self._is_admitting = False

    def __enter__(self) -> None:
        self._free_places -= 1

    def __exit__(self, *_: object) -> None:
        self._free_places += 1
        if self.queue.waiting:
            self.admit_soon()

    def is_open(self, now_s: float) -> bool:
        """Say whether a request that arrives now may begin without a `wait`."""
        if self.queue.waiting or self._free_places <= 0:
            return False
        if self._iteration_ends_s is None:
            self._iteration_ends_s = now_s + ITERATION_S_MAX
            self._loop.call_soon(self._end_iteration)
        return now_s <= self._iteration_ends_s

    def _end_iteration(self) -> None:
        self._iteration_ends_s = None

    async def wait(self, call: Caller, is_patient: IsPatient) -> None:
        """Wait until the request may begin. If this raises, nothing of the request was done."""
        backend = self._backend
        is_admitted = not call.is_gone() and await self._wait_in_queue(call, is_patient)
        if call.is_gone():
            raise ConnectionResetError("the client has gone")
        if backend.is_stopping:
            raise NoLeaderError(NO_LEADER)  # which sends the client to another server
        if self._has_deadline:
            # Time spent waiting for a stalled disk counts towards the deadline, so that the error
            # comes in time. Time spent behind writes that succeed does not count, or this write
            # would run out of time and its outcome would be unknown.
            call.started_at_s = max(call.started_at_s, backend.last_outcome_s)
        else:
            call.restart_clock()
        needed_s = backend.config.propose_timeout_s * DEADLINE_PART_MIN
        if not is_admitted or call.remaining_s() < needed_s:
            if backend.leadership.status().leader_id is None:
                raise NoLeaderError(NO_LEADER)
            raise TooBusyError(WAITED_TOO_LONG)

    def note_abandoned(self, call: Caller) -> None:
        """Note that a caller waited for its turn, and then left before the answer."""
        self.queue.note_too_long(_client_of(call))

    async def _wait_in_queue(self, call: Caller, is_patient: IsPatient) -> bool:
        admitted: asyncio.Future[bool] = self._loop.create_future()
        self.queue.add(admitted, _client_of(call))
        self._timers[admitted] = self._backend.clock.call_later(
            call.remaining_s() if self._has_deadline else WAIT_S_MAX,
            partial(self._check_overdue, admitted, call, is_patient),
        )
        call.call_when_gone(partial(self._give_up, admitted))
        self.admit_soon()
        try:
            return await admitted
        finally:
            self._timers.pop(admitted).cancel()
            call.call_when_gone(None)

    def _give_up(self, admitted: asyncio.Future[bool]) -> None:
        if not admitted.done():
            self.queue.give_up(admitted)
            admitted.set_result(False)

    def _check_overdue(
        self, admitted: asyncio.Future[bool], call: Caller, is_patient: IsPatient
    ) -> None:
        extra_s = self._extra_wait_s(call) if self._has_deadline else 0.0
        if admitted.done() or extra_s < TIMER_GRAIN_S or not is_patient():
            self._give_up(admitted)
            return
        self.queue.note_overdue(admitted)
        self._timers[admitted] = self._backend.clock.call_later(
            min(extra_s, OVERDUE_CHECK_S),
            partial(self._check_overdue, admitted, call, is_patient),
        )

    def _extra_wait_s(self, call: Caller) -> float:
        """Return how much longer an overdue write may wait, if no other write succeeds."""
        backend = self._backend
        stalled_at_s = backend.last_outcome_s + backend.config.propose_timeout_s
        until_s = min(stalled_at_s, call.started_at_s + WRITE_WAIT_S_MAX)
        return until_s - backend.clock.monotonic_s()

    def admit_soon(self) -> None:
        if not self._is_admitting:
            self._is_admitting = True
            self._loop.call_soon(self._admit)

    def _admit(self) -> None:
        self._is_admitting = False
        count = len(self.queue.waiting)
        if not self._backend.is_stopping:
            count = min(count, self._free_places, ADMITTED_PER_ITERATION_MAX)
        for _ in range(count):
            admitted = self.queue.take()
            if not admitted.cancelled():
                admitted.set_result(True)
        # The admitted requests run before the next `_admit`, and have taken their places by then.
        if count > 0 and self.queue.waiting:
            self.admit_soon()


def _client_of(call: Caller) -> tuple[str, str]:
    """Identify a client by address and token: behind a proxy, all clients have one address."""
    return call.address(), caller_of(call)
