"""The requests of the nodes' agents, over HTTP or RPC.

`register`, `heartbeat`, `emit_events`, `report` and `allocations_of` take the caller and
the request body, and return the answer or raise a refusal. An agent authenticates with its
node's SecretID. Only the digest leaves this module: the secret is in no command, answer or
log line.

External nodes have no agent, but are registered here too, because a batch may mix both kinds.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from hashlib import sha256
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from nodestate.acl.policies import READ_JOB
from nodestate.clock import Pace
from nodestate.config.settings import EVERYWHERE
from nodestate.errors import (
    NoLeaderError,
    OutcomeUnknownError,
    PermissionDeniedError,
    RequestError,
)
from nodestate.fsm.disconnects import restore_index
from nodestate.fsm.join_tokens import bound_pool
from nodestate.fsm.keys import node_allocations_key
from nodestate.fsm.nodes import (
    NOT_PERMITTED,
    SECRET_MISMATCH,
    WRONG_SECRET,
    refuse_agent,
    refuse_registration,
)
from nodestate.fsm.returns import as_told_to_agent
from nodestate.fsm.state import State
from nodestate.jobspec.agent_support import is_own_agent, is_simulated, runs_real_tasks
from nodestate.jobspec.features import features_of
from nodestate.model.acl import secret_digest
from nodestate.model.allocation import (
    CLIENT_STATUSES,
    LOST,
    TASK_EVENTS_MAX,
    Allocation,
    ReportedAllocation,
    TaskState,
)
from nodestate.model.command import (
    ANONYMOUS,
    AgentReport,
    EmitNodeEvents,
    RegisterNodes,
    Registration,
    ReportAllocations,
)
from nodestate.model.holds import SHUTDOWN, hold_of
from nodestate.model.liveness import SIGNS_OF_LIFE
from nodestate.model.node import (
    ALL_POOLS,
    DEFAULT_POOL,
    ELIGIBLE,
    INELIGIBLE,
    DrainStrategy,
    Node,
    NodeEvent,
    NodeKey,
    NodeStatus,
    compute_class,
    is_pool_name,
)
from nodestate.model.node_id import KEY_LENGTH, node_key
from nodestate.model.outcome import (
    Accepted,
    Heartbeat,
    HeartbeatAnswer,
    NotAnswered,
    Refused,
    RegistrationResult,
    StartTimers,
    TimersAnswer,
)
from nodestate.model.text import NANOSECONDS, SHOWN_MAX, quoted
from nodestate.server.calls.admissions import with_true_identity
from nodestate.server.calls.authorization import (
    FRESH_S_MAX,
    authorize,
    is_refused_early,
    make_fresh,
    may_add_nodes,
    may_know_nodes,
    try_to_catch_up,
)
from nodestate.server.calls.caller import Backend, Caller, ask_leader
from nodestate.server.calls.cutting import (
    REPORT_CUT,
    REPORT_LIMITS,
    cut_to_fit,
    note_cut,
)
from nodestate.server.calls.forgotten import returns_closed
from nodestate.server.calls.options import ReadOptions
from nodestate.server.calls.permissions import NODE_WRITE
from nodestate.server.calls.problems import refused, too_large
from nodestate.server.calls.waiting import wait_until_past
from nodestate.wire.external_nodes import external_registration
from nodestate.wire.nodes import (
    ClusterListed,
    EventsEmitted,
    EventsSent,
    HeartbeatSent,
    NodeRegistered,
    NodeSent,
    NodesRegistered,
    NodeWritten,
    ServerListed,
)
from nodestate.wire.problems import NO_LEADER, OUTCOME_UNKNOWN, ProblemError
from nodestate.wire.sizes import OversizeError, check_sizes
from nodestate.wire.work import AllocationSent, AllocationsReported, ReportSent

INVALID_STATUS: Final = "invalid status for node"
MISSING_SECRET: Final = "missing node secret ID for client status update"  # noqa: S105  a text
MALFORMED_SECRET: Final = "SecretID must be a UUID"  # noqa: S105  a text
NO_REAL_AGENTS: Final = (
    "this cluster is a rehearsal or open to the network, "
    "and takes only simulated agents (real_agents_refused)"
)
REPEATED: Final = "an earlier entry of the batch has this {}"
NO_EVENTS: Final = "no node events given"
FORCED_DEADLINE_NS: Final = -1_000_000_000
"""The deadline for `Drain` without a strategy and for `?enable=true`: force the drain at once."""
TIMERS_S_MAX: Final = 1.0
"""How long a committed registration or purge waits for the leader to answer `announce`."""
NAMES: Final = ("name", "datacenter", "node_class", "http_addr")
"""The node's fields that have the shorter size limit of names, because lists, allocations and
evaluations repeat them."""
NO_ALLOCATIONS: Final = "must update at least one allocation"
EVALUATIONS_SET: Final = "evals field must not be set"
ALLOCATIONS_PER_REPORT_MAX: Final = 1000
RECEIPT_CHARACTERS_MAX: Final = 64

REPORTABLE: Final = tuple(status for status in CLIENT_STATUSES if status != LOST)


# Registration


def eligibility_of(state: State, key: NodeKey) -> str:
    """Return a node's eligibility for the answer to a write; `""` if it is gone by now."""
    node = state.node(key)
    return "" if node is None else node.scheduling_eligibility


