"""`Caller`, one request in any protocol, and `Backend`, the parts of a server that it uses."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from functools import lru_cache
from math import inf
from typing import Any, ClassVar, Final, Self

import msgspec
from structlog.typing import FilteringBoundLogger

from nodestate.acl.permissions import (
    MANAGEMENT,
    NOT_FOUND,
    NOTHING,
    Identity,
    Resolver,
    Unresolved,
    nodes_with_secret,
)
from nodestate.acl.policies import Capability
from nodestate.clock import Clock, IdSource
from nodestate.config.settings import ServerConfig
from nodestate.errors import (
    BehindError,
    NoLeaderError,
    PermissionDeniedError,
    RequestError,
)
from nodestate.fsm.acl import knows_permit, permit_of
from nodestate.fsm.settings import refuse_unknown
from nodestate.fsm.state import (
    ACL_POLICIES,
    ACL_ROLES,
    ACL_TOKENS,
    ALLOCATIONS,
    NODES,
    State,
)
from nodestate.history.recorder import History
from nodestate.interfaces import (
    AgentRouter,
    ClusterAdmin,
    LeaderCalls,
    Leadership,
    Proposer,
    SnapshotUpload,
    StateView,
)
from nodestate.model.acl import (
    ACLS_DISABLED_TOKEN,
    ANONYMOUS_TOKEN,
    CLIENT,
    TASK_PREFIX,
    ACLToken,
)
from nodestate.model.command import (
    AGENT_PREFIX,
    ANONYMOUS,
    Command,
    Permit,
)
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.node import NodeKey
from nodestate.model.node_id import node_key
from nodestate.model.outcome import (
    Accepted,
    Answer,
    IdempotencyKey,
    Question,
    RefusalCode,
    Refused,
)
from nodestate.model.versions import NOT_LIVE, is_live
from nodestate.planning.fleet import FleetCache
from nodestate.planning.randomness import NodeOrder, shuffled
from nodestate.replication.keyring import Keyring
from nodestate.server.calls.audit import AuditLog
from nodestate.server.calls.changes import ChangeLogs, Feeds, RecentChanges
from nodestate.server.calls.checkups import Checkups
from nodestate.server.calls.forgotten import ForgottenNodes
from nodestate.server.calls.options import (
    Query,
)
from nodestate.server.calls.permissions import (
    OF_AGENTS,
    Agents,
    Need,
)
from nodestate.server.calls.problems import (
    MISSING_NODE_ID,
    NOT_CAUGHT_UP,
    refused,
    too_many,
)
from nodestate.system.logs import LogFeed
from nodestate.system.metrics import MetricsRegistry
from nodestate.watches.event_buffer import EventBuffer
from nodestate.watches.observers import Observer
from nodestate.watches.watch import Watch, WatchKey, record_key, table_key
from nodestate.wire.doctor import FaultShown, RecentFault
from nodestate.wire.nodes import ServerListed
from nodestate.wire.problems import NO_LEADER, Problem, ProblemError

LEADER_POLL_S: Final = 0.05
"""How often a request that needs a leader checks whether there is one."""
POLLS_PER_SECOND_MAX: Final = 2000
"""The limit on these checks for all requests together: a whole fleet may be waiting."""
VERSION_S_MAX: Final = 2.0
"""How long a write waits for the state version that it needs, as in a new cluster."""
DEADLINE_S_MIN: Final = 0.001
ITERATIONS_TO_READ_FIN: Final = 4
"""How many turns of the event loop to wait before checking whether the client has gone. The loop
reads a FIN later than the request that precedes it, and with TLS reports the FIN later still."""
NODE_KEYS_KEPT_MAX: Final = 20_000
"""Cached node keys: parsing an id costs as much as the rest of routing."""

WITHOUT_ACLS: Final = Identity(ACLS_DISABLED_TOKEN, MANAGEMENT)
UNASKED: Final = Identity(ANONYMOUS_TOKEN, NOTHING)
"""The identity on open routes, where no token is checked."""
ACLS_CAME_ON: Final = "this server has just turned ACLs on: send the request again"
NO_RIGHTS: Final = Permit(0, 0)


class WaiterCounts:
    """How many blocking queries and event streams each client has."""

    def __init__(self, config: ServerConfig) -> None:
        self._limit = config.watchers_per_client_max
        self._counts: Counter[str] = Counter()

    def begin(self, client: str) -> None:
        """Count one more waiter; `ProblemError` if the client has too many."""
        if self._counts[client] >= self._limit:
            raise too_many(
                "blocking queries and event streams of one client",
                "watchers_per_client_max",
                self._limit,
            )
        self._counts[client] += 1

    def end(self, client: str) -> None:
        self._counts[client] -= 1
        if not self._counts[client]:
            del self._counts[client]


@dataclass(kw_only=True, eq=False, repr=False)
class Backend:
    """The parts of a server that all requests share, and the counts of running requests.

    - `is_in_dispute` says whether no majority of servers has the same state.
    - `receive_snapshot` starts receiving a snapshot that a client uploads.
    - `clock_warning` returns a text that says how far this machine's clock is off, or "".
    - `watched_now_ns` is `WatchedTime.now_ns`.
    - `injected_faults` returns the faults that the servers of a local cluster have now.
    - `recent_faults` returns the last faults of a local cluster, also those that have ended.
    - `has_key_file` says whether the operator has given a `backup.pub`, usable or not.
    - `is_local` says whether this server belongs to a local cluster that `nodestate up` runs.
    """

    config: ServerConfig
    proposer: Proposer
    view: StateView
    leadership: Leadership
    leader_calls: LeaderCalls
    admin: ClusterAdmin
    is_in_dispute: Callable[[], bool]
    receive_snapshot: Callable[[], SnapshotUpload]
    watch: Watch
    event_buffer: EventBuffer
    keyring: Keyring
    clock: Clock
    ids: IdSource
    metrics: MetricsRegistry
    logs: LogFeed
    logger: FilteringBoundLogger
    agents: AgentRouter | None = None
    clock_warning: Callable[[], str] = lambda: ""
    watched_now_ns: Callable[[], int | None] = lambda: None
    injected_faults: Callable[[], tuple[FaultShown, ...]] = tuple
    recent_faults: Callable[[], tuple[RecentFault, ...]] = tuple
    has_key_file: bool = False
    is_local: bool = False
    node_order: NodeOrder = shuffled
    history: History | None = None
    checkups: Checkups | None = None

    def unstepped_now_ns(self) -> int:
        """Return the time, without a step that is yet to be logged; for use with `in_present`."""
        return self.watched_now_ns() or self.clock.now_ns()

    def __post_init__(self) -> None:
        self.started_s = self.clock.monotonic_s()
        self.resolver = Resolver()
        self._present = self.view  # `in_the_past` replaces `view`
        self.waiters = WaiterCounts(self.config)
        for observer in self._new_observers():
            self.view.observe(observer)
        self.waiting_count = 0
        self.metrics.gauge(
            "nodestate_api_waiters",
            "Blocking queries that wait.",
            lambda: self.waiting_count,
        )
        self.audit: AuditLog | None = None
        if self.config.audit_file:
            self.audit = AuditLog(
                self.config,
                clock=self.clock,
                metrics=self.metrics,
                logger=self.logger,
            )
        self.writing_count = 0
        self.last_outcome_s = -inf
        """When a caller's proposal last got an outcome, whether accepted or refused."""
        self.polling_count = 0
        self.is_stopping = False

    @property
    def has_acls(self) -> bool:
        """Say whether tokens are required: as `acl_enabled` says, or else once there are tokens.

        So a setting that is left out opens nothing. The answer can turn true at any entry, in a
        replay or a restore too: see `Caller.check_acls_still_off`.
        """
        return self.config.has_acls(has_tokens=self._present.state().has_tokens)

    def new_fleet(self) -> FleetCache:
        return FleetCache(
            node_order=self.node_order, acl_enabled=self.config.acl_enabled
        )

    def _new_observers(self) -> list[Observer]:
        """Make and return everything that caches a part of the state."""
        self.change_logs = ChangeLogs(self.event_buffer)
        self.recent_changes = RecentChanges(self.watch)
        self.feeds = Feeds(self.ids)
        self.forgotten = ForgottenNodes()
        return [self.change_logs, self.recent_changes, self.feeds, self.forgotten]

    def in_the_past(self, view: StateView) -> Self:
        """Return a copy that reads an earlier state, with empty caches of its own."""
        past = copy(self)
        past.view = view
        for observer in past._new_observers():  # noqa: SLF001  of this class
            observer.reset(view.state())
        return past

    def stop(self) -> None:
        """Wake blocking reads and end agents' WebSockets, because the server is stopping."""
        self.is_stopping = True
        if self.agents is not None:
            self.agents.detach_all()
        self.watch.wake_all()

    def is_live(self) -> bool:
        """Say whether the replica's state version lets this server take writes."""
        view = self.view
        return is_live(view.state().version, is_caught_up=view.is_caught_up())

    def leader_address(self) -> str:
        """Return the leader's peer address, empty if no leader is known."""
        leader_id = self.leadership.status().leader_id
        for server in self.leadership.servers():
            if server.server_id == leader_id:
                return server.peer_address
        return ""

    def servers_listed(self) -> tuple[ServerListed, ...]:
        """Return the cluster's servers, in the form that answers to agents list them."""
        return tuple(
            ServerListed(
                datacenter=self.config.datacenter,
                rpc_advertise_addr=server.peer_address,
            )
            for server in self.leadership.servers()
        )


