"""Fills in the defaults of Nomad's Go client, for the `Canonicalize` option of `/v1/jobs/parse`.

The result is still a job as a client sends it. The module `defaults` makes the job that a server
stores, and shares its default values with this module. Nomad's client and server differ in some
defaults, for example in the datacenters.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec

from nodestate.jobspec import blocks, defaults
from nodestate.model.job import (
    DEFAULT_NAMESPACE,
    DEFAULT_UPDATE,
    JobType,
    ReschedulePolicy,
)
from nodestate.model.node import Record

Json = dict[str, Any]

_SECOND_NS: Final = 1_000_000_000
_JOB: Final = {
    "Namespace": DEFAULT_NAMESPACE, "Region": "global", "Type": "service", "Priority": 50,
    **dict.fromkeys(("Stop", "AllAtOnce", "Stable"), False),
    **dict.fromkeys(("Version", "CreateIndex", "ModifyIndex", "JobModifyIndex"), 0),
    **dict.fromkeys((
        "ParentID", "NodePool", "ConsulToken", "ConsulNamespace", "VaultToken",
        "VaultNamespace", "NomadTokenID", "Status", "StatusDescription",
    ), ""),
}  # fmt: skip
_OF_CLIENT: Final[Mapping[type[Record], Json]] = {
    blocks.Template: {"VaultGrace": 0},
    blocks.Vault: {"ChangeSignal": blocks.CHANGE_SIGNAL},
}
"""The defaults in which Nomad's client differs from the block's record in `blocks`."""


def canonicalize(job: Json) -> None:
    """Fill the defaults into a job's JSON from `job_file`, in place."""
    _fill(job, _JOB)
    if job["Update"] or job["Type"] == JobType.SERVICE:
        job["Update"] = _merged(job["Update"], DEFAULT_UPDATE)
    if periodic := job["Periodic"]:
        _fill(periodic, {"Enabled": True, "Spec": "", "Specs": [], "SpecType": "cron"})
        _fill(periodic, {"ProhibitOverlap": False})
        periodic["TimeZone"] = periodic["TimeZone"] or "UTC"
    if regions := job["Multiregion"]:
        strategy = {"MaxParallel": 0, "OnFailure": ""}
        regions["Strategy"] = _merged(regions["Strategy"], strategy)
        _fill(regions, {"Regions": []})
        for region in regions["Regions"]:
            _fill(region, {"Count": 1, "Datacenters": [], "Meta": {}})
    _fill_weights(job)
    for group in _each(job, "TaskGroups"):
        _fill_group(job, group)


def _fill(block: Json, values: Mapping[str, Any]) -> None:
    block.update({key: one for key, one in values.items() if block.get(key) is None})


def _fill_blocks(task: Json, kind: type[Record], *path: str) -> None:
    """Fill a record's defaults into the blocks at a path."""
    usual = _merged(_OF_CLIENT.get(kind), kind())
    usual = {key: one for key, one in usual.items() if key not in blocks.LATER_KEYS}
    for block in _each(task, *path):
        _fill(block, usual)


def _drop_empty(block: Json, *keys: str) -> None:
    block.update({key: None for key in keys if not block[key]})


def _merged(*layers: Mapping[str, Any] | Record | None) -> Json:
    """Merge the layers into one block; for each key, the first value that is not null wins."""
    block: Json = {}
    for layer in layers:
        if isinstance(layer, Record):
            names = layer.__struct_encode_fields__
            _fill(block, dict(zip(names, msgspec.structs.astuple(layer), strict=True)))
        elif layer is not None:
            _fill(block, layer)
    return {key: one for key, one in block.items() if one is not msgspec.UNSET}


def _each(block: Json, *path: str) -> Iterator[Json]:
    """Yield the blocks at a path of keys. Each key may hold one block, a list, or nothing."""
    found = block.get(path[0]) or []
    for one in [found] if isinstance(found, dict) else found:
        yield from _each(one, *path[1:]) if path[1:] else [one]


def _fill_weights(block: Json) -> None:
    for one in (*_each(block, "Affinities"), *_each(block, "Spreads")):
        _fill(one, {"Weight": 50})


