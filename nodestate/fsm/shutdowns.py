"""A node that shuts itself down: which allocations stay on it, and wait for its return.

The wait is stored in the node's `SHUTDOWN` hold, whose end time is set when the node goes down.
Until the hold ends, no allocation is lost, and a stateless allocation moves only if another node
has room. The wait also ends if another owner's hold drains the node (`with_holds`).
`firm_marks` keeps work that was sent away from waiting too.
"""

from typing import Protocol

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm.evaluations import AppliedEntry
from nodestate.fsm.state import State
from nodestate.model.allocation import AWAITS_NODE, PENDING, Allocation
from nodestate.model.encoding import TIME_NS_MAX
from nodestate.model.event import AllocationUpdated, Event
from nodestate.model.holds import SHUTDOWN, hold_of, with_hold
from nodestate.model.job import Job, JobKey
from nodestate.model.node import Node, NodeKey, NodeStatus
from nodestate.model.start_first import why_stateful
from nodestate.model.text import NANOSECONDS, Timestamp, format_rfc3339


class WorkView(Protocol):
    """The part of the state that gives an allocation's node and job."""

    def node(self, key: NodeKey) -> Node | None:
        """Return the node, `None` if there is none."""

    def job_of(self, allocation: Allocation) -> Job | None:
        """Return the version of the job that the allocation runs."""

    def versions_of(self, key: JobKey) -> list[Job]:
        """Return the versions of a job that are kept, the newest first."""


def keeps_work_through_shutdown(node: Node | None) -> bool:
    """Say whether the node is shutting down or has shut down, and keeps its work.

    The node must have a `SHUTDOWN` hold whose `wait` is set. The answer is `False` if the hold was
    placed when the node was silent already. No clock is read: the answer stays `True` until the
    hold is removed or loses its `wait`.
    """
    if node is None:
        return False
    hold = hold_of(node, SHUTDOWN)
    if hold is None or hold.wait is UNSET:
        return False
    # A hold that was placed on a silent node never gets an end, so nothing may wait for it.
    return bool(hold.until.ns) or not node.is_silent


def has_wait(node: Node) -> bool:
    """Say whether the node has a `SHUTDOWN` hold whose `wait` is set, even if nothing waits yet."""
    hold = hold_of(node, SHUTDOWN)
    return hold is not None and hold.wait is not UNSET


def stays(view: WorkView, one: Allocation) -> bool:
    """Say whether the allocation stays on its node through a shutdown, even with room elsewhere.

    Two things must hold. The node keeps its work (`keeps_work_through_shutdown`). And the job is a
    system or sysbatch job, or the group has a sticky or migrating disk, a device, or a writable
    volume or mount (`why_stateful`).
    """
    if not keeps_work_through_shutdown(view.node(one.node_key)):
        return False
    job = view.job_of(one)
    group = job.group(one.task_group) if job else None
    return one.job_type.runs_on_every_node or bool(group and why_stateful(group))


def decide_wait(
    state: State, key: NodeKey, silent: Node, entry: AppliedEntry
) -> tuple[Node, list[Event]]:
    """Begin the wait for a node that has just fallen silent, if it was shutting down.

    Return the node with the end time in its hold, and events that set its allocations to
    `pending`, except terminal and unknown ones. There are no events if the node is disconnected
    rather than down. A node without a `SHUTDOWN` hold that has a wait is returned unchanged.
    """
    hold = hold_of(silent, SHUTDOWN)
    if hold is None or hold.wait is UNSET:
        return silent, []
    until_ns = min(entry.at_ns + hold.wait, TIME_NS_MAX)
    text = f"{AWAITS_NODE} {format_rfc3339(until_ns // NANOSECONDS * NANOSECONDS)}"
    waiting: list[Event] = [
        AllocationUpdated(
            replace(
                one,
                client_status=PENDING,
                client_description=text,
                modify_index=entry.entry_index,
                modify_time=entry.at_ns,
            )
        )
        for one in state.allocations_on(key)
        # On a disconnected node, the same entry makes some allocations unknown.
        if silent.status is NodeStatus.DOWN and not (one.is_terminal or one.is_unknown)
    ]
    return with_hold(silent, replace(hold, until=Timestamp(until_ns))), waiting
