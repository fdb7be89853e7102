"""The steps that every HTTP request passes: origin check, routing, limits, audit and metrics."""

import re
from functools import cache
from http import HTTPStatus
from typing import Final, NamedTuple
from urllib.parse import unquote

from aiohttp import web
from aiohttp.hdrs import ORIGIN
from aiohttp.http_exceptions import BadHttpMethod
from multidict import istr

from nodestate.errors import NodestateError, NoLeaderError
from nodestate.server.api.call import (
    HttpBackend,
    HttpCall,
    permits_at_once,
    problem_reply,
    wait_for_turn_to_parse,
)
from nodestate.server.api.connections import header_lines
from nodestate.server.api.guards import NO_ROUTE, X_REQUEST_ID, Guards
from nodestate.server.api.origins import OriginCheck
from nodestate.server.api.overload.gates import Gate
from nodestate.server.api.overload.request_kinds import (
    OTHERS,
    RequestKind,
    kind_of,
    places_of,
)
from nodestate.server.api.problems import malformed, no_such_path, wrong_method
from nodestate.server.api.replies import EndlessReply, Reply, Sent, UpgradeReply, send
from nodestate.server.api.request import REPLAYED, parse_query
from nodestate.server.api.route import Route
from nodestate.server.api.routes import Match, RouteTable
from nodestate.server.api.warnings import SCHEDULED_ROUTES, warn_of_pause, warning_lines
from nodestate.server.api.web import APPLIED_LINE, PAGE_HEADER, WebPage
from nodestate.server.calls.authorization import authorize
from nodestate.server.calls.options import NO_QUERY, Query
from nodestate.server.calls.problems import INTERNAL, problem_of
from nodestate.wire.events import POSITION_HEADER, position_after
from nodestate.wire.nodes import CLUSTER_HEADER, INDEX_CLUSTER_HEADER
from nodestate.wire.problems import Problem

PARAMETERS_MAX: Final = 64
"""The maximum number of query parameters in one request."""
TOO_MANY_PARAMETERS: Final = Problem(
    400, f"more than {PARAMETERS_MAX} query parameters"
)
REQUEST_ID_CHARACTERS_MAX: Final = 128
NANOSECONDS: Final = 1_000_000_000
WAITING: Final = ".waiting"
KEPT_TARGETS_MAX: Final = 20_000
KEPT_TARGET_LENGTH_MAX: Final = 80
_INDEX_LINE: Final = re.compile(rb"X-Nomad-Index: ([0-9]+)")
X_CLUSTER: Final = istr(CLUSTER_HEADER)
OTHER_CLUSTER: Final = Problem(
    421, f"this server is not of the cluster that {CLUSTER_HEADER} names"
)

_ENDLESS: Final = (EndlessReply, UpgradeReply)
_METHOD_AND_PATH: Final = re.compile(r"b'[A-Za-z]+ (/[^ ?']*)(?:\?[^ ']*)? HTTP/1")
_REQUEST_LINE: Final = re.compile(r"([A-Z]+) (/[!->@-~]*)\??([!-~]*)")
_STATUS_LABELS: Final = {status.value: str(status.value) for status in HTTPStatus}


class Target(NamedTuple):
    """A request target, split into path and query, and the resource that it names.

    `query` is `None` if it has too many parameters.
    """

    path: str
    query_text: str
    place: Match
    query: Query | None = NO_QUERY

    @property
    def may_wait(self) -> bool:
        text = self.query_text
        return "index=" in text or ("since=" in text and "wait=" in text)


@cache
def _route_table() -> RouteTable:
    """Return the route table, which a process's servers share."""
    return RouteTable()


