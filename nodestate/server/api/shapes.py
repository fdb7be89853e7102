"""Encodes the state's records as the JSON that the HTTP API sends, in Nomad's form."""

from collections.abc import Callable, Mapping, Sequence
from hashlib import blake2b
from itertools import chain
from types import NoneType
from typing import Any, Final

import msgspec
from msgspec.structs import asdict, replace

from nodestate.jobspec.shown import shown_job
from nodestate.model.allocation import (
    AllocatedPort,
    AllocatedResources,
    Allocation,
    AllocMetric,
    TaskEvent,
    TaskState,
    legacy_shared,
    legacy_sum,
    legacy_tasks,
)
from nodestate.model.encoding import encode_json
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import Job, JobSummary
from nodestate.model.node import (
    BUILT_IN_POOLS,
    CpuResources,
    MemoryResources,
    Node,
    NodePool,
)
from nodestate.model.outcome import Accepted
from nodestate.model.text import format_duration, quoted
from nodestate.wire import ABSENT
from nodestate.wire.node_shapes import full_node, node_stub
from nodestate.wire.nodes import NodeUpdated, PoolShown
from nodestate.wire.work import (
    AllocationStub,
    FullAllocation,
    JobStub,
    JobWritten,
    TaskStateShown,
)

PRETTY_INDENT: Final = 4


_LINE_IN_LIST: Final = b"\n" + b" " * PRETTY_INDENT
# Nomad escapes these two characters as well: older JavaScript takes them for line ends.
_LINE_SEPARATOR: Final = "\u2028".encode()
_PARAGRAPH_SEPARATOR: Final = "\u2029".encode()


def encode(value: Any) -> bytes:
    """Return the compact JSON of a value, escaped as Nomad does it."""
    encoded = encode_json(value)
    if b"\xe2\x80" not in encoded:
        return encoded
    return encoded.replace(_LINE_SEPARATOR, rb"\u2028").replace(
        _PARAGRAPH_SEPARATOR, rb"\u2029"
    )


def prettify(encoded: bytes) -> bytes:
    """Return indented JSON with a final newline."""
    return msgspec.json.format(encoded, indent=PRETTY_INDENT) + b"\n"


def prettify_part(encoded: bytes) -> bytes:
    """Indent one encoded entry for its place inside an indented list."""
    # A JSON string cannot contain a raw line break, so each one here comes from the formatter.
    indented = msgspec.json.format(encoded, indent=PRETTY_INDENT)
    return indented.replace(b"\n", _LINE_IN_LIST)


def join_pretty_list(parts: Sequence[bytes]) -> bytes:
    if not parts:
        return b"[]\n"
    inner = (b"," + _LINE_IN_LIST).join(parts)
    return b"[%b%b\n]\n" % (_LINE_IN_LIST, inner)


def join_list(parts: Sequence[bytes]) -> bytes:
    """Return the JSON list of encoded parts."""
    if not parts:
        return b"[]"
    # The brackets go onto the ends, so that a large list is copied once.
    bracketed = [*parts]
    bracketed[0] = b"[" + bracketed[0]
    bracketed[-1] += b"]"
    return b",".join(bracketed)


# Stored resources omit the fields that are not set. These subclasses add the fields that Nomad
# always sends: msgspec never omits a field whose default comes from such a factory.


class _TaskCpu(CpuResources, frozen=True, kw_only=True):
    reserved_cores: tuple[int, ...] | None = msgspec.field(default_factory=NoneType)


class _TaskMemory(MemoryResources, frozen=True, kw_only=True):
    memory_max_mb: int = msgspec.field(default_factory=int)


# Tools loop over a node's `Attributes`, `Meta` and `Drivers`, and over an evaluation's
# `QueuedAllocations`, so HTTP sends `{}` for none. The state and RPC keep their `None`.


def encode_node(node: Node) -> bytes:
    return encode(full_node(node, fills_maps=True))


def encode_stub(
    node: Node, *, shows_resources: bool = False, shows_os: bool = False
) -> bytes:
    stub = node_stub(
        node, shows_resources=shows_resources, shows_os=shows_os, fills_maps=True
    )
    return encode(stub)


def describe_update(accepted: Accepted) -> NodeUpdated:
    """Return the answer to a drain or a change of eligibility."""
    return NodeUpdated(
        eval_create_index=accepted.eval_create_index,
        eval_ids=accepted.eval_ids or None,
        index=accepted.index,
        node_modify_index=accepted.node_modify_index,
    )


