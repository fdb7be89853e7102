"""`HttpCall`, which every handler is given, and the steps that all reads and lists share.

A read waits until the replica is fresh enough, blocks until the data's index is greater than the
request's `index`, and then checks the caller's permission again.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from hmac import compare_digest
from typing import Any, Final, override
from urllib.parse import quote
from weakref import WeakValueDictionary

import msgspec
from aiohttp import web
from msgspec.structs import replace
from multidict import istr

from nodestate.acl.permissions import Identity
from nodestate.clock import take_turn
from nodestate.errors import PermissionDeniedError, RequestError
from nodestate.fsm.acl import permit_of
from nodestate.fsm.keys import job_key
from nodestate.fsm.state import ACL_POLICIES, ACL_ROLES, JOBS, NODES, State
from nodestate.fsm.tables import Change
from nodestate.languages.query.filters import (
    SHORT_FILTER_CHARACTERS_MAX,
    Filter,
    compile_filter,
    records_per_step,
)
from nodestate.languages.query.paging import parse_per_page
from nodestate.model.command import Command, Permit, RegisterNodes, SetConditions
from nodestate.model.decoding import to_struct
from nodestate.model.job import Job, JobKey
from nodestate.model.node import NodeKey
from nodestate.model.outcome import Accepted, IdempotencyKey
from nodestate.model.text import NO_TIME, excerpt
from nodestate.server.api import request as api_request
from nodestate.server.api.connections import Connection
from nodestate.server.api.event_lines import EventLines
from nodestate.server.api.kept_filters import KeptFilters
from nodestate.server.api.list_changes import ListChanges, ReaderQueues
from nodestate.server.api.lists import (
    AllocationCache,
    Lists,
    RecordCache,
    Selection,
    encode_parts,
    joined,
)
from nodestate.server.api.overload.gates import Gate
from nodestate.server.api.problems import EMPTY_BODY
from nodestate.server.api.replies import JSON_TYPE, TEXT_TYPE, Body, Reply
from nodestate.server.api.request import STALE_QUERIES
from nodestate.server.api.shapes import (
    encode,
    join_pretty_list,
    prettify,
    prettify_part,
)
from nodestate.server.api.sharing import Readers, SharedList, SharedWork
from nodestate.server.api.view import Sees, View
from nodestate.server.calls.authorization import make_fresh
from nodestate.server.calls.caller import Backend, Caller
from nodestate.server.calls.changes import FIRST_INDEX, Interest
from nodestate.server.calls.options import (
    ALL_NAMESPACES,
    STALE_READ,
    Query,
    ReadOptions,
)
from nodestate.server.calls.permissions import Need
from nodestate.server.calls.problems import too_many
from nodestate.server.calls.waiting import (
    is_fresh,
    is_recovered,
    wait_for_news,
    wait_until_fresh,
    wait_until_past,
)
from nodestate.tls.contexts import Holder, holder_of
from nodestate.watches.observers import Observer
from nodestate.watches.watch import WatchKey
from nodestate.wire.nodes import REQUIRE_LEADER_HEADER
from nodestate.wire.problems import Problem, ProblemError

_READS: Final = frozenset({"GET", "HEAD"})
_WHEN: Final = frozenset({"index", "wait", "stale", "consistent"})
"""The parameters that affect when a read is answered, but not what the answer contains."""
_INDEX_LINE: Final = b"X-Nomad-Index: %d\r\n"
TWO_NAMESPACES: Final = (
    'Namespace in the body and the parameter "namespace" name different namespaces'
)
X_NOMAD_TOKEN: Final = istr("X-Nomad-Token")
AUTHORIZATION: Final = istr("Authorization")

_NO_GATE: Final = nullcontext()
_NO_BODY: Final = sentinel("_NO_BODY")


class Permitted(msgspec.Struct, frozen=True, gc=False):
    """The result of a connection's last successful permission check, kept for reuse.

    It holds only while the tables of policies and roles have the indexes recorded here.
    """

    need: Need
    secret: str
    identity: Identity
    permit: Permit
    policies_index: int
    roles_index: int


class HttpBackend(Backend):
    """Everything that a server's HTTP requests share: the `Backend`, caches and request counts.

    It is an `Observer` of the replica, so that its caches of encoded records and lists follow the
    state.
    """

    @override
    def __post_init__(self) -> None:
        super().__post_init__()
        self.http_authority: Callable[[], str] = lambda: ""
        self.bare_read = api_request.bare_read(self.config)
        self.long_filters = asyncio.Lock()
        self.reader_queues = ReaderQueues()
        self.shared_work: SharedWork[Any] = SharedWork()
        self.readers: WeakValueDictionary[Hashable, Readers] = WeakValueDictionary()
        self.event_lines = EventLines()
        self.streams_ended = self.metrics.counter(
            "nodestate_api_event_streams_ended_total",
            "Event streams that this server ended, by reason.",
            "reason",
        )
        self.alerts_skipped = self.metrics.counter(
            "nodestate_api_alerts_skipped_total",
            "Alerts from Alertmanager that could not be made a condition of a node.",
        )
        self.stream_count = 0
        self.metrics.gauge(
            "nodestate_api_event_streams",
            "Event streams that are open.",
            lambda: self.stream_count,
        )
        self.metrics.gauge(
            "nodestate_scheduler_paused",
            "1 while the scheduler is paused.",
            lambda: self.view.state().scheduler.pause_eval_broker,
        )
        self.running: Counter[str] = Counter()

    @contextmanager
    def limit(self, what: str, name: str, count_max: int) -> Iterator[None]:
        """Count a running request against the limit `name`; raise a 429 if that is reached."""
        if self.running[name] >= count_max:
            raise too_many(what, name, count_max)
        self.running[name] += 1
        try:
            yield
        finally:
            self.running[name] -= 1

    @override
    def _new_observers(self) -> list[Observer]:
        return [*super()._new_observers(), self]

    def reset(self, state: State) -> None:
        del state  # each cache fills itself from the state that a request reads
        self.nodes: RecordCache[NodeKey] = RecordCache()
        self.jobs: RecordCache[JobKey] = RecordCache()
        self.allocations = AllocationCache()
        self.lists = Lists(self.clock)
        self.filters = KeptFilters(self.change_logs, self.clock)

    def note(self, change: Change) -> None:
        """Drop a removed record from the caches, which detect changed records by themselves."""
        if change.after is not None:
            return
        table, key, removed, _ = change
        if table == NODES:
            self.nodes.drop(key)
            key = removed.id  # the list cache is keyed by node id
        elif table == JOBS:
            self.jobs.drop(key)
        self.allocations.note_removal(table, key)
        self.lists.note_removal(table, key)


CountCheck = Callable[[dict[str, Any]], None]
"""Refuses a body's JSON if a list is over its limit, before the items are converted."""