def _returns_closed(state: State, key: NodeKey) -> bool | UnsetType:
    """Return `returns_closed` of the node, for nodestate's own agent to remember.

    The result is `UNSET` for a node of any other agent, and for an unknown node.
    """
    node = state.node(key)
    if node is None or not is_own_agent(node):
        return UNSET
    return returns_closed(node)


async def register(
    caller: Caller,
    sent: NodeSent | None,
    *,
    is_restart: bool = False,
    join_secret: str = "",
) -> NodeWritten:
    """Register a node, and return the answer with the TTL for its first heartbeat.

    The TTL is 0 if the node is down. `is_restart` says that the agent has just started, even if
    its node has stayed ready. `join_secret` is a join token's secret, with which a caller may add
    a node without other rights. Raises `RequestError` for a missing or invalid node,
    `ProblemError` if the registration is refused, and the other errors of `Caller.propose`.
    """
    if sent is None:
        raise RequestError("missing node for client registration")
    registration = _checked_registration(caller, sent)
    if is_restart:
        registration = replace(registration, is_restart=True)
    if join_secret:
        registration = replace(registration, join_sha256=secret_digest(join_secret))
        if caller.backend.view.state().node(registration.key) is None:
            # The join token may be too new for this server, and may name the node's pool.
            await make_fresh(caller)
    return await _register_one(caller, registration)


async def register_external(
    caller: Caller, sent: NodeSent, cas_index: int | None
) -> NodeWritten:
    """Register an external node; like `register`, but only for a caller with `node:write`."""
    await _authorize_external(caller)
    registration = external_registration(sent, caller.backend.ids.new_id)
    return await _register_one(caller, replace(registration, cas_index=cas_index))


async def _authorize_external(caller: Caller) -> None:
    """Raise unless the caller has `node:write`; a certificate or a join token is not enough.

    The check also adds a permit to the caller's command. So the state machine refuses the write if
    the token has been revoked on the leader.
    """
    if caller.backend.has_acls:
        await authorize(caller, NODE_WRITE)


async def _register_one(caller: Caller, registration: Registration) -> NodeWritten:
    accepted, (ttl_ns,) = await _propose_registrations(caller, (registration,))
    (result,) = accepted.registrations
    if result.refused is not None:
        raise refused(result.refused)
    state = caller.backend.view.state()
    return NodeWritten(
        eval_create_index=accepted.eval_create_index,
        eval_ids=result.eval_ids or None,
        heartbeat_ttl=ttl_ns,
        index=accepted.index,
        leader_rpc_addr=caller.backend.leader_address(),
        node_modify_index=result.node_modify_index,
        num_nodes=accepted.node_count,
        scheduling_eligibility=eligibility_of(state, node_key(result.node_id)),
        servers=caller.backend.servers_listed(),
        node_pool=bound_pool(state, registration) or UNSET,
        cluster=_cluster(caller.backend) if is_own_agent(registration.node) else UNSET,
        returns_closed=_returns_closed(state, registration.key),
        id=result.node_id if registration.node.external else UNSET,
    )


def _cluster(backend: Backend) -> ClusterListed:
    """Return the cluster's id and the servers' HTTP URLs.

    A server that listens on all interfaces is listed with the host of its peer address. A
    server without a usable host or port is left out.
    """
    scheme = "https" if backend.config.has_http_tls else "http"
    membership = backend.admin.membership()
    addresses = []
    for member in membership.members:
        host, _, port = member.http_address.rpartition(":")
        if host.strip("[]") in EVERYWHERE:
            host = member.peer_address.rpartition(":")[0]
        if host and host.strip("[]") not in EVERYWHERE and port != "0":
            addresses.append(f"{scheme}://{host}:{port}")
    return ClusterListed(id=membership.cluster_id, addresses=tuple(addresses))


