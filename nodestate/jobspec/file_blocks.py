"""The blocks and arguments of Nomad 1.6.3's job files, and the keys that they become.

A key is the name in CamelCase unless `named` says otherwise. What a file leaves out is
`null`, or for a `PLAIN_` kind the empty text, zero or false. The arguments of the blocks
that have a record in `blocks` follow from that record.
"""

from collections.abc import Callable, Mapping
from enum import Enum, auto
from functools import partial
from typing import Any, Final, NamedTuple

from nodestate.hcl.values import (
    UnsuitableError,
    Value,
    as_bool,
    as_map,
    as_string,
    as_strings,
    as_whole,
)
from nodestate.jobspec import blocks
from nodestate.model.fields import fields_of, types_in
from nodestate.model.node import Record
from nodestate.model.text import parse_duration_ns


class Form(Enum):
    """How a field is written."""

    ARGUMENT = auto()
    BLOCK = auto()
    BLOCKS = auto()
    BLOCKS_BY_LABEL = auto()
    PAIRS = auto()
    """A block of any arguments, each read by `read`; or one argument that is a map."""
    FREE = auto()
    """A block of anything, such as a driver's `config`."""


class Field(NamedTuple):
    """An argument or a block inside another block."""

    form: Form
    read: Callable[[Value], Any] = as_string
    unset: Any = None
    key: str = ""
    schema: Any = None

    def named(self, key: str) -> "Field":
        return self._replace(key=key)


class Schema(NamedTuple):
    """A kind of block.

    `label` is the key of its label, if it has one. `blank` is its JSON while it is empty.
    `later` has the names that only later releases of Nomad know here.
    """

    fields: Mapping[str, Field]
    label: str
    blank: Mapping[str, Any]
    later: frozenset[str]


def _schema(
    fields: Mapping[str, Field],
    *,
    label: str = "",
    more: Mapping[str, Any] | None = None,
    later: str = "",
) -> Schema:
    """`more` has the keys of the JSON that no argument sets."""
    keyed = {
        name: one.named(one.key or name.title().replace("_", ""))
        for name, one in fields.items()
    }
    blank = {one.key: one.unset for one in keyed.values()} | dict(more or {})
    return Schema(keyed, label, blank, frozenset(later.split()))


def _one(schema: Schema, key: str = "") -> Field:
    return Field(Form.BLOCK, key=key, schema=schema)


def _many(schema: Schema, key: str) -> Field:
    return Field(Form.BLOCKS, key=key, schema=schema)


def _integer(least: int, most: int, value: Value) -> int:
    if not least <= (number := as_whole(value)) <= most:
        raise UnsuitableError(f"a whole number from {least} to {most} is required")
    return number


_int64: Final = partial(_integer, -(1 << 63), (1 << 63) - 1)


def _duration(value: Value) -> int:
    """Read Go's text; a number is nanoseconds."""
    try:
        return parse_duration_ns(value) if isinstance(value, str) else _int64(value)
    except ValueError as error:
        raise UnsuitableError(f"unsuitable duration value: {error}") from None


def read_pairs(read: Callable[[Value], Any], value: Value) -> dict[str, Any]:
    return {key: read(one) for key, one in as_map(value).items()}


TEXT: Final = Field(Form.ARGUMENT)
TEXTS: Final = Field(Form.ARGUMENT, as_strings)
INT: Final = Field(Form.ARGUMENT, _int64)
BOOL: Final = Field(Form.ARGUMENT, as_bool)
DURATION: Final = Field(Form.ARGUMENT, _duration)
WEIGHT: Final = Field(Form.ARGUMENT, partial(_integer, -128, 127))
PLAIN_TEXT: Final = TEXT._replace(unset="")
PLAIN_INT: Final = INT._replace(unset=0)
PLAIN_BOOL: Final = BOOL._replace(unset=False)
PLAIN_DURATION: Final = DURATION._replace(unset=0)
PAIRS: Final = Field(Form.PAIRS)
FREE: Final = Field(Form.FREE)

_BY_TYPE: Final[Mapping[object, Field]] = {
    str: TEXT, int: INT, bool: BOOL, blocks.Duration: DURATION, list[str]: TEXTS,
    dict[str, str]: PAIRS, dict[str, list[str]]: Field(Form.PAIRS, as_strings),
}  # fmt: skip


