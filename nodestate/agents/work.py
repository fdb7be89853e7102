"""`Work`, the base class of simulated and real allocations on a node.

It tracks an allocation's task states, health and service instances, and which changes the servers
have not been told yet.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from nodestate.agents.assignments import Assignment, Report
from nodestate.agents.services import Offered, offered_by
from nodestate.agents.tasks import (
    DEAD,
    has_timed_out,
    noted,
)
from nodestate.model.allocation import (
    CLIENT_TERMINAL,
    COMPLETE,
    FAILED,
    PENDING,
    RUNNING,
    TIMED_OUT,
    UNKNOWN,
    DeploymentStatus,
    TaskState,
)

DESCRIPTIONS: Final = {
    PENDING: "No tasks have started",
    RUNNING: "Tasks are running",
    COMPLETE: "All tasks have completed",
    FAILED: "Failed tasks",
}


class Serving(NamedTuple):
    """The inputs from which an allocation's service instances are computed.

    When they change, the agent registers the instances again.
    """

    alloc_modify_index: int
    owners: tuple[str, ...]
    """The tasks whose services are to be registered. The group's services are registered too,
    unless this is empty."""
    variables: Mapping[str, Mapping[str, str]] = {}
    """Each task's environment, including the variables that its templates have rendered."""
    statuses: Mapping[str, str] | None = None
    """The check status of each instance that has checks, by instance id; `None` on a simulated
    node."""


NOT_SERVING: Final = Serving(0, ())


class Registration:
    """Tracks which of an allocation's service instances the servers' registry has, or may have.

    An instance counts from the moment it is sent, because a call that fails may still be applied.
    """

    def __init__(self) -> None:
        self.confirmed = NOT_SERVING
        self.instance_ids: set[str] = set()
        self.owners: set[str] = set()
        """The tasks to which the instances in `instance_ids` belong; `GROUP` stands for the
        group."""
        self.has_served = False
        """Whether the allocation has ever had instances. A restored snapshot may bring those
        back."""
        self.is_inherited = False
        """Whether the registry may also have instances that an earlier agent registered."""

    def differs_from(self, serving: Serving) -> bool:
        is_same = serving == self.confirmed and self.owners <= {*serving.owners}
        return self.is_inherited or not is_same

    def begin(self, serving: Serving, instance_ids: set[str]) -> None:
        """Record instances that are about to be sent."""
        if instance_ids:
            self.has_served = True
            self.instance_ids |= instance_ids
            self.owners.update(serving.owners)

    def confirm(self, serving: Serving) -> None:
        self.confirmed, self.is_inherited = serving, False
        self.owners.intersection_update(serving.owners)


