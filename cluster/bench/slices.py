"""A script that runs a server, and records the processor time of long turns of its event loop.

`python -P slices.py FILE ARGUMENT…` acts as `python -m nodestate ARGUMENT…`. It runs whichever
checkout is on the path, so it must import nothing from this checkout. A turn is one iteration of
the loop. A timer fires once in each turn of a busy loop, so what the thread computes between two
timers is one turn. No slice of uninterrupted work can be longer than that.

The timer itself costs processor time, so do not use this script in comparisons.
"""

import asyncio
import runpy
import sys
import time
from collections.abc import Coroutine
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

import uvloop

TICK_S: Final = 0.001
NOTED_MS_MIN: Final = 5.0
NOTED_LASTED_MS_MIN: Final = 50.0


def command_of(path: Path, plain: list[str]) -> list[str]:
    """Return the command `plain` (`python -m nodestate …`), changed to record turns in `path`."""
    return [plain[0], "-P", __file__, str(path), *plain[3:]]


class Turn(NamedTuple):
    """One iteration of the loop. `lasted_ms` includes the time in which other processes ran."""

    ended_s: float
    used_ms: float
    lasted_ms: float


def turns(path: Path, since_s: float) -> list[Turn]:
    """Return the recorded turns that ended after the monotonic time `since_s`."""
    whole, _, _ = path.read_text(encoding="ascii").rpartition("\n")
    rows = (Turn(*map(float, line.split())) for line in whole.splitlines())
    return [one for one in rows if one.ended_s >= since_s]


def turns_ms(path: Path, since_s: float) -> list[float]:
    """Return the processor time of each recorded iteration that used at least `NOTED_MS_MIN`."""
    return [one.used_ms for one in turns(path, since_s) if one.used_ms >= NOTED_MS_MIN]


def note_turns(file: IO[str], used_s: float, began_s: float) -> None:
    """Record the loop's last iteration if it was long, and schedule the next call of this function.

    `used_s` is the thread's processor time at the previous call, and `began_s` the monotonic time.
    """
    now_used_s = time.thread_time()
    now_s = time.monotonic()
    turn = Turn(now_s, (now_used_s - used_s) * 1e3, (now_s - began_s) * 1e3)
    if turn.used_ms >= NOTED_MS_MIN or turn.lasted_ms >= NOTED_LASTED_MS_MIN:
        print(*turn, file=file, flush=True)
    asyncio.get_running_loop().call_later(TICK_S, note_turns, file, now_used_s, now_s)


def _serve(file: IO[str]) -> None:
    run = uvloop.run

    async def noting(serving: Coroutine[Any, Any, None]) -> None:
        note_turns(file, time.thread_time(), time.monotonic())
        await serving

    uvloop.run = lambda serving: run(noting(serving))  # type: ignore[assignment,misc]  # as a server calls it
    runpy.run_module("nodestate", run_name="__main__")


if __name__ == "__main__":
    with Path(sys.argv.pop(1)).open("a", encoding="ascii") as noted:
        _serve(noted)
