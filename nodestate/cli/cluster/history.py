"""`history`, `node history`, `alloc history` and `diff`: who changed what, when and why."""

import asyncio
import json
import re
from collections import Counter
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import aclosing, suppress
from functools import partial
from typing import Annotated, Any, Final

from msgspec.structs import replace

from nodestate.cli.flags import Flag, switch
from nodestate.cli.lookup import (
    enter_job_namespace,
    enter_variable_namespace,
    is_guess,
    nodes_called,
    nodes_with_prefix,
    searchable,
    with_prefix,
)
from nodestate.cli.session import (
    MORE_OF_ID,
    CommandError,
    Session,
    command,
    error_prefix,
    moment_flag,
    rfc3339_flag,
    time_flag,
)
from nodestate.cli.terminal import SHORT_ID, counted, point_in_time, short_id
from nodestate.cli.watching import LOOKS_APART_S, RETRY_S
from nodestate.client import NOW, Client, Query, Read, Reading
from nodestate.client.messages import differ
from nodestate.errors import NodestateError, ResponseError, is_temporary
from nodestate.formats.texts import common_length
from nodestate.model.command import AGENT_PREFIX
from nodestate.model.encoding import encode_json
from nodestate.model.job import DEFAULT_NAMESPACE
from nodestate.model.node_id import typed_digits
from nodestate.model.settings import FIRST_INDEX
from nodestate.model.text import Timestamp, format_duration
from nodestate.wire.events import parse_position
from nodestate.wire.history import (
    FieldChange,
    HistoryEntry,
    HistoryPage,
    HistoryRestore,
    RecordChange,
)

ENTRIES_DEFAULT: Final = 50
PER_PAGE_MAX: Final = 200
RECORDS_MAX: Final = 5
"""The maximum number of records that are shown for one entry.

`-verbose` lifts this limit and the next three.
"""
RESTORES_MAX: Final = 5
FIELDS_MAX: Final = 8
VALUE_LENGTH_MAX: Final = 120
CONTEXT_LENGTH: Final = 30
"""When a long text has changed: how many characters are shown before the first difference."""

_READING: Final = "Error reading history"
_FILTERED: Final = "Only changes to records that the token may read are shown"
_OTHER_CLUSTER: Final = "Warning: another cluster answers now; the last entries of the old one may be missing"
_KIND_OF_WORD: Final = {
    word: kind
    for kind, *others in (
        ("node",),
        ("job",),
        ("deployment", "deploy"),
        ("allocation", "alloc"),
        ("evaluation", "eval"),
        ("service",),
        ("variable", "var"),
        ("namespace",),
        ("node_pool", "pool"),
        ("node_rule", "rule"),
        ("rule_budget",),
        ("acl_policy", "policy", "policies"),
        ("acl_role", "role"),
        ("acl_token", "token"),
        ("join_token",),
        ("setting",),
        ("leader", "election"),
        ("member", "server"),
        ("restore",),
        ("erasure",),
    )
    for one in (kind, *others)
    for word in (one, f"{one}s")
}
_OF_AGENTS: Final = frozenset(
    {"allocation.report", "node.events", "node.status", "service.update"}
)
"""Operations that agents send with the node's secret and no token, so the actor is meaningless."""
_ASKED: Final = {
    "add": "is to be added",
    "remove": "is to be removed",
    "lead": "is to take the lead",
}
_ROUTINE: Final = re.compile(
    r"ClientDescription=(No tasks have started|Tasks are running|Failed tasks)"
    r"|ClientDescription=All tasks have completed"
    r"|TaskStates\..*\.State=.*"
    r"|TaskStates\..*\.Events=((Received|Task Setup|Started)(: [^;]*)?(; |$))+"
    r"|FollowupEvalID=.*|NetworkStatus=\{\}|Failure=.*|CheckStatus=.*"
    r"|Conditions\.[^=]*\.(Healthy=(True|False)|Alerts\.\w+=.*)"
    r"|Holds\[.*\]\.Meta\.(drivers|process|program|reached|ready_index|run)=.*"
    r"|Holds\[.*\]\.Meta\.(reached_count|total)=.*"
)
"""Matches routine field changes, written as `name=new value`, which are hidden by default.

These fields repeat another field, change at every start of a task, or are the bookkeeping of
`node roll`.
"""
_KINDS_WITH_UUID: Final = frozenset(
    {"node", "allocation", "evaluation", "deployment", "acl_token", "acl_role"}
)
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_WORD: Final = re.compile(r"[\w./:@\[\]-]+")
_FRACTION: Final = re.compile(r"(?<=^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)\.\d+(?=Z$)")
_DURATION_NAME: Final = re.compile(
    r"(Deadline|Delay|HealthyTime|Interval|Stagger|Timeout|Wait|\bTTL)$"
)

