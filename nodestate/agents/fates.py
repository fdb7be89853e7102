"""Draws the start times, run times and failures of simulated tasks from a seed.

Each draw is a hash of the seed, the node, the allocation and the draw's purpose. The order and
number of draws do not matter, so a restarted simulator draws the same values.
"""

import hashlib
from collections.abc import Callable
from typing import Final

import msgspec

__all__ = ["Behaviour"]

_MS: Final = 1_000_000
_SECOND: Final = 1000 * _MS
_WHOLE: Final = 1 << 64


class Span(msgspec.Struct, frozen=True):
    """A uniformly distributed duration, in ns."""

    least_ns: int
    most_ns: int


class Behaviour(msgspec.Struct, frozen=True, kw_only=True):
    """The timing and failure rates of simulated tasks.

    `failure_rate` is the share of allocations that fail on every start, and `crash_rate` the share
    that fail on the first start only. A failing task runs for `life` before it exits.
    `healthy_after_ns` overrides the job's minimum healthy time. All durations are divided by
    `speed`, including those that the job sets.
    """

    start: Span = Span(500 * _MS, 2 * _SECOND)
    run: Span = Span(10 * _SECOND, 60 * _SECOND)
    life: Span = Span(5 * _SECOND, 30 * _SECOND)
    kill: Span = Span(200 * _MS, _SECOND)
    healthy_after_ns: int | None = None
    failure_rate: float = 0.0
    crash_rate: float = 0.0
    exit_codes: tuple[int, ...] = (1,)
    speed: float = 1.0
    delays_drain: Callable[[str, int], bool] | None = None
    """Called with a node's id and a time. While it returns true, the tasks that a drain is stopping
    on that node keep running."""
    rejoins: Callable[[], bool] = lambda: True

    def scaled_ns(self, duration_ns: int) -> int:
        """Return how long something takes at this speed."""
        return duration_ns if self.speed == 1.0 else round(duration_ns / self.speed)


class Origin(msgspec.Struct, frozen=True):
    """The inputs of all draws for one allocation."""

    seed: str
    node_id: str
    allocation_id: str


class Fate(msgspec.Struct, frozen=True):
    """What happens in one run of a simulated allocation: its start delay, duration and exit code.

    `ends_after_ns` is `None` if the allocation runs until it is stopped. `task_number`, modulo the
    number of tasks, picks the task that fails.
    """

    start_ns: int
    ends_after_ns: int | None = None
    exit_code: int = 0
    task_number: int = 0


def draw(*names: str) -> int:
    """Hash the names to 64 bits."""
    return int.from_bytes(hashlib.sha256("\0".join(names).encode()).digest()[:8])


def draw_fate(
    behaviour: Behaviour, origin: Origin, *, life: int, is_batch: bool
) -> Fate:
    """Draw the timing and outcome of an allocation's run; `life` counts its restarts so far."""
    start_ns = _within(behaviour, behaviour.start, origin, f"start {life}")
    if _fails(behaviour, origin, life):
        codes = behaviour.exit_codes
        return Fate(
            start_ns=start_ns,
            ends_after_ns=_within(behaviour, behaviour.life, origin, f"life {life}"),
            exit_code=codes[_draw(origin, f"exit {life}") % len(codes)],
            task_number=_draw(origin, f"task {life}"),
        )
    if is_batch:
        run_ns = _within(behaviour, behaviour.run, origin, "run")
        return Fate(start_ns=start_ns, ends_after_ns=run_ns)
    return Fate(start_ns=start_ns)


def draw_kill_ns(behaviour: Behaviour, origin: Origin) -> int:
    """Return how long the allocation takes to stop."""
    return _within(behaviour, behaviour.kill, origin, "kill")


def _fails(behaviour: Behaviour, origin: Origin, life: int) -> bool:
    share = _draw(origin, "luck") / _WHOLE
    if share < behaviour.failure_rate:
        return True
    return life == 0 and share < behaviour.failure_rate + behaviour.crash_rate


def _within(behaviour: Behaviour, span: Span, origin: Origin, what: str) -> int:
    width_ns = span.most_ns - span.least_ns
    drawn_ns = span.least_ns + _draw(origin, what) * (width_ns + 1) // _WHOLE
    return behaviour.scaled_ns(drawn_ns)


def _draw(origin: Origin, what: str) -> int:
    return draw(origin.seed, origin.node_id, origin.allocation_id, what)
