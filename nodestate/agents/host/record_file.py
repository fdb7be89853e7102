"""Saves and loads an allocation's record in `records/ID`; also reads the files of release 0.3.0.

A file has two halves of equal size, which are overwritten in turn. So a save needs no new space on
a full disk, and a torn save leaves the previous record intact. Each half holds one line: a CRC-32
in eight hex digits, a space, and the JSON that it covers. Bytes after that line are ignored.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final
from zlib import crc32

import msgspec
import structlog
from msgspec.structs import replace

from nodestate.agents.assignments import Assignment
from nodestate.agents.host.drivers.interface import Exit
from nodestate.agents.host.lifecycle import inputs
from nodestate.agents.host.lifecycle.record import (
    AllocationRecord,
    Now,
    Stop,
    StopCause,
    StopStage,
)
from nodestate.agents.host.machine import Machine
from nodestate.agents.host.threads import WRITERS
from nodestate.model.allocation import TaskState
from nodestate.model.encoding import encode_json, from_json_value
from nodestate.model.node import Record
from nodestate.system.portable import entries, exists

FOLDER: Final = "records"
PAGE_BYTES: Final = 4096
TASK_ROOM_BYTES: Final = 8192
"""Room that a new file has for the events of each task."""


log = structlog.get_logger()


class _Half(Record, frozen=True, kw_only=True):
    number: int
    boot_id: str
    saved_s: float
    saved_ns: int = 0
    record: AllocationRecord


class _OldAssignment(Record, frozen=True, kw_only=True):
    boot_id: str
    node_pool: str
    assignment: Assignment


class _OldRuns(Record, frozen=True, kw_only=True):
    """What release 0.3.0 saved about a task's runs.

    A run's number is the task's count of restarts. Times are wall-clock times.
    """

    stopped_run: int = -1
    ended_run: int = -1
    code: int = 0
    is_oom_killed: bool = False
    ended_ns: int = 0
    counted_run: int = -1
    interval_began_ns: int = 0
    failure_count: int = 0
    again_ns: int | None = None


def recorded_ids(machine: Machine) -> list[str]:
    """Return the allocations of which an earlier agent may have left a record."""
    names = {*machine.store.names(FOLDER), *machine.store.names("kept")}
    with suppress(OSError):
        names.update(machine.store.names("alloc"))
    return sorted(one for one in names if "." not in one)


def migrating_names(data_dir: Path) -> list[str]:
    """Return the names of the allocations whose `migrate` disks are in a data directory. Blocks."""
    names = set()
    for path in entries(data_dir / FOLDER):
        content = path.read_bytes()
        middle = len(content) // 2
        halves = filter(None, map(_decoded, (content[:middle], content[middle:])))
        if exists(data_dir / "alloc" / path.name):
            names |= {x.record.assignment.name for x in halves if x.record.migrates}
    return sorted(names)


class RecordFile:
    """The file that holds one allocation's record. Calls of `save` must not overlap."""

    def __init__(self, machine: Machine, id_: str) -> None:
        self._machine = machine
        self._store = machine.store
        self._id = id_
        self._name = f"{FOLDER}/{id_}"
        self._old_names: set[str] = set()
        self._number = 0
        self._half_bytes = 0
        self._old_states: dict[str, TaskState] | None = None
        self._old_runs: dict[str, _OldRuns] = {}

    def load(self, now: Now) -> AllocationRecord | None:
        """Return the record that an earlier agent has saved, or `None` if there is none. Blocks."""
        content = self._read(self._name)
        middle = len(content) // 2
        halves = [
            one
            for one in map(_decoded, (content[:middle], content[middle:]))
            if one is not None and one.record.assignment.id == self._id
        ]
        if content and len(halves) < 2:
            log.warning(
                "record is damaged", allocation=self._id, sound_halves=len(halves)
            )
        states = self._read_old("alloc", ".tasks.json", dict[str, TaskState])
        kept = self._read_old("kept", ".assignment.json", _OldAssignment)
        runs = self._read_old("kept", ".runs.json", dict[str, _OldRuns]) or {}
        if halves:
            newest = max(halves, key=lambda one: one.number)
            self._number, self._half_bytes, record = (
                newest.number,
                middle,
                newest.record,
            )
            if (
                newest.boot_id != self._machine.boot_id
                or newest.saved_s > now.monotonic_s
            ):
                record = inputs.rebooted(
                    record, Now(newest.saved_s, newest.saved_ns), now
                )
            # An agent of 0.3.0 has run since the save, or the newer half may be lost.
            if states or len(halves) < 2:
                record = replace(inputs.merged(record, states or {}), is_trusted=False)
            return record
        self._old_states = states
        self._old_runs = runs
        if kept is None:
            return None
        old = self.with_old_states(kept.assignment, kept.node_pool, now)
        if old is None:
            return None
        if kept.boot_id == self._machine.boot_id:
            return replace(old, is_trusted=True)
        return replace(old, is_from_earlier_boot=True)

    def with_old_states(
        self, assignment: Assignment, node_pool: str, now: Now
    ) -> AllocationRecord | None:
        """Build a record from an assignment and the task states of 0.3.0 that `load` found, if any.

        The caller supplies the assignment, because 0.3.0 saved one only if it kept tasks.
        """
        if not (self._old_states and assignment.group and assignment.id == self._id):
            return None
        known = replace(assignment, task_states=self._old_states)
        record = inputs.received(known, node_pool, now)
        for name in sorted(self._old_runs.keys() & record.tasks.keys()):
            record = _with_old_runs(record, name, self._old_runs[name], now)
        return record

    async def save(self, record: AllocationRecord, now: Now) -> None:
        """Return once the record is synced; raises `OSError`."""
        number = self._number + 1
        text = encode_json(
            _Half(
                number=number,
                boot_id=self._machine.boot_id,
                saved_s=now.monotonic_s,
                saved_ns=now.wall_ns,
                record=record,
            )
        )
        line = b"%08x %s\n" % (crc32(text), text)
        size, is_saved = self._half_bytes, False
        if len(line) <= size:
            with suppress(OSError):  # somebody may have removed the file
                await self._store.overwrite(self._name, number % 2 * size, line)
                is_saved = True
        if not is_saved:
            size = len(line) + TASK_ROOM_BYTES * len(record.tasks)
            size += -size % PAGE_BYTES
            await self._store.replace(self._name, line.ljust(size) * 2)
        self._number, self._half_bytes = number, size
        with suppress(OSError):
            while self._old_names:
                await WRITERS.finish(self._store.remove, self._old_names.pop())

    def _read(self, name: str) -> bytes:
        try:
            return self._store.read(name) or b""
        except OSError as error:
            log.warning("record not read", allocation=self._id, error=str(error))
            return b""

    def _read_old[T](self, folder: str, file: str, kind: type[T]) -> T | None:
        name = f"{folder}/{self._id}/{file}"
        if content := self._read(name):
            self._old_names.add(name)
        return _from_json(content, kind)


