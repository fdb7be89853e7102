"""Serves the history of all records or of one record, and the difference between two moments."""

from functools import partial
from types import SimpleNamespace
from typing import Any, Final

from msgspec.structs import replace

from nodestate.errors import RequestError
from nodestate.fsm.state import (
    ALLOCATIONS,
    DEPLOYMENTS,
    EVALUATIONS,
    JOBS,
    NODE_POOLS,
    NODES,
    VARIABLES,
    State,
)
from nodestate.history.following import page_for_follower
from nodestate.history.kinds import KINDS, LEADER, MEMBERS, RESTORE, TABLE_OF_WORD
from nodestate.history.reading import Sees, Subject, Wanted
from nodestate.history.recorder import HISTORY_KEY
from nodestate.history.restores import restores_beside
from nodestate.languages.query.paging import parse_per_page
from nodestate.model.node_id import node_key, record_id
from nodestate.model.settings import FIRST_INDEX
from nodestate.model.text import excerpt
from nodestate.server.api import request
from nodestate.server.api.call import (
    HttpCall,
    begin_read,
    next_page_line,
    read,
    read_headers,
)
from nodestate.server.api.endpoints.jobs.paths import key_of, take_namesake
from nodestate.server.api.endpoints.jobs.reads import read_job
from nodestate.server.api.past import (
    TIME,
    history_of,
    open_history,
    parse_number,
    parse_time,
    parse_when,
    timeline_of,
)
from nodestate.server.api.replies import Reply
from nodestate.server.api.request import read_position
from nodestate.server.api.route import (
    NAMESPACE,
    NAMESPACES,
    NEXT_TOKEN,
    OF_READ,
    PREFIX,
    READING,
    READS,
    Operation,
    Parameter,
    Route,
    integer,
)
from nodestate.server.api.views import VIEWS
from nodestate.server.calls.options import ALL_NAMESPACES
from nodestate.server.calls.permissions import (
    ANY_TOKEN,
    DEPLOYMENT_READ,
    NAMESPACE_READ_JOB,
    NODE_READ,
    Need,
)
from nodestate.wire.history import HistoryDiff, HistoryPage

PER_PAGE_DEFAULT: Final = 20
PER_PAGE_MAX: Final = 200

_ERASURES: Final = State.erasures.name
_MAY_READ: Final = {
    table: view.may_read
    for table, view in (VIEWS | {_ERASURES: VIEWS[JOBS]}).items()
    if view.may_read
}
"""The permission check for each large table. A caller who may stream a table's events in a
namespace may also see the table's history there."""
_SEEN_AS_LISTED: Final = (State.namespaces.name, NODE_POOLS, VARIABLES)
"""The tables whose history is filtered by `View.sees`, so that a caller sees the same records there
as in the table's list. The ACL tables are left out: their history is only for management tokens."""


async def list_history(call: HttpCall) -> Reply:
    """Answer `GET /v1/history`."""
    tables = _tables(call)
    name, prefix = call.query.get("name", ""), call.query.get("prefix", "")
    if not call.query.get("id", ""):
        return await _answer(
            call, _readable(call, tables), None, name=name, prefix=prefix
        )
    if len(tables) != 1:
        raise RequestError("`id` needs one `kind`")
    if name or prefix:
        raise RequestError("`id` takes no `name` or `prefix`")
    return await _answer(call, tables, _key(call, tables[0], call.query["id"]))


async def read_diff(call: HttpCall) -> Reply:
    """Answer `GET /v1/history/diff`."""
    tables, namespace = _readable(call, _tables(call)), _namespace(call)
    first, last = parse_when(call.query, "from"), parse_when(call.query, "to")
    if first is None:
        raise RequestError("`from` or `from_index` must say what to compare with")
    async with open_history(call, first, last) as timeline:
        from_index = await timeline.index_at(first)
        to_index = timeline.index if last is None else await timeline.index_at(last)
        if from_index > to_index:
            raise RequestError("`from` is later than `to`")
        call.permit_again()
        diff = await timeline.diff(tables, from_index, to_index, _sees(call, namespace))
    return call.json(replace(diff, filtered_by_acls=_is_filtered(call)))


def _is_filtered(call: HttpCall) -> bool:
    return not call.identity().permissions.is_management


def _tables(call: HttpCall) -> list[str]:
    """Return the tables that the parameter `kind` selects.

    These are the named kinds, or all if none is named. A kind with a leading `-` is left out.
    """
    words = [word for word in call.query.get("kind", "").split(",") if word]
    for word in words:
        if word.removeprefix("-") not in TABLE_OF_WORD:
            raise RequestError(
                f"unknown kind {excerpt(word)}: it is one of {', '.join(TABLE_OF_WORD)}"
            )
    named = TABLE_OF_WORD.keys() & words or TABLE_OF_WORD
    return [
        table
        for word, table in TABLE_OF_WORD.items()
        if word in named and f"-{word}" not in words
    ]


