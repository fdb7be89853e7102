"""Bodies of the operator's endpoints (Raft, autopilot, scheduler settings, health) and search."""

from typing import Annotated, ClassVar, Final

import msgspec

from nodestate.model.node import Record
from nodestate.model.settings import BINPACK, FIRST_INDEX, MAX_TRAILING_LOGS
from nodestate.model.text import NO_TIME, Timestamp
from nodestate.wire import MAY_BE_ABSENT

FORGET_WORK: Final = "-forget-work"
"""The flag of `snapshot restore` that a refusal names, if `-yes` is not enough."""
NOT_CONSENTED: Final = ". Nothing was changed: "
"""In a restore's 412, this text stands between what would be lost and how to go on."""


class RaftServer(Record, frozen=True, kw_only=True):
    """A server in the Raft configuration; `ID` is its name, which never changes."""

    address: str = ""
    id: str
    leader: bool = False
    node: str = ""
    raft_protocol: str = ""
    voter: bool = False


class RaftConfiguration(Record, frozen=True, kw_only=True):
    """All servers, and the log index of this Raft configuration."""

    index: int = 0
    servers: tuple[RaftServer, ...] = ()


class PeerAdded(Record, frozen=True, kw_only=True):
    """The index of the log entry that added the server to the cluster."""

    index: int = 0


class Peer(Record, frozen=True, kw_only=True):
    """A server's id and Raft address."""

    address: str = ""
    id: str = ""


class LeadershipTransferred(Record, frozen=True, kw_only=True):
    """The previous and the new leader; `Noop` is true if they are the same server."""

    err: None = None
    noop: bool = False
    from_: Peer = msgspec.field(name="From")
    to: Peer


class AutopilotConfiguration(Record, frozen=True, kw_only=True):
    """The autopilot settings; durations are strings such as `10s`."""

    cleanup_dead_servers: bool = False
    last_contact_threshold: str = ""
    max_trailing_logs: int = 0
    min_quorum: int = 0
    server_stabilization_time: str = ""
    enable_redundancy_zones: bool = False
    disable_upgrade_migration: bool = False
    enable_custom_upgrades: bool = False
    create_index: int = 0
    modify_index: int = 0


class AutopilotSent(Record, frozen=True, kw_only=True):
    """New autopilot settings; an omitted field is reset to its default."""

    cleanup_dead_servers: bool = False
    last_contact_threshold: str = ""
    max_trailing_logs: Annotated[int, msgspec.Meta(ge=0)] = MAX_TRAILING_LOGS
    server_stabilization_time: str = ""
    enable_redundancy_zones: bool = False
    disable_upgrade_migration: bool = False
    enable_custom_upgrades: bool = False
    min_quorum: int = 0
    """At most 3, and not stored: the cleanup of dead servers always keeps three voters."""


class ServerHealth(Record, frozen=True, kw_only=True):
    """A server's health; `LastContact` is the time since the leader heard from it.

    `StableSince` is when the current leader last saw the server's health change.
    """

    id: str
    name: str = ""
    address: str = ""
    serf_status: str = ""
    version: str = ""
    leader: bool = False
    last_contact: str = ""
    last_term: int = 0
    last_index: int = 0
    healthy: bool = False
    voter: bool = False
    stable_since: Timestamp = NO_TIME


class ServiceTrouble(Record, frozen=True, kw_only=True):
    """A service of the leader that keeps failing (`Failure`), or has set records aside."""

    name: str
    failure: str = ""
    set_aside: int = 0


class ClusterHealth(Record, frozen=True, kw_only=True):
    """Each server's health, and the failure tolerance.

    `FailureTolerance` is how many more voters can fail before the quorum is lost.
    """

    healthy: bool = False
    failure_tolerance: int = 0
    servers: tuple[ServerHealth, ...] = ()
    leader: str = ""
    voters: tuple[str, ...] = ()
    min_quorum: int = 0
    leader_services: Annotated[tuple[ServiceTrouble, ...], MAY_BE_ABSENT] = ()


