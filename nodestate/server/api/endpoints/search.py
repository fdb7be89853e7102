"""Serves `/v1/search`, which finds records by a prefix of their id or a part of their name.

As in Nomad, a *context* is a kind of record to search, such as `jobs` or `nodes`.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from nodestate.acl.permissions import Permissions
from nodestate.clock import Pace
from nodestate.errors import PermissionDeniedError, RequestError
from nodestate.fsm.state import State
from nodestate.model.job import Job, Task
from nodestate.model.text import NANOSECONDS, SHOWN_MAX, quoted
from nodestate.server.api import call as api_call, request
from nodestate.server.api.call import HttpCall, index_line
from nodestate.server.api.lists import Selection, slices
from nodestate.server.api.replies import Reply
from nodestate.server.api.route import (
    NAMESPACES,
    OF_READ,
    READING,
    WITH_BODY,
    WRITES,
    Operation,
    Route,
)
from nodestate.server.api.view import Search, View
from nodestate.server.api.views import JOBS, SCALING_POLICIES, VIEWS, may_read_jobs
from nodestate.server.calls.audit import Audit
from nodestate.server.calls.options import ALL_NAMESPACES, ReadOptions
from nodestate.server.calls.permissions import SEARCH
from nodestate.server.calls.waiting import wait_until_fresh
from nodestate.wire.operator import (
    FuzzyAnswer,
    FuzzySent,
    Match,
    SearchAnswer,
    SearchSent,
)

# Prefix search

MATCHES_MAX: Final = 20
"""The maximum number of matches that a prefix search returns for one kind of record. If there are
more, the answer is marked as truncated."""
ALL_CONTEXTS: Final = "all"
WITHOUT_TABLE: Final[dict[str, Callable[[Permissions, str], bool] | None]] = {
    "plugins": None,
    "volumes": may_read_jobs,
}
"""Nomad's contexts that have no records here, each with the check of who may search it."""


class SearchRequest(NamedTuple):
    """One search request, with the state it runs on."""

    call: HttpCall
    state: State
    prefix: str
    namespace: str


Found = list[str]
"""The ids that match in one context; one more than `MATCHES_MAX` signals truncation."""


def searched() -> dict[str, tuple[View[Any], Search]]:
    """Return the views that can be searched, by context."""
    return {
        view.search.context: (view, view.search)
        for view in VIEWS.values()
        if view.search
    }


async def search(call: HttpCall) -> Reply:
    """Answer `PUT /v1/search`."""
    sent = call.decoded(SearchSent)
    call.take_namespace(sent.namespace)
    wanted = contexts_wanted(sent.context)
    options, asked = await begin(call, sent.prefix)
    seen = allowed(asked, wanted)
    index = index_of(asked, seen)
    found: dict[str, Found] = {}
    for name in seen:
        ids: Found | None = []
        if name in searched():
            ids = await find_by_prefix(asked, *searched()[name])
        if ids is not None:
            found[name] = ids
    status = call.backend.leadership.status()
    answer = SearchAnswer(
        matches={name: tuple(one[:MATCHES_MAX]) or None for name, one in found.items()},
        truncations={name: len(one) > MATCHES_MAX for name, one in found.items()},
        index=index,
        last_contact=round((status.last_contact_s or 0.0) * NANOSECONDS),
        known_leader=status.leader_id is not None,
    )
    headers = index_line(index) + api_call.contact_lines(call.backend, options)
    return call.json(answer, headers=headers)


def contexts_wanted(context: str) -> list[str]:
    """Return the contexts to search: the named one, or every context for `all`.

    An unknown context is refused with Nomad's error text.
    """
    known = [*searched(), *WITHOUT_TABLE]
    if context == ALL_CONTEXTS:
        return known
    if context not in known:
        original = [name for name, (_, one) in searched().items() if not one.is_later]
        shown = quoted(context[:SHOWN_MAX])
        raise RequestError(
            f"context must be one of [{' '.join(original)}] or 'all' for all contexts; "
            f"got {shown}"
        )
    return [context]


