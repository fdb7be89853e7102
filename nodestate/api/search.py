"""`/v1/search`: prefix search and fuzzy search."""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from heapq import nsmallest
from itertools import islice
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from nodestate.acl.policies import POOL_READ, READ_JOB
from nodestate.api import call as api_call, request
from nodestate.api.call import HttpCall, index_line
from nodestate.api.jobs import namespaces_of
from nodestate.api.lists import R as ListsR, Selection, TableLists, slices
from nodestate.api.replies import Reply
from nodestate.api.route import (
    NAMESPACES,
    OF_READ,
    READING,
    WITH_BODY,
    WRITES,
    Operation,
    Route,
)
from nodestate.calls.audit import Audit
from nodestate.calls.options import ALL_NAMESPACES, ReadOptions
from nodestate.calls.permissions import SEARCH
from nodestate.calls.waiting import wait_until_fresh
from nodestate.clock import Pace
from nodestate.errors import PermissionDeniedError, RequestError
from nodestate.fsm.state import (
    ALLOCATIONS,
    DEPLOYMENTS,
    EVALUATIONS,
    JOBS,
    NODE_POOLS,
    NODES,
    State,
)
from nodestate.model.allocation import Allocation
from nodestate.model.job import Job, Task
from nodestate.model.node import Node
from nodestate.model.node_id import hyphenated, typed_digits
from nodestate.model.text import NANOSECONDS
from nodestate.wire.operator import (
    FuzzyAnswer,
    FuzzySent,
    Match,
    SearchAnswer,
    SearchSent,
)

# Prefix search

MATCHES_MAX: Final = 20
"""Per context; more are reported as a truncation."""
ALL_CONTEXTS: Final = "all"
NO_TABLE: Final = ""
"""The table of an unsupported context."""
CONTEXT_SHOWN_MAX: Final = 64


class SearchRequest(NamedTuple):
    """One search request, with the state it runs on."""

    call: HttpCall
    state: State
    prefix: str
    namespace: str

    def may_read_jobs(self) -> bool:
        """Say whether the caller has `read-job` in a searched namespace."""
        permissions = self.call.identity().permissions
        if self.namespace == ALL_NAMESPACES:
            return permissions.allows_some_namespace(READ_JOB)
        return permissions.allows_namespace(self.namespace, READ_JOB)


Found = list[str]
"""One context's matches, with one extra to signal truncation."""


class SearchContext(NamedTuple):
    """A search context: its table, permission check and finder.

    `find` returns `None` if the prefix cannot be an id. `is_later` marks contexts newer
    than Nomad 0.10, which a search of all omits when they are empty.
    """

    table: str
    is_allowed: Callable[[SearchRequest], bool]
    find: Callable[[SearchRequest], Awaitable[Found | None]]
    is_later: bool = False


async def search(call: HttpCall) -> Reply:
    """Answer `PUT /v1/search`."""
    sent = await call.decoded(SearchSent)
    wanted = contexts_wanted(sent.context)
    options, asked = await begin(call, sent.prefix)
    seen = allowed(asked, wanted)
    index = index_of(asked, seen)
    found: dict[str, Found] = {}
    for name in seen:
        kind = CONTEXTS[name]
        of_kind = await kind.find(asked)
        if of_kind is None or (kind.is_later and not of_kind and len(wanted) > 1):
            continue
        found[name] = of_kind
    status = call.services.leadership.status()
    answer = SearchAnswer(
        matches={name: tuple(one[:MATCHES_MAX]) or None for name, one in found.items()},
        truncations={name: len(one) > MATCHES_MAX for name, one in found.items()},
        index=index,
        last_contact=round((status.last_contact_s or 0.0) * NANOSECONDS),
        known_leader=status.leader_id is not None,
    )
    headers = index_line(index) + api_call.contact_lines(call.services, options)
    return call.json(answer, headers=headers)


def contexts_wanted(context: str) -> list[str]:
    """Expand `all`; refuse an unknown context with Nomad's text."""
    if context == ALL_CONTEXTS:
        return list(CONTEXTS)
    if context not in CONTEXTS:
        shown = msgspec.json.encode(context[:CONTEXT_SHOWN_MAX]).decode()
        raise RequestError(
            f"context must be one of [{' '.join(ORIGINAL_CONTEXTS)}] or 'all' for all contexts; "
            f"got {shown}"
        )
    return [context]


async def begin(call: HttpCall, text: str) -> tuple[ReadOptions, SearchRequest]:
    """Parse the request, then wait until the replica is fresh enough."""
    options = call.read_options()
    namespace = request.read_namespace(call.query, may_be_all=True)
    await wait_until_fresh(call, options)
    return options, SearchRequest(call, call.services.view.state(), text, namespace)


def allowed(asked: SearchRequest, wanted: list[str]) -> list[str]:
    """Keep the permitted contexts; refuse a search of a single forbidden one."""
    seen = [name for name in wanted if CONTEXTS[name].is_allowed(asked)]
    if len(wanted) == 1 and not seen:
        raise PermissionDeniedError(f"search {wanted[0]}")
    return seen


