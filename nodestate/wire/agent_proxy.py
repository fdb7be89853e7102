"""Bodies that a server passes on to the agent of a node."""

from typing import Any

from nodestate.wire import Handwritten


class RestartSent(Handwritten, frozen=True, kw_only=True):
    """Which task to restart: without a name all that run, with `all_tasks` every one."""

    task_name: str = ""
    all_tasks: bool = False


class SignalSent(Handwritten, frozen=True, kw_only=True):
    """A signal, SIGKILL if none is named, for one task or for all."""

    task: str = ""
    signal: str = ""


class MetadataSent(Handwritten, frozen=True, kw_only=True):
    """Metadata to set: an object of texts, in which null removes a key."""

    node_id: str = ""
    meta: Any = None
