"""Replicated settings of the cluster, among them the version of the state."""

from typing import Annotated, ClassVar, Final

from msgspec import UNSET, UnsetType

from nodestate.model.clock_steps import ClockStep
from nodestate.model.node import Record
from nodestate.model.versions import CLOCK_STEPS_VERSION, LATER_FIELDS_VERSION, Since

FIRST_INDEX: Final = 1
"""The index at which the cluster was formed, and that of unchanged settings."""
VOTERS_KEPT_MIN: Final = 3
"""A dead voter stays a member if fewer voters than this would be left."""
MAX_TRAILING_LOGS: Final = 250
BINPACK: Final = "binpack"
SPREAD: Final = "spread"

VERSION: Final = "version"
AUTOPILOT: Final = "autopilot"
SCHEDULER: Final = "scheduler"
CLOCK: Final = "clock"


class EarlyJob(Record, frozen=True, kw_only=True):
    """A job from before state version 7, and how many of its versions date from before then."""

    create_index: int = 0
    version_count: int = 0


class StateVersion(Record, frozen=True, kw_only=True, tag=VERSION):
    """The version of the rules by which entries are applied; 0 without this record.

    An old command must have the same effect on replay, and on servers of two releases. So
    new rules start at the entry that raises `number`, which the leader proposes once every
    server knows them.
    """

    kind: ClassVar[str] = VERSION

    number: int = 0
    create_index: int = 0
    modify_index: int = 0
    agent_index_offset: Annotated[int | UnsetType, Since(4)] = UNSET
    """Set by a restore: see `State.agent_index_offset`."""
    expired_keys_index: Annotated[int | UnsetType, Since(4)] = UNSET
    """Idempotency keys first used at or before this index have expired."""
    restore_index: Annotated[int | UnsetType, Since(5)] = UNSET
    """The entry that finished the last restore: see `fsm.disconnects.is_unconfirmed`."""
    later_fields_index: Annotated[int, Since(8)] = 0
    """The index of the entry that raised `number` to 7 or beyond, or of some later entry."""
    early_jobs: Annotated[dict[str, EarlyJob] | UnsetType, Since(9)] = UNSET
    """The jobs that are older than state version 7, keyed by `job_text`; set by a restore.

    Restored jobs have the indexes of another log, which cannot be compared with
    `later_fields_index`.
    """

    @property
    def early_before_index(self) -> int:
        """Return the index at which state version 7 began, or a later one; 0 before that version.

        No job was stored by the older rules, those of release 0.3.0, after that index.
        """
        if self.number == LATER_FIELDS_VERSION:
            return self.modify_index  # set by the raise to 7, or by a later entry
        return self.later_fields_index


class ClockSteps(Record, frozen=True, kw_only=True, tag=CLOCK):
    """The last steps of the cluster's time, the oldest first.

    The two lists differ only after a restore, which replaces the records but not the history.
    """

    kind: ClassVar[str] = CLOCK

    steps: Annotated[tuple[ClockStep, ...], Since(CLOCK_STEPS_VERSION)] = ()
    """The steps between the records' times: those of a restored backup, its age, and all since."""
    logged: Annotated[tuple[ClockStep, ...], Since(CLOCK_STEPS_VERSION)] = ()
    """The steps between the times of this cluster's log, and so of its history."""
    create_index: Annotated[int, Since(CLOCK_STEPS_VERSION)] = 0
    modify_index: Annotated[int, Since(CLOCK_STEPS_VERSION)] = 0


class AutopilotSettings(Record, frozen=True, kw_only=True, tag=AUTOPILOT):
    """Autopilot's settings: when a server counts as healthy, and what the leader does by itself.

    Durations are nanoseconds. A `last_contact_threshold` of 0 is the shortest election
    timeout, which each server has in its own settings.
    """

    kind: ClassVar[str] = AUTOPILOT

    cleanup_dead_servers: bool = False
    last_contact_threshold: int = 0
    max_trailing_logs: int = MAX_TRAILING_LOGS
    server_stabilization_time: int = 0
    create_index: int = FIRST_INDEX
    modify_index: int = FIRST_INDEX


class Preemption(Record, frozen=True, kw_only=True):
    """Which job types may preempt others in Nomad. Here the flags are only stored and shown."""

    batch_scheduler_enabled: bool = False
    service_scheduler_enabled: bool = False
    sys_batch_scheduler_enabled: bool = False
    system_scheduler_enabled: bool = False


class SchedulerSettings(Record, frozen=True, kw_only=True, tag=SCHEDULER):
    """The scheduling algorithm, and switches that pause registrations and evaluations."""

    kind: ClassVar[str] = SCHEDULER

    scheduler_algorithm: str = BINPACK
    reject_job_registration: bool = False
    pause_eval_broker: bool = False
    create_index: int = FIRST_INDEX
    modify_index: int = FIRST_INDEX
    memory_oversubscription_enabled: Annotated[bool, Since(5)] = False
    """Whether new allocations get their tasks' `memory_max_mb`."""
    preemption_config: Annotated[Preemption, Since(6, is_optional=True)] = Preemption()


ChosenSetting = AutopilotSettings | SchedulerSettings
"""The settings that operators change; one that was never written has its defaults."""
Setting = StateVersion | ClockSteps | ChosenSetting
"""Any record of the settings table, in which its `kind` is its key."""
