"""The records that an agent and the servers exchange about allocations.

An `Assignment` is an allocation as the agent reads it, and a `Report` is the status that the agent
sends back.
"""

from typing import Final, NamedTuple

from msgspec.structs import replace

from nodestate.model.allocation import (
    CLIENT_TERMINAL,
    PENDING,
    RUN,
    SERVER_TERMINAL,
    AllocatedResources,
    DeploymentStatus,
    DesiredTransition,
    RescheduleTracker,
    TaskState,
    Wait,
)
from nodestate.model.batch import Parameterized
from nodestate.model.deployment import system_update
from nodestate.model.job import Job, JobType, RestartPolicy, TaskGroup
from nodestate.model.node import Record
from nodestate.model.start_first import is_exclusive

_UNNAMED_TASK: Final = "task"
_SECOND_NS: Final = 1_000_000_000
_NO_RESTART: Final = RestartPolicy(mode="fail")
_HEALTH: Final = (10 * _SECOND_NS, 300 * _SECOND_NS)


class AssignedJob(Record, frozen=True, kw_only=True):
    """The version of the job that an allocation runs."""

    type: str = "service"
    name: str = ""
    region: str = ""
    meta: dict[str, str] | None = None
    task_groups: tuple[TaskGroup, ...] | None = None
    parent_id: str = ""
    dispatched: bool = False
    parameterized_job: Parameterized | None = None
    payload: str | None = None


class Assignment(Record, frozen=True, kw_only=True):
    """An allocation as its node's agent reads it, with only the fields that the agent acts on."""

    id: str
    namespace: str = "default"
    name: str = ""
    node_id: str = ""
    job_id: str = ""
    job: AssignedJob | None = None
    task_group: str = ""
    allocated_resources: AllocatedResources | None = None
    desired_status: str = RUN
    desired_transition: DesiredTransition | None = None
    client_status: str = PENDING
    task_states: dict[str, TaskState] | None = None
    deployment_id: str = ""
    deployment_status: DeploymentStatus | None = None
    previous_allocation: str = ""
    reschedule_tracker: RescheduleTracker | None = None
    waits_for: Wait | None = None
    alloc_modify_index: int = 0
    modify_time: int = 0
    removed: bool = False
    """Whether the allocation was removed. Only a partial listing has such entries, and they have no
    other field but the id."""
    fault: str = ""
    """The error, if the allocation could not be decoded. Then only its ids and statuses are set."""

    @property
    def job_in_logs(self) -> dict[str, str]:
        return {"job": self.job_id, "namespace": self.namespace}

    @property
    def is_wanted(self) -> bool:
        """Say whether the allocation should run: on the servers it is neither stopped nor over."""
        is_stopped = self.desired_status in SERVER_TERMINAL
        return not is_stopped and self.client_status not in CLIENT_TERMINAL

    @property
    def is_batch(self) -> bool:
        """Say whether the allocation's tasks are expected to finish."""
        return self.job is not None and self.job.type in (
            JobType.BATCH,
            JobType.SYSBATCH,
        )

    @property
    def is_exclusive(self) -> bool:
        """Say whether two copies of the instance must not run even if a stop hangs."""
        if self.job is None or (group := self.group) is None:
            return False
        return is_exclusive(Job(meta=self.job.meta), group)

    @property
    def group(self) -> TaskGroup | None:
        """Return the allocation's task group, or `None` if its job is no longer known."""
        groups = (self.job.task_groups if self.job else None) or ()
        return next((one for one in groups if one.name == self.task_group), None)

    @property
    def max_run_ns(self) -> int | None:
        """Return the group's `max_run_duration`, if it applies."""
        limit_ns = (self.group.max_run_duration or 0) if self.group else 0
        return limit_ns if self.is_batch and limit_ns > 0 else None

    def as_job(self) -> Job:
        """Return a minimal `Job` with only this group, enough for `jobspec` to read its blocks."""
        return Job(
            name=self.job.name if self.job else "",
            namespace=self.namespace,
            task_groups=(self.group,) if self.group else (),
        )

    @property
    def task_names(self) -> tuple[str, ...]:
        """Return the names of the allocation's tasks; a placeholder if no name is known."""
        group = self.group
        if group is not None and group.tasks:
            return tuple(task.name for task in group.tasks)
        resources = self.allocated_resources
        known = self.task_states or (resources.tasks if resources else None)
        return tuple(sorted(known)) if known else (_UNNAMED_TASK,)

    @property
    def restart_policy(self) -> RestartPolicy:
        group = self.group
        return (group.restart_policy if group else None) or _NO_RESTART

    @property
    def health_ns(self) -> tuple[int, int] | None:
        """Return the minimum healthy time and the healthy deadline.

        `None` if the agent does not judge health: for manual checks, batch work, and a
        system job outside a deployment.
        """
        group = self.group
        if self.job is None or group is None:
            return None
        strategy = group.update if self.deployment_id else group.migrate
        if self.job.type == "system" and self.deployment_id and group.update:
            strategy = system_update(group.update)
        elif self.job.type != "service":
            return None
        if strategy is None:
            return _HEALTH
        if strategy.health_check == "manual":
            return None
        return strategy.min_healthy_time, strategy.healthy_deadline

    @property
    def heeds_checks(self) -> bool:
        """Say whether the allocation is healthy only if its services' checks pass."""
        if (group := self.group) is None:
            return True
        strategy = group.update if self.deployment_id else group.migrate
        return strategy is None or strategy.health_check != "task_states"


class Listing(NamedTuple):
    """One answer to an agent's read of its node's allocations, as of `modify_index`.

    It has all the allocations or, if `is_partial`, only those that have changed.
    """

    modify_index: int
    assignments: list[Assignment]
    cursor: str = ""
    is_partial: bool = False


class Report(Record, frozen=True, kw_only=True):
    """A node's status update for one allocation."""

    id: str
    node_id: str
    client_status: str
    client_description: str
    task_states: dict[str, TaskState]
    deployment_status: DeploymentStatus | None = None

    def shortened(self) -> Report:
        """Return a smaller copy of the report, for when a server has refused this one.

        The copy has the newer half of each task's events or, if there are no events, half of the
        tasks. Successful tasks are dropped first, so that a failed allocation cannot look
        successful.
        """
        if any(task.events for task in self.task_states.values()):
            states = {
                name: replace(task, events=events[(len(events) + 1) // 2 :])
                if (events := task.events)
                else task
                for name, task in self.task_states.items()
            }
        else:
            tasks = sorted(
                self.task_states.items(), key=lambda one: one[1].is_successful
            )
            states = dict(tasks[: len(tasks) // 2])
        return replace(self, task_states=states)
