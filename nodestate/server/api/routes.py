"""The table of all routes, and matching a path against it."""

import asyncio
from functools import cache
from typing import Any, Final
from urllib.parse import unquote

import msgspec
from msgspec.structs import replace

from nodestate.server.api.call import HttpCall
from nodestate.server.api.endpoints import (
    acl,
    agents,
    alerts,
    allocations,
    children,
    conditions,
    deployments,
    drains,
    erasures,
    events,
    external_heartbeats,
    history,
    holds,
    job_files,
    join_tokens,
    namespaces,
    node_meta,
    node_pools,
    nodes,
    one_time_tokens,
    operator,
    outages,
    registrations,
    scaling,
    search,
    services,
    settling,
    snapshots,
    status,
    targets,
    unsupported,
    variables,
)
from nodestate.server.api.endpoints.agent_proxy import disks, handlers as agent_proxy
from nodestate.server.api.endpoints.doctor import handlers as doctor
from nodestate.server.api.endpoints.jobs import routes as jobs
from nodestate.server.api.endpoints.metrics import handlers as metrics
from nodestate.server.api.endpoints.node_rules import handlers as node_rules
from nodestate.server.api.openapi import describe
from nodestate.server.api.overload.strangers import with_stranger_limits
from nodestate.server.api.past import with_past
from nodestate.server.api.replies import Reply
from nodestate.server.api.request import DOUBLED_SLASHES
from nodestate.server.api.request_check import with_check
from nodestate.server.api.route import (
    ID,
    LAST_SEGMENTS,
    LONG_ID,
    PRETTY,
    READS,
    Operation,
    Route,
)
from nodestate.server.api.shapes import encode
from nodestate.server.calls.permissions import OPEN


async def read_openapi(call: HttpCall) -> Reply:
    """Answer `GET /v1/openapi.json`; the document is made once, on a thread."""
    loop = asyncio.get_running_loop()
    return call.encoded(await loop.run_in_executor(None, _document))


@cache
def _document() -> bytes:
    return encode(describe(ROUTES))


_DECLARED: Final = (
    *nodes.ROUTES,
    *targets.ROUTES,
    *outages.ROUTES,
    *node_pools.ROUTES,
    *node_rules.ROUTES,
    *join_tokens.ROUTES,
    *drains.ROUTES,
    *holds.ROUTES,
    *conditions.ROUTES,
    *alerts.ROUTES,
    *registrations.ROUTES,
    *agents.ROUTES,
    *external_heartbeats.ROUTES,
    *allocations.ROUTES,
    *jobs.ROUTES,
    *job_files.ROUTES,
    *children.ROUTES,
    *deployments.ROUTES,
    *scaling.ROUTES,
    *services.ROUTES,
    *namespaces.ROUTES,
    *variables.ROUTES,
    *events.ROUTES,
    *history.ROUTES,
    *erasures.ROUTES,
    *search.ROUTES,
    *settling.ROUTES,
    *acl.ROUTES,
    *one_time_tokens.ROUTES,
    *operator.ROUTES,
    *snapshots.ROUTES,
    *status.ROUTES,
    *metrics.ROUTES,
    *doctor.ROUTES,
    *node_meta.ROUTES,
    *agent_proxy.ROUTES,
    *disks.ROUTES,
    *unsupported.ROUTES,
    Route(
        READS,
        "/v1/openapi.json",
        "openapi",
        read_openapi,
        OPEN,
        Operation(
            summary="Read this document", parameters=(PRETTY,), answer=dict[str, Any]
        ),
    ),
)
ROUTES: Final[tuple[Route, ...]] = tuple(
    with_stranger_limits(with_check(with_past(one))) for one in _DECLARED
)


class Resource:
    """The routes of one path, by HTTP method."""

    __slots__ = ("allowed", "by_method")

    def __init__(self) -> None:
        self.by_method: dict[str, Route] = {}
        self.allowed = b""

    def add(self, route: Route) -> None:
        for method in route.methods:
            assert method not in self.by_method, f"{method} {route.path} twice"
            self.by_method[method] = route
        self.allowed = ", ".join(sorted(self.by_method)).encode("ascii")


class Match(msgspec.Struct, frozen=True):
    """The resource that a path names, `None` if there is none, and the id in the path.

    `missing` is the error text for a path that only lacks its id.
    """

    resource: Resource | None
    id_text: str = ""
    missing: str = ""
    missing_status: int = 400


NOWHERE: Final = Match(None)
_ESCAPED_SLASH: Final = "\udc2f"
"""Stands for `%2F` while a path is matched; unescaping never yields this surrogate."""