async def register_many(
    caller: Caller, sent: Sequence[NodeSent | NodeRegistered]
) -> NodesRegistered:
    """Register nodes in one log entry; each is accepted or refused on its own.

    An invalid or refused node raises nothing: its result has the error. If no node is valid, or
    this server can refuse them all itself, no entry is written and the index is 0. The errors of
    `Caller.propose` are raised for the whole batch. An item of `sent` that is a `NodeRegistered` is
    the error for a node that could not be parsed, and is returned unchanged.
    """
    may_write = False
    if any(isinstance(one, NodeSent) and one.external for one in sent):
        with suppress(ProblemError, PermissionDeniedError):
            await _authorize_external(caller)
            may_write = True
    judged: list[Registration | NodeRegistered] = []
    pace = Pace(caller.backend.clock)
    for one in sent:
        await pace.pause_if_due()
        if isinstance(one, NodeSent):
            judged.append(_judged(caller, one, may_write=may_write))
        else:
            judged.append(one)
    judged = list(_without_repeats(judged))
    good = tuple(one for one in judged if isinstance(one, Registration))
    accepted = Accepted()
    ttls_ns: tuple[int, ...] = ()
    if good:
        accepted, ttls_ns = await _propose_registrations(caller, good)
    results = iter(zip(accepted.registrations, ttls_ns, strict=True))
    servers = caller.backend.servers_listed()
    leader_address = caller.backend.leader_address()
    answers = [
        _batch_result(*next(results), accepted, (leader_address, servers))
        if isinstance(one, Registration)
        else one
        for one in judged
    ]
    return NodesRegistered(index=accepted.index, results=tuple(answers))


def _checked_registration(caller: Caller, sent: NodeSent) -> Registration:
    """Validate a node and return its registration; `RequestError` if this cluster refuses it."""
    registration = registration_of(sent)
    refuses_real_agents = caller.backend.config.real_agents_refused
    if refuses_real_agents and runs_real_tasks(registration.node):
        raise RequestError(NO_REAL_AGENTS)
    return registration


def _judged(
    caller: Caller, sent: NodeSent, *, may_write: bool
) -> Registration | NodeRegistered:
    """Return the registration, or the result that says why it is refused."""
    if sent.external and not may_write:
        return NodeRegistered(id=sent.id, error=NOT_PERMITTED.reason)
    try:
        if sent.external:
            return external_registration(sent, caller.backend.ids.new_id)
        return _checked_registration(caller, sent)
    except RequestError as error:
        return NodeRegistered(id=sent.id, error=str(error))


def _without_repeats(
    judged: Iterable[Registration | NodeRegistered],
) -> Iterator[Registration | NodeRegistered]:
    """Yield a batch's entries, with an error in place of each that would replace an earlier one."""
    keys: set[NodeKey] = set()
    external_names: set[str] = set()
    for one in judged:
        if isinstance(one, NodeRegistered):
            yield one
        elif one.key in keys:
            yield NodeRegistered(id=one.node.id, error=REPEATED.format("ID"))
        elif one.node.external and one.node.name in external_names:
            sent_id = "" if one.is_by_name else one.node.id
            yield NodeRegistered(id=sent_id, error=REPEATED.format("Name"))
        else:
            keys.add(one.key)
            if one.node.external:
                external_names.add(one.node.name)
            yield one


def _batch_result(
    result: RegistrationResult,
    ttl_ns: int,
    accepted: Accepted,
    cluster: tuple[str, tuple[ServerListed, ...]],
) -> NodeRegistered:
    if result.refused is not None:
        return NodeRegistered(id=result.node_id, error=result.refused.reason)
    leader_address, servers = cluster
    return NodeRegistered(
        id=result.node_id,
        eval_create_index=accepted.index if result.eval_ids else 0,
        eval_ids=result.eval_ids or None,
        heartbeat_ttl=ttl_ns,
        index=accepted.index if result.node_modify_index == accepted.index else 0,
        leader_rpc_addr=leader_address,
        node_modify_index=result.node_modify_index,
        num_nodes=accepted.node_count,
        servers=servers,
    )


async def _propose_registrations(
    caller: Caller, registrations: tuple[Registration, ...]
) -> tuple[Accepted, tuple[int, ...]]:
    """Register the nodes in one log entry, and start their heartbeat timers.

    Returns the outcome, and a heartbeat TTL for each registration, in order. The TTL is 0 for an
    ordinary node that is refused or down. An external node's TTL is the one that it was sent
    with, and its registration is no heartbeat. If all nodes can be refused here (see
    `is_refused_early`), no entry is written, and the outcome's index is 0.
    """
    # A known node may register while the audit log fails. A refusal would hold up its agent's
    # heartbeats, and the node would go down.
    state = caller.backend.view.state()
    if any(refuse_agent(state, one.key, one.secret_sha256) for one in registrations):
        caller.check_audit_log()
    may_add = await may_add_nodes(caller, (one.key for one in registrations))
    is_agent = caller.joins_as_agent()
    registrations = tuple(
        [
            one
            if one.node.external
            else await _as_permitted(caller, one, may_add=may_add, is_agent=is_agent)
            for one in registrations
        ]
    )
    view = caller.backend.view
    now_ns = caller.backend.clock.now_ns()
    if await is_refused_early(
        caller, lambda state: all(_refusals(state, registrations, now_ns))
    ):
        refusals = _refusals(view.state(), registrations, now_ns)
        results = tuple(
            RegistrationResult(node_id=one.node.id, refused=refusal)
            for one, refusal in zip(registrations, refusals, strict=True)
        )
        accepted = Accepted(registrations=results)
        return await _hide_existing_nodes(caller, accepted), (0,) * len(results)
    command = RegisterNodes(
        registrations=registrations,
        at_ns=caller.backend.clock.now_ns(),
        seed=caller.backend.ids.new_seed(),
    )
    accepted = await _hide_existing_nodes(caller, await caller.propose(command))
    outcomes = list(zip(registrations, accepted.registrations, strict=True))
    keys = tuple(
        one.key for one, result in outcomes if not (result.refused or one.node.external)
    )
    started_ns = await announce(caller.backend, keys, accepted.index) if keys else {}
    ttls_ns = tuple(
        one.node.ttl or 0
        if result.refused or result.is_down or one.node.external
        else started_ns[one.key]
        for one, result in outcomes
    )
    return accepted, ttls_ns