class HttpCall(Caller):
    """One HTTP request as its handler sees it, with methods to read it and to build the answer."""

    __slots__ = (
        "_is_plain",
        "_key",
        "content",
        "gate",
        "has_waited",
        "query_text",
        "request",
        "scan_gate",
        "sent",
        "socket_token",
        "warnings",
    )
    backend: HttpBackend  # type: ignore[mutable-override]  # set once, to this kind

    def __init__(
        self,
        backend: HttpBackend,
        request: web.BaseRequest,
        id_text: str,
        query_text: str,
        started_at_s: float,
        query: Query | None = None,
    ) -> None:
        if query is None:
            query = api_request.parse_query(query_text)
        Caller.__init__(self, backend, id_text, query, started_at_s)
        self.request = request
        self.query_text = query_text
        self._is_plain = not query_text or query_text in STALE_QUERIES
        self.content = b""
        """The body's bytes, or what stands for them in the idempotency fingerprint."""
        self.sent: Any = _NO_BODY
        """The body's JSON, once `request_check` has read it."""
        self.gate: Gate | nullcontext[None] = _NO_GATE
        """The overload gate that admitted the request. Work inside `with call.gate:` counts towards
        that gate's limit on concurrent requests."""
        self.has_waited = False
        self.scan_gate: Gate | None = None
        """A closed gate that the request has bypassed, and must wait at before it scans."""
        self._key = ""
        self.socket_token = ""
        """The token in a WebSocket's first message: a browser can set no header there."""
        self.warnings: tuple[str, ...] = ()
        """Warnings about the parts of the request that are dropped; see `droppable`."""

    # What was asked

    def read_options(self) -> ReadOptions:
        """Parse the parameters that every read has, in Nomad's order."""
        if not self.query:
            return self.backend.bare_read
        if self._is_plain:
            return STALE_READ
        config = self.backend.config
        options = api_request.parse_read_options(self.query, config)
        api_request.check_region(self.query, config)
        return options

    def is_pretty(self) -> bool:
        """Say whether `?pretty` asks for indented JSON."""
        return api_request.read_flag(self.query, "pretty")

    def asks_for_all(self) -> bool:
        """Say whether the request asks for a whole list: no filter, paging or extra fields."""
        return not self.query or self.query.keys() <= _WHEN

    def has_long_filter(self) -> bool:
        """Say whether `?filter` is so long that parsing it must wait for a turn."""
        return len(self.query.get("filter", "")) > SHORT_FILTER_CHARACTERS_MAX

    def path(self) -> str:
        """Return the request's path as it was sent, without the query."""
        return self.request.raw_path.partition("?")[0]

    def asked(self) -> Hashable:
        """Return a list's cache key: path, parameters and permissions."""
        permissions = self._identity.permissions
        return (
            self.path(),
            frozenset(item for item in self.query.items() if item[0] not in _WHEN),
            None if permissions.is_management else permissions,
        )

    def stand_for(self, digest: bytes) -> None:
        """Use `digest` in place of the body for the idempotency fingerprint."""
        self.content = digest

    def has_body(self) -> bool:
        """Say whether the request has a body that is more than white space."""
        return self.sent is not _NO_BODY

    def decoded[T: msgspec.Struct](
        self, kind: type[T], check: CountCheck | None = None
    ) -> T:
        """Return the body as `kind`, which is the type that the route declares."""
        if self.sent is _NO_BODY:
            raise RequestError(EMPTY_BODY)
        if check is not None and isinstance(self.sent, dict):
            check(self.sent)
        return to_struct(self.sent, kind)

    def optional_body[T: msgspec.Struct](self, kind: type[T]) -> T:
        """Like `decoded`, but no body counts as `{}`."""
        return self.decoded(kind) if self.has_body() else kind()

    def take_namespace(self, named: str, *, overrides: bool = False) -> None:
        """Use `named`, the namespace in the body, as the request's namespace.

        Another namespace in the query is refused, unless `overrides` is set. The handler must then
        check the permission in the namespace, because the route's own check ran before the body was
        read.
        """
        asked = self.query.get("namespace", "")
        if named in {"", asked}:
            return
        if asked and not overrides:
            raise RequestError(TWO_NAMESPACES)
        if named != ALL_NAMESPACES:
            api_request.check_namespace(named)
        if asked:
            self.warn(no_effect("parameter", "namespace"))
        self.query = {**self.query, "namespace": named}

    def warn(self, text: str) -> None:
        """Add a warning to the answer; `text` is one line of ASCII, and quotes no value."""
        self.warnings += (text,)

    # Who asks

    @override
    def token(self) -> str:
        headers = self.request.headers
        token = self.socket_token or headers.get(X_NOMAD_TOKEN, "").strip()
        if token:
            return token
        scheme, *words = headers.get(AUTHORIZATION, "").split() or [""]
        return words[0] if words and scheme.lower() == "bearer" else ""

    @override
    def is_reading(self) -> bool:
        return self.request.method in _READS

    @override
    def requires_leader(self) -> bool:
        return self.request.headers.get(REQUIRE_LEADER_HEADER) == "true"

    @override
    def has_agent_certificate(self) -> bool:
        return self.certificate_holder() is Holder.AGENT

    @override
    def joins_as_agent(self) -> bool:
        return self.has_agent_certificate()

    def certificate_holder(self) -> Holder:
        return holder_of(self.connection().ends.certificate, self.backend.config.region)

    @override
    def address(self) -> str:
        return self.connection().address

    @override
    def is_gone(self) -> bool:
        connection = self.connection()
        # `nodestate.client` sends a FIN only when it gives up. If the network has delayed its
        # request, the FIN is the only sign that the request is old.
        if connection.has_fin and api_request.is_from_our_client(self.request.headers):
            connection.drop_work()
        return connection.is_gone()

    async def has_given_up(self) -> bool:
        """Say whether the client has gone, even if its FIN waits unread behind the request.

        A server that was frozen finds old reports in its sockets. Their sender has given up, and
        has sent newer reports to another server, which an old report would undo.
        """
        await self._let_fin_be_read()
        return self.is_gone()

    @override
    async def is_withdrawn(self) -> bool:
        # Only `nodestate.client` is known to hang up because it has given up. Another program
        # may hang up right after a fresh report or heartbeat, and count on its effect.
        is_ours = api_request.is_from_our_client(self.request.headers)
        return is_ours and await self.has_given_up()

    @override
    def begin_long_wait(self) -> None:
        self.connection().begin_long_wait()

    @override
    def call_when_gone(self, callback: Callable[[], None] | None) -> None:
        self.connection().on_lost = callback

    async def wait_at(self, gate: Gate) -> None:
        self.gate = gate
        await gate.wait(self, self._is_patient)
        self.has_waited = True

    async def wait_to_scan(self) -> None:
        """Wait for a turn to scan a table, if the request has bypassed its gate.

        A blocking query that has already waited for a change does not wait again.
        """
        gate = self.scan_gate
        if gate is None:
            return
        self.scan_gate = None
        if self.connection().is_long_wait:
            self.gate = gate
        else:
            await self.wait_at(gate)
            self.permit_again()

    def _is_patient(self) -> bool:
        """Say whether a write may wait at its gate beyond its deadline.

        A write from `nodestate.client` may not: that client retries after a refusal, but gives up
        after 10 s with an unknown outcome. Near a limit on connections, no write may wait longer: a
        proxy may hide hang-ups, and abandoned writes must not use up the connections that
        heartbeats need.
        """
        if api_request.is_from_our_client(self.request.headers):
            return False
        return not self.connection().is_near_limit()

    def connection(self) -> Connection:
        protocol = self.request.protocol
        assert isinstance(protocol, Connection)
        return protocol

    def repeats_permitted(self, need: Need) -> bool:
        """Reuse the connection's last permission check, if token, need and ACLs are the same.

        Returns whether the check was reused, which saves much of what ACLs cost. It is not reused
        for a request with query parameters other than `stale`, since they may name another
        namespace.
        """
        request = self.request
        last: Permitted | None = request.protocol.permitted  # type: ignore[attr-defined]  # every connection is one of ours
        if last is None or last.need is not need or not self._is_plain:
            return False
        secret = request.headers.get(X_NOMAD_TOKEN)
        state, token = self.backend.view.state(), last.identity.token
        indexes = state.indexes
        if (
            secret is None
            or state.acl_tokens.get(token.accessor_id) is not token
            or indexes[ACL_POLICIES] != last.policies_index
            or indexes[ACL_ROLES] != last.roles_index
            or not (secret.isascii() and compare_digest(secret, last.secret))
        ):
            return False
        self._need = need
        self._identity = last.identity
        self._permit = self._rights = last.permit
        return True

    def remember_permitted(self) -> None:
        """Cache the check for the connection's next request, unless the token can expire."""
        secret = self.request.headers.get(X_NOMAD_TOKEN, "")
        # If this header is blank, the token comes from `Authorization` instead.
        if self._need is None or not secret.strip() or not secret.isascii():
            return
        token = self._identity.token
        if not self._is_plain or token.expiration_time != NO_TIME:
            return
        state = self.backend.view.state()
        self.connection().permitted = Permitted(
            self._need,
            secret,
            self._identity,
            permit_of(state, token.accessor_id),
            state.indexes[ACL_POLICIES],
            state.indexes[ACL_ROLES],
        )

    def index_line(self, index: int) -> bytes:
        """Return the `X-Nomad-Index` header of a read; see `index_of`."""
        return index_line(self.index_of(index))

    # Writing

    async def prepare_write(self, *, catches_up: bool = True) -> None:
        """Check the idempotency key and the region, and wait until writes are taken.

        Then catch up with the leader, so that the handler neither refuses a write nor lets it pass
        because this replica lags. A frequent write saves that round trip with `catches_up=False`.
        It must then leave every decision to the state machine, or catch up before it decides.
        """
        headers = self.request.headers
        self._key = api_request.read_key(headers)
        if api_request.REASON in headers:
            self.reason = api_request.read_reason(headers)
        if self.query:
            api_request.check_region(self.query, self.backend.config)
        await self.wait_until_writable()
        if catches_up:
            with self.gate:
                await make_fresh(self)
            self.permit_again()

    @override
    async def _submit(self, command: Command) -> Accepted:
        with self.gate:
            if _is_report(command) and await self.is_withdrawn():
                raise ConnectionResetError("the client has gone")
            return await super()._submit(command)

    async def propose_without_key(self, command: Command) -> Accepted:
        """Propose a command without the request's idempotency key, and restart the deadline.

        Use this for a command whose outcome must not be replayed, or for the earlier commands of a
        write that has several, where only the last may carry the key.
        """
        key, self._key = self._key, ""
        try:
            accepted = await self.propose(command)
        finally:
            self._key = key
        self.restart_clock()
        return accepted

    def use_key(self, key: str) -> None:
        """Propose under this idempotency key, and not under the header's."""
        self._key = api_request.checked_key(key)

    def drop_key(self) -> None:
        """Forget the idempotency key, so that a repeated request is carried out again."""
        self._key = ""

    @override
    def idempotency(self) -> IdempotencyKey | None:
        """Return the idempotency key with the request's fingerprint, or `None` without a key."""
        if not self._key:
            return None
        fingerprint = api_request.fingerprint(
            self.path(),
            self.query,
            token=self.token(),
            content=self.content,
        )
        return IdempotencyKey(self._key, fingerprint)

    # Answering

    def json(self, value: object, *, headers: bytes = b"", status: int = 200) -> Reply:
        return self.encoded(encode(value), headers=headers, status=status)

    def encoded(
        self, encoded: bytes | Body, *, headers: bytes = b"", status: int = 200
    ) -> Reply:
        """Return an answer of JSON that is encoded already; a `Body` may be shared."""
        body = encoded if isinstance(encoded, Body) else Body(encoded)
        if self.query and self.is_pretty():
            body = Body(prettify(body.plain))
        return Reply(status, JSON_TYPE + headers, body)


