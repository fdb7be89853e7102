"""The RPC methods that agents call. Logic shared with HTTP agents is in `calls.agents`."""

from collections.abc import Awaitable, Callable
from typing import Any, Final

from msgspec.structs import replace

from nodestate.acl.permissions import policy_names
from nodestate.calls import agents
from nodestate.calls.authorization import make_fresh
from nodestate.calls.decoding import TEXT_CHARACTERS_MAX, check_sizes, fit
from nodestate.calls.options import ReadOptions
from nodestate.calls.permissions import ANY_TOKEN, NODE_WRITE
from nodestate.calls.problems import NO_LEADER
from nodestate.calls.waiting import wait_until_past
from nodestate.errors import NoLeaderError, PermissionDeniedError
from nodestate.fsm.keys import node_allocations_key
from nodestate.fsm.state import ALLOCATIONS, NODES, State
from nodestate.model.allocation import Allocation
from nodestate.model.command import AGENT_PREFIX, SetDrain
from nodestate.model.node import DrainStrategy, NodeStatus, Record
from nodestate.model.text import NANOSECONDS
from nodestate.model.versions import DEPLOYMENTS_VERSION
from nodestate.rpc.call import RpcCall
from nodestate.rpc.codec import Message, encode
from nodestate.watch import WatchKey, record_key, table_key
from nodestate.wire.agent_allocation import for_agent
from nodestate.wire.nodes import (
    EventsSent,
    HeartbeatSent,
    NodeWritten,
    RegistrationSent,
    ServerListed,
)
from nodestate.wire.work import ReportSent

REPORT_CHARACTERS_MAX: Final = 2048
"""Longer texts are cut, in a report that is large enough to be refused."""
REPORT_DEPTH_MAX: Final = 8
"""How deep in a report its texts stand: the details of a task's event."""


class Arguments(Record, frozen=True, kw_only=True):
    """The arguments of the calls that have no HTTP body type; each call uses a few."""

    min_query_index: int = 0
    max_query_time: int = 0
    alloc_ids: list[str] | None = None
    drain_strategy: DrainStrategy | None = None
    meta: dict[str, str] | None = None
    names: list[str] | None = None


async def ping(_: RpcCall) -> Message:
    return {}


# The node


async def register(call: RpcCall) -> Message:
    sent = fit(call.body, RegistrationSent).node
    if sent is not None and sent.id:
        call.id_text = sent.id
        known = call.services.view.state().node(call.node_key())
        if known is not None and known.status is NodeStatus.READY:
            # A restarted agent says `initializing`, but its tasks have run all the time.
            sent = replace(sent, status=known.status.value)
    await call.wait_for_leader()
    if call.services.view.state().version < DEPLOYMENTS_VERSION:
        # A new or half-upgraded cluster cannot store the node's networks yet.
        raise NoLeaderError(NO_LEADER)
    written = await agents.register(call, sent)
    assert sent is not None
    call.note_proven(sent.secret_id)
    return _node_reply(call, written)


async def update_status(call: RpcCall) -> Message:
    sent = HeartbeatSent(status=call.text("Status"))
    written = await agents.heartbeat(call, sent)
    call.note_proven(call.token())
    return _node_reply(call, written)


def _node_reply(call: RpcCall, written: NodeWritten) -> Message:
    backend, config = call.services, call.services.config
    node = backend.view.state().node(call.node_key())
    addresses = call.router.addresses(call.host("sockname"))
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
        "SchedulingEligibility": "" if node is None else node.scheduling_eligibility,
        "Servers": [
            ServerListed(datacenter=config.datacenter, rpc_advertise_addr=address)
            for address in addresses.values()
        ],
    }


async def emit_events(call: RpcCall) -> Message:
    await call.authenticate()
    by_node = call.body.get("NodeEvents")
    own = by_node.get(call.id_text) if isinstance(by_node, dict) else None
    emitted = await agents.emit_events(call, fit({"NodeEvents": own}, EventsSent))
    return {"Index": emitted.index}


