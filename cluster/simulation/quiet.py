"""A logger and metrics for simulated servers, which record nothing and so cost no time."""

import sys
from collections.abc import Callable
from typing import Final

from cluster.checkers.raft import MEMORY, Judge
from nodestate.raft.core import ENTRIES_LOST
from nodestate.server.leader.guard import SERVICE_FAILED


class QuietLogger:
    """A logger that writes nothing, but fails the run on a message that no fault can explain."""

    def __init__(self, judge: Judge) -> None:
        self._judge = judge

    def info(self, event: str, **_: object) -> None:
        """Do nothing."""

    def bind(self, **_: object) -> QuietLogger:
        return self

    debug = warning = critical = info

    def error(self, event: str, **fields: object) -> None:
        """Record a violation if a follower has lost entries: no fault ever restores an old disk."""
        if event == ENTRIES_LOST:
            text = f"{fields['peer']} had acknowledged {fields['index']}, and lacks it"
            self._judge.blame(MEMORY, text)

    def exception(self, event: str, **fields: object) -> None:
        """Re-raise an exception that a leader service logs, which stops the simulated server.

        That includes an exception for which the service would only set one record aside.
        """
        error = sys.exception()
        is_of_service = event == SERVICE_FAILED or "set_aside" in fields
        if is_of_service and error is not None:
            raise error


class _NoMeasure:
    def add(self, amount: float = 1.0, label: str = "") -> None:
        pass

    def observe(self, seconds: float, label: str = "") -> None:
        pass


_NO_MEASURE: Final = _NoMeasure()


class UnreadMetrics:
    """Metrics that discard every measurement."""

    def counter(self, name: str, description: str, label: str = "") -> _NoMeasure:
        del name, description, label
        return _NO_MEASURE

    def timing(self, name: str, description: str, label: str = "") -> _NoMeasure:
        del name, description, label
        return _NO_MEASURE

    def gauge(self, name: str, description: str, read: Callable[[], float]) -> None:
        """Do nothing."""
