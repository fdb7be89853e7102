"""Relays a disk with `migrate = true` from a finished allocation's agent to its replacement's.

The servers also tell the old node's agent for how long it must keep the disk.
"""

import asyncio
from typing import Final

import msgspec
from msgspec.structs import replace

from nodestate.errors import NodestateError, RpcError
from nodestate.fsm.nodes import refuse_agent
from nodestate.fsm.state import State
from nodestate.jobspec.features import DISK_MIGRATION, features_of
from nodestate.model.allocation import LOST, UNKNOWN, Allocation
from nodestate.model.node import Node
from nodestate.model.text import NANOSECONDS
from nodestate.planning.disks import Heirs, awaited_tasks, disk_holders, disks_left_on
from nodestate.server.api.call import HttpCall
from nodestate.server.api.replies import NO_STORE, Reply
from nodestate.server.api.request import check_region
from nodestate.server.api.route import WITH_BODY, WRITES, WRITING, Operation, Route
from nodestate.server.calls.admissions import NOT_ON_NODE
from nodestate.server.calls.agents import claimed_secret_digest, masked_error
from nodestate.server.calls.authorization import make_fresh
from nodestate.server.calls.caller import Backend
from nodestate.server.calls.permissions import NODE_SECRET
from nodestate.server.calls.problems import refused
from nodestate.wire.disk_faults import SILENCE_S_MAX, DiskFault
from nodestate.wire.nodes import DiskAsked, DiskPage, NeededDisks, NeededDisksAsked
from nodestate.wire.problems import ProblemError

PAGE_S_MAX: Final = 7.0
"""How long the old node may take for a page; shorter than the asking agent's wait."""


async def read_previous_disk(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/previous-disk`; needs the node's secret even if ACLs are off.

    The caller names only its own allocation. The state decides whose files are read, and which.
    """
    sent = call.decoded(DiskAsked)
    state = await _state_for_agent(call, sent.secret_id)
    own = state.allocations.get(sent.alloc_id)
    if own is None or own.node_key != call.node_key():
        raise ProblemError(NOT_ON_NODE)
    if not (tasks := awaited_tasks(state, own)):
        # This answer may overtake the allocation's stop, and must start no task.
        page = DiskFault.NOT_AWAITED.page(may_pass=True)
    elif holders := disk_holders(state, own):
        old = holders[-1]
        page = await _ask_old_node(call.backend, state, own, holders, tasks, sent)
        if page.fault:
            where = f"allocation {old.id[:8]} on node {old.node_name}"
            page = replace(page, fault=f"{where}: {page.fault}")
    else:
        page = DiskFault.NONE_HAS_RUN.page()
    return call.json(page, headers=NO_STORE)


async def _state_for_agent(call: HttpCall, secret_id: str) -> State:
    """Return a state that has every acknowledged write, if the caller has the node's secret."""
    check_region(call.query, call.backend.config)
    key, digest = call.node_key(), claimed_secret_digest(call, secret_id)
    await make_fresh(call)
    state = call.backend.view.state()
    if refusal := refuse_agent(state, key, digest):
        raise await masked_error(call, refused(refusal))
    return state


async def _ask_old_node(
    backend: Backend,
    state: State,
    own: Allocation,
    holders: list[Allocation],
    tasks: list[str],
    sent: DiskAsked,
) -> DiskPage:
    """Return the page, or the old node's fault. An error status would blame this server."""
    old = holders[-1]
    node = state.node(old.node_key)
    if node is None or backend.agents is None:
        return DiskFault.NODE_GONE.page()
    if DISK_MIGRATION not in features_of(node.attributes):
        return DiskFault.CANNOT_SEND.page()
    if old.is_outgoing:
        return DiskFault.NOT_STOPPED.page()
    if not old.is_terminal:  # it is `unknown`, or its node has just reconnected
        return _delay(backend, old, DiskFault.NOT_STOPPED)
    heirs = [own]
    while heirs[-1].previous_allocation != old.id:
        heirs.append(state.allocations[heirs[-1].previous_allocation])
    body = {
        "AllocIDs": [one.id for one in holders],
        "HeirIDs": [one.id for one in heirs],
        "HeirNode": own.node_name,
        "Tasks": tasks,
        "Page": sent.page,
        "Offset": sent.offset,
        "Limit": sent.limit,
    }
    try:
        async with asyncio.timeout(PAGE_S_MAX):
            reply = await backend.agents.call(old.node_key, "FileSystem.DiskPage", body)
        page = msgspec.convert(reply, DiskPage)
    except (RpcError, msgspec.ValidationError) as error:
        return DiskFault.OTHER.page(str(error), may_pass=True)
    except NodestateError, ConnectionError, TimeoutError:
        return _delay(backend, old, DiskFault.LATE)
    unheard_ids = (x.id for x in heirs[1:] if x.client_status in (LOST, UNKNOWN))
    return replace(
        page,
        local_alloc_id=old.id if old.node_key == own.node_key else "",
        unheard_id=next(unheard_ids, ""),
    )


def _delay(backend: Backend, old: Allocation, if_alive: DiskFault) -> DiskPage:
    """Return the fault for a page that does not come now: the node's silence, or else `if_alive`."""
    node = backend.view.state().node(old.node_key)
    if node is None:
        return DiskFault.NODE_GONE.page()
    if not (node.is_silent or node.is_unreachable):
        return if_alive.page(may_pass=True)
    if _silent_s(backend, node) < SILENCE_S_MAX:
        return DiskFault.SILENT.page(may_pass=True)
    return DiskFault.LONG_SILENT.page()


def _silent_s(backend: Backend, node: Node) -> float:
    """Return for how long a node has been silent at least.

    The time before this server's start does not count. When a whole site is switched on again, the
    old node may be a little later than the new one.
    """
    since_ns = node.status_updated_at * NANOSECONDS
    if node.is_unreachable:
        since_ns = node.verdict_ns
    now_ns = backend.unstepped_now_ns()
    silent_s = (
        now_ns - backend.view.state().in_present(since_ns, now_ns)
    ) / NANOSECONDS
    return min(silent_s, backend.clock.monotonic_s() - backend.started_s)


async def read_needed_disks(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/needed-disks`; needs the node's secret even if ACLs are off."""
    state = await _state_for_agent(call, call.decoded(NeededDisksAsked).secret_id)
    key, heirs = call.node_key(), Heirs(state)
    ids = {one.id for one in state.allocations_on(key) if heirs.of(one)}
    # If a replacement has started empty, an operator may yet want the data.
    left = disks_left_on(state, key, has_acls=call.backend.has_acls)
    ids.update(one.holder.id for one in left)
    return call.json(NeededDisks(alloc_ids=tuple(sorted(ids))), headers=NO_STORE)


ROUTES: Final = (
    Route(
        WRITES,
        "/v1/node/:id/previous-disk",
        "node.previous_disk",
        read_previous_disk,
        NODE_SECRET,
        Operation(
            summary="Get a page of the disk that an allocation takes over, as the agent of its node",
            parameters=WRITING,
            body=DiskAsked,
            answer=DiskPage,
            errors=(404, *WITH_BODY, 503),
        ),
    ),
    Route(
        WRITES,
        "/v1/node/:id/needed-disks",
        "node.needed_disks",
        read_needed_disks,
        NODE_SECRET,
        Operation(
            summary="List the disks that a node must keep for replacements, as its agent",
            parameters=WRITING,
            body=NeededDisksAsked,
            answer=NeededDisks,
            errors=(404, *WITH_BODY, 503),
        ),
    ),
)