class Middleware:
    """Takes each request from aiohttp, routes and checks it, runs its handler, and answers."""

    def __init__(self, backend: HttpBackend) -> None:
        self._backend = backend
        self._routes = _route_table()
        self._gates: dict[RequestKind, Gate] = {}
        self._guards = Guards(backend)
        self._page = WebPage(backend)
        self._origins = OriginCheck(backend.config, self._page)
        extra_headers = header_lines(backend.config.http_response_headers)
        self._extra_headers = extra_headers.encode("ascii")
        self._targets: dict[str, Target] = {}
        self._is_debugging = backend.config.log_level == "debug"
        self._latency = backend.metrics.timing(
            "nodestate_api_request_seconds",
            "Time from a request to its answer; for blocking queries and streams the route ends in .waiting.",
            "route",
        )
        self._answers = backend.metrics.counter(
            "nodestate_api_answers_total", "Answers sent, by status.", "status"
        )
        backend.metrics.gauge(
            "nodestate_api_queued_requests",
            "Requests that have not begun yet, because the server is overloaded.",
            lambda: sum(len(one.queue.waiting) for one in self._gates.values()),
        )

    async def handle(self, request: web.BaseRequest) -> Sent:
        """Answer one request; errors become answers, too."""
        arrived_at_s = self._backend.clock.monotonic_s()
        target = self._targets.get(request.raw_path) or self._resolve(request)
        resource = target.place.resource
        route = None if resource is None else resource.by_method.get(request.method)
        call, problem = await self._admit(request, target, route, arrived_at_s)
        begun = None
        if problem is not None:
            is_write = route is not None and route.is_write
            reply = self._problem(problem, is_write=is_write)
        elif route is None:
            for_page = self._page.answer(request, target.path, target.query_text)
            reply = for_page or self._without_route(target.place, target.path)
        else:
            begun = call
            reply = await self._serve(call, route, target)
        self._finish_headers(request, reply)
        if self._guards.audit is not None:
            await self._guards.record(request, reply, route=route, call=begun)
        sent = await self._send(call, reply)
        self._count(request, reply, route, target, arrived_at_s)
        return sent

    async def _admit(
        self,
        request: web.BaseRequest,
        target: Target,
        route: Route | None,
        arrived_at_s: float,
    ) -> tuple[HttpCall, Problem | None]:
        """Wait for the request's turn; return its `HttpCall`, and the problem if it is refused."""
        call = HttpCall(
            self._backend,
            request,
            target.place.id_text,
            target.query_text,
            arrived_at_s,
            target.query or NO_QUERY,
        )
        kind = kind_of(route, target.query)
        call.gate = self._gates.get(kind) or self._new_gate(kind)
        if not call.gate.is_open(arrived_at_s) and (
            problem := await self._wait(kind, call)
        ):
            return call, problem
        if target.query is None:
            return call, TOO_MANY_PARAMETERS
        cluster_id = request.headers.get(X_CLUSTER)
        if cluster_id and cluster_id != self._backend.admin.cluster_id:
            return call, OTHER_CLUSTER
        return call, self._origins.problem_with(request)

    async def _serve(self, call: HttpCall, route: Route, target: Target) -> Reply:
        """Run the route, and add the cluster's id and a read's position if the caller asks."""
        admin = self._backend.admin
        headers = call.request.headers
        index_of = headers.get(INDEX_CLUSTER_HEADER)
        if (
            index_of
            and "index" in call.query
            and index_of not in {"*", admin.cluster_id}
        ):
            # Another cluster's index means nothing here, so the query must not block.
            call.query = {**call.query, "index": "0"}
        names_position = index_of and (route.may_block or route.name == "events")
        applied_index = self._backend.view.applied_index()
        try:
            reply = await self._answer(call, route)
        finally:
            if call.has_waited and call.is_gone() and not target.may_wait:
                assert isinstance(call.gate, Gate)
                call.gate.note_abandoned(call)
        if call.is_replayed:
            reply.headers += REPLAYED
        if cluster_id := headers.get(X_CLUSTER) or (index_of and admin.cluster_id):
            reply.headers += f"{CLUSTER_HEADER}: {cluster_id}\r\n".encode()
        if names_position and reply.status == 200:
            reply.headers += _position_line(call, reply, applied_index)
        if PAGE_HEADER in headers:
            reply.headers += APPLIED_LINE % applied_index
        return reply

    async def _send(self, call: HttpCall, reply: Reply) -> Sent:
        if type(reply) in _ENDLESS:
            call.begin_long_wait()
        else:
            call.connection().is_answering = True
        now_s = self._backend.clock.now_ns() // NANOSECONDS
        return await send(call.request, reply, now_s=now_s)

    def _count(
        self,
        request: web.BaseRequest,
        reply: Reply,
        route: Route | None,
        target: Target,
        arrived_at_s: float,
    ) -> None:
        backend = self._backend
        label = NO_ROUTE if route is None else route.name
        if target.may_wait or type(reply) in _ENDLESS:
            label += WAITING
        took_s = backend.clock.monotonic_s() - arrived_at_s
        self._latency.observe(took_s, label)
        self._answers.add(1.0, _STATUS_LABELS[reply.status])
        if self._is_debugging or backend.logs.has_debug:
            self._log_answer(request, reply, label, took_s)

    async def close(self) -> None:
        """Close the audit log, after the last connection has ended."""
        await self._guards.close()

    def stop(self) -> None:
        """End blocking reads, and refuse queued requests, whose wait could outlast the shutdown."""
        self._backend.stop()
        for gate in self._gates.values():
            gate.admit_soon()

    def is_overloaded(self) -> bool:
        return any(one.queue.is_too_long for one in self._gates.values())

    def kind_of_start(self, start: bytes) -> RequestKind:
        """Return the kind of the request that begins with these bytes."""
        found = _REQUEST_LINE.match(start.decode("latin-1"))
        if found is None:
            return OTHERS
        method, path, query_text = found.groups()
        resource = self._find(path)[1].resource
        if resource is None or query_text.count("&") >= PARAMETERS_MAX:
            return OTHERS
        return kind_of(resource.by_method.get(method), parse_query(query_text))

    def _new_gate(self, kind: RequestKind) -> Gate:
        places = places_of(kind, self._backend.config.proposals_max)
        self._gates[kind] = Gate(self._backend, places, has_deadline=kind.has_deadline)
        return self._gates[kind]

    async def _wait(self, kind: RequestKind, call: HttpCall) -> Problem | None:
        if kind.may_scan:
            call.scan_gate = self._gates[kind]
            kind = kind._replace(may_scan=False)
        try:
            await call.wait_at(self._gates.get(kind) or self._new_gate(kind))
        except NoLeaderError as error:
            return problem_of(error)
        return None

    def _finish_headers(self, request: web.BaseRequest, reply: Reply) -> None:
        if ORIGIN in request.headers:
            self._page.share(request, reply)
        if self._backend.is_stopping:
            reply.closes = True
        request_id = request.headers.get(X_REQUEST_ID)
        if request_id is not None:
            reply.headers += _request_id_line(request_id)

    def _resolve(self, request: web.BaseRequest) -> Target:
        """Route a request target and parse its query; cache short targets that may recur."""
        path, query_text = _split_target(request)
        path, place = self._find(path)
        if query_text.count("&") >= PARAMETERS_MAX:
            return Target(path, query_text, place, None)
        query = parse_query(query_text) if query_text else NO_QUERY
        if path.endswith(("/action", "/action/")) and "action" not in query:
            place = self._routes.without_action(place)
        is_long = len(request.raw_path) > KEPT_TARGET_LENGTH_MAX
        if is_long or place.resource is None or query.keys() & {"index", "since"}:
            return Target(path, query_text, place, query)
        if len(self._targets) >= KEPT_TARGETS_MAX:
            self._targets.clear()
        target = Target(path, query_text, place, query)
        self._targets[request.raw_path] = target
        return target

    def _find(self, path: str) -> tuple[str, Match]:
        """Return the path, unescaped and with doubled slashes collapsed, and what it matches."""
        if "//" in path:
            path = self._routes.clean(path)
        if "%" not in path:
            return path, self._routes.find(path)
        return unquote(path, errors="surrogateescape"), self._routes.find_escaped(path)

    def judge_malformed(self, error: BaseException | None) -> tuple[Reply, int]:
        """Return the reply to a request that aiohttp's parser refused, and the time.

        The parser also refuses unknown methods. Those are answered like any wrong method,
        so the path is taken from the parser's message.
        """
        found = _METHOD_AND_PATH.search(str(error))
        if isinstance(error, BadHttpMethod) and found is not None:
            path, place = self._find(found[1])
            reply = self._without_route(place, path)
            reply.closes = True
        else:
            reply = self._problem(malformed(error), is_write=False)
        return reply, self._backend.clock.now_ns() // NANOSECONDS

    def _without_route(self, place: Match, path: str) -> Reply:
        if place.missing:
            problem = Problem(place.missing_status, place.missing)
            return self._problem(problem, is_write=False)
        if place.resource is None:
            # As in Nomad, an unknown path gets none of `http_response_headers`.
            return problem_reply(no_such_path(path), is_write=False)
        return self._problem(wrong_method(place.resource.allowed), is_write=False)

    async def _answer(self, call: HttpCall, route: Route) -> Reply:
        try:
            if self._guards.has_limits:
                self._guards.admit(call, route)
            if call.has_long_filter():
                await wait_for_turn_to_parse(call)
            need = route.need
            if (
                call.has_acls
                and need.is_met is not None
                and not call.repeats_permitted(need)
                and not permits_at_once(call, need)
            ):
                await authorize(call, need)
            reply = await route.handler(call)
        except NodestateError as error:
            problem = problem_of(error)
            if problem is INTERNAL:
                self.log_defect(call.request, error, route.name)
            reply = self._problem(problem, is_write=route.is_write)
            if problem.status == HTTPStatus.BAD_REQUEST:
                reply.headers += warning_lines(call.warnings)
            return reply
        except ConnectionError:
            # The client has gone: aiohttp ends the connection.
            raise
        except Exception as error:  # noqa: BLE001  one request must not end the server
            self.log_defect(call.request, error, route.name)
            return self._problem(INTERNAL, is_write=route.is_write)
        if route.name in SCHEDULED_ROUTES:
            warn_of_pause(call)
        if call.warnings:
            reply.headers += warning_lines(call.warnings)
        if self._extra_headers:
            reply.headers += self._extra_headers
        return reply

    def _problem(self, problem: Problem, *, is_write: bool) -> Reply:
        reply = problem_reply(problem, is_write=is_write)
        reply.headers += self._extra_headers
        return reply

    def log_defect(
        self, request: web.BaseRequest, error: BaseException | None, route: str = ""
    ) -> None:
        # Log neither path nor body: they may hold secrets.
        self._backend.logger.error(
            "request failed",
            route=route,
            method=request.method,
            request_id=self._request_id(request),
            exc_info=error,
        )

    def _log_answer(
        self, request: web.BaseRequest, reply: Reply, label: str, took_s: float
    ) -> None:
        self._backend.logger.debug(
            "request answered",
            route=label,
            method=request.method,
            status=reply.status,
            took_s=took_s,
            request_id=self._request_id(request),
        )

    def _request_id(self, request: web.BaseRequest) -> str:
        """Return the caller's id for the request, or a new one."""
        sent = request.headers.get(X_REQUEST_ID, "")[:REQUEST_ID_CHARACTERS_MAX]
        return sent if sent.isprintable() and sent else self._backend.ids.new_id()