async def _as_permitted(
    caller: Caller, registration: Registration, *, may_add: bool, is_agent: bool
) -> Registration:
    """Return an ordinary node's registration, adjusted to the caller's rights and to the state."""
    if not may_add:
        registration = replace(registration, is_known=True)
    if is_agent:
        registration = replace(
            registration, is_agent=True, is_over_http=caller.is_over_http
        )
    registration = await with_true_identity(caller, registration)
    registration = _in_bound_pool(caller.backend.view.state(), registration)
    return _as_it_was(caller.backend, registration)


def _in_bound_pool(state: State, registration: Registration) -> Registration:
    """Put a node that asks for the default pool into the pool of its join token.

    The registration is returned unchanged if it asks for another pool, or if no join token limits
    the node to a pool.
    """
    pool = bound_pool(state, registration)
    if not pool or registration.node.node_pool != DEFAULT_POOL:
        return registration
    node = replace(registration.node, node_pool=pool)
    return replace(registration, node=replace(node, computed_class=compute_class(node)))


def _as_it_was(backend: Backend, registration: Registration) -> Registration:
    """Make a registration ineligible if the node was closed when this server last knew it.

    This applies only to nodes of nodestate's own agent; `returns_closed` says what counts as
    closed. The registration's eligibility takes effect only if the node is new when the entry is
    applied. A node that this server still has is checked too, because this server may not have
    applied its purge yet.

    A registration is never made eligible here. Otherwise `-start-ineligible` would not keep work
    off the node.
    """
    node = registration.node
    if not is_own_agent(node) or node.is_draining:
        return registration
    if known := backend.view.state().node(registration.key):
        was_closed: bool | None = returns_closed(known)
    else:
        was_closed = backend.forgotten.was_closed(registration.key)
    if not was_closed:
        return registration
    node = replace(node, scheduling_eligibility=INELIGIBLE)
    return replace(registration, node=node)


def _refusals(
    state: State, registrations: Sequence[Registration], now_ns: int
) -> list[Refused | None]:
    """Return each registration's refusal, or `None`.

    An external node always gets `None`, because only the state machine refuses external nodes.
    """
    return [
        None if one.node.external else refuse_registration(state, one, now_ns)
        for one in registrations
    ]


async def _hide_existing_nodes(caller: Caller, accepted: Accepted) -> Accepted:
    """Replace "wrong secret" by "not permitted" in the results, unless the caller may read nodes.

    An unknown node gets the same refusal, so the caller cannot learn which nodes exist.
    """
    results = accepted.registrations
    reveals_nodes = any(one.refused == SECRET_MISMATCH for one in results)
    if not reveals_nodes or await may_know_nodes(caller):
        return accepted
    told = tuple(
        replace(one, refused=NOT_PERMITTED) if one.refused == SECRET_MISMATCH else one
        for one in results
    )
    return replace(accepted, registrations=told)


async def announce(
    backend: Backend, keys: tuple[NodeKey, ...], index: int
) -> dict[NodeKey, int]:
    """Tell the leader that the entry `index` registers or purges nodes, and return their TTLs.

    The leader starts the timers of the nodes that are up. It answers heartbeats from its replica,
    which may lack the entry still, so it holds back these nodes' heartbeats until it has the entry.

    The entry is committed already, so if the leader does not answer the nodes get the shortest
    TTL: an early heartbeat does no harm.
    """
    shortest_ns = int(backend.config.heartbeat_ttl_s_min * NANOSECONDS)
    question = StartTimers(keys, index)
    try:
        answer = await ask_leader(backend, question, deadline_s=TIMERS_S_MAX)
    except NoLeaderError, OutcomeUnknownError:
        answer = None
    if not isinstance(answer, TimersAnswer):
        return dict.fromkeys(keys, shortest_ns)
    ttls_ns = zip(keys, answer.ttls_ns, strict=True)
    return {key: ttl_ns or shortest_ns for key, ttl_ns in ttls_ns}


