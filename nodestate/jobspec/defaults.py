"""Fills in the defaults of a submitted job, and converts it to a `Job`.

An absent or `null` field gets its default. An explicit zero stays, except that a priority of zero
gets the default. A group's block overrides the job's, field by field.
"""

import json
import re
from collections.abc import Mapping
from functools import cache
from typing import Any, Final, cast

import msgspec
from msgspec.structs import replace

from nodestate.errors import RequestError
from nodestate.jobspec.keys import read_keys
from nodestate.model.decoding import dicts_in
from nodestate.model.encoding import MSGPACK
from nodestate.model.job import (
    DEFAULT_UPDATE,
    SCALING_OF_SERVERS,
    EphemeralDisk,
    Job,
    JobType,
    LogConfig,
    MigrateStrategy,
    ReschedulePolicy,
    Resources,
    RestartPolicy,
    VolumeRequest,
)
from nodestate.model.node import DEFAULT_NETWORK, DEFAULT_POOL, Record
from nodestate.model.text import IN_NANOSECONDS

Sent = dict[str, Any]

_SECOND_NS: Final = 1_000_000_000
_MINUTE_NS: Final = 60 * _SECOND_NS
_HOUR_NS: Final = 60 * _MINUTE_NS

KILL_TIMEOUT_NS: Final = 5 * _SECOND_NS
RESOURCES: Final = Resources(cpu=100, memory_mb=300)
LOG_CONFIG: Final = LogConfig(max_files=10, max_file_size_mb=10)
EPHEMERAL_DISK: Final = EphemeralDisk(size_mb=300)
MIGRATE: Final = MigrateStrategy(
    max_parallel=1,
    health_check="checks",
    min_healthy_time=10 * _SECOND_NS,
    healthy_deadline=5 * _MINUTE_NS,
)
RESTART: Final = RestartPolicy(
    attempts=2, interval=30 * _MINUTE_NS, delay=15 * _SECOND_NS, mode="fail"
)
RESTART_BATCH: Final = RestartPolicy(
    attempts=3, interval=24 * _HOUR_NS, delay=15 * _SECOND_NS, mode="fail"
)
RESCHEDULE: Final = {
    JobType.SERVICE: ReschedulePolicy(
        delay=30 * _SECOND_NS,
        delay_function="exponential",
        max_delay=_HOUR_NS,
        unlimited=True,
    ),
    JobType.BATCH: ReschedulePolicy(
        attempts=1,
        interval=24 * _HOUR_NS,
        delay=5 * _SECOND_NS,
        delay_function="constant",
    ),
    JobType.SYSBATCH: ReschedulePolicy(),
}

_SERVER_FIELDS: Final = (
    "Status",
    "StatusDescription",
    "Stable",
    "Version",
    "SubmitTime",
    "CreateIndex",
    "ModifyIndex",
    "JobModifyIndex",
    "ExplicitUpdate",
    "Strict",
    "ParentID",
    "Dispatched",
    "DispatchIdempotencyToken",
    "NomadTokenID",
)
"""Fields that the servers set; submitted values are dropped."""


def complete_job(sent: Mapping[str, Any], *, namespace: str = "default") -> Job:
    """Read the keys of a job as it was sent, fill in its defaults, and return the `Job`."""
    return complete_read(read_keys(sent).job, namespace=namespace)


def complete_read(job: Sent, *, namespace: str = "default") -> Job:
    """Fill the defaults into what `read_keys` returned; `RequestError` for a wrong type.

    `namespace` is used if the job names none. An unknown job type is kept, for `faults_of`
    to report.
    """
    for name in _SERVER_FIELDS:
        job.pop(name, None)
    kind = _job_type(job.pop("Type", None))
    job["Name"] = job.get("Name") or job.get("ID", "")
    job["Namespace"] = job.get("Namespace") or namespace
    job["Region"] = job.get("Region") or "global"
    if job.get("Priority") == 0:
        del job["Priority"]
    job["Datacenters"] = job.get("Datacenters") or ["*"]
    job["NodePool"] = job.get("NodePool") or DEFAULT_POOL
    _fill_parent(job)
    _fill_groups(job, kind)
    return replace(_converted(job), type=kind)


def _fill_parent(job: Sent) -> None:
    """Drop empty strings from `Periodic` and `ParameterizedJob`, so that the defaults apply."""
    for name in ("Periodic", "ParameterizedJob"):
        if isinstance(job.get(name), dict):
            job[name] = {key: one for key, one in job[name].items() if one != ""}


class _UnknownJobType(str):
    """A stand-in for a `JobType` with an invalid name, so that the rest of the job is validated."""

    __slots__ = ()
    runs_on_every_node = runs_to_completion = is_daemon = False


