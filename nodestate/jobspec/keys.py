"""Reads the keys of a submitted job in any letter case, and finds those without effect.

Nomad drops an unknown key, so that a job with `Constraint` for `Constraints` runs anywhere. Here
such a key is a fault, unless it is empty: clients write every field that their version knows.
"""

import re
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from functools import cache
from typing import Any, Final, NamedTuple

import msgspec

from nodestate.jobspec.blocks import RECORDS, Template
from nodestate.jobspec.field_kinds import KINDS, Kinds
from nodestate.model.decoding import Key, Keys, dicts_in, keys_of, respelled, value_at
from nodestate.model.job import (
    Affinity,
    Constraint,
    Job,
    MigrateStrategy,
    ReschedulePolicy,
    Resources,
    Task,
    TaskGroup,
    VolumeRequest,
)
from nodestate.model.node import NetworkResource, Port

WARNINGS_MAX: Final = 10
"""The maximum number of warnings, and of faults, about keys that are shown in full."""
KEY_SHOWN_MAX: Final = 64
LIKENESS_MIN: Final = 0.7
"""The minimum similarity between an unknown key and a known key for a "did you mean" hint."""
SLIP_LIKENESS_MIN: Final = 0.8
"""The similarity from which an unknown key is taken for a slip, even if its value is zero."""

_Sent = dict[str, Any]

_EMPTY: Final[tuple[object, ...]] = (None, "", [], {})
_DEFAULTS: Final[tuple[object, ...]] = (None, "", 0, "default", [])
"""The values that clients send for a field that their user has not set."""
_STILL_STORED: Final[Mapping[type[msgspec.Struct], tuple[str, ...]]] = {
    Job: ("ConsulToken", "VaultToken", "Multiregion"),
    Task: ("Kind", "Identities"),
    Resources: ("IOPS",),
    NetworkResource: ("Device", "CIDR", "IP", "MBits"),
    Template: ("VaultGrace",),
}
"""Keys of the kind `harmless` that are stored all the same. Stored jobs have them, so without them
an unchanged job would get a new version. Each has a warning of its own elsewhere."""
_IF_MALFORMED: Final[Mapping[str, object]] = {
    "UI": None, "Actions": None, "Secrets": [{}], "MaxRunDuration": None, "PerAlloc": None,
    "Multiregion": None, "Sticky": None, "Schedule": None, "Identities": None,
}  # fmt: skip
"""Keys that Nomad 1.6.3 mostly does not know. Each maps to what replaces a value of the wrong type:
`None` drops the key, and any other replacement keeps the group off real agents."""
_MAY_BE_DROPPED: Final = ("UI", "Actions", "Identities")
"""The keys of `_IF_MALFORMED` without which the job still runs as written."""
_IN_KEPT: Final = re.compile(rf"\.({'|'.join(RECORDS)})[.\[]")
_PLAIN_ACCESS: Final = ("single-node-writer", "single-node-multi-writer")
"""The access modes that say no more than a host volume does without one."""
_FOR_ALL_GROUPS: Final = {"Migrate": MigrateStrategy, "Reschedule": ReschedulePolicy}
"""Job-level blocks that are defaults for its groups."""
_PLAIN: Final = (Task, Constraint, Affinity, NetworkResource, Port, VolumeRequest)
"""The records in whose string and number fields Go does not read `null` as "unset". The fields in
`_POINTERS` are the exception."""
_POINTERS: Final = ("KillTimeout", "Weight", "MBits")
_BY_PRESENCE: Final = ("Periodic", "ParameterizedJob")
"""Blocks that mean something even when they are empty."""


class ReadKeys(NamedTuple):
    """A job with its keys as Nomad spells them, and a sentence for each key without effect."""

    job: _Sent
    warnings: list[str]
    faults: list[str]


class _Unused(NamedTuple):
    """A key that asks for something, and has no effect. Without a `fault` it is harmless."""

    path: str
    fault: str = ""


@cache
def _keys_of(kind: type[msgspec.Struct], *, is_kept: bool = False) -> Keys:
    """Return the keys that a submitted block of this kind may have, and how each is read.

    `is_kept` is for a block that is stored as it was sent: nothing in such a block is refused.
    """
    keys = []
    for key in keys_of(kind).values():
        inner = _keys_of(key.record, is_kept=is_kept) if key.record else None
        if is_kept:
            keys.append(Key(key.name, inner, is_kept=True))
        elif key.name in RECORDS:
            inner = _keys_of(RECORDS[key.name], is_kept=True)
            keys.append(Key(key.name, inner, is_kept=True, unset=(None,)))
        elif key.name in _BY_PRESENCE:
            keys.append(Key(key.name, inner, unset=(None, [])))
        elif key.is_optional:
            keys.append(key._replace(inner=inner, unset=(None, [], {})))
        elif kind in _PLAIN and not inner and key.name not in _POINTERS:
            keys.append(key)
        else:
            keys.append(key._replace(inner=inner, unset=(None,)))
    kinds, known = KINDS.get(kind, Kinds("")), keys_of(kind)
    harmless = kinds.harmless.split()
    for name in " ".join(kinds).split():
        if name in harmless and name not in _STILL_STORED.get(kind, ()):
            keys.append(Key(name, is_ignored=True))
        elif name.lower() not in known:
            keys.append(Key(name, unset=(None,)))
    if kind is Job:
        keys += (Key(name, _keys_of(each)) for name, each in _FOR_ALL_GROUPS.items())
    return {key.name.lower(): key for key in keys}