async def begin(call: HttpCall, text: str) -> tuple[ReadOptions, SearchRequest]:
    """Parse the request, then wait until the replica is fresh enough."""
    options = call.read_options()
    namespace = request.read_namespace(call.query, may_be_all=True)
    await wait_until_fresh(call, options)
    return options, SearchRequest(call, call.backend.view.state(), text, namespace)


def allowed(asked: SearchRequest, wanted: list[str]) -> list[str]:
    """Return the contexts in `wanted` that the caller may search.

    If only one context is wanted, and it is forbidden, the request is refused.
    """
    rights = WITHOUT_TABLE | {
        name: view.may_read for name, (view, _) in searched().items()
    }
    permissions = asked.call.identity().permissions
    seen = [
        name
        for name in wanted
        if (may_read := rights[name]) is None or may_read(permissions, asked.namespace)
    ]
    if len(wanted) == 1 and not seen:
        raise PermissionDeniedError(f"search {wanted[0]}")
    return seen


def index_of(asked: SearchRequest, names: list[str]) -> int:
    """Return the highest index of the searched tables; never 0.

    Call this before searching, so that the results are at least this new.
    """
    views = (view for name, (view, _) in searched().items() if name in names)
    return max((view.index(asked.state) for view in views), default=0) or 1


def _selection(asked: SearchRequest, view: View[Any], **page: Any) -> Selection:
    """Select the rows of the searched namespace that the caller may see."""
    has_namespaces = "namespace" in view.table.types[1].__struct_fields__
    namespace = asked.namespace if has_namespaces else ALL_NAMESPACES
    if view is SCALING_POLICIES and asked.namespace != ALL_NAMESPACES:
        page["is_wanted"] = lambda one: one.target["Namespace"] == asked.namespace
    return Selection(namespace, sees=view.sees(asked.call, namespace), **page)


async def find_by_prefix(
    asked: SearchRequest, view: View[Any], context: Search
) -> Found | None:
    """Return the ids that begin with the prefix, or `None` if no id can have such a prefix."""
    prefix = context.prefix_of(asked.prefix)
    if prefix is None:
        return None
    selection = _selection(asked, view, prefix=prefix, per_page=MATCHES_MAX + 1)
    _, page = await asked.call.backend.lists[view].page(asked.state, selection)
    return list(map(view.id_of, page.records))


# Fuzzy search: case-insensitive substrings of names, ranked by position, then length. A
# search of all contexts also matches id prefixes.

TEXT_MIN: Final = 2
"""The minimum length of a fuzzy search's text; a shorter text would find nearly everything."""
TEXT_MAX: Final = 256
FUZZY_MATCHES_MAX: Final = 100
"""The maximum number of matches that a fuzzy search returns for one kind of record. If there are
more, the answer is marked as truncated."""
_GATHERED_MAX: Final = 1000
"""How many candidates `Best` collects before it drops all but the best."""
IN_TASKS: Final = {"image": "images", "command": "commands", "class": "classes"}
"""Maps each searchable key of a task's config to the context under which its matches are listed."""


class Best:
    """Collects the best-ranked names that contain a text."""

    def __init__(self, text: str) -> None:
        self._text = text.casefold()
        self._found: list[tuple[int, int, str, tuple[str, ...]]] = []

    def consider(self, name: str, *scope: str) -> None:
        """Add a name to the candidates if it contains the searched text."""
        position = name.casefold().find(self._text)
        if position < 0:
            return
        self._found.append((position, len(name), name, scope))
        if len(self._found) >= _GATHERED_MAX:
            self._pick()

    def _pick(self) -> None:
        self._found.sort()
        del self._found[FUZZY_MATCHES_MAX + 1 :]

    def matches(self) -> list[Match]:
        """Return the best matches, with one extra to signal truncation."""
        self._pick()
        return [
            Match(id=name, scope=scope or None) for _, _, name, scope in self._found
        ]


Gathered = dict[str, list[Match]]
"""The matches of a fuzzy search, by context."""


