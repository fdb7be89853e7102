"""Implements `?since=`, which lists only the changes since an earlier answer of any server.

The value of `since` is a cursor: the earlier answer's index, plus a digest of the cluster's id and
of the parameters that shape the list. A server remembers only recent changes, and none from before
a restore. A request with an older cursor therefore gets the whole list.
"""

import re
from collections.abc import Callable
from hashlib import blake2b
from typing import Any, Final

from msgspec.structs import replace

from nodestate.errors import RequestError
from nodestate.model.encoding import encode_json
from nodestate.model.text import excerpt, parse_duration_ns
from nodestate.server.api.call import HttpCall, contact_lines, list_body, read_list
from nodestate.server.api.list_changes import ListChanges
from nodestate.server.api.lists import Selection, encode_parts
from nodestate.server.api.replies import JSON_TYPE, Body, Reply
from nodestate.server.api.route import Header
from nodestate.server.api.view import View
from nodestate.server.calls.options import ReadOptions
from nodestate.server.calls.waiting import wait_until_linearizable
from nodestate.wire.work import CURSOR_HEADER, PARTIAL_HEADER

FIRST: Final = "0"
"""The value of `since` from a reader that has no cursor yet."""
CURSOR: Final = Header(
    CURSOR_HEADER, "The value of `since` for the next read.", is_certain=False
)
PARTIAL: Final = Header(
    PARTIAL_HEADER,
    "`true` if only changes are listed; a removed record has only `ID` and `Removed`.",
    is_certain=False,
)
PARTIAL_LINE: Final = f"{PARTIAL_HEADER}: true\r\n".encode("ascii")

_CURSOR: Final = re.compile(r"(?P<index>[0-9]{1,20})\.(?P<digest>[0-9a-f]{16})")
_SHAPING: Final = ("filter", "fields", "prefix", "resources", "os")
"""The parameters that decide a list's rows and fields. A cursor holds only for the same values."""


def cursor_line(cursor: str) -> bytes:
    return f"{CURSOR_HEADER}: {cursor}\r\n".encode("ascii")


def encode_removal(id_: str) -> bytes:
    return encode_json({"ID": id_, "Removed": True})


async def read_since(
    call: HttpCall,
    options: ReadOptions,
    view: View[Any],
    selection: Selection,
    encode: Callable[[Any], bytes] | None,
) -> Reply:
    """Answer with the rows changed since the cursor; with all rows if the changes are unknown.

    With `index` or a `wait` above 0, the read first waits for a change after the cursor. Raises
    `RequestError` for a malformed cursor, and for `per_page`, `next_token`, `at` or `at_index`.
    See `_index_of_cursor` and `ListChanges.wait` for the errors of waiting.

    Use this only for a list of which a caller may see either all rows or none.
    """
    backend = call.backend
    query = call.query
    if (
        selection.per_page
        or selection.token
        or query.get("at")
        or query.get("at_index")
    ):
        raise RequestError(
            "`since` takes no `per_page`, `next_token`, `at` or `at_index`"
        )
    asked = [backend.admin.cluster_id, *map(query.get, _SHAPING)]
    digest = blake2b(ascii(asked).encode(), digest_size=8).hexdigest()
    index = await _index_of_cursor(call, view, digest)
    queues = backend.reader_queues
    changes = ListChanges(call, call.path(), view, queues, selection, index)
    # Beside `index`, `wait=0s` means the default wait, as in Nomad. Alone, it means no wait.
    if options.index or parse_duration_ns(query.get("wait") or "0") > 0:
        blocking = replace(options, index=call.index_of(index))
        watched = backend.lists[view].watched(backend.view.state(), selection)
        await changes.wait(blocking, watched)
    entry = encode or backend.lists[view].entry

    def cursor_at(index: int) -> bytes:
        return cursor_line(f"{index}.{digest}")

    async def encode_changes() -> tuple[bytes, Body]:
        sifted = await changes.sift()
        shown = sifted.shown
        if shown is None:
            return b"", Body(b"")  # no headers means that the changes are unknown
        listed = [new for _, new in shown if new is not None]
        parts = await encode_parts(backend.clock, listed, entry)
        # Removals are found by id, not by key. A node that registered again with its id in
        # another spelling keeps its key, but the reader must drop the old id.
        gone = {view.id_of(old): None for old, _ in shown if old is not None}
        for row in listed:
            gone.pop(view.id_of(row), None)
        parts += await encode_parts(backend.clock, [*gone], encode_removal)
        headers = call.index_line(sifted.index) + cursor_at(sifted.index) + PARTIAL_LINE
        return headers, await list_body(call, parts)

    contact = contact_lines(backend, options)
    shared = await backend.lists.shared.at(
        lambda: call.index_of(view.index(backend.view.state())),
        call.asked(),
        encode_changes,
    )
    call.permit_again()
    if shared.headers:
        return Reply(200, JSON_TYPE + shared.headers + contact, shared)
    # The changes are unknown, so send the whole list. With the same `since`, all readers that
    # start over share one encoded list.
    call.query = {**query, "since": FIRST}
    at_once = replace(options, index=0)
    return await read_list(
        call, at_once, view, selection, encode=encode, more_headers=cursor_at
    )


async def _index_of_cursor(call: HttpCall, view: View[Any], digest: str) -> int:
    """Return the index in the request's cursor, or -1 if the reader needs the whole list.

    The result is -1 for `since=0`, and for a cursor of another cluster or other parameters. If the
    cursor is ahead of this server, the server first catches up with the leader; a cursor that is
    still ahead gives -1 too. A malformed cursor raises `RequestError`, and a failure to catch up
    `NoLeaderError`.
    """
    text = call.query["since"] or FIRST
    current_state = call.backend.view.state
    found = _CURSOR.fullmatch(text)
    if found is None and text != FIRST:
        raise RequestError(
            f"`since` is {excerpt(text)}: expected 0, or an answer's {CURSOR_HEADER}"
        )
    if found is None or found["digest"] != digest:
        return -1
    index = int(found["index"])
    if index > view.index(current_state()):
        await wait_until_linearizable(call, deadline_s=call.remaining_s())
    return index if index <= view.index(current_state()) else -1
