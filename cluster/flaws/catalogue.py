"""The registry of all flaws (planted bugs), and functions that play scenarios with a flaw."""

import functools
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final, NamedTuple
from unittest import mock

from cluster.commands.run import play_one
from cluster.scenario import Scenario
from cluster.scenarios.generator import draw_scenario
from cluster.simulation.storm import Played
from nodestate.replication.cluster_time import ClusterClock

SERVERS: Final = 3


class Patches(ExitStack):
    """Patches that are undone when this stack is closed."""

    def put(self, owner: Any, name: Any, new: object) -> None:
        """Replace an attribute of a class or module, or an entry of a table."""
        if isinstance(owner, dict):
            self.enter_context(mock.patch.dict(owner, {name: new}))
        else:
            self.enter_context(mock.patch.object(owner, name, new))


class WallClock:
    """A clock whose monotonic time is the wall clock's, and so may go back."""

    def __init__(self, clock: ClusterClock) -> None:
        self._clock = clock

    def __getattr__(self, name: str) -> Any:
        return getattr(self._clock, name)

    def monotonic_s(self) -> float:
        return self._clock.own.now_ns() / 1e9


Break = Callable[[Patches], None]


class Flaw(NamedTuple):
    """A planted bug: `break_it` switches off one rule, and `meaning` describes the result.

    Among `seeds` random scenarios with these `kinds` of faults, at least one breaks the promise
    `violated`. A flaw with no seeds needs a scenario or a test schedule that was written for it.
    """

    name: str
    meaning: str
    break_it: Break
    violated: str
    kinds: str
    seeds: int


FLAWS: Final[dict[str, Flaw]] = {}
"""All flaws by name; filled by the modules of this package."""


def flaw(
    violated: str, kinds: str = "all", seeds: int = 60
) -> Callable[[Break], Break]:
    """Return a decorator that adds a patching function to `FLAWS`, described by its docstring."""

    def register(break_it: Break) -> Break:
        name, meaning = break_it.__name__, break_it.__doc__ or ""
        FLAWS[name] = Flaw(name, meaning, break_it, violated, kinds, seeds)
        return break_it

    return register


def instead_of(owner: Any, name: Any) -> Callable[[Callable[..., Any]], Break]:
    """Return a decorator that turns a function into a patch which replaces `name` of `owner`.

    The decorated function gets the original as its first argument, before the call's arguments.
    """

    def decorate(mutant: Callable[..., Any]) -> Break:
        @functools.wraps(mutant)
        def break_it(patch: Patches) -> None:
            real = owner[name] if isinstance(owner, dict) else getattr(owner, name)
            patch.put(owner, name, lambda *args, **more: mutant(real, *args, **more))

        return break_it

    return decorate


@contextmanager
def broken(name: str) -> Iterator[None]:
    """Apply a flaw for the duration of the `with` statement."""
    with Patches() as patch:
        FLAWS[name].break_it(patch)
        yield


def play_broken(name: str, scenario: Scenario) -> Played:
    """Play a scenario on a build that has the flaw."""
    with broken(name):
        return play_one(scenario)


def is_shown(name: str, scenario: Scenario) -> bool:
    """Say whether a scenario exposes the flaw."""
    promises = {one.promise for one in play_broken(name, scenario).violations}
    return FLAWS[name].violated in promises


def find(
    name: str, first_seed: int = 1, *, seeds: int | None = None
) -> Scenario | None:
    """Return the first random scenario that exposes a flaw."""
    known = FLAWS[name]
    for seed in range(first_seed, first_seed + (seeds or known.seeds)):
        scenario = draw_scenario(seed, SERVERS, known.kinds)
        if is_shown(name, scenario):
            return scenario
    return None
