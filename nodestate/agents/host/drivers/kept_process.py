"""A kept `raw_exec` run, whose supervisor outlives the agent, and how the next agent finds it.

A run has a folder with the three files that `supervisor` describes: the FIFO `orders` carries
signals to the supervisor, the file `record` says what has happened to the task, and the FIFO `bell`
announces each new line of the record. The files are opened before the supervisor is forked, so it
is the writer of `bell` from its first instant. **A run is alive exactly while `bell` has a
writer.** So no pid is trusted; and FIFOs, unlike Unix sockets, work under a path of any length. On
Linux the files are opened through the supervisor's own descriptors, so a run outlasts the loss of
its folder.

The record begins with the line `boot ID`, which the agent writes.
"""

import asyncio
import fcntl
import json
import os
import re
import signal
import stat
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Final, override

from nodestate.agents.host import supervisor
from nodestate.agents.host.directory import DataDirectory, boot_id
from nodestate.agents.host.drivers.children import reaped
from nodestate.agents.host.drivers.interface import Exit
from nodestate.agents.host.drivers.sessions import (
    KEPT_SESSION,
    SUPERVISOR,
    Confine,
    Member,
    Supervised,
    TaskKey,
    kill_session,
    kill_task,
    make_folders,
    marked_environment,
)
from nodestate.agents.host.launch import LaunchError
from nodestate.agents.host.threads import READERS, WRITERS
from nodestate.agents.host.tree import remove_tree
from nodestate.agents.host.usage import measure_task
from nodestate.clock import Clock
from nodestate.system.portable import is_file, mode_of
from nodestate.wire.agent_proxy import ResourceUsage

RECORD_BYTES: Final = 2048
"""The size to which the record is padded before the start, so that the exit code finds room on a
full disk."""
LOOK_EVERY_S: Final = 5.0
"""How often `bell` is polled: macOS does not wake a FIFO's reader when the last writer has gone."""
LOOK_AT_THE_END_S: Final = 0.02
START_S_MAX: Final = 10.0
"""Longest wait for a supervisor that an earlier agent has only just started."""

_SUMMED: Final = re.compile(
    rf"((?:{'|'.join(supervisor.SUMMED)})[-0-9 ]*) sum=([0-9]+)"
)


@asynccontextmanager
async def running(
    directory: DataDirectory, key: TaskKey, launch: supervisor.Launch, confine: Confine
) -> AsyncIterator[KeptProcess]:
    await WRITERS.finish(_make_files, directory.kept.joinpath(*key))
    process = KeptProcess(directory, key)
    async with process.attached():
        await process.start(launch, confine)
        yield process


