"""Reading a submitted job: keys in any case, and warnings for those without effect.

Like Nomad, we accept unknown keys. We warn of them, since a job with `Cuont` would
otherwise run once without a hint why.
"""

import json
from collections.abc import Mapping
from difflib import get_close_matches
from functools import cache
from typing import Any, Final, NamedTuple

import msgspec
from typing_extensions import override

from nodestate.errors import RequestError
from nodestate.jobspec.defaults import Sent, fields_of
from nodestate.model.fields import types_in
from nodestate.model.job import (
    Identity,
    Job,
    MigrateStrategy,
    ReschedulePolicy,
    Resources,
    Task,
    TaskGroup,
    VolumeRequest,
)
from nodestate.model.node import NetworkResource, Port, Record

WARNINGS_MAX: Final = 10
"""Warnings about keys that are spelled out; further ones are only counted."""
KEY_SHOWN_MAX: Final = 64
LIKENESS_MIN: Final = 0.7
"""The similarity from which an unknown key gets a "did you mean"."""

_KINDS: Final[Mapping[type, str]] = {
    bool: "true or false",
    int: "a whole number",
    list: "a list",
    dict: "an object",
}
_EMPTY: Final[tuple[object, ...]] = (None, "", [], {})
_DEFAULTS: Final[tuple[object, ...]] = (None, "", 0, "default", [])
"""What clients write where their user wrote nothing."""


class Key(NamedTuple):
    """A known key, with its block or map of blocks; `is_ignored` ones have no effect."""

    name: str
    block: "Block | None" = None
    is_map: bool = False
    is_ignored: bool = False
    has_texts: bool = False


class Block(msgspec.Struct, frozen=True):
    """The known keys of a block, by lower-case name; `is_kept` stores it as it was sent."""

    keys: Mapping[str, Key]
    is_kept: bool = False


def _block(*keys: Key, is_kept: bool = False) -> Block:
    return Block({key.name.lower(): key for key in keys}, is_kept)


def _kept(names: str, ignored: str = "", **blocks: Block) -> Block:
    """Return a block that is stored as sent, with plain keys and nested blocks."""
    return _block(
        *map(Key, names.split()),
        *(Key(name, is_ignored=True) for name in ignored.split()),
        *(Key(name, block) for name, block in blocks.items()),
        is_kept=True,
    )


_CHECK_RESTART: Final = _kept("Limit Grace IgnoreWarnings")
_CHECK: Final = _kept(
    "ID Name Type Command Args Path Protocol PortLabel Expose AddressMode Interval Timeout "
    "InitialStatus TLSServerName TLSSkipVerify Header Method GRPCService GRPCUseTLS "
    "TaskName SuccessBeforePassing FailuresBeforeCritical Body OnUpdate",
    "Notes FailuresBeforeWarning",
    CheckRestart=_CHECK_RESTART,
)
_KEPT: Final = {
    "Services": _kept(
        "ID Name Tags CanaryTags EnableTagOverride PortLabel AddressMode Address Connect "
        "Meta CanaryMeta TaggedAddresses TaskName OnUpdate Provider Namespace",
        "Identity Weights Cluster Kind",
        Checks=_CHECK,
        CheckRestart=_CHECK_RESTART,
    ),
    "Templates": _kept(
        "SourcePath DestPath EmbeddedTmpl ChangeMode ChangeSignal Once Splay Perms Uid Gid "
        "LeftDelim RightDelim Envvars VaultGrace ErrMissingKey",
        ChangeScript=_kept("Command Args Timeout FailOnError"),
        Wait=_kept("Min Max"),
    ),
    "Artifacts": _kept(
        "GetterSource GetterOptions GetterHeaders GetterMode GetterInsecure RelativeDest "
        "Chown"
    ),
    "Vault": _kept(
        "Policies Role Namespace Cluster Env DisableFile ChangeMode ChangeSignal "
        "AllowTokenExpiration"
    ),
    "VolumeMounts": _kept("Volume Destination ReadOnly PropagationMode SELinuxLabel"),
}
"""The blocks that are kept for agents, by the field that holds them."""

_IGNORED: Final[Mapping[type[Record], str]] = {
    Job: "Multiregion ConsulNamespace VaultNamespace UI",
    TaskGroup: "Consul PreventRescheduleOnLost MaxRunDuration",
    Task: "Actions Consul Identities ScalingPolicies Schedule Secrets",
    Resources: "DiskMB NUMA SecretsMB",
    NetworkResource: "CNI",
    Identity: "Name Audience ChangeMode ChangeSignal Filepath ServiceName TTL",
    Port: "IgnoreCollision",
    VolumeRequest: "AccessMode AttachmentMode MountOptions PerAlloc Sticky",
}
_SERVER_KEYS: Final[Mapping[type[Record], str]] = {
    Job: "VersionTag",
}
"""Keys that Nomad's servers set. Dropped silently, as clients send back what they read."""
_FOR_ALL_GROUPS: Final = {"Migrate": MigrateStrategy, "Reschedule": ReschedulePolicy}
"""Job-level blocks that are defaults for its groups."""