Ask = Callable[..., Reading[HistoryPage]]
"""A function that requests one page of history entries; it takes `query` and `HistoryOptions`."""

# Commands


_KindAndId = Annotated[
    str, "[<node|job|alloc|eval|deployment|service|var|namespace> <id>]"
]


_ENTRY_FLAGS: Final = [
    Flag("since", "<time>", "only from then on: 1h, 14:00, 'yesterday 14:00'"),
    Flag("until", "<time>", "only up to then"),
    Flag("by", "<name>", "only what tokens of this name, or this actor, did"),
    Flag("text", "<text>", "only with this in reason, operation, name or id"),
    Flag("value", "<text>", "only with this in a changed field; much slower"),
    Flag("n", "<count>", "most entries; 0 is all", default=ENTRIES_DEFAULT, kind=int),
    switch("follow", "oldest first, and go on with each new entry"),
    switch(
        "verbose", "full ids and values, all nodes, routine changes, and evaluations"
    ),
]


_KIND_FLAG: Final = Flag(
    "kind", "<kinds>", "only these records, such as node,job,alloc,leader"
)


@command(
    "history",
    "-since 1h -by ci\n  nodestate history job web",
    does="read",
    json=True,
    flags=[_KIND_FLAG, *_ENTRY_FLAGS],
)
async def _history(session: Session, client: Client, *words: _KindAndId) -> None:
    """Show who changed what, when and why."""
    if len(words) == 2 and not session.args.kind:
        await _show_record(session, client, _kind(words[0]), words[1])
    elif words:
        raise session.refuse(
            "This command takes -kind, or a kind and an id, as in 'history job web'"
        )
    else:
        ask = partial(client.history.list, *_kinds(session))
        await _show(session, ask, "these records")


@command("node history", "web1", does="read", json=True, flags=_ENTRY_FLAGS)
async def _node_history(session: Session, client: Client, node: str) -> None:
    """Show who changed a node, when and why, even after a purge."""
    await _show_record(session, client, "node", node)


@command("alloc history", "0af996ed", does="read", json=True, flags=_ENTRY_FLAGS)
async def _allocation_history(
    session: Session, client: Client, allocation: str
) -> None:
    """Show an allocation's history, even after garbage collection."""
    await _show_record(session, client, "allocation", allocation)


@command(
    "diff",
    "-from 'yesterday 14:00' -to 'yesterday 15:00'",
    does="read",
    json=True,
    flags=[
        Flag("from", "<time>", "the earlier moment: 1h, 14:00, 'yesterday 14:00'"),
        Flag("from-index", "<index>", "in place of -from", kind=int),
        Flag("to", "<time>", "the later moment; else now"),
        Flag("to-index", "<index>", "in place of -to", kind=int),
        _KIND_FLAG,
        switch("verbose", "full ids and values, routine changes, and evaluations"),
    ],
    error_prefix="Error comparing",
)
async def _diff(session: Session, client: Client) -> None:
    """Compare the cluster's state at two times."""
    first, last = moment_flag(session, "from"), moment_flag(session, "to")
    if first is None:
        raise session.refuse("-from or -from-index must say what to compare with")
    found = await client.history.diff(first, last, *_kinds(session)).answer()
    if session.wrote_json(found):
        return
    diff, console = found.value, session.console
    console.output(
        f"From index {diff.from_index} to {diff.to_index}:"
        f" {_counts_text(diff.counts or {}) or 'nothing'} changed"
    )
    for change in diff.changes:
        shown = change if session.args.verbose else _without_routine(change) or change
        console.output("\n".join(_record_lines(session, shown)))
    if more := sum((diff.counts or {}).values()) - len(diff.changes):
        console.output(f"    and {more} more")
    if diff.filtered_by_acls:
        console.error(_FILTERED)


