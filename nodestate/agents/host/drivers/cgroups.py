"""Puts each run of a `raw_exec` task into its own cgroup (v2), to limit its CPU and memory.

The cgroup is a systemd scope; without systemd the agent creates it directly. The scope has the CPU
weight, and two child cgroups, `supervisor` and `task`. Only `task` has the memory limit, so the
supervisor uses none of that limit, and survives to record an OOM kill.
"""

import asyncio
import os
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from secrets import token_hex
from typing import Final

import structlog

from nodestate.agents.host.drivers.commands import run_for_output
from nodestate.agents.host.drivers.interface import StartRequest
from nodestate.agents.host.drivers.sessions import KILL_ROUND_S, KILL_ROUNDS_MAX
from nodestate.agents.host.supervisor import REASON_BYTES_MAX
from nodestate.errors import RpcError
from nodestate.model.allocation import AllocatedResources, AllocatedTask

SLICE: Final = "nodestate.slice"
CONTROLLERS: Final = frozenset({"cpu", "memory"})
MHZ_PER_WEIGHT: Final = 10
WEIGHT_MAX: Final = 10_000
SCOPE_S_MAX: Final = 30.0
AGENT_OOM_SCORE: Final = -900
"""The agent's `oom_score_adj`, which supervisors inherit. Tasks, and commands in tasks, go back to
0."""

log = structlog.get_logger()


class Cgroups:
    """Creates, finds and removes tasks' cgroups, whose names derive from the tasks' directories."""

    def __init__(self, root: Path | None = None) -> None:
        self._has_systemd = root is None and os.path.lexists("/run/systemd/system")
        hybrid = Path("/sys/fs/cgroup/unified")
        self._root = root or (hybrid if os.path.lexists(hybrid) else hybrid.parent)
        self._is_usable = False
        self.controllers: frozenset[str] = frozenset()

    def open(self) -> None:
        """Protect the agent from the OOM killer, and log what the machine lacks."""
        try:
            Path("/proc/self/oom_score_adj").write_bytes(b"%d" % AGENT_OOM_SCORE)
        except OSError as error:
            log.warning("the OOM killer may choose the agent", reason=str(error))
        try:
            controllers = _controllers(self._root)
            (self._root / SLICE).mkdir(exist_ok=True)
            if not self._has_systemd:
                _pass_down(self._root)
                _pass_down(self._root / SLICE)
                controllers = _controllers(self._root / SLICE)
        except OSError as error:
            log.warning("tasks get no cgroups (v2), and no limits", reason=str(error))
            return
        self._is_usable, self.controllers = True, controllers
        if missing := CONTROLLERS - self.controllers:
            log.warning("tasks' cgroups lack limits", missing=",".join(sorted(missing)))

    async def make(self, start: StartRequest, supervisor_pid: int) -> str:
        """Move a waiting supervisor to a new scope; return its task's cgroup, or `""`."""
        if not self._is_usable:
            return ""
        resources = start.assignment.allocated_resources or AllocatedResources()
        own = resources.tasks.get(start.task.name, AllocatedTask())
        weight = min(max(own.cpu.cpu_shares // MHZ_PER_WEIGHT, 1), WEIGHT_MAX)
        name = f"{_prefix(Path(start.launch['directory']))}{token_hex(4)}.scope"
        scope = self._root / SLICE / name
        try:
            if self._has_systemd:
                await _start_scope(scope, supervisor_pid, weight)
            for child in ("supervisor", "task"):
                (scope / child).mkdir(parents=True)
            (scope / "supervisor/cgroup.procs").write_text(str(supervisor_pid))
            if "cpu" in self.controllers and not self._has_systemd:
                (scope / "cpu.weight").write_text(str(weight))
            limit_mb = max(own.memory.memory_mb, own.memory.memory_max_mb)
            if "memory" in self.controllers and limit_mb:
                _pass_down(scope)
                (scope / "task/memory.max").write_text(str(limit_mb << 20))
                (scope / "task/memory.oom.group").write_text("1")
                with suppress(OSError):  # the kernel may not account for swap
                    (scope / "task/memory.swap.max").write_text("0")
        except (OSError, RpcError) as error:
            # This happens to a poststop task, for example: systemd starts no scope while the
            # machine shuts down.
            start.note(f"The task runs without limits: {str(error) or 'timed out'}")
            return ""
        return str(scope / "task")

    def find(self, directory: Path) -> str:
        """Return the cgroup in which a task runs, or `""`."""
        tasks = (scope / "task" for scope in self._scopes(directory))
        return str(next(filter(_is_populated, tasks), ""))

    async def remove(self, directory: Path) -> None:
        """Kill what is left of a task's runs, and remove their cgroups."""
        for scope in self._scopes(directory):
            with suppress(OSError):  # since Linux 5.14
                (scope / "cgroup.kill").write_text("1")
            for _ in range(KILL_ROUNDS_MAX):
                if not _is_populated(scope):
                    break
                await asyncio.sleep(KILL_ROUND_S)
            if not self._has_systemd:
                for path in (scope / "task", scope / "supervisor", scope):
                    with suppress(OSError):
                        path.rmdir()

    def _scopes(self, directory: Path) -> list[Path]:
        with suppress(OSError):
            return list((self._root / SLICE).glob(f"{_prefix(directory)}*"))
        return []


async def _start_scope(scope: Path, pid: int, weight: int) -> None:
    words = ["systemd-run", "--scope", "--quiet", "--collect", "--no-ask-password"]
    words += [f"--unit={scope.name}", f"--slice={SLICE}"]
    words += ["-pDelegate=yes", "-pTasksMax=infinity", f"-pCPUWeight={weight}"]
    # Units stop in reverse order: at a shutdown, the agent gets to stop its tasks first.
    own = Path("/proc/self/cgroup").read_text("utf-8").strip().rpartition("/")[2]  # noqa: ASYNC240  quick
    units = (own, "nodestate-node.service")  # an installed agent may take the task up
    words += [f"-pBefore={one}" for one in units if one.endswith(".service")]
    words += ["/bin/sh", "-c", f"echo {pid} >{scope}/cgroup.procs"]
    path = {"PATH": os.environ.get("PATH", os.defpath)}
    async with asyncio.timeout(SCOPE_S_MAX):
        code, output = await run_for_output(words, path, REASON_BYTES_MAX)
    if code:
        raise OSError(f"systemd-run: {output.decode(errors='replace').strip()}")


def _prefix(directory: Path) -> str:
    digest = sha256(str(directory).encode(errors="replace")).hexdigest()
    return f"nodestate-task-{directory.parent.name[:8]}-{digest[:16]}-"


def _controllers(cgroup: Path) -> frozenset[str]:
    return CONTROLLERS.intersection((cgroup / "cgroup.controllers").read_text().split())


def _pass_down(cgroup: Path) -> None:
    # Enable no controller unless `memory` is among them. `cpu` alone would turn a container's root
    # cgroup, which has processes, into a threaded cgroup.
    names = " ".join(f"+{name}" for name in _controllers(cgroup))
    if "memory" in names:
        with suppress(OSError):
            (cgroup / "cgroup.subtree_control").write_text(names)


def _is_populated(cgroup: Path) -> bool:
    with suppress(OSError):
        return "populated 1" in (cgroup / "cgroup.events").read_text()
    return False
