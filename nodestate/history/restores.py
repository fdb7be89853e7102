"""Finds the restores that may have changed the records of a page of the history.

A restore replaces whole tables, and the history does not store which records that changed. So the
entries of a single record cannot show a restore, and its page lists the restores beside them.
A page of many records does the same if its filters or the reader's rights hide a restore.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from nodestate.history.chunks import Entry
from nodestate.history.kinds import KINDS
from nodestate.history.reading import Timeline, Wanted, subject_of
from nodestate.model.text import Timestamp
from nodestate.wire.history import HistoryPage, HistoryRestore

RESTORES_MAX: Final = 100
"""The maximum number of restores that a page lists; older ones are left out."""


async def restores_beside(
    page: HistoryPage, timeline: Timeline, wanted: Wanted, *, tells_who: bool
) -> tuple[HistoryRestore, ...]:
    """Return the restores that a page lists beside its entries, the newest first."""
    if wanted.key is None and not wanted.name:
        restores = await _unshown(page, timeline, wanted)
    else:
        restores = await _of_record(timeline, wanted)
    return tuple(
        HistoryRestore(
            index=entry.index,
            time=Timestamp(entry.at_ns),
            actor=entry.actor if tells_who else "",
            actor_name=entry.actor_name if tells_who else "",
            reason=entry.reason if tells_who else "",
        )
        for entry in restores
    )


async def _unshown(
    page: HistoryPage, timeline: Timeline, wanted: Wanted
) -> list[Entry]:
    """Return the restores that the page lacks, and that may have undone what the reader has read."""
    shown = {entry.index for entry in page.entries}
    oldest_index = wanted.after_index or min(shown, default=0)
    if not oldest_index or not _restored_tables(wanted):
        return []
    restores = await timeline.restores(wanted, RESTORES_MAX)
    later = (entry for entry in restores if entry.index > oldest_index)
    unshown = [entry for entry in later if entry.index not in shown]
    if unshown and not shown and wanted.sees is not None:
        # `after_index` proves no right: a caller without a token can send it too.
        anything = Wanted(tables=wanted.tables, count=1, sees=wanted.sees)
        visible, _ = await timeline.page(anything)
        if not visible.entries:
            return []
    return unshown


def _restored_tables(wanted: Wanted) -> list[str]:
    return [
        one for one in wanted.tables if getattr(KINDS[one].table, "is_restored", False)
    ]


async def _of_record(timeline: Timeline, wanted: Wanted) -> list[Entry]:
    """Return the restores since the creation of the record with `wanted`'s key or name.

    If the history lacks the creation, any restore may have brought the record. Of `wanted`'s other
    filters only the times and `sees` count, so all pages list the same.
    """
    tables = _restored_tables(wanted)
    if not tables:
        return []
    restores = await timeline.restores(wanted, RESTORES_MAX)
    if not restores:
        return []
    record = Wanted(
        tables=tables, count=1, key=wanted.key, name=wanted.name, sees=wanted.sees
    )
    created_index = await timeline.created_index(record)
    if created_index is None and not await _exists(timeline, record):
        return []
    return [entry for entry in restores if entry.index > (created_index or 0)]


async def _exists(timeline: Timeline, record: Wanted) -> bool:
    """Say whether the state has the record now, and the reader may see it."""
    for table in record.tables:
        name_of = KINDS[table].name_of
        if record.key is not None:
            found = await timeline.records_at(table, timeline.index, [record.key])
        elif name_of is not None:
            is_named = partial(_has_name, name_of, record.name)
            found = await timeline.records_at(table, timeline.index, only=is_named)
        else:
            continue
        for key, one in found.items():
            is_seen = record.sees is None or record.sees(subject_of(table, key, one))
            if is_seen and not timeline.is_hidden(table, one, timeline.index):
                return True
    return False


def _has_name(name_of: Callable[[Any], str], name: str, record: Any) -> bool:
    return name_of(record) == name
