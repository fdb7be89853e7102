"""The audit log: who requested what, whether it was allowed, and the log index.

One JSON object per line. Lines are queued on the event loop and written in batches on a
thread. A line has no token, SecretID or body, no parameter but the namespace, and only the
digest of an idempotency key.
"""

import asyncio
import os
from collections import deque
from collections.abc import Sequence
from datetime import UTC, datetime
from enum import Enum
from hashlib import sha256
from pathlib import Path
from typing import Final

import msgspec
from structlog.typing import FilteringBoundLogger

from nodestate.clock import Clock
from nodestate.config.settings import AUDIT_ALL, ServerConfig
from nodestate.errors import ConfigError
from nodestate.system.metrics import MetricsRegistry
from nodestate.system.portable import exists, started_pool, sync_data
from nodestate.wire.problems import Problem

# The audit log's files, rotated by size.
#
# Used on a thread: every call may wait for the disk. The current file has the configured
# name; rotated files have a numeric suffix, and the highest is the oldest.

FILE_MODE: Final = 0o600


class AuditFile:
    """Appends whole lines, and rotates the file when it is full."""

    def __init__(
        self, path: Path, *, bytes_max: int, files_max: int, is_synced: bool
    ) -> None:
        """Open the file, or raise `OSError`. With `is_synced`, lines survive a power cut."""
        self._path = path
        self._bytes_max = bytes_max
        self._files_max = files_max
        self._is_synced = is_synced
        self._descriptor = _open(path)
        self._size = os.fstat(self._descriptor).st_size
        self._end_torn_line()

    def append(self, lines: Sequence[bytes]) -> int:
        """Write lines in order, and return how many were written before an error, if any.

        Raises `OSError` only if no line was written.
        """
        count = 0
        while count < len(lines):
            try:
                if self._size and self._size + len(lines[count]) > self._bytes_max:
                    self._rotate()
                end = self._end_of_room(lines, count)
                self._write(b"".join(lines[count:end]))
            except OSError:
                if not count:
                    raise
                return count
            count = end
        return count

    def close(self) -> None:
        os.close(self._descriptor)

    def _end_of_room(self, lines: Sequence[bytes], start: int) -> int:
        """Return `end` so that `lines[start:end]` fits into the file, with at least one line."""
        end = start + 1
        size = self._size + len(lines[start])
        while end < len(lines) and size + len(lines[end]) <= self._bytes_max:
            size += len(lines[end])
            end += 1
        return end

    def _write(self, content: bytes) -> None:
        rest = memoryview(content)
        try:
            while rest:
                rest = rest[os.write(self._descriptor, rest) :]
            if self._is_synced:
                sync_data(self._descriptor)
        except OSError:
            # Remove a partial write: the retry writes these lines again in full.
            os.ftruncate(self._descriptor, self._size)
            raise
        self._size += len(content)

    def _rotate(self) -> None:
        """Rotate the files, dropping the oldest at the limit, and open a new current file."""
        # The current file is gone if an earlier rotation could not open a new file, as on a full
        # disk. Renaming the files again would then drop one more old file at each try.
        if exists(self._path):
            for number in range(self._files_max - 1, 0, -1):
                older = self._numbered(number - 1)
                if exists(older):
                    older.replace(self._numbered(number))
            self._path.unlink(missing_ok=True)  # still there if it is the only file
        descriptor = _open(self._path)
        os.close(self._descriptor)
        self._descriptor = descriptor
        self._size = os.fstat(descriptor).st_size

    def _numbered(self, number: int) -> Path:
        return self._path.with_name(
            f"{self._path.name}.{number}" if number else self._path.name
        )

    def _end_torn_line(self) -> None:
        """Append a newline if the file ends in the middle of a line, as after a power cut."""
        if self._size and os.pread(self._descriptor, 1, self._size - 1) != b"\n":
            self._write(b"\n")


def _open(path: Path) -> int:
    flags = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW
    return os.open(path, flags, FILE_MODE)


