"""What the events of batch tasks say about their work. Servers and `job wait` judge alike."""

from collections.abc import Mapping
from typing import Final

from nodestate.model.allocation import TaskState
from nodestate.model.job import TaskGroup

TASK_KILLED: Final = "Killed"
"""The type of the task event that follows a kill."""
_RUN_EVENT_TYPES: Final = frozenset(
    {"Started", "Terminated", "Restarting", TASK_KILLED}
)


def needed_tasks(group: TaskGroup | None) -> list[str]:
    """Return the names of the tasks that do the work: the leader task, or else all main tasks."""
    if group is None:
        return []
    leaders = [task.name for task in group.tasks if task.leader]
    return leaders or [task.name for task in group.tasks if not task.lifecycle]


def have_succeeded(
    group: TaskGroup | None, states: Mapping[str, TaskState] | None
) -> bool:
    """Say whether the tasks that do the work have ended by themselves with exit code 0.

    If the group is unknown, all tasks count.
    """
    if not states:
        return False
    tasks = [states.get(name) for name in needed_tasks(group) or states]
    return all(x and x.is_successful and not is_unfinished(x) for x in tasks)


def is_unfinished(task: TaskState) -> bool:
    """Say whether the task's events show that its work is unfinished; false without events.

    The work is finished only if the task's last run exited by itself with code 0.
    """
    if not task.events:
        return False
    last = next((x for x in reversed(task.events) if x.type in _RUN_EVENT_TYPES), None)
    return last is None or last.type != "Terminated" or last.exit_code != 0