class PreemptionConfig(Record, frozen=True, kw_only=True):
    """Which job types may preempt other jobs; the switches are kept, and have no effect."""

    batch_scheduler_enabled: bool = False
    service_scheduler_enabled: bool = False
    sys_batch_scheduler_enabled: bool = False
    system_scheduler_enabled: bool = False


class SchedulerConfiguration(Record, frozen=True, kw_only=True):
    """The scheduler settings; a field omitted in a write is reset to its default."""

    decisive_key: ClassVar[str] = "SchedulerAlgorithm"

    scheduler_algorithm: str = BINPACK
    preemption_config: PreemptionConfig = PreemptionConfig()
    memory_oversubscription_enabled: bool = False
    reject_job_registration: bool = False
    pause_eval_broker: bool = False
    create_index: int = FIRST_INDEX
    modify_index: int = FIRST_INDEX


class SchedulerConfigurationShown(Record, frozen=True, kw_only=True):
    """The scheduler settings as they are read; `LastContact` is in nanoseconds."""

    scheduler_config: SchedulerConfiguration
    index: int
    last_contact: int
    known_leader: bool
    next_token: str = ""


class SchedulerConfigurationSet(Record, frozen=True, kw_only=True):
    """The result of writing the settings; `Updated` is false if `cas` did not match."""

    updated: bool
    index: int


class Member(Record, frozen=True, kw_only=True):
    """A server of the cluster, in the shape of Nomad's gossip members."""

    name: str = ""
    addr: str = ""
    port: int = 0
    tags: dict[str, str] = msgspec.field(default_factory=dict)
    status: str = ""
    protocol_min: int = 1
    protocol_max: int = 5
    protocol_cur: int = 0
    delegate_min: int = 2
    delegate_max: int = 5
    delegate_cur: int = 4


class Members(Record, frozen=True, kw_only=True):
    """All servers, and the name of the server that answered."""

    server_name: str = ""
    server_region: str = ""
    server_dc: str = msgspec.field(name="ServerDC", default="")
    members: tuple[Member, ...] | None = ()


class PartHealth(msgspec.Struct, frozen=True):
    """Whether the server is healthy, and if not, why."""

    ok: bool
    message: str


class Health(msgspec.Struct, frozen=True):
    """The health of the server that answered."""

    server: PartHealth


class LogFrame(Record, frozen=True, kw_only=True):
    """A piece of the server's log output, starting at byte `Offset`; `Data` is base64.

    An empty frame is a keep-alive.
    """

    offset: Annotated[int, MAY_BE_ABSENT] = 0
    data: Annotated[bytes, MAY_BE_ABSENT] = b""
    file: Annotated[str, MAY_BE_ABSENT] = ""
    file_event: Annotated[str, MAY_BE_ABSENT] = ""


class SearchSent(Record, frozen=True, kw_only=True):
    """A prefix to search for, and the kind of record (`Context`) to search."""

    prefix: str = ""
    context: str = ""
    namespace: str = ""


class SearchAnswer(Record, frozen=True, kw_only=True):
    """The matching ids by kind of record, and which lists are truncated.

    `last_contact` is in nanoseconds.
    """

    matches: dict[str, tuple[str, ...] | None] = msgspec.field(default_factory=dict)
    truncations: dict[str, bool] = msgspec.field(default_factory=dict)
    index: int = 0
    last_contact: int = 0
    known_leader: bool = False
    next_token: str = ""


class FuzzySent(Record, frozen=True, kw_only=True):
    """A text to search names for, and the kind of record (`Context`) to search."""

    text: str = ""
    context: str = ""
    namespace: str = ""


class Match(Record, frozen=True, kw_only=True):
    """A matching name; `Scope` has the ids of its parents, the outermost first."""

    id: str
    scope: tuple[str, ...] | None = None


class FuzzyAnswer(Record, frozen=True, kw_only=True):
    """The matching names by kind of record, and which lists are truncated.

    `last_contact` is in nanoseconds.
    """

    matches: dict[str, tuple[Match, ...]] = msgspec.field(default_factory=dict)
    truncations: dict[str, bool] = msgspec.field(default_factory=dict)
    index: int = 0
    last_contact: int = 0
    known_leader: bool = False
    next_token: str = ""
