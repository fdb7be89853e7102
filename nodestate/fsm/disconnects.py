"""Disconnected nodes and unknown allocations (`max_client_disconnect`, `disconnect`).

When a node misses its heartbeat, the same entry marks as `unknown` the allocations that may outlast
a disconnect. That entry also creates delayed evaluations for their timeouts, so no timer lives
outside the state. The node is `disconnected` as long as it has unknown allocations, and `down`
after that. The scheduler decides what to replace and what to stop (`planning.disconnects`).

A doubt is the leader's suspicion that the network has failed, because most nodes fell silent at
once, or the servers had an outage. During a doubt, the allocations of groups without a `disconnect`
block become unknown too.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm.evaluations import AppliedEntry, derived_id, make_evaluation
from nodestate.fsm.shutdowns import WorkView
from nodestate.fsm.state import State
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    LOST,
    RUNNING,
    TASK_KILLED,
    UNKNOWN,
    Allocation,
    AllocState,
)
from nodestate.model.encoding import TIME_NS_MAX
from nodestate.model.evaluation import EVAL_CANCELED, Trigger
from nodestate.model.event import (
    AllocationUpdated,
    EvaluationCreated,
    EvaluationUpdated,
    Event,
    NodeStatusUpdated,
)
from nodestate.model.job import Disconnect, Job, Task, TaskGroup
from nodestate.model.node import INELIGIBLE, Availability, Node, NodeKey, NodeStatus
from nodestate.model.outcome import RefusalCode, Refused
from nodestate.model.settings import StateVersion
from nodestate.model.text import NANOSECONDS, Timestamp
from nodestate.model.versions import (
    LIVENESS_VERSION,
    RECONNECTS_VERSION,
    WHOLE_STOPS_VERSION,
)

ALLOC_STATES_MAX: Final = 10
"""How many disconnects and reconnects an allocation remembers, the newest ones."""
KILL_NS_MIN: Final = 5 * NANOSECONDS
"""The least time that an agent is given to stop an allocation's tasks."""

NODE_DISCONNECTED: Final = "alloc is unknown since its node is disconnected"
IN_DOUBT: Final = "alloc is unknown since most nodes fell silent together"
TIMEOUT: Final = "created for delayed disconnect timeout"
NOTHING_UNKNOWN: Final = "no allocation is unknown any more"


def disconnect_of(allocation: Allocation, job: Job | None) -> Disconnect:
    """Return the `disconnect` block of the allocation's group; `job` is the version it runs.

    If the group has no such block, the result is made from the group's older fields. The result has
    the defaults if `job` is `None` or lacks the group.
    """
    group = None if job is None else job.group(allocation.task_group)
    return Disconnect() if group is None else group.on_disconnect


def has_ended_early(allocation: Allocation, job: Job | None) -> bool:
    """Say whether the allocation is `complete` though its work is not done.

    A service's work is never done. Batch work is done, unless its agent killed all its main
    tasks because of `stop_after_client_disconnect`, which agents report as complete too. `job`
    is the version that the allocation runs.
    """
    if allocation.client_status != COMPLETE:
        return False
    if not allocation.job_type.runs_to_completion:
        return True
    if not disconnect_of(allocation, job).stop_on_client_after:
        return False
    lifecycles = allocation.allocated_resources.task_lifecycles or {}
    were_killed = [
        any(event.type == TASK_KILLED for event in task.events or ())
        for name, task in (allocation.task_states or {}).items()
        if lifecycles.get(name) is None
    ]
    return bool(were_killed) and all(were_killed)


