"""How two versions of a job differ, in Nomad's format."""

from enum import StrEnum

from nodestate.model.node import Record


class DiffType(StrEnum):
    """How two versions differ in something."""

    NONE = "None"
    ADDED = "Added"
    DELETED = "Deleted"
    EDITED = "Edited"


class FieldDiff(Record, frozen=True, kw_only=True):
    """How a field differs."""

    type: DiffType = DiffType.NONE
    name: str = ""
    old: str = ""
    new: str = ""
    annotations: tuple[str, ...] | None = None


class ObjectDiff(Record, frozen=True, kw_only=True):
    """How a block differs."""

    type: DiffType = DiffType.NONE
    name: str = ""
    fields: tuple[FieldDiff, ...] | None = None
    objects: tuple[ObjectDiff, ...] | None = None


class TaskDiff(ObjectDiff, frozen=True, kw_only=True):
    """How a task differs, and what that leads to."""

    annotations: tuple[str, ...] | None = None


class GroupDiff(ObjectDiff, frozen=True, kw_only=True):
    """How a group differs; `updates` counts its allocations by kind of update."""

    tasks: tuple[TaskDiff, ...] | None = None
    updates: dict[str, int] | None = None


class JobDiff(Record, frozen=True, kw_only=True):
    """How a job differs."""

    type: DiffType = DiffType.NONE
    id: str = ""
    fields: tuple[FieldDiff, ...] | None = None
    objects: tuple[ObjectDiff, ...] | None = None
    task_groups: tuple[GroupDiff, ...] | None = None