def index_of(asked: SearchRequest, names: list[str]) -> int:
    """Return the highest index of the searched tables; never 0.

    HttpCall before searching, so that the results are at least this new.
    """
    tables = {CONTEXTS[name].table for name in names}
    return max((asked.state.indexes.get(table, 0) for table in tables), default=0) or 1


# Finders


async def find_nodes(asked: SearchRequest) -> Found | None:
    digits = typed_digits(asked.prefix)
    if digits is None:
        return None
    found = islice(asked.state.nodes_under(digits), MATCHES_MAX + 1)
    return [node.id for node in found]


async def find_allocations(asked: SearchRequest) -> Found | None:
    return await _find_listed(asked, asked.call.services.lists.allocations)


async def find_evaluations(asked: SearchRequest) -> Found | None:
    return await _find_listed(asked, asked.call.services.lists.evaluations)


async def _find_listed(asked: SearchRequest, lists: TableLists[ListsR]) -> Found | None:
    digits = typed_digits(asked.prefix)
    if digits is None:
        return None
    selection = Selection(
        asked.namespace,
        prefix=hyphenated(digits),
        per_page=MATCHES_MAX + 1,
        sees=asked.call.sees(READ_JOB),
    )
    _, page = await lists.page(asked.state, selection)
    return [one.id for one in page.records]


async def find_jobs(asked: SearchRequest) -> Found:
    keys = list(asked.state.jobs)
    found: list[tuple[str, str]] = []
    pace = Pace(asked.call.services.clock)
    for piece in slices(len(keys)):
        of_piece = [
            (namespace, id_)
            for namespace, id_ in keys[piece]
            if id_.startswith(asked.prefix) and _is_namespace_searched(asked, namespace)
        ]
        found = nsmallest(MATCHES_MAX + 1, [*found, *of_piece]) if of_piece else found
        await pace.pause_if_due()
    return [id_ for _, id_ in found]


async def find_deployments(asked: SearchRequest) -> Found | None:
    return await _find_listed(asked, asked.call.services.lists.deployments)


async def find_namespaces(asked: SearchRequest) -> Found:
    permissions = asked.call.identity().permissions
    found = (
        name
        for name in namespaces_of(asked.state)
        if name.startswith(asked.prefix) and permissions.allows_any_in_namespace(name)
    )
    return list(islice(found, MATCHES_MAX + 1))


async def find_node_pools(asked: SearchRequest) -> Found:
    permissions = asked.call.identity().permissions
    found = (
        pool.name
        for pool in asked.state.all_node_pools()
        if pool.name.startswith(asked.prefix)
        and permissions.allows_node_pool(pool.name, POOL_READ)
    )
    return list(islice(found, MATCHES_MAX + 1))


async def find_nothing(_: SearchRequest) -> Found:
    return []


def may_read_nodes(asked: SearchRequest) -> bool:
    return asked.call.identity().permissions.allows_node_read


def is_filtered(_: SearchRequest) -> bool:
    """Allow everyone: the finder checks permission for each result."""
    return True


CONTEXTS: Final[dict[str, SearchContext]] = {
    "allocs": SearchContext(ALLOCATIONS, SearchRequest.may_read_jobs, find_allocations),
    "jobs": SearchContext(JOBS, SearchRequest.may_read_jobs, find_jobs),
    "nodes": SearchContext(NODES, may_read_nodes, find_nodes),
    "evals": SearchContext(EVALUATIONS, SearchRequest.may_read_jobs, find_evaluations),
    "deployment": SearchContext(
        DEPLOYMENTS, SearchRequest.may_read_jobs, find_deployments
    ),
    "namespaces": SearchContext(JOBS, is_filtered, find_namespaces, is_later=True),
    "node_pools": SearchContext(
        NODE_POOLS, is_filtered, find_node_pools, is_later=True
    ),
    "plugins": SearchContext(NO_TABLE, is_filtered, find_nothing, is_later=True),
    "volumes": SearchContext(
        NO_TABLE, SearchRequest.may_read_jobs, find_nothing, is_later=True
    ),
}
ORIGINAL_CONTEXTS: Final = tuple(
    name for name, kind in CONTEXTS.items() if not kind.is_later
)
"""The contexts that Nomad 0.10.9 lists in its error message."""


# Fuzzy search: case-insensitive substrings of names, ranked by position, then length. A
# search of all contexts also matches id prefixes.

TEXT_MIN: Final = 2
"""Characters; fewer would find nearly everything."""
TEXT_MAX: Final = 256
FUZZY_MATCHES_MAX: Final = 100
"""Per context; more are reported as a truncation."""
_GATHERED_MAX: Final = 1000
"""Candidates kept before pruning to the best."""
BY_PREFIX: Final = ("evals", "deployment")
"""Contexts without names, matched by id prefix in a search of all."""
IN_TASKS: Final = {"image": "images", "command": "commands", "class": "classes"}
"""Searchable keys of a task's config, and their result contexts."""

R = TypeVar("R")