def stopped_by_agent_at_ns(
    state: State, allocation: Allocation, now_ns: int, *, missed_ns: int = 0
) -> int:
    """Return the time by which a cut-off agent will have stopped the allocation by itself.

    Return 0 if the group has no `stop_after_client_disconnect` in the job version that the
    allocation runs. The time counts from when the allocation became unknown or lost, or from
    `now_ns` if it is neither yet; or from `missed_ns` if that is later.
    """
    job = state.job_of(allocation)
    group = None if job is None else job.group(allocation.task_group)
    if group is None:
        return 0
    after_ns = group.on_disconnect.stop_on_client_after
    if not after_ns:
        return 0
    silent_since_ns = (
        allocation.modify_time if allocation.client_status == LOST else now_ns
    )
    if allocation.alloc_states and allocation.alloc_states[-1].value == UNKNOWN:
        silent_since_ns = allocation.alloc_states[-1].time.ns
    silent_since_ns = state.in_present(silent_since_ns, now_ns)
    if missed_ns:
        silent_since_ns = max(silent_since_ns, state.in_present(missed_ns, now_ns))
    if state.version >= WHOLE_STOPS_VERSION:
        kill_ns = sum(map(_longest_stop_ns, _in_order_of_stopping(group)))
    else:
        kill_ns = _longest_stop_ns(group.tasks)
    stop_ns = (group.shutdown_delay or 0) + max(kill_ns, KILL_NS_MIN)
    return min(silent_since_ns + after_ns + stop_ns, TIME_NS_MAX)


def _in_order_of_stopping(group: TaskGroup) -> tuple[list[Task], ...]:
    """Return the group's tasks in the three stages of a stop: leader, other tasks, sidecars."""
    leaders: list[Task] = []
    others: list[Task] = []
    sidecars: list[Task] = []
    for task in group.tasks:
        if task.leader:
            leaders.append(task)
        elif task.lifecycle and task.lifecycle.sidecar:
            sidecars.append(task)
        else:
            others.append(task)
    return leaders, others, sidecars


def _longest_stop_ns(tasks: Iterable[Task]) -> int:
    return max((task.shutdown_delay + task.kill_timeout for task in tasks), default=0)


def is_left_to_doubt(allocation: Allocation, job: Job | None) -> bool:
    """Say whether a doubt about the network would keep the allocation from being lost.

    It would unless the group has a `disconnect` block or one of the older fields for it, which
    take precedence. The answer is false if `job` is `None` or lacks the group.
    """
    group = None if job is None else job.group(allocation.task_group)
    return group is not None and not group.has_disconnect


def is_in_doubt(view: WorkView, allocation: Allocation) -> bool:
    """Say whether a doubt covers the allocation: it may still run, and must not be lost yet.

    A doubt covers only allocations that pass `is_left_to_doubt`, and lasts while their node has
    `doubted_until`. After the node has returned, an allocation stays covered while it is unknown,
    because the agent is about to report on it.
    """
    node = view.node(allocation.node_key)
    if node is None:
        return False
    awaits_report = allocation.is_unknown and not node.is_silent
    if not (node.doubted_until or awaits_report):
        return False
    return is_left_to_doubt(allocation, view.job_of(allocation))


def is_closed(node: Node) -> bool:
    return node.scheduling_eligibility == INELIGIBLE or node.is_draining


def is_retired(state: State, key: NodeKey) -> bool:
    """Say whether a node is ineligible or draining, and nothing runs on it.

    Operators switch such nodes off, so their silence says nothing about the network. Work that was
    told to stop counts as running until its agent reports the end. If the leader did not wait for
    that work, the successor of a single writer could start beside it.
    """
    if not is_closed(state.nodes[key]):
        return False
    ids = state.allocations_by_node.group(key)
    return all(state.allocations[id_].is_client_terminal for id_ in ids)