def read_keys(sent: Mapping[str, Any], *, is_strict: bool = True) -> ReadKeys:
    """Read a job's keys. `null` is left out, and so are empty lists and maps that may be unset.

    Without `is_strict`, a key in a block that is stored as it was sent is no fault: an old version
    of a job may have any keys there.
    """
    read, unused = _read(sent)
    if not is_strict:
        unused = [_Unused(x.path) if _IN_KEPT.search(x.path) else x for x in unused]
    warnings = [f"{one.path} has no effect here" for one in unused if not one.fault]
    if more := warnings[WARNINGS_MAX:]:
        warnings[WARNINGS_MAX:] = [f"{len(more)} more keys have no effect"]
    faults = [f"{one.path} {one.fault}" for one in unused if one.fault]
    return ReadKeys(read, warnings, faults[:WARNINGS_MAX])


def read_stored_keys(stored: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Read a job that Nomad stored; return it, and the path of each key without effect."""
    read, unused = _read(stored)
    return read, [one.path for one in unused]


def _read(sent: Mapping[str, Any]) -> tuple[Any, list[_Unused]]:
    """Return the job with its keys as Nomad spells them, and the keys that have no effect."""
    unused: list[_Unused] = []

    def note(place: str, written: str, value: Any, known: Keys) -> None:
        key = known.get(written.lower())
        if key is None:
            if value not in _EMPTY:
                # Searching for the meant key is slow, and a job may have any number of keys.
                names = known if len(unused) < WARNINGS_MAX else {}
                unused.append(_unknown(place, written, value, names))
        elif not key.is_ignored:
            fault = "is given in two spellings, with different values"
            unused.append(_Unused(f"{place}.{key.name}", fault))
        elif not _is_default(value):
            unused.append(_Unused(f"{place}.{key.name}", _why_needed(key.name, value)))

    read = respelled(sent, _keys_of(Job), "Job", note)
    met_modes = set()
    for place, kind, block in _holders(read):
        if block.get("ReadOnly") is True:  # a reader keeps any limit on writers
            met_modes.add(f"{place}.AccessMode")
        for name in _IF_MALFORMED:
            if name in block and not _settle(kind, block, name):
                fault = (
                    "" if name in _MAY_BE_DROPPED else "has a value of the wrong type"
                )
                unused.append(_Unused(f"{place}.{name}", fault))
    return read, [_Unused(x.path) if x.path in met_modes else x for x in unused]


def _unknown(place: str, written: str, value: Any, known: Keys) -> _Unused:
    """Judge an unknown key that is not empty.

    A newer client sends `false` or `0` for a field that its user has not set. But `"Replce": false`
    asks for something, so such a value passes only under a key that is unlike all known ones.
    """
    typed = written[:KEY_SHOWN_MAX]
    path = f"{place}.{typed}{'...' * (typed != written)}"
    close = get_close_matches(typed.lower(), known, n=1, cutoff=LIKENESS_MIN)
    if not _is_default(value):
        hint = f": did you mean {known[close[0]].name}?" if close else ""
        return _Unused(path, f"is unknown{hint}")
    if get_close_matches(typed.lower(), close, n=1, cutoff=SLIP_LIKENESS_MIN):
        return _Unused(path, f"is unknown: did you mean {known[close[0]].name}?")
    return _Unused(path)


def _why_needed(name: str, value: Any) -> str:
    """Return the fault of an ignored key whose value restricts a volume; else `""`."""
    if name == "MountOptions":
        return "is not supported: nodestate mounts a host volume as it is; remove mount_options"
    if name == "AccessMode" and value == "single-node-single-writer":
        return "is not supported: nodestate does not limit a host volume's writers; remove access_mode"
    if name == "AccessMode" and value not in _PLAIN_ACCESS:
        return "is not supported: remove access_mode, and set read_only for a volume that is only read"
    return ""


def _holders(job: _Sent) -> Iterator[tuple[str, type[msgspec.Struct], _Sent]]:
    """Yield the job, its groups, their volumes and their tasks, each with its path."""
    yield "Job", Job, job
    for number, group in enumerate(dicts_in(job.get("TaskGroups"))):
        place, volumes = f"Job.TaskGroups[{number}]", group.get("Volumes")
        yield place, TaskGroup, group
        for name, volume in volumes.items() if isinstance(volumes, dict) else ():
            if isinstance(volume, dict):
                yield f"{place}.Volumes[{name}]", VolumeRequest, volume
        for position, task in enumerate(dicts_in(group.get("Tasks"))):
            yield f"{place}.Tasks[{position}]", Task, task


def _settle(kind: type[msgspec.Struct], block: _Sent, name: str) -> bool:
    """Keep, replace or remove the value of a key of `_IF_MALFORMED` in `block`.

    Returns false if something that the user asked for was removed. A value is kept only if it can
    matter: today's clients write these keys into every job, and that must not make a job differ
    from the one that is stored.
    """
    value = block.pop(name)
    if _is_default(value):
        return True
    wishes = (value_at(one, key) for one in dicts_in(value) for key in ("Env", "File"))
    if name == "Identities" and not any(wishes):
        return False  # the task expects no token
    try:
        msgspec.convert({name: value}, kind)
    except msgspec.ValidationError:
        if (value := _IF_MALFORMED[name]) is None:
            return False
    block[name] = value
    return True


def _is_default(value: Any) -> bool:
    if isinstance(value, dict):
        return all(map(_is_default, value.values()))
    return value in _DEFAULTS
