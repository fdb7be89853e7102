"""The schema of job files: their blocks and arguments, and the JSON keys that these become.

The key is the name in CamelCase, unless `named` gives another. What a file leaves out becomes
`null`, or for a `PLAIN_` field `""`, zero or false. The fields under `later` are newer than Nomad
1.6.3, and get no key unless the file writes them, so that an unchanged file makes no new version
of a stored job. If a block has a record in `blocks`, its arguments are derived from that record.
"""

from collections.abc import Callable, Mapping
from enum import Enum, auto
from functools import partial
from typing import Any, Final, NamedTuple

from nodestate.jobspec import blocks
from nodestate.languages.hcl.values import (
    UnsuitableError,
    Value,
    as_bool,
    as_json,
    as_map,
    as_string,
    as_strings,
    as_whole,
)
from nodestate.model.fields import fields_of, types_in
from nodestate.model.node import Record
from nodestate.model.text import parse_duration_ns


class Form(Enum):
    """How a field is written in a job file: as an argument, or as one of several kinds of block."""

    ARGUMENT = auto()
    BLOCK = auto()
    BLOCKS = auto()
    BLOCKS_BY_LABEL = auto()
    PAIRS = auto()
    """A block of arguments with any names, each read by `Field.read`; or one argument that is a
    map."""
    FREE = auto()
    """A block without a schema, such as a driver's `config`."""


class Field(NamedTuple):
    """An argument or a block inside another block."""

    form: Form
    read: Callable[[Value], Any] = as_string
    unset: Any = None
    key: str = ""
    schema: Any = None

    def named(self, key: str) -> Field:
        return self._replace(key=key)


class Schema(NamedTuple):
    """The description of one kind of block in a job file.

    `label` is the JSON key that receives the block's label, or `""` if it takes none. `blank` is
    the JSON of an empty block.
    """

    fields: Mapping[str, Field]
    label: str
    blank: Mapping[str, Any]


def _schema(
    fields: Mapping[str, Field],
    *,
    label: str = "",
    more: Mapping[str, Any] | None = None,
    later: Mapping[str, Field] | None = None,
) -> Schema:
    """Build a block's schema from its fields.

    `more` has the JSON keys that no argument sets. The fields in `later` get a key only if the file
    writes them.
    """
    keyed = {
        name: one.named(one.key or name.title().replace("_", ""))
        for name, one in {**fields, **(later or {})}.items()
    }
    blank = {keyed[name].key: keyed[name].unset for name in fields}
    return Schema(keyed, label, blank | dict(more or {}))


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
    """Return the nanoseconds of a Go duration such as `"5s"`; a number is already nanoseconds."""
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
    later: Mapping[str, Field] | None = None,
) -> Schema:
    """Build a block's schema from a record's plain fields, and from the further fields in `more`.

    `names` maps a field to its name in job files, where that differs; `""` leaves the field out.
    `filled` lists the fields whose default Nomad's parser fills in, separated by spaces; `None`
    means all of them.
    """
    fields, later = {}, dict(later or {})
    for one in fields_of(kind):
        name = (names or {}).get(one.name, one.name)
        field = next(filter(None, map(_BY_TYPE.get, types_in(one.type))), None)
        if field and blocks.LATER in types_in(one.type):
            later[name] = field.named(one.encode_name)
        elif name and field:
            is_filled = filled is None or one.name in filled.split()
            unset = one.default if is_filled else None
            fields[name] = field._replace(key=one.encode_name, unset=unset)
    return _schema({**fields, **(more or {})}, later=later)


# Placement