def describe_pool(pool: NodePool) -> PoolShown:
    """Return a node pool as it is sent, with the hash that Nomad computes."""
    texts = (pool.name, pool.description, *chain(*sorted((pool.meta or {}).items())))
    digest = blake2b("".join(texts).encode(), digest_size=32).digest()
    return PoolShown(
        hash=None if pool.name in BUILT_IN_POOLS else digest,
        create_index=pool.create_index,
        description=pool.description,
        meta=pool.meta,
        modify_index=pool.modify_index,
        name=pool.name,
    )


def encode_pool(pool: NodePool) -> bytes:
    return encode(describe_pool(pool))


# The `DisplayMessage` of task events, in Nomad's words.
#
# An agent may leave the message out. It is then built from the event's other fields whenever the
# allocation is shown.

_WITHIN_POLICY: Final = "Restart within policy"


def with_messages(
    states: Mapping[str, TaskState] | None,
) -> dict[str, TaskStateShown] | None:
    """Return task states with a `DisplayMessage` and `Details` in each task event."""
    if not states:
        return None
    return {
        name: TaskStateShown(**asdict(_with_messages(state)))
        for name, state in states.items()
    }


def _with_messages(state: TaskState) -> TaskState:
    if not state.events:
        return state
    events = [
        replace(
            event,
            display_message=event.display_message or display_message(event),
            details=event.details or {},
        )
        for event in state.events
    ]
    return replace(state, events=tuple(events))


def display_message(event: TaskEvent) -> str:
    """Return a task event's text; for an unknown type, the agent's message."""
    describe = _DESCRIPTIONS.get(event.type)
    return event.message if describe is None else describe(event)


def _killing(event: TaskEvent) -> str:
    if event.kill_reason:
        return event.kill_reason
    if event.kill_timeout:
        wait = format_duration(event.kill_timeout)
        return f"Sent interrupt. Waiting {wait} before force killing"
    return "Sent interrupt"


def _terminated(event: TaskEvent) -> str:
    parts = [f"Exit Code: {event.exit_code}"]
    if event.signal:
        parts.append(f"Signal: {event.signal}")
    if event.message:
        parts.append(f"Exit Message: {quoted(event.message)}")
    return ", ".join(parts)


def _restarting(event: TaskEvent) -> str:
    text = f"Task restarting in {format_duration(event.start_delay)}"
    if event.restart_reason in {"", _WITHIN_POLICY}:
        return text
    return f"{event.restart_reason} - {text}"


def _sibling_failed(event: TaskEvent) -> str:
    if event.failed_sibling:
        return f"Task's sibling {quoted(event.failed_sibling)} failed"
    return "Task's sibling failed"


def _signaling(event: TaskEvent) -> str:
    signal, reason = event.task_signal, event.task_signal_reason
    if not signal:
        return reason or "Task being sent a signal"
    text = f"Task being sent signal {signal}"
    return f"{text}: {reason}" if reason else text


_DESCRIPTIONS: Final[dict[str, Callable[[TaskEvent], str]]] = {
    "Received": lambda _: "Task received by client",
    "Started": lambda _: "Task started by client",
    "Failed Validation": lambda event: (
        event.validation_error or "Validation of task failed"
    ),
    "Setup Failure": lambda event: event.setup_error or "Task setup failed",
    "Driver Failure": lambda event: event.driver_error or "Failed to start task",
    "Downloading Artifacts": lambda _: "Client is downloading artifacts",
    "Failed Artifact Download": lambda event: (
        event.download_error or "Failed to download artifacts"
    ),
    "Killing": _killing,
    "Killed": lambda event: event.kill_error or "Task successfully killed",
    "Terminated": _terminated,
    "Restarting": _restarting,
    "Not Restarting": lambda event: (
        event.restart_reason or "Task exceeded restart policy"
    ),
    "Restart Signaled": lambda event: (
        event.restart_reason or "Task signaled to restart"
    ),
    "Signaling": _signaling,
    "Sibling Task Failed": _sibling_failed,
    "Driver": lambda event: event.driver_message,
    "Leader Task Dead": lambda _: "Leader Task in Group dead",
}


# Allocations as they are sent: in full with their job, and as entries of lists.
#
# Fields that the record lacks are derived here: the resources in the format of Nomad before 0.9,
# and the messages of task events. Every key is sent, whatever its value.