def registration_of(sent: NodeSent) -> Registration:
    """Return the registration, checked in Nomad's order, or raise `RequestError`."""
    _check_given(sent)
    status = NodeStatus.INITIALIZING
    if sent.status:
        status = _status(sent.status)
    key = node_key(sent.id)
    if len(key) != KEY_LENGTH:
        raise RequestError(f"node ID must have {KEY_LENGTH} hex digits")
    secret_sha256 = _digest(sent.secret_id)
    check_node_sizes(sent)
    node = _node(sent, status)
    node = replace(node, computed_class=compute_class(node))
    return Registration(key=key, node=node, secret_sha256=secret_sha256)


def check_node_sizes(sent: NodeSent) -> None:
    """Raise `OversizeError` if the node is over a size limit."""
    check_sizes(sent, "Node", names=NAMES)
    for key, resources in (
        ("NodeResources", sent.node_resources),
        ("Resources", sent.resources),
    ):
        networks = resources.networks if resources is not None else None
        for number, network in enumerate(networks or ()):
            # Each allocation with a port on this network repeats the device's name.
            where = f"Node.{key}.Networks[{number}]"
            check_sizes(network, where, names=("device",))


def _check_given(sent: NodeSent) -> None:
    for value, what in (
        (sent.id, "node ID"),
        (sent.datacenter, "datacenter"),
        (sent.name, "node name"),
        (sent.attributes, "attributes"),
        (sent.secret_id, "node secret ID"),
    ):
        if not value:
            raise RequestError(f"missing {what} for client registration")
    if sent.node_pool and not is_pool_name(sent.node_pool):
        raise RequestError(
            "invalid node pool: must be 1 to 128 letters, digits, '-' and '_'"
        )
    if sent.node_pool == ALL_POOLS:
        raise RequestError('node is not allowed to register in node pool "all"')


def _node(sent: NodeSent, status: NodeStatus) -> Node:
    """Build the node's record from what its agent sent.

    If the node exists already, the state machine later keeps the fields that servers own.
    """
    strategy = sent.drain_strategy
    if sent.drain and strategy is None:
        strategy = DrainStrategy(deadline=FORCED_DEADLINE_NS)
    is_draining = strategy is not None
    eligibility = sent.scheduling_eligibility or ELIGIBLE
    return Node(
        id=sent.id,
        name=sent.name,
        datacenter=sent.datacenter,
        node_class=sent.node_class,
        node_pool=sent.node_pool or DEFAULT_POOL,
        http_addr=sent.http_addr,
        tls_enabled=sent.tls_enabled,
        attributes=sent.attributes,
        meta=sent.meta,
        links=sent.links,
        drivers=sent.drivers,
        host_volumes=sent.host_volumes,
        host_networks=sent.host_networks,
        cgroup_parent=sent.cgroup_parent,
        node_max_allocs=sent.node_max_allocs if sent.node_max_allocs > 0 else UNSET,
        resources=sent.resources,
        reserved=sent.reserved,
        node_resources=sent.node_resources,
        reserved_resources=sent.reserved_resources,
        shows_life=_gives_signs(sent.attributes) or UNSET,
        status=status,
        status_description=sent.status_description,
        # A draining node is ineligible, also when its agent reports the drain.
        scheduling_eligibility=INELIGIBLE if is_draining else eligibility,
        drain=is_draining,
        drain_strategy=strategy,
    )


def _status(word: str) -> NodeStatus:
    if word == NodeStatus.DISCONNECTED:  # only servers set this status
        raise RequestError(INVALID_STATUS)
    try:
        return NodeStatus(word)
    except ValueError:
        raise RequestError(INVALID_STATUS) from None


# Heartbeat