SHORT_OPERATORS: Final = (
    "version", "semver", "regexp", "set_contains_any", "set_contains_all", "set_contains",
)  # fmt: skip
"""The operators with a short form: `version = "> 1"` stands for `operator = "version"` and
`value = "> 1"`."""
_RULE: Final = {
    "attribute": PLAIN_TEXT.named("LTarget"),
    "value": PLAIN_TEXT.named("RTarget"),
    "operator": PLAIN_TEXT.named("Operand"),
    **{name: TEXT.named(name) for name in SHORT_OPERATORS},
}
CONSTRAINT: Final = _schema({
    **_RULE,
    "distinct_hosts": BOOL.named("distinct_hosts"),
    "distinct_property": TEXT.named("distinct_property"),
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
    label="Label", later={"ignore_collision": BOOL},
)
NETWORK: Final = _schema({
    "mode": PLAIN_TEXT, "device": PLAIN_TEXT, "hostname": PLAIN_TEXT,
    "cidr": PLAIN_TEXT.named("CIDR"), "ip": PLAIN_TEXT.named("IP"),
    "mbits": INT.named("MBits"),
    "dns": _one(_schema({"servers": TEXTS, "searches": TEXTS, "options": TEXTS}), "DNS"),
    "port": _many(_PORT, "DynamicPorts"), "reserved_ports": _many(_PORT, "ReservedPorts"),
}, later={"cni": _one(_schema({"args": PAIRS}), "CNI")})
_RESOURCES: Final = _schema({
    "cpu": INT.named("CPU"), "cores": INT, "memory": INT.named("MemoryMB"),
    "memory_max": INT.named("MemoryMaxMB"), "disk": INT.named("DiskMB"),
    "iops": INT.named("IOPS"), "network": _many(NETWORK, "Networks"),
    "device": _many(_schema({"count": INT, **_RULES}, label="Name"), "Devices"),
}, later={
    "numa": _one(_schema({"affinity": PLAIN_TEXT, "devices": TEXTS}), "NUMA"),
    "secrets": INT.named("SecretsMB"),
})
_LOGS: Final = _schema({
    "max_files": INT, "max_file_size": INT.named("MaxFileSizeMB"), "enabled": BOOL,
    "disabled": BOOL,
})

_VOLUME_MOUNT: Final = _schema_of(blocks.VolumeMount, filled="")
_IDENTITY: Final = _schema({"env": PLAIN_BOOL, "file": PLAIN_BOOL}, later={
    "name": TEXT, "aud": TEXTS.named("Audience"), "ttl": DURATION.named("TTL"),
    "filepath": TEXT, "change_mode": TEXT, "change_signal": TEXT, "service_name": TEXT,
    "extra_claims": PAIRS,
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
}, later={"destination_partition": TEXT})
_TRANSPARENT_PROXY: Final = _schema({
    "uid": TEXT.named("UID"), "outbound_port": INT, "exclude_inbound_ports": TEXTS,
    "exclude_outbound_ports": Field(Form.ARGUMENT, as_json),
    "exclude_outbound_cidrs": TEXTS.named("ExcludeOutboundCIDRs"),
    "exclude_uids": TEXTS.named("ExcludeUIDs"), "no_dns": BOOL.named("NoDNS"),
})
_PROXY: Final = _schema({
    "local_service_address": PLAIN_TEXT, "local_service_port": PLAIN_INT,
    "expose": _one(_schema({"path": _many(_EXPOSED_PATH, "Paths")}, more={"Path": None})),
    "upstreams": _many(_UPSTREAM, "Upstreams"), "config": FREE,
}, more={"ExposeConfig": None}, later={"transparent_proxy": _one(_TRANSPARENT_PROXY)})
_SIDECAR_SERVICE: Final = _schema({
    "tags": TEXTS, "port": PLAIN_TEXT, "proxy": _one(_PROXY), "meta": PAIRS,
    "disable_default_tcp_check": PLAIN_BOOL.named("DisableDefaultTCPCheck"),
})
_SIDECAR_TASK: Final = _schema({
    "name": PLAIN_TEXT, "driver": PLAIN_TEXT, "user": PLAIN_TEXT, "config": FREE,
    "env": PAIRS, "meta": PAIRS, "resources": _one(_RESOURCES),
    "logs": _one(_LOGS, "LogConfig"), "kill_timeout": DURATION,
    "kill_signal": PLAIN_TEXT, "shutdown_delay": DURATION,
}, later={
    "identity": _many(_IDENTITY, "Identities"),
    "volume_mount": _many(_VOLUME_MOUNT, "VolumeMounts"),
})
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
}, later={"sds": _one(_schema({"cluster_name": TEXT, "cert_resource": TEXT}), "SDS")})
_HEADERS: Final = _one(_schema({"add": PAIRS, "set": PAIRS, "remove": TEXTS}))
_INGRESS_SERVICE: Final = _schema({"name": PLAIN_TEXT, "hosts": TEXTS}, later={
    "tls": _one(_GATEWAY_TLS, "TLS"), "request_headers": _HEADERS,
    "response_headers": _HEADERS, "max_connections": INT, "max_pending_requests": INT,
    "max_concurrent_requests": INT,
})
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
    later={"failures_before_warning": INT, "notes": TEXT},
)
_SERVICE: Final = _schema_of(
    blocks.JobService, {"port_label": "port", "task_name": "task", "namespace": ""},
    more={
        "check": _many(_CHECK, "Checks"), "check_restart": _CHECK_RESTART,
        "connect": _one(_CONNECT),
    },
    later={
        "cluster": TEXT, "kind": TEXT, "identity": _one(_IDENTITY),
        "weights": _one(_schema({"passing": INT, "warning": INT})),
    },
)

