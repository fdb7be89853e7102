"""Validates periodic, parameterized and sysbatch jobs, and warns of what has no effect in them."""

import posixpath
from collections.abc import Iterator
from typing import Final

from nodestate.languages.cron import find_zone, spec_fault
from nodestate.model.batch import (
    CRON,
    PAYLOAD_FORBIDDEN,
    PAYLOAD_OPTIONAL,
    PAYLOAD_REQUIRED,
    Parameterized,
    Periodic,
)
from nodestate.model.decoding import value_at
from nodestate.model.job import Job, JobType, Task
from nodestate.model.text import fault_list, quoted

SPECS_MAX: Final = 64
SPEC_CHARACTERS_MAX: Final = 2048
"""The maximum total length of a job's cron specs, which are parsed on the event loop."""

CRON_IS_DEPRECATED: Final = (
    "cron is deprecated and may be removed in a future release. Use crons instead"
)
_ONLY_BATCH: Final = 'can only be used with "batch" or "sysbatch" scheduler'


def validate_parent(job: Job) -> Iterator[str]:
    """Yield the faults of a job's `Periodic` and `ParameterizedJob`."""
    if job.periodic is not None:
        if not job.type.runs_to_completion:
            yield f"Periodic {_ONLY_BATCH}"
        if job.periodic.enabled and (faults := list(_validate_periodic(job.periodic))):
            yield fault_list(faults)
    if job.parameterized_job is not None:
        if not job.type.runs_to_completion:
            yield f"Parameterized job {_ONLY_BATCH}"
        if faults := list(_validate_parameterized(job.parameterized_job)):
            yield fault_list(faults)
        for group in job.task_groups:
            for task in group.tasks:
                if fault := _payload_fault(task):
                    yield f"Task {task.name}: Dispatch Payload validation failed: {fault}"


def _validate_periodic(periodic: Periodic) -> Iterator[str]:
    specs, zone = periodic.all_specs, periodic.time_zone
    if periodic.spec and periodic.specs:
        yield "Only cron or crons may be used"
    if not specs:
        yield "Must specify a spec"
    if find_zone(zone) is None:
        yield f"Invalid time zone {quoted(zone)}: unknown time zone {zone}"
    if periodic.spec_type != CRON:
        yield f"Unknown periodic specification type {quoted(periodic.spec_type)}"
    elif len(specs) > SPECS_MAX:
        yield f"Job has {len(specs)} cron specs, at most {SPECS_MAX} are allowed"
    elif (length := sum(map(len, specs))) > SPEC_CHARACTERS_MAX:
        yield (
            f"Cron specs have {length} characters, "
            f"at most {SPEC_CHARACTERS_MAX} are allowed"
        )
    else:
        for spec in specs:
            if fault := spec_fault(spec):
                yield f"Invalid cron spec {quoted(spec)}: {fault}"


def _validate_parameterized(block: Parameterized) -> Iterator[str]:
    if block.payload not in (PAYLOAD_OPTIONAL, PAYLOAD_REQUIRED, PAYLOAD_FORBIDDEN):
        yield f"Unknown payload requirement: {quoted(block.payload)}"
    both = {*(block.meta_required or ())} & {*(block.meta_optional or ())}
    if both:
        yield (
            "Required and optional meta keys should be disjoint. "
            f"Following keys exist in both: [{' '.join(sorted(both))}]"
        )


def _payload_fault(task: Task) -> str:
    written = _written_file(task)
    if not isinstance(written, str) or "\0" in written:
        return "File must be the name of a file"
    # Two levels up from `local` is the allocation's directory.
    if posixpath.normpath(f"task/local/{written}").partition("/")[0] == "..":
        return "destination escapes allocation directory"
    return ""


def payload_file(task: Task) -> str:
    """Return the path of a task's payload file, relative to `local/`; `""` if unset or invalid."""
    return "" if _payload_fault(task) else str(_written_file(task))


def _written_file(task: Task) -> object:
    """Return the `File` of a task's `DispatchPayload`, or `None` if that block is not an object.

    The block is stored as it was sent, so its key may be in any letter case, and its value of any
    type.
    """
    block = task.dispatch_payload or {}
    return (value_at(block, "File") or "") if isinstance(block, dict) else None


def batch_warnings(job: Job) -> Iterator[str]:
    """Warn that a periodic job's `Spec` is deprecated, and of what a sysbatch job ignores."""
    if job.periodic is not None and job.periodic.spec:
        yield CRON_IS_DEPRECATED
    if job.type is not JobType.SYSBATCH:
        return
    groups = job.task_groups
    if (
        job.affinities
        or job.spreads
        or any(one.affinities or one.spreads for one in groups)
        or any(task.affinities for one in groups for task in one.tasks)
    ):
        yield "Affinities and spreads have no effect: a sysbatch job runs on every node"
    policies = (one.reschedule_policy for one in groups)
    if any(one and (one.attempts or one.unlimited) for one in policies):
        yield "A reschedule policy has no effect: a sysbatch job runs once on each node"
