"""The record of an allocation: all that its node's agent knows of it, and saves on disk.

Agents of later releases read saved records, so fields may only be added. Times in seconds are those
of the monotonic clock, and hold only within one boot.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from nodestate.agents.assignments import Assignment
from nodestate.agents.tasks import DEAD
from nodestate.model.allocation import (
    COMPLETE,
    FAILED,
    PENDING,
    RUNNING,
    DeploymentStatus,
    TaskState,
)
from nodestate.model.job import POSTSTART, POSTSTOP, PRESTART, Task
from nodestate.model.node import Record

START_ORDER: Final = (PRESTART, "", POSTSTART)
"""The lifecycle hooks in the order in which their tasks start; `""` stands for the main tasks."""


class Now(NamedTuple):
    """One moment, on the monotonic clock and on the wall clock."""

    monotonic_s: float
    wall_ns: int


class RunPhase(StrEnum):
    """Whether a task has a run (a process or a container) on the machine."""

    IDLE = "idle"
    SOUGHT = "sought"
    """The driver is being asked for a run that an earlier agent may have left."""
    STARTING = "starting"
    RUNNING = "running"


class StopCause(StrEnum):
    """Why a task's run was told to stop, which decides what becomes of the task afterwards."""

    ALLOCATION = "allocation"
    RESTART = "restart"
    """The task starts again at once, and the restart policy does not count that."""
    CHECK = "check"
    """The run has failed, whatever its exit code."""


class StopStage(StrEnum):
    """The stages of every stop, in order."""

    UNLISTING = "unlisting"
    DELAYING = "delaying"
    SIGNALLING = "signalling"
    SIGNALLED = "signalled"
    KILLED = "killed"


class Stop(Record, frozen=True, kw_only=True):
    """A stop that is under way, of one task or of the whole group.

    `since_s` is when the current stage began, except that `KILLED` keeps the time of the signal. A
    group's stop goes no further than `SIGNALLING`; from there, each of its tasks has its own stop.
    """

    cause: StopCause = StopCause.ALLOCATION
    stage: StopStage = StopStage.UNLISTING
    since_s: float

    @property
    def is_waiting(self) -> bool:
        """Say whether no signal can have been sent yet."""
        return self.stage in (StopStage.UNLISTING, StopStage.DELAYING)


class TaskRecord(Record, frozen=True, kw_only=True):
    """One task's part of the record: its reported state, its run, and its count of failures."""

    state: TaskState
    phase: RunPhase = RunPhase.IDLE
    run_id: str = ""
    network: Mapping[str, str] = {}
    """The run's `network_variables`, saved because the driver may not answer the next agent."""
    ended_run_ids: tuple[str, ...] = ()
    """The latest runs whose exits have been counted. A power cut may bring back the remains of such
    a run, whose exit must not count again."""
    started_s: float = 0.0
    stop: Stop | None = None
    not_before_s: float = 0.0
    """When the next start is due; during a start, when that began."""
    interval_began_s: float = 0.0
    failure_count: int = 0

    @property
    def is_dead(self) -> bool:
        return self.state.state == DEAD

    @property
    def is_killed(self) -> bool:
        return self.stop is not None and self.stop.stage is StopStage.KILLED

    @property
    def is_up(self) -> bool:
        """Say whether the task runs, and has not been told to stop."""
        return self.phase is RunPhase.RUNNING and self.stop is None and not self.is_dead


class Taker(Record, frozen=True, kw_only=True):
    """The allocation on another node that has been sent the whole of a disk."""

    id: str
    node_name: str