def _kind(word: str) -> str:
    sign = "-" * word.startswith("-")
    return sign + _KIND_OF_WORD.get(word.removeprefix("-").lower(), word.lstrip("-"))


def _kinds(session: Session) -> list[str]:
    if session.args.kind:
        return [_kind(word.strip()) for word in session.args.kind.split(",")]
    return [] if session.args.verbose or session.args.json else ["-evaluation"]


# Finding a record, which may be gone


async def _show_record(session: Session, client: Client, kind: str, named: str) -> None:
    with error_prefix(_READING):
        id_ = await _find_id(client, kind, named)
    ask: Ask = partial(client.history.of, kind, id_)
    if kind == "service" and not named.startswith("_"):  # instance ids begin with "_"
        ask = partial(client.history.list, kind, name=named)
    page = await _show(session, ask, "this record")
    if not (page.entries or page.restores) and kind in {"job", "variable"}:
        namespace = client.namespace or DEFAULT_NAMESPACE
        session.console.error(
            f'Only the namespace "{namespace}" was searched: -namespace names another'
        )


async def _find_id(client: Client, kind: str, named: str) -> str:
    """Return the id of the record that the user named by an id, an id prefix or a name.

    A node is looked up among the existing nodes first, and then in the history. Other records with
    UUIDs are looked up in the history first. For the remaining kinds, `named` is the id.
    """
    if kind == "job":
        await enter_job_namespace(client, named)
    if kind == "variable":
        await enter_variable_namespace(client, named)
    if kind == "node" and _UUID.fullmatch(named):
        # A node's name may have the form of an id.
        # A full id must work without the right to list nodes.
        with suppress(ResponseError):
            stubs = await nodes_called(client, named)
            return stubs[0].id if len(stubs) == 1 else named
    if kind not in _KINDS_WITH_UUID or _UUID.fullmatch(named):
        return named
    is_prefix = len(named) > 1 and typed_digits(named) is not None
    ids = await _node_ids(client, named) if kind == "node" else []
    if not ids and is_prefix:
        found = await _newest(partial(client.history.list, kind, prefix=named.lower()))
        ids = [*dict.fromkeys(one.id for one in found)]
    if not ids:
        ids = await _last_named(client, kind, named)
    if not ids and is_prefix:
        ids = await _existing_ids(client, kind, named)
    if not ids:
        raise CommandError(
            f'No {kind} with prefix or name "{named}" found, nor in the history',
            hint="give a whole name, or the beginning of an id; "
            f"'nodestate history -kind {kind}' lists the changes of all",
        )
    if len(ids) > 1:
        listed = "\n".join(ids)
        raise CommandError(f"Matched multiple {kind}s\n\n{listed}", hint=MORE_OF_ID)
    return ids[0]


async def node_ids_since(client: Client, named: str, since: Timestamp) -> list[str]:
    """Return the ids of all nodes that have had the name `named` since `since`.

    There may be several: a machine that was purged and registered again is two nodes of one name.
    If there is none, `named` is resolved as `node history` does it.
    """
    ids = {one.id for one in await nodes_called(client, named)}
    if named not in ids:
        ask = partial(
            client.history.list, "node", name=named, since=since, per_page=PER_PAGE_MAX
        )
        async for page in _pages(ask):
            ids |= {one.id for entry in page.value.entries for one in entry.changes}
    return sorted(ids) or [await _find_id(client, "node", named)]


async def _node_ids(client: Client, named: str) -> list[str]:
    """Return the ids of the nodes that `named` matches by full id or name, or else by id prefix.

    This is the order of `find_node`, with one addition: a purged node with a name such as `db1`
    wins over existing nodes whose ids begin with `db1`.
    """
    if stubs := await nodes_called(client, named):
        return [one.id for one in stubs]
    is_ambiguous = typed_digits(named) and is_guess(named) and named[0].isalpha()
    if is_ambiguous and (gone := await _last_named(client, "node", named)):
        return gone
    return [one.id for one in await nodes_with_prefix(client, named)]


