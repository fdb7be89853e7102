"""A user's evaluation or purge of a node, sent to a server or through Nomad's agent.

Before it calls these functions, the endpoint must check the caller's permission and wait for a
leader.
"""

from nodestate.errors import RequestError
from nodestate.model.command import EvaluateNode, PurgeNodes
from nodestate.model.text import IN_NANOSECONDS, lacks_unit
from nodestate.server.calls.agents import announce, eligibility_of
from nodestate.server.calls.caller import Caller
from nodestate.wire.nodes import NodeWritten


async def evaluate(call: Caller) -> NodeWritten:
    backend = call.backend
    command = EvaluateNode(
        key=call.node_key(),
        at_ns=backend.clock.now_ns(),
        seed=backend.ids.new_seed(),
    )
    accepted = await call.propose(command)
    return NodeWritten(
        eval_create_index=accepted.eval_create_index,
        eval_ids=accepted.eval_ids or None,
        index=accepted.index,
        leader_rpc_addr=backend.leader_address(),
        num_nodes=accepted.node_count,
        scheduling_eligibility=eligibility_of(backend.view.state(), command.key),
        servers=backend.servers_listed(),
    )


async def purge(
    call: Caller, *, reason: str = "", cas_index: int | None = None
) -> NodeWritten:
    command = PurgeNodes(
        keys=(call.node_key(),),
        reason=reason,
        cas_index=cas_index,
        at_ns=call.backend.clock.now_ns(),
        seed=call.backend.ids.new_seed(),
    )
    accepted = await call.propose(command)
    # If the node has registered again, as before a replay, an announcement would renew its TTL.
    if call.backend.view.state().node(call.node_key()) is None:
        await announce(call.backend, command.keys, accepted.index)
    return NodeWritten(
        eval_create_index=accepted.eval_create_index,
        eval_ids=accepted.eval_ids or None,
        index=accepted.index,
        node_modify_index=accepted.node_modify_index,
    )


def check_deadline(deadline_ns: int) -> None:
    """Raise `RequestError` if the deadline of a user's drain is surely in another unit."""
    if lacks_unit(deadline_ns, is_deadline=True):
        raise RequestError(
            f"a Deadline of {deadline_ns} is under a second, and would stop all at once"
            f"{IN_NANOSECONDS}"
        )
