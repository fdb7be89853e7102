"""Waiting until a condition holds, with one deadline that a busy machine does not reach."""

import asyncio
import inspect
import time

from nodestate.errors import NodestateError

DEADLINE_S = 120
WORK_DEADLINE_S = 900
"""For a process that computes for seconds: a busy machine makes minutes of those."""
PAUSE_S = 0.02


def until(look, deadline_s=DEADLINE_S):
    """Return the first true result of `look`; servers may be away meanwhile."""
    end_s = time.monotonic() + deadline_s
    while True:
        try:
            if found := look():
                return found
        except NodestateError as error:
            found = error
        assert time.monotonic() < end_s, f"still {found!r}"
        time.sleep(2 * PAUSE_S)  # a look often starts a process


async def soon(look, deadline_s=DEADLINE_S):
    """Return the first true result of `look`, which may be async; its errors are raised."""
    async with asyncio.timeout(deadline_s):
        while True:
            found = look()
            if found := await found if inspect.isawaitable(found) else found:
                return found
            await asyncio.sleep(PAUSE_S)


def read_until(read, is_wanted):
    """Return the first result of `read` that is wanted; a failure shows the last one."""
    end_s = time.monotonic() + DEADLINE_S
    while not is_wanted(found := read()):
        assert time.monotonic() < end_s, f"still {found!r}"
        time.sleep(PAUSE_S)
    return found


async def read_soon(read, is_wanted):
    """Do what `read_until` does, with an async `read`."""
    end_s = time.monotonic() + DEADLINE_S
    while not is_wanted(found := await read()):
        assert time.monotonic() < end_s, f"still {found!r}"
        await asyncio.sleep(PAUSE_S)
    return found