def _is_report(command: Command) -> bool:
    """Say whether a command tells how a node is now, so that an old one would undo a newer one."""
    if isinstance(command, RegisterNodes):
        return not command.has_external  # a tool registers those, not an agent
    return command.is_of_agent or isinstance(command, SetConditions)


def no_effect(noun: str, name: str) -> str:
    """Return the warning about a parameter or a field that is ignored."""
    return f"{noun} {excerpt(name)} has no effect here"


def index_line(index: int) -> bytes:
    return _INDEX_LINE % index


def text_reply(status: int, text: str, headers: bytes = b"") -> Reply:
    return Reply(status, TEXT_TYPE + headers, Body(text.encode("utf-8", "replace")))


def problem_reply(problem: Problem, *, is_write: bool) -> Reply:
    headers = problem.headers
    if is_write:
        headers += b"X-Nodestate-Outcome: %b\r\n" % problem.outcome
    reply = text_reply(problem.status, problem.text, headers)
    reply.closes = problem.closes
    return reply


# Reads. `begin_read` waits until the replica is fresh enough, and then `read` waits until the
# data's index is greater than the request's `index`.

NEVER_HEARD_MS: Final = 9223372036854
"""Nomad's `X-Nomad-LastContact` before any contact with a leader: Go's longest duration."""