async def _existing_ids(client: Client, kind: str, prefix: str) -> list[str]:
    """Return the ids with this prefix among the allocations, evaluations or deployments.

    A record that a restore has brought exists, but has no entry in the history.
    """
    lists: dict[str, Callable[..., Awaitable[Sequence[Any]]]] = {
        "allocation": client.allocations.list,
        "evaluation": client.evaluations.list,
        "deployment": client.deployments.list,
    }
    if kind in lists:
        with suppress(ResponseError):  # the token may lack the right to list them
            listed = await lists[kind](prefix=searchable(prefix))
            return [one.id for one in with_prefix(listed, prefix)]
    return []


async def _last_named(client: Client, kind: str, name: str) -> list[str]:
    """Return the id of the last record that had this name, if any."""
    found = await _newest(partial(client.history.list, kind, name=name))
    return [one.id for one in found[:1]]


async def _newest(ask: Ask) -> list[RecordChange]:
    """Return the changes on the first page that has any."""
    async with aclosing(_pages(ask)) as pages:
        async for page in pages:
            if page.value.entries:
                return [one for entry in page.value.entries for one in entry.changes]
    return []


# Reading entries


async def _pages(ask: Ask, query: Query = NOW) -> AsyncGenerator[Read[HistoryPage]]:
    """Yield all pages of a query. A page may be empty if the server's search took long."""
    page = await ask(query=query).answer()
    yield page
    while page.next_token:
        page = await ask(next_token=page.next_token).answer()
        yield page


async def _show(session: Session, ask: Ask, subject: str) -> HistoryPage:
    """Print the entries that the flags select, and return them as one page."""
    args = session.args
    if args.n < 0:
        raise session.refuse("-n must not be negative")
    if args.follow and args.until:
        raise session.refuse("-follow and -until are mutually exclusive")
    since_ns, until_ns = time_flag(session, "since"), time_flag(session, "until")
    if since_ns and until_ns and since_ns > until_ns:
        raise session.refuse("-since is later than -until")
    ask = partial(
        ask,
        by=args.by or "",
        text=args.text or "",
        value=args.value or "",
        since=rfc3339_flag(session, "since"),
        until=rfc3339_flag(session, "until"),
    )
    entries: list[HistoryEntry] = []
    first, per_page = None, min(args.n or PER_PAGE_MAX, PER_PAGE_MAX)
    with error_prefix(_READING):
        async with aclosing(_pages(partial(ask, per_page=per_page))) as pages:
            async for page in pages:
                first = first or page
                entries += _telling(session, page.value)
                if 0 < args.n <= len(entries):
                    break
    has_more = bool(page.next_token) or 0 < args.n < len(entries)
    entries = entries[: args.n or None]
    whole = replace(page.value, entries=tuple(entries))
    if args.follow:
        assert first is not None
        for note in _notes(whole, has_more=has_more):
            session.console.error(note)
        await _follow(session, ask, whole, first, subject)
    elif not session.wrote_json(whole):
        for entry in entries:
            _write(session, entry)
        if not entries:
            session.console.output("No changes found")
        if not entries and args.text:
            session.console.error(
                "-text does not search the records' fields: use -value for that"
            )
        _warn_of_restores(session, whole.restores, subject)
        for note in _notes(whole, has_more=has_more):
            session.console.error(note)
    return whole


def _telling(session: Session, page: HistoryPage) -> list[HistoryEntry]:
    """Return a page's entries without routine changes, unless those are asked for."""
    args = session.args
    if args.verbose or args.json or args.value:
        return [*page.entries]
    entries = []
    for entry in page.entries:
        changes = tuple(filter(None, map(_without_routine, entry.changes)))
        if len(entry.changes) < sum((entry.counts or {}).values()):
            # The changes that the server left out may not be routine.
            entries.append(entry)
        elif changes:
            counts = Counter(one.kind for one in changes)
            entries.append(replace(entry, changes=changes, counts=counts))
    return entries


def _without_routine(change: RecordChange) -> RecordChange | None:
    """Return a change without its routine fields; `None` if it has only those."""
    if not change.fields:
        return change
    fields = tuple(
        one
        for one in change.fields
        if not _ROUTINE.fullmatch(f"{one.name}={one.after}")
    )
    return replace(change, fields=fields) if fields else None


