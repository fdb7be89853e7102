"""The catalogue of faults, read from the functions that do them, and a fault under way."""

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
"""What a machine has to allow for the faults of each rung."""
CONDITIONS: Final = {
    "snapshot_needed": "the others have dropped log that the target lacks",
    "leader_changed": "another server leads than when the fault began",
    "caught_up": "the target has applied all that is committed",
}
"""What ends a fault before its time, for `until`."""

Value = int | float | bool | str
Doing = Callable[..., AsyncIterator[None]]


class Parameter(NamedTuple):
    """What a step may tell its fault: a value of the default's type, or one of `choices`."""

    name: str
    default: Value
    choices: tuple[str, ...] = ()


class FaultKind(NamedTuple):
    """One kind of fault; related ones share a `number`, and remedies have 0.

    `absent` says why the simulation lacks it, or without `do` why both engines do. One that
    `is_brief` ends by itself; others last as long as the step says, or to the end. Real
    servers get one that `is_lonely` only while they are whole and nothing else is done.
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
        (24, "fill_mapped_disk", "fill a mapped file's disk", "a server maps no file"),
        (37, "mix_versions", "run two releases together", "the lab has one checkout"),
    )
}
"""Every kind of fault by its name; filled by the modules of this package."""


def fault(number: int, **traits: Any) -> Callable[[Doing], Doing]:
    """Enter a function in the catalogue; `traits` are fields of `FaultKind`."""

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
    """One fault under way: what is entered here is left when it ends, even by an error.

    `name` is unique in a run. One that `is_timed` was given an end by its step.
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
        """Take note of something that would not be so without the fault."""
        if what and count:
            self._seen[what] += count

    def keep(self, harm: AbstractContextManager[Count], what: str) -> Count:
        """Keep up a harm until the fault ends, and see `what` for each of its effects."""
        count = self.enter_context(harm)
        self.callback(lambda: self.see(what, count()))
        return count

    def excuse(self, *names: str) -> None:
        """Let servers be down until the fault ends, which starts them again."""
        for name in names:
            self.enter_context(self.stage.excused(name))

    def repeat(self, turn: Callable[[], Awaitable[None]]) -> None:
        """Do something over and over until the fault ends."""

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
