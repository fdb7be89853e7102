"""Restoring a snapshot through the log, so that all servers do it or none.

The pieces arrive as entries and are staged beside the state; the last entry swaps the
tables. Sessions and idempotency keys stay, since they belong to the log.

A staged restore is in no snapshot, so the log cannot be compacted until it ends. All
servers must run the same release meanwhile, or one may refuse what the others accept.
"""

from hashlib import sha256
from typing import Final, assert_never

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.errors import SnapshotError
from nodestate.fsm.locks import keep_leases
from nodestate.fsm.one_time_tokens import void_one_time_tokens
from nodestate.fsm.requests import expired_keys_index
from nodestate.fsm.snapshot import StateLoader, version_of_head
from nodestate.fsm.state import BOOTSTRAP_KEY, VARIABLES, State
from nodestate.fsm.summaries import decide_children_recounted
from nodestate.fsm.variables import keep_removals
from nodestate.model.command import (
    AbandonRestore,
    AddRestorePiece,
    BeginRestore,
    FinishRestore,
    Restoring,
)
from nodestate.model.job import job_text
from nodestate.model.outcome import RefusalCode, Refused, invalid
from nodestate.model.settings import EarlyJob, StateVersion
from nodestate.model.versions import (
    DEPLOYMENTS_VERSION,
    LATER_FIELDS_VERSION,
    LATEST_VERSION,
    LOCKS_VERSION,
    PERMITS_VERSION,
    RECONNECTS_VERSION,
    RESTORED_EARLY_JOBS_VERSION,
    TRUE_COUNTS_VERSION,
)

RESTORE_ENTRIES_MAX: Final = 200_000
"""After so many entries a restore that is not finished is dropped."""
RESTORE_BYTES_MAX: Final = 4 << 30
RESTORE_ID_LENGTH_MAX: Final = 64

UNDER_WAY: Final = "another restore is under way"
UNKNOWN: Final = "no such restore is under way: it was finished, abandoned or dropped"
TOO_NEW: Final = "the snapshot is of a newer release: upgrade every server first"

_UNKNOWN: Final = Refused(RefusalCode.NOT_FOUND, UNKNOWN)


class StagedRestore:
    """The pieces received so far; changed in place, and only by entries."""

    def __init__(self, state: State, command: BeginRestore, index: int) -> None:
        self.restore_id = command.restore_id
        self.begun_index = index
        self.byte_count = command.byte_count
        self.sha256 = command.sha256
        self.next_number = 0
        self.received_bytes = 0
        self.received_sha256 = sha256()
        self.loader = StateLoader(type(state))


def drop_if_late(state: State, index: int) -> None:
    """Drop a restore that has taken too many entries; called before every entry."""
    restore = state.restore
    if restore is not None and index - restore.begun_index > RESTORE_ENTRIES_MAX:
        state.restore = None


def refuse_newer(state: State, command: Restoring) -> Refused | None:
    """Keep a snapshot out of the log that old servers would refuse and new ones restore."""
    is_too_new = (
        isinstance(command, AddRestorePiece)
        and command.number == 0
        # Below the first release's version no old server holds the state back.
        and PERMITS_VERSION <= state.version < version_of_head(command.piece)
        # What no server can read is refused by all alike, with a better reason.
        and state.version < LATEST_VERSION
    )
    return Refused(RefusalCode.CONFLICT, TOO_NEW) if is_too_new else None


def decide_step(state: State, command: Restoring) -> Refused | None:
    """Return the refusal of a step that cannot come next, else `None`."""
    match command:
        case BeginRestore():
            return _decide_begin(state, command)
        case AddRestorePiece():
            return _decide_add_piece(state, command)
        case FinishRestore():
            return _decide_finish(state, command)
        case AbandonRestore():
            if _find(state, command.restore_id) is None:
                return _UNKNOWN
            return None
        case _:
            assert_never(command)


def evolve_step(state: State, command: Restoring, index: int) -> Refused | None:
    """Apply a step; if the pieces turn out invalid, drop the restore and refuse."""
    try:
        match command:
            case BeginRestore():
                state.restore = StagedRestore(state, command, index)
            case AddRestorePiece():
                _add_piece(state, command, index)
            case FinishRestore():
                _finish(state, command, index)
            case AbandonRestore():
                state.restore = None
            case _:
                assert_never(command)
    except SnapshotError as error:
        state.restore = None
        return invalid(f"the state cannot be restored: {error}")
    return None


def _decide_begin(state: State, command: BeginRestore) -> Refused | None:
    if state.restore is not None:
        return Refused(RefusalCode.CONFLICT, UNDER_WAY)
    if not 0 < len(command.restore_id) <= RESTORE_ID_LENGTH_MAX:
        return invalid(f"an id of {len(command.restore_id)} characters")
    if not 0 < command.byte_count <= RESTORE_BYTES_MAX:
        return invalid(
            f"a state of {command.byte_count} bytes, at most {RESTORE_BYTES_MAX} are taken"
        )
    if len(command.sha256) != sha256().digest_size:
        return invalid(f"a SHA-256 of {len(command.sha256)} bytes")
    return None


