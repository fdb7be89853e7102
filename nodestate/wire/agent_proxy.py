"""Bodies that a server passes on to the agent of a node, and the agent's answers."""

from collections.abc import Iterable, Mapping
from typing import Any, Final, Self

import msgspec

from nodestate.model.node import Record
from nodestate.model.text import NO_TIME, Timestamp

HEARTBEAT_S: Final = 1.0
"""How often an empty frame is sent on a stream that has no data."""
SOCKET_MESSAGE_BYTES_MAX: Final = 256 << 10
"""The size limit of a message on the WebSocket between nodestate's own agent and a server."""


class RestartSent(Record, frozen=True, kw_only=True):
    """The task to restart; by default all running tasks, with `AllTasks` every task."""

    task_name: str = ""
    all_tasks: bool = False


class SignalSent(Record, frozen=True, kw_only=True):
    """The signal to send (by default SIGKILL), and the task (by default all tasks)."""

    task: str = ""
    signal: str = ""


class MetadataSent(Record, frozen=True, kw_only=True):
    """Node metadata to set, as an object of strings; null removes a key."""

    node_id: str = ""
    meta: Any = None
    reason: str = ""


class NodeMetadata(Record, frozen=True, kw_only=True):
    """A node's metadata: in effect (`Meta`), applied by users (`Dynamic`), registered (`Static`).

    A `None` in `dynamic` hides that key of `static`.
    """

    meta: dict[str, str] | None = None
    dynamic: dict[str, str | None] | None = None
    static: dict[str, str] | None = None


class CheckResult(Record, frozen=True, kw_only=True):
    """The latest result of a service's check: `success`, `failure` or `pending`.

    `timestamp` is in Unix seconds; the check of a group's service has no `task`.
    """

    id: str = ""
    check: str = ""
    group: str = ""
    task: str = ""
    service: str = ""
    mode: str = ""
    status: str = ""
    status_code: int = 0
    output: str = ""
    timestamp: int = 0


# The messages of `alloc exec`. Unlike in other bodies, their keys are in lower case.


class TerminalSize(msgspec.Struct, frozen=True):
    """The size of the caller's terminal, in characters."""

    height: int
    width: int


class ExecData(msgspec.Struct, frozen=True):
    """A piece of a command's input or output; base64 in JSON."""

    data: bytes = b""


class ExecResult(msgspec.Struct, frozen=True):
    """A command's exit code; after a signal, it is 128 plus the signal's number."""

    exit_code: int = 0


class ExecOutput(msgspec.Struct, frozen=True, omit_defaults=True):
    """One message from a running command: a piece of its output, or at the end its result."""

    stdout: ExecData | None = None
    stderr: ExecData | None = None
    exited: bool = False
    result: ExecResult | None = None


# Files


class FileInfo(Record, frozen=True, kw_only=True):
    """A file in an allocation's directory; listings have no `content_type`."""

    name: str = ""
    is_dir: bool = False
    size: int = 0
    file_mode: str = ""
    mod_time: Timestamp = NO_TIME
    content_type: str = ""


class Frame(Record, frozen=True, kw_only=True, omit_defaults=True):
    """A piece of a file, with the offset of its end; an empty frame is a heartbeat."""

    data: bytes | None = None
    file: str = ""
    file_event: str = ""
    offset: int = 0


def frame_payload(frame: Frame, *, is_plain: bool) -> bytes:
    return (frame.data or b"") if is_plain else msgspec.json.encode(frame)


# Use of resources. Memory is in bytes, ticks are MHz, and 100 percent are one core.


class MemoryStats(Record, frozen=True, kw_only=True):
    """The memory of tasks; only the fields named in `measured` are known."""

    rss: int = msgspec.field(name="RSS", default=0)
    cache: int = 0
    swap: int = 0
    mapped_file: int = 0
    usage: int = 0
    max_usage: int = 0
    kernel_usage: int = 0
    kernel_max_usage: int = 0
    measured: tuple[str, ...] | None = ("RSS",)


class CpuStats(Record, frozen=True, kw_only=True):
    """The processor time of tasks."""

    system_mode: float = 0.0
    user_mode: float = 0.0
    total_ticks: float = 0.0
    throttled_periods: int = 0
    throttled_time: int = 0
    percent: float = 0.0
    measured: tuple[str, ...] | None = ("System Mode", "User Mode", "Percent")


class ResourceUsage(Record, frozen=True, kw_only=True):
    """The memory and CPU use of one task, or of several tasks together."""

    memory_stats: MemoryStats = MemoryStats()
    cpu_stats: CpuStats = CpuStats()
    device_stats: Any = None

    @classmethod
    def total(cls, usages: Iterable[Self]) -> Self:
        parts = list(usages)
        return cls(
            memory_stats=MemoryStats(rss=sum(one.memory_stats.rss for one in parts)),
            cpu_stats=CpuStats(
                system_mode=sum(one.cpu_stats.system_mode for one in parts),
                user_mode=sum(one.cpu_stats.user_mode for one in parts),
                total_ticks=sum(one.cpu_stats.total_ticks for one in parts),
                percent=sum(one.cpu_stats.percent for one in parts),
            ),
        )


class TaskStats(Record, frozen=True, kw_only=True):
    """A task's resource use at the time `Timestamp`."""

    resource_usage: ResourceUsage = ResourceUsage()
    timestamp: int = 0
    pids: dict[str, ResourceUsage] | None = None


class AllocationStats(Record, frozen=True, kw_only=True):
    """The resource use of an allocation's running tasks, by task and in total."""

    resource_usage: ResourceUsage = ResourceUsage()
    tasks: dict[str, TaskStats] = msgspec.field(default_factory=dict)
    timestamp: int = 0

    @classmethod
    def of(cls, tasks: Mapping[str, ResourceUsage], only: str, now_ns: int) -> Self:
        """Build the statistics from each task's use; if `only` names a task, use only that task."""
        shown = {name: one for name, one in tasks.items() if only in ("", name)}
        return cls(
            resource_usage=ResourceUsage.total(shown.values()),
            tasks={
                name: TaskStats(resource_usage=one, timestamp=now_ns)
                for name, one in shown.items()
            },
            timestamp=now_ns,
        )


class HostMemory(Record, frozen=True, kw_only=True):
    """The memory of a machine."""

    total: int = 0
    available: int = 0
    used: int = 0
    free: int = 0


class CoreStats(Record, frozen=True, kw_only=True):
    """The use of one core."""

    cpu: str = msgspec.field(name="CPU", default="")
    user: float = 0.0
    system: float = 0.0
    idle: float = 0.0
    total_percent: float = 0.0
    total_ticks: float = 0.0


class DiskStats(Record, frozen=True, kw_only=True):
    """The use of one volume."""

    device: str = ""
    mountpoint: str = ""
    size: int = 0
    used: int = 0
    available: int = 0
    used_percent: float = 0.0
    inodes_used_percent: float = 0.0


class HostStats(Record, frozen=True, kw_only=True):
    """The resource use of a whole machine; `uptime` is in seconds."""

    memory: HostMemory | None = None
    cpu: list[CoreStats] | None = msgspec.field(name="CPU", default=None)
    disk_stats: list[DiskStats] | None = None
    alloc_dir_stats: DiskStats | None = None
    device_stats: Any = ()
    uptime: int = 0
    timestamp: int = 0
    cpu_ticks_consumed: float = msgspec.field(name="CPUTicksConsumed", default=0.0)
