"""Cuts long computations into steps, between which the event loop may run.

`filtered`, `mapped` and `ordered` do what `filter`, `map` and `sorted` do, and return lists. They
yield only if the input is long.
"""

from collections.abc import Callable, Generator, Sequence
from heapq import merge
from itertools import islice
from typing import Any, Final

type Steps[T] = Generator[None, None, T]
"""A computation that yields between steps, and returns its result."""

STEP_RECORDS: Final = 128
"""How many records one step looks at."""
RUN_RECORDS: Final = 1024
"""How many records one step sorts."""


def filtered[T](
    is_kept: Callable[[T], object], items: Sequence[T], step_records: int = 0
) -> Steps[list[T]]:
    """Return the items for which `is_kept` is true.

    Pass a smaller `step_records` if `is_kept` is too slow for the usual size of a step.
    """
    size = step_records or STEP_RECORDS
    found: list[T] = []
    for start in range(0, len(items), size):
        if start:
            yield
        found += filter(is_kept, items[start : start + size])
    return found


def mapped[T, R](function: Callable[[T], R], items: Sequence[T]) -> Steps[list[R]]:
    found: list[R] = []
    for start in range(0, len(items), STEP_RECORDS):
        if start:
            yield
        found += map(function, items[start : start + STEP_RECORDS])
    return found


def ordered[T](items: Sequence[T], key: Callable[[T], Any]) -> Steps[list[T]]:
    if len(items) <= RUN_RECORDS:
        return sorted(items, key=key)
    runs: list[list[T]] = []
    for start in range(0, len(items), RUN_RECORDS):
        yield
        runs.append(sorted(items[start : start + RUN_RECORDS], key=key))
    merged, found = merge(*runs, key=key), list[T]()
    while part := list(islice(merged, RUN_RECORDS)):
        yield
        found += part
    return found