class Work(ABC):
    """One allocation on its node, simulated or real, as the node's agent drives it.

    The agent passes in the servers' changes with `see`, calls `advance` when a step is due, and
    sends the result of `report`. All times are Unix nanoseconds.
    """

    def __init__(self, assignment: Assignment) -> None:
        self.assignment = assignment
        self.client_status = assignment.client_status
        self._tasks: dict[str, TaskState] = dict(assignment.task_states or {})
        self._health = assignment.deployment_status
        self._reconnected_index = -1
        self._revision = 0
        self._reported_revision = 0
        self._service_faults = ""
        self.registration = Registration()

    @abstractmethod
    def stop(self, now_ns: int) -> None:
        """Begin to stop the tasks; harmless if they are stopping or over."""

    def drop(self, now_ns: int) -> None:
        """Stop the allocation, because the servers have forgotten it or its node."""
        self.stop(now_ns)

    @property
    @abstractmethod
    def is_stopping(self) -> bool:
        """Say whether the allocation's tasks have been told to stop."""

    @property
    def due_at_ns(self) -> int | None:
        """Return when `advance` has something to do next, `None` if never."""
        return None

    @property
    def is_over(self) -> bool:
        """Say whether the allocation has ended, so that nothing of it runs on the node."""
        return self.client_status in CLIENT_TERMINAL

    @property
    def is_timed_out(self) -> bool:
        """Say whether the allocation was stopped for exceeding `max_run_duration`."""
        return has_timed_out(self._tasks.values())

    @property
    def may_have_ended(self) -> bool:
        """Say whether the allocation may be about to report that it has ended."""
        return False

    @property
    def is_unreported(self) -> bool:
        """Say whether the allocation has changes that the servers have not accepted yet."""
        return self._revision != self._reported_revision

    @property
    def has_service_news(self) -> bool:
        """Say whether the allocation's service instances have to be registered or removed."""
        return self.registration.differs_from(self.serving())

    @property
    def has_urgent_news(self) -> bool:
        """Say whether a change should be sent at once, because a service may be down until then."""
        return False

    @property
    def is_settled(self) -> bool:
        """Say whether the allocation has ended, and the servers know all about it.

        A settled allocation needs no attention until the servers send a change.
        """
        return (
            self.is_over
            and not (self.is_unreported or self.has_service_news)
            and not self._is_misjudged_by(self.assignment)
        )

    @abstractmethod
    def serving(self) -> Serving:
        """Return the current inputs of the service instances, for `offered` and `confirm_services`.

        They include the allocation's modify index. The servers raise that index when the registry
        may lack the instances, and so make the agent register them again.
        """

    def offered(self, serving: Serving, node: Mapping[str, Any]) -> Offered:
        return offered_by(
            self.assignment, serving.owners, node, serving.variables, serving.statuses
        )

    def confirm_services(
        self, serving: Serving, faults: Sequence[str], now_ns: int
    ) -> None:
        """Record what the registry was told; new faults become a task event."""
        self.registration.confirm(serving)
        if (text := "; ".join(faults)) and text != self._service_faults:
            self._service_faults = text
            self._change_tasks(lambda task: noted(task, now_ns, "Service", text))
            self._revision += 1

    def see(self, assignment: Assignment, now_ns: int) -> None:
        """Take in the servers' latest version of the allocation, and stop it if they say so."""
        if assignment.deployment_id != self.assignment.deployment_id:
            # This is an in-place update: the tasks run on, and their health is judged again.
            self._health = None
        self.assignment = assignment
        index = assignment.alloc_modify_index
        if assignment.client_status == UNKNOWN and index != self._reconnected_index:
            self._reconnected_index = index
            self._change_tasks(
                lambda task: noted(task, now_ns, "Reconnected", "Client reconnected")
            )
            self._revision += 1
        if not self.is_unreported and self._is_misjudged_by(assignment):
            self._revision += 1
        if not assignment.is_wanted:
            self.stop(now_ns)

    def _is_misjudged_by(self, assignment: Assignment) -> bool:
        """Say whether the servers' `assignment` lacks the status or the health that was reported.

        That happens if they marked the allocation lost while the node was away, or restored a
        snapshot.
        """
        if (self.client_status, assignment.client_status) == (COMPLETE, FAILED):
            return False  # a restore has undone the stop that cut the work short
        if assignment.client_status != self.client_status:
            return True
        own, known = self._health, assignment.deployment_status or DeploymentStatus()
        if own is None or not is_judged(own):
            return False
        return not is_judged(known) or own.checks != known.checks

    def advance(self, now_ns: int) -> None:  # noqa: B027  real work has its own timers
        """Take the steps that are due by now."""

    def report(self) -> tuple[Report, int]:
        """Return a report, and its revision to pass to `confirm`."""
        description = DESCRIPTIONS[self.client_status]
        if self.client_status == COMPLETE and self.is_timed_out:
            description = TIMED_OUT
        elif self.client_status == PENDING and (wait := self.assignment.waits_for):
            description = wait.text
        report = Report(
            id=self.assignment.id,
            node_id=self.assignment.node_id,
            client_status=self.client_status,
            client_description=description,
            task_states=self._tasks,
            deployment_status=self._health,
        )
        return report, self._revision

    def confirm(self, revision: int) -> None:
        """Record that the servers have accepted this revision."""
        self._reported_revision = max(self._reported_revision, revision)

    def _change_tasks(self, change: Callable[[TaskState], TaskState]) -> None:
        """Apply `change` to each task that is not dead."""
        self._tasks = {
            name: task if task.state == DEAD else change(task)
            for name, task in self._tasks.items()
        }


def is_judged(status: DeploymentStatus | None) -> bool:
    return status is not None and status.healthy is not None


StartWork = Callable[[Assignment, Callable[[], None]], Work]
"""Creates the `Work` for an assignment. The `Work` calls the second argument whenever it changes
outside `advance`."""
