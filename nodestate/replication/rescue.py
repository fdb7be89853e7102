"""Detects that the journal's files were deleted, moved or replaced, and saves the state.

Writes to a deleted file succeed, so without this check the loss would show only at the next start.
The server goes on serving: a single shell command may have hit every server's files, and the last
copy of the state is then in memory.

An orderly stop leaves either a directory from which the server can start, or a snapshot to import.
If the data directory's path now leads to another server's data, nothing is written there. The state
is then saved in this server's own directory, wherever that was moved.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import structlog

from nodestate.clock import Clock
from nodestate.errors import JournalError, SnapshotError
from nodestate.ports import DirectoryIdentity, Disk, Metrics
from nodestate.replication.snapshotting import NOT_IN_TIME, Snapshotting
from nodestate.replication.wipes import is_wiped, mark_if_wiped
from nodestate.storage.identity import IDENTITY_FILE, encode_identity
from nodestate.storage.journal import Journal
from nodestate.system import systemd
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
    """Checks that a journal's files are still in place, and saves a snapshot if they are not.

    `loss` describes what is wrong with the files, or is empty.
    """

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
        """Check the files every `CHECK_S`; after a loss, try each time until the state is saved."""
        while True:
            await clock.sleep(CHECK_S)
            await self._check()
            if self.loss and not (self._is_saved or self.is_stopping):
                await self._save(self._write_while_serving)

    async def check_at_stop(
        self, is_thrown_away: Callable[[], bool] = lambda: False
    ) -> None:
        """Check the files a last time, and save the state if they are lost.

        Call once the server's tasks have ended, so that no write follows the snapshot. Nothing is
        saved if `is_thrown_away` says that the data directory and the settings were both removed.
        """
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
        """Rewrite the lost files that a start needs besides the journal.

        These are the file `durable`, the identity and the newest snapshot. Returns "" on success,
        or else why the server could not start from this directory.
        """
        try:
            if is_wiped(self._disk.names()):
                return WIPED
            if change := await self._journal.find_change():
                return change
            await self._journal.mend_durable_file()
            # Restore the identity only after the journal has passed the checks above. With its
            # identity and an old journal, the server could vote twice in one term.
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
        """Save a snapshot by calling `write`, and log whether that succeeded.

        The root keys are not saved here: the keyring rewrites its own file once the directory
        exists again.
        """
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
