"""The history: who changed what, when and why."""

from typing import TypedDict, Unpack

from nodestate.client.messages import path_of
from nodestate.client.nodes import read_of_node
from nodestate.client.reads import (
    NOW,
    Query,
    Reading,
    check_position,
    check_strings,
    nonempty_strings,
)
from nodestate.client.times import Time, time_text
from nodestate.client.transport import Part
from nodestate.wire.history import (
    ErasureProgress,
    ErasureSent,
    HistoryDiff,
    HistoryPage,
)


class HistoryOptions(TypedDict, total=False):
    """Which entries of the history to list.

    `by` is an actor or a token's name. `text` is searched for in reasons, operations, names and
    ids, and `value` in the changed fields. `since` and `until` are in RFC 3339 if given as
    strings. Pass an answer's `next_token` to get the next page, or the first page's `position` as
    `after` to get the later entries; each page's `gaps` then has those that may be missing.
    """

    by: str
    text: str
    value: str
    since: Time
    until: Time
    after: str
    after_index: int
    per_page: int
    next_token: str


class History(Part):
    """The history of changes, newest first, as recorded by the server that answers."""

    def list(
        self,
        *kinds: str,
        name: str = "",
        prefix: str = "",
        query: Query = NOW,
        **options: Unpack[HistoryOptions],
    ) -> Reading[HistoryPage]:
        """List the changes of all records, or of kinds such as `node` and `job`.

        `name` picks records by their whole name, `prefix` by their id.
        """
        check_strings("kinds", kinds)
        picked = nonempty_strings(kind=",".join(kinds), name=name, prefix=prefix)
        return self._page(picked, query, options)

    def of(
        self,
        kind: str,
        record_id: str,
        query: Query = NOW,
        **options: Unpack[HistoryOptions],
    ) -> Reading[HistoryPage]:
        """List the changes of one record, by its full id; the record need not exist any more.

        A node that still exists may also be given by its name.
        """
        if not record_id:
            raise ValueError("the record's id is empty")

        def read(id_: str) -> Reading[HistoryPage]:
            return self._page({"kind": kind, "id": id_}, query, options)

        if kind == "node":
            return read_of_node(self._calls, record_id, query, read)
        return read(record_id)

    def diff(
        self,
        first: Time | int,
        last: Time | int | None = None,
        *kinds: str,
    ) -> Reading[HistoryDiff]:
        """List the records that differ between two times or indexes; `last` defaults to now."""
        check_strings("kinds", kinds)
        parameters = nonempty_strings(kind=",".join(kinds))
        for name, moment in (("from", first), ("to", last)):
            if isinstance(moment, int):
                parameters[f"{name}_index"] = str(moment)
            elif moment is not None:
                parameters[name] = time_text(moment)
        return self._calls.read(
            path_of("history", "diff"), HistoryDiff, NOW, parameters
        )

    async def erase(self, job_id: str, *, idempotency_key: str = "") -> ErasureProgress:
        """Have all servers erase a purged job from their history; `erasures` shows progress.

        The erasure is complete when the answer lists no server as `unfinished`.
        """
        path = path_of("history", "erasures")
        sent = ErasureSent(job_id=job_id)
        return await self._calls.write(path, sent, ErasureProgress, idempotency_key)

    def erasures(self) -> Reading[ErasureProgress]:
        """Read which servers have not yet finished all erasures, and why."""
        return self._calls.read(path_of("history", "erasures"), ErasureProgress, NOW)

    def _page(
        self, picked: dict[str, str], query: Query, options: HistoryOptions
    ) -> Reading[HistoryPage]:
        check_position(options.get("after"))
        times = {
            "since": time_text(options.get("since", "")),
            "until": time_text(options.get("until", "")),
        }
        parameters = picked | nonempty_strings(**{**options, **times})
        return self._calls.read(path_of("history"), HistoryPage, query, parameters)