class Caller(ABC):
    """One request: its caller's identity and permissions, and its deadline.

    Each protocol has a subclass, such as `HttpCall`. `id_text` is the id that the request names,
    as written, and `query` has the request's parameters. `is_replayed` is set when the outcome
    comes from an earlier request with the same idempotency key. `is_current` is set once the
    replica has every write that was acknowledged before the request came. `has_acls` says whether
    tokens were required when the request came.
    """

    is_over_http: ClassVar[bool] = True

    __slots__ = (
        "_checks",
        "_fin_turn_count",
        "_identity",
        "_is_unchecked",
        "_need",
        "_permit",
        "_rights",
        "backend",
        "has_acls",
        "id_text",
        "is_current",
        "is_replayed",
        "query",
        "reason",
        "started_at_s",
    )

    def __init__(
        self, backend: Backend, id_text: str, query: Query, started_at_s: float
    ) -> None:
        self.backend = backend
        self.id_text = id_text
        self.query = query
        self.started_at_s = started_at_s
        self.is_current = False
        self.is_replayed = False
        self.reason = ""
        self._checks: tuple[Callable[[Any], None], ...] = ()
        self._fin_turn_count = 0
        self.has_acls = backend.has_acls
        self._identity = UNASKED if self.has_acls else WITHOUT_ACLS
        self._is_unchecked = not self.has_acls and backend.config.acl_enabled is None
        self._need: Need | None = None
        self._permit: Permit | None = None
        self._rights = NO_RIGHTS

    # What each protocol implements

    @abstractmethod
    def token(self) -> str:
        """Return the request's token, empty if it has none."""

    @abstractmethod
    def is_reading(self) -> bool:
        """Say whether the request is read-only by its method."""

    @abstractmethod
    def has_agent_certificate(self) -> bool:
        """Say whether the client has shown a trusted certificate that may join as a node."""

    @abstractmethod
    def joins_as_agent(self) -> bool:
        """Say whether a node that this caller registers may be given the tokens of its tasks.

        `node:write` must never be enough: with those tokens, the caller could read the variables
        of every job.
        """

    @abstractmethod
    def address(self) -> str:
        """Return the client's address, in the form that per-client limits use as their key."""

    @abstractmethod
    def is_gone(self) -> bool:
        """Say whether the client has disconnected."""

    @abstractmethod
    async def is_withdrawn(self) -> bool:
        """Say whether the client has hung up, and is known to do so only when it gives up.

        Such a request may be old: a network partition or a frozen server has held it back.
        """

    @abstractmethod
    def call_when_gone(self, callback: Callable[[], None] | None) -> None:
        """Set the callback for a disconnect; `None` removes it."""

    def begin_long_wait(self) -> None:  # noqa: B027  only HTTP has half-closed connections
        """Note that the request blocks or streams, so a client that stops sending has left."""

    def requires_leader(self) -> bool:
        """Say whether a blocking read is to fail as soon as the replica is no longer fresh."""
        return False

    def idempotency(self) -> IdempotencyKey | None:
        """Return the idempotency key, if the request has one."""
        return None

    # Identity and permissions

    def identity(self) -> Identity:
        """Return the caller's token and permissions, as of the last check.

        Without ACLs everything is permitted. An agent that shows its node's SecretID gets a
        pseudo token named `client:` and the node's id.
        """
        return self._identity

    def asked_by(self) -> str:
        """Return the accessor id of the caller's token, or `anonymous` if ACLs are off."""
        accessor_id = self._identity.token.accessor_id
        return ANONYMOUS if self._identity is WITHOUT_ACLS else accessor_id

    def may(self, capability: Capability, namespace: str) -> bool:
        """Say whether the caller has a capability in a namespace."""
        return self._identity.permissions.allows_namespace(namespace, capability)

    def permit(self, need: Need) -> None:
        """Identify the caller by the current state, and raise unless the caller meets `need`.

        The need is kept for `permit_again`.
        """
        state = self.backend.view.state()
        identity = self._identify(state, need)
        accessor_id = identity.token.accessor_id
        self._need = need
        self._identity = identity
        self._rights = permit_of(state, accessor_id)
        sends_permit = not self.is_reading() and knows_permit(state, accessor_id)
        self._permit = self._rights if sends_permit else None

    def is_agents_change(self) -> bool:
        """Say whether this is a write by an agent that has shown only its node's SecretID.

        Without ACLs callers are not identified, and the answer is always `False`.
        """
        if self.is_reading():
            return False
        return self._identity.token.accessor_id.startswith(AGENT_PREFIX)

    def permit_if(self, check: Callable[[Any], None]) -> None:
        """Run a permission check that needs the record or the body, and keep it for later.

        `permit_again` repeats the check. If only the route's need were checked again, a right
        that was revoked meanwhile could go unnoticed.
        """
        check(self)
        self._checks += (check,)

    def check_acls_still_off(self) -> None:
        """Raise a 503 if the request began without ACLs, and the state has got tokens since.

        Nobody has checked such a request's token, so the caller must send the request again.
        """
        if self._is_unchecked and self.backend.has_acls:
            # Nomad's agents repeat a call only if it fails with the text `NO_LEADER`.
            text = ACLS_CAME_ON if self.is_over_http else NO_LEADER
            raise ProblemError(Problem(503, text))

    def permit_again(self) -> None:
        """Repeat all permission checks so far on the current state, and raise if one fails.

        There is nothing to repeat if `permit` was never called, or after `settle_permissions`.
        """
        self.check_acls_still_off()
        if self._need is None:
            return
        self.permit(self._need)
        for check in self._checks:
            check(self)

    def settle_permissions(self, past: State) -> None:
        """Repeat the permission checks once more, before a read goes on in the state `past`.

        Later calls of `permit_again` do nothing. The ACL indexes that `index_of` counts are
        taken from `past`.
        """
        self.permit_again()
        if self._need is not None:
            self._rights = permit_of(past, self._identity.token.accessor_id)
        self._need = None

    def permit_if_changed(self) -> None:
        """Repeat the permission checks, but only if the token, a policy or a role has changed."""
        self.check_acls_still_off()
        if self._need is None:
            return
        accessor_id = self._identity.token.accessor_id
        if permit_of(self.backend.view.state(), accessor_id) != self._rights:
            self.permit_again()

    def rights_keys(self) -> tuple[WatchKey, ...]:
        """Return the watch keys of the records on which the caller's permissions depend.

        For most callers these are the token, all policies and all roles. A task has its allocation
        in place of the token. An agent has only its node. The result is empty if `permit` was never
        called, or after `settle_permissions`.
        """
        if self._need is None:
            return ()
        accessor_id = self._identity.token.accessor_id
        if accessor_id.startswith(AGENT_PREFIX):
            key = _known_node_key(accessor_id.removeprefix(AGENT_PREFIX))
            return (record_key(NODES, key),)
        token = record_key(ACL_TOKENS, accessor_id)
        if accessor_id.startswith(TASK_PREFIX):
            token = record_key(ALLOCATIONS, accessor_id.removeprefix(TASK_PREFIX))
        return token, table_key(ACL_POLICIES), table_key(ACL_ROLES)

    def index_of(self, index: int) -> int:
        """Return a read's index: the highest of the data's `index` and the caller's ACL indexes.

        A change of permissions changes which records are shown. The index is never 0, which
        would make a blocking client spin.
        """
        if self._rights is NO_RIGHTS:
            return index or 1
        return max(index, self._rights.token_index, self._rights.rules_index, 1)

    def _identify(self, state: State, need: Need) -> Identity:
        backend = self.backend
        secret = self.token()
        found = backend.resolver.resolve(state, secret, backend.clock.now_ns())
        if isinstance(found, Unresolved):
            agent = self._agent(state, secret, need) if found is NOT_FOUND else None
            if agent is None:
                raise ProblemError(Problem(403, found.text))
            return agent
        assert need.is_met is not None, "open routes check no token"
        if not need.is_met(found.permissions, self.query):
            raise PermissionDeniedError(need.name)
        return found

    def _agent(self, state: State, secret: str, need: Need) -> Identity | None:
        """Return the identity of the agent whose node has this SecretID.

        The result is `None` if no node has the secret, or if `need` is not open to that agent.
        """
        if need.agents is Agents.NONE:
            return None
        keys = nodes_with_secret(state, secret)
        if need.agents is Agents.OWN:
            keys = [key for key in keys if self._path_names(key)]
        if not keys:
            return None
        accessor_id = f"{AGENT_PREFIX}{state.nodes[keys[0]].id}"
        return Identity(ACLToken(accessor_id=accessor_id, type=CLIENT), OF_AGENTS)

    def _path_names(self, key: NodeKey) -> bool:
        """Say whether the request's path has the id of this node."""
        try:
            return self.node_key() == key
        except RequestError:
            return False

    # The node that the request names

    def check_id_given(self) -> None:
        """Refuse a path that lacks the id."""
        if not self.id_text:
            raise RequestError(MISSING_NODE_ID)

    def node_key(self) -> NodeKey:
        """Return the key of the path's node id; `RequestError` if that is missing or malformed.

        The node need not exist.
        """
        return _known_node_key(self.id_text)

    # Time

    def check_audit_log(self) -> None:
        """Raise `ProblemError` while an enforced audit log cannot be written."""
        audit = self.backend.audit
        if audit is not None and (problem := audit.problem()):
            raise ProblemError(problem)

    def remaining_s(self) -> float:
        """Return the time until the request's deadline, always above zero."""
        elapsed_s = self.backend.clock.monotonic_s() - self.started_at_s
        return max(self.backend.config.propose_timeout_s - elapsed_s, DEADLINE_S_MIN)

    def restart_clock(self) -> None:
        """Start the deadline anew, after a blocking wait."""
        self.started_at_s = self.backend.clock.monotonic_s()

    def is_out_of_time(self) -> bool:
        """Say whether the request's deadline is at most `DEADLINE_S_MIN` away, or has passed."""
        return self.remaining_s() <= DEADLINE_S_MIN

    async def wait_for_leader(self) -> None:
        """Return once a leader is known; `NoLeaderError` if that takes too long."""
        backend = self.backend
        while backend.leadership.status().leader_id is None:
            if self.is_out_of_time():
                raise NoLeaderError(NO_LEADER)
            await self.pause()

    async def wait_until_writable(self) -> None:
        """Return once a leader is known and the replica `is_live`, or raise `NoLeaderError`.

        Call this before a write reads the state, so that the write meets no old state version.
        After a wait for the state, the permission is checked again.
        """
        await self.wait_for_leader()
        backend = self.backend
        if backend.is_live():
            return
        while not backend.is_live():
            if self.is_out_of_time() or backend.is_stopping:
                raise BehindError(NOT_LIVE)
            await self.pause()
        self.permit_again()

    async def pause(self) -> None:
        """Sleep before the next check for a leader, but not beyond the request's deadline.

        The more requests are sleeping here, the longer each one sleeps.
        """
        backend = self.backend
        backend.polling_count += 1
        pause_s = max(LEADER_POLL_S, backend.polling_count / POLLS_PER_SECOND_MAX)
        try:
            await backend.clock.sleep(min(pause_s, self.remaining_s()))
        finally:
            backend.polling_count -= 1

    async def _let_fin_be_read(self) -> None:
        """Give the event loop time to read a FIN that came with the request.

        Once is enough: a whole fleet's heartbeats may be polling for a leader.
        """
        while self._fin_turn_count < ITERATIONS_TO_READ_FIN:
            self._fin_turn_count += 1
            await self.backend.clock.sleep(0)

    # Writing

    async def propose(self, command: Command) -> Accepted:
        """Propose a command, and return its outcome; a refusal raises `ProblemError`.

        If the caller's token or policies changed meanwhile, the permission is checked again and
        the command proposed again; that check may raise `PermissionDeniedError`. Too many writes
        under way raise `ProblemError` too. After a `NoLeaderError` nothing was changed; after an
        `OutcomeUnknownError` the command may have been applied.
        """
        if self.reason:
            command = msgspec.structs.replace(command, note=self.reason)
        return await self._submit(command)

    async def _submit(self, command: Command) -> Accepted:
        """Propose the command, counting it as a write under way.

        Such writes are limited to `proposals_max`, so this part of `propose` may hold up others.
        """
        backend = self.backend
        limit = backend.config.proposals_max
        if backend.writing_count >= limit:
            raise too_many("writes under way", "proposals_max", limit)
        backend.writing_count += 1
        try:
            if refuse_unknown(backend.view.state(), command) is not None:
                await self._wait_for_version(command.version_needed)
            if self._is_unchecked:
                # A replica that still replays its log may not have come to the first token.
                await self._wait_until_caught_up()
                self.check_acls_still_off()
            if self._identity is WITHOUT_ACLS and not command.is_of_agent:
                # Even without ACLs, a change that comes with the node's own SecretID is
                # recorded as the agent's.
                state = backend.view.state()
                key = getattr(command, "key", None)
                if key in nodes_with_secret(state, self.token()):
                    agent = AGENT_PREFIX + state.nodes[key].id
                    command = msgspec.structs.replace(command, asked_by=agent)
            while True:
                if self._need is not None:
                    if self._identity.token.is_expired(command.at_ns):
                        # The token was valid at the last check. It has expired while the body
                        # arrived, or the clock was corrected.
                        self.permit_again()
                    command = msgspec.structs.replace(
                        command, asked_by=self.asked_by(), permit=self._permit
                    )
                outcome = await backend.proposer.propose(
                    command,
                    deadline_s=self.remaining_s(),
                    idempotency=self.idempotency(),
                )
                backend.last_outcome_s = backend.clock.monotonic_s()
                self.is_replayed = outcome.is_replayed
                if not isinstance(outcome, Refused):
                    # The entry follows every earlier write. A permission check after this must
                    # not try to catch up: its 503 would say that nothing was written.
                    self.is_current = True
                    self._is_unchecked = False
                    return outcome
                is_outdated = outcome.code is RefusalCode.OUTDATED_PERMIT
                if not is_outdated or self.is_out_of_time():
                    raise refused(outcome)
                self.permit_again()
        finally:
            backend.writing_count -= 1

    async def _wait_until_caught_up(self) -> None:
        while not self.backend.view.is_caught_up():
            if self.is_out_of_time() or self.backend.is_stopping:
                raise BehindError(NOT_CAUGHT_UP)
            await self.pause()

    async def _wait_for_version(self, version: int) -> None:
        """Wait up to `VERSION_S_MAX` for the state to reach `version`; a timeout is no error.

        A new cluster reaches the latest version a moment after all its servers have connected.
        """
        backend = self.backend
        until_s = backend.clock.monotonic_s() + min(VERSION_S_MAX, self.remaining_s())
        while (
            backend.view.state().version < version
            and backend.clock.monotonic_s() < until_s
        ):
            await backend.clock.sleep(LEADER_POLL_S)

    def has_used_key(self) -> bool:
        """Say whether the request has an idempotency key that this caller has used before."""
        used = self.idempotency()
        known = self.backend.view.state().idempotency_keys
        return used is not None and (self.asked_by(), used.key) in known


