"""Gives a reader who has the entries up to an index either all later ones, or their gaps.

Such a follower moves its position past each answer, and never asks for those entries again. So an
answer must not leave out an entry in silence, nor give up on one that this server will soon have.
"""

from typing import Final

from msgspec.structs import replace

from nodestate.errors import TrimmedHistoryError
from nodestate.history.reading import COPYING, Timeline, Wanted
from nodestate.history.recorder import History
from nodestate.wire.history import HistoryGap, HistoryPage

BEHIND: Final = "this server has not yet reached the entries of that page; try again"


async def page_for_follower(
    history: History, timeline: Timeline, wanted: Wanted
) -> tuple[HistoryPage, int]:
    """Like `Timeline.page`, but `gaps` also has the wanted entries before the history's beginning.

    Raises `TrimmedHistoryError` if a later try may get more. Call this before any `await` that
    follows the creation of `timeline`, since a copy may end at any time.
    """
    last_index = wanted.last_index or timeline.index
    if last_index > timeline.index:
        # A stale read of a later page, whose first page came from a server that is ahead.
        raise TrimmedHistoryError(BEHIND)
    first_index, begins_index = wanted.after_index + 1, timeline.beginning().index
    gaps = timeline.gaps
    if first_index <= begins_index:
        gaps = [(first_index, begins_index), *gaps]
    for first, last in gaps:
        if history.may_get_copy(max(first, first_index), min(last, last_index)):
            raise TrimmedHistoryError(COPYING)
    page, next_index = await timeline.page(wanted)
    if history.first_index() > max(first_index, begins_index + 1):
        # Trimmed during the search, which finds a record's chunks through the file's index.
        raise TrimmedHistoryError
    told = tuple(HistoryGap(first_index=a, last_index=b) for a, b in gaps)
    return replace(page, gaps=told), next_index
