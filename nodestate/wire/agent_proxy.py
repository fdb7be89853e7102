"""Bodies that a server passes on to the agent of a node."""

from typing import Any

from nodestate.wire import Handwritten


class RestartSent(Handwritten, frozen=True, kw_only=True):
    """The task to restart; by default all running tasks, with `AllTasks` every task."""

    task_name: str = ""
    all_tasks: bool = False


class SignalSent(Handwritten, frozen=True, kw_only=True):
    """The signal to send (by default SIGKILL), and the task (by default all tasks)."""

    task: str = ""
    signal: str = ""


class MetadataSent(Handwritten, frozen=True, kw_only=True):
    """Node metadata to set, as an object of strings; null removes a key."""

    node_id: str = ""
    meta: Any = None
