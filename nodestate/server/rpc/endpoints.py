"""The RPC methods that agents call. Logic shared with HTTP agents is in `calls.agents`."""

from collections.abc import Awaitable, Callable, Container
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from itertools import starmap
from operator import attrgetter
from typing import Any, Final

from msgspec import to_builtins
from msgspec.structs import replace

from nodestate.acl.agent_rules import rules_for_agent
from nodestate.acl.permissions import Permissions, nodes_with_secret, policy_names
from nodestate.acl.policies import VARIABLE_LIST, VARIABLE_READ, Policy
from nodestate.acl.tasks import Signer, claims_of, signer_of
from nodestate.clock import Pace
from nodestate.errors import (
    NoLeaderError,
    OutcomeUnknownError,
    PermissionDeniedError,
    RequestError,
    TooBusyError,
)
from nodestate.fsm.admissions import is_trusted
from nodestate.fsm.disconnects import is_unconfirmed, restore_index
from nodestate.fsm.keys import (
    namespace_services_key,
    node_allocations_key,
    service_names_key,
)
from nodestate.fsm.returns import as_told_to_agent
from nodestate.fsm.state import ALLOCATIONS, NODES, SERVICES, State
from nodestate.fsm.variables import keys_under
from nodestate.fsm.waits import wait_end_ns
from nodestate.jobspec.agent_support import is_nomad_agent
from nodestate.model.acl import ACLToken
from nodestate.model.allocation import RUN, RUNNING, UNKNOWN, Allocation
from nodestate.model.command import (
    AGENT_PREFIX,
    SetDrain,
    SetEligibility,
    SetForeignIndex,
)
from nodestate.model.decoding import to_struct, value_at
from nodestate.model.job import DEFAULT_NAMESPACE, Job
from nodestate.model.node import (
    NODE_EVENTS_MAX,
    REVISION,
    DrainStrategy,
    Node,
    NodeEvent,
    NodeKey,
    NodeStatus,
    Record,
)
from nodestate.model.node_id import node_key_prefix
from nodestate.model.outcome import SERVICE_CALL_IS_OLD
from nodestate.model.service import ServiceInstance
from nodestate.model.text import NANOSECONDS, SHOWN_MAX
from nodestate.model.variable import VariableKey
from nodestate.rpc.codec import CALL_BYTES_MAX, LongList, Message, encode
from nodestate.rpc.connection import TOO_MANY_STREAMS
from nodestate.server.calls import agents, nodes, services, variables
from nodestate.server.calls.authorization import authorize_if, make_fresh
from nodestate.server.calls.caller import LEADER_POLL_S
from nodestate.server.calls.changes import Interest
from nodestate.server.calls.cutting import (
    EVENT_CUT,
    NODE_LIMITS,
    REGISTRATION_CUT,
    REPORT_CUT,
    SERVICE_DROPPED,
    cut_to_fit,
    note_cut,
)
from nodestate.server.calls.nodes import check_deadline
from nodestate.server.calls.options import ALL_NAMESPACES, PLAIN_READ, ReadOptions
from nodestate.server.calls.permissions import (
    ANY_TOKEN,
    NAMESPACE_READ_JOB,
    NODE_READ,
    NODE_READ_OR_OWN_AGENT,
    NODE_WRITE,
    check_variable,
    may_list_services,
    may_read_services,
)
from nodestate.server.calls.waiting import (
    wait_for_news,
    wait_until_fresh,
    wait_until_past,
    wait_until_recovered,
)
from nodestate.server.rpc.admissions import admit_caller
from nodestate.server.rpc.agent_allocation import for_agent
from nodestate.server.rpc.call import RpcCall
from nodestate.server.rpc.pages import Paging, page_of
from nodestate.watches.watch import WatchKey, record_key, table_key
from nodestate.wire.node_shapes import FilteredNode, full_node, node_stub
from nodestate.wire.nodes import (
    DrainSpec,
    EventsSent,
    HeartbeatSent,
    NodeSent,
    NodeWritten,
    ServerListed,
)
from nodestate.wire.problems import NO_LEADER, Problem, ProblemError
from nodestate.wire.sent_nodes import read_ordinary_node
from nodestate.wire.sizes import OversizeError, check_sizes
from nodestate.wire.variables import VariableStub, variable_shown, variable_stub
from nodestate.wire.work import AllocationSent, ReportSent

SERVICE_CALL_S_MAX: Final = 30.0
"""How long the registration or removal of services waits for a leader."""
CUT_WHILE_READ: Final = f"over {CALL_BYTES_MAX} bytes (CALL_BYTES_MAX)"
UNREADABLE: Final = "a value of the wrong type or out of range"
FOREIGN_AGENT: Final = (
    "this agent knows index {} of another cluster, and gets no work here: restart the agent, "
    "which stops its old tasks, and then make its node eligible"
)
NO_AGENT_CERTIFICATE: Final = (
    "Permission denied: a new node needs a certificate for client.{}.nomad"
)