LINES_MAX: Final = 10_000
"""Lines queued for the disk; further lines are dropped and counted."""
RETRY_S: Final = 1.0
WRITE_S_MAX: Final = 4.0
"""How long an answer waits for its audit line under `audit_enforced`."""
TEXT_CHARACTERS_MAX: Final = 256
FORBIDDEN_STATUS: Final = 403

NOT_WRITTEN: Final = Problem(
    503,
    "the audit log cannot be written, and nothing is changed without (audit_enforced)",
    b"Retry-After: 1\r\n",
)


class Audit(Enum):
    """Which answers of a route get an audit line.

    An answer with status 403 always does, and so does every answer if `audit_requests` is `all`.
    """

    WRITES = "writes"
    """Writes are audited, and are refused while an enforced log cannot be written."""
    HARMLESS = "harmless"
    """Audited, but served even if the log fails.

    This is for a dry run, a prober's heartbeats, and the agents' writes that running work depends
    on. Refusing these writes of agents would do harm:
    - registering again: a restarted agent would send no heartbeats, and its node would go down;
    - reports: finished batch work could run again, and a healthy deployment could be reverted;
    - services: Nomad's agent would fail the allocation, and nodestate's would send no reports.
    """
    ROUTINE = "routine"
    """Not audited: agents call all the time, and a full disk must not take their nodes down."""
    SECRETS = "secrets"
    """Reads are audited too: for a GET that shows others' secrets, or makes an agent act."""


class Entry(msgspec.Struct, kw_only=True):
    """One line of the audit log.

    `who` is a token's accessor, `client:` and a node's id, `anonymous` or `unknown`. `index` is
    the index in the answer, 0 if the answer has none. `idempotency_key` is the key's digest.
    """

    time: str = ""
    server: str = ""
    who: str
    source: str
    method: str
    route: str
    id: str
    namespace: str
    status: int
    allowed: bool = True
    index: int
    idempotency_key: str
    request_id: str


