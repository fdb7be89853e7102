"""Reading a job as it was written: keys in any case, and warnings of what has no effect.

Like Nomad, this service takes a job with keys that nobody knows, and with wishes that it
does not fulfil. But it says so: a job with `Cuont` runs, once, and its author wonders.
"""

from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from functools import cache
from typing import Any, Final, NamedTuple

import msgspec

from nodestate.errors import RequestError
from nodestate.model.agent_support import unsupported_groups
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
from nodestate.model.job_rules import Sent, complete_job, dicts_in, fields_of, listed
from nodestate.model.node import NetworkResource, Port, Record

WARNINGS_MAX: Final = 10
"""Of a job; how many more there are is said."""
KEY_SHOWN_MAX: Final = 64
LIKENESS_MIN: Final = 0.7
"""How much a key has to be like another to be taken for a misspelling of it."""

NO_JOB_ID: Final = "Job ID hasn't been provided"
NO_IDENTITY: Final = "Workload identities are not signed: tasks run without a token"
NO_AUTO_PROMOTION: Final = (
    "auto_promote must be true for all groups to enable automatic promotion"
)
SERVICES_IGNORED: Final = 'Services with the provider "nomad" are registered nowhere'

_EMPTY: Final[tuple[object, ...]] = (None, "", [], {})
_DEFAULTS: Final[tuple[object, ...]] = (None, "", 0, "default", [])
"""What clients write where their user wrote nothing."""


class Key(NamedTuple):
    """A key, and what stands under it: a block, or blocks by name. Idle ones do nothing."""

    name: str
    block: "Block | None" = None
    is_map: bool = False
    is_idle: bool = False


class Block(msgspec.Struct, frozen=True):
    """The keys that a block may have, by their names in lower case.

    One that is kept stays as it came: agents read it.
    """

    keys: Mapping[str, Key]
    is_kept: bool = False


def _block(*keys: Key, is_kept: bool = False) -> Block:
    return Block({key.name.lower(): key for key in keys}, is_kept)


def _kept(names: str, **blocks: Block) -> Block:
    """Return a block with these keys; those under which there are others are named apart."""
    return _block(
        *map(Key, names.split()),
        *(Key(name, block) for name, block in blocks.items()),
        is_kept=True,
    )