LIMITED_READ_NS_MAX: Final = 60 * NANOSECONDS
"""The longest that `get_alloc` blocks on a predecessor that is awaited with a time limit.

Agents give up on a read after 5 minutes.
"""


class Arguments(Record, frozen=True, kw_only=True):
    """The arguments of the calls that have no HTTP body type; each call uses a few."""

    min_query_index: int = 0
    max_query_time: int = 0
    allow_stale: bool = False
    alloc_ids: list[str] | None = None
    drain_strategy: DrainStrategy | None = None
    mark_eligible: bool = False
    meta: dict[str, str] | None = None
    names: list[str] | None = None


async def ping(_: RpcCall) -> Message:
    return {}


# The servers. As over HTTP, these calls need no token, and answer with peer addresses.


async def read_leader(call: RpcCall) -> str:
    if not call.body.get("AllowStale"):
        await call.wait_for_leader()
    return call.backend.leader_address()


async def list_peers(call: RpcCall) -> list[str]:
    return [server.peer_address for server in call.backend.leadership.servers()]


# The node


async def register(call: RpcCall) -> Message:
    fields = value_at(call.body, "Node")
    sent = None if fields is None else read_ordinary_node(fields)
    cut = {}
    is_restart = sent is not None and sent.status == NodeStatus.INITIALIZING
    if sent is not None and sent.id:
        call.id_text = sent.id
        await _check_certificate(call)
        known = call.backend.view.state().node(call.node_key())
        if known is not None and known.status is NodeStatus.READY:
            # A restarted agent says `initializing`, but its tasks have run all the time.
            sent = replace(sent, status=known.status.value)
        sent = _with_revision(sent, fields)
        if call.was_cut:
            cut = {"reason": CUT_WHILE_READ}
        try:
            agents.check_node_sizes(sent)
        except OversizeError as error:
            sent = _cut_node(sent, known)
            cut = {"field": error.where, "reason": error.reason}
        if known and not is_restart and (sent.meta or {}) != (known.meta or {}):
            # This is a user's `node meta apply`. The agent retries, and its heartbeats go on.
            call.check_audit_log()
    await call.wait_until_writable()
    written = await agents.register(call, sent, is_restart=is_restart)
    assert sent is not None
    call.note_proven(sent.secret_id)
    if cut:
        await note_cut(
            call,
            agents.claimed_secret_digest(call, sent.secret_id),
            REGISTRATION_CUT,
            cut,
        )
    return _node_reply(call, written)


async def _check_certificate(call: RpcCall) -> None:
    """With TLS, refuse a new node unless the connection has an agent's certificate.

    A registered node is authenticated by its secret, so it only causes a warning in the log: a
    stored node may have joined with any certificate of the CA, and its work must stay up.
    """
    backend = call.backend
    if not backend.config.rpc_tls_cert or call.has_agent_certificate():
        return
    await make_fresh(call)
    state, key = backend.view.state(), call.node_key()
    if state.node(key) is None:
        text = NO_AGENT_CERTIFICATE.format(backend.config.region)
        raise ProblemError(Problem(HTTPStatus.FORBIDDEN, text))
    if key in nodes_with_secret(state, call.token()):
        backend.logger.warning(
            "node has no agent's certificate, and could not join again after a purge",
            node_id=state.nodes[key].id,
        )


def _with_revision(sent: NodeSent, fields: object) -> NodeSent:
    """Add the attribute `REVISION`, which `is_nomad_agent` looks for, if Nomad's agent lacks it.

    Only official builds report a revision. But every build sends all fields of its node, even
    `CreateIndex`, which simulated nodes leave out. So that field identifies Nomad's agent here.
    """
    is_nomad = isinstance(fields, dict) and "CreateIndex" in fields
    if not is_nomad or not sent.attributes or REVISION in sent.attributes:
        return sent
    return replace(sent, attributes={**sent.attributes, REVISION: "unknown"})


def _cut_node(sent: NodeSent, known: Node | None) -> NodeSent:
    """Shorten a node to the size limits.

    The attributes and metadata keys that the stored node `known` has are the last to be dropped.
    """

    def in_order(texts: dict[str, str] | None, had: Container[str]) -> Any:
        pairs = sorted((texts or {}).items(), key=lambda one: (one[0] not in had, one))
        return dict(pairs) or None

    def with_short_devices(resources: Any) -> Any:
        if resources is None or not resources.networks:
            return resources
        networks = [
            cut_to_fit(one, NODE_LIMITS, ("device",)) for one in resources.networks
        ]
        return replace(resources, networks=networks)

    known = known or Node()
    ordered = replace(
        sent,
        attributes=in_order(sent.attributes, {REVISION, *(known.attributes or ())}),
        meta=in_order(sent.meta, known.meta or ()),
        resources=with_short_devices(sent.resources),
        node_resources=with_short_devices(sent.node_resources),
    )
    return cut_to_fit(ordered, NODE_LIMITS, agents.NAMES)