_LEADER_KNOWN_NOW: Final = b"X-Nomad-KnownLeader: true\r\nX-Nomad-LastContact: 0\r\n"


async def begin_read(call: HttpCall) -> ReadOptions:
    """Parse the read's options, wait until the replica is fresh enough, and return them."""
    options = call.read_options()
    is_ready = is_recovered if options.is_stale else is_fresh
    if options.is_consistent or not is_ready(call.backend):
        await wait_until_fresh(call, options)
    return options


async def read(
    call: HttpCall,
    options: ReadOptions,
    index: Callable[[State], int],
    watched: WatchKey,
    *more_watched: WatchKey,
) -> tuple[State, bytes]:
    """Return the state to answer a read from, and the read's headers.

    `index` gives the index of the answer. A blocking read waits until that index is greater than
    the request's, and checks again whenever a watched key is touched. The state may change at the
    next `await`, so take the records out of it first.
    """
    if options.index:
        await wait_until_past(call, options, watched, index, *more_watched)
    state = call.backend.view.state()
    return state, read_headers(call, options, index(state))


async def read_news(
    call: HttpCall,
    options: ReadOptions,
    index: Callable[[State], int],
    interest: Interest,
) -> tuple[State, bytes]:
    """Like `read`, but a blocking read waits for a change that matches `interest`.

    This is for services and variables, whose index also rises when unrelated records change.
    """
    if options.index:
        await wait_for_news(call, options, interest, index)
    state = call.backend.view.state()
    return state, read_headers(call, options, index(state))