class AuditLog:
    """Queues audit lines, and writes them on a thread."""

    def __init__(
        self,
        config: ServerConfig,
        *,
        clock: Clock,
        metrics: MetricsRegistry,
        logger: FilteringBoundLogger,
    ) -> None:
        """Open the file; `ConfigError` if it cannot be written to."""
        self._path = Path(config.audit_file)
        self._clock = clock
        self._logger = logger
        self._server = config.name
        self._takes_all = config.audit_requests == AUDIT_ALL
        self.is_enforced = config.audit_enforced
        self._file = self._opened(config)
        self._thread = started_pool(1, "audit")
        self._lines: deque[bytes] = deque()
        self._taken_count = 0
        self._written_count = 0
        self._writing: asyncio.Future[int] | None = None
        self._is_retry_scheduled = False
        self._is_failing = False
        self._is_closed = False
        self._lost = metrics.counter(
            "nodestate_api_audit_lost_total", "Lines of the audit log that were lost."
        )
        self._failures = metrics.counter(
            "nodestate_api_audit_failures_total", "Failed writes to the audit log."
        )
        metrics.gauge(
            "nodestate_api_audit_failing",
            "1 while the audit log cannot be written.",
            lambda: float(self._is_failing),
        )

    def _opened(self, config: ServerConfig) -> AuditFile:
        try:
            return AuditFile(
                self._path,
                bytes_max=config.audit_bytes_max,
                files_max=config.audit_files_max,
                is_synced=config.audit_enforced,
            )
        except OSError as error:
            raise ConfigError(
                f"audit_file: cannot write to {self._path}: {error.strerror}"
            ) from error

    def problem(self) -> Problem | None:
        """Return the error for writes while an enforced log is failing or full; else `None`."""
        is_blocked = self._is_failing or len(self._lines) >= LINES_MAX
        return NOT_WRITTEN if is_blocked and self.is_enforced else None

    def takes(self, audit: Audit, status: int, *, is_write: bool) -> bool:
        """Say whether an answer gets an audit line, by the rules that `Audit` describes."""
        if self._takes_all or status == FORBIDDEN_STATUS:
            return True
        if audit is Audit.ROUTINE:
            return False
        return is_write or audit is Audit.SECRETS

    def take(self, entry: Entry) -> None:
        """Queue an entry's line, or count it as lost if the queue is full or the log is closed.

        A queued entry is changed in place: `time`, `server` and `allowed` are set, and long texts
        are cut.
        """
        if self._is_closed or len(self._lines) >= LINES_MAX:
            self._lost.add()
            return
        entry.time = _time_text(self._clock.now_ns())
        entry.server = self._server
        entry.allowed = entry.status != FORBIDDEN_STATUS
        for name in ("source", "method", "id", "namespace", "request_id"):
            setattr(entry, name, getattr(entry, name)[:TEXT_CHARACTERS_MAX])
        self._lines.append(_encode(entry))
        self._taken_count += 1
        if not self._is_failing:
            self._write()

    async def wait_until_written(self) -> None:
        """Return when every line so far is in the file, or writing has failed.

        Waiting longer than `WRITE_S_MAX` counts as a failure. A failure is not raised: under
        `audit_enforced`, `problem` reports it.
        """
        wanted_count = self._taken_count
        deadline_s = self._clock.monotonic_s() + WRITE_S_MAX
        while self._written_count < wanted_count and not self._is_failing:
            writing = self._writing
            assert writing is not None, "lines that wait are written unless that fails"
            left_s = deadline_s - self._clock.monotonic_s()
            await asyncio.wait((writing,), timeout=max(left_s, 0))
            if not writing.done():
                self._fail(TimeoutError(f"no answer in {WRITE_S_MAX:g} s"))

    async def close(self) -> None:
        """Write the queued lines and close the file; later calls do nothing.

        Lines that cannot be written within `WRITE_S_MAX` are counted as lost, and nothing is
        raised for them.
        """
        if self._is_closed:
            return
        self._is_closed = True
        self._is_failing = False
        self._write()
        await self.wait_until_written()
        self._lost.add(float(len(self._lines)))
        self._thread.shutdown(wait=False)
        if self._writing is None:
            self._file.close()

    def _write(self) -> None:
        """Start writing the queued lines, unless a write is under way."""
        if self._writing is not None or not self._lines:
            return
        batch = tuple(self._lines)
        loop = asyncio.get_running_loop()
        self._writing = loop.run_in_executor(self._thread, self._file.append, batch)
        self._writing.add_done_callback(self._end_write)

    def _end_write(self, writing: asyncio.Future[int]) -> None:
        self._writing = None
        error = writing.exception()
        if error is not None:
            self._fail(error)
            return
        for _ in range(writing.result()):
            self._lines.popleft()
        self._written_count += writing.result()
        if self._is_failing:
            self._is_failing = False
            self._logger.info("audit log is written again", path=str(self._path))
        self._write()

    def _fail(self, error: BaseException) -> None:
        """Count a failed write and schedule a retry; log only the first failure in a row."""
        self._failures.add()
        if not self._is_failing:
            self._is_failing = True
            self._logger.error(
                "audit log cannot be written", path=str(self._path), error=str(error)
            )
        if not self._is_retry_scheduled:
            self._is_retry_scheduled = True
            self._clock.call_later(RETRY_S, self._try_again)

    def _try_again(self) -> None:
        self._is_retry_scheduled = False
        if not self._is_closed:
            self._write()


def key_digest(key: str) -> str:
    """Return the digest of an idempotency key, "" for none."""
    return sha256(key.encode("utf-8", "replace")).hexdigest() if key else ""


def _time_text(now_ns: int) -> str:
    moment = datetime.fromtimestamp(now_ns // 1_000_000_000, UTC)
    return f"{moment:%Y-%m-%dT%H:%M:%S}.{now_ns % 1_000_000_000:09d}Z"


def _encode(entry: Entry) -> bytes:
    try:
        return msgspec.json.encode(entry) + b"\n"
    except UnicodeEncodeError:
        # The request had invalid UTF-8: replace the invalid characters.
        for name in ("id", "namespace", "request_id"):
            text: str = getattr(entry, name)
            setattr(entry, name, text.encode("utf-8", "replace").decode())
        return msgspec.json.encode(entry) + b"\n"