def _decoded(half: bytes) -> _Half | None:
    checksum, _, text = half.partition(b"\n")[0].partition(b" ")
    return _from_json(text, _Half) if checksum == b"%08x" % crc32(text) else None


def _from_json[T](text: bytes, kind: type[T]) -> T | None:
    try:
        return msgspec.json.decode(text, type=kind, dec_hook=from_json_value)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return None


def _with_old_runs(
    record: AllocationRecord, name: str, runs: _OldRuns, now: Now
) -> AllocationRecord:
    state, now_s = record.tasks[name].state, now.monotonic_s
    delay_ns = next(
        (x.start_delay for x in reversed(state.events or ()) if x.start_delay), 0
    )
    stop = Stop(cause=StopCause.RESTART, stage=StopStage.SIGNALLING, since_s=now_s)
    if record.is_unwanted:
        stop = replace(stop, cause=StopCause.ALLOCATION)
    record = record.with_task(
        name,
        stop=stop if runs.stopped_run == state.restarts else None,
        not_before_s=now_s + min((runs.again_ns or 0) - now.wall_ns, delay_ns) / 1e9,
        interval_began_s=now_s + min(runs.interval_began_ns - now.wall_ns, 0) / 1e9,
        failure_count=runs.failure_count - (runs.counted_run == state.restarts),
    )
    # Apply the exit only if it ends the task. Any other exit is counted when its run is found, and
    # counting it twice would use up the restart policy's attempts.
    ended = inputs.exited(
        record, name, Exit(runs.code, runs.is_oom_killed, runs.ended_ns), now
    )
    is_last = runs.ended_run == state.restarts and ended.tasks[name].is_dead
    return ended if is_last else record
