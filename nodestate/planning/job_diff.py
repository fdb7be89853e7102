"""Computes the diff of two job versions, in Nomad's format.

Groups and tasks are matched by name. Fields are shown as text, `""` if unset. An edited block also
lists its unchanged fields; a job, group or task does not. The comparison yields between steps,
since a job may have hundreds of thousands of fields.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from nodestate.jobspec.shown import shown_job
from nodestate.model.job import SCALING_OF_SERVERS, Job, TaskGroup
from nodestate.model.job_diff import (
    DiffType,
    FieldDiff,
    GroupDiff,
    JobDiff,
    ObjectDiff,
    TaskDiff,
)
from nodestate.model.node import Record
from nodestate.model.steps import Steps
from nodestate.planning.reconciled import Changes
from nodestate.planning.updates import is_destructive, is_same

FORCES_CREATE: Final = "forces create"
FORCES_DESTROY: Final = "forces destroy"
FORCES_IN_PLACE: Final = "forces in-place update"
FORCES_REPLACEMENT: Final = "forces create/destroy update"

STEP_FIELDS: Final = 512

_Sent = dict[str, Any]


_NOT_COMPARED: Final = frozenset(
    {
        "ID", "Status", "StatusDescription", "Version", "Stable", "CreateIndex",
        "ModifyIndex", "JobModifyIndex", "Update", "SubmitTime", "TaskGroups",
        "ExplicitUpdate", "DispatchIdempotencyToken", "Strict",
    }
)  # fmt: skip
"""Job fields that the servers set, or that are compared per group."""

_BLOCKS: Final = {
    "Constraints": "Constraint",
    "Affinities": "Affinity",
    "Spreads": "Spread",
    "SpreadTarget": "SpreadTarget",
    "Periodic": "Periodic",
    "ParameterizedJob": "ParameterizedJob",
    "RestartPolicy": "RestartPolicy",
    "ReschedulePolicy": "ReschedulePolicy",
    "EphemeralDisk": "EphemeralDisk",
    "Update": "Update",
    "Migrate": "Migrate",
    "Disconnect": "Disconnect",
    "Config": "Config",
    "Resources": "Resources",
    "Networks": "Network",
    "ReservedPorts": "Static Port",
    "DynamicPorts": "Dynamic Port",
    "DNS": "DNS",
    "Devices": "Device",
    "Scaling": "Scaling",
    "Policy": "Policy",
    "LogConfig": "LogConfig",
    "DispatchPayload": "DispatchPayload",
    "Artifacts": "Artifact",
    "Services": "Service",
    "Checks": "Check",
    "Volumes": "Volume",
    "VolumeMounts": "VolumeMount",
    "Vault": "Vault",
    "Templates": "Template",
    "Identity": "Identity",
    "Lifecycle": "Lifecycle",
    "Actions": "Action",
    "Secrets": "Secret",
    "UI": "UI",
    "Links": "Link",
}
"""The fields that hold blocks, in Nomad's order, each with the name of such a block in a diff."""
_BY_NAME: Final = frozenset({"Actions", "Checks", "Secrets", "Services", "Volumes"})
_TEXT_SETS: Final = frozenset(
    {"CanaryTags", "Datacenters", "MetaOptional", "MetaRequired", "Specs", "Tags"}
)


def compare_jobs(
    old: Job | None, new: Job, changes: Mapping[str, Changes] | None = None
) -> Steps[JobDiff]:
    """Return the diff, annotated with the `changes` of a dry run if given."""
    before = {} if old is None else _builtins(old)
    after = _builtins(new)
    fields, objects = yield from _parts(
        _compared_fields(before), _compared_fields(after)
    )
    groups = yield from _compare_groups(old, new, changes)
    is_edited = _differs((*fields, *objects, *groups))
    kind = DiffType.EDITED if is_edited else DiffType.NONE
    return JobDiff(
        type=DiffType.ADDED if old is None else kind,
        id=new.id,
        fields=_changed(fields),
        objects=objects or None,
        task_groups=groups,
    )