class KeptProcess(Supervised):
    """A run whose supervisor outlives the agent, and is reached through the run's three files.

    `members` are the task's processes that were found on the machine.
    """

    def __init__(
        self, directory: DataDirectory, key: TaskKey, members: Sequence[Member] = ()
    ) -> None:
        self.keeps_files = False
        """Whether the files of the ended run stay, for the next agent to read the exit code."""
        self._directory = directory
        self._key = key
        self._folder = directory.kept.joinpath(*key)
        self._members = members
        self._child: subprocess.Popen[bytes] | None = None
        self._lines: dict[str, str] = {}
        self._is_alive = False
        self._has_unread_lines = True

    def _open_files(self, opened: ExitStack) -> None:
        supervisors = [one for one in self._members if one.files]
        if supervisors:
            newest = max(supervisors, key=lambda one: one.process.create_time())
            # The supervisor may have ended since the search.
            with suppress(FileNotFoundError, PermissionError, ProcessLookupError):
                opened.push(self._open(*newest.files))
                self.session = newest.root
        if not self.session:
            opened.push(self._open(*_usable_files(self._folder)))

    def _open(self, orders: Path, record: Path, bell: Path) -> ExitStack:
        with ExitStack() as opened:
            self._record = _open(record, os.O_RDWR, opened)
            self._orders = _open(orders, os.O_RDWR, opened)
            self._bell = _open(bell, os.O_RDONLY, opened)
            self._read_bell()
            self._read_record()
            return opened.pop_all()

    @asynccontextmanager
    async def attached(self) -> AsyncIterator[None]:
        """Keep the run's files open while the `with` block lasts.

        On leaving, a run that has ended is removed, and a run that is alive goes on. Nothing is
        removed after a cancellation, or after an error other than a failed start.
        """
        async with WRITERS.exit_stack() as opened:
            await WRITERS.finish(self._open_files, opened)
            try:
                yield
            except asyncio.CancelledError:
                # Remove nothing: even if the run has ended, only the next agent can still record
                # how.
                if self._child is not None and self._child.poll() is None:
                    self._child.returncode = 0  # or `Popen` warns that it still runs
                raise
            except LaunchError, OSError:
                if "started" not in self._lines:
                    await self._remove_if_ended()
                raise
            await self._remove_if_ended()

    async def start(self, launch: supervisor.Launch, confine: Confine) -> None:
        """Start the supervisor, send it the launch, and return once the task runs.

        A supervisor that gets only part of a launch starts nothing.
        """
        try:
            await WRITERS.finish(self._start_supervisor, launch)
            await confine(self.session)
            await WRITERS.finish(self._send_launch, launch)
        except OSError:
            self._close_input()
            await self.wait()
            raise
        except asyncio.CancelledError:
            self._close_input()
            raise
        await self._until(lambda: "started" in self._lines)
        if "started" not in self._lines:
            raise LaunchError(self._lines.get("failed", "the task's supervisor ended"))

    def _start_supervisor(self, launch: supervisor.Launch) -> None:
        os.lseek(self._record, len(_first_line()), os.SEEK_SET)
        with ExitStack() as opened:
            ringing = _open(self._folder / "bell", os.O_RDWR, opened)
            given = (self._orders, self._record, ringing)
            self._child = child = subprocess.Popen(  # noqa: S603  asyncio would kill it at exit
                [*SUPERVISOR, *map(str, given)],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd=Path(launch["directory"]).parent,
                env=marked_environment(launch),
                start_new_session=True,
                pass_fds=given,
            )
        self.session = child.pid

    def _send_launch(self, launch: supervisor.Launch) -> None:
        assert self._child is not None
        assert self._child.stdin is not None
        with self._child.stdin as stdin:
            (self._directory.sessions / str(self.session)).write_bytes(KEPT_SESSION)
            stdin.write(json.dumps(launch).encode() + b"\n")

    def _close_input(self) -> None:
        if self._child and self._child.stdin:
            self._child.stdin.close()

    async def can_be_taken_up(self) -> bool:
        """Say whether the task still runs, or has exited other than by a machine shutdown."""
        if self.session and any(one.root != self.session for one in self._members):
            # The task runs twice: an earlier agent has lost track of an older run.
            await READERS.run(kill_task, self._directory, self._key, self.session)
        with suppress(TimeoutError):  # a damaged record never says so
            async with asyncio.timeout(START_S_MAX):
                await self._until(
                    lambda: "started" in self._lines or len(self._members) > 1
                )
        # Whatever a task returns when the machine shuts down, its work is not done.
        is_shut_down = "terminated" in self._lines and not self._is_of_this_boot()
        return self._is_alive or ("exited" in self._lines and not is_shut_down)

    @property
    def id(self) -> str:
        return str(self._number("started") or self.session)

    @property
    def has_ended(self) -> bool:
        return not self._is_alive or "exited" in self._lines

    @property
    def has_exit(self) -> bool:
        return "exited" in self._lines

    @override
    def send_signal(self, number: int) -> None:
        with suppress(BlockingIOError):  # the supervisor has thousands of unread orders
            _write_order(self._orders, bytes([number]))

    async def stop_within(self, wait_s: float) -> None:
        """Have the supervisor stop the task by its kill signal and its kill timeout."""
        self.send_signal(supervisor.STOP)
        self.thaw()
        try:
            async with asyncio.timeout(wait_s):
                await self._until(lambda: False)
        except TimeoutError:
            self._is_alive = False  # so all that is left gets killed

    async def wait(self) -> Exit:
        await self._until(lambda: "exited" in self._lines)
        try:
            code, at_ns = map(int, self._lines["exited"].split()[:2])
        except KeyError, ValueError:
            return Exit(-signal.SIGKILL)
        is_oom_killed = self._lines["exited"].split()[2:3] == ["1"]
        return Exit(code, is_oom_killed, at_ns if 0 < at_ns < 1 << 63 else 0)

    async def measure(self, core_mhz: int, clock: Clock) -> ResourceUsage:
        return await measure_task(
            self.session or self._number("session"), core_mhz, clock, self.cgroup
        )

    def _read_bell(self) -> None:
        """Drain the FIFO `bell`, and note whether the supervisor is alive.

        Call this before `_read_record`, so that the record of a supervisor that was found dead is
        read in its final state.
        """
        rung = b""
        try:
            while piece := os.read(self._bell, RECORD_BYTES):
                rung += piece
            self._is_alive = False
        except BlockingIOError:
            self._is_alive = True
        self._lines |= read_lines(rung.strip(b"."))
        if rung or not self._is_alive:
            self._has_unread_lines = True

    def _read_record(self) -> None:
        self._lines |= read_lines(os.pread(self._record, RECORD_BYTES, 0))
        self._has_unread_lines = False

    async def _look(self) -> None:
        """Read the bell, and read the record only if it may have lines that the bell did not carry.

        So an exit is seen even while the disk hangs.
        """
        self._read_bell()
        is_all_known = self._lines.keys() >= {"started", "exited"}
        if self._has_unread_lines and not is_all_known:
            await READERS.finish(self._read_record)

    async def _until(self, is_so: Callable[[], bool]) -> None:
        """Wait until `is_so()` is true, or the supervisor has ended."""
        loop, rung = asyncio.get_running_loop(), asyncio.Event()
        await self._look()
        while self._is_alive and not is_so():
            is_ending = "exited" in self._lines or "failed" in self._lines
            wait_s = LOOK_AT_THE_END_S if is_ending else LOOK_EVERY_S
            timer = loop.call_later(wait_s, rung.set)
            loop.add_reader(self._bell, rung.set)
            try:
                await rung.wait()
            finally:
                loop.remove_reader(self._bell)
                timer.cancel()
            rung.clear()
            await self._look()
        if self._child is not None and not self._is_alive:
            await reaped(self._child)

    async def _remove_if_ended(self) -> None:
        if self._is_alive and "exited" in self._lines:
            await self._until(lambda: False)  # the supervisor writes its last lines
        if self._is_alive:
            return
        # The task's processes outlive a supervisor that was killed.
        is_killed = not self._lines.keys() & {"exited", "failed"}
        is_killed &= bool(self.session) or self._is_of_this_boot()
        if is_killed or any(one.root != self.session for one in self._members):
            await READERS.run(kill_task, self._directory, self._key)
        if is_killed and self.session:
            await READERS.run(kill_session, self.session, None)
        elif is_killed:
            own = self._directory.allocations / self._key[0]
            pipes = self._lines.get("pipes", "").split()
            await READERS.run(kill_session, self._number("session"), own, pipes)
        await WRITERS.finish(self._remove_files)

    def _remove_files(self) -> None:
        with suppress(OSError):
            (self._directory.sessions / str(self.session)).unlink()
        if os.path.lexists(self._folder) and not self.keeps_files:
            remove_tree(self._folder)

    def _number(self, kind: str) -> int:
        text = self._lines.get(kind, "").partition(" ")[0]
        return int(text) if text.isdecimal() else 0

    def _is_of_this_boot(self) -> bool:
        return self._lines.get("boot") == boot_id()


