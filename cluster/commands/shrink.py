"""Shrinks a failing scenario to a minimal one that fails in the same way."""

import functools
from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import asdict, replace

from cluster.scenario import Environment, Scenario, Step
from cluster.scenarios.generator import operations_of

PLAYS_MAX: Final = 600

Fails = Callable[[Scenario], bool]


def shrink(scenario: Scenario, fails: Fails, *, plays_max: int = PLAYS_MAX) -> Scenario:
    """Return a failing part of the scenario that is minimal, if `plays_max` allows.

    Delta debugging: halves, quarters and so on are left out while the rest still fails.
    Then the duration, environment and settings are simplified. `fails` must be true of
    the scenario itself.
    """
    parts = [*scenario.steps, *operations_of(scenario)]

    def still_fails(simpler: Scenario) -> bool:
        nonlocal plays_max
        plays_max -= 1
        return plays_max >= 0 and fails(simpler)

    def only(numbers: Sequence[int]) -> Scenario:
        chosen = [parts[number] for number in numbers]
        steps = tuple(one for one in chosen if isinstance(one, Step))
        operations = tuple(one for one in chosen if not isinstance(one, Step))
        return replace(scenario, steps=steps, operations=operations, workload=None)

    fails_with = functools.cache(lambda numbers: still_fails(only(numbers)))
    kept, chunk = tuple(range(len(parts))), max(1, len(parts) // 2)
    while chunk:
        start, before = 0, kept
        while start < len(kept):
            rest = kept[:start] + kept[start + chunk :]
            if fails_with(rest):
                kept = rest
            else:
                start += chunk
        if kept == before:
            chunk //= 2
    shortest = only(kept)

    def simplify(**changes: object) -> None:
        nonlocal shortest
        simpler = replace(shortest, **changes)
        if simpler != shortest and still_fails(simpler):
            shortest = simpler

    last_ms = max((parts[number].at_ms for number in kept), default=0)
    simplify(duration_ms=min(scenario.duration_ms, last_ms + 100))
    for name, default in asdict(Environment()).items():
        simplify(environment=replace(shortest.environment, **{name: default}))
    for name in scenario.settings:
        simplify(settings={k: v for k, v in shortest.settings.items() if k != name})
    return shortest