# Tasks

_CHANGE_SCRIPT: Final = _schema_of(
    blocks.ChangeScript, filled="timeout fail_on_error",
    more={"args": TEXTS._replace(unset=())}, later={"run_on_first_render": BOOL},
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
_RESTART: Final = _schema({
    "interval": DURATION, "attempts": INT, "delay": DURATION, "mode": TEXT,
    "render_templates": BOOL,
})
_CSI_PLUGIN: Final = _schema({
    "id": PLAIN_TEXT.named("ID"), "type": PLAIN_TEXT, "mount_dir": PLAIN_TEXT,
    "stage_publish_base_dir": PLAIN_TEXT, "health_timeout": PLAIN_DURATION,
})
_SECRET: Final = _many(_schema(
    {"provider": PLAIN_TEXT, "path": PLAIN_TEXT, "config": FREE, "env": PAIRS}, label="Name"
), "Secrets")
_ACTION: Final = _schema({"command": PLAIN_TEXT, "args": TEXTS}, label="Name")
_CRON: Final = _schema({"start": PLAIN_TEXT, "end": PLAIN_TEXT, "timezone": PLAIN_TEXT})
_CONSUL: Final = _one(
    _schema({"namespace": PLAIN_TEXT}, later={"cluster": TEXT, "partition": TEXT})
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
    "vault": _one(VAULT), "identity": _many(_IDENTITY, "Identity"),
    "dispatch_payload": _one(_schema({"file": PLAIN_TEXT})),
    "volume_mount": _many(_VOLUME_MOUNT, "VolumeMounts"),
    "csi_plugin": _one(_CSI_PLUGIN, "CSIPluginConfig"),
    "scaling": _many(TASK_SCALING, "ScalingPolicies"),
}, label="Name", later={
    "action": _many(_ACTION, "Actions"), "consul": _CONSUL, "secret": _SECRET,
    "schedule": _one(_schema({"cron": _one(_CRON)})),
})

# Groups and jobs

_PACE: Final = {
    "max_parallel": INT, "health_check": TEXT, "min_healthy_time": DURATION,
    "healthy_deadline": DURATION,
}
_MIGRATE: Final = _schema(_PACE, later={"start_first": BOOL})
_DISCONNECT: Final = _schema({
    "lost_after": DURATION, "stop_on_client_after": DURATION, "replace": BOOL,
    "reconcile": TEXT,
})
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
}, label="Name", later={"sticky": BOOL})
_OF_JOB_AND_GROUP: Final = {
    **_RULES, "spread": _many(_SPREAD, "Spreads"), "update": _one(_UPDATE),
    "migrate": _one(_MIGRATE), "meta": PAIRS, "task": _many(TASK, "Tasks"),
}
GROUP: Final = _schema({
    **_OF_JOB_AND_GROUP, "count": INT, "network": _many(NETWORK, "Networks"),
    "service": _many(_SERVICE, "Services"), "vault": _one(VAULT),
    "volume": Field(Form.BLOCKS_BY_LABEL, key="Volumes", schema=_VOLUME),
    "restart": _one(_RESTART, "RestartPolicy"),
    "reschedule": _one(_RESCHEDULE, "ReschedulePolicy"),
    "ephemeral_disk": _one(_schema(
        {"sticky": BOOL, "migrate": BOOL, "size": INT.named("SizeMB")}
    )),
    "shutdown_delay": DURATION, "stop_after_client_disconnect": DURATION,
    "max_client_disconnect": DURATION, "scaling": _one(GROUP_SCALING),
    "consul": _CONSUL,
}, label="Name", later={
    "disconnect": _one(_DISCONNECT), "max_run_duration": DURATION,
    "prevent_reschedule_on_lost": BOOL, "secret": _SECRET,
})
_LINK: Final = _schema({"label": PLAIN_TEXT, "url": PLAIN_TEXT.named("URL")})
_UI: Final = _schema({"description": PLAIN_TEXT, "link": _many(_LINK, "Links")})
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
}, label="label", more={**_OF_SERVERS, "Dispatched": False}, later={
    "secret": _SECRET, "ui": _one(_UI, "UI"),
})

# fmt: on