async def fuzzy_search(call: HttpCall) -> Reply:
    """Answer `PUT /v1/search/fuzzy`."""
    sent = call.decoded(FuzzySent)
    call.take_namespace(sent.namespace)
    if len(sent.text) < TEXT_MIN:
        raise RequestError(
            f"fuzzy search query must be at least {TEXT_MIN} characters, got {len(sent.text)}"
        )
    if len(sent.text) > TEXT_MAX:
        raise RequestError(
            f"fuzzy search query must be at most {TEXT_MAX} characters, got {len(sent.text)}"
        )
    wanted = contexts_wanted(sent.context)
    options, asked = await begin(call, sent.text)
    seen = allowed(asked, wanted)
    index = index_of(asked, seen)
    gathered: Gathered = {}
    most: dict[str, int] = {}
    for name, (view, context) in searched().items():
        if name not in seen:
            continue
        if context.name_of is not None:
            gathered |= await _gather(asked, view, name, context.name_of)
        elif len(wanted) > 1:
            ids = await find_by_prefix(asked, view, context)
            gathered[name], most[name] = (
                [Match(id=id_) for id_ in ids or ()],
                MATCHES_MAX,
            )
    status = call.backend.leadership.status()
    # As in Nomad, a context that is searched by id is in the answer even if it has no match.
    found = {name: one for name, one in gathered.items() if one or name in most}
    if "volumes" in seen:
        found["volumes"] = []
    most = dict.fromkeys(found, FUZZY_MATCHES_MAX) | most
    answer = FuzzyAnswer(
        matches={name: tuple(one[: most[name]]) for name, one in found.items()},
        truncations=dict.fromkeys(seen, False)
        | {name: len(one) > most[name] for name, one in found.items()},
        index=index,
        last_contact=round((status.last_contact_s or 0.0) * NANOSECONDS),
        known_leader=status.leader_id is not None,
    )
    headers = index_line(index) + api_call.contact_lines(call.backend, options)
    return call.json(answer, headers=headers)


async def _gather(
    asked: SearchRequest,
    view: View[Any],
    context: str,
    name_of: Callable[[Any], tuple[str, ...]],
) -> Gathered:
    """Return the rows of a view whose names contain the searched text, by context.

    In jobs, the names of groups and tasks are searched too, and each task's image, command or
    class.
    """
    backend = asked.call.backend
    best: dict[str, Best] = defaultdict(lambda: Best(asked.prefix))
    _, page = await backend.lists[view].page(asked.state, _selection(asked, view))
    pace = Pace(backend.clock)
    for piece in slices(len(page.records)):
        for row in page.records[piece]:
            best[context].consider(*name_of(row))
            if view is JOBS:
                _consider_parts(row.job, best)
        await pace.pause_if_due()
    return {kind: one.matches() for kind, one in best.items()}


def _consider_parts(job: Job, best: dict[str, Best]) -> None:
    for group in job.task_groups:
        best["groups"].consider(group.name, job.namespace, job.id)
        for task in group.tasks:
            place = (job.namespace, job.id, group.name)
            best["tasks"].consider(task.name, *place)
            for kind, text in _what_runs(task):
                best[kind].consider(text, *place, task.name)


def _what_runs(task: Task) -> Iterator[tuple[str, str]]:
    """Yield the task's image, command or class, where these are strings."""
    config: Any = task.config
    if not isinstance(config, dict):
        return
    for key, kind in IN_TASKS.items():
        text = config.get(key)
        if isinstance(text, str):
            yield kind, text


ROUTES: Final = (
    Route(
        WRITES,
        "/v1/search",
        "search",
        search,
        SEARCH,
        Operation(
            summary="Search by prefix",
            parameters=(*READING, NAMESPACES),
            body=SearchSent,
            answer=SearchAnswer,
            answer_headers=OF_READ,
            errors=(*WITH_BODY, 503),
        ),
        audit=Audit.HARMLESS,
    ),
    Route(
        WRITES,
        "/v1/search/fuzzy",
        "search.fuzzy",
        fuzzy_search,
        SEARCH,
        Operation(
            summary="Search by substring",
            parameters=(*READING, NAMESPACES),
            body=FuzzySent,
            answer=FuzzyAnswer,
            answer_headers=OF_READ,
            errors=(*WITH_BODY, 503),
        ),
        audit=Audit.HARMLESS,
    ),
)