def _builtins(record: Record) -> _Sent:
    sent: _Sent = msgspec.to_builtins(record)
    return sent


def _compared_fields(sent: _Sent) -> _Sent:
    return {name: value for name, value in sent.items() if name not in _NOT_COMPARED}


def _changed(fields: Sequence[FieldDiff] | None) -> tuple[FieldDiff, ...] | None:
    changed = (field for field in fields or () if field.type is not DiffType.NONE)
    return tuple(changed) or None


def _differs(parts: Sequence[FieldDiff | ObjectDiff]) -> bool:
    return any(part.type is not DiffType.NONE for part in parts)


# Groups and tasks


def _compare_groups(
    old: Job | None, new: Job, changes: Mapping[str, Changes] | None
) -> Steps[tuple[GroupDiff, ...]]:
    before = {} if old is None else _shown_groups(old)
    yield
    after = _shown_groups(new)
    groups: list[GroupDiff] = []
    for name in sorted({**before, **after}):
        yield
        compared = yield from _compare_group(
            name,
            _compared(before[name]) if name in before else None,
            _compared(after[name]) if name in after else None,
        )
        if changes is not None:
            is_replaced = old is None or is_destructive(old, new, name)
            compared = _annotated(compared, changes.get(name), is_replaced=is_replaced)
        groups.append(compared)
    return tuple(groups)


def _shown_groups(job: Job) -> dict[str, TaskGroup]:
    return {group.name: group for group in shown_job(job).task_groups}


def _compared(group: TaskGroup) -> _Sent:
    sent = _builtins(group)
    for task in sent["Tasks"]:
        if task["RestartPolicy"] == sent["RestartPolicy"]:
            task["RestartPolicy"] = None
    if group.scaling is not None:
        for name in SCALING_OF_SERVERS:
            del sent["Scaling"][name]
    return sent


def _compare_group(name: str, old: _Sent | None, new: _Sent | None) -> Steps[GroupDiff]:
    tasks = yield from _compare_tasks(_tasks(old), _tasks(new))
    compared = yield from _compare(name, _bare(old, "Tasks"), _bare(new, "Tasks"))
    kind = compared.type
    if kind is DiffType.NONE and _differs(tasks):
        kind = DiffType.EDITED
    return GroupDiff(
        type=kind,
        name=name,
        fields=_changed(compared.fields),
        objects=compared.objects,
        tasks=tasks,
    )


def _tasks(group: _Sent | None) -> dict[str, _Sent]:
    return {} if group is None else {task["Name"]: task for task in group["Tasks"]}


def _bare(sent: _Sent | None, inner: str = "") -> _Sent | None:
    """Return a group or task without its `Name`, and without the field that `inner` names."""
    if sent is None:
        return None
    return {key: value for key, value in sent.items() if key not in {"Name", inner}}


def _compare_tasks(
    old: Mapping[str, _Sent], new: Mapping[str, _Sent]
) -> Steps[tuple[TaskDiff, ...]]:
    tasks: list[TaskDiff] = []
    for name in sorted({**old, **new}):
        yield
        before, after = _bare(old.get(name)), _bare(new.get(name))
        compared = yield from _compare(name, before, after)
        tasks.append(
            TaskDiff(
                type=compared.type,
                name=name,
                fields=_changed(compared.fields),
                objects=compared.objects,
            )
        )
    return tuple(tasks)


def _annotated(
    group: GroupDiff, changes: Changes | None, *, is_replaced: bool
) -> GroupDiff:
    """Annotate the group's count and tasks with their effect on allocations."""
    forced = {
        DiffType.ADDED: FORCES_CREATE,
        DiffType.DELETED: FORCES_DESTROY,
    }.get(group.type, FORCES_REPLACEMENT if is_replaced else FORCES_IN_PLACE)
    fields = tuple(
        replace(field, annotations=(_count_annotation(field),))
        if field.name == "Count"
        else field
        for field in group.fields or ()
    )
    tasks = tuple(
        task if task.type is DiffType.NONE else replace(task, annotations=(forced,))
        for task in group.tasks or ()
    )
    updates = _updates(changes)
    return replace(group, fields=fields or None, tasks=tasks, updates=updates)