def _schema_of(
    kind: type[Record],
    names: Mapping[str, str] | None = None,
    *,
    filled: str | None = None,
    more: Mapping[str, Field] | None = None,
    later: str = "",
) -> Schema:
    """Return a block with an argument for each of a record's plain fields, and `more`.

    `names` has the fields that a file names otherwise, or with `""` not at all. `filled` has
    those whose default Nomad's parser fills in, if that is not all of them.
    """
    fields = {}
    for one in fields_of(kind):
        name = (names or {}).get(one.name, one.name)
        field = next(filter(None, map(_BY_TYPE.get, types_in(one.type))), None)
        if blocks.LATER in types_in(one.type):
            later += f" {name}"
        elif name and field:
            is_filled = filled is None or one.name in filled.split()
            unset = one.default if is_filled else None
            fields[name] = field._replace(key=one.encode_name, unset=unset)
    return _schema({**fields, **(more or {})}, later=later)


# Placement

SHORT_OPERATORS: Final = (
    "version", "semver", "regexp", "set_contains_any", "set_contains_all", "set_contains",
)  # fmt: skip
"""`version = "> 1"` is short for that operator and value."""
_RULE: Final = {
    "attribute": PLAIN_TEXT.named("LTarget"),
    "value": PLAIN_TEXT.named("RTarget"),
    "operator": PLAIN_TEXT.named("Operand"),
    **{name: TEXT.named(name) for name in SHORT_OPERATORS},
}
CONSTRAINT: Final = _schema({
    **_RULE,
    "distinct_hosts": BOOL.named("distinct_hosts"),
    **{name: TEXT.named(name) for name in ("distinct_property", "is_set", "is_not_set")},
})  # fmt: skip
AFFINITY: Final = _schema({**_RULE, "weight": WEIGHT})
_RULES: Final = {
    "constraint": _many(CONSTRAINT, "Constraints"),
    "affinity": _many(AFFINITY, "Affinities"),
}
_TARGET: Final = _schema(
    {"percent": Field(Form.ARGUMENT, partial(_integer, 0, 255), 0)}, label="Value"
)
_SPREAD: Final = _schema(
    {
        "attribute": PLAIN_TEXT,
        "weight": WEIGHT,
        "target": _many(_TARGET, "SpreadTarget"),
    }
)

# fmt: off

# Networks and resources

_PORT: Final = _schema(
    {"static": PLAIN_INT.named("Value"), "to": PLAIN_INT, "host_network": PLAIN_TEXT},
    label="Label", later="ignore_collision",
)
NETWORK: Final = _schema({
    "mode": PLAIN_TEXT, "device": PLAIN_TEXT, "hostname": PLAIN_TEXT,
    "cidr": PLAIN_TEXT.named("CIDR"), "ip": PLAIN_TEXT.named("IP"),
    "mbits": INT.named("MBits"),
    "dns": _one(_schema({"servers": TEXTS, "searches": TEXTS, "options": TEXTS}), "DNS"),
    "port": _many(_PORT, "DynamicPorts"), "reserved_ports": _many(_PORT, "ReservedPorts"),
}, later="cni")
_RESOURCES: Final = _schema({
    "cpu": INT.named("CPU"), "cores": INT, "memory": INT.named("MemoryMB"),
    "memory_max": INT.named("MemoryMaxMB"), "disk": INT.named("DiskMB"),
    "iops": INT.named("IOPS"), "network": _many(NETWORK, "Networks"),
    "device": _many(_schema({"count": INT, **_RULES}, label="Name"), "Devices"),
}, later="numa secrets")
_LOGS: Final = _schema({
    "max_files": INT, "max_file_size": INT.named("MaxFileSizeMB"), "enabled": BOOL,
    "disabled": BOOL,
})

# Connect

