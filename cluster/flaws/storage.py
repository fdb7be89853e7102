"""Planted bugs in journals and snapshots."""

from types import SimpleNamespace
from typing import Any

from cluster.checkers.raft import (
    DURABLE,
    LOG_MATCHING,
    MEMORY,
    NO_SURPRISE,
    NO_WAY_BACK,
    STATE_MACHINE_SAFETY,
)
from cluster.checkers.servers import PROGRESS
from cluster.faults.members import SOUND
from cluster.flaws.catalogue import Patches, flaw, instead_of
from nodestate.errors import JournalError, SnapshotError
from nodestate.fsm.snapshot import StateLoader
from nodestate.fsm.state import State
from nodestate.interfaces import Recovery
from nodestate.raft.core import Engine
from nodestate.replication.recovery import RecoveryTracker
from nodestate.replication.replica import Replica
from nodestate.replication.snapshot_transfer import SnapshotReceiver, SnapshotSender
from nodestate.replication.snapshotting import Compactor, Snapshotting
from nodestate.storage import applied, journal, journal_recovery, records
from nodestate.storage.journal import Journal
from nodestate.storage.snapshots import SnapshotStore


@flaw(LOG_MATCHING, "disks", 200)
def checks_no_sums(patch: Patches) -> None:
    """The checksum of every journal record is 0."""
    patch.put(records, "zlib", SimpleNamespace(crc32=lambda *_: 0))


@flaw(MEMORY, "disks", 200)
def cuts_off_what_is_damaged(patch: Patches) -> None:
    """Recovery drops all records after a damaged one, even durable ones."""
    scan = records.scan_segment

    def mutant(data: bytes, number: int, position: int) -> Any:
        return scan(data, number, position)._replace(synced=0)

    patch.put(records, "_furthest_synced", lambda *_: 0)
    patch.put(journal_recovery, "scan_segment", mutant)
    patch.put(journal_recovery, "_check_durable", lambda *_: None)


@flaw(MEMORY, seeds=0)
def takes_a_lost_end_for_a_torn_one(patch: Patches) -> None:
    """Recovery ignores the file `durable`, so a lost segment goes unnoticed."""
    patch.put(journal_recovery, "_check_durable", lambda *_: None)


@flaw(MEMORY, "disks", 200)
def overlooks_lost_sectors(patch: Patches) -> None:
    """Nothing notes how far the journal is durable, so its last sectors can vanish."""
    for module in (journal, journal_recovery):
        patch.put(module, "encode_durable", lambda _: records.encode_durable(0))


@flaw(DURABLE, "links", 200)
def trusts_one_more_after_a_truncation(patch: Patches) -> None:
    """An entry that replaces a truncated durable entry counts as durable before it is synced.

    The error lasts for one sync, and the entry is nearly always a new leader's empty entry. So only
    the simulation, which checks each message, finds this flaw.
    """
    truncate, durable_index = Journal.truncate_from, Journal.durable_index

    def truncate_and_remember(self: Any, index: int) -> None:
        if index <= durable_index(self):
            self.truncated_index = index
        truncate(self, index)

    def mutant(self: Any) -> int:
        index = durable_index(self)
        is_next = getattr(self, "truncated_index", 0) == index + 1 <= self.last_index()
        return index + bool(is_next)

    patch.put(Journal, "truncate_from", truncate_and_remember)
    patch.put(Journal, "durable_index", mutant)


class _Forgiving:
    """A file that swallows the errors of writes and syncs."""

    def __init__(self, file: Any) -> None:
        self._file = file

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    async def write_and_sync(self, *arguments: Any, **more: Any) -> None:
        try:
            await self._file.write_and_sync(*arguments, **more)
        except JournalError:
            return


@flaw(DURABLE, "disks", 100)
@instead_of(Journal, "_write_round")
async def goes_on_after_a_failed_sync(real: Any, self: Any) -> None:
    """A failed sync counts as a successful one."""
    if self._file is not None and not isinstance(self._file, _Forgiving):
        self._file = _Forgiving(self._file)
    await real(self)


# The mark of what was applied before a restart


@flaw(NO_WAY_BACK, "crashes", 10)
def serves_before_it_has_recovered(patch: Patches) -> None:
    """A restarted server answers stale reads from its snapshot, or from an empty state."""
    patch.put(Replica, "recovery", lambda _: Recovery.DONE)


