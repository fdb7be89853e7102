"""Declares every setting of a server: what it is for, and which values it takes.

A setting has one name, used everywhere: `log_level` in the file, `NODESTATE_LOG_LEVEL` in the
environment, `-log-level` as a flag. The module `sources` reads the settings, and checks that they
fit together.
"""

import ipaddress
import re
from functools import cache
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from nodestate.formats.sealing import PRIVATE_PREFIX
from nodestate.formats.secret import Secret

ENVIRONMENT_PREFIX: Final = "NODESTATE_"
SWITCHES_VARIABLE: Final = "NODESTATE_FAULT_SWITCHES"
"""The environment variable that names the fault switches of a server of `up` or of a test."""
SECRET_SETTINGS: Final = frozenset({"cluster_keys"})
"""Settings that may come only from the environment, and are never shown."""
NAME_LISTS: Final = frozenset(
    {"backup_public_keys", "http_hosts_allowed", "http_origins_allowed"}
)
"""List settings, which are comma-separated in flags and the environment."""

DEFAULT_READS: Final = "default"
CONSISTENT_READS: Final = "consistent"
"""The modes of `read_consistency`: within the allowed staleness, or linearizable."""
AUDIT_WRITES: Final = "writes"
AUDIT_ALL: Final = "all"
"""What `audit_requests` takes: changes and refusals, or every request."""
LOG_LEVELS: Final = {
    "trace": "debug",
    "debug": "debug",
    "info": "info",
    "warn": "warning",
    "warning": "warning",
    "error": "error",
}
"""Nomad's log levels, mapped to ours."""

PEER_DOMAIN: Final = "peer.nodestate"
"""The suffix of the DNS name that identifies a server in its certificate."""

EVERYWHERE: Final = frozenset({"0.0.0.0", "::"})  # noqa: S104  looked for, not bound
"""The hosts that stand for all interfaces."""

NAME_RULE: Final = "1 to 63 letters, digits, '.', '_' or '-', a letter or digit first"
_NAME: Final = r"^[A-Za-z0-9][A-Za-z0-9._-]{0,62}\Z"
_OF_SWITCH: Final = "true or false"
_MIB: Final = 1 << 20
_TEN_YEARS_S: Final = 3650 * 86_400

Word = Annotated[str, Meta(min_length=1)]


# Constraints and descriptions for each kind of setting


def _number(description: str, ge: float, le: float) -> Meta:
    return Meta(description=description, ge=ge, le=le)


def _rate(description: str) -> Meta:
    return Meta(
        description=description,
        ge=0,
        le=1_000_000,
        extra={"allowed": "a number from 0 to 1000000, 0 for no limit"},
    )


def _switch(description: str) -> Meta:
    return Meta(description=description, extra={"allowed": _OF_SWITCH})


def _text(description: str, allowed: str) -> Meta:
    return Meta(description=description, min_length=1, extra={"allowed": allowed})


def _path(description: str) -> Meta:
    return _text(description, "the path of a file")


def _address(description: str) -> Meta:
    return _text(description, "host:port, with an IPv6 host in brackets")


def _name(description: str) -> Meta:
    return Meta(description=description, pattern=_NAME, extra={"allowed": NAME_RULE})


def _one_of(description: str, *words: str) -> Meta:
    return Meta(
        description=description,
        pattern=rf"^({'|'.join(words)})\Z",
        extra={"allowed": f"one of {', '.join(words)}", "words": words},
    )


def _other(description: str, allowed: str) -> Meta:
    return Meta(description=description, extra={"allowed": allowed})


class ServerEntry(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True
):
    """One server of the cluster: its name and the `host:port`s it is reached at."""

    name: str
    peer: str
    http: str


