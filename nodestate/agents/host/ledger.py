"""What the next agent must know of an allocation whose tasks are kept, beside task states.

That is the assignment, so that it needs no server, and for each task what has become of the
latest run. Runs are numbered by the task's count of restarts. An entry is saved before the
step that it tells of, and counts only until the task's state has moved on to the next run.
So wherever an agent is killed, the next one neither misses a step nor takes it twice.

Agents of later releases read these files: only add to them.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

import msgspec
import structlog
from msgspec.structs import replace

from nodestate.agents.assignments import Assignment
from nodestate.agents.host.directory import DataDirectory, boot_id, replace_file
from nodestate.agents.host.drivers.interface import Exit
from nodestate.agents.tasks import Restarts
from nodestate.model.allocation import PENDING, STOP
from nodestate.model.encoding import encode_json, from_json_value
from nodestate.model.job import RestartPolicy
from nodestate.model.node import Record

_ASSIGNMENT_FILE: Final = ".assignment.json"
_RUNS_FILE: Final = ".runs.json"

T = TypeVar("T")

log = structlog.get_logger()


class KeptAssignment(Record, frozen=True, kw_only=True):
    """An assignment, with the node's pool, which only a server could tell again."""

    boot_id: str
    node_pool: str
    assignment: Assignment


class _Runs(Record, frozen=True, kw_only=True):
    stopped_run: int = -1
    ended_run: int = -1
    code: int = 0
    is_oom_killed: bool = False
    ended_ns: int = 0
    counted_run: int = -1
    interval_began_ns: int = 0
    failure_count: int = 0
    again_ns: int | None = None


def kept_assignments(directory: DataDirectory) -> list[KeptAssignment]:
    """Return what can go on without a server; those that are to stop come first.

    After a reboot nothing can: by then the work may well run elsewhere.
    """
    found = [
        one
        for id_ in directory.kept_ids()
        if (one := _read(directory.kept / id_ / _ASSIGNMENT_FILE, KeptAssignment))
        and one.boot_id == boot_id()
        and one.assignment.id == id_
        and (directory.allocations / id_).is_dir()
    ]
    return sorted(found, key=lambda one: one.assignment.is_wanted)


class Ledger:
    """The entries of one allocation. Unless its tasks are kept, they are only in memory."""

    def __init__(self, directory: DataDirectory, id_: str, node_pool: str) -> None:
        self._directory = directory
        self._path = directory.kept / id_
        self._node_pool = node_pool
        self._is_open = False
        self._saved: Assignment | None = None
        self._runs: dict[str, _Runs] = {}
        self._unsaved: dict[str, object] = {}
        """By file name, what a full disk has refused."""

    def exists(self) -> bool:
        """Say whether an earlier agent may have left runs."""
        return self._path.is_dir()

    def open(self) -> None:
        self._is_open = self._directory.keeps_tasks or self.exists()
        self._runs = _read(self._path / _RUNS_FILE, dict[str, _Runs]) or {}

    def close(self) -> None:
        self._is_open = False

    def save(self, assignment: Assignment, *, is_wanted: bool) -> None:
        """Save the assignment if it has changed, without what the agent itself reports."""
        if not self._is_open:
            return
        one = replace(
            assignment,
            desired_status=assignment.desired_status if is_wanted else STOP,
            client_status=PENDING,
            task_states=None,
            modify_time=0,
        )
        kept = KeptAssignment(
            boot_id=boot_id(), node_pool=self._node_pool, assignment=one
        )
        if one != self._saved:
            self._saved = one
            self._write(_ASSIGNMENT_FILE, kept)

    def note_stop(self, name: str, run: int) -> None:
        self._change(name, replace(self._of(name), stopped_run=run))

    def forget_stop(self, name: str) -> None:
        """For a run that has vanished: the next one has the same number."""
        self.note_stop(name, -1)

    def was_stopped(self, name: str, run: int) -> bool:
        return self._of(name).stopped_run == run

    def note_exit(self, name: str, run: int, ended: Exit) -> None:
        runs = replace(
            self._of(name),
            ended_run=run,
            code=ended.code,
            is_oom_killed=ended.is_oom_killed,
            ended_ns=ended.at_ns,
        )
        self._change(name, runs)

    def exit_of(self, name: str, run: int) -> Exit | None:
        runs = self._of(name)
        if runs.ended_run != run:
            return None
        return Exit(runs.code, runs.is_oom_killed, at_ns=runs.ended_ns)

    def count_failure(
        self, name: str, run: int, policy: RestartPolicy, at_ns: int
    ) -> int | None:
        """Count a run once; return when to start again, `None` for never."""
        runs = self._of(name)
        if runs.counted_run != run:
            restarts = Restarts(runs.interval_began_ns, runs.failure_count)
            again_ns = restarts.next_ns(policy, at_ns)
            runs = replace(
                runs,
                counted_run=run,
                interval_began_ns=restarts.began_ns,
                failure_count=restarts.count,
                again_ns=again_ns,
            )
            self._change(name, runs)
        return runs.again_ns

    def not_before_ns(self, name: str, run: int) -> int:
        """Return when the restart policy lets this run begin."""
        runs = self._of(name)
        return (runs.again_ns or 0) if runs.counted_run == run - 1 else 0

    def forget_runs(self) -> None:
        self._runs = {}
        self._write(_RUNS_FILE, self._runs)

    def save_again(self) -> None:
        for name, value in list(self._unsaved.items()):
            self._write(name, value)

    def _of(self, name: str) -> _Runs:
        return self._runs.get(name) or _Runs()

    def _change(self, name: str, runs: _Runs) -> None:
        self._runs[name] = runs
        self._write(_RUNS_FILE, self._runs)

    def _write(self, name: str, value: object) -> None:
        if not self._is_open:
            return
        try:
            self._path.mkdir(0o700, exist_ok=True)
            replace_file(self._path / name, encode_json(value))
        except OSError as error:
            if name not in self._unsaved:
                log.warning("allocation not saved for the next agent", error=str(error))
            self._unsaved[name] = value
        else:
            self._unsaved.pop(name, None)


def _read(path: Path, kind: type[T]) -> T | None:
    with suppress(OSError, msgspec.DecodeError, UnicodeError):
        content = path.read_bytes()
        return msgspec.json.decode(content, type=kind, dec_hook=from_json_value)
    return None
