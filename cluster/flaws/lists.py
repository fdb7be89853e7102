"""Planted bugs in lists with `since`, in filtered blocking reads, and in the change log of both."""

import dataclasses
from typing import Any

from msgspec.structs import replace

from cluster.checkers.followers import CACHED, FILTERED, NO_MISS, ONLY_NEWS
from cluster.flaws.catalogue import Patches, flaw, instead_of
from cluster.scenarios.generator import FOLLOWERS
from nodestate.server.api import cursors
from nodestate.server.api.kept_filters import Matches
from nodestate.server.api.list_changes import ListChanges
from nodestate.server.calls.changes import ChangeLogs


@flaw(CACHED, FOLLOWERS)
@instead_of(ChangeLogs, "note")
def forgets_purges(real: Any, self: Any, change: Any) -> None:
    """A server does not record a purge as a change, so answers with `since` omit the removal."""
    if change.after is not None:
        real(self, change)


@flaw(CACHED, FOLLOWERS)
@instead_of(ListChanges, "_shown")
def hides_who_leaves_the_filter(
    real: Any, self: Any, key: str, old: Any, new: Any
) -> Any:
    """A node that no longer passes the filter is not reported as removed."""
    has_left = new is not None and not self.selection.has(new)
    return None if has_left else real(self, key, old, new)


@flaw(CACHED, FOLLOWERS, 200)
@instead_of(ChangeLogs, "note")
def trusts_a_cursor_that_is_too_old(real: Any, self: Any, change: Any) -> None:
    """A server drops its oldest recorded changes, but answers old cursors as if it had them."""
    floors = {log: log.floor for log in self._logs.values()}
    real(self, change)
    for log, floor in floors.items():
        log.floor = floor


def _reset_but_keep_floors(real: Any, self: Any, state: Any) -> None:
    floors = {table: log.floor for table, log in self._logs.items()}
    real(self, state)
    for table, floor in floors.items():
        self._logs[table].floor = floor


@flaw(CACHED, FOLLOWERS, 200)
@instead_of(ChangeLogs, "reset")
def trusts_a_cursor_across_a_restore(real: Any, self: Any, state: Any) -> None:
    """A restore counts as an entry that has changed no node."""
    if self._logs and state is self.state:
        _reset_but_keep_floors(real, self, state)
    else:
        real(self, state)


@flaw(CACHED, FOLLOWERS, 200)
@instead_of(ChangeLogs, "reset")
def trusts_a_cursor_across_a_snapshot(real: Any, self: Any, state: Any) -> None:
    """The entries that a loaded snapshot skips are treated as having changed no node."""
    if self._logs and state is not self.state:
        _reset_but_keep_floors(real, self, state)
    else:
        real(self, state)


@flaw(CACHED, FOLLOWERS)
def answers_a_cursor_that_is_ahead(patch: Patches) -> None:
    """A lagging server sends its older list to a client whose cursor is ahead of that server."""

    async def mutant(*_: Any, **__: Any) -> None:
        pass

    patch.put(cursors, "wait_until_linearizable", mutant)


@flaw(FILTERED, FOLLOWERS)
@instead_of(Matches, "step")
def never_adds_to_a_kept_filter(real: Any, self: Any, *more: Any) -> None:
    """The cached result of a filter misses the change by which a node begins to match."""
    passed = set(self.keys) if self.is_complete else None
    real(self, *more)
    self.keys = [key for key in self.keys if passed is None or key in passed]


@flaw(NO_MISS, FOLLOWERS)
@instead_of(ListChanges, "wait")
async def wakes_only_for_who_comes_or_goes(real: Any, self: Any, *more: Any) -> None:
    """A blocking read is not woken when a node changes and still matches the filter."""
    blind = replace(self.selection, look=lambda _: None)
    await real(dataclasses.replace(self, selection=blind), *more)


@flaw(ONLY_NEWS, FOLLOWERS)
@instead_of(ListChanges, "wait")
async def wakes_for_every_node(real: Any, self: Any, *more: Any) -> None:
    """A blocking read is woken by a change of a node that does not match the filter."""
    unfiltered = replace(self.selection, is_wanted=None)
    await real(dataclasses.replace(self, selection=unfiltered), *more)
