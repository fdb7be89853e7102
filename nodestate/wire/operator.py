"""The servers as their operators see them, and search."""

from typing import Annotated, ClassVar

import msgspec

from nodestate.model.node import Record
from nodestate.model.settings import BINPACK, FIRST_INDEX, MAX_TRAILING_LOGS
from nodestate.model.text import NO_TIME, Timestamp
from nodestate.wire import MAY_BE_ABSENT, Handwritten


class RaftServer(Record, frozen=True, kw_only=True):
    """A member, in the shape of Nomad's. `id` is the server's name, which never changes."""

    address: str = ""
    id: str
    leader: bool = False
    node: str = ""
    raft_protocol: str = ""
    voter: bool = False


class RaftConfiguration(Record, frozen=True, kw_only=True):
    """All members, and the index of the entry that says so."""

    index: int = 0
    servers: tuple[RaftServer, ...] = ()


class PeerAdded(Record, frozen=True, kw_only=True):
    """The index of the entry that made a server a member."""

    index: int = 0


class Peer(Record, frozen=True, kw_only=True):
    """A member, by id and address."""

    address: str = ""
    id: str = ""


class LeadershipTransferred(Record, frozen=True, kw_only=True):
    """Who led before and who leads now; `noop` if that is the same."""

    err: None = None
    noop: bool = False
    from_: Peer = msgspec.field(name="From")
    to: Peer


class AutopilotConfiguration(Record, frozen=True, kw_only=True):
    """The settings, in the shape of Nomad's. Durations are texts."""

    cleanup_dead_servers: bool = False
    last_contact_threshold: str = ""
    max_trailing_logs: int = 0
    server_stabilization_time: str = ""
    enable_redundancy_zones: bool = False
    disable_upgrade_migration: bool = False
    enable_custom_upgrades: bool = False
    create_index: int = 0
    modify_index: int = 0


class AutopilotSent(Handwritten, frozen=True, kw_only=True):
    """The same as it is sent: what is left out is what it is in a new cluster."""

    cleanup_dead_servers: bool = False
    last_contact_threshold: str = ""
    max_trailing_logs: Annotated[int, msgspec.Meta(ge=0)] = MAX_TRAILING_LOGS
    server_stabilization_time: str = ""
    enable_redundancy_zones: bool = False
    disable_upgrade_migration: bool = False
    enable_custom_upgrades: bool = False


class ServerHealth(Record, frozen=True, kw_only=True):
    """One server. `last_contact` is that with the leader, as seen by the leader."""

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


class ClusterHealth(Record, frozen=True, kw_only=True):
    """All of them, and how many may fail before the cluster does."""

    healthy: bool = False
    failure_tolerance: int = 0
    servers: tuple[ServerHealth, ...] = ()
    leader: str = ""
    voters: tuple[str, ...] = ()
    min_quorum: int = 0


class PreemptionConfig(Handwritten, frozen=True, kw_only=True):
    """For which kinds of jobs others are stopped to make room: for none."""

    batch_scheduler_enabled: bool = False
    service_scheduler_enabled: bool = False
    sys_batch_scheduler_enabled: bool = False
    system_scheduler_enabled: bool = False


class SchedulerConfiguration(Handwritten, frozen=True, kw_only=True):
    """The settings; what is left out when they are sent is what it is in a new cluster."""

    decisive_key: ClassVar[str] = "SchedulerAlgorithm"

    scheduler_algorithm: str = BINPACK
    preemption_config: PreemptionConfig = PreemptionConfig()
    memory_oversubscription_enabled: bool = False
    reject_job_registration: bool = False
    pause_eval_broker: bool = False
    create_index: int = FIRST_INDEX
    modify_index: int = FIRST_INDEX


class SchedulerConfigurationShown(Record, frozen=True, kw_only=True):
    """The answer to a read; `last_contact` in nanoseconds."""

    scheduler_config: SchedulerConfiguration
    index: int
    last_contact: int
    known_leader: bool


class SchedulerConfigurationSet(Record, frozen=True, kw_only=True):
    """The answer to a write; not `updated` where the settings are not as of `cas`."""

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
    """All servers, and which of them answers."""

    server_name: str = ""
    server_region: str = ""
    server_dc: str = msgspec.field(name="ServerDC", default="")
    members: tuple[Member, ...] | None = ()


class PartHealth(msgspec.Struct, frozen=True):
    """Whether a part of the agent can do its work, and why not."""

    ok: bool
    message: str


class Health(msgspec.Struct, frozen=True):
    """The answer to whoever asks for the health of the server alone."""

    server: PartHealth


class LogFrame(Record, frozen=True, kw_only=True):
    """Some of the log, which begins at the byte `offset`; `data` is sent in base64.

    A frame with nothing in it says that the server is there.
    """

    offset: Annotated[int, MAY_BE_ABSENT] = 0
    data: Annotated[bytes, MAY_BE_ABSENT] = b""
    file: Annotated[str, MAY_BE_ABSENT] = ""
    file_event: Annotated[str, MAY_BE_ABSENT] = ""


class SearchSent(Record, frozen=True, kw_only=True):
    """What is looked for, and of which kind."""

    prefix: str = ""
    context: str = ""


class SearchAnswer(Record, frozen=True, kw_only=True):
    """The ids and names of each kind, and of which there are more than shown.

    `last_contact` is in nanoseconds.
    """

    matches: dict[str, tuple[str, ...] | None] = msgspec.field(default_factory=dict)
    truncations: dict[str, bool] = msgspec.field(default_factory=dict)
    index: int = 0
    last_contact: int = 0
    known_leader: bool = False


class FuzzySent(Record, frozen=True, kw_only=True):
    """What is looked for, and of which kind."""

    text: str = ""
    context: str = ""


class Match(Record, frozen=True, kw_only=True):
    """A name, and where it is: the ids that lead to it, the outermost first."""

    id: str
    scope: tuple[str, ...] | None = None


class FuzzyAnswer(Record, frozen=True, kw_only=True):
    """What was found of each kind, and of which there are more than shown.

    `last_contact` is in nanoseconds.
    """

    matches: dict[str, tuple[Match, ...]] = msgspec.field(default_factory=dict)
    truncations: dict[str, bool] = msgspec.field(default_factory=dict)
    index: int = 0
    last_contact: int = 0
    known_leader: bool = False