class ServerConfig(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True
):
    """All settings of one server, in the order in which the manual lists them.

    Building a `ServerConfig` directly checks nothing; `load_config` and `check_config` do.
    """

    name: Annotated[str, _name("this server's name, unique in the cluster")] = "server1"
    data_dir: Annotated[
        str,
        _text(
            "where the log is kept; one directory per server", "the path of a directory"
        ),
    ] = ".data/server1"
    paths_relative_to_file: Annotated[
        bool,
        _switch(
            "relative paths in the settings file start at its folder, not the current one"
        ),
    ] = False
    region: Annotated[str, _name("the region that this cluster answers for")] = "global"
    datacenter: Annotated[str, _name("this server's datacenter")] = "dc1"
    http: Annotated[str, _address("where to listen for clients")] = "127.0.0.1:4646"
    peer: Annotated[str, _address("where to listen for the other servers")] = (
        "127.0.0.1:4647"
    )
    servers: Annotated[
        tuple[ServerEntry, ...],
        _other(
            "every server of the cluster, including this one; unset for a single server",
            "a list of tables, each with name, peer and http",
        ),
    ] = ()
    join: Annotated[
        bool, _switch("wait to be added to a running cluster instead of forming one")
    ] = False
    # Raft
    raft_heartbeat_s: Annotated[
        float,
        _number("interval of the leader's heartbeats", ge=0.01, le=10),
    ] = 0.1
    election_timeout_s_min: Annotated[
        float,
        _number("shortest election timeout", ge=0.05, le=60),
    ] = 1.0
    election_timeout_s_max: Annotated[
        float, _number("longest election timeout", ge=0.05, le=120)
    ] = 2.0
    formation_wait_s: Annotated[
        float,
        _number(
            "how long an empty server waits for an existing cluster before forming one",
            ge=0,
            le=600,
        ),
    ] = 3.0
    segment_bytes: Annotated[
        int, _number("size of one file of the journal", ge=64 << 10, le=1 << 30)
    ] = 16 << 20
    snapshot_entries: Annotated[
        int, _number("write a snapshot after so many entries", ge=10, le=1_000_000_000)
    ] = 100_000
    snapshot_bytes: Annotated[
        int,
        _number(
            "write a snapshot after so many bytes of entries, or half the state's size if that is more",
            ge=64 << 10,
            le=1 << 40,
        ),
    ] = 64 << 20
    snapshot_tail_entries: Annotated[
        int,
        _number(
            "entries kept after compaction, for lagging followers",
            ge=1,
            le=1_000_000_000,
        ),
    ] = 10_000
    snapshot_bytes_per_second_max: Annotated[
        int,
        _number(
            "rate limit for sending a snapshot to one follower",
            ge=64 << 10,
            le=1 << 40,
        ),
    ] = 64 << 20
    digest_entries: Annotated[
        int,
        _number(
            "servers compare their states every so many entries",
            ge=10,
            le=1_000_000_000,
        ),
    ] = 25_000
    # reads and writes
    propose_timeout_s: Annotated[
        float,
        _number(
            "how long a write may take before its outcome is unknown", ge=0.1, le=60
        ),
    ] = 4.0
    read_staleness_max_s: Annotated[
        float,
        _number(
            "a server that heard from no leader for longer refuses reads with consistent=false",
            ge=0.1,
            le=3600,
        ),
    ] = 5.0
    read_consistency: Annotated[
        str,
        _one_of(
            "mode of reads that name none; `default` is as consistent=false",
            DEFAULT_READS,
            CONSISTENT_READS,
        ),
    ] = CONSISTENT_READS
    blocking_wait_s_default: Annotated[
        float,
        _number("default wait of a blocking query", ge=0.001, le=3600),
    ] = 300.0
    blocking_wait_s_max: Annotated[
        float, _number("longest wait of a blocking query", ge=0.001, le=3600)
    ] = 300.0
    # limits
    body_bytes_max: Annotated[
        int, _number("largest body of a request", ge=1024, le=4 * _MIB)
    ] = 1 << 20
    batch_body_bytes_max: Annotated[
        int,
        _number(
            "largest body of a batch registration, or of a job with its source",
            ge=1024,
            le=4 * _MIB,
        ),
    ] = 4 << 20
    batch_nodes_max: Annotated[
        int, _number("most nodes in one batch registration", ge=1, le=5000)
    ] = 500
    header_bytes_max: Annotated[
        int, _number("longest request line, and longest header", ge=1024, le=_MIB)
    ] = 16 << 10
    connections_max: Annotated[
        int,
        _number(
            "most open connections of clients",
            ge=1,
            le=1_000_000,
        ),
    ] = 8192
    watchers_max: Annotated[
        int, _number("most blocking queries that wait at once", ge=1, le=1_000_000)
    ] = 8192
    event_consumers_max: Annotated[
        int, _number("most event streams at once", ge=1, le=1_000_000)
    ] = 8192
    event_history_max: Annotated[
        int,
        _number("most events kept for resuming streams", ge=1, le=10_000_000),
    ] = 10_000
    event_history_bytes_max: Annotated[
        int,
        _number(
            "most bytes of kept events, measured as log entries",
            ge=64 << 10,
            le=1 << 30,
        ),
    ] = 16 << 20
    history_enabled: Annotated[
        bool, _switch("keep a history of changes, which reads of the past need too")
    ] = True
    history_bytes_max: Annotated[
        int, _number("most bytes of the history's files", ge=4 * _MIB, le=1 << 34)
    ] = 1 << 30
    history_free_bytes_min: Annotated[
        int,
        _number(
            "with less free on its disk, the history stops growing", ge=0, le=1 << 50
        ),
    ] = 1 << 30
    history_age_s_max: Annotated[
        float, _number("age at which history is dropped", ge=1, le=_TEN_YEARS_S)
    ] = 100 * 86_400.0
    proposals_max: Annotated[
        int, _number("most writes under way at once", ge=1, le=1_000_000)
    ] = 4096
    # scheduled backups
    backup_dir: Annotated[
        str,
        _text(
            "where this server saves backups; off if unset", "the path of a directory"
        ),
    ] = ""
    backup_interval_s: Annotated[
        float, _number("time between two backups", ge=1, le=_TEN_YEARS_S)
    ] = 3600.0
    backup_files_max: Annotated[
        int, _number("backups that this server keeps", ge=1, le=10_000)
    ] = 24
    backup_public_keys: Annotated[
        tuple[Word, ...] | None,
        _other(
            "backups and saved snapshots have the root keys, sealed for each of these; if unset, "
            "for those in the file backup.pub beside the settings",
            "a list of age's public keys, age1…, or []",
        ),
    ] = None
    backup_free_bytes_min: Annotated[
        int,
        _number(
            "a backup fails rather than leave less free on a disk", ge=0, le=1 << 50
        ),
    ] = 256 << 20
    # heartbeats of nodes
    heartbeat_ttl_s_min: Annotated[
        float,
        _number(
            "shortest time until a node's next heartbeat is due", ge=0.1, le=86_400
        ),
    ] = 10.0
    heartbeats_per_second_max: Annotated[
        float,
        _number(
            "TTLs grow so that all nodes together stay below this", ge=0.01, le=100_000
        ),
    ] = 50.0
    heartbeat_grace_s: Annotated[
        float,
        _number("how late a heartbeat may be before its node is down", ge=0, le=86_400),
    ] = 10.0
    failover_heartbeat_ttl_s: Annotated[
        float,
        _number("TTL that a new leader starts every node with", ge=0.1, le=86_400),
    ] = 300.0
    short_heartbeat_ttls: Annotated[
        bool,
        _switch(
            "agents that give signs of life get the TTL of a small fleet, also after an "
            "election; off if one of the two settings for longer TTLs is written"
        ),
    ] = True
    network_doubt_s: Annotated[
        float,
        _number(
            "how long work is waited for when most nodes fall silent together, or after an outage of the servers; 0 for never, and then a node that returns takes no lost work back",
            ge=0,
            le=604_800,
        ),
    ] = 600.0
    network_doubt_nomad_agents: Annotated[
        bool, _switch("also wait for the work of Nomad's agents then")
    ] = False
    # garbage collection
    gc_interval_s: Annotated[
        float,
        _number("interval of garbage collection", ge=0.1, le=86_400),
    ] = 300.0
    gc_evaluations_after_s: Annotated[
        float,
        _number(
            "age at which ended evaluations and allocations are deleted",
            ge=0,
            le=_TEN_YEARS_S,
        ),
    ] = 3600.0
    gc_batch_evaluations_after_s: Annotated[
        float,
        _number(
            "age at which evaluations of existing batch jobs are deleted",
            ge=0,
            le=_TEN_YEARS_S,
        ),
    ] = 86_400.0
    gc_jobs_after_s: Annotated[
        float,
        _number(
            "age at which dead jobs and their records are deleted",
            ge=0,
            le=_TEN_YEARS_S,
        ),
    ] = 14_400.0
    gc_nodes_after_s: Annotated[
        float,
        _number(
            "age at which down nodes without live allocations are deleted",
            ge=0,
            le=_TEN_YEARS_S,
        ),
    ] = 86_400.0
    # logs
    log_level: Annotated[
        str,
        _one_of("least important lines to write", "debug", "info", "warning", "error"),
    ] = "info"
    log_format: Annotated[
        str, _one_of("auto: human on a terminal, else json", "auto", "human", "json")
    ] = "auto"
    metrics_of_dead_children: Annotated[
        bool,
        _switch("/v1/metrics has the summaries of dead periodic and dispatched jobs"),
    ] = True
    namespaces_required: Annotated[
        bool,
        _switch("refuse a job whose namespace does not exist, rather than create it"),
    ] = True
    real_agents_refused: Annotated[
        bool,
        _switch("refuse Nomad's agent and nodestate's, so that no task really runs"),
    ] = False
    alertmanager_node_label: Annotated[
        str,
        _text("the label of an alert that has a node's id or name", "a label's name"),
    ] = "instance"
    services_healthy_only: Annotated[
        bool, _switch("a read of a service lists only healthy instances by default")
    ] = False
    # ACLs; all servers of a cluster should say the same
    acl_enabled: Annotated[
        bool | None,
        _switch(
            "require ACL tokens; if unset, once the cluster has tokens. Must be set to listen "
            "beyond loopback"
        ),
    ] = None
    acl_bootstrap_sha256: Annotated[
        str,
        Meta(
            description="SHA-256 of the first management token, in place of a bootstrap",
            pattern=r"^[0-9a-f]{64}\Z",
            extra={"allowed": "64 hexadecimal digits in lower case"},
        ),
    ] = ""
    acl_token_ttl_s_min: Annotated[
        float,
        _number(
            "shortest TTL of an expiring token",
            ge=1,
            le=_TEN_YEARS_S,
        ),
    ] = 60.0
    acl_token_ttl_s_max: Annotated[
        float,
        _number(
            "longest TTL of an expiring token",
            ge=1,
            le=_TEN_YEARS_S,
        ),
    ] = 86_400.0
    # HTTP limits and the audit log
    http_response_headers: Annotated[
        dict[str, str],
        _other("headers to add to every answer", "a table of header names and strings"),
    ] = msgspec.field(default_factory=dict)
    http_hosts_allowed: Annotated[
        tuple[Word, ...],
        _other(
            "accepted Host names, besides the server's own and IP addresses",
            "a list of host names",
        ),
    ] = ()
    http_origins_allowed: Annotated[
        tuple[Word, ...],
        _other(
            "web pages that may write, beside this server's own",
            "a list of origins such as https://nodes.example",
        ),
    ] = ()
    http_idle_s_max: Annotated[
        float,
        _number("how long a connection may stay without a request", ge=0.01, le=86_400),
    ] = 180.0
    http_head_s_max: Annotated[
        float,
        _number("how long the headers of a request may take to come", ge=0.01, le=3600),
    ] = 10.0
    head_bytes_max: Annotated[
        int,
        _number(
            "largest total of request headers that arrive in pieces",
            ge=1024,
            le=16 << 20,
        ),
    ] = 128 << 10
    unsent_bytes_max: Annotated[
        int,
        _number(
            "most bytes buffered for slow readers; over it the oldest are cut off",
            ge=1 << 20,
            le=1 << 40,
        ),
    ] = 512 << 20
    connections_per_address_max: Annotated[
        int, _number("most open connections of one address", ge=1, le=1_000_000)
    ] = 8192
    watchers_per_client_max: Annotated[
        int,
        _number(
            "most blocking queries and event streams per token, or else per address",
            ge=1,
            le=1_000_000,
        ),
    ] = 8192
    requests_per_second_max: Annotated[
        float, _rate("rate limit per token, or else per address")
    ] = 0.0
    connection_requests_per_second_max: Annotated[
        float, _rate("rate limit per connection")
    ] = 0.0
    audit_file: Annotated[str, _path("the audit log; off if unset")] = ""
    audit_requests: Annotated[
        str,
        _one_of(
            "audit writes and refusals, or every request",
            AUDIT_WRITES,
            AUDIT_ALL,
        ),
    ] = AUDIT_WRITES
    audit_bytes_max: Annotated[
        int, _number("size at which the audit log is rotated", ge=4096, le=1 << 40)
    ] = 64 << 20
    audit_files_max: Annotated[
        int, _number("audit files kept, including the current one", ge=1, le=999)
    ] = 8
    audit_enforced: Annotated[
        bool, _switch("refuse writes while the audit log cannot be written")
    ] = False
    # certificates and keys: files in PEM, or a key that all servers of a cluster have
    cluster_key_file: Annotated[
        str, _path("the cluster's key, with which its servers prove who they are")
    ] = ""
    cluster_keys: Annotated[
        Secret,
        _other(
            "the cluster key itself; from the environment only",
            "one or two keys as 'nodestate tls key create' prints them",
        ),
    ] = Secret("")
    peer_tls_cert: Annotated[
        str, _path("instead of a key: this server's certificate for the other servers")
    ] = ""
    peer_tls_key: Annotated[str, _path("the key of that certificate")] = ""
    peer_tls_ca: Annotated[
        str, _path("the CAs, one or more, of all servers' certificates")
    ] = ""
    http_tls_cert: Annotated[
        str, _path("certificate to show to clients: HTTPS instead of HTTP")
    ] = ""
    http_tls_key: Annotated[str, _path("the key of that certificate")] = ""
    http_tls_client_ca: Annotated[
        str, _path("the CAs, one or more, of certificates that clients may show")
    ] = ""
    http_tls_verify_client: Annotated[
        bool, _switch("whether a client must show a certificate")
    ] = False

    # Nomad's client agents
    rpc: Annotated[
        str, _address("where to listen for Nomad's agents; off if unset")
    ] = ""
    rpc_advertise: Annotated[
        str, _address("the address that agents are told, if it differs from rpc")
    ] = ""
    rpc_tls_cert: Annotated[
        str, _path("certificate to show to agents, for server.REGION.nomad")
    ] = ""
    rpc_tls_key: Annotated[str, _path("the key of that certificate")] = ""
    rpc_tls_ca: Annotated[
        str, _path("the CAs, one or more, of the certificates that agents must show")
    ] = ""
    rpc_connections_max: Annotated[
        int, _number("most open connections of agents", ge=1, le=1_000_000)
    ] = 8192
    rpc_connections_per_address_max: Annotated[
        int, _number("most connections of agents from one address", ge=1, le=1_000_000)
    ] = 1024
    rpc_handshake_s_max: Annotated[
        float,
        _number(
            "how long an agent may take for the first byte and TLS", ge=0.01, le=3600
        ),
    ] = 5.0
    rpc_buffered_bytes_max: Annotated[
        int,
        _number(
            "most memory for agents' messages; over it the connection with most is ended",
            ge=_MIB,
            le=1 << 40,
        ),
    ] = 256 << 20

    def has_acls(self, *, has_tokens: bool) -> bool:
        return has_tokens if self.acl_enabled is None else self.acl_enabled

    @property
    def has_peer_tls(self) -> bool:
        """Say whether servers authenticate each other."""
        return bool(self.peer_tls_cert or self.cluster_key_file or self.cluster_keys)

    @property
    def has_http_tls(self) -> bool:
        return bool(self.http_tls_cert)