def decide_silence(
    state: State, key: NodeKey, entry: AppliedEntry, *, is_doubted: bool = False
) -> tuple[NodeStatus, list[Event]]:
    """Return the new status of a node that missed its heartbeat, and the events that follow.

    The events mark live allocations as unknown. An allocation becomes unknown without a timeout if
    a doubt covers it (`is_doubted`), or if its group has `replace` off. Any other allocation
    becomes unknown only if it is running and its group has `lost_after`; it gets an evaluation for
    that timeout. A migrating allocation becomes unknown only if a doubt covers it. But one that
    `needs_room` was not sent away yet: it becomes unknown like any other, and loses its mark. The
    status is `disconnected` if any allocation on the node is then unknown, else `down`.
    """
    status = NodeStatus.DOWN
    events: list[Event] = []
    timeouts: dict[str, EvaluationCreated] = {}
    for allocation in map(_without_mark_for_room, state.allocations_on(key)):
        job = state.job_of(allocation)
        is_covered = is_doubted and is_left_to_doubt(allocation, job)
        if allocation.is_terminal or (allocation.is_migrating and not is_covered):
            continue
        if allocation.is_unknown:  # from an earlier disconnect, whose timeout stays
            status = NodeStatus.DISCONNECTED
            continue
        block = disconnect_of(allocation, job)
        timeout_id = ""
        if block.replace and not is_covered:
            if not block.lost_after or allocation.client_status != RUNNING:
                continue
            timeout = _timeout(allocation, block.lost_after, entry)
            timeout_id = timeout.evaluation.id
            timeouts[timeout_id] = timeout
        status = NodeStatus.DISCONNECTED
        unknown = replace(
            allocation,
            client_status=UNKNOWN,
            client_description=IN_DOUBT if is_covered else NODE_DISCONNECTED,
            followup_eval_id=timeout_id,
            modify_index=entry.entry_index,
            # This makes the agent fetch the allocation again, see `unknown`, and report on it.
            alloc_modify_index=entry.entry_index,
            modify_time=entry.at_ns,
        )
        events.append(AllocationUpdated(with_state(unknown, entry.at_ns)))
    return status, [*events, *timeouts.values()]


def _without_mark_for_room(one: Allocation) -> Allocation:
    if not one.needs_room:
        return one
    transition = replace(one.desired_transition, migrate=None, needs_room=UNSET)
    return replace(one, desired_transition=transition)


def _timeout(
    allocation: Allocation, after_ns: int, entry: AppliedEntry
) -> EvaluationCreated:
    """Create the delayed evaluation that runs when an unknown allocation's time is up.

    Allocations of one job on one node with the same `after_ns` get the same evaluation id.
    """
    key = allocation.job_key
    kind = (allocation.job_type, allocation.job_priority)
    made = make_evaluation(key, kind, Trigger.MAX_DISCONNECT_TIMEOUT, entry)
    return EvaluationCreated(
        replace(
            made.evaluation,
            id=derived_id(entry.seed + b"%d" % after_ns, allocation.node_key, key),
            status_description=TIMEOUT,
            wait_until=Timestamp(min(entry.at_ns + after_ns, TIME_NS_MAX)),
        )
    )


def with_state(allocation: Allocation, at_ns: int) -> Allocation:
    """Return the allocation with its client status appended to its `alloc_states`."""
    newest = AllocState(value=allocation.client_status, time=Timestamp(at_ns))
    states = (*(allocation.alloc_states or ()), newest)
    return replace(allocation, alloc_states=states[-ALLOC_STATES_MAX:])


def refuse_report(state: State, key: NodeKey) -> Refused | None:
    """Refuse the allocation reports of a disconnected node, until it has sent a heartbeat.

    The scheduler would take an allocation that runs on a disconnected node for lost.
    """
    node = state.nodes[key]
    if node.status is not NodeStatus.DISCONNECTED:
        return None
    return Refused(
        RefusalCode.CONFLICT,
        f"node {node.id} is not allowed to update allocs while in status disconnected",
    )


def reconnected(reported: Allocation, at_ns: int) -> Allocation:
    """Record the reconnect of an allocation that was unknown until this report.

    Its `next_allocation` is cleared, so that it competes with its replacement. The link stays if
    the allocation has failed, is told to stop, or is outgoing, which means that a drain keeps it
    running until its copy is healthy. Only a doubt makes an outgoing allocation unknown.
    """
    is_replaced = (
        reported.client_status == FAILED
        or reported.is_server_terminal
        or reported.is_outgoing
    )
    return replace(
        with_state(reported, at_ns),
        followup_eval_id="",
        next_allocation=reported.next_allocation if is_replaced else "",
    )


def restore_index(state: State) -> int:
    """Return the index of the entry that finished the last restore, 0 without one."""
    setting = state.settings.get(StateVersion.kind)
    return (setting.restore_index or 0) if isinstance(setting, StateVersion) else 0