async def read_job_record(
    call: HttpCall, options: ReadOptions, key: JobKey
) -> tuple[State, Job | None, bytes]:
    """Like `read`, for an answer that changes only with one job; also return that job."""
    state, headers = await read(
        call, options, lambda now: now.record_index(JOBS, now.job(key)), job_key(key)
    )
    return state, state.job(key), headers


def read_headers(call: HttpCall, options: ReadOptions, index: int) -> bytes:
    """Return a read's index and leader-contact headers."""
    return _INDEX_LINE % call.index_of(index) + contact_lines(call.backend, options)


def contact_lines(backend: HttpBackend, options: ReadOptions) -> bytes:
    """Return the headers that say whether a leader is known, and when it was last heard from.

    A consistent read is as fresh as a read on the leader, so it gets the leader's values.
    """
    if options.is_consistent:
        return _LEADER_KNOWN_NOW
    status = backend.leadership.status()
    contact_s = status.last_contact_s
    if contact_s == 0.0 and status.leader_id is not None:
        return _LEADER_KNOWN_NOW
    known = b"false" if status.leader_id is None else b"true"
    contact_ms = NEVER_HEARD_MS if contact_s is None else int(contact_s * 1000)
    return b"X-Nomad-KnownLeader: %b\r\nX-Nomad-LastContact: %d\r\n" % (
        known,
        contact_ms,
    )