def _readable(call: HttpCall, tables: list[str]) -> list[str]:
    """Return `tables` without the large tables in which the caller may read nothing.

    Searching those tables would only cost time.
    """
    may = call.identity().permissions
    return [
        table
        for table in tables
        if table not in _MAY_READ or _MAY_READ[table](may, ALL_NAMESPACES)
    ]


def _namespace(call: HttpCall) -> str:
    if not call.query.get("namespace", ""):
        return ALL_NAMESPACES
    return request.read_namespace(call.query, may_be_all=True)


async def list_record_history(table: str, call: HttpCall) -> Reply:
    """Answer `GET /v1/node/:id/history`, and the same path for other kinds of record.

    The record need not exist any more.
    """
    if table != JOBS:
        return await _answer(call, [table], _key(call, table, call.id_text))
    await begin_read(call)
    if take_namesake(call, "/history"):
        return await read_job(call)
    return await _answer(call, [table], key_of(call))


def _key(call: HttpCall, table: str, id_: str) -> Any:
    if table == NODES:
        return node_key(id_)
    if table in {ALLOCATIONS, EVALUATIONS, DEPLOYMENTS}:
        return record_id(id_, KINDS[table].word)
    id_ = id_.encode(errors="replace").decode()
    return (
        (request.read_namespace(call.query), id_)
        if table in {JOBS, VARIABLES, _ERASURES}
        else id_
    )


def _sees(call: HttpCall, namespace: str) -> Sees:
    """Return a predicate that says whether the caller may see a changed record in `namespace`.

    The caller's present permissions decide. The result is `None` if all records may be seen.
    """
    may = call.identity().permissions
    if may.is_management and namespace == ALL_NAMESPACES:
        return None
    listed = {table: VIEWS[table].sees(call, namespace) for table in _SEEN_AS_LISTED}

    def sees(one: Subject) -> bool:
        if one.namespace and namespace not in {ALL_NAMESPACES, one.namespace}:
            return False
        if one.table in _MAY_READ:
            return _MAY_READ[one.table](may, one.namespace)
        if is_seen := listed.get(one.table):
            row = SimpleNamespace(namespace=one.namespace, name=one.id, path=one.id)
            return is_seen(row)
        if one.table in {LEADER, MEMBERS}:
            return may.allows_operator_read or may.allows_node_read
        if one.table in {State.settings.name, RESTORE}:
            return may.allows_operator_read
        return may.is_management

    return sees


def _after_index(call: HttpCall) -> int:
    """Return the index up to which the client has the entries, or 0 if it is not following."""
    index, after = (
        parse_number(call.query, "after_index") or 0,
        read_position(call.query),
    )
    if after is None:
        return index
    if index:
        raise RequestError("give `after` or `after_index`, not both")
    if after.is_foreign_to(call.backend.admin.cluster_id):
        return FIRST_INDEX  # the cluster's formation, which is no entry of the history
    return max(after.next_index - 1, 0)


async def _answer(
    call: HttpCall, tables: list[str], key: Any, *, name: str = "", prefix: str = ""
) -> Reply:
    history, query = history_of(call), call.query
    namespace = _namespace(call) if key is None else ALL_NAMESPACES
    token = query.get("next_token", "")
    if token and not (token.isascii() and token.isdigit() and len(token) < 20):
        raise RequestError("`next_token` is not one that was sent from here")
    wanted = Wanted(
        # The history of a single job includes the entry that erased it.
        tables=[*tables, _ERASURES] if key and tables == [JOBS] else tables,
        key=key,
        count=min(
            parse_per_page(query.get("per_page", "")) or PER_PAGE_DEFAULT, PER_PAGE_MAX
        ),
        after_index=_after_index(call),
        last_index=int(token or 0) or None,
        actor=query.get("by", ""),
        name=name,
        prefix=prefix,
        text=query.get("text", "").casefold(),
        value=query.get("value", "").casefold(),
        since_ns=parse_time(query, "since") or 0,
        until_ns=parse_time(query, "until"),
    )

    def index(state: State) -> int:
        """Return the index of the last change that may be on the page."""
        if not tables or any(KINDS[one].table is None for one in tables):
            return history.changed_index
        if key is None:
            return max(map(state.table_index, tables))
        record, sees = getattr(state, tables[0]).get(key), _sees(call, namespace)
        id_, own = KINDS[tables[0]].id_of_key(key), getattr(record, "namespace", "")
        is_seen = sees is None or sees(Subject(tables[0], key, id_, "", own))
        erasure = state.erasures.get(key) if is_seen else None
        own_index = state.record_index(tables[0], record if is_seen else None)
        return max(own_index, erasure.modify_index if erasure else 0)

    options = await begin_read(call)
    await read(call, options, index, HISTORY_KEY)
    async with timeline_of(call) as timeline:
        changed_index = index(call.backend.view.state())
        headers = read_headers(call, options, changed_index)
        wanted = replace(wanted, sees=_sees(call, namespace))
        if 0 < wanted.after_index < max(changed_index, wanted.last_index or 0):
            page, next_index = await page_for_follower(history, timeline, wanted)
        else:
            page, next_index = await timeline.page(wanted)
        tells_who = call.identity().permissions.allows_operator_read
        restores = await restores_beside(page, timeline, wanted, tells_who=tells_who)
    page = replace(page, filtered_by_acls=_is_filtered(call), restores=restores)
    return call.json(page, headers=headers + next_page_line(str(next_index or "")))