def _decide_add_piece(state: State, command: AddRestorePiece) -> Refused | None:
    restore = _find(state, command.restore_id)
    if restore is None:
        return _UNKNOWN
    if command.number != restore.next_number:
        return Refused(
            RefusalCode.CONFLICT,
            f"piece {command.number} where {restore.next_number} comes next",
        )
    if restore.received_bytes + len(command.piece) > restore.byte_count:
        return invalid(f"more than the {restore.byte_count} bytes that were announced")
    return None


def _add_piece(state: State, command: AddRestorePiece, index: int) -> None:
    """Load a piece; `SnapshotError` if it is invalid."""
    restore = _find(state, command.restore_id)
    assert restore is not None
    # One cap for all pieces: with its own for each, a later piece's old records would be newer.
    is_one_cap = state.version >= TRUE_COUNTS_VERSION
    index_max = restore.begun_index if is_one_cap else index
    restore.loader.feed(command.piece, index_max=index_max)
    restore.next_number += 1
    restore.received_bytes += len(command.piece)
    restore.received_sha256.update(command.piece)


def _decide_finish(state: State, command: FinishRestore) -> Refused | None:
    restore = _find(state, command.restore_id)
    if restore is None:
        return _UNKNOWN
    if restore.received_bytes != restore.byte_count:
        return invalid(
            f"{restore.received_bytes} bytes of {restore.byte_count} have come"
        )
    if restore.received_sha256.digest() != restore.sha256:
        return invalid("the pieces do not have the SHA-256 that was announced")
    return None


def _finish(state: State, command: FinishRestore, index: int) -> None:
    """Swap the tables: `SnapshotError` if the pieces are not a whole state."""
    restore = _find(state, command.restore_id)
    assert restore is not None
    restored = restore.loader.finish()
    if state.version >= PERMITS_VERSION:
        _keep_bootstrap(state, restored, index)
    version = max(state.version, restored.version)
    if version >= DEPLOYMENTS_VERSION:
        offsets = [state.agent_index_offset, restored.agent_index_offset]
        if restored.version >= LOCKS_VERSION:
            # Above all of the snapshot's fencing numbers, whatever the clock says.
            offsets.append(restored.agent_index_offset + restored.indexes[VARIABLES])
        restored.settings[StateVersion.kind] = replace(
            restored.settings.get(StateVersion.kind, StateVersion(create_index=index)),
            agent_index_offset=max(command.at_ns // 1000, *offsets),
            # The keys stay, and the snapshot's indexes may be another cluster's.
            expired_keys_index=expired_keys_index(state) or UNSET,
            restore_index=index if version >= RECONNECTS_VERSION else UNSET,
        )
    if state.version >= RESTORED_EARLY_JOBS_VERSION:
        _note_early_jobs(restored, restore.loader.saved_version)
    if restored.version >= TRUE_COUNTS_VERSION:
        # The cap may have made a purged parent's children as old as its successor.
        for event in decide_children_recounted(restored, index):
            restored.put(State.job_summaries, event.summary)
    keep_removals(state, restored)
    keep_leases(state, restored, index)
    void_one_time_tokens(state)  # their tokens are being replaced
    state.replace_tables(restored)
    # An old server has no index to move for the tables that it does not know.
    unknown = {table.name for table in state.tables if table.since > version}
    state.indexes.update({name: index for name in state.indexes if name not in unknown})
    state.restore = None


def _note_early_jobs(restored: State, saved: StateVersion) -> None:
    """Note the jobs that 0.3.0 stored, as the snapshot's own indexes tell them.

    The restore has capped `later_fields_index`, but no job's indexes, which are keys. In a
    cluster with a shorter log, every restored job would thus look newer than version 7.

    The state has the snapshot's version until the leader raises it again. Snapshots keep the
    note meanwhile, because `layout_of` leaves out only newer fields that have their default.
    """
    are_all_early = 0 < saved.number < LATER_FIELDS_VERSION

    def is_early(index: int) -> bool:
        return are_all_early or index < saved.early_before_index

    noted = saved.early_jobs or {}
    kept: dict[str, EarlyJob] = {}
    for key, job in restored.jobs.items():
        name = job_text(key)
        if job.parent_key in restored.jobs:
            continue  # a child is as old as its parent, and there may be very many
        if name in noted and noted[name].create_index == job.create_index:
            kept[name] = noted[name]
        elif is_early(job.create_index):
            early_numbers = [
                one.version
                for one in restored.versions_of(key)
                if one.create_index == job.create_index
                and is_early(one.job_modify_index)
            ]
            count = 1 + max(early_numbers, default=-1)
            kept[name] = EarlyJob(create_index=job.create_index, version_count=count)
    restored.settings[StateVersion.kind] = replace(
        restored.settings[StateVersion.kind],
        early_jobs=dict(sorted(kept.items())) or UNSET,
    )


def _keep_bootstrap(state: State, restored: State, index: int) -> None:
    """Keep ACLs bootstrapped if either state was.

    The record gets a new index, or an old reset file would become valid again.
    """
    tables = restored.acl_bootstrap, state.acl_bootstrap
    known = next((one[BOOTSTRAP_KEY] for one in tables if BOOTSTRAP_KEY in one), None)
    if known is not None:
        restored.acl_bootstrap[BOOTSTRAP_KEY] = replace(known, modify_index=index)


def _find(state: State, restore_id: str) -> StagedRestore | None:
    restore = state.restore
    assert restore is None or isinstance(restore, StagedRestore)
    if restore is None or restore.restore_id != restore_id:
        return None
    return restore
