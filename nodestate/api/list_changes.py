"""What the changes of a table mean to one reader of its list, and the wait for any that count."""

from contextlib import nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from nodestate.api.lists import SLICE_NODES, Selection
from nodestate.api.replies import Body
from nodestate.api.view import View
from nodestate.calls.change_logs import Changed, ChangeLogs
from nodestate.calls.options import ReadOptions
from nodestate.calls.waiting import wait_until_past
from nodestate.clock import Clock, in_slices, take_turn
from nodestate.fsm.state import State
from nodestate.planning.steps import mapped
from nodestate.watch import WatchKey

if TYPE_CHECKING:
    from nodestate.api.call import HttpCall

CHECKED_AT_ONCE_MAX: Final = 8
"""Writes that are checked for each waiting reader as they are applied; more, in slices."""


@dataclass(slots=True)
class ListChanges:
    """The news for a reader who has the list as of `index`, which rises while there is none."""

    view: View[Any]
    logs: ChangeLogs
    selection: Selection
    index: int

    def rows(self, count_max: int | None = None) -> Changed | None:
        """Return the rows written since; `None` if they are unknown, or too many."""
        if self.view.changed_rows is not None:
            return self.view.changed_rows(self.logs, self.index, count_max)
        return self.logs.since(self.view.table.name, self.index, count_max)

    def _shown(self, key: str, old: Any, new: Any) -> tuple[Any, Any] | None:
        """Return a row's two versions as the list has them, `None` if they look the same."""
        selection = self.selection
        if not key.startswith(selection.prefix):
            return None
        old = old if old is not None and selection.has(old) else None
        new = new if new is not None and selection.has(new) else None
        if old is new:
            return None
        if old is None or new is None or selection.look is None:
            return old, new
        return None if selection.look(old) == selection.look(new) else (old, new)

    async def sift(self, clock: Clock) -> tuple[int, list[tuple[Any, Any]] | None]:
        """Return the list's index, and both versions of each row that changes it, if known."""
        is_long = self.rows(SLICE_NODES) is None
        async with self.logs.sifting if is_long else nullcontext():
            await take_turn(clock)
            rows, index = self.rows(), self.view.index(self.logs.state())
            if rows is None:
                return index, None
            keys = sorted(rows, reverse=self.selection.is_reverse)
            work = mapped(lambda key: self._shown(key, *rows[key]), keys)
            return index, [*filter(None, await in_slices(work, clock))]

    async def wait(
        self, call: "HttpCall", options: ReadOptions, key: WatchKey, *more: WatchKey
    ) -> None:
        """`wait_until_past`, but of the list's changes only those count that the reader sees."""
        clock, is_unsure = call.services.clock, False
        end_s = clock.monotonic_s() + options.wait_s

        def index_of_news(state: State) -> int:
            nonlocal is_unsure
            rows = self.rows(CHECKED_AT_ONCE_MAX)
            is_unsure = rows is None
            if rows is None or any(self._shown(one, *rows[one]) for one in rows):
                return options.index + 1
            self.index = max(self.index, self.view.index(state))
            return 0

        async def make() -> tuple[bytes, Body]:
            """Return the index up to which there is no news, or nothing."""
            index, shown = await self.sift(clock)
            return b"", Body(b"%d" % index if shown == [] else b"")

        while options.wait_s > 0:
            await wait_until_past(
                call, options, key, index_of_news, *more, is_selective=True
            )
            if not is_unsure:
                return
            asked = "no news", call.asked()  # equal readers share the work
            quiet = await call.services.lists.shared.at(lambda: self.index, asked, make)
            if not quiet.plain:
                return
            self.index = max(self.index, int(quiet.plain))
            options = replace(options, wait_s=end_s - clock.monotonic_s())