@cache
def _block_of(kind: type[Record]) -> Block:
    keys = [
        Key(name, _block_of(inside.record), inside.is_map)
        if inside.record
        else Key(name, _KEPT.get(name), has_texts=name in text_maps_of(kind))
        for name, inside in fields_of(kind).items()
    ]
    keys += (Key(name, is_ignored=True) for name in _IGNORED.get(kind, "").split())
    keys += map(Key, _SERVER_KEYS.get(kind, "").split())
    if kind is Job:
        keys += (Key(name, _block_of(each)) for name, each in _FOR_ALL_GROUPS.items())
    return _block(*keys)


@cache
def text_maps_of(kind: type[msgspec.Struct]) -> frozenset[str]:
    """Return the keys of a record's fields that are maps of texts."""
    return frozenset(
        field.encode_name
        for field in msgspec.structs.fields(kind)
        if dict[str, str] in types_in(field.type)
    )


def read_texts(sent: Any, place: str) -> Any:
    """Read a map of texts as Go does, with `null` as `""`; an error names the key."""
    if not isinstance(sent, dict):
        return sent
    for key, value in sent.items():
        if not isinstance(value, str | None):
            shown = json.dumps(key[:KEY_SHOWN_MAX])
            raise RequestError(
                f"{place}[{shown}]: found {_KINDS.get(type(value), 'a number')}, expected a text"
            )
    return {key: value or "" for key, value in sent.items()}


def read_keys(sent: Mapping[str, Any]) -> tuple[Sent, list[str]]:
    """Return a job with its keys as Nomad spells them, and warnings of unknown ones."""
    key_warnings = _KeyWarnings()
    return _read(sent, _block_of(Job), "Job", key_warnings), key_warnings.warnings()


def read_stored_keys(stored: Mapping[str, Any]) -> tuple[Sent, list[str]]:
    """Like `read_keys`, for a job that Nomad stored: with the path of each key without effect."""
    paths = _KeyPaths()
    return _read(stored, _block_of(Job), "Job", paths), paths.found


class _KeyWarnings:
    """Collects warnings about unknown and ignored keys, up to `WARNINGS_MAX`."""

    def __init__(self) -> None:
        self._texts: list[str] = []
        self._more_count = 0

    def add(self, place: str, key: str, block: Block | None = None) -> None:
        """Warn of an ignored key or, if `block` is given, of a key unknown in that block."""
        if len(self._texts) == WARNINGS_MAX:
            self._more_count += 1
            return
        shown = key if len(key) <= KEY_SHOWN_MAX else f"{key[:KEY_SHOWN_MAX]}..."
        text = f"{place}.{shown} has no effect here"
        if block is not None:
            meant = _closest_key(key, block)
            hint = f"did you mean {meant}?" if meant else "it is ignored"
            text = f"{place}.{shown} is unknown: {hint}"
        self._texts.append(text)

    def warnings(self) -> list[str]:
        if not self._more_count:
            return self._texts
        return [*self._texts, f"{self._more_count} more keys have no effect"]


class _KeyPaths(_KeyWarnings):
    """Collects all such keys, as `Job.TaskGroups[0].Consul`."""

    def __init__(self) -> None:
        super().__init__()
        self.found: list[str] = []

    @override
    def add(self, place: str, key: str, block: Block | None = None) -> None:
        self.found.append(f"{place}.{key[:KEY_SHOWN_MAX]}")


def _closest_key(key: str, block: Block) -> str:
    """Return the known key closest to a misspelled one, `""` if none is close."""
    typed = key[:KEY_SHOWN_MAX].lower()
    found = get_close_matches(typed, block.keys, n=1, cutoff=LIKENESS_MIN)
    return block.keys[found[0]].name if found else ""


def _read(
    sent: Mapping[str, Any], block: Block, place: str, key_warnings: _KeyWarnings
) -> Sent:
    read: Sent = {}
    for written, value in sent.items():
        key = block.keys.get(written.lower())
        if key is None:
            if value not in _EMPTY:
                key_warnings.add(place, written, block)
        elif key.is_ignored:
            if not _is_default(value):
                key_warnings.add(place, key.name)
        elif written == key.name or key.name not in sent:
            # Of two spellings of a key, the exact one wins.
            read[key.name] = value
            if key.has_texts:
                read[key.name] = read_texts(value, f"{place}.{key.name}")
            elif key.block is not None:
                inner = f"{place}.{key.name}"
                read[key.name] = _read_under(
                    value, key.block, inner, key_warnings, key.is_map
                )
    return dict(sent) if block.is_kept else read


def _read_under(
    value: Any, block: Block, place: str, key_warnings: _KeyWarnings, is_map: bool
) -> Any:
    if isinstance(value, list):
        return [
            _read_under(each, block, f"{place}[{number}]", key_warnings, is_map=False)
            for number, each in enumerate(value)
        ]
    if not isinstance(value, dict):
        return value
    if is_map:
        return {
            name: _read_under(
                each, block, f"{place}[{name}]", key_warnings, is_map=False
            )
            for name, each in value.items()
        }
    return _read(value, block, place, key_warnings)


def _is_default(value: Any) -> bool:
    if isinstance(value, dict):
        return all(map(_is_default, value.values()))
    return value in _DEFAULTS
