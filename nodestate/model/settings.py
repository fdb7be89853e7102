"""Replicated settings of the cluster, and the versions of the state."""

from typing import ClassVar, Final

from msgspec import UNSET, UnsetType

from nodestate.model.node import Record

NODE_POOLS_VERSION: Final = 1
"""Adds node pools."""
SETTINGS_VERSION: Final = 2
"""Adds the autopilot and scheduler settings."""
PERMITS_VERSION: Final = 3
"""Adds permits to agents' writes. A restore no longer allows another ACL bootstrap, and an
agent with a wrong secret uses up no idempotency key."""
SECOND_RELEASE_VERSION: Final = 4
"""Adds deployments, scaling and datacenter patterns. Only the leader expires idempotency
keys."""
LATEST_VERSION: Final = 4
"""The newest version of the state that this code knows."""

FIRST_INDEX: Final = 1
"""The index at which the cluster was formed, and that of unchanged settings."""
MAX_TRAILING_LOGS: Final = 250
BINPACK: Final = "binpack"
SPREAD: Final = "spread"

VERSION: Final = "version"
AUTOPILOT: Final = "autopilot"
SCHEDULER: Final = "scheduler"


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
    agent_index_offset: int | UnsetType = UNSET
    """Set by a restore: see `State.agent_index_offset`."""
    expired_keys_index: int | UnsetType = UNSET
    """Idempotency keys first used at or before this index have expired."""


class AutopilotSettings(Record, frozen=True, kw_only=True, tag=AUTOPILOT):
    """What the leader does about servers by itself, and which it calls healthy.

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


class SchedulerSettings(Record, frozen=True, kw_only=True, tag=SCHEDULER):
    """The scheduling algorithm, and switches that pause registrations and evaluations."""

    kind: ClassVar[str] = SCHEDULER

    scheduler_algorithm: str = BINPACK
    reject_job_registration: bool = False
    pause_eval_broker: bool = False
    create_index: int = FIRST_INDEX
    modify_index: int = FIRST_INDEX


ChosenSetting = AutopilotSettings | SchedulerSettings
"""The settings that operators change; one that was never written has its defaults."""
Setting = StateVersion | ChosenSetting
"""Each is kept under its `kind`."""
