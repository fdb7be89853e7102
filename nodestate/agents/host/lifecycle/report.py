"""What an agent reports about an allocation: its last saved record, never unsaved changes."""

from typing import NamedTuple

from nodestate.agents.assignments import Assignment
from nodestate.agents.host.lifecycle.inputs import merged
from nodestate.agents.host.lifecycle.record import AllocationRecord
from nodestate.model.allocation import DeploymentStatus, TaskState


class Progress(NamedTuple):
    """The parts of a report that come from the record."""

    client_status: str
    task_states: dict[str, TaskState]
    health: DeploymentStatus | None


def progress_of(saved: AllocationRecord, known: Assignment) -> Progress:
    """Return what to report from the saved record; `known` is the servers' latest version.

    Where the servers' state of a task is further on than the saved one, theirs is reported, so a
    report never takes a task back. Health is left out if it was judged for another deployment.
    """
    record = merged(saved, known.task_states or {})
    is_current = record.assignment.deployment_id == known.deployment_id
    return Progress(
        record.client_status,
        {name: one.state for name, one in record.tasks.items()},
        record.health if is_current else None,
    )
