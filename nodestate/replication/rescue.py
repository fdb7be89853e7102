"""Notices that the journal's files are no longer in their place, and saves the state.

Writes to a deleted file succeed, so nothing else would tell before the next start. The server
goes on serving: one command may have hit every server, and then memory has the last copy.

An orderly stop leaves a directory that starts, or a snapshot to import. If the path has become
another server's, nothing is written there: the state goes to where the own directory was moved.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import structlog

from nodestate import systemd
from nodestate.clock import Clock
from nodestate.errors import JournalError, SnapshotError
from nodestate.interfaces import DirectoryIdentity, Disk, Metrics
from nodestate.replication.snapshotting import NOT_IN_TIME, Snapshotting
from nodestate.replication.wipes import is_wiped, mark_if_wiped
from nodestate.storage.identity import IDENTITY_FILE, encode_identity
from nodestate.storage.journal import Journal
from nodestate.wire.doctor import (
    FOREIGN_PATH,
    JOURNAL_LOST,
    SAVING_AT_STOP,
    advice_for_loss,
)

CHECK_S: Final = 10.0
SAVE_S_MAX: Final = 300.0
SAVED: Final = f"{JOURNAL_LOST}, but the state is saved"
NOT_SAVED: Final = f"{JOURNAL_LOST}, and the state is not saved"
WIPED: Final = "this server's data directory was removed"
THROWN_AWAY: Final = "the data directory and the settings were both removed"


class JournalGuard:
    """Watches one journal; `loss` says what is wrong with its files, or is empty."""

    def __init__(
        self,
        journal: Journal,
        snapshots: Snapshotting,
        identity: DirectoryIdentity,
        *,
        disk: Disk,
        metrics: Metrics,
        logger: structlog.stdlib.BoundLogger,
    ) -> None:
        self._journal = journal
        self._snapshots = snapshots
        self._identity = encode_identity(identity)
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
            self._note(await self._make_fit_to_start())
        if not self.loss:
            return
        if is_thrown_away():
            # After `kill $pid; rm -r folder`, a snapshot would bring the folder back, with
            # the keyring in it.
            self._logger.error(NOT_SAVED, error=THROWN_AWAY)
        else:
            await self._save(self._write_at_stop)

    async def _make_fit_to_start(self) -> str:
        """Write again what a start needs beside the journal; return why that is not enough."""
        try:
            if is_wiped(self._disk.names()):
                return WIPED
            if change := await self._journal.find_change():
                return change
            await self._journal.mend_durable_file()
            # Only now: beside an old journal, the identity would allow a second vote.
            if self._disk.read_file(IDENTITY_FILE) != self._identity:
                self._disk.replace_file(IDENTITY_FILE, self._identity)
                self._logger.warning(
                    "file was lost, and is written again", file=IDENTITY_FILE
                )
            if not await self._snapshots.is_newest_sound():
                async with asyncio.timeout(SAVE_S_MAX):
                    await self._write_at_stop()
        except (JournalError, SnapshotError, TimeoutError) as error:
            return str(error) or NOT_IN_TIME
        return ""

    async def _check(self) -> None:
        was_lost = bool(self.loss)
        is_in_place = await self._disk.is_in_place()
        loss = await self._journal.find_loss()
        if is_in_place and not (loss or was_lost):
            return  # the calls below would hold up the event loop on a stalled disk
        self._note(FOREIGN_PATH if self._disk.is_path_foreign() else loss)
        if self.loss:
            return
        # The journal may have been moved into a new directory, or back into its old one.
        with suppress(JournalError):
            self._disk.reclaim()
            if was_lost:
                await self._journal.mend_durable_file()

    def _note(self, loss: str) -> None:
        if loss == self.loss:
            return
        self.loss = loss
        self._is_saved = False
        if loss:
            self._logger.error(JOURNAL_LOST, error=loss, advice=advice_for_loss(loss))
        else:
            self._logger.info("journal is whole again")

    async def _take_directory(self) -> None:
        self._disk.reclaim()
        if self.loss == FOREIGN_PATH and not self._disk.names():
            raise JournalError(WIPED)
        mark_if_wiped(self._disk)
        await self._journal.mend_durable_file()

    async def _write_while_serving(self) -> str:
        saved = await self._snapshots.save(deadline_s=SAVE_S_MAX)
        return saved.name

    async def _write_at_stop(self) -> str:
        # `nodestate up` and systemd would otherwise kill a server that is slow to stop.
        self._logger.error(SAVING_AT_STOP)
        systemd.extend_timeout(SAVE_S_MAX)
        return await self._snapshots.save_at_stop()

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