async def update_drain(call: RpcCall) -> Message:
    """Drain the caller's own node, as `drain_on_shutdown` asks."""
    sent = fit(call.body, Arguments)
    check_sizes(sent, "Drain")
    key, wanted = await call.authenticate(), sent.drain_strategy
    if wanted is None:
        # An agent may not cancel a drain: an operator may have started it.
        raise PermissionDeniedError(NODE_WRITE.name)
    command = SetDrain(
        key=key,
        strategy=DrainStrategy(
            deadline=wanted.deadline, ignore_system_jobs=wanted.ignore_system_jobs
        ),
        mark_eligible=False,
        accessor_id=AGENT_PREFIX + call.id_text,
        asked_by=AGENT_PREFIX + call.id_text,
        meta=sent.meta,
        at_ns=call.services.clock.now_ns(),
        seed=call.services.ids.new_seed(),
    )
    accepted = await call.propose(command)
    return {"Index": accepted.index, "NodeModifyIndex": accepted.node_modify_index}


async def get_node(call: RpcCall) -> Message:
    """Read any node: an agent fetches a migrating disk from the address of another."""
    key = call.node_key()
    call.id_text = ""
    await call.authenticate()
    state, reply = await _read(
        call,
        record_key(NODES, key),
        lambda state: state.record_index(NODES, state.node(key)),
    )
    return {**reply, "Node": state.node(key)}


# The node's allocations


async def _read(
    call: RpcCall,
    watched: WatchKey,
    log_index: Callable[[State], int],
    *,
    is_confirmed: bool = True,
) -> tuple[State, Message]:
    """Block as asked; return a state that the leader has confirmed, and the reply's index.

    `AllowStale` is ignored, because agents act on what is absent: they kill an allocation
    that is not listed, and start one whose predecessor is not found.
    """

    def index(state: State) -> int:
        return log_index(state) + state.agent_index_offset

    sent, config = fit(call.body, Arguments), call.services.config
    if sent.min_query_index > 0:
        wait_s = (
            max(sent.max_query_time, 0) / NANOSECONDS or config.blocking_wait_s_default
        )
        options = ReadOptions(
            sent.min_query_index, min(wait_s, config.blocking_wait_s_max), is_stale=True
        )
        await wait_until_past(call, options, watched, index)
        call.restart_clock()
    # An unchanged index tells the agent nothing new, so it needs no confirmation.
    is_news = index(call.services.view.state()) != sent.min_query_index
    if is_news and is_confirmed:
        await make_fresh(call)
    state = call.services.view.state()
    return state, {"Index": call.index_of(index(state)), "KnownLeader": True}


async def get_client_allocs(call: RpcCall) -> Message:
    key = await call.authenticate()
    state, reply = await _read(
        call,
        node_allocations_key(key),
        lambda state: state.node_allocations_index(key, with_reports=False),
    )
    offset = state.agent_index_offset
    listed = {
        one.id: one.alloc_modify_index + offset for one in state.allocations_on(key)
    }
    return {**reply, "Allocs": listed}


async def get_allocs(call: RpcCall) -> Message:
    """Return allocations in full. If one is missing from the reply, the agent asks again."""
    wanted = set(fit(call.body, Arguments).alloc_ids or ())
    key = await call.authenticate()
    state, reply = await _read(
        call,
        table_key(ALLOCATIONS),
        lambda state: state.table_index(ALLOCATIONS),
        is_confirmed=False,
    )
    found = [
        _whole(state, one) for one in state.allocations_on(key) if one.id in wanted
    ]
    return {**reply, "Allocs": found}


async def get_alloc(call: RpcCall) -> Message:
    """Read an allocation of any node: an agent waits until a predecessor has ended."""
    id_ = call.text("AllocID")
    await call.authenticate()
    state, reply = await _read(
        call,
        record_key(ALLOCATIONS, id_),
        lambda state: state.record_index(ALLOCATIONS, state.allocations.get(id_)),
    )
    found = state.allocations.get(id_)
    # Answer nil for a missing allocation: 1.6 agents retry an error for ever.
    return {**reply, "Alloc": None if found is None else _whole(state, found)}


