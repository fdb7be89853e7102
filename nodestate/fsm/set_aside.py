"""Writes into a job's or node's status description why the leader has set the record aside.

A service of the leader sets a record aside when working on it raises an exception.
"""

from msgspec.structs import replace

from nodestate.fsm.nodes import availability
from nodestate.fsm.registry import decides
from nodestate.fsm.state import State
from nodestate.model.command import ExplainStatus
from nodestate.model.event import Event, JobStatusExplained, NodeStatusUpdated
from nodestate.model.set_aside import described


@decides(ExplainStatus)
def decide_explain_status(
    state: State, command: ExplainStatus, index: int
) -> list[Event]:
    """Write the command's reasons into the `status_description` of its job or node.

    This function reads as little of the record as possible. The record has already made the
    leader's code raise an exception, and an exception here would stop every server.
    """
    job = None if command.job_key is None else state.job(command.job_key)
    if job is not None:
        text = described(job.status_description, command.reasons)
        if text != job.status_description:
            job = replace(job, status_description=text, modify_index=index)
            return [JobStatusExplained(job)]
    if command.node_key is None:
        return []
    node = state.node(command.node_key)
    if node is not None:
        text = described(node.status_description, command.reasons)
        if text != node.status_description:
            written = replace(node, status_description=text, modify_index=index)
            previous = availability(node)
            return [NodeStatusUpdated(command.node_key, written, previous=previous)]
    return []