NULL_JOB: Final = msgspec.Raw(b"null")
"""The `Job` of an allocation whose job version is no longer stored."""


def encode_job_of_allocation(job: Job | None) -> msgspec.Raw:
    shown = job and shown_job(job_as_run(job), is_for_agent=True)
    return NULL_JOB if shown is None else msgspec.Raw(encode(shown))


def job_as_run(job: Job) -> Job:
    """Return a job in the form in which its allocations embed it.

    `Stable` is cleared and `ModifyIndex` is fixed, because a job becomes stable later, without a
    change of its allocations' indexes.
    """
    return replace(job, stable=False, modify_index=job.job_modify_index)


def with_task_ports(allocation: Allocation) -> Allocation:
    """Add the ports of the tasks' networks to the allocation's shared ports.

    Nomad does the same when a single allocation is read.
    """
    resources = allocation.allocated_resources
    added = tuple(
        AllocatedPort(
            label=port.label, value=port.value, to=port.to, host_ip=network.ip
        )
        for _, task in sorted(resources.tasks.items())
        for network in task.networks or ()
        for port in (*(network.dynamic_ports or ()), *(network.reserved_ports or ()))
    )
    if not added:
        return allocation
    shared = replace(resources.shared, ports=(*(resources.shared.ports or ()), *added))
    return replace(allocation, allocated_resources=replace(resources, shared=shared))


def shown_allocated(resources: AllocatedResources) -> AllocatedResources:
    tasks = {
        name: replace(
            task,
            cpu=_TaskCpu(**asdict(task.cpu)),
            memory=_TaskMemory(**asdict(task.memory)),
        )
        for name, task in resources.tasks.items()
    }
    return replace(resources, tasks=tasks)


def shown_metric(metric: AllocMetric) -> AllocMetric:
    """Return placement metrics as they are sent, with 0 or `{}` for fields that are not set.

    Nomad sends null for `ResourcesExhausted`, but our API's description promises a map.
    """
    return replace(
        metric,
        nodes_in_pool=metric.nodes_in_pool or 0,
        resources_exhausted=metric.resources_exhausted or {},
    )


def shown_failures(
    by_group: Mapping[str, AllocMetric] | None,
) -> dict[str, AllocMetric]:
    """Return an evaluation's `FailedTGAllocs`: the metrics of failed placements, by group.

    It is never `null`, on which nomad-tools fails, and never absent, which generated clients refuse.
    """
    return {group: shown_metric(metric) for group, metric in (by_group or {}).items()}


def encode_allocation(allocation: Allocation, job: msgspec.Raw) -> bytes:
    """Return the full JSON of an allocation."""
    resources = allocation.allocated_resources
    return encode(
        FullAllocation(
            id=allocation.id,
            namespace=allocation.namespace,
            eval_id=allocation.eval_id,
            name=allocation.name,
            node_id=allocation.node_id,
            node_name=allocation.node_name,
            job_id=allocation.job_id,
            job=job,
            task_group=allocation.task_group,
            resources=legacy_sum(resources),
            shared_resources=legacy_shared(resources),
            task_resources=legacy_tasks(resources),
            allocated_resources=shown_allocated(resources),
            metrics=allocation.metrics and shown_metric(allocation.metrics),
            desired_status=allocation.desired_status,
            desired_description=allocation.desired_description,
            desired_transition=allocation.desired_transition,
            client_status=allocation.client_status,
            client_description=allocation.client_description,
            task_states=with_messages(allocation.task_states),
            previous_allocation=allocation.previous_allocation,
            next_allocation=allocation.next_allocation,
            deployment_id=allocation.deployment_id,
            deployment_status=allocation.deployment_status,
            reschedule_tracker=allocation.reschedule_tracker,
            followup_eval_id=allocation.followup_eval_id,
            preempted_allocations=allocation.preempted_allocations,
            preempted_by_allocation=allocation.preempted_by_allocation,
            create_index=allocation.create_index,
            modify_index=allocation.modify_index,
            alloc_modify_index=allocation.alloc_modify_index,
            network_status=allocation.network_status,
            alloc_states=allocation.alloc_states,
            waits_for=allocation.waits_for or ABSENT,
            create_time=allocation.create_time,
            modify_time=allocation.modify_time,
        )
    )


