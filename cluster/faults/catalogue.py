"""The catalogue of all kinds of fault, which `@fault` fills, and `Act`, a fault in progress."""

import asyncio
import inspect
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    asynccontextmanager,
)
from typing import Any, Final, NamedTuple, get_args

from cluster.stage import Count, Engine, Stage

RUNGS: Final = ("Python alone", "strace", "user namespaces without root")
"""The levels of support that a fault may need from the machine, indexed by `FaultKind.rung`."""
CONDITIONS: Final = {
    "snapshot_needed": "the others have dropped log that the target lacks",
    "leader_changed": "another server leads than when the fault began",
    "caught_up": "the target has applied all that is committed",
}
"""The conditions that a step's `until` may name to end a fault early."""

Value = int | float | bool | str
Doing = Callable[..., AsyncIterator[None]]


class Parameter(NamedTuple):
    """A parameter that a scenario may give to a fault.

    Its value has the type of `default` or, if there are `choices`, is one of them.
    """

    name: str
    default: Value
    choices: tuple[str, ...] = ()


class FaultKind(NamedTuple):
    """An entry of the catalogue: describes one kind of fault, and has the function that injects it.

    Related kinds share a `number`; remedies such as `heal` have 0. `absent` says why the simulation
    lacks the fault or, if `do` is `None`, why real servers lack it too. An `is_brief` fault ends by
    itself; others last as long as the scenario's step says, or until the scenario ends. On real
    servers an `is_lonely` fault waits until the cluster is healthy and no other fault is active.
    """

    number: int
    name: str
    meaning: str
    do: Callable[..., AbstractAsyncContextManager[None]] | None = None
    parameters: tuple[Parameter, ...] = ()
    rung: int = 0
    absent: str = ""
    is_brief: bool = False
    is_lonely: bool = False
    servers_min: int = 1
    until: str = ""

    def engines(self) -> tuple[Engine, ...]:
        if self.do is None:
            return ()
        return (Engine.REAL,) if self.absent else tuple(Engine)


CATALOGUE: Final = {
    name: FaultKind(number, name, meaning, absent=absent)
    for number, name, meaning, absent in (
        (8, "orphan", "let a child outlive its server", "a server never forks"),
        (
            24,
            "fill_mapped_disk",
            "fill a mapped file's disk",
            "the lab fails only system calls",
        ),
        (37, "mix_versions", "run two releases together", "the lab has one checkout"),
    )
}
"""Every kind of fault by its name; filled by the modules of this package."""


def fault(number: int, **traits: Any) -> Callable[[Doing], Doing]:
    """Return a decorator that adds a fault to `CATALOGUE`; `traits` are fields of `FaultKind`."""

    def register(doing: Doing) -> Doing:
        name = doing.__name__.rstrip("_")
        meaning = (doing.__doc__ or "").partition("\n")[0].rstrip(".")
        _, *told = inspect.signature(doing).parameters.values()
        CATALOGUE[name] = FaultKind(
            number,
            name,
            meaning[:1].lower() + meaning[1:],
            asynccontextmanager(doing),
            tuple(Parameter(p.name, p.default, get_args(p.annotation)) for p in told),
            **traits,
        )
        return doing

    return register


class Act(AsyncExitStack):
    """A fault in progress: has its stage and target servers, and counts its observed effects.

    It is also an exit stack, which undoes the fault when the fault ends, even after an error.
    `name` is unique in a run. `is_timed` is false if the fault lasts until the scenario ends.
    """

    def __init__(
        self, stage: Stage, name: str, targets: Sequence[str], *, is_timed: bool = True
    ) -> None:
        super().__init__()
        self.stage = stage
        self.name = name
        self.targets = targets
        self.target = targets[0]
        self.is_timed = is_timed
        self._seen: Counter[str] = Counter()

    def see(self, what: str, count: int = 1) -> None:
        """Record an observed effect of the fault."""
        if what and count:
            self._seen[what] += count

    def keep(self, harm: AbstractContextManager[Count], what: str) -> Count:
        """Enter `harm` until the fault ends; then record its count as the effect `what`."""
        count = self.enter_context(harm)
        self.callback(lambda: self.see(what, count()))
        return count

    def excuse(self, *names: str) -> None:
        """Allow these servers to be down until the fault ends, and then start them again."""
        for name in names:
            self.enter_context(self.stage.excused(name))

    def repeat(self, turn: Callable[[], Awaitable[None]]) -> None:
        """Call `turn` in a loop until the fault ends."""

        async def loop() -> None:
            while True:
                await turn()

        async def end() -> None:
            task.cancel()
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()

        task = asyncio.create_task(loop())
        self.push_async_callback(end)

    def evidence(self) -> str:
        return "; ".join(
            what if count == 1 else f"{what}, {count} times"
            for what, count in self._seen.items()
        )