def _fill_group(job: Json, group: Json) -> None:
    kind, scaling = job["Type"], group["Scaling"]
    least = scaling["Min"] if scaling else None
    _fill(group, {"Count": 1 if least is None else least, "Consul": {"Namespace": ""}})
    if scaling:
        _fill(scaling, {"Enabled": True, "Min": group["Count"]})
    group["EphemeralDisk"] = _merged(group["EphemeralDisk"], defaults.EPHEMERAL_DISK)
    if group["Update"] or job["Update"]:
        group["Update"] = _merged(group["Update"], job["Update"], DEFAULT_UPDATE)
    if group["Migrate"] or job["Migrate"] or kind == JobType.SERVICE:
        group["Migrate"] = _merged(group["Migrate"], job["Migrate"], defaults.MIGRATE)
    policies = (group["ReschedulePolicy"], job["Reschedule"])
    if any(policies) or kind != JobType.SYSTEM:
        usual = defaults.RESCHEDULE.get(kind, ReschedulePolicy())
        group["ReschedulePolicy"] = _merged(*policies, usual)
    is_daemon = kind in {JobType.SERVICE, JobType.SYSTEM}
    restart = defaults.RESTART if is_daemon else defaults.RESTART_BATCH
    group["RestartPolicy"] = _merged(group["RestartPolicy"], restart)
    _fill_weights(group)
    name = f"{job['Name']}-{group['Name']}"
    for service in _each(group, "Services"):
        _fill_service(service, name)
    for task in _each(group, "Tasks"):
        task["RestartPolicy"] = _merged(task["RestartPolicy"], group["RestartPolicy"])
        _fill_task(task)
        for service in _each(task, "Services"):
            _fill_service(service, f"{name}-{task['Name']}")


def _fill_any_task(task: Json) -> None:
    """Fill in what a task and the sidecar of a service have in common."""
    resources = task["Resources"] or dict.fromkeys(
        ("Cores", "MemoryMaxMB", "DiskMB", "Networks", "Devices", "IOPS")
    )
    cpu = defaults.RESOURCES.cpu if resources["Cores"] is None else 0
    _fill(resources, {"CPU": cpu, "Cores": 0, "MemoryMB": defaults.RESOURCES.memory_mb})
    for device in _each(resources, "Devices"):
        _fill(device, {"Count": 1})
        _fill_weights(device)
    task["Resources"] = resources
    task["LogConfig"] = _merged(
        task["LogConfig"], {"Enabled": None}, defaults.LOG_CONFIG
    )
    _fill(task, {"KillTimeout": defaults.KILL_TIMEOUT_NS, "ShutdownDelay": 0})


def _fill_task(task: Json) -> None:
    _fill_any_task(task)
    _fill_weights(task)
    if task["Lifecycle"] and not task["Lifecycle"]["Hook"]:
        task["Lifecycle"] = None
    _fill_blocks(task, blocks.Artifact, "Artifacts")
    for artifact in _each(task, "Artifacts"):
        _drop_empty(artifact, "GetterOptions", "GetterHeaders")
        mode, source = artifact["GetterMode"], artifact["GetterSource"]
        _fill(artifact, {"RelativeDest": blocks.default_destination(mode, source)})
    for template in _each(task, "Templates"):
        signal = blocks.CHANGE_SIGNAL if template["ChangeMode"] == "signal" else ""
        _fill(template, {"ChangeSignal": signal})
        template["ChangeSignal"] = template["ChangeSignal"].upper()
    _fill_blocks(task, blocks.Template, "Templates")
    _fill_blocks(task, blocks.ChangeScript, "Templates", "ChangeScript")
    _fill_blocks(task, blocks.Vault, "Vault")
    _fill_blocks(task, blocks.VolumeMount, "VolumeMounts")
    for plugin in _each(task, "CSIPluginConfig"):
        plugin["MountDir"] = plugin["MountDir"] or "/csi"
        plugin["StagePublishBaseDir"] = plugin["StagePublishBaseDir"] or "/local/csi"
        plugin["HealthTimeout"] = plugin["HealthTimeout"] or 30 * _SECOND_NS


def _fill_service(service: Json, name: str) -> None:
    service["Name"] = service["Name"] or name
    for key, usual in _merged(blocks.SERVICE_DEFAULTS).items():
        if usual and not service[key]:
            service[key] = usual
    _drop_empty(service, "Meta", "CanaryMeta", "TaggedAddresses")
    for check in _each(service, "Checks"):
        check["OnUpdate"] = check["OnUpdate"] or service["OnUpdate"]
        own, shared = check["CheckRestart"], service["CheckRestart"]
        if own or shared:
            # The check's own zero and false do not override the service's.
            chosen = {key: one for key, one in (own or {}).items() if one}
            grace = {"Grace": blocks.GRACE_NS}
            check["CheckRestart"] = _merged(chosen, shared, own, grace)
    for task in _each(service, "Connect", "SidecarTask"):
        _fill_any_task(task)
    for proxy in _each(service, "Connect", "Gateway", "Proxy"):
        _fill(proxy, {"ConnectTimeout": 5 * _SECOND_NS})
    for listener in _each(service, "Connect", "Gateway", "Ingress", "Listeners"):
        listener["Protocol"] = listener["Protocol"] or "tcp"
