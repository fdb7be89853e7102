"""The history: who changed what, when and why."""

from typing import TypedDict, Unpack

from nodestate.client.nodes import read_of_node
from nodestate.client.times import Time, time_text
from nodestate.client.transport import (
    NOW,
    Part,
    Query,
    Reading,
    path_of,
    written_out,
)
from nodestate.wire.history import (
    ErasureProgress,
    ErasureSent,
    HistoryDiff,
    HistoryPage,
)


class HistoryOptions(TypedDict, total=False):
    """Which entries to list.

    `by` is an actor or a token's name. `text` is searched in reasons, operations, names and
    ids, `value` in the changed fields. A time as a text is RFC 3339. The answer's
    `next_token` starts the next page.
    """

    by: str
    text: str
    value: str
    since: Time
    until: Time
    after_index: int
    per_page: int
    next_token: str


class History(Part):
    """The changes that the asked server knows of, the newest first."""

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
        picked = written_out(kind=",".join(kinds), name=name, prefix=prefix)
        return self._page(picked, query, options)

    def of(
        self,
        kind: str,
        record_id: str,
        query: Query = NOW,
        **options: Unpack[HistoryOptions],
    ) -> Reading[HistoryPage]:
        """List the changes of one record, by its full id; it may have been removed.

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
        """List the records that differ between two times or indexes; without `last`, now."""
        parameters = written_out(kind=",".join(kinds))
        for name, moment in (("from", first), ("to", last)):
            if isinstance(moment, int):
                parameters[f"{name}_index"] = str(moment)
            elif moment is not None:
                parameters[name] = time_text(moment)
        return self._calls.read(
            path_of("history", "diff"), HistoryDiff, NOW, parameters
        )

    async def erase(self, job_id: str, *, idempotency_key: str = "") -> ErasureProgress:
        """Have all servers erase a purged job's past; it is done when none is `unfinished`."""
        path, sent = path_of("history", "erasures"), ErasureSent(job_id=job_id)
        return await self._calls.write(path, sent, ErasureProgress, idempotency_key)

    def erasures(self) -> Reading[ErasureProgress]:
        """Say which servers have not finished all erasures, and why."""
        return self._calls.read(path_of("history", "erasures"), ErasureProgress, NOW)

    def _page(
        self, picked: dict[str, str], query: Query, options: HistoryOptions
    ) -> Reading[HistoryPage]:
        since, until = options.get("since", ""), options.get("until", "")
        times = {"since": time_text(since), "until": time_text(until)}
        parameters = picked | written_out(**{**options, **times})
        return self._calls.read(path_of("history"), HistoryPage, query, parameters)