SETTINGS: Final = {field.name: field for field in msgspec.structs.fields(ServerConfig)}


def environment_name(setting: str) -> str:
    return ENVIRONMENT_PREFIX + setting.upper()


def shown(setting: str, value: object) -> str:
    """Format `setting = value` for an error, with secrets redacted."""
    text = f'"{value}"' if isinstance(value, str) else str(value)
    # A private key is easily pasted in place of its public key.
    if (setting in SECRET_SETTINGS and value) or PRIVATE_PREFIX in text.upper():
        text = "<redacted>"
    return f"{setting} = {text if len(text) <= 80 else text[:77] + '...'}"


@cache
def _about(setting: str) -> msgspec.inspect.Metadata:
    info = msgspec.inspect.type_info(SETTINGS[setting].type)
    assert isinstance(info, msgspec.inspect.Metadata)
    return info


def allowed(setting: str) -> str:
    """Say in words which values a setting takes."""
    info = _about(setting)
    if info.extra is not None:
        return str(info.extra["allowed"])
    match info.type:
        case msgspec.inspect.IntType(ge=lowest, le=highest):
            return f"an integer from {lowest} to {highest}"
        case msgspec.inspect.FloatType(ge=lowest, le=highest):
            return f"a number from {lowest} to {highest}"
        case other:
            raise AssertionError(f"{setting}: no words for {other}")