def permits_at_once(call: HttpCall, need: Need) -> bool:
    """Return `True` if the permission holds without waiting; else `authorize` has to decide."""
    try:
        call.permit(need)
    except ProblemError, PermissionDeniedError:
        return False
    if need.is_exclusive or call.is_agents_change():
        return False
    call.remember_permitted()
    return True


# Lists

NAME_CHARACTERS_MAX: Final = 128
BAD_FILTER: Final = (
    "failed to create result paginator: failed to read filter expression: "
)


async def wait_for_turn_to_parse(call: HttpCall) -> None:
    """Wait until this request may parse its long filter; one may do so per event loop turn.

    The longest filter takes 15 ms to parse, and hundreds may arrive together. The lock keeps them
    out of the queue of `take_turn`, where the scheduler would wait behind all of them.
    """
    with call.gate:
        async with call.backend.long_filters:
            await take_turn(call.backend.clock)
    call.restart_clock()


def filter_of(expression: str, record: type[msgspec.Struct]) -> Filter | None:
    """Compile a `?filter` expression; `None` if it is empty."""
    if not expression:
        return None
    try:
        return compile_filter(expression, record)
    except RequestError as error:
        raise RequestError(f"{BAD_FILTER}{error}") from None


def select_page(
    query: Query,
    *,
    prefix: str,
    token: str | tuple[Any, ...],
    is_wanted: Callable[[Any], bool] | None,
    namespace: str = ALL_NAMESPACES,
) -> Selection:
    """Return a `Selection` with the `per_page` and `reverse` parameters that every list takes."""
    return Selection(
        namespace,
        prefix=prefix,
        token=token,
        per_page=parse_per_page(query.get("per_page", "")),
        is_reverse=api_request.read_flag(query, "reverse"),
        is_wanted=is_wanted,
        step_rows=records_per_step(query.get("filter", "")),
    )