def _job_type(sent: object) -> JobType:
    name = sent or JobType.SERVICE
    if not isinstance(name, str):
        raise RequestError("Job.Type: expected a string")
    if name in tuple(JobType):
        return JobType(name)
    return cast("JobType", _UnknownJobType(name))


_NAME_SHOWN_MAX: Final = 64
_TYPE_ERROR: Final = re.compile(
    r"Expected `(\w+)(?: \| null)?`, got `(\w+)` - at `\$(.*)`"
)
_KINDS: Final = {
    "array": "a list",
    "bool": "true or false",
    "float": "a number",
    "int": "an integer",
    "object": "an object",
    "str": "a string",
}
_DURATION_ENDINGS: Final = (
    *("Time", "Timeout", "Deadline", "Delay", "Interval", "Stagger"),
    *("After", "ClientDisconnect"),
)


def _type_error_text(said: str) -> str:
    """Reword msgspec's validation error like the API's other type errors."""
    match = _TYPE_ERROR.fullmatch(said)
    if match is None:
        return said.replace("`$", "`Job")
    expected, found, place = match.groups()
    is_duration = found == "str" and place.endswith(_DURATION_ENDINGS)
    return (
        f"Job{place}: found {_KINDS.get(found, found)}, "
        f"expected {_KINDS.get(expected, expected)}{IN_NANOSECONDS if is_duration else ''}"
    )


def _with_volume_name(text: str, job: Sent) -> str:
    """Add the invalid volume's name to an error message; msgspec leaves out the keys of maps."""
    found = re.match(r"Job\.TaskGroups\[(\d+)\]\.Volumes\[\.\.\.\]", text)
    if found is None:
        return text
    for name, volume in job["TaskGroups"][int(found[1])]["Volumes"].items():
        try:
            msgspec.convert(volume, VolumeRequest)
        except msgspec.ValidationError:
            return text.replace("...", json.dumps(name[:_NAME_SHOWN_MAX]), 1)
    return text


def _converted(job: Sent) -> Job:
    try:
        completed = msgspec.convert(job, Job)
        MSGPACK.encode(completed)
    except msgspec.ValidationError as error:
        text = _type_error_text(str(error))
        raise RequestError(_with_volume_name(text, job)) from error
    except OverflowError as error:
        raise RequestError("Job: a number is out of range") from error
    return completed


def _filled(sent: Any, default: Record) -> Any:
    """Return the block with defaults for the fields that are absent."""
    return _merged(_as_sent(default), sent)


@cache
def _as_sent(record: Record) -> Sent:
    return cast("Sent", msgspec.to_builtins(record))


# Groups


def _fill_groups(job: Sent, kind: JobType) -> None:
    for_all = {
        name: job[name] if isinstance(job.get(name), dict) else None
        for name in _FOR_ALL
    }
    groups = dicts_in(job.get("TaskGroups"))
    update = for_all["Update"]
    with_block = [one for one in groups if update is not None or "Update" in one]
    paced = [x for x in groups if kind.is_daemon and _has_explicit_pace(x, update)]
    for group in groups:
        _fill_group(group, for_all, kind)
    # An update block with only default values must not be mistaken for a missing block, to which
    # other rules apply.
    if any(one.get("Update") == _as_sent(DEFAULT_UPDATE) for one in with_block):
        job["ExplicitUpdate"] = True
    for group in paced:
        group["Update"]["ExplicitPace"] = True
    job.pop("Update", None)
    whole = _filled(update, DEFAULT_UPDATE)
    has_block = kind is JobType.SERVICE or any((update or {}).values())
    if has_block and whole["MaxParallel"]:
        job["Update"] = {name: whole[name] for name in ("Stagger", "MaxParallel")}


_FOR_ALL: Final = ("Update", "Migrate", "Reschedule")


def _has_explicit_pace(group: Sent, for_all: Sent | None) -> bool:
    """Say whether a block with a `Stagger` sets it, or `MinHealthyTime`, to the default value.

    The pace of a system job's update depends on whether the user wrote `Stagger` and
    `MinHealthyTime`. Once the defaults are filled in, a value that equals its default looks as if
    it was not written. So the caller records the difference as `ExplicitPace`.
    """
    block, usual = _merged(for_all, group.get("Update")), _as_sent(DEFAULT_UPDATE)
    if not isinstance(block, dict) or not block.get("Stagger"):
        return False
    # A block with all keys was filled in by a client, so its default `MinHealthyTime` is not
    # explicit: a shorter stagger must still count.
    if block.get("MinHealthyTime") == usual["MinHealthyTime"] and usual.keys() - block:
        return True
    return bool(block["Stagger"] == usual["Stagger"])


