"""What the servers are told of an allocation: its last saved record, and nothing newer."""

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
    """Take nothing back that only the servers know; `known` is their latest version."""
    record = merged(saved, known.task_states or {})
    is_current = record.assignment.deployment_id == known.deployment_id
    return Progress(
        record.client_status,
        {name: one.state for name, one in record.tasks.items()},
        record.health if is_current else None,
    )