async def list_by_name(
    view: View[Any], call: HttpCall, as_key: Callable[[str], str] = str
) -> Reply:
    """Answer the list of a table whose keys are names: with prefix, filter and pages."""
    options, query = call.read_options(), call.query
    wanted = filter_of(query.get("filter", ""), view.filtered or view.table.types[1])
    token = query.get("next_token", "")
    if len(token) > NAME_CHARACTERS_MAX:
        raise RequestError("`next_token` is not one that was sent from here")
    selection = select_page(
        query,
        prefix=as_key(query.get("prefix", "")),
        token=token,
        is_wanted=None if wanted is None else wanted.matches,
    )
    await wait_until_fresh(call, options)
    return await read_list(call, options, view, selection)


async def read_list(
    call: HttpCall,
    options: ReadOptions,
    view: View[Any],
    selection: Selection,
    *,
    sees: Sees | None = None,
    encode: Callable[[Any], bytes] | None = None,
    more_headers: Callable[[int], bytes] = lambda _: b"",
) -> Reply:
    """Answer with a list or a page of it; identical requests share one encoding.

    `sees` and `encode` replace the view's own. `more_headers` is given the list's own index.
    """
    backend, state = call.backend, call.backend.view.state
    sees = sees or view.sees
    if options.index:
        keys = backend.lists[view].watched(state(), selection)
        if (selection.filter or selection.look) and options.index >= FIRST_INDEX:
            seen = replace(selection, sees=sees(call, selection.namespace))
            queues = backend.reader_queues
            changes = ListChanges(call, call.path(), view, queues, seen, options.index)
            await changes.wait(options, keys)
        else:
            await wait_until_past(call, options, keys[0], view.index, *keys[1:])
    if selection.filter and sees(call, ALL_NAMESPACES) is not None:
        # Do not cache the filter: it would also run on rows that this caller may not see.
        selection = replace(selection, filter="")
    if (is_seen := sees(call, selection.namespace)) is not None:
        selection = replace(selection, sees=is_seen)
    if call.scan_gate and not backend.filters.is_nearly_current(view, selection):
        with call.gate:
            needs_scan = await backend.lists[view].needs_scan(state(), selection)
        if needs_scan:
            await call.wait_to_scan()
        else:
            selection = replace(selection, filter="")  # caching it would take a scan
    # Get the cache only after the waits. A restore or a snapshot install replaces the caches, and a
    # reader that held the old caches would keep them in memory, and fill them a second time.
    lists = backend.lists[view]
    if encode is None and selection.is_whole() and not call.is_pretty():
        listed = await lists.whole(state(), selection.namespace)
        headers = read_headers(call, options, listed.index) + more_headers(listed.index)
        return Reply(200, JSON_TYPE + headers, listed.body)
    if encode is not None or not selection.is_one_step() or call.is_pretty():
        # Yield first: a hundred requests at once would otherwise each run a slice in one turn.
        with call.gate, _while_wanted(call, call):
            await take_turn(backend.clock)
            await backend.filters.update(view, selection)
        call.permit_again()
        selection = replace(selection, sees=sees(call, selection.namespace))

    async def make() -> tuple[bytes, Body]:
        passed = backend.filters.passed(view, selection)
        index, page = await lists.page(state(), selection, passed)
        token = lists.token_of(page.following, selection)
        headers = call.index_line(index) + next_page_line(token) + more_headers(index)
        if encode is None:
            parts = await lists.entries(page.records)
        else:
            parts = await encode_parts(backend.clock, page.records, encode)
        return headers, await list_body(call, parts)

    # Take the leader-contact headers first: taken later, they could claim more freshness
    # than the list has.
    contact = contact_lines(backend, options)
    asked = call.asked(), view.is_personal and call.identity().token.accessor_id
    shared = await shared_list(
        call, lambda: call.index_of(view.index(state())), asked, make
    )
    return Reply(200, JSON_TYPE + shared.headers + contact, shared)


