"""Relays a disk with `migrate = true` from a finished allocation's agent to its replacement's."""

import asyncio
from typing import Final

import msgspec

from nodestate.errors import NodestateError, RpcError
from nodestate.fsm.nodes import refuse_agent
from nodestate.jobspec.features import DISK_MIGRATION, features_of
from nodestate.model.allocation import LOST, UNKNOWN, Allocation
from nodestate.planning.disks import awaited_tasks, disk_holders
from nodestate.server.api.call import HttpCall
from nodestate.server.api.replies import NO_STORE, Reply
from nodestate.server.api.request import check_region
from nodestate.server.api.route import WITH_BODY, WRITES, WRITING, Operation, Route
from nodestate.server.calls.admissions import NOT_ON_NODE
from nodestate.server.calls.agents import claimed_secret_digest, masked_error
from nodestate.server.calls.authorization import make_fresh
from nodestate.server.calls.permissions import NODE_SECRET
from nodestate.server.calls.problems import refused
from nodestate.wire.nodes import DiskAsked, DiskPage
from nodestate.wire.problems import ProblemError

PAGE_S_MAX: Final = 7.0
"""How long the old node may take for a page; shorter than the asking agent's wait."""


async def read_previous_disk(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/previous-disk`; needs the node's secret even if ACLs are off.

    The caller names only its own allocation. The state decides whose files are read, and which.
    """
    sent = call.decoded(DiskAsked)
    check_region(call.query, call.backend.config)
    key, digest = call.node_key(), claimed_secret_digest(call, sent.secret_id)
    await make_fresh(call)
    state = call.backend.view.state()
    if refusal := refuse_agent(state, key, digest):
        raise await masked_error(call, refused(refusal))
    own = state.allocations.get(sent.alloc_id)
    if own is None or own.node_key != key:
        raise ProblemError(NOT_ON_NODE)
    if not (tasks := awaited_tasks(state, own)):
        page = DiskPage(fault="the allocation waits for no disk")
    elif holders := disk_holders(state, own):
        page = await _ask_old_node(call, holders, tasks, sent.page)
    else:
        page = DiskPage(fault="no earlier allocation is known to have run")
    return call.json(page, headers=NO_STORE)


async def _ask_old_node(
    call: HttpCall, holders: list[Allocation], tasks: list[str], number: int
) -> DiskPage:
    """Return the page, or the old node's fault. An error status would blame this server."""
    old = holders[-1]
    node = call.backend.view.state().node(old.node_key)
    agents = call.backend.agents

    def fault(text: str, *, may_pass: bool = False) -> DiskPage:
        where = f"allocation {old.id[:8]} on node {old.node_name}"
        return DiskPage(fault=f"{where}: {text}", may_pass=may_pass)

    if node is None or agents is None:
        return fault("the node is gone")
    if DISK_MIGRATION not in features_of(node.attributes):
        return fault("the node's agent is Nomad's, or older than 0.13.0")
    if not old.is_terminal:
        # The servers may stop it only once the replacement is healthy.
        return fault("it has not stopped")
    body = {"AllocIDs": [one.id for one in holders], "Tasks": tasks, "Page": number}
    try:
        async with asyncio.timeout(PAGE_S_MAX):
            reply = await agents.call(old.node_key, "FileSystem.DiskPage", body)
        page = msgspec.convert(reply, DiskPage)
    except (RpcError, msgspec.ValidationError) as error:
        return fault(str(error))
    except NodestateError, ConnectionError, TimeoutError:
        # Work that was lost with its node has been down for long enough.
        is_lost = node.is_silent and old.client_status in (LOST, UNKNOWN)
        return fault("the node does not answer", may_pass=bool(number) or not is_lost)
    return fault(page.fault, may_pass=page.may_pass) if page.fault else page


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
)