async def update_status(call: RpcCall) -> Message:
    sent = HeartbeatSent(status=call.text("Status"))
    written = await agents.heartbeat(call, sent)
    call.note_proven(call.token())
    return _node_reply(call, written)


def _node_reply(call: RpcCall, written: NodeWritten) -> Message:
    backend, config = call.backend, call.backend.config
    addresses = call.router.addresses(call.connection.ends.local_host)
    # With a TTL of 0 an agent sends heartbeats without a pause.
    ttl_ns = written.heartbeat_ttl or int(config.heartbeat_ttl_s_min * NANOSECONDS)
    return {
        "EvalCreateIndex": written.eval_create_index,
        "EvalIDs": written.eval_ids,
        "HeartbeatTTL": ttl_ns,
        "Index": written.index,
        "LeaderRPCAddr": addresses.get(backend.leadership.status().leader_id or "", ""),
        "NodeModifyIndex": written.node_modify_index,
        "NumNodes": written.num_nodes,
        "SchedulingEligibility": written.scheduling_eligibility,
        "Servers": [
            ServerListed(datacenter=config.datacenter, rpc_advertise_addr=address)
            for address in addresses.values()
        ],
    }


async def emit_events(call: RpcCall) -> Message:
    """Add an agent's events to its node; only the newest `NODE_EVENTS_MAX` are taken.

    An event that is too large is shortened, and an unreadable one is dropped. Neither affects the
    other events.
    """
    by_node = call.body.get("NodeEvents")
    by_node = by_node if isinstance(by_node, dict) else {}
    await call.authenticate(next(iter(by_node), None))
    own = by_node.get(call.id_text)
    if not own or not isinstance(own, list):
        raise RequestError(agents.NO_EVENTS)
    events, reason, index = [], CUT_WHILE_READ if call.was_cut else "", 0
    for fields in own[-NODE_EVENTS_MAX:]:
        try:
            event = to_struct(fields, NodeEvent)
        except RequestError:
            reason = UNREADABLE
            continue
        try:
            check_sizes(event, "NodeEvents")
        except OversizeError as error:
            event, reason = cut_to_fit(event, NODE_LIMITS), error.reason
        events.append(event)
    if events:
        index = (await agents.emit_events(call, EventsSent(node_events=events))).index
    if reason:
        await note_cut(
            call, agents.claimed_secret_digest(call, ""), EVENT_CUT, {"reason": reason}
        )
    return {"Index": index}


async def update_drain(call: RpcCall) -> Message:
    """Change a drain for a user, or start the agent's own `drain_on_shutdown`."""
    sent = to_struct(call.body, Arguments)
    check_sizes(sent, "Drain")
    wanted = sent.drain_strategy
    if is_user := await call.is_from_user():
        await call.authorize_user(NODE_WRITE)
        accessor_id = f"token:{call.identity().token.accessor_id}"
        check_deadline(wanted.deadline if wanted else 0)
    elif wanted is None:
        # An agent may not cancel a drain: an operator may have started it.
        raise PermissionDeniedError(NODE_WRITE.name)
    else:
        await call.authenticate()
        accessor_id = AGENT_PREFIX + call.id_text
    spec = None
    if wanted is not None:
        spec = DrainSpec(
            deadline=wanted.deadline,
            ignore_system_jobs=wanted.ignore_system_jobs,
            start_first=wanted.start_first,
        )
    command = SetDrain(
        key=call.node_key(),
        strategy=None if spec is None else spec.strategy(),
        keeps_start_first=spec is not None and spec.keeps_start_first,
        mark_eligible=is_user and sent.mark_eligible,
        accessor_id=accessor_id,
        asked_by=call.asked_by() if is_user else accessor_id,
        meta=sent.meta,
        at_ns=call.backend.clock.now_ns(),
        seed=call.backend.ids.new_seed(),
    )
    accepted = await call.propose(command)
    return {"Index": accepted.index, "NodeModifyIndex": accepted.node_modify_index}


async def update_eligibility(call: RpcCall) -> Message:
    await call.authorize_user(NODE_WRITE)
    await call.wait_for_leader()
    command = SetEligibility(
        key=call.node_key(),
        eligibility=call.text("Eligibility")[:SHOWN_MAX],
        at_ns=call.backend.clock.now_ns(),
        seed=call.backend.ids.new_seed(),
    )
    accepted = await call.propose(command)
    return {"Index": accepted.index, "NodeModifyIndex": accepted.node_modify_index}


async def evaluate_node(call: RpcCall) -> Message:
    await call.authorize_user(NODE_WRITE)
    await call.wait_for_leader()
    return dict(to_builtins(await nodes.evaluate(call)))


async def purge_node(call: RpcCall) -> Message:
    await call.authorize_user(NODE_WRITE)
    await call.wait_for_leader()
    return dict(to_builtins(await nodes.purge(call)))


