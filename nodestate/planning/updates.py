"""Decides whether a job's new version can update allocations in place, or must replace them.

The fields that an agent cannot change under a running task are compared here. Everything else
(counts, constraints, preferences, policies, services, …) is updated in place. `as_stored` and
`with_known_pace` keep an unchanged job from counting as a new version.
"""

from collections.abc import Mapping, Sequence
from itertools import chain, zip_longest
from typing import Any, Final

from msgspec.structs import asdict, replace

from nodestate.fsm.jobs import is_same_spec, with_counts_of, with_released_pace
from nodestate.fsm.state import State
from nodestate.jobspec.blocks import blocks_of
from nodestate.jobspec.rules import faults_of
from nodestate.jobspec.shown import as_written
from nodestate.model.deployment import with_explicit_pace
from nodestate.model.encoding import MSGPACK
from nodestate.model.job import Identity, Job, Opaque, Task, TaskGroup
from nodestate.model.node import NetworkResource, Record
from nodestate.model.start_first import META_KEY

RELEASED_MBITS: Final = 10
"""The bandwidth that releases before state version 5 gave a network that named none."""

_BLOCKS: Final = ("artifacts", "templates", "vault", "volume_mounts")
"""The blocks that a task is started with; its services change in place."""
_ALSO_UNSET: Final[Mapping[str, object]] = {"uid": -1, "gid": -1, "cluster": "default"}
"""By field name, the value that some clients send for a field that their user did not set."""

_Texts = dict[str, str] | None
_TaskOfJob = tuple[Job, TaskGroup, Task]


def is_destructive(old: Job, new: Job, group_name: str) -> bool:
    """Say whether allocations of the group have to be replaced to run the new version.

    The answer is also true if either version has no such group.
    """
    old_group = old.group(group_name)
    new_group = new.group(group_name)
    if old_group is None or new_group is None:
        return True
    if _group_facts(old_group) != _group_facts(new_group):
        return True
    old_tasks = {task.name: task for task in old_group.tasks}
    new_tasks = {task.name: task for task in new_group.tasks}
    if old_tasks.keys() != new_tasks.keys():
        return True
    meta = _Meta((old.meta, old_group.meta), (new.meta, new_group.meta))
    return any(
        _task_facts(old, old_group, task)
        != _task_facts(new, new_group, new_tasks[name])
        or _blocks_differ((old, old_group, task), (new, new_group, new_tasks[name]))
        or not is_same(task.config or None, new_tasks[name].config or None)
        or meta.differs(task.meta, new_tasks[name].meta)
        for name, task in old_tasks.items()
    )


def _blocks_differ(old: _TaskOfJob, new: _TaskOfJob) -> bool:
    """Say whether a task's artifacts, templates, Vault block or volume mounts have changed.

    Blocks are compared by their decoded records, or as they were sent if they cannot be decoded.
    """
    for name in _BLOCKS:
        if getattr(old[-1], name) == getattr(new[-1], name):
            continue
        before, after = (
            blocks_of(job).of(group, task) for job, group, task in (old, new)
        )
        if name in before.faults or name in after.faults:
            return True
        pairs = zip_longest(getattr(before, name), getattr(after, name))
        if any(one != other and _asked(one) != _asked(other) for one, other in pairs):
            return True
    return False


def _asked(value: object) -> object:
    """Return a record as a dict without its unset fields, which clients spell differently."""
    if not isinstance(value, Record):
        return value
    asked = {}
    for name, default in asdict(type(value)()).items():
        part = _asked(getattr(value, name))
        if part not in (default, _ALSO_UNSET.get(name), [], {}):
            asked[name] = part
    if asked.get("change_mode") != "signal":
        asked.pop("change_signal", None)
    return asked


class _Meta:
    """Compares the `meta` that tasks inherit from their job and group, between two job versions.

    Only changed keys are compared per task, since there may be thousands of tasks and keys. A
    change of the inherited `META_KEY` is ignored. That key tells the servers whether to start
    replacements first, and a restart for it would cause the very outage that it is meant to avoid.
    """

    def __init__(self, old: Sequence[_Texts], new: Sequence[_Texts]) -> None:
        self._old = _merged(old)
        self._new = _merged(new)
        self._changed: list[str] = []
        if self._old != self._new:
            keys = {**self._old, **self._new}
            self._changed = [
                key
                for key in keys
                if self._old.get(key) != self._new.get(key) and key != META_KEY
            ]

    def differs(self, old: _Texts, new: _Texts) -> bool:
        """Say whether the merged `meta` differs for a task with this `meta` of its own."""
        before, after = old or {}, new or {}
        return any(
            before.get(key, self._old.get(key)) != after.get(key, self._new.get(key))
            for key in chain(before, after, self._changed)
        )


def _merged(levels: Sequence[_Texts]) -> dict[str, str]:
    """Merge the maps; later ones win."""
    return {key: text for level in levels for key, text in (level or {}).items()}


def is_same(one: Opaque, other: Opaque) -> bool:
    """Say whether two values mean the same to a driver: `1.0` equals `1`, but `true` does not.

    A client with only one number type reads `1.0`, and writes it back as `1`.
    """
    if one != other:
        return False
    # The quick and common case: identical bytes.
    return MSGPACK.encode(one) == MSGPACK.encode(other) or (
        _comparable(one) == _comparable(other)
    )