class Best:
    """Collects the best-ranked names that contain a text."""

    def __init__(self, text: str) -> None:
        self._text = text.casefold()
        self._found: list[tuple[int, int, str, tuple[str, ...]]] = []

    def consider(self, name: str, *scope: str) -> None:
        """Take a name if the text is in it."""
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
"""What was found so far, by kind."""


async def fuzzy_search(call: HttpCall) -> Reply:
    """Answer `PUT /v1/search/fuzzy`."""
    sent = await call.decoded(FuzzySent)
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
    for name in seen:
        if name in BY_PREFIX and len(wanted) > 1:
            ids = await CONTEXTS[name].find(asked)
            gathered[name] = [Match(id=id_) for id_ in ids or ()]
        elif name in _GATHERERS:
            await _GATHERERS[name](asked, gathered)
    status = call.services.leadership.status()
    found = {name: one for name, one in gathered.items() if one}
    answer = FuzzyAnswer(
        matches={name: tuple(one[: _most(name)]) for name, one in found.items()},
        truncations={name: len(one) > _most(name) for name, one in found.items()},
        index=index,
        last_contact=round((status.last_contact_s or 0.0) * NANOSECONDS),
        known_leader=status.leader_id is not None,
    )
    headers = index_line(index) + api_call.contact_lines(call.services, options)
    return call.json(answer, headers=headers)


def _most(name: str) -> int:
    return MATCHES_MAX if name in BY_PREFIX else FUZZY_MATCHES_MAX


# Finders


async def _gather_nodes(asked: SearchRequest, gathered: Gathered) -> None:
    best = Best(asked.prefix)

    def consider(node: Node) -> None:
        best.consider(node.name, node.id)

    await _consider_all(asked, asked.state.nodes.values(), consider)
    gathered["nodes"] = best.matches()


async def _gather_allocations(asked: SearchRequest, gathered: Gathered) -> None:
    best = Best(asked.prefix)

    def consider(allocation: Allocation) -> None:
        if _is_namespace_searched(asked, allocation.namespace):
            best.consider(allocation.name, allocation.namespace, allocation.id)

    await _consider_all(asked, asked.state.allocations.values(), consider)
    gathered["allocs"] = best.matches()


async def _gather_jobs(asked: SearchRequest, gathered: Gathered) -> None:
    """Find jobs, their groups and tasks, and what the tasks run."""
    kinds = ("jobs", "groups", "tasks", *IN_TASKS.values())
    best = {kind: Best(asked.prefix) for kind in kinds}

    def consider(job: Job) -> None:
        if not _is_namespace_searched(asked, job.namespace):
            return
        best["jobs"].consider(job.name, job.namespace, job.id)
        for group in job.task_groups:
            best["groups"].consider(group.name, job.namespace, job.id)
            for task in group.tasks:
                place = (job.namespace, job.id, group.name)
                best["tasks"].consider(task.name, *place)
                for kind, text in _what_runs(task):
                    best[kind].consider(text, *place, task.name)

    await _consider_all(asked, asked.state.jobs.values(), consider)
    gathered.update({kind: one.matches() for kind, one in best.items()})


def _what_runs(task: Task) -> Iterator[tuple[str, str]]:
    """Yield the task's image, command or class, where these are strings."""
    config: Any = task.config
    if not isinstance(config, dict):
        return
    for key, kind in IN_TASKS.items():
        text = config.get(key)
        if isinstance(text, str):
            yield kind, text


async def _gather_namespaces(asked: SearchRequest, gathered: Gathered) -> None:
    best = Best(asked.prefix)
    permissions = asked.call.identity().permissions
    for name in namespaces_of(asked.state):
        if permissions.allows_any_in_namespace(name):
            best.consider(name)
    gathered["namespaces"] = best.matches()


async def _gather_node_pools(asked: SearchRequest, gathered: Gathered) -> None:
    best = Best(asked.prefix)
    permissions = asked.call.identity().permissions
    for pool in asked.state.all_node_pools():
        if permissions.allows_node_pool(pool.name, POOL_READ):
            best.consider(pool.name)
    gathered["node_pools"] = best.matches()


async def _consider_all(
    asked: SearchRequest, records: Iterable[R], consider: Callable[[R], None]
) -> None:
    """Visit a copy of the records, yielding to the event loop between slices."""
    pace = Pace(asked.call.services.clock)
    listed = list(records)
    for piece in slices(len(listed)):
        for record in listed[piece]:
            consider(record)
        await pace.pause_if_due()


def _is_namespace_searched(asked: SearchRequest, namespace: str) -> bool:
    if asked.namespace not in {ALL_NAMESPACES, namespace}:
        return False
    return asked.call.may(READ_JOB, namespace)


_GATHERERS: Final[dict[str, Callable[[SearchRequest, Gathered], Awaitable[None]]]] = {
    "nodes": _gather_nodes,
    "allocs": _gather_allocations,
    "jobs": _gather_jobs,
    "namespaces": _gather_namespaces,
    "node_pools": _gather_node_pools,
}
"""The contexts that are matched by substring."""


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