async def list_nodes(call: RpcCall) -> Message:
    await call.authorize_user(NODE_READ)
    sent, prefix = to_struct(call.body, Arguments), node_key_prefix(call.text("Prefix"))
    state, reply = await _read(
        call, sent, table_key(NODES), lambda state: state.table_index(NODES)
    )
    found = [state.nodes[key] for key in sorted(state.nodes) if key.startswith(prefix)]
    paging = to_struct(call.body, Paging)
    page, token = await page_of(
        call, paging, found, FilteredNode, lambda one: one.id.lower()
    )
    shown = fields if isinstance(fields := call.body.get("Fields"), dict) else {}
    stub = partial(
        node_stub,
        shows_resources=bool(shown.get("Resources")),
        shows_os=bool(shown.get("OS")),
    )
    return {**reply, "Nodes": LongList(len(page), map(stub, page)), "NextToken": token}


async def get_node(call: RpcCall) -> Message:
    """Return any node, not only the caller's own.

    An agent needs another node's address to fetch a migrating disk from there.
    """
    key = call.node_key()
    call.id_text = ""
    is_user = await call.is_from_user()
    await (call.authorize_user(NODE_READ) if is_user else call.authenticate())
    state, reply = await _read(
        call,
        to_struct(call.body, Arguments),
        record_key(NODES, key),
        lambda state: state.record_index(NODES, state.node(key)),
    )
    node = state.node(key)
    return {**reply, "Node": node and full_node(node)}


# The node's allocations


async def _read(
    call: RpcCall,
    sent: Arguments,
    watched: WatchKey,
    log_index: Callable[[State], int],
    *,
    is_confirmed: bool = True,
) -> tuple[State, Message]:
    """Wait as a blocking read asks; return the state to answer from, and common reply fields.

    With `is_confirmed`, the leader has confirmed that state, unless its index is the one that the
    agent sent. `AllowStale` is ignored, because agents act on what is absent: they kill an
    allocation that is not listed, and start an allocation whose predecessor is not found.
    """

    def index(state: State) -> int:
        return log_index(state) + state.agent_index_offset

    known_index = call.index_of(index(call.backend.view.state()))
    if known_index <= sent.min_query_index:
        # Agents repeat a refused blocking call at once and for ever, so it is refused only
        # at its deadline. Otherwise a fleet would leave the servers no time for an election.
        with suppress(NoLeaderError):
            await wait_until_fresh(call, PLAIN_READ)
    await wait_until_recovered(call)
    if sent.min_query_index > 0:
        await wait_until_past(call, _options(call, sent), watched, index)
        call.restart_clock()
    # An unchanged index tells the agent nothing new, so it needs no confirmation.
    is_news = index(call.backend.view.state()) != sent.min_query_index
    if is_news and is_confirmed:
        await make_fresh(call)
    call.permit_again()
    state = call.backend.view.state()
    return state, {"Index": call.index_of(index(state)), "KnownLeader": True}


def _options(call: RpcCall, sent: Arguments) -> ReadOptions:
    config = call.backend.config
    wait_s = max(sent.max_query_time, 0) / NANOSECONDS or config.blocking_wait_s_default
    wait_s = min(wait_s, config.blocking_wait_s_max)
    return ReadOptions(sent.min_query_index, wait_s, is_stale=True)


async def _read_for_template(
    call: RpcCall, interest: Interest, log_index: Callable[[State], int]
) -> tuple[State, Message]:
    """Wait as a template's blocking read asks; return the state and the reply's common fields.

    Templates send `AllowStale`, and are answered even without a leader: an agent kills a running
    task whose template has had errors for some minutes. The leader is then asked only if the
    template has seen a higher index than this server has. A user's read through an agent's HTTP
    port lacks `AllowStale`, and is linearizable.
    """
    sent, call.outlasts_leader = to_struct(call.body, Arguments), True
    view, offset_of = call.backend.view, attrgetter("agent_index_offset")

    def index() -> int:
        # Add the offset last. `index_of` takes the highest of this index and those of the caller's
        # ACL records, and with the offset this index would always win.
        state = view.state()
        return call.index_of(log_index(state)) + state.agent_index_offset

    await wait_until_recovered(call)
    if sent.min_query_index > 0:
        await wait_for_news(call, _options(call, sent), interest, log_index, offset_of)
        call.restart_clock()
    if not sent.allow_stale or index() < sent.min_query_index:
        await make_fresh(call)
        call.permit_again()
    return view.state(), {"Index": index(), "KnownLeader": True}


async def get_node_allocs(call: RpcCall) -> Message:
    """Return those of a node's allocations that the user may read, without their tasks' tokens."""
    await call.authorize_user(NODE_READ_OR_OWN_AGENT)
    sent, key = to_struct(call.body, Arguments), call.node_key()
    index = partial(State.node_allocations_index, key=key)
    state, reply = await _read(call, sent, node_allocations_key(key), index)
    found = (await agents.allocations_of(call, PLAIN_READ)).allocations
    picked = [_as_listed(state, one) for one in found]
    return {**reply, "Allocs": LongList(len(picked), starmap(for_agent, picked))}


