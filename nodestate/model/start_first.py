"""Whether a drain may start a group's replacement before it stops the old allocation.

Two copies of a database must never run at once, so a setting that cannot be read counts as a no.
"""

import posixpath
from typing import Any, Final

from msgspec import UNSET

from nodestate.model.job import Job, JobType, Task, TaskGroup
from nodestate.model.text import parse_bool

META_KEY: Final = "nodestate_start_first"


def starts_first(job: Job, running: Job, group_name: str, *, is_asked: bool) -> bool:
    """Say whether a group's replacement may start before the old allocation stops.

    `running` is the old allocation's job version, and `job` the replacement's. `is_asked` says that
    the drain asks to start first.
    """
    new, old = job.group(group_name), running.group(group_name)
    if new is None or old is None or not (job.type is running.type is JobType.SERVICE):
        return False
    wish = wish_of(job, new)
    if False in (wish, wish_of(running, old)):
        return False
    return wish or (is_asked and not (why_stateful(new) or why_stateful(old)))


def is_exclusive(job: Job, group: TaskGroup) -> bool:
    """Say whether two copies of an instance must never overlap, even if a stop hangs."""
    return wish_of(job, group) is False or bool(why_stateful(group))


def wish_of(job: Job, group: TaskGroup) -> bool | None:
    """Return whether the job asks to start first, in `migrate` or `meta`; `None` if neither says.

    If the two disagree, the result is false.
    """
    wishes = []
    if group.migrate is not None and group.migrate.start_first is not UNSET:
        wishes.append(group.migrate.start_first)
    text = (group.meta or {}).get(META_KEY, (job.meta or {}).get(META_KEY))
    if text is not None:
        wishes.append(parse_bool(text) is True)
    return all(wishes) if wishes else None


def why_stateful(group: TaskGroup) -> str:
    """Return what makes the group stateful, such as "a sticky disk", or `""` if nothing does.

    The text completes "the group has ...". A drain's request to start first does not apply to such
    a group.
    """
    if group.ephemeral_disk.sticky or group.ephemeral_disk.migrate:
        return "a sticky disk"
    if any(not one.read_only for one in (group.volumes or {}).values()):
        return "a writable volume"
    for task in group.tasks:
        if task.resources.devices or _options(task, "devices"):
            return "a device"
        if any(map(_is_writable, _options(task, "volumes", "mount", "mounts"))):
            return "a writable mount"
    return ""


def _options(task: Task, *names: str) -> list[Any]:
    config = task.config if isinstance(task.config, dict) else {}
    given = (config[name] for name in names if config.get(name))
    return [x for each in given for x in (each if isinstance(each, list) else [each])]


def _is_writable(mount: object) -> bool:
    """Say whether a container's mount can keep data beyond its allocation."""
    if isinstance(mount, str):
        source, _, options, *_ = *mount.split(":"), "", ""
        return "ro" not in options.split(",") and not _is_tasks_own(source)
    if not isinstance(mount, dict):
        return True
    if mount.get("readonly") in (True, "true") or mount.get("type") == "tmpfs":
        return False
    return not (mount.get("type") == "bind" and _is_tasks_own(str(mount.get("source"))))


def _is_tasks_own(source: str) -> bool:
    folder = posixpath.normpath(source).partition("/")[0]
    return folder in ("local", "secrets") and "${" not in source