class PrefixRoutes:
    """The routes of the form `prefix/:id/tail` that share a prefix."""

    __slots__ = ("by_tail", "has_long_ids", "missing", "prefix")

    def __init__(self, prefix: str, *, has_long_ids: bool) -> None:
        self.prefix = prefix
        self.has_long_ids = has_long_ids
        self.by_tail: dict[str, Resource] = {}
        self.missing = Match(None, missing=f"missing {prefix.split('/')[-2]} ID")

    def find(self, path: str) -> Match | None:
        """Match a path; `None` if it does not begin with this prefix."""
        if not path.startswith(self.prefix):
            return self.missing if path == self.prefix[:-1] else None
        rest = path[len(self.prefix) :]
        return self._find_long(rest) if self.has_long_ids else self._find(rest)

    def _find(self, rest: str) -> Match:
        id_text, _, tail = rest.partition("/")
        if not tail:
            return self._base(id_text)
        tail = tail.removesuffix("/")
        resource = self.by_tail.get(f"/{tail}")
        for mark in LAST_SEGMENTS if resource is None else ():
            resource = resource or self.by_tail.get(
                f"/{tail.rpartition('/')[0]}/{mark}"
            )
        return NOWHERE if resource is None else Match(resource, id_text)

    def _find_long(self, rest: str) -> Match:
        """Match a path whose id may contain slashes, by taking a known tail off its end."""
        rest = rest.removesuffix("/")
        id_text, slash, word = rest.rpartition("/")
        resource = self.by_tail.get(f"/{word}") if slash else None
        if resource is None and slash:  # a tail of two words: `/periodic/force`
            id_text, slash, first = id_text.rpartition("/")
            resource = self.by_tail.get(f"/{first}/{word}") if slash else None
        if resource is None:
            return self._base(rest)
        return Match(resource, id_text) if id_text else self.missing

    def _base(self, id_text: str) -> Match:
        if not id_text:
            return self.missing
        resource = self.by_tail.get("")
        return NOWHERE if resource is None else Match(resource, id_text)


class RouteTable:
    """Finds the resource for a path."""

    def __init__(
        self, routes: tuple[Route, ...] = (*ROUTES, *jobs.namesake_routes(ROUTES))
    ) -> None:
        self.routes = routes
        self._exact: dict[str, Resource] = {}
        below: dict[str, PrefixRoutes] = {}
        for route in routes:
            path = route.path
            prefix, mark, tail = path.partition(LONG_ID if LONG_ID in path else ID)
            if not mark:
                self._exact.setdefault(prefix, Resource()).add(route)
                continue
            if prefix not in below:
                below[prefix] = PrefixRoutes(prefix, has_long_ids=mark == LONG_ID)
            below[prefix].by_tail.setdefault(tail, Resource()).add(route)
            if route.missing_id:
                below[prefix].missing = Match(
                    None, missing=route.missing_id, missing_status=route.missing_status
                )
        # Try longer prefixes first, or `/v1/node/pool/...` would be taken for a node called `pool`.
        self._below = dict(sorted(below.items(), reverse=True))

    def clean(self, path: str) -> str:
        """Collapse the doubled slashes in a path that is still escaped.

        A client whose base URL ends in a slash sends them. They stay where an id was left out:
        `/v1/node//drain` must not be taken for a node called `drain`.
        """
        cleaned = DOUBLED_SLASHES.sub("/", path)
        start, _, word = cleaned.removesuffix("/").rpartition("/")
        below = self._below.get(f"{start}/")
        if below is None or f"/{word}" not in below.by_tail:
            return cleaned
        lacks_id = path.rstrip("/").endswith(f"//{word}")
        return f"{start}//{word}" if lacks_id else cleaned

    def without_action(self, place: Match) -> Match:
        """Match `/v1/job/web/action` as the job `web/action`, for a query without `action`."""
        by_tail = self._below["/v1/job/"].by_tail
        if place.resource is not by_tail["/action"]:
            return place
        return Match(by_tail[""], f"{place.id_text}/action")

    def find_escaped(self, path: str) -> Match:
        """Match a path that has escapes; an escaped slash belongs to the id.

        `/v1/job/web%2F` names the job `web/`. If it matched `web`, a request could stop the wrong
        job.
        """
        parts = (unquote(one, errors="surrogateescape") for one in path.split("/"))
        place = self.find("/".join(one.replace("/", _ESCAPED_SLASH) for one in parts))
        return replace(place, id_text=place.id_text.replace(_ESCAPED_SLASH, "/"))

    def find(self, path: str) -> Match:
        """Match a path; one trailing slash is ignored.

        An exact path wins over a path with an id: in `/v1/acl/token/self`, `self` is not an
        accessor id. A path that ends where its id should begin gets the error for a missing id.
        """
        resource = self._exact.get(path)
        if path in self._below:
            return self._below[path].missing
        if resource is None and len(path) > 1 and path.endswith("/"):
            resource = self._exact.get(path[:-1])
        if resource is not None:
            return Match(resource)
        for below in self._below.values():
            place = below.find(path)
            if place is not None:
                return place
        return NOWHERE
