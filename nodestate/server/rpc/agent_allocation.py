"""Converts an allocation to the form in which Nomad's agent gets it from `Alloc.GetAllocs`.

An agent trusts its servers. It crashes on an allocation without `Job`, `AllocatedResources`
or a task's `LogConfig`, and one value that does not fit its Go type makes it reject every
allocation of the reply. So nothing that a user wrote goes out unchecked.
"""

from base64 import b64decode
from functools import lru_cache
from typing import Any, Final

import cramjam
import msgspec
from msgspec.structs import replace

from nodestate.jobspec.agent_support import why_unsupported
from nodestate.jobspec.batch import payload_file
from nodestate.jobspec.blocks import (
    Blocks,
    JobBlocks,
    JobService,
    blocks_of,
)
from nodestate.jobspec.defaults import KILL_TIMEOUT_NS
from nodestate.jobspec.later_fields import without_later_fields
from nodestate.model.allocation import (
    Allocation,
    legacy_shared,
    legacy_sum,
    legacy_tasks,
)
from nodestate.model.job import Job, Task, TaskGroup

INT64_MAX: Final = 2**63 - 1
JOBS_KEPT_MAX: Final = 64
"""Size of the cache of converted jobs: a group's allocations are fetched at about the same time."""

_NOT_IN_NOMAD: Final = (
    "JobType", "JobPriority", "NodeKey", "JobCreateIndex", "JobVersion", "JobModifyIndex",
    "ConfirmedRestore", "WaitsFor",
)  # fmt: skip


def for_agent(allocation: Allocation, job: Job) -> dict[str, Any]:
    """Return the allocation and the job version that it runs, as a map for `codec.encode`.

    The job has only the allocation's own task group, and never lacks that group: an agent crashes
    when it stops an allocation whose group is missing, or looks for that allocation's predecessor.
    """
    resources = allocation.allocated_resources
    sent = _fields(allocation)
    for name in _NOT_IN_NOMAD:
        sent.pop(name, None)
    sent["Job"], is_supported = _job(blocks_of(job), allocation.task_group)
    states = (allocation.task_states or {}).values()
    if not is_supported and not any(state.started_at.ns for state in states):
        # The scheduler places no group that agents cannot run. If such a group was placed all the
        # same, it must not start: an agent fails an allocation whose tasks have no resources.
        resources = replace(resources, tasks={})
        sent["AllocatedResources"] = resources
    # Reschedule delays are computed, and may exceed 64 bits. All other numbers were
    # range-checked when they came in, or are sums that fit on a node.
    sent["RescheduleTracker"] = _plain(allocation.reschedule_tracker)
    sent["Resources"] = legacy_sum(allocation.allocated_resources)
    sent["SharedResources"] = legacy_shared(resources)
    sent["TaskResources"] = legacy_tasks(resources)
    return sent


def _fields(record: msgspec.Struct) -> dict[str, Any]:
    fields = zip(
        record.__struct_encode_fields__, msgspec.structs.astuple(record), strict=True
    )
    return {key: value for key, value in fields if value is not msgspec.UNSET}


@lru_cache(maxsize=JOBS_KEPT_MAX)
def _job(view: JobBlocks, group_name: str) -> tuple[dict[str, Any], bool]:
    """Return the job with one group, and whether agents can run that group."""
    job = view.job
    group = job.group(group_name) or TaskGroup(name=group_name)
    is_supported = not why_unsupported(job, group)
    # Agents read no affinities and spreads, and decode their weights into 8 bits.
    job = replace(
        job,
        task_groups=(_group(job, group),),
        affinities=None,
        spreads=None,
        explicit_update=msgspec.UNSET,
        strict=msgspec.UNSET,
    )
    sent: dict[str, Any] = _plain(without_later_fields(job))
    if job.dispatched:
        payload = b64decode(job.payload or "")
        sent["Payload"] = bytes(cramjam.snappy.compress_raw(payload))
    return sent, is_supported


def _group(job: Job, group: TaskGroup) -> TaskGroup:
    view, disconnect = blocks_of(job), group.on_disconnect
    return replace(
        group,
        tasks=tuple(
            _task(job, group, task, view.of(group, task)) for task in group.tasks
        ),
        services=_services(view.of(group)),
        max_client_disconnect=disconnect.lost_after or None,
        stop_after_client_disconnect=disconnect.stop_on_client_after,
        affinities=None,
        spreads=None,
        scaling=None,
    )


def _task(job: Job, group: TaskGroup, task: Task, blocks: Blocks) -> Task:
    # If either limit is 0, the agent starts a new log file a thousand times a second.
    logs = replace(
        task.log_config,
        max_files=max(task.log_config.max_files, 1),
        max_file_size_mb=max(task.log_config.max_file_size_mb, 1),
    )
    return replace(
        task,
        log_config=logs,
        restart_policy=task.restart_policy or group.restart_policy,
        config=task.config if isinstance(task.config, dict) else None,
        services=_services(blocks),
        templates=blocks.templates or None,
        artifacts=blocks.artifacts or None,
        volume_mounts=blocks.volume_mounts or None,
        kill_timeout=task.kill_timeout or KILL_TIMEOUT_NS,
        vault=None,
        csi_plugin_config=None,
        affinities=None,
        dispatch_payload={"File": payload_file(task)} if job.dispatched else None,
    )


def _services(blocks: Blocks) -> list[JobService] | None:
    return [replace(one, connect=None) for one in blocks.services] or None


def _plain(value: Any) -> Any:
    """Convert records to dicts, recursively, and cap integers at `INT64_MAX`.

    `msgspec.to_builtins` will not do: it cannot pass a `Timestamp` through unchanged.
    """
    if isinstance(value, str):
        return str(value)  # also turns a string enum into a plain string
    if type(value) is int:
        return min(value, INT64_MAX)
    if isinstance(value, msgspec.Struct):
        value = _fields(value)
    if isinstance(value, dict):
        return {key: _plain(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(each) for each in value]
    return value