_CHECK_RESTART: Final = _kept("Limit Grace IgnoreWarnings")
_CHECK: Final = _kept(
    "ID Name Type Command Args Path Protocol PortLabel Expose AddressMode Interval Timeout "
    "InitialStatus Notes TLSServerName TLSSkipVerify Header Method GRPCService GRPCUseTLS "
    "TaskName SuccessBeforePassing FailuresBeforeCritical FailuresBeforeWarning Body "
    "OnUpdate",
    CheckRestart=_CHECK_RESTART,
)
_KEPT: Final = {
    "Services": _kept(
        "ID Name Tags CanaryTags EnableTagOverride PortLabel AddressMode Address Connect "
        "Meta CanaryMeta TaggedAddresses TaskName OnUpdate Identity Weights Provider "
        "Cluster Kind Namespace",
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

_IDLE: Final[Mapping[type[Record], str]] = {
    Job: "Multiregion ConsulNamespace VaultNamespace UI",
    TaskGroup: "Consul PreventRescheduleOnLost",
    Task: "Actions Consul CSIPluginConfig Identities ScalingPolicies Schedule Secrets",
    Resources: "NUMA SecretsMB",
    NetworkResource: "CNI",
    Identity: "Name Audience ChangeMode ChangeSignal Filepath ServiceName TTL",
    Port: "IgnoreCollision",
    VolumeRequest: "AccessMode AttachmentMode MountOptions PerAlloc Sticky",
}
_OTHERS: Final[Mapping[type[Record], str]] = {
    Job: "DispatchIdempotencyToken NomadTokenID VersionTag",
}
"""Keys that have no field: what a server of Nomad's says of a job, for those who send back
what they have read; and what is judged by what stands around it."""
_FOR_ALL_GROUPS: Final = {"Migrate": MigrateStrategy, "Reschedule": ReschedulePolicy}
"""What a job may say for all of its groups, beside its own fields."""


@cache
def _block_of(kind: type[Record]) -> Block:
    keys = [
        Key(name, _block_of(inside.record), inside.is_map)
        if inside.record
        else Key(name, _KEPT.get(name))
        for name, inside in fields_of(kind).items()
    ]
    keys += (Key(name, is_idle=True) for name in _IDLE.get(kind, "").split())
    keys += map(Key, _OTHERS.get(kind, "").split())
    if kind is Job:
        keys += (Key(name, _block_of(each)) for name, each in _FOR_ALL_GROUPS.items())
    return _block(*keys)


def job_with_warnings(
    sent: Mapping[str, Any], *, namespace: str = "default", region: str = "global"
) -> tuple[Job, str]:
    """Return the whole job, not yet validated, and a text of warnings, or `""`.

    `namespace` and `region` are those of a job that names none.
    """
    idle = _IdleKeys()
    read = _read(sent, _block_of(Job), "Job", idle)
    if read.get("ID") is None:
        raise RequestError(NO_JOB_ID)
    read["Region"] = read.get("Region") or region
    job = complete_job(read, namespace=namespace)
    of_job = [*unsupported_groups(job), *_of_updates(job), *_idle_wishes(job)]
    return job, _text([*idle.warnings(), *of_job[:WARNINGS_MAX]])


def read_keys(sent: Mapping[str, Any]) -> tuple[Sent, str]:
    """Return a job with its keys as Nomad spells them, and warnings of unknown ones."""
    idle = _IdleKeys()
    return _read(sent, _block_of(Job), "Job", idle), _text(idle.warnings())


def _text(warnings: list[str]) -> str:
    if not warnings:
        return ""
    head = "1 warning" if len(warnings) == 1 else f"{len(warnings)} warnings"
    return "\n* ".join([f"{head}:\n", *warnings])


def _of_updates(job: Job) -> Iterator[str]:
    updates = [(group, group.update) for group in job.task_groups if group.update]
    for group, update in updates:
        if update.max_parallel > group.count > 1:
            text = (
                "Update max parallel count is greater than task group count "
                f"({update.max_parallel} > {group.count}). A destructive change would "
                "result in the simultaneous replacement of all allocations."
            )
            yield f'Group "{group.name}" has warnings: {listed([text]).rstrip()}'
    if {one.auto_promote for _, one in updates if one.canary} == {True, False}:
        yield NO_AUTO_PROMOTION


def _idle_wishes(job: Job) -> Iterator[str]:
    """Yield what blocks ask for that are kept, shown, and not followed."""
    tasks = [(group, task) for group in job.task_groups for task in group.tasks]
    services = [group.services for group in job.task_groups]
    services += (task.services for _, task in tasks)
    if any(
        one.get("Provider") == "nomad" for each in services for one in dicts_in(each)
    ):
        yield SERVICES_IGNORED
    if any(
        task.identity and (task.identity.env or task.identity.file) for _, task in tasks
    ):
        yield NO_IDENTITY
    for group, task in tasks:
        if task.resources.memory_max_mb:
            yield (
                "Memory oversubscription is not enabled; "
                f'Task "{group.name}.{task.name}" memory_max value will be ignored.'
            )


class _IdleKeys:
    """What is said of keys that do nothing: of so many each, of others how many."""

    def __init__(self) -> None:
        self._texts: list[str] = []
        self._more_count = 0

    def add(self, place: str, key: str, block: Block | None = None) -> None:
        """Say that a key does nothing; `block` is where nobody knows it."""
        if len(self._texts) == WARNINGS_MAX:
            self._more_count += 1
            return
        shown = key if len(key) <= KEY_SHOWN_MAX else f"{key[:KEY_SHOWN_MAX]}..."
        text = f"{place}.{shown} has no effect here"
        if block is not None:
            meant = _meant(key, block)
            hint = f"did you mean {meant}?" if meant else "it is ignored"
            text = f"{place}.{shown} is unknown: {hint}"
        self._texts.append(text)

    def warnings(self) -> list[str]:
        """Return what is to be said."""
        if not self._more_count:
            return self._texts
        return [*self._texts, f"{self._more_count} more keys have no effect"]


def _meant(key: str, block: Block) -> str:
    """Return the key for which another is a misspelling, `""` if it is like none."""
    typed = key[:KEY_SHOWN_MAX].lower()
    found = get_close_matches(typed, block.keys, n=1, cutoff=LIKENESS_MIN)
    return block.keys[found[0]].name if found else ""


def _read(sent: Mapping[str, Any], block: Block, place: str, idle: _IdleKeys) -> Sent:
    read: Sent = {}
    for written, value in sent.items():
        key = block.keys.get(written.lower())
        if key is None:
            if value not in _EMPTY:
                idle.add(place, written, block)
        elif key.is_idle:
            if not _says_nothing(value):
                idle.add(place, key.name)
        elif written == key.name or key.name not in sent:
            # A key that is written exactly counts, wherever it stands.
            read[key.name] = value
            if key.block is not None:
                inner = f"{place}.{key.name}"
                read[key.name] = _read_under(value, key.block, inner, idle, key.is_map)
    return dict(sent) if block.is_kept else read


def _read_under(
    value: Any, block: Block, place: str, idle: _IdleKeys, is_map: bool
) -> Any:
    if isinstance(value, list):
        return [
            _read_under(each, block, f"{place}[{number}]", idle, is_map=False)
            for number, each in enumerate(value)
        ]
    if not isinstance(value, dict):
        return value
    if is_map:
        return {
            name: _read_under(each, block, f"{place}[{name}]", idle, is_map=False)
            for name, each in value.items()
        }
    return _read(value, block, place, idle)


def _says_nothing(value: Any) -> bool:
    if isinstance(value, dict):
        return all(map(_says_nothing, value.values()))
    return value in _DEFAULTS