async def shared_list(
    call: HttpCall,
    index: Callable[[], int],
    asked: Hashable,
    make: Callable[[], Awaitable[tuple[bytes, Body]]],
) -> SharedList:
    """Return a list that identical requests share; see `SharedLists.at`.

    Only the request that builds the list counts towards its gate's limit on concurrent requests.
    """

    async def make_in_place() -> tuple[bytes, Body]:
        with call.gate:
            return await make()

    with _while_wanted(call, (asked, index())):
        return await call.backend.lists.shared.at(index, asked, make_in_place)


def _while_wanted(call: HttpCall, work: Hashable) -> AbstractContextManager[None]:
    """Return a context in which filtering is cancelled once all callers of `work` have left.

    Running a filter may take minutes.
    """
    if "filter" not in call.query or call.gate is _NO_GATE:
        return nullcontext()
    return call.backend.readers.setdefault(work, Readers()).including(call)


def next_page_line(token: str) -> bytes:
    """Return the header that says where the next page begins, nothing on the last."""
    text = quote(token, safe="/").encode("ascii")
    return b"X-Nomad-NextToken: %b\r\n" % text if token else b""


async def list_body(call: HttpCall, parts: Sequence[bytes]) -> Body:
    """Join encoded entries into a JSON list, indented for `?pretty`."""
    if not call.is_pretty():
        return await joined(parts)
    pretty = await encode_parts(call.backend.clock, parts, prettify_part)
    return Body(join_pretty_list(pretty))


# Helpers for the ACL endpoints.
#
# The route's permission is checked before a handler is called. Whether a policy, a role or a token
# is the caller's own depends on the record. So the handlers check that, in the state from which
# they answer.

ACL_DISABLED: Final = "ACL support disabled"


def check_enabled(call: HttpCall) -> None:
    """Refuse an ACL request if ACLs are off."""
    if not call.backend.has_acls:
        raise RequestError(ACL_DISABLED)


def denied() -> PermissionDeniedError:
    """Return a refusal that does not reveal whether the record exists."""
    return PermissionDeniedError("management, or that it is the caller's own")


def written(index: int) -> Reply:
    """Return a write's answer with an index and no body."""
    return Reply(200, index_line(index), Body(b""))
