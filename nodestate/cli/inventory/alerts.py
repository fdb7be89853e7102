"""Sends the lines of `node watch` to the user's alert command, in batches and with retries."""

import asyncio
import math
from collections import Counter
from operator import attrgetter
from typing import Final, NoReturn

from nodestate.cli.inventory.notices import Notice, log_line
from nodestate.cli.programs import running
from nodestate.cli.session import Session, duration_flag
from nodestate.clock import Backoff
from nodestate.model.text import NANOSECONDS, quoted

GATHER_S: Final = 5.0
RETRY_S_MAX: Final = 60.0
WAITING_NODES_MAX: Final = 200_000
BATCH_BYTES_MIN: Final = 1500
"""After a failure the size limit of a batch is halved, but not below this. Chat services accept
this much: Discord's limit is 2,000 characters."""
SHARED_FAILURES_MAX: Final = 5
"""After a notice has failed this often in batches of the smallest size, it is sent alone."""


class Alerts:
    """The queue of notices (lines of `node watch`) that wait for the user's alert command.

    The queue has at most one notice for each node, so a stale line never follows a newer one. New
    notices never share a batch with notices that have failed, since the command may refuse one of
    those for ever. For the same reason, if a batch keeps failing, its notices are sent alone in
    turn.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._limit_s = duration_flag(session, "command-timeout") / NANOSECONDS
        self._new: dict[str, Notice] = {}
        self._failed: dict[str, Notice] = {}
        self._has_waiting = asyncio.Event()
        self._batch_bytes_max = math.inf
        self._is_retry_next = False
        self._shared_failures: Counter[str] = Counter()
        self._lone_id: str | None = None

    def add(self, notice: Notice) -> None:
        older = self._new.get(notice.id) or self._failed.pop(notice.id, None)
        if older is None and len(self._new) + len(self._failed) >= WAITING_NODES_MAX:
            self._warn(
                f"the command is not told of {quoted(notice.name)} (WAITING_NODES_MAX)"
            )
            return
        self._new[notice.id] = notice.after(older)
        self._has_waiting.set()

    async def keep_sending(self) -> NoReturn:
        pauses = Backoff(GATHER_S, RETRY_S_MAX)
        while True:
            await self._has_waiting.wait()
            await self._session.clock.sleep(pauses.next_pause_s())
            if failure := await self._send_batch():
                self._warn(f"the command {failure}, and will be tried again")
            else:
                pauses.reset()

    async def end_with(self, notice: Notice) -> None:
        """Send the watch's last notice alone, and then the notices that still wait.

        No further batch is begun once one `-command-timeout` has passed after that first notice.
        """
        if failure := await self._run(self._line(notice)):
            self._warn(f"the command {failure}, and is not tried again")
        clock = self._session.clock
        end_s = clock.monotonic_s() + self._limit_s
        while self._has_waiting.is_set() and clock.monotonic_s() < end_s:
            is_smallest = self._batch_bytes_max == BATCH_BYTES_MIN
            if (failure := await self._send_batch()) and is_smallest:
                self._warn(f"the command {failure}, and is not tried again")
                return

    async def _send_batch(self) -> str:
        """Run the command on one batch, and return why it failed, or "" if it succeeded.

        A batch that fails or is cancelled is queued again.
        """
        is_retry = bool(self._failed) and (self._is_retry_next or not self._new)
        batch = self._take(self._failed if is_retry else self._new)
        content = b"".join(map(self._line, batch))
        failure = "was cancelled"
        try:
            failure = await self._run(content)
        finally:
            if failure:
                self._put_back(batch)
        # As long as the command succeeds, new and failed notices take turns, so that a flapping
        # node cannot starve the retries.
        self._is_retry_next = not (failure or is_retry)
        if failure:
            self._batch_bytes_max = max(len(content) // 2, BATCH_BYTES_MIN)
            if len(batch) > 1 and len(content) <= BATCH_BYTES_MIN:
                self._count_shared_failure([notice.id for notice in batch])
            return failure
        for notice in batch:
            del self._shared_failures[notice.id]
        if not (self._new or self._failed):
            self._batch_bytes_max = math.inf
            self._has_waiting.clear()
        return ""

    def _count_shared_failure(self, ids: list[str]) -> None:
        self._shared_failures.update(ids)
        longest_id = max(ids, key=self._shared_failures.__getitem__)
        if self._shared_failures[longest_id] >= SHARED_FAILURES_MAX:
            self._lone_id = longest_id

    def _take(self, queue: dict[str, Notice]) -> list[Notice]:
        """Remove the oldest notices that fit into a batch, and return them sorted by name."""
        if self._lone_id in queue:
            lone = queue.pop(self._lone_id)
            self._lone_id = None
            del self._shared_failures[lone.id]
            return [lone]
        batch: list[Notice] = []
        size = 0
        for notice in queue.values():
            size += len(self._line(notice))
            if batch and size > self._batch_bytes_max:
                break
            batch.append(notice)
        for notice in batch:
            del queue[notice.id]
        return sorted(batch, key=attrgetter("name"))

    def _put_back(self, batch: list[Notice]) -> None:
        for notice in batch:
            if newer := self._new.get(notice.id):
                self._new[notice.id] = newer.after(notice)
            else:
                self._failed[notice.id] = notice

    def _line(self, notice: Notice) -> bytes:
        """Return the notice's line, shortened if it alone is larger than a batch."""
        line = b""
        for version in notice.ever_shorter():
            line = f"{version.line(is_json=self._session.args.json)}\n".encode()
            if len(line) <= self._batch_bytes_max:
                break
        return line

    async def _run(self, content: bytes) -> str:
        """Run the command with `content` as its input; return why it failed, or "" on success."""
        args = self._session.args
        write_line = self._session.console.error
        try:
            async with running(args.program, write_line, has_input=True) as process:
                async with asyncio.timeout(self._limit_s):
                    await process.communicate(content)
        except TimeoutError:
            return f"took longer than {args.command_timeout} (-command-timeout)"
        except OSError as error:
            return f"could not be started ({error.strerror})"
        return f"exited with {process.returncode}" if process.returncode else ""

    def _warn(self, text: str) -> None:
        log_line(self._session.console.error, f"{self._session.now()} Warning: {text}")