async def get_client_allocs(call: RpcCall) -> Message:
    sent = to_struct(call.body, Arguments)
    key, *_ = await call.authenticate()
    await _hold_off_foreign_agent(call, key, sent.min_query_index)
    state, reply = await _read(
        call,
        sent,
        node_allocations_key(key),
        lambda state: state.node_allocations_index(key, with_reports=False),
    )
    offset, restored = state.agent_index_offset, restore_index(state)
    listed = {
        one.id: max(one.alloc_modify_index, restored) + offset
        for one in state.allocations_on(key)
    }
    return {**reply, "Allocs": listed}


async def _hold_off_foreign_agent(
    call: RpcCall, key: NodeKey, asked_index: int
) -> None:
    """Refuse an agent that knows an index of another cluster; see `fsm.foreign_agents`.

    A refused agent keeps its tasks running. Simulated nodes are not refused, because they accept
    a list with a lower index.
    """
    view = call.backend.view

    def indexes() -> tuple[int, int]:
        """Return the node's stored foreign index, and the index to store; 0 means none."""
        node = view.state().node(key)
        if node is None:
            return 0, 0
        marked = node.foreign_index or 0
        newest = view.applied_index() + view.state().agent_index_offset
        is_ahead = asked_index > newest and is_nomad_agent(node)
        return marked, asked_index if is_ahead or asked_index == marked else 0

    if indexes() == (0, 0):
        return
    await make_fresh(call)  # this server may only be behind
    marked, foreign = indexes()
    if marked != foreign:
        await call.propose(
            SetForeignIndex(
                key=key,
                secret_sha256=agents.claimed_secret_digest(call, ""),
                foreign_index=foreign,
                at_ns=call.backend.clock.now_ns(),
                seed=call.backend.ids.new_seed(),
            )
        )
    if foreign:
        raise ProblemError(Problem(HTTPStatus.CONFLICT, FOREIGN_AGENT.format(foreign)))


async def get_allocs(call: RpcCall) -> Message:
    """Return the requested allocations in full; each is encoded only when the stream has room.

    An agent asks for all the allocations that it lacks in one call, and applies none until it has
    them all.
    """
    sent = to_struct(call.body, Arguments)
    wanted = set(sent.alloc_ids or ())
    keys = await call.authenticate()
    _, reply = await _read(
        call,
        sent,
        table_key(ALLOCATIONS),
        lambda state: state.table_index(ALLOCATIONS),
        is_confirmed=False,
    )
    await admit_caller(call.backend, call.connection, keys, call.token())
    # During a wait the node may have been purged, and its id taken by another.
    state = call.backend.view.state()
    keys = [key for key in nodes_with_secret(state, call.token()) if key in keys]
    found = [one for key in keys for one in state.allocations_on(key)]
    for key in keys:
        if not is_trusted(state, key) and is_nomad_agent(state.nodes[key]):
            call.backend.logger.warning(
                "node has not joined as an agent, so its tasks get no tokens",
                node_id=state.nodes[key].id,
            )
    if call.was_cut:
        # Some of the ids were dropped from the call. So send all allocations of each node on which
        # one of the remaining ids is.
        asking = {one.node_key for one in found if one.id in wanted}
        wanted = {one.id for one in found if one.node_key in asking}
    # The state changes while the reply is sent, so its records are picked now.
    picked = [
        (
            *_as_listed(state, _as_told(state, one)),
            signer_of(state, one),
        )
        for one in found
        if one.id in wanted
    ]
    return {**reply, "Allocs": LongList(len(picked), starmap(_with_tokens, picked))}


def _with_tokens(allocation: Allocation, job: Job, signer: Signer | None) -> Message:
    group = job.group(allocation.task_group)
    tokens = {}
    if group is not None and signer is not None:
        tokens = {one.name: signer.token(one.name) for one in group.tasks}
    return for_agent(allocation, job) | {"SignedIdentities": tokens}


def _as_told(state: State, allocation: Allocation) -> Allocation:
    """Return an allocation as its own agent is to see it."""
    if is_unconfirmed(state, allocation):
        # These statuses make Nomad's agent report the true status. If the allocation is to stop,
        # the agent is told so after that report.
        return replace(allocation, client_status=UNKNOWN, desired_status=RUN)
    return as_told_to_agent(state, allocation)


