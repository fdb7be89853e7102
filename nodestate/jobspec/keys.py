"""Reading a submitted job: keys in any case, and warnings for those without effect.

Like Nomad, we accept unknown keys. We warn of them, since a job with `Cuont` would
otherwise run once without a hint why.
"""

from collections.abc import Mapping
from difflib import get_close_matches
from functools import cache
from typing import Any, Final

import msgspec

from nodestate.jobspec.blocks import RECORDS, JobService, ServiceCheck, Template
from nodestate.model.decoding import Key, Keys, keys_of, respelled
from nodestate.model.job import (
    Affinity,
    Constraint,
    Identity,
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
"""Warnings about keys that are spelled out; further ones are only counted."""
KEY_SHOWN_MAX: Final = 64
LIKENESS_MIN: Final = 0.7
"""The similarity from which an unknown key gets a "did you mean"."""

_EMPTY: Final[tuple[object, ...]] = (None, "", [], {})
_DEFAULTS: Final[tuple[object, ...]] = (None, "", 0, "default", [])
"""What clients write where their user wrote nothing."""


_IGNORED: Final[Mapping[type[msgspec.Struct], str]] = {
    Job: "Multiregion ConsulNamespace VaultNamespace",
    TaskGroup: "Consul PreventRescheduleOnLost",
    Task: "Consul Identities ScalingPolicies Schedule",
    Resources: "DiskMB NUMA SecretsMB",
    NetworkResource: "CNI",
    Identity: "Name Audience ChangeMode ChangeSignal Filepath ServiceName TTL",
    Port: "IgnoreCollision",
    VolumeRequest: "AccessMode AttachmentMode MountOptions PerAlloc Sticky",
    JobService: "Identity Weights Cluster Kind",
    ServiceCheck: "Notes FailuresBeforeWarning",
}
_SERVER_KEYS: Final[Mapping[type[msgspec.Struct], str]] = {
    Job: "VersionTag",
    JobService: "ID",
    ServiceCheck: "ID",
    Template: "VaultGrace",
}
"""Keys that Nomad's servers set. They get no warning, as clients send back what they read."""
_FOR_ALL_GROUPS: Final = {"Migrate": MigrateStrategy, "Reschedule": ReschedulePolicy}
"""Job-level blocks that are defaults for its groups."""
_PLAIN: Final = (Task, Constraint, Affinity, NetworkResource, Port, VolumeRequest)
"""In Go `null` does not unset the texts and numbers of these records, but for `_POINTERS`."""
_POINTERS: Final = ("KillTimeout", "Weight", "MBits")
_BY_PRESENCE: Final = ("Periodic", "ParameterizedJob")
"""Blocks that mean something even when they are empty."""


@cache
def _keys_of(kind: type[msgspec.Struct], *, is_kept: bool = False) -> Keys:
    """`is_kept` is for a block that is stored as sent: nothing in it is refused."""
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
    keys += (Key(name, is_ignored=True) for name in _IGNORED.get(kind, "").split())
    keys += map(Key, _SERVER_KEYS.get(kind, "").split())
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
    """Like `read_keys`, for a job that Nomad stored: with the path of each key without effect."""
    read, unused = _read(stored)
    return read, [f"{place}.{key[:KEY_SHOWN_MAX]}" for place, key, _ in unused]


def _read(sent: Mapping[str, Any]) -> tuple[Any, list[tuple[str, str, Keys]]]:
    """Also return each unused key that asks for something, its path, and the keys known there."""
    unused = []

    def note(place: str, written: str, value: Any, known: Keys) -> None:
        key = known.get(written.lower())
        if not (_is_default(value) if key else value in _EMPTY):
            unused.append((place, key.name if key else written, known))

    return respelled(sent, _keys_of(Job), "Job", note), unused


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