def is_unconfirmed(state: State, allocation: Allocation) -> bool:
    """Say whether a restore brought the allocation back as live, and no report has come since.

    Its tasks may have ended after the snapshot was saved, and agents report only changes. So
    the agent is sent the allocation as `unknown`, takes that for a reconnect, and reports the
    true status. This includes an allocation that is told to stop, which would otherwise hold
    its resources and its node's drain for ever.
    """
    index = restore_index(state)
    return (
        allocation.create_index < index
        and not allocation.is_client_terminal
        and allocation.confirmed_restore != index + state.agent_index_offset
    )


def after_report(
    state: State, stored: Allocation, updated: Allocation | None, index: int
) -> Allocation | None:
    """Return the allocation to store after a report, or `None` if nothing changes.

    `updated` is the result of the report, `None` if the report changed nothing. The first report
    after a restore is always stored, as it confirms the allocation (`is_unconfirmed`).

    That first report raises `alloc_modify_index`, and so does a report that ends the status
    `unknown`. The agent then fetches the allocation again, which repairs its copy: on seeing
    `unknown`, Nomad's agent stores the allocation without its job, and would crash at its next
    start.
    """
    if is_unconfirmed(state, stored):
        # The offset distinguishes this restore from one that happened at the same index in the
        # cluster that the snapshot came from.
        restore = restore_index(state) + state.agent_index_offset
        return replace(
            updated or stored,
            confirmed_restore=restore,
            modify_index=index,
            alloc_modify_index=index,
        )
    if updated is None or stored.client_status != UNKNOWN:
        return updated
    is_back = updated.client_status != UNKNOWN and state.version >= RECONNECTS_VERSION
    return replace(updated, alloc_modify_index=index) if is_back else updated


def decide_register_again(
    state: State, allocations: Iterable[Allocation], index: int
) -> list[Event]:
    """Make agents register the services of these allocations again, if the allocations are live.

    An agent registers services only when it starts an allocation or fetches it again, so this
    raises `alloc_modify_index`.
    """
    return [
        AllocationUpdated(replace(one, modify_index=index, alloc_modify_index=index))
        for one in allocations
        if not one.is_terminal and _has_services(state.job_of(one), one.task_group)
    ]


def _has_services(job: Job | None, group_name: str) -> bool:
    group = None if job is None else job.group(group_name)
    if group is None:
        return False
    return bool(group.services) or any(task.services for task in group.tasks)


def decide_no_longer_unknown(
    state: State, changed: Mapping[str, Allocation], index: int, at_ns: int
) -> list[Event]:
    """Return the events that follow when allocations in `changed` stop being unknown.

    `changed` has the entry's new records by id; the state still has the old ones. A timeout
    evaluation is cancelled once no unknown allocation needs it, unless it is due already. A
    disconnected node is marked down once it has no unknown allocation left.
    """
    keys = {
        one.node_key
        for id_, one in changed.items()
        if one.alloc_states and state.allocations[id_].client_status == UNKNOWN
        # Since `LIVENESS_VERSION`, an unknown allocation that was already told to stop counts
        # too: a handover to its copy stops it, and leaves its node disconnected.
        if state.allocations[id_].is_unknown or state.version >= LIVENESS_VERSION
    }
    events: list[Event] = []
    for key in sorted(keys):
        before = [one for one in state.allocations_on(key) if one.is_unknown]
        left = [one for one in before if changed.get(one.id, one).is_unknown]
        needed = {one.followup_eval_id for one in left}
        for id_ in sorted({one.followup_eval_id for one in before} - needed):
            timeout = state.evaluations.get(id_)
            if timeout and not timeout.is_terminal and timeout.wait_until.ns > at_ns:
                canceled = replace(
                    timeout,
                    status=EVAL_CANCELED,
                    status_description=NOTHING_UNKNOWN,
                    modify_index=index,
                    modify_time=at_ns,
                )
                events.append(EvaluationUpdated(canceled))
        node = state.node(key)
        if node is not None and node.status is NodeStatus.DISCONNECTED and not left:
            down = replace(
                node,
                status=NodeStatus.DOWN,
                status_updated_at=at_ns // NANOSECONDS,
                modify_index=index,
            )
            was = Availability(node.status, node.scheduling_eligibility, node.drain)
            events.append(NodeStatusUpdated(key, down, previous=was))
    return events
