"""Scheduled backups: every server with `backup_dir` saves its own state there.

Because each server does so, a failover changes nothing, and losing one machine does not lose all
backups. The times of the files say when the next backup is due, so a restart neither skips nor
repeats a backup. A failure is logged and counted, and the backup is tried again; a failure never
stops the server.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from structlog.stdlib import BoundLogger

from nodestate.clock import Clock
from nodestate.config.backup_keys import NO_PUBLIC_KEY, lacks_public_key
from nodestate.config.settings import ServerConfig
from nodestate.errors import NodestateError, SnapshotError
from nodestate.fsm.state import State
from nodestate.model.text import NANOSECONDS
from nodestate.ports import Metrics
from nodestate.replication.replica import Replica
from nodestate.replication.sealed_keys import save_with_keys, wait_for_rotation
from nodestate.storage.backups import BackupDirectory, BackupFile
from nodestate.storage.writer import WriterThread

START_POLL_S: Final = 0.1
RETRY_S: Final = 60.0
SCAN_S: Final = 60.0
"""The longest pause between two scans of the directory: backups may be deleted or damaged."""
CATCH_UP_S_MAX: Final = 10.0
STEP_S_MAX: Final = 600.0
"""How long taking the snapshot, or one operation in the directory, may take."""
FIRST_TABLES: Final = (State.jobs, State.variables, State.nodes, State.acl_tokens)
"""A backup is saved early if one of these tables has records now, but is empty in every kept
backup."""

NO_ANSWER: Final = "the disk of backup_dir does not answer"
KEYS_MISSING: Final = "the backup lacks the root keys {}, which no server within reach has: older backups stay"
IN_DISPUTE: Final = "no majority of the servers has the same state"


class Backups:
    """Saves a backup every `backup_interval_s`, and removes the oldest backups."""

    def __init__(
        self,
        replica: Replica,
        *,
        config: ServerConfig,
        clock: Clock,
        metrics: Metrics,
        logger: BoundLogger,
    ) -> None:
        self._replica = replica
        self._config = config
        self._clock = clock
        self._logger = logger
        self._started_s = clock.monotonic_s()
        self._directory: BackupDirectory | None = None
        # Backups have their own thread, so that a network volume that hangs holds up neither
        # other work nor the exit of the process.
        self._thread = WriterThread("backup-writer") if config.backup_dir else None
        self._work: asyncio.Future[None] | None = None
        self._error = ""
        self._scan_error = ""
        self._lack = ""  # the error about keys that the last backup had
        self._lacking_since_s = 0  # the time of the first backup with that error
        self._scan_due_s = self._started_s
        self._declare(metrics)

    def error(self) -> str:
        """Return why the last scan or the last backup failed, or the next will; else ""."""
        # Do not wait for the next backup, or each restart would silence the alarm for an hour.
        if lacks_public_key(self._config) and self._replica.state().variables:
            return self._scan_error or self._error or NO_PUBLIC_KEY
        return self._scan_error or self._error

    async def run(self) -> None:
        """Save backups until cancelled; return at once without `backup_dir`."""
        if self._thread is None:
            return
        try:
            while True:
                await self._clock.sleep(await self.save_if_due())
        finally:
            self._thread.stop()
            if self._work is not None:
                self._work.cancel()

    async def save_if_due(self) -> float:
        """Save a backup if one is due, and return the seconds to wait before the next call.

        A failure is logged and counted, not raised.
        """
        try:
            return min(await self._save_if_due(), SCAN_S)
        except (NodestateError, OSError) as error:
            self._error = self._note_failure(str(error))
        except Exception as error:  # noqa: BLE001  a failed backup must not stop the server
            self._error = self._note_failure(repr(error))
        return min(RETRY_S, self._config.backup_interval_s)

    async def _save_if_due(self) -> float:
        """Save a backup if one is due, and return the seconds until the next check.

        A backup is due if there is none, or the newest is `backup_interval_s` old. It is saved
        early if one of `FIRST_TABLES` has records now, but is empty in every kept backup; with a
        public key, only backups with sealed keys count for that. Nothing is saved until this server
        has caught up, or while the directory cannot be scanned.
        """
        replica = self._replica
        interval_s = self._config.backup_interval_s
        if not replica.cluster_id:
            return START_POLL_S
        if self._directory is None:
            self._directory = BackupDirectory(self._config, replica.cluster_id)
        directory = self._directory
        # Scan even while this server is not caught up, though less often: the age of the last
        # backup matters most while the cluster is down.
        if replica.is_caught_up() or self._clock.monotonic_s() >= self._scan_due_s:
            await self._scan(directory)
            if self._scan_error:
                return min(RETRY_S, interval_s)
        if not replica.is_caught_up():
            return START_POLL_S
        age_s = self._newest_age_s()
        left_s = 0.0 if age_s is None else interval_s - age_s
        saved_tables: set[str] = set()
        for file, names in directory.tables.items():
            if names and (file.is_sealed or not self._config.backup_public_keys):
                saved_tables.update(names)
        filled_tables = {
            table.name for table in FIRST_TABLES if table.count(replica.state())
        }
        is_early = left_s > 0
        if is_early and filled_tables <= saved_tables:
            return left_s
        # An early backup must not push an older backup out, so it may keep extra files: one for
        # each table that can cause an early backup.
        spare_count = len(FIRST_TABLES) if is_early else 0
        await self._save(directory, spare_count)
        return interval_s

    async def _scan(self, directory: BackupDirectory) -> None:
        """Scan the directory, and log newly damaged backups.

        If the scan fails, `_scan_error` is set until a later scan succeeds.
        """
        self._scan_due_s = self._clock.monotonic_s() + SCAN_S
        known = directory.damaged
        try:
            await self._on_thread(directory.scan)
        except (SnapshotError, OSError) as error:
            self._scan_error = self._note_failure(str(error))
            return
        self._scan_error = ""
        for path in sorted(directory.damaged - known):
            self._logger.warning("backup is damaged", file=str(path))

    async def _save(self, directory: BackupDirectory, spare_count: int) -> None:
        """Write a backup, then remove the oldest files beyond `backup_files_max + spare_count`.

        Raises, and writes nothing, if the disk lacks room, this server cannot confirm that its
        state is current, or no majority has the same state. A backup that lacks a root key is
        written, but counts as a failure, and removes no backup that may have the key.
        """
        replica = self._replica
        await self._on_thread(directory.check_room)
        # A server that is cut off must not replace good backups by copies of an old state.
        await replica.wait_until_linearizable(deadline_s=CATCH_UP_S_MAX)
        if replica.is_in_dispute():
            raise SnapshotError(IN_DISPUTE)
        await wait_for_rotation(replica, self._config)
        at_s = self._clock.now_ns() // NANOSECONDS
        public_keys = self._config.backup_public_keys
        save = partial(replica.snapshots.save, deadline_s=STEP_S_MAX)
        saved, sealed_keys, _, missing = await save_with_keys(
            save, replica.state, replica.keyring, public_keys
        )
        await self._on_thread(partial(directory.add, saved, at_s, sealed_keys))
        self._written.add()
        self._logger.info("backup written", file=str(directory.files[-1].path))
        error = ""
        if missing and public_keys:
            error = KEYS_MISSING.format(", ".join(missing))
        elif missing and lacks_public_key(self._config):
            error = NO_PUBLIC_KEY
        if error != self._lack:
            self._lack = error
            self._lacking_since_s = at_s if error else 0
        # Earlier backups may be the last place that has the keys. Those that lack the same keys do
        # go, or they would fill the disk, and no backup would be written any more.
        prune = partial(
            directory.prune, spare_count, keeps_sealed_before_s=self._lacking_since_s
        )
        await self._on_thread(prune)
        self._error = self._note_failure(error) if error else ""

    async def _on_thread(self, work: Callable[[], None]) -> None:
        """Run `work` on the backup thread, and wait for it.

        Raises SnapshotError if earlier work still runs, or this work takes over `STEP_S_MAX`.
        """
        assert self._thread is not None
        if self._work is not None and not self._work.done():
            raise SnapshotError(NO_ANSWER)
        self._work = self._thread.run(work)
        # Nobody awaits work that ends after its deadline. Retrieve its error here, or asyncio
        # would log the error as never retrieved.
        self._work.add_done_callback(lambda one: one.cancelled() or one.exception())
        done, _ = await asyncio.wait([self._work], timeout=STEP_S_MAX)
        if not done:
            raise SnapshotError(NO_ANSWER)
        self._work.result()

    def _note_failure(self, error: str) -> str:
        """Count and log a failure; return its text, which is never empty."""
        error = error or "unknown"
        self._failures.add()
        self._logger.error("backup failed", error=error)
        return error

    def _files(self) -> list[BackupFile]:
        return [] if self._directory is None else self._directory.files

    def _newest_age_s(self) -> float | None:
        """Return the age of the newest backup in seconds, `None` if there is no backup.

        Files dated in the future are ignored: a clock that was ahead must not postpone backups.
        """
        now_s = self._clock.now_ns() / NANOSECONDS
        ages_s = (now_s - one.at_s for one in self._files() if one.at_s <= now_s)
        return min(ages_s, default=None)

    def _age_s(self) -> float:
        if not self._config.backup_dir:
            return 0.0
        age_s = self._newest_age_s()
        return self._clock.monotonic_s() - self._started_s if age_s is None else age_s

    def _declare(self, metrics: Metrics) -> None:
        config = self._config
        self._written = metrics.counter(
            "nodestate_backup_written_total", "Backups that were written and read back."
        )
        self._failures = metrics.counter(
            "nodestate_backup_failures_total", "Attempts at a backup that failed."
        )
        metrics.gauge(
            "nodestate_backup_failing",
            "1 from a failed attempt until the next backup succeeds.",
            lambda: float(bool(self.error())),
        )
        metrics.gauge(
            "nodestate_backup_age_seconds",
            "Age of this server's newest backup, or else the time since its start;"
            " 0 if backups are off.",
            self._age_s,
        )
        metrics.gauge(
            "nodestate_backup_interval_seconds",
            "The setting backup_interval_s; 0 if backups are off.",
            lambda: config.backup_interval_s if config.backup_dir else 0.0,
        )
        metrics.gauge(
            "nodestate_backup_files",
            "Backups that this server keeps of this cluster.",
            lambda: len(self._files()),
        )