async def heartbeat(caller: Caller, sent: HeartbeatSent) -> NodeWritten:
    """Pass a heartbeat to the leader, and return the answer with the new TTL.

    The answer's index is 0 unless the heartbeat changed the node. An invalid status, or a missing
    or malformed id or secret, raises `RequestError`. A refusal, as for an unknown node or a wrong
    secret, raises `ProblemError`. See `_ask_until_answered` for the errors if the leader does not
    answer.
    """
    caller.check_id_given()
    backend = caller.backend
    if backend.view.state().node(caller.node_key()) is None:
        # The node may have registered at another server, and its record says what the heartbeat
        # means.
        await try_to_catch_up(caller)
    if sent.status == NodeStatus.DISCONNECTED and _is_simulated(caller):
        # A simulated agent sends this status to make its TTL expire now.
        status: NodeStatus | None = NodeStatus.DISCONNECTED
    else:
        status = _status(sent.status) if sent.status else None
    node = backend.view.state().node(caller.node_key())
    is_own = node is not None and is_own_agent(node)
    gives_signs = node is not None and _gives_signs(node.attributes)
    question = Heartbeat(
        key=caller.node_key(),
        status=status,
        secret_sha256=claimed_secret_digest(caller, sent.secret_id),
        asked_by=ANONYMOUS,
        seed=backend.ids.new_seed(),
        receipt=sent.receipt[:RECEIPT_CHARACTERS_MAX] if is_own else None,
        unless_down=(is_own or gives_signs) and sent.unless_down,
        has_socket=sent.has_socket,
        restarts=sent.restarts,
    )
    answer = await _ask_until_answered(caller, question)
    if isinstance(answer.outcome, Refused):
        raise await masked_error(caller, refused(answer.outcome))
    accepted = answer.outcome
    if accepted.index:
        # Read-your-writes: wait until this server has applied the leader's entry.
        await backend.view.wait_until_applied(
            accepted.index, deadline_s=caller.remaining_s()
        )
    elif answer.node_index > backend.view.applied_index():
        # The answer shows the node's eligibility. The leader has counted the heartbeat, so a
        # server that stays behind answers all the same: an error would harm the agent more.
        await backend.view.wait_until_applied(answer.node_index, deadline_s=FRESH_S_MAX)
    state = backend.view.state()
    node = state.node(question.key)
    # `operator import` clears `shows_life`. The agent is then given a long TTL and may rely on
    # that, so the agent is asked to register again.
    register_again = gives_signs and not (node and node.shows_life)
    return NodeWritten(
        eval_create_index=accepted.eval_create_index,
        eval_ids=accepted.eval_ids or None,
        heartbeat_ttl=answer.ttl_ns,
        index=accepted.index if accepted.node_modify_index else 0,
        leader_rpc_addr=backend.leader_address(),
        node_modify_index=accepted.node_modify_index,
        num_nodes=len(state.ordinary_nodes),
        scheduling_eligibility=eligibility_of(state, question.key),
        servers=backend.servers_listed(),
        register_again=register_again or UNSET,
        cluster=_cluster(backend) if is_own else UNSET,
        receipt=answer.receipt or UNSET,
        has_shutdown_hold=bool(node and hold_of(node, SHUTDOWN)) or UNSET,
        has_twin=answer.has_twin or UNSET,
        check_in_ttl=answer.check_in_ns or UNSET,
        returns_closed=_returns_closed(state, question.key),
    )


def _gives_signs(attributes: dict[str, str] | None) -> bool:
    return SIGNS_OF_LIFE in features_of(attributes)


def _is_simulated(caller: Caller) -> bool:
    node = caller.backend.view.state().node(caller.node_key())
    return node is not None and is_simulated(node)


async def _ask_until_answered(caller: Caller, question: Heartbeat) -> HeartbeatAnswer:
    """Send a heartbeat to the leader, and return the leader's answer, which may be a refusal.

    Retries while the heartbeat certainly had no effect, as during an election, and raises
    `NoLeaderError` at the deadline. Raises `OutcomeUnknownError` if the heartbeat may have been
    applied, and `ConnectionResetError` if the agent has given the heartbeat up.
    """
    backend = caller.backend
    while True:
        # An old heartbeat would revive a node whose agent has ended. An agent's `down` stays true.
        if question.status is not NodeStatus.DOWN and await caller.is_withdrawn():
            raise ConnectionResetError("the client has gone")
        try:
            answer = await ask_leader(
                backend, question, deadline_s=caller.remaining_s()
            )
        except NoLeaderError:
            answer = NotAnswered(reason="", may_apply=False)
        match answer:
            case HeartbeatAnswer():
                return answer
            case NotAnswered(may_apply=False):
                if caller.is_out_of_time():
                    raise NoLeaderError(NO_LEADER)
                await caller.pause()
            case _:
                raise OutcomeUnknownError(OUTCOME_UNKNOWN)


# Events


async def emit_events(caller: Caller, sent: EventsSent) -> EventsEmitted:
    """Add events to a node's history.

    Raises `RequestError` if there are no events, one is too large, or the node's id or secret is
    missing or malformed. Raises `ProblemError` for an unknown node or a wrong secret, and the
    other errors of `Caller.propose`.
    """
    key = caller.node_key()
    command = EmitNodeEvents(
        key=key,
        secret_sha256=claimed_secret_digest(caller, sent.secret_id),
        events=_events(caller, sent.node_events),
        at_ns=caller.backend.clock.now_ns(),
    )
    try:
        await refuse_wrong_secret(caller, key, command.secret_sha256)
        accepted = await caller.propose(command)
    except ProblemError as error:
        raise await masked_error(caller, error) from None
    return EventsEmitted(index=accepted.index)