def encode_allocation_stub(
    allocation: Allocation,
    *,
    shows_resources: bool = False,
    shows_task_states: bool = True,
) -> bytes:
    """Return the JSON of an allocation's entry in a list."""
    states = with_messages(allocation.task_states) if shows_task_states else None
    return encode(
        AllocationStub(
            id=allocation.id,
            eval_id=allocation.eval_id,
            name=allocation.name,
            namespace=allocation.namespace,
            node_id=allocation.node_id,
            node_name=allocation.node_name,
            job_id=allocation.job_id,
            job_type=allocation.job_type,
            job_version=allocation.job_version,
            task_group=allocation.task_group,
            desired_status=allocation.desired_status,
            desired_description=allocation.desired_description,
            client_status=allocation.client_status,
            client_description=allocation.client_description,
            desired_transition=allocation.desired_transition,
            task_states=states,
            deployment_status=allocation.deployment_status,
            followup_eval_id=allocation.followup_eval_id,
            next_allocation=allocation.next_allocation,
            reschedule_tracker=allocation.reschedule_tracker,
            preempted_allocations=allocation.preempted_allocations,
            preempted_by_allocation=allocation.preempted_by_allocation,
            create_index=allocation.create_index,
            modify_index=allocation.modify_index,
            create_time=allocation.create_time,
            modify_time=allocation.modify_time,
            waits_for=allocation.waits_for or ABSENT,
            allocated_resources=(
                shown_allocated(allocation.allocated_resources)
                if shows_resources
                else ABSENT
            ),
        )
    )


def shown_evaluation(evaluation: Evaluation) -> Evaluation:
    return replace(
        evaluation,
        failed_tg_allocs=shown_failures(evaluation.failed_tg_allocs),
        queued_allocations=evaluation.queued_allocations or {},
    )


def encode_evaluation(evaluation: Evaluation) -> bytes:
    """Return the JSON of an evaluation, in a list as well as alone."""
    return encode(shown_evaluation(evaluation))


# Jobs: in full, as entries of lists, and the answer to a write.


def encode_job(job: Job) -> bytes:
    return encode(shown_job(job))


def encode_job_stub(
    job: Job, summary: JobSummary | None, *, shows_meta: bool = False
) -> bytes:
    return encode(job_stub(job, summary, shows_meta=shows_meta))


def job_stub(job: Job, summary: JobSummary | None, *, shows_meta: bool) -> JobStub:
    """Return a job's entry in the list."""
    return JobStub(
        create_index=job.create_index,
        datacenters=job.datacenters,
        id=job.id,
        job_modify_index=job.job_modify_index,
        job_summary=summary,
        modify_index=job.modify_index,
        name=job.name,
        node_pool=job.node_pool,
        parameterized_job=job.is_parameterized,
        parent_id=job.parent_id,
        periodic=job.periodic is not None,
        priority=job.priority,
        status=job.status,
        status_description=job.status_description,
        stop=job.stop,
        submit_time=job.submit_time,
        type=job.type,
        namespace=job.namespace,
        meta=job.meta if shows_meta and job.meta else ABSENT,
    )


def listed_part(job: Job) -> Job:
    """Return a copy of the job with only the fields that the job list shows to every reader."""
    return Job(
        create_index=job.create_index,
        datacenters=job.datacenters,
        id=job.id,
        job_modify_index=job.job_modify_index,
        modify_index=job.modify_index,
        name=job.name,
        namespace=job.namespace,
        node_pool=job.node_pool,
        parent_id=job.parent_id,
        priority=job.priority,
        status=job.status,
        status_description=job.status_description,
        stop=job.stop,
        submit_time=job.submit_time,
        type=job.type,
    )


def describe_job_write(
    accepted: Accepted,
    applied_index: int,
    *,
    warnings: str = ABSENT,
    unstable: str = "",
) -> JobWritten:
    """Return the answer to a write of a job."""
    return JobWritten(
        eval_create_index=accepted.eval_create_index,
        eval_id=accepted.eval_ids[0] if accepted.eval_ids else "",
        # A periodic or parameterized job that is registered again unchanged is not written.
        # After a restore, its own index may be ahead of this log.
        index=accepted.index or min(accepted.job_modify_index, applied_index),
        job_modify_index=accepted.job_modify_index,
        warnings=warnings,
        unstable=unstable or ABSENT,
    )