def _comparable(value: Opaque) -> Opaque:
    """Return the JSON value with its booleans wrapped, so that `true` does not equal `1`."""
    match value:
        case bool():
            return ("boolean", value)
        case dict():
            return {key: _comparable(part) for key, part in value.items()}
        case list() | tuple():
            return [_comparable(part) for part in value]
        case _:
            return value


def _group_facts(group: TaskGroup) -> tuple[Any, ...]:
    return (
        group.ephemeral_disk,
        _networks(group.networks),
        {
            name: (one.source, one.read_only)
            for name, one in (group.volumes or {}).items()
        },
    )


def _task_facts(job: Job, group: TaskGroup, task: Task) -> tuple[Any, ...]:
    restart = task.restart_policy or group.restart_policy
    resources = task.resources
    return (
        task.driver,
        task.user,
        task.env or {},
        task.lifecycle,
        task.identity or Identity(),
        {
            one.name: (one.provider, one.path, job.namespace_of(one))
            for one in task.secrets or ()
        },
        task.log_config.disabled,
        restart is not None and restart.render_templates,
        resources.cpu,
        resources.cores,
        resources.memory_mb,
        resources.memory_max_mb,
        resources.devices or (),
        _networks(resources.networks),
    )


def _networks(networks: list[NetworkResource] | None) -> list[tuple[Any, ...]]:
    """Return the requested networks, without bandwidth and the numbers of dynamic ports."""
    return [
        (
            network.mode,
            network.hostname,
            network.dns,
            {
                port.label: (port.value, port.to, port.host_network)
                for port in network.reserved_ports or ()
            },
            {
                port.label: (port.to, port.host_network)
                for port in network.dynamic_ports or ()
            },
        )
        for network in networks or ()
    ]


def as_stored(state: State, sent: Job) -> Job:
    """Return a submitted job, normalized so that an unchanged job makes no new version.

    A job that was stored before state version 5 has a default bandwidth, and no `CSIPluginConfig`,
    so the submitted job is made to match. A job that has really changed is stored as it was sent.
    """
    known = state.job(sent.key)
    sent = as_written(sent, known)
    if known is None:
        return sent
    groups = tuple(
        _group_as_released(group, known.group(group.name)) for group in sent.task_groups
    )
    if groups == sent.task_groups:
        return sent
    kept = replace(sent, task_groups=groups)
    return kept if is_same_spec(known, kept) else sent


def repeats_old_version(state: State, sent: Job) -> bool:
    """Say whether a submitted job `repeats_version`, and that version is not `strict`."""
    known = state.job(sent.key)
    return known is not None and not known.strict and repeats_version(state, sent)


def repeats_version(state: State, sent: Job) -> bool:
    """Say whether a submitted job only repeats, starts or scales the stored version.

    That version must go on as before, even if it would be refused today: a pipeline may send the
    same file every day, and `job start` sends the stored job back.
    """
    known = state.job(sent.key)
    if known is None or faults_of(sent):
        return False
    same = replace(
        with_counts_of(known, sent),
        stop=known.stop,
        parent_id=known.parent_id,
        consul_token=known.consul_token,
        vault_token=known.vault_token,
        strict=known.strict,
    )
    return is_same_spec(known, as_stored(state, same))


def with_known_pace(state: State, sent: Job) -> Job:
    """Return a job that a client has read and sent back, with the stored job's `explicit_pace`.

    Such a job has its defaults filled in, and these must not count as written by its author. A
    group that is new, or whose stagger has changed, keeps the `explicit_pace` that was sent.
    """
    known = with_released_pace(state, state.job(sent.key) or sent)
    before = {group.name: group.update for group in known.task_groups}
    names = set()
    for group in sent.task_groups:
        old, new = before.get(group.name), group.update
        if new and (old if old and old.stagger == new.stagger else new).explicit_pace:
            names.add(group.name)
    return with_explicit_pace(sent, names)


def _group_as_released(sent: TaskGroup, known: TaskGroup | None) -> TaskGroup:
    if known is None:
        return sent
    stored = {task.name: task for task in known.tasks}
    tasks = []
    for task in sent.tasks:
        before = stored.get(task.name, task)
        networks = _with_bandwidth(task.resources.networks, before.resources.networks)
        tasks.append(
            replace(
                task,
                resources=replace(task.resources, networks=networks),
                csi_plugin_config=before.csi_plugin_config and task.csi_plugin_config,
            )
        )
    networks = _with_bandwidth(sent.networks, known.networks)
    return replace(sent, networks=networks, tasks=tuple(tasks))


def _with_bandwidth(
    sent: list[NetworkResource] | None, known: list[NetworkResource] | None
) -> list[NetworkResource] | None:
    if not sent or not known or len(sent) != len(known):
        return sent
    return [
        replace(new, mbits=old.mbits)
        if (new.mbits, old.mbits) == (0, RELEASED_MBITS)
        else new
        for new, old in zip(sent, known, strict=True)
    ]