def is_switch(setting: str) -> bool:
    return allowed(setting) == _OF_SWITCH


def is_path(setting: str) -> bool:
    return allowed(setting).startswith("the path of ")


def words_of(setting: str) -> tuple[str, ...]:
    """Return a setting's choices, if it is an enumeration."""
    return tuple((_about(setting).extra or {}).get("words", ()))


def description(setting: str) -> str:
    """Return what a setting is for, in a line."""
    return str((_about(setting).extra_json_schema or {})["description"])


def peer_dns_name(server_name: str, region: str) -> str:
    """Return a server's name in certificates; `region` must have no dots."""
    return f"{server_name}.{region}.{PEER_DOMAIN}"


def split_address(address: str) -> tuple[str, int]:
    """Split `host:port` into host and port, or raise `ValueError`; an IPv6 host has brackets."""
    host, colon, port = address.rpartition(":")
    is_bracketed = host.startswith("[") and host.endswith("]")
    is_word = host.isprintable() and " " not in host
    if not colon or not host or not is_word or (":" in host and not is_bracketed):
        raise ValueError("must be host:port, with an IPv6 host in brackets")
    try:
        host.encode("idna")
    except UnicodeError:
        raise ValueError(f"must have a host name, and {host!r} is none") from None
    if not (port.isascii() and port.isdigit() and int(port) <= 65_535):
        raise ValueError("the port must be a number from 0 to 65535")
    return (host[1:-1] if is_bracketed else host), int(port)


def is_name(text: str) -> bool:
    """Say whether this is a valid name for a server, region or datacenter."""
    return re.fullmatch(_NAME, text) is not None


def is_loopback(host: str) -> bool:
    """Say whether `host` is `localhost` or a loopback address. No name is resolved."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
