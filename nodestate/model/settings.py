"""Settings of the whole cluster: a record of each kind, in the log like all else."""

from typing import ClassVar, Final

from msgspec import UNSET, UnsetType

from nodestate.model.node import Record

NODE_POOLS_VERSION: Final = 1
"""From this version of the state on there are node pools, and jobs keep to them."""
SETTINGS_VERSION: Final = 2
"""From this version of the state on autopilot and the scheduler can be set."""
PERMITS_VERSION: Final = 3
"""From this version of the state on what agents change has a permit as well, a restore
opens no bootstrap, and an agent whose secret is wrong uses up no idempotency key."""
SECOND_RELEASE_VERSION: Final = 4
"""From this version of the state on there are deployments and scaling, a job's
datacenters may be patterns, and only the leader expires idempotency keys."""
LATEST_VERSION: Final = 4
"""The newest version of the state that this code knows."""

FIRST_INDEX: Final = 1
"""At which the cluster was formed, and with it the settings that nobody has changed."""
MAX_TRAILING_LOGS: Final = 250
BINPACK: Final = "binpack"
SPREAD: Final = "spread"

VERSION: Final = "version"
AUTOPILOT: Final = "autopilot"
SCHEDULER: Final = "scheduler"


class StateVersion(Record, frozen=True, kw_only=True, tag=VERSION):
    """By which rules entries are applied: 0 where there is no such record.

    What an old command does must not change for whoever replays it, nor while servers of
    two releases apply it side by side. So new rules hold from that entry on that raises
    this number, which is proposed once every server knows them.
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
    """How nodes are chosen, and whether jobs are taken and evaluations looked at."""

    kind: ClassVar[str] = SCHEDULER

    scheduler_algorithm: str = BINPACK
    reject_job_registration: bool = False
    pause_eval_broker: bool = False
    create_index: int = FIRST_INDEX
    modify_index: int = FIRST_INDEX


ChosenSetting = AutopilotSettings | SchedulerSettings
"""What operators set; without a record each is what a new one is."""
Setting = StateVersion | ChosenSetting
"""Each is kept under its `kind`."""