async def _follow(
    session: Session, ask: Ask, past: HistoryPage, first: Read[Any], subject: str
) -> None:
    """Print `past`, whose first page was `first`, then each new entry; only an error ends this."""
    entries, restores = [*past.entries], past.restores
    index, cluster_id = _reached_index(first), first.cluster_id
    is_failing, told_index = False, 0
    while True:
        for entry in reversed(entries):
            _write(session, entry)
            index = max(index, entry.index)
        if untold := [one for one in restores if one.index > told_index]:
            _warn_of_restores(session, untold, subject)
            told_index = untold[0].index
        session.console.check_reader()
        later = partial(ask, after_index=index, per_page=PER_PAGE_MAX)
        try:
            waiting = Query(index=index, cluster_id=cluster_id)
            pages = [one async for one in _pages(later, waiting)]
        except NodestateError as error:
            if not is_temporary(error):
                raise CommandError(f"{_READING}: {error}") from error
            if not is_failing:
                session.console.error(f"{session.now()}: {error}; asking again")
            entries, is_failing = [], True
            await asyncio.sleep(RETRY_S)
            continue
        if differ(pages[0].cluster_id, cluster_id):
            session.console.error(_OTHER_CLUSTER)
            entries, restores, told_index = [], (), 0
            index, cluster_id = FIRST_INDEX, pages[0].cluster_id
            continue
        # Each page may have come from another server.
        warnings = (one for page in pages for one in _gap_warnings(page.value, index))
        for warning in dict.fromkeys(warnings):
            session.console.error(warning)
        entries = [entry for page in pages for entry in _telling(session, page.value)]
        restores = pages[-1].value.restores
        newest = (entry.index for page in pages for entry in page.value.entries)
        index, is_failing = max(index, _reached_index(pages[0]), *newest), False
        # In a busy cluster, unrelated changes end the wait all the time.
        if not entries:
            await asyncio.sleep(LOOKS_APART_S)


def _reached_index(first: Read[Any]) -> int:
    """Return the index up to which the pages that begin with `first` leave nothing out.

    The read's own index stays old while the chosen records do not change. From there, each later
    read would tell of gaps that the reader has long passed.
    """
    return parse_position(first.position).next_index - 1


def _warn_of_restores(
    session: Session, restores: Sequence[HistoryRestore], subject: str
) -> None:
    verbose = session.args.verbose
    shown = restores[: None if verbose else RESTORES_MAX]
    for one in shown:
        who = f" by {_actor(one, verbose=verbose)}" if one.actor else ""
        why = f" {json.dumps(one.reason, ensure_ascii=False)}" if one.reason else ""
        session.console.error(
            f"Warning: the restore of a snapshot at {point_in_time(one.time.ns)}"
            f" (#{one.index}{who}{why}) may have changed {subject}"
        )
    if more := len(restores) - len(shown):
        session.console.error(
            f"{counted(more, 'earlier restore')} may have done so too: -verbose lists all restores"
        )


def _notes(page: HistoryPage, *, has_more: bool) -> Iterator[str]:
    """Yield the notes that say how a page of history may be incomplete, as by gaps or ACLs."""
    if page.problem:
        yield f"Warning: {page.problem}"
    yield from _gap_warnings(page)
    if page.filtered_by_acls:
        yield _FILTERED
    if has_more:
        yield "There are older entries: -n 0 shows all"
    elif page.begins.index:
        yield f"This server's history begins at {point_in_time(page.begins.time.ns)}"


def _gap_warnings(page: HistoryPage, after_index: int = 0) -> Iterator[str]:
    for gap in page.gaps:
        if gap.last_index > after_index:
            yield f"Warning: this server lacks entries {gap.first_index} to {gap.last_index}"


# Text


def _write(session: Session, entry: HistoryEntry) -> None:
    if session.args.json:
        session.console.output(encode_json(entry).decode())
        return
    head = [point_in_time(entry.time.ns), f"#{entry.index}", entry.operation]
    verbose = session.args.verbose
    is_of_agent = entry.operation in _OF_AGENTS and not (entry.actor_name or verbose)
    head.append(
        "by the agent" if is_of_agent else f"by {_actor(entry, verbose=verbose)}"
    )
    head += [json.dumps(entry.reason, ensure_ascii=False)] if entry.reason else []
    lines = ["  ".join(filter(None, head))]
    shown = entry.changes[: None if verbose else RECORDS_MAX]
    for change in shown:
        lines += _record_lines(session, change)
    counts = entry.counts or {}
    if more := sum(counts.values()) - len(shown):
        lines.append(f"    and {more} more; in all {_counts_text(counts)}")
    session.console.output("\n".join(lines))


