"""From a scenario that fails to the shortest part of it that fails in the same way."""

from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from cluster.generator import operations_of
from cluster.scenario import Scenario, Step, Surroundings

PLAYS_MAX: Final = 600

Fails = Callable[[Scenario], bool]


class _Shrinking:
    """Plays parts of one scenario, each once, for as long as there is budget.

    A part is a choice of its steps and operations, by their numbers.
    """

    def __init__(self, scenario: Scenario, fails: Fails, plays_max: int) -> None:
        self.scenario = scenario
        self._parts = [*scenario.steps, *scenario.operations]
        self._fails = fails
        self._left = plays_max
        self._known: dict[tuple[int, ...], bool] = {}

    def fails(self, numbers: Sequence[int]) -> bool:
        """Say whether that part fails, too; no, if there is no budget left to know."""
        chosen = tuple(numbers)
        if chosen not in self._known:
            self._known[chosen] = self._play(self.part(chosen))
        return self._known[chosen]

    def part(self, numbers: Sequence[int]) -> Scenario:
        """Return the scenario with nothing but these."""
        chosen = [self._parts[number] for number in numbers]
        return replace(
            self.scenario,
            steps=tuple(one for one in chosen if isinstance(one, Step)),
            operations=tuple(one for one in chosen if not isinstance(one, Step)),
        )

    def simplify(self, simpler: Scenario) -> None:
        """Go on with a simpler scenario, if that still fails."""
        if simpler != self.scenario and self._play(simpler):
            self.scenario = simpler

    def _play(self, scenario: Scenario) -> bool:
        if self._left == 0:
            return False
        self._left -= 1
        return self._fails(scenario)


def shrink(scenario: Scenario, fails: Fails, *, plays_max: int = PLAYS_MAX) -> Scenario:
    """Return a part of the scenario that fails and, budget allowing, has no smaller one.

    Delta debugging: halves, quarters and so on are left out for as long as what remains
    fails. Then everything else is made as plain as it can be. `fails` must be true of the
    scenario itself.
    """
    operations = tuple(operations_of(scenario))
    scenario = replace(scenario, operations=operations, workload=None)
    shrinking = _Shrinking(scenario, fails, plays_max)
    numbers = list(range(len(scenario.steps) + len(operations)))
    chunk = max(1, len(numbers) // 2)
    while True:
        numbers, has_shrunk = _without_chunks(shrinking, numbers, chunk)
        if chunk == 1 and not has_shrunk:
            break
        if not has_shrunk:
            chunk = max(1, chunk // 2)
    shrinking.scenario = shrinking.part(numbers)
    shrinking.simplify(_ending_early(shrinking.scenario))
    for name in Surroundings.__struct_fields__:
        shrinking.simplify(_with_usual(shrinking.scenario, name))
    for name in scenario.settings:
        shrinking.simplify(_without_setting(shrinking.scenario, name))
    return shrinking.scenario


def _without_chunks(
    shrinking: _Shrinking, numbers: list[int], chunk: int
) -> tuple[list[int], bool]:
    """Leave out every chunk that is not needed; say whether any was not."""
    start, has_shrunk = 0, False
    while start < len(numbers):
        rest = numbers[:start] + numbers[start + chunk :]
        if shrinking.fails(rest):
            numbers, has_shrunk = rest, True
        else:
            start += chunk
    return numbers, has_shrunk


def _ending_early(scenario: Scenario) -> Scenario:
    """Return it with an end soon after its last step."""
    times = [one.at_ms for one in (*scenario.steps, *scenario.operations)]
    last_ms = max(times, default=0) + 100
    return replace(scenario, duration_ms=min(scenario.duration_ms, last_ms))


def _with_usual(scenario: Scenario, name: str) -> Scenario:
    """Return it with one of its surroundings as it is by default."""
    usual = {name: getattr(Surroundings(), name)}
    return replace(scenario, surroundings=replace(scenario.surroundings, **usual))


def _without_setting(scenario: Scenario, name: str) -> Scenario:
    """Return it with one setting left to its default."""
    rest = {key: value for key, value in scenario.settings.items() if key != name}
    return replace(scenario, settings=rest)