def _events(caller: Caller, sent: Sequence[NodeEvent] | None) -> tuple[NodeEvent, ...]:
    if sent is None:
        raise RequestError(NO_EVENTS)
    if not sent:
        raise RequestError(f'{NO_EVENTS} for node "{caller.id_text}"')
    for number, event in enumerate(sent):
        check_sizes(event, f"NodeEvents[{number}]")
    return tuple(replace(event, create_index=0) for event in sent)


# Authentication by the node's secret


async def masked_error(caller: Caller, error: ProblemError) -> ProblemError:
    """Return the error to show to the caller: `error`, or "wrong secret" in its place.

    A caller that may not read nodes must not learn whether a node exists. So a 403 or 404 becomes
    "wrong secret" unless the caller `may_know_nodes`. Any other error is returned unchanged. As a
    result, the agent of a purged node is told to register again only if the agent has a token.
    """
    # Check both errors alike, or the response time would reveal whether the node exists.
    reveals_nodes = error.problem.status in {HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND}
    if not reveals_nodes or await may_know_nodes(caller):
        return error
    return refused(WRONG_SECRET)


async def refuse_wrong_secret(
    caller: Caller, key: NodeKey, secret_sha256: bytes
) -> None:
    """Raise `ProblemError` for a wrong secret or an unknown node, to save a log entry.

    If `is_refused_early` does not apply, this returns, and the state machine checks the secret.
    """

    def refusal(state: State) -> Refused | None:
        return refuse_agent(state, key, secret_sha256)

    if await is_refused_early(caller, lambda state: refusal(state) is not None):
        found = refusal(caller.backend.view.state())
        assert found is not None
        raise refused(found)


def claimed_secret_digest(caller: Caller, sent: str) -> bytes:
    """Return the digest of the node's secret: of `sent`, or else of the request's token.

    Raises `RequestError` if there is no secret, or it is malformed. Whether it is the right
    secret for the node is not checked here.
    """
    secret = sent or caller.token()
    if not secret:
        raise RequestError(MISSING_SECRET)
    return _digest(secret)


def _digest(secret: str) -> bytes:
    try:
        node_key(secret)
    except RequestError:
        # Hide the original error, whose text quotes a character of the secret.
        raise RequestError(MALFORMED_SECRET) from None
    return sha256(secret.encode("utf-8")).digest()


# Allocations: an agent may report only the client status of its own node's allocations. Other
# fields are ignored, and so are unknown allocations and those of other nodes.


async def report(caller: Caller, sent: ReportSent) -> AllocationsReported:
    """Record an agent's report on the allocations of its node.

    An allocation over the size limits is cut to fit instead of refused, and a node event says so.
    Raises `RequestError` for an empty or invalid report, and `ProblemError` for too many
    allocations, an unknown node or a wrong secret. The other errors of `Caller.propose` are raised
    too.
    """
    reported, cut = report_of(caller, sent)
    command = ReportAllocations(
        reports=(reported,),
        at_ns=caller.backend.clock.now_ns(),
        seed=caller.backend.ids.new_seed(),
    )
    try:
        await refuse_wrong_secret(caller, reported.key, reported.secret_sha256)
        accepted = await caller.propose(command)
    except ProblemError as error:
        raise await masked_error(caller, error) from None
    if cut:
        await note_cut(caller, reported.secret_sha256, REPORT_CUT, cut)
    return AllocationsReported(index=accepted.index)


def check_report_count(allocations: Sequence[object]) -> None:
    """Refuse a report of too many allocations."""
    if len(allocations) > ALLOCATIONS_PER_REPORT_MAX:
        raise too_large(
            "the number of Alloc", "allocations per report", ALLOCATIONS_PER_REPORT_MAX
        )


def report_of(caller: Caller, sent: ReportSent) -> tuple[AgentReport, dict[str, str]]:
    """Validate a report and return it in the form for the log, or raise `RequestError`.

    The second value is empty unless an allocation was cut to the size limits. Then it has the
    details for `note_cut`. Too many allocations raise `ProblemError`.
    """
    key = caller.node_key()
    secret_sha256 = claimed_secret_digest(caller, sent.secret_id)
    if sent.evals:
        raise RequestError(EVALUATIONS_SET)
    if not sent.alloc:
        raise RequestError(NO_ALLOCATIONS)
    check_report_count(sent.alloc)
    allocations = []
    cut = {}
    for given in sent.alloc:
        one = _reported_allocation(given)
        try:
            check_sizes(one, "Alloc")
        except OversizeError as error:
            one = cut_to_fit(_with_failed_tasks_first(one), REPORT_LIMITS)
            cut = {"allocation_id": one.id[:SHOWN_MAX], "reason": error.reason}
        allocations.append(one)
    reported = AgentReport(
        key=key, secret_sha256=secret_sha256, allocations=tuple(allocations)
    )
    return reported, cut


