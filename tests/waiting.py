"""Helpers that poll until a condition holds, with a deadline that a busy machine does not reach."""

import asyncio
import inspect
import os
import time

from nodestate.errors import NodestateError

DEADLINE_S = 120
WORK_DEADLINE_S = 900
"""The deadline for a process that computes for seconds, which a busy machine turns into minutes."""
PAUSE_S = 0.02
LONG_WAIT_S = 1.0
LATE_PAUSE_S = 0.1
PAUSE_PER_COST = 8
COSTLY_PAUSE_S_MAX = 0.3


def _processor_s():
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


class _Pace:
    """Paces a polling loop, since each poll takes the processor from what is waited for.

    Polls become rarer in a long wait, and when they are costly, such as by starting a process.
    """

    def __init__(self):
        self._began_s = time.monotonic()
        self._used_s = _processor_s()

    def pause(self):
        is_long = time.monotonic() - self._began_s > LONG_WAIT_S
        least_s = LATE_PAUSE_S if is_long else 2 * PAUSE_S
        cost_s = _processor_s() - self._used_s
        time.sleep(max(least_s, min(PAUSE_PER_COST * cost_s, COSTLY_PAUSE_S_MAX)))
        self._used_s = _processor_s()


def until(look, deadline_s=DEADLINE_S):
    """Poll `look`, and return its first true result.

    A `NodestateError` counts as a false result, since servers may be away meanwhile.
    """
    end_s = time.monotonic() + deadline_s
    pace = _Pace()
    while True:
        try:
            if found := look():
                return found
        except NodestateError as error:
            found = error
        assert time.monotonic() < end_s, f"still {found!r}"
        pace.pause()


async def soon(look, deadline_s=DEADLINE_S):
    """Return the first true result of `look`, which may be async; its errors are raised."""
    async with asyncio.timeout(deadline_s):
        while True:
            found = look()
            if found := await found if inspect.isawaitable(found) else found:
                return found
            await asyncio.sleep(PAUSE_S)


def read_until(read, is_wanted):
    """Poll `read` until `is_wanted` holds for its result, and return that; a failure shows it."""
    end_s = time.monotonic() + DEADLINE_S
    pace = _Pace()
    while not is_wanted(found := read()):
        assert time.monotonic() < end_s, f"still {found!r}"
        pace.pause()
    return found


async def read_soon(read, is_wanted):
    """Do what `read_until` does, with an async `read`."""
    end_s = time.monotonic() + DEADLINE_S
    while not is_wanted(found := await read()):
        assert time.monotonic() < end_s, f"still {found!r}"
        await asyncio.sleep(PAUSE_S)
    return found