async def get_alloc(call: RpcCall) -> Message:
    """Return an allocation of any node, so that an agent can wait for a predecessor to end.

    The allocation comes without its tasks' tokens, which only its own node gets. Nomad's agent
    cannot limit such a wait. So if the wait has a time limit, the agent is told that the
    predecessor is running until the limit, and afterwards that it does not exist.
    """
    id_ = call.text("AllocID")
    await call.authenticate()
    if call.connection.is_crowded and call.body.get("MinQueryIndex"):
        # Each wait takes a stream. The agent asks again in half a minute.
        raise TooBusyError(TOO_MANY_STREAMS)
    sent, now_ns = to_struct(call.body, Arguments), call.backend.unstepped_now_ns
    if (end_ns := wait_end_ns(call.backend.view.state(), id_, now_ns())) is not None:
        left_ns = max(end_ns - now_ns(), 1)
        sent = replace(sent, max_query_time=min(left_ns, LIMITED_READ_NS_MAX))
    state, reply = await _read(
        call,
        sent,
        record_key(ALLOCATIONS, id_),
        lambda state: state.record_index(ALLOCATIONS, state.allocations.get(id_)),
    )
    found = state.allocations.get(id_)
    if found is not None and (end_ns := wait_end_ns(state, id_, now_ns())) is not None:
        found = replace(found, client_status=RUNNING) if now_ns() < end_ns else None
    # Answer nil for a missing allocation: 1.6 agents retry an error for ever.
    whole = None if found is None else for_agent(*_as_listed(state, found))
    return {**reply, "Alloc": whole}


def _as_listed(state: State, allocation: Allocation) -> tuple[Allocation, Job]:
    """Return an allocation as agents are sent it, and its job.

    `alloc_modify_index` becomes the index that `get_client_allocs` lists, and `previous_allocation`
    is changed where the agent is to wait for another allocation, or for none.
    """
    job = state.job_of(allocation)
    assert job is not None, "an allocation without its job crashes the agent"
    previous = state.allocations.get(allocation.previous_allocation)
    if previous is not None and previous.is_outgoing:
        # Nomad's agent starts no allocation until its predecessor has ended.
        allocation = replace(allocation, previous_allocation="")
    elif (wait := allocation.waits_for) and wait.limit is None:
        allocation = replace(allocation, previous_allocation=wait.alloc_id)
    index = max(allocation.alloc_modify_index, restore_index(state))
    return replace(allocation, alloc_modify_index=index + state.agent_index_offset), job


async def update_alloc(call: RpcCall) -> Message:
    """Store an agent's report on its allocations, or one part of a long report.

    An unusable allocation in the report does not keep the others from being stored.
    """
    given = call.body.get("Alloc")
    records = (
        [one for one in given if isinstance(one, dict)]
        if isinstance(given, list)
        else []
    )
    await call.authenticate(records[0].get("NodeID") if records else None)
    cut = {"reason": CUT_WHILE_READ} if call.was_cut else {}
    usable = []
    for fields in records:
        id_, status = fields.get("ID"), fields.get("ClientStatus")
        if not id_ or not isinstance(id_, str) or status not in agents.REPORTABLE:
            continue
        try:
            usable.append(to_struct(fields, AllocationSent))
        except RequestError:
            usable.append(AllocationSent(id=id_, client_status=status))
            cut = {"allocation_id": id_[:SHOWN_MAX], "reason": UNREADABLE}
    byte_count = len(encode(call.body))
    index, step = 0, agents.ALLOCATIONS_PER_REPORT_MAX
    for start in range(0, len(usable), step):
        sent = ReportSent(alloc=usable[start : start + step])
        report, oversize = agents.report_of(call, sent)
        index = await call.reports.submit(call, report, byte_count)
        cut = oversize or cut
    if cut:
        await note_cut(call, agents.claimed_secret_digest(call, ""), REPORT_CUT, cut)
    return {"Index": index}


# Services


async def upsert_services(call: RpcCall) -> Message:
    """Register an agent's service instances.

    Any error makes the agent fail the allocation, even a running one. So an unusable instance is no
    error: it is left out, and named in the node's events.
    """
    given = call.body.get("Services")
    records = given if isinstance(given, list) else []
    instances, reason = [], CUT_WHILE_READ if call.was_cut else ""
    for fields in records[: services.INSTANCES_PER_CALL_MAX]:
        try:
            instance = to_struct(fields, ServiceInstance)
            services.check_instance(instance)
        except RequestError as error:
            reason = str(error)
        else:
            instances.append(instance)
    node_id = instances[0].node_id if instances else None
    index = await _update_patiently(call, node_id, instances, [])
    if reason:
        await note_cut(
            call,
            agents.claimed_secret_digest(call, ""),
            SERVICE_DROPPED,
            {"reason": reason},
        )
    return {"Index": index}


async def delete_service(call: RpcCall) -> Message:
    """Remove a service instance; it is no error if the instance is gone already.

    The agent never repeats a removal that has failed.
    """
    id_ = call.text("ID")
    known = call.backend.view.state().services.get(id_)
    node_id = None if known is None else known.node_id
    return {"Index": await _update_patiently(call, node_id, [], [id_])}