def _split_target(request: web.BaseRequest) -> tuple[str, str]:
    """Return the path and the query, both still escaped."""
    target = request.raw_path
    if not target.startswith("/"):
        # The absolute form, `http://host/path`, as clients send it to a proxy.
        target = request.rel_url.raw_path_qs
    path, _, query_text = target.partition("?")
    if "#" in query_text or "#" in path:
        path, query_text = path.partition("#")[0], query_text.partition("#")[0]
    return path, query_text


def _request_id_line(request_id: str) -> bytes:
    """Return the header that echoes `X-Request-Id`, if that is printable ASCII."""
    if not (request_id.isascii() and request_id.isprintable()):
        return b""
    return f"X-Request-Id: {request_id[:REQUEST_ID_CHARACTERS_MAX]}\r\n".encode("ascii")


def _position_line(call: HttpCall, reply: Reply, applied_index: int) -> bytes:
    """Return the header with the position behind which a read's answer lacks the changes.

    `applied_index` is from before the read. The answer's own index alone could be so old that a
    stream from there has a gap, again and again. A read of the past has no position. Nor has a
    later page: a stream from there would skip the changes to the pages that were read before it.
    """
    found = _INDEX_LINE.search(reply.headers)
    if found is None or any(map(call.query.get, ("at", "at_index", "next_token"))):
        return b""
    index = max(applied_index, int(found[1]))
    position = position_after(index, call.backend.admin.cluster_id)
    return f"{POSITION_HEADER}: {position}\r\n".encode()
