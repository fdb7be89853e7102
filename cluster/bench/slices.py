"""Runs a server, and notes each long turn of its event loop by its processor time.

`python -P slices.py FILE ARGUMENT…` is `python -m nodestate ARGUMENT…`, of whichever checkout
is on the path, so it imports nothing of this one. A timer runs once in each turn of a busy
loop. What the thread computes between two timers is one turn, and no slice is longer than that.

The timer itself costs processor time, so leave it out of comparisons.
"""

import asyncio
import runpy
import sys
import time
from collections.abc import Coroutine
from pathlib import Path
from typing import IO, Any, Final

import uvloop

TICK_S: Final = 0.001
NOTED_MS_MIN: Final = 5.0


def command_of(path: Path, plain: list[str]) -> list[str]:
    """Return `python -m nodestate …` with its turns noted in a file."""
    return [plain[0], "-P", __file__, str(path), *plain[3:]]


def turns_ms(path: Path, since_s: float) -> list[float]:
    """Return the noted turns that ended after a time of `time.monotonic`."""
    whole, _, _ = path.read_text(encoding="ascii").rpartition("\n")
    rows = (map(float, line.split()) for line in whole.splitlines())
    return [took_ms for ended_s, took_ms in rows if ended_s >= since_s]


def note_turns(file: IO[str], used_s: float) -> None:
    """Go on for as long as the loop runs; `used_s` is the thread's time at the last turn."""
    now_s = time.thread_time()
    if (took_ms := (now_s - used_s) * 1e3) >= NOTED_MS_MIN:
        print(time.monotonic(), took_ms, file=file, flush=True)
    asyncio.get_running_loop().call_later(TICK_S, note_turns, file, now_s)


def _serve(file: IO[str]) -> None:
    run = uvloop.run

    async def noting(serving: Coroutine[Any, Any, None]) -> None:
        note_turns(file, time.thread_time())
        await serving

    uvloop.run = lambda serving: run(noting(serving))  # type: ignore[assignment,misc]  # as a server calls it
    runpy.run_module("nodestate", run_name="__main__")


if __name__ == "__main__":
    with Path(sys.argv.pop(1)).open("a", encoding="ascii") as noted:
        _serve(noted)