def read_lines(record: bytes) -> dict[str, str]:
    """Parse a supervisor's record into the rest of each line, by the line's first word.

    Lines with a wrong checksum are left out.
    """
    # If the file was truncated, the supervisor writes on at its old offset, after zero bytes.
    text = record.decode(errors="replace").replace("\0", "\n")
    lines = text.split("\n")[:-1]
    if summed := _SUMMED.findall(text):  # the first supervisors wrote no checksums
        lines = [one for one in lines if not one.startswith(supervisor.SUMMED)]
        lines += [one for one, sum_ in summed if supervisor.checksum(one) == int(sum_)]
    return {kind: rest for kind, _, rest in (one.partition(" ") for one in lines)}


def _usable_files(folder: Path) -> tuple[Path, Path, Path]:
    """Return the paths of a run's `orders`, `record` and `bell`, with /dev/null for lost files.

    The null device reads as an empty record, and as the bell of a dead run.
    """
    orders, record, bell = (folder / name for name in ("orders", "record", "bell"))
    null = Path(os.devnull)
    if not all(stat.S_ISFIFO(mode_of(one)) for one in (orders, bell)):
        orders = bell = null
    return orders, record if is_file(record) else null, bell


def _make_files(folder: Path) -> None:
    make_folders(folder.parent.parent, folder.parent)
    folder.mkdir(0o700)  # refuses a second run beside one that was not taken up
    try:
        os.mkfifo(folder / "orders", 0o600)
        os.mkfifo(folder / "bell", 0o600)
        (folder / "record").write_bytes(_first_line().ljust(RECORD_BYTES))
    except OSError:
        remove_tree(folder)
        raise


def _write_order(fifo: int, order: bytes) -> None:
    """Write an order to a FIFO, with `splice` if possible.

    A `write` updates the FIFO's modification time, and so may wait for the disk's journal.
    """
    if sys.platform == "linux":
        with suppress(OSError), ExitStack() as opened:
            reading, writing = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
            opened.callback(os.close, reading)
            opened.callback(os.close, writing)
            os.write(writing, order)
            os.splice(reading, fifo, len(order), flags=os.SPLICE_F_NONBLOCK)
            return
    os.write(fifo, order)


def _first_line() -> bytes:
    return f"boot {boot_id()}\n".encode()


def _open(path: Path, mode: int, opened: ExitStack) -> int:
    descriptor = os.open(path, mode | os.O_NONBLOCK)
    opened.callback(os.close, descriptor)
    if sys.platform == "linux":
        # With access times, even a read of a FIFO may wait for the disk's journal.
        with suppress(PermissionError):
            fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_NONBLOCK | os.O_NOATIME)
    return descriptor