def _fill_group(group: Sent, for_all: Mapping[str, Sent | None], kind: JobType) -> None:
    group["RestartPolicy"] = _filled(
        group.get("RestartPolicy"),
        RESTART_BATCH if kind.runs_to_completion else RESTART,
    )
    group["EphemeralDisk"] = _filled(group.get("EphemeralDisk"), EPHEMERAL_DISK)
    _fill_count(group)
    _fill_policy(group, "ReschedulePolicy", for_all["Reschedule"], RESCHEDULE.get(kind))
    migrate = MIGRATE if kind is JobType.SERVICE else None
    _fill_policy(group, "Migrate", for_all["Migrate"], migrate)
    _fill_update(group, for_all["Update"], kind)
    _fill_disconnect(group)
    _fill_networks(group)
    for task in dicts_in(group.get("Tasks")):
        _fill_task(task, group["RestartPolicy"])


def _fill_count(group: Sent) -> None:
    """Fill in the count and the minimum of the scaling block, each from the other."""
    scaling = group.get("Scaling")
    if not isinstance(scaling, dict):
        group.setdefault("Count", 1)
        return
    group.setdefault("Count", scaling.get("Min", 1))
    scaling.setdefault("Min", group["Count"])
    scaling.setdefault("Max", -1)  # `Max` has no default: -1 fails validation
    scaling["Type"] = scaling.get("Type") or "horizontal"
    for name in SCALING_OF_SERVERS:
        scaling.pop(name, None)


def _fill_disconnect(group: Sent) -> None:
    """Turn `PreventRescheduleOnLost` into the `Disconnect` block that has replaced it in Nomad."""
    if not group.pop("PreventRescheduleOnLost", False):
        return
    if "Disconnect" not in group:
        group["Disconnect"] = {
            "LostAfter": group.pop("MaxClientDisconnect", 0),
            "StopOnClientAfter": group.pop("StopAfterClientDisconnect", None),
        }
    group["Disconnect"] = _merged({"Replace": False}, group["Disconnect"])


def _fill_policy(
    group: Sent, name: str, for_all: Sent | None, default: Record | None
) -> None:
    own = group.get(name)
    if default is not None:
        group[name] = _filled(_merged(for_all, own), default)
    elif own is not None or for_all is not None:
        group[name] = _merged(for_all, own)


def _fill_update(group: Sent, for_all: Sent | None, kind: JobType) -> None:
    """Fill in a group's update block from the job's block, `for_all`, and from the defaults.

    A job-level block in which all values are zero, including an explicit `MaxParallel`, means that
    a group without a block of its own gets none.
    """
    own = group.get("Update")
    if for_all and (for_all.get("HealthCheck"), for_all.get("HealthyDeadline")) == (
        "",
        0,
    ):
        # The API shows zeros for the group-only fields, and clients send them back.
        for_all = {
            name: one for name, one in for_all.items() if one or name == "MaxParallel"
        }
    for_all = for_all or {}
    is_default = kind is JobType.SERVICE and "MaxParallel" not in for_all
    if is_default or own is not None or any(for_all.values()):
        group["Update"] = _filled(_merged(for_all, own), DEFAULT_UPDATE)


def _merged(for_all: Sent | None, own: Any) -> Any:
    if own is not None and not isinstance(own, dict):
        return own
    return {**(for_all or {}), **(own or {})}


# Tasks


def _fill_task(task: Sent, group_restart: Any) -> None:
    if isinstance(group_restart, dict):
        restart = _merged(group_restart, task.pop("RestartPolicy", None))
        if restart != group_restart:
            task["RestartPolicy"] = restart
    if isinstance(task.get("Lifecycle"), dict) and not task["Lifecycle"].get("Hook"):
        del task["Lifecycle"]
    if isinstance(task.get("Resources"), dict) and task["Resources"].get("Cores"):
        # On a node whose cores cannot be counted, the task takes the default CPU.
        task["Resources"]["CPU"] = task["Resources"].get("CPU") or RESOURCES.cpu
    task["Resources"] = _filled(task.get("Resources"), RESOURCES)
    logs = task["LogConfig"] = _filled(task.get("LogConfig"), LOG_CONFIG)
    # `Disabled: false` beside it is no contradiction: Nomad's client fills that in.
    if isinstance(logs, dict) and logs.pop("Enabled", True) is False:
        logs["Disabled"] = True
    task.setdefault("KillTimeout", KILL_TIMEOUT_NS)
    if isinstance(task["Resources"], dict):
        _fill_networks(task["Resources"])


def _fill_networks(holder: Sent) -> None:
    networks = holder.get("Networks")
    if isinstance(networks, list):
        holder["Networks"] = [{} if one is None else one for one in networks]
    for network in dicts_in(holder.get("Networks")):
        for name in ("ReservedPorts", "DynamicPorts"):
            for port in dicts_in(network.get(name)):
                port["HostNetwork"] = port.get("HostNetwork") or DEFAULT_NETWORK