_EXPOSED_PATH: Final = _schema({
    "path": PLAIN_TEXT, "protocol": PLAIN_TEXT, "local_path_port": PLAIN_INT,
    "listener_port": PLAIN_TEXT,
})
_UPSTREAM: Final = _schema({
    "destination_name": PLAIN_TEXT, "destination_namespace": PLAIN_TEXT,
    "destination_peer": PLAIN_TEXT, "destination_type": PLAIN_TEXT,
    "datacenter": PLAIN_TEXT, "local_bind_port": PLAIN_INT,
    "local_bind_address": PLAIN_TEXT, "local_bind_socket_path": PLAIN_TEXT,
    "local_bind_socket_mode": PLAIN_TEXT,
    "mesh_gateway": _one(_schema({"mode": PLAIN_TEXT})), "config": FREE,
}, later="destination_partition")
_PROXY: Final = _schema({
    "local_service_address": PLAIN_TEXT, "local_service_port": PLAIN_INT,
    "expose": _one(_schema({"path": _many(_EXPOSED_PATH, "Paths")}, more={"Path": None})),
    "upstreams": _many(_UPSTREAM, "Upstreams"), "config": FREE,
}, more={"ExposeConfig": None}, later="transparent_proxy")
_SIDECAR_SERVICE: Final = _schema({
    "tags": TEXTS, "port": PLAIN_TEXT, "proxy": _one(_PROXY), "meta": PAIRS,
    "disable_default_tcp_check": PLAIN_BOOL.named("DisableDefaultTCPCheck"),
})
_SIDECAR_TASK: Final = _schema({
    "name": PLAIN_TEXT, "driver": PLAIN_TEXT, "user": PLAIN_TEXT, "config": FREE,
    "env": PAIRS, "meta": PAIRS, "resources": _one(_RESOURCES),
    "logs": _one(_LOGS, "LogConfig"), "kill_timeout": DURATION,
    "kill_signal": PLAIN_TEXT, "shutdown_delay": DURATION,
}, later="identity volume_mount")
_GATEWAY_PROXY: Final = _schema({
    "connect_timeout": DURATION, "envoy_gateway_bind_tagged_addresses": PLAIN_BOOL,
    "envoy_gateway_bind_addresses": Field(
        Form.BLOCKS_BY_LABEL,
        schema=_schema({"address": PLAIN_TEXT, "port": PLAIN_INT}, label="Name"),
    ),
    "envoy_gateway_no_default_bind": PLAIN_BOOL,
    "envoy_dns_discovery_type": PLAIN_TEXT.named("EnvoyDNSDiscoveryType"),
    "config": FREE,
})
_GATEWAY_TLS: Final = _schema({
    "enabled": PLAIN_BOOL, "tls_min_version": PLAIN_TEXT.named("TLSMinVersion"),
    "tls_max_version": PLAIN_TEXT.named("TLSMaxVersion"), "cipher_suites": TEXTS,
}, later="sds")
_INGRESS_SERVICE: Final = _schema(
    {"name": PLAIN_TEXT, "hosts": TEXTS},
    later="tls request_headers response_headers max_connections max_pending_requests "
    "max_concurrent_requests",
)
_LISTENER: Final = _schema({
    "port": PLAIN_INT, "protocol": PLAIN_TEXT,
    "service": _many(_INGRESS_SERVICE, "Services"),
})
_LINKED_SERVICE: Final = _schema({
    "name": PLAIN_TEXT, "ca_file": PLAIN_TEXT.named("CAFile"), "cert_file": PLAIN_TEXT,
    "key_file": PLAIN_TEXT, "sni": PLAIN_TEXT.named("SNI"),
})
_GATEWAY: Final = _schema({
    "proxy": _one(_GATEWAY_PROXY),
    "ingress": _one(_schema(
        {"tls": _one(_GATEWAY_TLS, "TLS"), "listener": _many(_LISTENER, "Listeners")}
    )),
    "terminating": _one(_schema({"service": _many(_LINKED_SERVICE, "Services")})),
    "mesh": _one(_schema({})),
})
_CONNECT: Final = _schema({
    "native": PLAIN_BOOL, "gateway": _one(_GATEWAY),
    "sidecar_service": _one(_SIDECAR_SERVICE), "sidecar_task": _one(_SIDECAR_TASK),
})

# Services

_CHECK_RESTART: Final = _one(_schema_of(blocks.CheckRestart))
_CHECK: Final = _schema_of(
    blocks.ServiceCheck, {"port_label": "port", "task_name": "task"},
    more={"advertise": PLAIN_TEXT, "check_restart": _CHECK_RESTART},
    later="failures_before_warning notes",
)
_SERVICE: Final = _schema_of(
    blocks.JobService, {"port_label": "port", "task_name": "task", "namespace": ""},
    more={
        "check": _many(_CHECK, "Checks"), "check_restart": _CHECK_RESTART,
        "connect": _one(_CONNECT),
    },
    later="cluster identity kind weights",
)

