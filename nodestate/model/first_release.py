"""Records as the first release (state version 3) knows them, for rolling upgrades.

A server skips keys that it does not know. If an entry carried a value in a newer field,
old servers would drop it, new ones would keep it, and the replicas would differ for good.
So until the state is at version 4, every newer field has its default, in the log and in
the state. New fields go at the end of their record: they are found by position.
"""

from functools import cache
from typing import Any, Final, TypeVar, cast

import msgspec
from msgspec.structs import fields, replace

T = TypeVar("T")

FIELD_COUNTS: Final = {
    "ACLBootstrap": 3, "ACLPolicy": 6, "ACLRole": 7, "ACLToken": 12, "Accepted": 10,
    "Affinity": 4, "AllocMetric": 13, "AllocatedResources": 2, "AllocatedShared": 2,
    "AllocatedTask": 4, "Allocation": 35, "AutopilotSettings": 6, "ChildrenSummary": 3,
    "Constraint": 3, "CpuResources": 1, "DeploymentStatus": 4, "DesiredTransition": 3,
    "DeviceAttribute": 5, "DeviceInstance": 4, "DeviceLocality": 1, "DeviceRequest": 4,
    "DeviceResource": 5, "DiskResources": 1, "DrainStrategy": 4, "Driver": 5,
    "EphemeralDisk": 3, "Evaluation": 28, "GroupSummary": 6, "HostVolume": 3, "Job": 31,
    "JobSummary": 6, "KeptKey": 5, "LastDrain": 5, "LegacyResources": 6, "LogConfig": 2,
    "MemoryResources": 1, "MigrateStrategy": 4, "NetworkResource": 7, "Node": 28,
    "NodeEvent": 5, "NodePool": 5, "NodeResources": 5, "NodeScore": 3, "PlanResult": 6,
    "PolicyLink": 1, "Port": 3, "Refused": 3, "RefusedReport": 2,
    "RegistrationResult": 5, "RejectedNode": 2, "Remembered": 2, "RequestedDevice": 2,
    "RescheduleEvent": 4, "ReschedulePolicy": 6, "RescheduleTracker": 1,
    "ReservedNetworks": 1, "ReservedResources": 4, "Resources": 6, "RestartPolicy": 4,
    "RoleLink": 2, "SchedulerSettings": 5, "Spread": 3, "SpreadTarget": 2,
    "StateVersion": 3, "Task": 21, "TaskEvent": 24, "TaskGroup": 16, "TaskState": 7,
    "UpdateStrategy": 9, "VolumeRequest": 4,
}  # fmt: skip
"""How many fields each record of the state had, as the head of a snapshot lists them."""
_IN_COMMANDS: Final = {**FIELD_COUNTS, "ReportedAllocation": 5}


def without_newer_fields(value: T) -> T:
    """Return a command or record with the records in it as the first release reads them."""
    return cast("T", _reset(value))


def has_newer_fields(record: msgspec.Struct) -> bool:
    """Say whether the first release would lose something of a record."""
    return without_newer_fields(record) != record


def _reset(value: Any) -> Any:
    if isinstance(value, msgspec.Struct):
        known, defaults = _split_fields(type(value))
        kept = {name: _reset(getattr(value, name)) for name in known}
        return replace(value, **kept, **defaults)
    if type(value) in (list, tuple):
        return type(value)(map(_reset, value))
    if isinstance(value, dict):
        return {key: _reset(each) for key, each in value.items()}
    return value


@cache
def _split_fields(kind: type[msgspec.Struct]) -> tuple[list[str], dict[str, Any]]:
    """Return the old fields that may hold records, and the defaults of the newer ones."""
    every = fields(kind)
    count = _IN_COMMANDS.get(kind.__name__, len(every))
    plain = (Any, str, int, bool, bytes, dict[str, str] | None)
    defaults = {field.name: field.default for field in every[count:]}
    assert msgspec.NODEFAULT not in defaults.values(), "new fields have plain defaults"
    return [field.name for field in every[:count] if field.type not in plain], defaults