def _counts_text(counts: Mapping[str, int]) -> str:
    texts = (counted(count, kind) for kind, count in counts.items())
    return ", ".join(texts).replace("policys", "policies")


def _actor(entry: HistoryEntry | HistoryRestore, *, verbose: bool) -> str:
    prefix = AGENT_PREFIX if entry.actor.startswith(AGENT_PREFIX) else ""
    actor = entry.actor.removeprefix(prefix)
    if _UUID.fullmatch(actor):
        actor = short_id(actor, verbose=verbose)
    if not entry.actor_name:
        return _word(prefix + actor)
    return _word(entry.actor_name) + (f" ({actor})" if verbose else "")


def _record_lines(session: Session, change: RecordChange) -> list[str]:
    verbose = session.args.verbose
    id_ = change.id
    if change.kind in _KINDS_WITH_UUID:
        id_ = short_id(id_, verbose=verbose)
    label = f"    {change.kind} {_word(id_)}"
    if change.name and change.kind != "job":
        label = f"    {change.kind} {_word(change.name)} ({_word(id_)})"
    if change.namespace not in {"", DEFAULT_NAMESPACE}:
        label += f" in {_word(change.namespace)}"
    if change.fields is None:
        return [f"{label}  changed; the fields are lost in a gap"]
    if change.kind == "member" and [one.name for one in change.fields] == ["Asked"]:
        asked = change.fields[0].after
        return [f"{label}  {_ASKED.get(asked) or _word(asked)}"]
    shown = change.fields[: None if verbose else FIELDS_MAX]
    texts = [_field_text(one, verbose=verbose) for one in shown]
    if more := len(change.fields) - len(shown):
        texts.append(f"and {counted(more, 'more field')}")
    if change.action != "updated":
        return [f"{label}  {', '.join([change.action, *texts])}"]
    if not texts:
        # A variable's items are never compared; an agent registers again when it restarts.
        texts = ["written as it was" if change.kind == "node" else "written"]
    if len(texts) == 1:
        return [f"{label}  {texts[0]}"]
    return [label, *(f"        {text}" for text in texts)]


def _field_text(field: FieldChange, *, verbose: bool) -> str:
    def shown(value: Any) -> str:
        text = _value(field.name, value)
        text = text if verbose else _UUID.sub(lambda one: one[0][:SHORT_ID], text)
        is_cut = len(text) > VALUE_LENGTH_MAX and not is_whole
        return f"{text[:VALUE_LENGTH_MAX]}…" if is_cut else text

    # A task's events say why it failed, mostly at their end.
    name, is_whole = _word(field.name), verbose or field.name.endswith("Events")
    before, after = field.before, field.after
    if type(before) is type(after) is str and not verbose:
        skipped = common_length(before, after) - CONTEXT_LENGTH
        if skipped > 0 and max(len(before), len(after)) > VALUE_LENGTH_MAX:
            before, after = f"…{before[skipped:]}", f"…{after[skipped:]}"
    if field.before in (None, ""):
        return f"{name} = {shown(field.after)}"
    if field.after is None:
        is_told = verbose or not isinstance(field.before, dict)
        return f"{name} removed" + (f", was {shown(field.before)}" if is_told else "")
    return f"{name}: {shown(before)} -> {shown(after)}"


def _value(name: str, value: Any) -> str:
    if isinstance(value, dict):
        pairs = (f"{_word(key)}: {_value(key, one)}" for key, one in value.items())
        return f"{{{', '.join(pairs)}}}"
    if isinstance(value, list):
        return f"[{', '.join(_value(name, one) for one in value)}]"
    if isinstance(value, str):
        return _word(_FRACTION.sub("", value))
    if type(value) is int and _DURATION_NAME.search(name):
        return "-" * (value < 0) + format_duration(abs(value))
    return json.dumps(value)


def _word(text: str) -> str:
    """Quote a text unless it is a single word, so that users' text cannot imitate our output."""
    return text if _WORD.fullmatch(text) else json.dumps(text, ensure_ascii=False)