# Tasks

_CHANGE_SCRIPT: Final = _schema_of(
    blocks.ChangeScript, filled="timeout fail_on_error",
    more={"args": TEXTS._replace(unset=())},
)
_TEMPLATE: Final = _schema_of(blocks.Template, {
    "source_path": "source", "dest_path": "destination", "embedded_tmpl": "data",
    "left_delim": "left_delimiter", "right_delim": "right_delimiter", "envvars": "env",
    "err_missing_key": "error_on_missing_key",
}, filled="change_mode splay perms err_missing_key", more={
    "change_script": _one(_CHANGE_SCRIPT), "vault_grace": DURATION,
    "wait": _one(_schema_of(blocks.TemplateWait)),
})
_ARTIFACT: Final = _schema_of(blocks.Artifact, {
    "getter_source": "source", "getter_options": "options", "getter_headers": "headers",
    "getter_mode": "mode", "getter_insecure": "insecure", "relative_dest": "destination",
}, filled="")
VAULT: Final = _schema_of(blocks.Vault, filled="env disable_file change_mode")
GROUP_VAULT: Final = _schema(
    {**VAULT.fields, **{name: TEXT.named(name) for name in VAULT.later}}
)
"""In a group alone, Nomad 1.6.3 lets the later arguments pass, and files rely on it."""
_RESTART: Final = _schema({
    "interval": DURATION, "attempts": INT, "delay": DURATION, "mode": TEXT,
    "render_templates": BOOL,
})
_VOLUME_MOUNT: Final = _schema_of(blocks.VolumeMount, filled="")
_CSI_PLUGIN: Final = _schema({
    "id": PLAIN_TEXT.named("ID"), "type": PLAIN_TEXT, "mount_dir": PLAIN_TEXT,
    "stage_publish_base_dir": PLAIN_TEXT, "health_timeout": PLAIN_DURATION,
})
_IDENTITY: Final = _schema(
    {"env": PLAIN_BOOL, "file": PLAIN_BOOL},
    later="aud change_mode change_signal filepath name service_name ttl",
)
GROUP_SCALING: Final = _schema(
    {"min": INT, "max": INT, "enabled": BOOL, "type": PLAIN_TEXT, "policy": FREE},
    more={"ID": "", "Namespace": "", "Target": None, "CreateIndex": 0, "ModifyIndex": 0},
)
TASK_SCALING: Final = GROUP_SCALING._replace(label="label")
TASK: Final = _schema({
    "driver": PLAIN_TEXT, "user": PLAIN_TEXT, "kind": PLAIN_TEXT, "leader": PLAIN_BOOL,
    "config": FREE, "env": PAIRS, "meta": PAIRS, **_RULES,
    "lifecycle": _one(_schema({"hook": PLAIN_TEXT, "sidecar": PLAIN_BOOL})),
    "service": _many(_SERVICE, "Services"), "resources": _one(_RESOURCES),
    "restart": _one(_RESTART, "RestartPolicy"), "logs": _one(_LOGS, "LogConfig"),
    "kill_timeout": DURATION, "kill_signal": PLAIN_TEXT, "shutdown_delay": PLAIN_DURATION,
    "artifact": _many(_ARTIFACT, "Artifacts"), "template": _many(_TEMPLATE, "Templates"),
    "vault": _one(VAULT), "identity": _one(_IDENTITY),
    "dispatch_payload": _one(_schema({"file": PLAIN_TEXT})),
    "volume_mount": _many(_VOLUME_MOUNT, "VolumeMounts"),
    "csi_plugin": _one(_CSI_PLUGIN, "CSIPluginConfig"),
    "scaling": _many(TASK_SCALING, "ScalingPolicies"),
}, label="Name", later="action consul schedule secret")

# Groups and jobs

