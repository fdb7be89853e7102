"""Keeps the turns of the event loop short while more requests arrive than the server can answer.

Raft's messages and the pings of agents are read once in each turn. If a turn began every request
that has arrived, a burst would cost the leader its majority, and make agents take the server for
frozen. Both bring more requests, so the overload would not end.
"""

import asyncio
from collections import deque
from typing import Final

TURN_S_MAX: Final = 0.02
"""For how long one turn begins new requests."""
WAITING_PER_TURN: Final = 32
"""How many of the requests that were put off begin in each later turn."""


class RequestQueue:
    """Puts requests off to later turns."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._full_at_s: float | None = None
        """From when this turn begins no more requests; `None` until its first request."""
        self._waiting: deque[asyncio.Future[None]] = deque()

    def __len__(self) -> int:
        return len(self._waiting)

    def is_turn_full(self, now_s: float) -> bool:
        """Say whether a request that arrives now has to `wait`."""
        if self._waiting:  # else busy clients could overtake the others for seconds
            return True
        if self._full_at_s is None:
            self._full_at_s = now_s + TURN_S_MAX
            self._loop.call_soon(self._begin_turn)
        return now_s > self._full_at_s

    async def wait(self) -> None:
        """Return in a later turn, after the requests that were put off earlier."""
        if not self._waiting:
            self._loop.call_soon(self._admit_some)
        admitted = self._loop.create_future()
        self._waiting.append(admitted)
        await admitted

    def _begin_turn(self) -> None:
        self._full_at_s = None

    def _admit_some(self) -> None:
        for _ in range(min(len(self._waiting), WAITING_PER_TURN)):
            admitted = self._waiting.popleft()
            if not admitted.cancelled():
                admitted.set_result(None)
        if self._waiting:
            self._loop.call_soon(self._admit_some)
