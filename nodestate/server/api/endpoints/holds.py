"""Endpoints for holds, with which several owners can each keep a node closed to new work.

An agent that shuts down places a hold too, so its endpoint is also here.
"""

from typing import Final

from nodestate.clock import in_slices
from nodestate.errors import RequestError
from nodestate.fsm.nodes import refuse_agent
from nodestate.fsm.shutdowns import keeps_work_through_shutdown
from nodestate.model.command import AGENT_PREFIX, ReleaseHold, SetHold
from nodestate.model.decoding import misfit_text
from nodestate.model.holds import (
    OWNER_RULE,
    REBOOT_WAIT_S,
    SHUTDOWN,
    hold_of,
    is_owner_name,
)
from nodestate.model.node import DrainStrategy
from nodestate.model.node_rule import OWNER_PREFIX
from nodestate.model.outcome import RefusalCode, Refused
from nodestate.model.text import NANOSECONDS, excerpt
from nodestate.planning.drain_progress import view_drain
from nodestate.planning.room import has_room
from nodestate.planning.roster import Roster
from nodestate.planning.views import JobViews
from nodestate.server.api.call import HttpCall, index_line
from nodestate.server.api.endpoints.drains import judge_disks
from nodestate.server.api.endpoints.nodes import (
    last_segment,
    reason_for,
    strategy_of,
    unless_changed,
    write_node,
)
from nodestate.server.api.replies import Reply
from nodestate.server.api.request import read_cas
from nodestate.server.api.route import DELETES, WRITES, Route, write_of
from nodestate.server.api.shapes import encode
from nodestate.server.calls.agents import claimed_secret_digest, masked_error
from nodestate.server.calls.permissions import NODE_SECRET, NODE_WRITE
from nodestate.server.calls.problems import refused
from nodestate.wire.nodes import (
    DrainSpec,
    HoldSent,
    NodeUpdated,
    ShutdownProgress,
    ShutdownSent,
)

HOLD_META_BYTES_MAX: Final = 1024
"""The maximum size of a hold's encoded metadata. It is small because holds appear in every list of
nodes."""