def _whole(state: State, allocation: Allocation) -> Message:
    job = state.job_of(allocation)
    assert job is not None, "an allocation without its job crashes the agent"
    index = allocation.alloc_modify_index + state.agent_index_offset
    return for_agent(replace(allocation, alloc_modify_index=index), job)


async def update_alloc(call: RpcCall) -> Message:
    """Take a report, without what would have it refused.

    An agent sends a refused report again for ever, with all later news in it: one long error
    message would hide all allocations of its node.
    """
    await call.authenticate()
    byte_count = len(encode(call.body))
    is_short = byte_count <= TEXT_CHARACTERS_MAX
    body = call.body if is_short else _clipped(call.body, REPORT_DEPTH_MAX)
    sent = fit(body, ReportSent)
    usable = [one for one in sent.alloc or () if one.client_status in agents.REPORTABLE]
    index, step = 0, agents.ALLOCATIONS_PER_REPORT_MAX
    for start in range(0, len(usable), step):
        part = replace(sent, alloc=usable[start : start + step])
        index = await call.reports.submit(
            call, agents.report_of(call, part), byte_count
        )
    return {"Index": index}


def _clipped(value: Any, depth: int) -> Any:
    if isinstance(value, str):
        return value[:REPORT_CHARACTERS_MAX]
    if depth and isinstance(value, dict):
        return {key: _clipped(one, depth - 1) for key, one in value.items()}
    if depth and isinstance(value, list):
        return [_clipped(one, depth - 1) for one in value]
    return value


async def ignore_services(call: RpcCall) -> Message:
    """Accept and forget: there is no service catalogue, and an error fails the allocation."""
    await call.authenticate()
    return {"Index": 1}


# Tokens, for agents that enforce ACLs on their own HTTP port


async def _identify(call: RpcCall) -> tuple[State, list[str]]:
    """Return the state, and the policy names of the call's token and of its roles."""
    await make_fresh(call)
    if call.services.config.acl_enabled:
        call.permit(ANY_TOKEN)
    state = call.services.view.state()
    return state, policy_names(state, call.identity().token)


async def who_am_i(call: RpcCall) -> Message:
    _, names = await _identify(call)
    token = call.identity().token
    shown = {
        "AccessorID": token.accessor_id,
        "ExpirationTime": token.expiration_time if token.expiration_time.ns else None,
        "Name": token.name,
        "Policies": names,
        # The agent sent this secret itself, and uses it to fetch the policies.
        "SecretID": call.token(),
        "Type": token.type,
    }
    return {"Identity": {"ACLToken": shown}}


async def get_policies(call: RpcCall) -> Message:
    wanted = set(fit(call.body, Arguments).names or ())
    state, names = await _identify(call)
    return {
        "Policies": {name: state.acl_policies[name] for name in names if name in wanted}
    }


ENDPOINTS: Final[dict[str, Callable[[RpcCall], Awaitable[Message]]]] = {
    "ACL.GetPolicies": get_policies,
    "ACL.WhoAmI": who_am_i,
    "Alloc.GetAlloc": get_alloc,
    "Alloc.GetAllocs": get_allocs,
    "Node.EmitEvents": emit_events,
    "Node.GetClientAllocs": get_client_allocs,
    "Node.GetNode": get_node,
    "Node.Register": register,
    "Node.UpdateAlloc": update_alloc,
    "Node.UpdateDrain": update_drain,
    "Node.UpdateStatus": update_status,
    "ServiceRegistration.DeleteByID": ignore_services,
    "ServiceRegistration.Upsert": ignore_services,
    "Status.Ping": ping,
}
WRITES: Final = frozenset(
    {"Node.EmitEvents", "Node.Register", "Node.UpdateAlloc", "Node.UpdateDrain"}
)
"""The calls that the audit log records. Heartbeats are left out, as in HTTP."""