def _count_annotation(field: FieldDiff) -> str:
    is_more = int(field.new or 0) > int(field.old or 0)
    return FORCES_CREATE if is_more else FORCES_DESTROY


_UPDATE_WORDS: Final = {
    "ignored": "ignore",
    "placed": "create",
    "migrated": "migrate",
    "stopped": "destroy",
    "updated_in_place": "in-place update",
    "updated": "create/destroy update",
    "canaries": "canary",
}


def _updates(changes: Changes | None) -> dict[str, int] | None:
    if changes is None:
        return None
    counts = asdict(changes)
    words = {word: counts[name] for name, word in _UPDATE_WORDS.items()}
    return {word: count for word, count in words.items() if count} or None


# Blocks and fields


def _compare(name: str, old: _Sent | None, new: _Sent | None) -> Steps[ObjectDiff]:
    """Return the diff of one block; the diff of an unchanged block has no fields or objects."""
    if is_same(old, new):
        return ObjectDiff(name=name)
    kind = DiffType.EDITED
    if old is None or new is None:
        kind = DiffType.ADDED if old is None else DiffType.DELETED
    fields, objects = yield from _parts(old or {}, new or {})
    return ObjectDiff(
        type=kind,
        name=name,
        fields=fields if kind is DiffType.EDITED else _changed(fields),
        objects=objects or None,
    )


def _parts(
    old: _Sent, new: _Sent
) -> Steps[tuple[tuple[FieldDiff, ...], tuple[ObjectDiff, ...]]]:
    blocks = [key for key in _BLOCKS if _holds_blocks(old.get(key), new.get(key))]
    before = yield from _flat(old, blocks)
    after = yield from _flat(new, blocks)
    fields: list[FieldDiff] = []
    for number, name in enumerate(sorted({**before, **after}), 1):
        fields.append(_compare_texts(name, before.get(name, ""), after.get(name, "")))
        if not number % STEP_FIELDS:
            yield
    objects: list[ObjectDiff] = []
    for key in sorted(_TEXT_SETS):
        objects += _compare_sets(key, old.get(key) or (), new.get(key) or ())
    for key in blocks:
        objects += yield from _compare_blocks(key, old.get(key), new.get(key))
    return tuple(fields), tuple(objects)


def _holds_blocks(old: Any, new: Any) -> bool:
    """Say whether either value is a block or a list, rather than a plain value.

    The field's name does not tell: a disk's `Migrate` is a flag, but a group's is a block.
    """
    return any(isinstance(one, dict | list | tuple) for one in (old, new))


def _compare_texts(name: str, old: str, new: str) -> FieldDiff:
    kind = DiffType.NONE
    if old != new:
        kind = DiffType.EDITED if old and new else DiffType.ADDED
        kind = kind if new else DiffType.DELETED
    return FieldDiff(type=kind, name=name, old=old, new=new)


def _flat(sent: _Sent, blocks: Sequence[str]) -> Steps[dict[str, str]]:
    """Return the plain fields as texts, with nested ones named like `Meta[owner]` or `args[0]`."""
    flat: dict[str, str] = {}
    for key, value in sent.items():
        if value is None or key in blocks or key in _TEXT_SETS:
            continue
        for name, text in _texts_in(key, value):
            flat[name] = text
            if not len(flat) % STEP_FIELDS:
                yield
    return flat


def _texts_in(name: str, value: Any) -> Iterator[tuple[str, str]]:
    if isinstance(value, dict):
        for key, part in value.items():
            yield from _texts_in(f"{name}[{key}]", part)
    elif isinstance(value, list | tuple):
        for position, part in enumerate(value):
            yield from _texts_in(f"{name}[{position}]", part)
    else:
        yield name, _text(value)