@lru_cache(maxsize=NODE_KEYS_KEPT_MAX)
def _known_node_key(text: str) -> NodeKey:
    if not text:
        raise RequestError(MISSING_NODE_ID)
    return node_key(text)


# Who sent a request, for limits and for the audit log. This also works for a refused request.

UNKNOWN: Final = "unknown"
"""The caller with an unknown or expired token."""


def caller_of(call: Caller) -> str:
    """Return a token's accessor, `client:` and a node's id, `anonymous` or `unknown`.

    A caller without a token is `anonymous`, and one with an invalid token `unknown`. Without ACLs
    tokens are ignored, and every caller is anonymous.
    """
    backend = call.backend
    secret = call.token() if backend.has_acls else ""
    if not secret:
        return ANONYMOUS
    state = backend.view.state()
    found = backend.resolver.resolve(state, secret, backend.clock.now_ns())
    if isinstance(found, Identity):
        return found.token.accessor_id
    keys = nodes_with_secret(state, secret)
    return f"{AGENT_PREFIX}{state.nodes[keys[0]].id}" if keys else UNKNOWN


def client_of(call: Caller) -> str:
    """Return the key of per-client limits: `caller_of`, or the address without a valid token.

    A request with an invalid token counts for its address, so guessing tokens is limited too.
    """
    caller = caller_of(call)
    return call.address() if caller in {ANONYMOUS, UNKNOWN} else caller


# mypy does not accept a union as a `type` argument.
_ANSWER: Final[msgspec.msgpack.Decoder[Answer]] = msgpack_decoder(Answer)  # type: ignore[arg-type]


async def ask_leader(
    backend: Backend, question: Question, *, deadline_s: float
) -> Answer:
    """Send a question to the current leader, and return its answer.

    Raises `NoLeaderError` if no leader took the question, and `OutcomeUnknownError` if the answer
    was lost.
    """
    encoded = await backend.leader_calls.ask_leader(
        MSGPACK.encode(question), deadline_s=deadline_s
    )
    return _ANSWER.decode(encoded)
