"""A script that runs a server as if its disk took `SYNC_S` longer for each sync.

`python -P slow_disk.py ARGUMENT…` acts as `python -m nodestate ARGUMENT…`. It runs whichever
checkout is on the path, so it must import nothing from this checkout. It needs Linux: macOS syncs
with another call.
"""

import os
import runpy
import time
from collections.abc import Callable
from functools import partial
from typing import Final

SYNC_S: Final = 0.2


def command_of(plain: list[str]) -> list[str]:
    """Return the command `plain` (`python -m nodestate …`), changed to run with slow syncs."""
    return [plain[0], "-P", __file__, *plain[3:]]


def _sync_slowly(sync: Callable[[int], None], descriptor: int) -> None:
    time.sleep(SYNC_S)
    sync(descriptor)


if __name__ == "__main__":
    for name in "fsync", "fdatasync":
        setattr(os, name, partial(_sync_slowly, getattr(os, name)))
    runpy.run_module("nodestate", run_name="__main__")
