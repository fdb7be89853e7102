"""Reads the keys of a submitted job in any letter case, and warns of those without effect.

Like Nomad, we accept unknown keys. We warn of them, since a job with `Cuont` for `Count` would
otherwise run once without a hint why.
"""

from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from functools import cache
from typing import Any, Final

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
"""The maximum number of warnings about keys that are shown in full; further ones are only
counted."""
KEY_SHOWN_MAX: Final = 64
LIKENESS_MIN: Final = 0.7
"""The minimum similarity between an unknown key and a known key for a "did you mean" hint."""

_Sent = dict[str, Any]

_EMPTY: Final[tuple[object, ...]] = (None, "", [], {})
_DEFAULTS: Final[tuple[object, ...]] = (None, "", 0, "default", [])
"""The values that clients send for a field that their user has not set."""
_STILL_STORED: Final[Mapping[type[msgspec.Struct], tuple[str, ...]]] = {
    Job: ("ConsulToken", "VaultToken"),
    Task: ("Kind", "CSIPluginConfig"),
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
"""Keys for which no value is refused; Nomad 1.6.3 does not know most of them, and drops those
unread. Each maps to what replaces a value of the wrong type: `None` drops the key, and any other
replacement keeps the group off real agents."""
_FOR_ALL_GROUPS: Final = {"Migrate": MigrateStrategy, "Reschedule": ReschedulePolicy}
"""Job-level blocks that are defaults for its groups."""
_PLAIN: Final = (Task, Constraint, Affinity, NetworkResource, Port, VolumeRequest)
"""The records in whose string and number fields Go does not read `null` as "unset". The fields in
`_POINTERS` are the exception."""
_POINTERS: Final = ("KillTimeout", "Weight", "MBits")
_BY_PRESENCE: Final = ("Periodic", "ParameterizedJob")
"""Blocks that mean something even when they are empty."""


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
    for name in (*harmless, *kinds.of_servers.split()):
        if name in harmless and name not in _STILL_STORED.get(kind, ()):
            keys.append(Key(name, is_ignored=True))
        elif name.lower() not in known:
            keys.append(Key(name))
    if kind is Job:
        keys += (Key(name, _keys_of(each)) for name, each in _FOR_ALL_GROUPS.items())
    return {key.name.lower(): key for key in keys}


def read_keys(sent: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Return a job with its keys as Nomad spells them, and warnings of unknown ones.

    What is `null` is left out, and so are the empty lists and maps that may be unset.
    """
    read, unused = _read(sent)
    warnings = [_warning(*one) for one in unused[:WARNINGS_MAX]]
    if more := unused[WARNINGS_MAX:]:
        warnings.append(f"{len(more)} more keys have no effect")
    return read, warnings


def read_stored_keys(stored: Mapping[str, Any]) -> tuple[dict[str, Any], list[str]]:
    """Read a job that Nomad stored as `read_keys` does, but return paths instead of warnings.

    There is one path for each key without effect.
    """
    read, unused = _read(stored)
    return read, [f"{place}.{key[:KEY_SHOWN_MAX]}" for place, key, _ in unused]


def _read(sent: Mapping[str, Any]) -> tuple[Any, list[tuple[str, str, Keys]]]:
    """Return the job with its keys as Nomad spells them, and the keys that have no effect.

    Only keys that ask for something are listed. Each comes as the path of its block, the key, and
    the keys that are known in that block.
    """
    unused = []

    def note(place: str, written: str, value: Any, known: Keys) -> None:
        key = known.get(written.lower())
        if key and not key.is_ignored:  # another spelling of the key overrides this one
            unused.append((place, written, known))
            return
        # An ignored key gets no warning if its value is a default such as `false`. The `Enabled` of
        # logs is the exception: there `false` is what asks for something.
        has_default = key and key.name != "Enabled"
        if not (_is_default(value) if has_default else value in _EMPTY):
            unused.append((place, key.name if key else written, known))

    read = respelled(sent, _keys_of(Job), "Job", note)
    for place, kind, block in _holders(read):
        lost = [x for x in _IF_MALFORMED if x in block and not _settle(kind, block, x)]
        unused += ((place, name, _keys_of(kind)) for name in lost)
    return read, unused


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


def _warning(place: str, key: str, known: Keys) -> str:
    if key.lower() in known:
        return f"{place}.{key} has no effect here"
    typed = key[:KEY_SHOWN_MAX]
    close = get_close_matches(typed.lower(), known, n=1, cutoff=LIKENESS_MIN)
    hint = f"did you mean {known[close[0]].name}?" if close else "it is ignored"
    return f"{place}.{typed}{'...' * (typed != key)} is unknown: {hint}"


def _is_default(value: Any) -> bool:
    if isinstance(value, dict):
        return all(map(_is_default, value.values()))
    return value in _DEFAULTS