def _operation(summary: str, *parameters: Parameter) -> Operation:
    return Operation(
        summary=summary,
        parameters=(
            *READING,
            *parameters,
            Parameter(
                "by",
                "Only entries of tokens with this name, or of this actor; its first eight"
                " characters will do.",
            ),
            Parameter(
                "text",
                "Only entries with this text in the operation, actor or reason, or in a"
                " record's id or name; case does not matter.",
            ),
            Parameter(
                "value",
                "Only changes with this text in `Fields`, before or after; case does not"
                " matter. It is much slower than `text`.",
            ),
            Parameter(
                "after",
                "Only entries after this position; all, if it is another cluster's.",
            ),
            Parameter(
                "after_index",
                "Only entries after this index; with `index`, it follows the history.",
                integer(minimum=0),
            ),
            Parameter("since", "Only entries from this time on.", TIME),
            Parameter("until", "Only entries up to this time.", TIME),
            Parameter(
                "per_page",
                f"The most entries on a page: {PER_PAGE_DEFAULT} if left out, and never"
                f" more than {PER_PAGE_MAX}.",
                integer(minimum=0, maximum=PER_PAGE_MAX),
            ),
            Parameter("next_token", "The previous page's `X-Nomad-NextToken`."),
        ),
        answer=HistoryPage,
        answer_headers=(*OF_READ, NEXT_TOKEN),
        errors=(501, 503),
    )


def _of_record(table: str, path: str, need: Need, *parameters: Parameter) -> Route:
    word = KINDS[table].word
    return Route(
        READS,
        f"/v1/{word}/{path}/history",
        f"{word}.history",
        partial(list_record_history, table),
        need,
        _operation(f"List the changes of one {word}", *parameters),
    )


_KIND: Final = Parameter(
    "kind",
    "Only these kinds, with commas between; `-evaluation` leaves one out. They are"
    f" {', '.join(TABLE_OF_WORD)}.",
)

ROUTES: Final = (
    Route(
        READS,
        "/v1/history",
        "history.list",
        list_history,
        ANY_TOKEN,
        _operation(
            "List who changed what, the newest first",
            _KIND,
            Parameter(
                "id",
                "Only the record of that `kind` with this id; without `name` and `prefix`.",
            ),
            Parameter("name", "Only records with exactly this name."),
            PREFIX,
            Parameter(
                "namespace",
                "Leave out the records of other namespaces; with `id`, the record's.",
                NAMESPACES.schema,
            ),
        ),
    ),
    Route(
        READS,
        "/v1/history/diff",
        "history.diff",
        read_diff,
        ANY_TOKEN,
        Operation(
            summary="List the records that differ between two moments",
            parameters=(
                Parameter("from", "The earlier moment.", TIME),
                Parameter("from_index", "In place of `from`.", integer(minimum=0)),
                Parameter("to", "The later moment; now if left out.", TIME),
                Parameter("to_index", "In place of `to`.", integer(minimum=0)),
                _KIND,
                Parameter(
                    "namespace",
                    "Leave out the records of other namespaces.",
                    NAMESPACES.schema,
                ),
                *READING,
            ),
            answer=HistoryDiff,
            errors=(501, 503),
        ),
    ),
    _of_record(NODES, ":id", NODE_READ),
    _of_record(JOBS, "*id", NAMESPACE_READ_JOB, NAMESPACE),
    _of_record(ALLOCATIONS, ":id", DEPLOYMENT_READ),
    _of_record(EVALUATIONS, ":id", DEPLOYMENT_READ),
    _of_record(DEPLOYMENTS, ":id", DEPLOYMENT_READ),
)
