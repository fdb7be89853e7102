"""Keeps real servers and their simulated agents working while a test has frozen its clock."""

import os
import tempfile
import warnings
from typing import override

from nodestate.clock import SystemClock
from nodestate.model.text import NANOSECONDS

# The fixtures may load this package under freezegun, whose `datetime` has another size than
# msgpack expects. That is harmless: nodestate gives msgpack no dates.
with warnings.catch_warnings():
    warnings.filterwarnings("ignore", r"datetime\.\w+ size changed", RuntimeWarning)
    import msgpack  # noqa: F401  later imports find it loaded


class RealTimeClock(SystemClock):
    """A clock for the simulated agents, which keeps running while a test has frozen the time.

    With a frozen clock, their tasks would never start or end. The library time-machine replaces
    each function that reads the wall clock, even inside Python itself. So the time is taken once
    from a new file's modification time, and then advances with the monotonic clock.
    """

    def __init__(self) -> None:
        with tempfile.TemporaryFile() as file:
            self._start_ns = os.fstat(file.fileno()).st_mtime_ns
        self._start_s = self.monotonic_s()

    @override
    def now_ns(self) -> int:
        passed_s = self.monotonic_s() - self._start_s
        return self._start_ns + round(passed_s * NANOSECONDS)