async def set_hold(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/hold/:owner`."""
    sent = call.optional_body(HoldSent)
    byte_count = len(encode(sent.meta))
    if byte_count > HOLD_META_BYTES_MAX:
        expected = f"at most {HOLD_META_BYTES_MAX} (HOLD_META_BYTES_MAX)"
        raise RequestError(misfit_text("Meta", f"{byte_count} bytes", expected))
    # The idempotency fingerprint leaves out the HTTP method. Without this prefix, a PUT with an
    # empty body would have the same fingerprint as a DELETE.
    call.stand_for(b"hold" + call.content)
    await call.prepare_write()
    spec = sent.drain
    owner = _owner(call)
    if owner == SHUTDOWN:
        raise RequestError(f'the owner "{owner}" is built in: choose another name')
    rule_name = owner.removeprefix(OWNER_PREFIX)
    has_rule_prefix = rule_name != owner
    if has_rule_prefix and rule_name in call.backend.view.state().node_rules:
        text = f'the owner "{owner}" is a node rule: choose another name'
        raise refused(Refused(RefusalCode.CONFLICT, text))
    command = SetHold(
        key=call.node_key(),
        owner=owner,
        reason=reason_for(call, sent.reason),
        until_ns=sent.until.ns,
        drain=strategy_of(spec),
        keeps_start_first=spec is not None and spec.keeps_start_first,
        meta=sent.meta,
        cas_index=read_cas(call.query),
        at_ns=call.backend.clock.now_ns(),
        seed=call.backend.ids.new_seed(),
    )
    return await write_node(call, command)


async def release_hold(call: HttpCall) -> Reply:
    """Answer `DELETE /v1/node/:id/hold/:owner`."""
    await call.prepare_write()
    command = ReleaseHold(
        key=call.node_key(),
        owner=_owner(call),
        reason=call.reason,
        cas_index=read_cas(call.query),
        at_ns=call.backend.clock.now_ns(),
        seed=call.backend.ids.new_seed(),
    )
    return await write_node(call, command)


async def follow_shutdown(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node/:id/shutdown`: place or release the node's shutdown hold.

    A request with neither a deadline nor a wait means that the machine is back, and releases the
    hold. The agent repeats its request to learn whether to keep waiting; a repeat writes nothing.
    An existing hold stays as it is even if the values differ. It is replaced only if it is left
    over: the node went down under that hold, and is up again. Without a deadline there is no
    drain, and the agent is never told to wait.
    """
    sent = call.decoded(ShutdownSent)
    if (sent.wait or 0) < 0:
        raise RequestError("Wait cannot be negative")
    await call.prepare_write()
    backend = call.backend
    key = call.node_key()
    now_ns = backend.clock.now_ns()
    state = backend.view.state()
    if refusal := refuse_agent(state, key, claimed_secret_digest(call, sent.secret_id)):
        raise await masked_error(call, refused(refusal))
    node = state.nodes[key]
    hold = hold_of(node, SHUTDOWN)
    # The hold gets its end when the node goes down. If the node is up again, the hold is left
    # over from an earlier shutdown, and this shutdown needs a new one.
    is_left_over = hold and hold.until.ns and not node.is_silent
    spec = DrainSpec(deadline=sent.deadline, start_first=sent.start_first)
    drain = spec.strategy() if sent.deadline else None
    seed = backend.ids.new_seed()
    agent = AGENT_PREFIX + node.id
    is_back = drain is None and sent.wait is None
    if is_back and hold:
        release = ReleaseHold(
            key=key, owner=SHUTDOWN, at_ns=now_ns, seed=seed, asked_by=agent
        )
        await call.propose_without_key(release)
    elif not is_back and (hold is None or is_left_over):
        new_hold = SetHold(
            key=key,
            owner=SHUTDOWN,
            drain=drain,
            wait_ns=REBOOT_WAIT_S * NANOSECONDS if sent.wait is None else sent.wait,
            at_ns=now_ns,
            seed=seed,
            asked_by=agent,
        )
        await call.propose_without_key(new_hold)
    should_wait = drain is not None and await _gains_by_waiting(
        call, now_ns, drain, is_for_good=sent.wait == 0
    )
    progress = ShutdownProgress(should_wait=should_wait)
    return call.json(progress, headers=index_line(backend.view.applied_index()))


async def _gains_by_waiting(
    call: HttpCall, now_ns: int, drain: DrainStrategy, *, is_for_good: bool
) -> bool:
    """Say whether more work would move or end if the agent delayed its shutdown.

    That needs a disk that is being copied, or a group in the drain's `advancing`. If the node keeps its work until it returns
    (`keeps_work_through_shutdown`), an allocation of such a group must also be leaving already,
    or have room on another node.
    """
    key = call.node_key()
    disks = await judge_disks(call, key)
    state = call.backend.view.state()
    view = view_drain(state, key, now_ns, drain, disks)
    if view and view.is_handing_over(is_for_good=is_for_good):
        return True
    groups = view.advancing if view else []
    if not keeps_work_through_shutdown(state.node(key)):
        return bool(groups)
    remaining = [
        state.allocations[id_]
        for group in groups
        for id_ in (*group.moving_ids, *group.next_ids, *group.waiting_ids)
    ]
    if any(one.is_server_terminal or one.next_allocation for one in remaining):
        return True
    views = JobViews()
    sample_by_group = {(one.job_key, one.task_group): one for one in remaining}
    for sample in sample_by_group.values():
        roster = Roster(state, sample.job_key)
        with views.open(state, sample.job_key) as job_view:
            if await in_slices(has_room(job_view, sample, roster), call.backend.clock):
                return True
    return False


def _owner(call: HttpCall) -> str:
    """Return the owner that the path names; `RequestError` if the name is invalid."""
    owner = last_segment(call)
    if not is_owner_name(owner):
        raise RequestError(f"invalid owner {excerpt(owner)}: must be {OWNER_RULE}")
    return owner


ROUTES: Final = (
    Route(
        WRITES,
        "/v1/node/:id/shutdown",
        "node.shutdown",
        follow_shutdown,
        NODE_SECRET,
        write_of("Drain a node, as its agent", ShutdownProgress, body=ShutdownSent),
    ),
    Route(
        WRITES,
        "/v1/node/:id/hold/:owner",
        "node.hold",
        set_hold,
        NODE_WRITE,
        unless_changed(
            write_of(
                "Keep a node closed, or change this owner's hold",
                NodeUpdated,
                body=HoldSent,
                is_body_required=False,
            )
        ),
    ),
    Route(
        DELETES,
        "/v1/node/:id/hold/:owner",
        "node.release_hold",
        release_hold,
        NODE_WRITE,
        unless_changed(write_of("Release this owner's hold", NodeUpdated)),
    ),
)
