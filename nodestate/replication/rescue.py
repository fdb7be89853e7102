"""Notices that the journal's files are no longer in their place, and saves the state.

Writes to a deleted file succeed, so nothing else would tell before the next start. The server
goes on serving: one command may have hit every server, and then memory has the last copy.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import structlog

from nodestate.clock import Clock
from nodestate.errors import JournalError, SnapshotError
from nodestate.ports import Disk, Metrics
from nodestate.replication.snapshotting import NOT_IN_TIME, Snapshotting
from nodestate.replication.wipes import mark_if_wiped
from nodestate.storage.journal import Journal
from nodestate.wire.doctor import JOURNAL_LOST, RESCUE_ADVICE

CHECK_S: Final = 10.0
SAVE_S_MAX: Final = 300.0
SAVED: Final = f"{JOURNAL_LOST}, but the state is saved"
NOT_SAVED: Final = f"{JOURNAL_LOST}, and the state is not saved"
THROWN_AWAY: Final = "the data directory and the settings were both removed"


class JournalGuard:
    """Watches one journal; `loss` says what is wrong with its files, or is empty."""

    def __init__(
        self,
        journal: Journal,
        snapshots: Snapshotting,
        *,
        disk: Disk,
        metrics: Metrics,
        logger: structlog.stdlib.BoundLogger,
    ) -> None:
        self._journal = journal
        self._snapshots = snapshots
        self._disk = disk
        self._logger = logger
        self._is_saved = False
        self.loss = ""
        self.is_stopping = False
        """Once this is set, only `check_at_stop` saves the state."""
        metrics.gauge(
            "nodestate_replication_journal_lost",
            "1 if a file of the journal was deleted, replaced or cut under the server.",
            lambda: 1.0 if self.loss else 0.0,
        )

    async def run(self, clock: Clock) -> None:
        """Check at intervals; after a loss, try at each check until the state is saved."""
        while True:
            await clock.sleep(CHECK_S)
            await self._check()
            if self.loss and not (self._is_saved or self.is_stopping):
                await self._save(self._write_while_serving)

    async def check_at_stop(
        self, is_thrown_away: Callable[[], bool] = lambda: False
    ) -> None:
        """Call once the server's tasks have ended, so that no write follows the snapshot."""
        await self._check()
        if not self.loss:
            return
        if is_thrown_away():
            # After `kill $pid; rm -r folder`, a snapshot would bring the folder back, with
            # the keyring in it.
            self._logger.error(NOT_SAVED, error=THROWN_AWAY)
        else:
            await self._save(self._snapshots.save_at_stop)

    async def _check(self) -> None:
        loss = await self._journal.find_loss()
        if loss == self.loss:
            return
        self.loss = loss
        self._is_saved = False
        if loss:
            self._logger.error(JOURNAL_LOST, error=loss, advice=RESCUE_ADVICE)
        else:
            self._logger.info("journal is whole again")
            # A directory that was moved back has neither our lock nor our file `durable`.
            with suppress(JournalError):
                await self._take_directory()

    async def _take_directory(self) -> None:
        self._disk.reclaim()
        mark_if_wiped(self._disk)
        await self._journal.mend_durable_file()

    async def _write_while_serving(self) -> str:
        saved = await self._snapshots.save(deadline_s=SAVE_S_MAX)
        return saved.name

    async def _save(self, write: Callable[[], Awaitable[str]]) -> None:
        """Write a snapshot. The keyring writes its own file again, once there is a directory."""
        try:
            async with asyncio.timeout(SAVE_S_MAX):
                await self._take_directory()
                name = await write()
        except (JournalError, SnapshotError, TimeoutError) as error:
            self._logger.error(  # noqa: TRY400  foreseen, so no traceback
                NOT_SAVED,
                error=str(error) or NOT_IN_TIME,
            )
        else:
            self._is_saved = True
            self._logger.error(SAVED, file=name)