def _reported_allocation(sent: AllocationSent) -> ReportedAllocation:
    if not sent.id:
        raise RequestError("missing allocation ID")
    if sent.client_status not in REPORTABLE:
        raise RequestError(
            f"invalid client status {_shown(sent.client_status)} of allocation "
            f"{_shown(sent.id)}: expected one of {', '.join(REPORTABLE)}"
        )
    states = sent.task_states
    if states is not None:
        states = {name: _with_newest_events(state) for name, state in states.items()}
    return ReportedAllocation(
        id=sent.id.lower(),
        client_status=sent.client_status,
        client_description=sent.client_description,
        task_states=states,
        deployment_status=sent.deployment_status,
        network_status=sent.network_status,
    )


def _with_failed_tasks_first(one: ReportedAllocation) -> ReportedAllocation:
    """Order the tasks so that cutting cannot make a failed allocation look successful."""
    if one.task_states is None:
        return one
    tasks = sorted(one.task_states.items(), key=lambda item: item[1].is_successful)
    return replace(one, task_states=dict(tasks))


def _with_newest_events(state: TaskState) -> TaskState:
    """Keep only the newest task events, as the state does, to keep the log entry small."""
    events: Sequence[Any] | None = state.events
    if events is None:
        return state
    return replace(state, events=tuple(events[-TASK_EVENTS_MAX:]))


def _shown(text: str) -> str:
    return quoted(text[:SHOWN_MAX])


class NodeAllocations(NamedTuple):
    """A node's allocations in `state`.

    If `removed_ids` is `None`, `allocations` is the whole list. Otherwise both fields hold only
    the changes since the cursor that the agent sent.
    """

    state: State
    modify_index: int
    allocations: list[Allocation]
    cursor: str = ""
    removed_ids: list[str] | None = None


async def allocations_of(
    caller: Caller, options: ReadOptions, since: str = ""
) -> NodeAllocations:
    """Return the allocations of a node, which need not exist; block if `options` ask for that.

    Allocations that the caller may not read are left out, but still count for the index. If the
    agent of this node sends a non-empty `since`, the result has a new cursor. If `since` is a valid
    cursor, the result has only the changes after that cursor.
    """
    key = caller.node_key()
    feeds = caller.backend.feeds
    digest = secret_digest(caller.token())

    def has_feed(state: State) -> bool:
        return bool(since) and not refuse_agent(state, key, digest)

    def index(state: State) -> int:
        if has_feed(state):
            return feeds.index(key)
        return state.node_allocations_index(key)

    if options.index:
        await wait_until_past(caller, options, node_allocations_key(key), index)
    state = caller.backend.view.state()
    cursor = ""
    changed_ids = None
    if has_feed(state):
        feed = feeds.of(key)
        cursor = feed.cursor
        changed_ids = feed.take_since(since)
    if changed_ids is None:
        found = state.allocations_on(key)
        removed_ids = None
    else:
        removed_ids = sorted(id_ for id_ in changed_ids if id_ not in state.allocations)
        found = [state.allocations[id_] for id_ in changed_ids.difference(removed_ids)]
    seen = [one for one in found if caller.may(READ_JOB, one.namespace)]
    if key in state.silences and not refuse_agent(state, key, digest):
        seen = [as_told_to_agent(state, one) for one in seen]
    restored = restore_index(state)
    if restored and not refuse_agent(state, key, digest):
        # After a snapshot restore, raise each live allocation's index to the restore's, as over
        # RPC. The agent registers an allocation's services again when that index changes.
        seen = [
            one
            if one.is_terminal or one.alloc_modify_index >= restored
            else replace(one, alloc_modify_index=restored)
            for one in seen
        ]
    ordered = in_order_of_nodes(seen)
    return NodeAllocations(state, index(state), ordered, cursor, removed_ids)


def refuse_former_agent(caller: Caller, state: State) -> None:
    """Raise `RequestError` if the request's token is not the secret of the node that it reads.

    Only nodes of nodestate's own agent are checked. Nothing is raised with ACLs on, without a
    token, or for an unknown node.

    Call this only under `real_agents_refused`. It stops a real agent whose node a simulated agent
    has taken over. The real agent goes on reading its work while its heartbeats are refused, and
    without ACLs nothing else checks its secret.
    """
    key = caller.node_key()
    secret = caller.token()
    node = state.node(key)
    if caller.backend.has_acls or not secret or node is None:
        return
    if is_own_agent(node) and refuse_agent(state, key, secret_digest(secret)):
        raise RequestError(f"{NO_REAL_AGENTS}; a tool must send no token")


def in_order_of_nodes(allocations: Iterable[Allocation]) -> list[Allocation]:
    """Sort a node's allocations as Nomad does: terminal ones last."""
    return sorted(allocations, key=lambda one: (one.is_terminal, one.id))