async def _update_patiently(
    call: RpcCall,
    node_id: str | None,
    instances: list[ServiceInstance],
    removed_ids: list[str],
) -> int:
    """Write the change, and retry for up to `SERVICE_CALL_S_MAX` to outlast an election.

    The agent itself retries after errors for only 5 s, but it waits for an answer without a
    time-out. A call that the agent has given up is dropped, since it could undo the agent's next.
    """
    clock = call.backend.clock
    until_s = clock.monotonic_s() + SERVICE_CALL_S_MAX
    while True:
        try:
            await call.authenticate(node_id)
            if not (instances or removed_ids):
                return 0
            index = await call.awaited_index()
            return await services.update(
                call, "", instances, removed_ids, awaited_index=index
            )
        except ProblemError as error:
            if error.problem.text != SERVICE_CALL_IS_OLD:
                raise
            # Another call about the allocation has been written, so the agent's calls get on.
            until_s = clock.monotonic_s() + SERVICE_CALL_S_MAX
        except NoLeaderError, OutcomeUnknownError:
            if call.backend.is_stopping or clock.monotonic_s() >= until_s:
                raise NoLeaderError(NO_LEADER) from None
            await clock.sleep(LEADER_POLL_S)
        call.restart_clock()


async def _permit_services(
    call: RpcCall, namespace: str, may: Callable[[Permissions, str], bool]
) -> None:
    def check(asking: RpcCall) -> None:
        if not may(asking.identity().permissions, namespace):
            raise PermissionDeniedError(NAMESPACE_READ_JOB.name)

    await call.authenticate_reader()
    await authorize_if(call, check)


async def get_service(call: RpcCall) -> Message:
    """Answer a template's `nomadService`."""
    namespace, name = (
        call.text("Namespace") or DEFAULT_NAMESPACE,
        call.text("ServiceName"),
    )
    choice, paging = (
        services.parse_choice(call.text("Choose")),
        to_struct(call.body, Paging),
    )
    claims = claims_of(call.backend.view.state(), call.token())
    healthy = call.backend.config.services_healthy_only
    own_id = claims.allocation_id if claims else ""
    shown = services.Shown(healthy, claims is not None, own_id=own_id)
    if healthy:
        unheard = services.unheard_for(call.backend.view.state(), claims)
        shown = shown._replace(unheard=unheard)
    interest = services.interest_in(
        namespace, name, choice if paging.is_whole else None, shown
    )
    await _permit_services(call, namespace, may_read_services)
    state, reply = await _read_for_template(call, interest, shown.index_in)
    is_seen = call.identity().permissions.allows_services
    found: list[ServiceInstance] = []
    for each in services.namespaces_in(state, namespace, is_seen):
        if paging.filter:
            found += await services.instances_matching(
                state, each, name, paging.filter, shown, call.backend.clock
            )
        else:
            found += services.instances_of(state, each, name, shown=shown)
    page, token = await page_of(
        call, replace(paging, filter=""), found, ServiceInstance, lambda one: one.id
    )
    return {**reply, "Services": services.chosen(page, choice), "NextToken": token}


async def list_services(call: RpcCall) -> Message:
    """Answer a template's `nomadServices`."""
    namespace = call.text("Namespace") or DEFAULT_NAMESPACE
    # A template watches each service that it reads. Other callers come through the HTTP API
    # of Nomad's agent, and may wait on this list for a change of any instance.
    is_task = claims_of(call.backend.view.state(), call.token()) is not None
    key_of = service_names_key if is_task else namespace_services_key
    interest = Interest(SERVICES, key_of(namespace))
    await _permit_services(call, namespace, may_list_services)
    state, reply = await _read_for_template(call, interest, services.table_index)
    is_seen = call.identity().permissions.allows_services
    listed = services.services_in(state, namespace, is_seen, is_for_task=is_task)
    return {**reply, "Services": listed}


# Variables


async def read_variable(call: RpcCall) -> Message:
    """Answer a template's `nomadVar`; a missing variable is nil, and no error."""
    key = VariableKey((call.text("Namespace") or DEFAULT_NAMESPACE, call.text("Path")))
    await call.authenticate_reader()
    await authorize_if(call, check_variable(key, VARIABLE_READ))
    state, reply = await _read_for_template(
        call, variables.interest_in(key), partial(variables.index_of, key)
    )
    variable = state.variables.get(key)
    if variable is None:
        return {**reply, "Data": None}
    items = await call.backend.keyring.decrypt(variable)
    return {**reply, "Data": variable_shown(variable, items)}


async def list_variables(call: RpcCall) -> Message:
    """Answer a template's `nomadVarList`."""
    namespace, prefix = call.text("Namespace") or DEFAULT_NAMESPACE, call.text("Prefix")
    is_of_all = namespace == ALL_NAMESPACES
    await call.authenticate_reader()
    interest = variables.interest_in_list(call, namespace, prefix)
    state, reply = await _read_for_template(call, interest, variables.table_index)
    found = [
        state.variables[key]
        for name in (state.namespace_names if is_of_all else (namespace,))
        for key in keys_under(state, name, prefix)
    ]
    may, pace, stubs = call.identity().permissions, Pace(call.backend.clock), []
    for one in found:
        if may.allows_variable(*one.key, VARIABLE_LIST):
            stubs.append(variable_stub(one))
        await pace.pause_if_due()
    paging = to_struct(call.body, Paging)
    page, token = await page_of(call, paging, stubs, VariableStub, lambda one: one.path)
    return {**reply, "Data": page, "NextToken": token}