class AllocationRecord(Record, frozen=True, kw_only=True):
    """All that the agent knows of an allocation: enough to run it while no server answers."""

    assignment: Assignment
    node_pool: str = ""
    tasks: Mapping[str, TaskRecord]
    is_trusted: bool = False
    """Whether the next agent may start tasks before a server has answered."""
    has_begun: bool = False
    """Whether the allocation was allowed to start tasks. If so, its poststop tasks run at its
    end."""
    began_s: float | None = None
    """From when `max_run_duration` counts; after a reboot it may be negative."""
    is_timed_out: bool = False
    hook_count: int = 1
    """How many entries of `START_ORDER`, from the first on, may start their tasks."""
    is_unwanted: bool = False
    is_lost: bool = False
    dropped_s: float | None = None
    """When the servers were found to have forgotten the allocation."""
    abandoned_ns: int = 0
    """The same on the wall clock, but only if the allocation had not ended by then."""
    taker: Taker | None = None
    """Set once the disk is handed over. The copy on this node is then out of date."""
    earlier_ids: tuple[str, ...] = ()
    """If the disk was copied to this node: the allocations that it comes from, the latest first."""
    ttl_end_s: float | None = None
    """When the node's last heartbeat TTL ends; set only for a group with `stop_on_client_after`.
    That limit counts from this time, even after the agent has restarted."""
    is_interrupted: bool = False
    """The agent is ending without keeping its tasks, which stay `pending`."""
    is_from_earlier_boot: bool = False
    """Whether no task has been started since the machine booted. If so, none runs, whatever a
    driver will say."""
    is_restarting: bool = False
    stop: Stop | None = None
    health: DeploymentStatus | None = None
    judged_from_s: float | None = None
    passed_check_ids: tuple[str, ...] | None = ()
    """The ids of the checks of Consul services that have passed; no other such check may restart a
    task. This is for an allocation that may have begun under an agent that ran no such checks.
    `None` sets no limit."""
    is_over: bool = False
    """Whether the allocation has ended and none of its runs is left. The servers then give its
    ports to others at once."""

    @property
    def specs(self) -> tuple[Task, ...]:
        """Return the newest version of each task."""
        group = self.assignment.group
        return group.tasks if group else ()

    @property
    def is_sticky(self) -> bool:
        """Say whether the allocation's disk passes to its replacement on this node."""
        group = self.assignment.group
        disk = group.ephemeral_disk if group else None
        return disk is not None and (disk.sticky or disk.migrate)

    @property
    def migrates(self) -> bool:
        """Say whether the allocation's disk also passes from node to node."""
        group = self.assignment.group
        return group is not None and group.ephemeral_disk.migrate

    @property
    def has_run_here(self) -> bool:
        """Say whether a task has run on this node, as far as the record knows.

        `has_begun` does not tell that, since it may come from the task states in a restored
        snapshot.
        """
        return any(one.run_id or one.ended_run_ids for one in self.tasks.values())

    @property
    def finished_ns(self) -> int:
        return max((one.state.finished_at.ns for one in self.tasks.values()), default=0)

    @property
    def failed_name(self) -> str:
        return next((name for name, one in self.tasks.items() if one.state.failed), "")

    @property
    def is_sought(self) -> bool:
        return any(one.phase is RunPhase.SOUGHT for one in self.tasks.values())

    @property
    def client_status(self) -> str:
        if self.is_over:
            is_failed = self.failed_name or not (self.tasks or self.is_unwanted)
            return FAILED if is_failed else COMPLETE
        states = {one.state.state for one in self.tasks.values()}
        is_running = RUNNING in states or (states == {DEAD} and self.has_begun)
        return RUNNING if is_running else PENDING

    def spec(self, name: str) -> Task:
        return next(one for one in self.specs if one.name == name)

    def with_task(self, name: str, **changes: Any) -> AllocationRecord:
        task = replace(self.tasks[name], **changes)
        return replace(self, tasks={**self.tasks, name: task})


def broken_invariants(record: AllocationRecord) -> list[str]:
    """Name the combinations of flags and phases in the record that must never occur."""
    phases = {one.phase for one in record.tasks.values()}
    has_run = not phases.isdisjoint({RunPhase.STARTING, RunPhase.RUNNING})
    is_forgotten = record.is_lost or record.dropped_s is not None
    broken = {
        "over, with a run": record.is_over and has_run,
        "not begun, with a run": has_run and not record.has_begun,
        "lost or dropped, but wanted": is_forgotten and not record.is_unwanted,
        "interrupted, but trusted": record.is_interrupted and record.is_trusted,
    }
    return [text for text, is_broken in broken.items() if is_broken]


def hook_of(spec: Task) -> str:
    return spec.lifecycle.hook if spec.lifecycle else ""


def is_sidecar(spec: Task) -> bool:
    return bool(spec.lifecycle and spec.lifecycle.sidecar) and hook_of(spec) != POSTSTOP


def runs_once(spec: Task) -> bool:
    return bool(hook_of(spec)) and not is_sidecar(spec)