_PACE: Final = {
    "max_parallel": INT, "health_check": TEXT, "min_healthy_time": DURATION,
    "healthy_deadline": DURATION,
}
_MIGRATE: Final = _schema({**_PACE, "start_first": BOOL})._replace(
    blank=_schema(_PACE).blank  # a file without `start_first` gives Nomad's JSON
)
_UPDATE: Final = _schema({
    **_PACE, "stagger": DURATION, "progress_deadline": DURATION, "canary": INT,
    "auto_revert": BOOL, "auto_promote": BOOL,
})
_RESCHEDULE: Final = _schema({
    "attempts": INT, "interval": DURATION, "delay": DURATION, "delay_function": TEXT,
    "max_delay": DURATION, "unlimited": BOOL,
})
_VOLUME: Final = _schema({
    "type": PLAIN_TEXT, "source": PLAIN_TEXT, "read_only": PLAIN_BOOL,
    "access_mode": PLAIN_TEXT, "attachment_mode": PLAIN_TEXT, "per_alloc": PLAIN_BOOL,
    "mount_options": _one(_schema(
        {"fs_type": PLAIN_TEXT.named("FSType"), "mount_flags": TEXTS}
    )),
}, label="Name", later="sticky")
_OF_JOB_AND_GROUP: Final = {
    **_RULES, "spread": _many(_SPREAD, "Spreads"), "update": _one(_UPDATE),
    "migrate": _one(_MIGRATE), "meta": PAIRS, "task": _many(TASK, "Tasks"),
}
GROUP: Final = _schema({
    **_OF_JOB_AND_GROUP, "count": INT, "network": _many(NETWORK, "Networks"),
    "service": _many(_SERVICE, "Services"), "vault": _one(GROUP_VAULT),
    "volume": Field(Form.BLOCKS_BY_LABEL, key="Volumes", schema=_VOLUME),
    "restart": _one(_RESTART, "RestartPolicy"),
    "reschedule": _one(_RESCHEDULE, "ReschedulePolicy"),
    "ephemeral_disk": _one(_schema(
        {"sticky": BOOL, "migrate": BOOL, "size": INT.named("SizeMB")}
    )),
    "shutdown_delay": DURATION, "stop_after_client_disconnect": DURATION,
    "max_client_disconnect": DURATION, "scaling": _one(GROUP_SCALING),
    "consul": _one(_schema({"namespace": PLAIN_TEXT}, later="cluster partition")),
}, label="Name", later="disconnect prevent_reschedule_on_lost secret")
_REGION: Final = _schema(
    {"count": INT, "datacenters": TEXTS, "node_pool": PLAIN_TEXT, "meta": PAIRS},
    label="Name",
)
_MULTIREGION: Final = _schema({
    "strategy": _one(_schema({"max_parallel": INT, "on_failure": TEXT})),
    "region": _many(_REGION, "Regions"),
})
PERIODIC: Final = _schema({
    "enabled": BOOL, "cron": TEXT.named("Spec"), "crons": TEXTS.named("Specs"),
    "prohibit_overlap": BOOL, "time_zone": TEXT,
}, more={"SpecType": None})
_PARAMETERIZED: Final = _schema(
    {"payload": PLAIN_TEXT, "meta_required": TEXTS, "meta_optional": TEXTS}
)
_OF_SERVERS: Final = dict.fromkeys((
    "Stop", "ParentID", "DispatchIdempotencyToken", "Payload", "ConsulNamespace",
    "VaultNamespace", "NomadTokenID", "Status", "StatusDescription", "Stable", "Version",
    "SubmitTime", "CreateIndex", "ModifyIndex", "JobModifyIndex",
))
JOB: Final = _schema({
    "id": TEXT.named("ID"), "name": TEXT, "type": TEXT, "region": TEXT, "namespace": TEXT,
    "priority": INT, "all_at_once": BOOL, "datacenters": TEXTS, "node_pool": TEXT,
    **_OF_JOB_AND_GROUP, "group": _many(GROUP, "TaskGroups"), "vault": _one(VAULT),
    "reschedule": _one(_RESCHEDULE), "multiregion": _one(_MULTIREGION),
    "periodic": _one(PERIODIC), "parameterized": _one(_PARAMETERIZED, "ParameterizedJob"),
    "consul_token": TEXT, "vault_token": TEXT,
}, label="label", more={**_OF_SERVERS, "Dispatched": False}, later="secret ui")

# fmt: on