# Tokens, for agents that enforce ACLs on their own HTTP port


async def _identify(call: RpcCall) -> ACLToken | None:
    """Return the call's ACL token, or `None` if the token is unknown, expired or unusable.

    Such a token must not cause an error: after any error, an agent goes on with what it has cached.
    """
    await make_fresh(call)
    if call.backend.has_acls:
        try:
            call.permit(ANY_TOKEN)
        except ProblemError:
            call.status = HTTPStatus.FORBIDDEN
            return None
    return call.identity().token


async def who_am_i(call: RpcCall) -> Message:
    """Answer `ACL.WhoAmI` with the caller's ACL token, or with the claims of a task's token.

    The policies of the token's roles are listed as the token's own, because the agent caches no
    roles. A task's token that is valid on this server is answered without the leader, because a
    template makes this call before each read.
    """
    await wait_until_recovered(call)
    token, task = None, claims_of(call.backend.view.state(), call.token())
    if task is None:
        token = await _identify(call)
        task = claims_of(call.backend.view.state(), call.token())
    if task is not None:
        claims = {
            "AllocationID": task.allocation_id,
            "JobID": task.job_id,
            "Namespace": task.namespace,
            "TaskName": task.task,
        }
        return {"Identity": {"ACLToken": None, "Claims": claims}}
    if token is None:
        return {
            "Identity": {"ACLToken": None}
        }  # a nil `Identity` would crash the agent
    shown = {
        "AccessorID": token.accessor_id,
        "ExpirationTime": token.expiration_time if token.expiration_time.ns else None,
        "Name": token.name,
        "Policies": policy_names(call.backend.view.state(), token),
        # The agent sent this secret itself, and uses it to fetch the policies.
        "SecretID": call.token(),
        "Type": token.type,
    }
    return {"Identity": {"ACLToken": shown}}


async def get_policies(call: RpcCall) -> Message:
    """Return the requested ACL policies, but only those that the caller's token has now."""
    wanted = set(to_struct(call.body, Arguments).names or ())
    return await _policies(call, wanted.__contains__)


async def get_claim_policies(call: RpcCall) -> Message:
    """Return the policies whose `JobACL` fits the calling task."""
    return await _policies(call, lambda _: True)


async def _policies(call: RpcCall, is_wanted: Callable[[str], bool]) -> Message:
    token = await _identify(call)
    state, found = call.backend.view.state(), {}
    for name in filter(is_wanted, policy_names(state, token) if token else ()):
        record = state.acl_policies[name]
        policy = call.backend.resolver.parsed(record)
        assert isinstance(policy, Policy), "a token with an unusable policy is refused"
        found[name] = {
            # Agents cache compiled rules by name and index, which a restore may reuse.
            "ModifyIndex": record.modify_index + state.agent_index_offset,
            "Name": name,
            "Rules": rules_for_agent(policy),
        }
    return {"Policies": found}


ENDPOINTS: Final[dict[str, Callable[[RpcCall], Awaitable[object]]]] = {
    "ACL.GetClaimPolicies": get_claim_policies,
    "ACL.GetPolicies": get_policies,
    "ACL.WhoAmI": who_am_i,
    "Alloc.GetAlloc": get_alloc,
    "Alloc.GetAllocs": get_allocs,
    "Node.Deregister": purge_node,
    "Node.EmitEvents": emit_events,
    "Node.Evaluate": evaluate_node,
    "Node.GetAllocs": get_node_allocs,
    "Node.GetClientAllocs": get_client_allocs,
    "Node.GetNode": get_node,
    "Node.List": list_nodes,
    "Node.Register": register,
    "Node.UpdateAlloc": update_alloc,
    "Node.UpdateDrain": update_drain,
    "Node.UpdateEligibility": update_eligibility,
    "Node.UpdateStatus": update_status,
    "ServiceRegistration.DeleteByID": delete_service,
    "ServiceRegistration.GetService": get_service,
    "ServiceRegistration.List": list_services,
    "ServiceRegistration.Upsert": upsert_services,
    "Status.Leader": read_leader,
    "Status.Peers": list_peers,
    "Status.Ping": ping,
    "Variables.List": list_variables,
    "Variables.Read": read_variable,
}
WRITES: Final = frozenset(
    {
        "Node.Deregister",
        "Node.EmitEvents",
        "Node.Evaluate",
        "Node.Register",
        "Node.UpdateAlloc",
        "Node.UpdateDrain",
        "Node.UpdateEligibility",
        "ServiceRegistration.DeleteByID",
        "ServiceRegistration.Upsert",
    }
)
"""The calls that the audit log records. Heartbeats are left out, as in HTTP."""
HARMLESS_WRITES: Final = frozenset(
    {"Node.Register", "Node.UpdateAlloc", "ServiceRegistration.Upsert"}
)
"""The writes that are served even while an enforced audit log fails; see `Audit.HARMLESS`.

Their HTTP routes are treated the same way.
"""