def _text(value: Any) -> str:
    if value is None:
        return ""
    return str(value).lower() if isinstance(value, bool) else str(value)


def _compare_sets(
    name: str, old: Sequence[str], new: Sequence[str]
) -> Iterator[ObjectDiff]:
    before, after = set(old), set(new)
    if before == after:
        return
    fields = [
        _compare_texts(name, text * (text in before), text * (text in after))
        for text in sorted(before | after, key=lambda one: (one in before, one))
    ]
    kind = DiffType.EDITED
    if before < after or after < before:
        kind = DiffType.ADDED if before < after else DiffType.DELETED
    yield ObjectDiff(type=kind, name=name, fields=tuple(fields))


def _compare_blocks(key: str, old: Any, new: Any) -> Steps[list[ObjectDiff]]:
    """Return the diffs of the changed blocks in the field `key`.

    A single block is compared with its counterpart. In the fields of `_BY_NAME`, blocks are matched
    by name where possible. In any other list, each block is shown as added or deleted, unless both
    lists have it.
    """
    label = _BLOCKS[key]
    if key in _BY_NAME:
        named = _by_name(old), _by_name(new)
        if not any(isinstance(blocks, list | tuple) for blocks in named):
            old, new = named
    if isinstance(old, list | tuple) or isinstance(new, list | tuple):
        return (yield from _compare_lists(label, old, new))
    pairs = [(_block(old), _block(new))]
    before, after = old or {}, new or {}
    if key in _BY_NAME and isinstance(before, dict) and isinstance(after, dict):
        names = sorted({**before, **after})
        pairs = [(_block(before.get(name)), _block(after.get(name))) for name in names]
    objects: list[ObjectDiff] = []
    for one, other in pairs:
        compared = yield from _compare(label, one, other)
        if compared.type is not DiffType.NONE:
            objects.append(compared)
    return objects


def _by_name(blocks: Any) -> Any:
    """Return a list of blocks as a dict by name, or unchanged unless each has a unique name."""
    if not isinstance(blocks, list | tuple):
        return blocks
    named = {
        block["Name"]: block
        for block in blocks
        if isinstance(block, dict) and isinstance(block.get("Name"), str)
    }
    return named if len(named) == len(blocks) else blocks


def _compare_lists(label: str, old: Any, new: Any) -> Steps[list[ObjectDiff]]:
    before, after = _by_content(old), _by_content(new)
    if label == _BLOCKS["DynamicPorts"]:
        before, after = _as_dynamic_ports(before), _as_dynamic_ports(after)
    pairs: list[tuple[_Sent | None, _Sent | None]] = []
    pairs += [(None, block) for text, block in after.items() if text not in before]
    pairs += [(block, None) for text, block in before.items() if text not in after]
    objects: list[ObjectDiff] = []
    for one, other in pairs:
        yield
        objects.append((yield from _compare(label, one, other)))
    return objects


def _as_dynamic_ports(ports: Mapping[bytes, _Sent]) -> dict[bytes, _Sent]:
    """Return the ports sorted by label, and without their numbers, which only a placement sets."""
    return {
        text: {**ports[text], "Value": None}
        for text in sorted(ports, key=lambda text: str(ports[text].get("Label")))
    }


def _by_content(blocks: Any) -> dict[bytes, _Sent]:
    """Return the blocks by their JSON, in order and without duplicates."""
    several = blocks if isinstance(blocks, list | tuple) else [blocks]
    found = [_block(block) for block in several]
    return {
        msgspec.json.encode(block, order="sorted"): block
        for block in found
        if block is not None
    }


def _block(value: Any) -> _Sent | None:
    """Return the value as a block; a value that is no JSON object is wrapped in one."""
    if value is None or isinstance(value, dict):
        return value
    return {"Value": value}
