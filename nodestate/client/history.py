"""The history: who changed what, when and why."""

from typing import TypedDict, Unpack

from nodestate.client.transport import NOW, Part, Query, Reading, path_of, written_out
from nodestate.wire.history import HistoryPage


class HistoryOptions(TypedDict, total=False):
    """Which entries to list.

    `by` is an actor or a token's name; `since` and `until` are RFC 3339 times. The answer's
    `next_token` starts the next page.
    """

    by: str
    text: str
    since: str
    until: str
    per_page: int
    next_token: str


class History(Part):
    """The changes that the asked server knows of, the newest first."""

    def list(
        self, *kinds: str, query: Query = NOW, **options: Unpack[HistoryOptions]
    ) -> Reading[HistoryPage]:
        """List the changes of all records, or of kinds such as `node` and `job`."""
        parameters = written_out(kind=",".join(kinds), **options)
        return self._calls.read(path_of("history"), HistoryPage, query, parameters)

    def of(
        self,
        kind: str,
        record_id: str,
        query: Query = NOW,
        **options: Unpack[HistoryOptions],
    ) -> Reading[HistoryPage]:
        """List the changes of one record, by its full id; it may have been removed."""
        parameters = written_out(kind=kind, id=record_id, **options)
        return self._calls.read(path_of("history"), HistoryPage, query, parameters)