@flaw(NO_WAY_BACK, "crashes", 60)
@instead_of(applied, "decode_mark")
def trusts_its_mark_after_a_power_cut(real: Any, *arguments: Any) -> Any:
    """After a reboot, a server trusts its mark of the last applied entry, though never synced."""
    mark = real(*arguments)
    return mark and mark._replace(is_exact=True)


@flaw(NO_WAY_BACK, seeds=0)
@instead_of(RecoveryTracker, "__init__")
def forgets_what_it_served_unsynced(
    real: Any, self: Any, file: Any, log: Journal
) -> None:
    """A restarted server forgets that it had served entries before it had synced them."""
    real(self, file, log)
    self.marked_index = min(self.marked_index, self.commit_index)


# Snapshots


@flaw(DURABLE, "members", 60)
@instead_of(SnapshotReceiver, "_add")
async def installs_before_verifying(
    real: Any, self: Any, leader_id: str, chunk: Any
) -> Any:
    """A snapshot is acknowledged after its last chunk, before it is verified."""
    received = await real(self, leader_id, chunk)
    if received is not None:
        self._answer_installed(leader_id, chunk)
    return received


@flaw(NO_SURPRISE, "crashes", 200)
@instead_of(Compactor, "_write")
async def lets_go_before_the_snapshot_is_there(
    real: Any, self: Any, captured: Any, *arguments: Any
) -> None:
    """The log is compacted before the snapshot that covers it is written."""
    await self._journal.compact(captured.meta.index + 1)
    await real(self, captured, *arguments)


@flaw(STATE_MACHINE_SAFETY, "disks", 300)
@instead_of(SnapshotStore, "load_now")
def starts_empty_without_its_snapshot(real: Any, self: Any, info: Any) -> Any:
    """A snapshot that cannot be read is an empty state."""
    try:
        return real(self, info)
    except SnapshotError:
        return State()


@flaw(STATE_MACHINE_SAFETY, "members")
@instead_of(StateLoader, "finish")
def loads_all_but_the_last_node(real: Any, self: Any) -> Any:
    """Reading a snapshot ends one record too early."""
    state = real(self)
    if state.nodes:
        state.remove(State.nodes, max(state.nodes))
    return state


@flaw(STATE_MACHINE_SAFETY, "crashes", 200)
@instead_of(Replica, "_take_part")
def skips_what_follows_its_snapshot(
    real: Any, self: Any, known: Any, *, applied_index: int
) -> None:
    """A server that starts from a snapshot goes on one entry too late."""
    is_behind = 0 < applied_index < self._journal.last_index()
    real(self, known, applied_index=applied_index + is_behind)


@flaw(STATE_MACHINE_SAFETY, "crashes", 100)
@instead_of(Replica, "_take_part")
def repeats_the_last_entry_of_its_snapshot(
    real: Any, self: Any, known: Any, *, applied_index: int
) -> None:
    """A server that starts from a snapshot applies its last entry once more.

    The state stays right, because the state machine remembers each request. But the checker sees
    the repeat.
    """
    is_there = self._journal.first_index() <= applied_index
    real(self, known, applied_index=applied_index - is_there)


@flaw(STATE_MACHINE_SAFETY, seeds=0)
def installs_snapshots_that_come_late(patch: Patches) -> None:
    """A snapshot is installed although later entries were applied while it was verified."""
    adopt = Engine.adopt_snapshot

    def mutant(self: Any, index: int, *members: Any) -> None:
        self._applied_index = min(self._applied_index, index - 1)
        adopt(self, index, *members)

    patch.put(Snapshotting, "_is_needed", lambda *_: True)
    patch.put(Engine, "adopt_snapshot", mutant)


@flaw(SOUND, seeds=0)
@instead_of(SnapshotStore, "find_damage")
async def trusts_its_stored_snapshot(*_: Any) -> str:
    """A snapshot that was verified when it was written is handed out unchecked."""
    return ""


@flaw(PROGRESS, seeds=0)
@instead_of(SnapshotSender, "__init__")
def offers_a_refused_snapshot_again(real: Any, *arguments: Any, **more: Any) -> None:
    """A peer's refusal of a snapshot does not make the leader check the file."""
    real(*arguments, **{**more, "on_failed": lambda: None})
