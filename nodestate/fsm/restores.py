"""Restoring a snapshot through the log, so that all servers do it or none.

The pieces arrive as entries and are staged beside the state; the last entry swaps the
tables. Sessions and idempotency keys stay, since they belong to the log. The indexes in
restored records are capped at an index of this log, because the snapshot may come from a
longer one.

A staged restore is in no snapshot, so the log cannot be compacted until it ends. All
servers must run the same release meanwhile, or one may refuse what the others accept.
"""

from hashlib import sha256
from typing import Final, assert_never

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.errors import SnapshotError
from nodestate.fsm.clock_steps import decide_restored_steps
from nodestate.fsm.locks import keep_leases
from nodestate.fsm.one_time_tokens import void_one_time_tokens
from nodestate.fsm.registry import EVOLVE
from nodestate.fsm.requests import expired_keys_index
from nodestate.fsm.snapshot import StateLoader, version_of_head
from nodestate.fsm.state import BOOTSTRAP_KEY, VARIABLES, State
from nodestate.fsm.summaries import decide_children_recounted
from nodestate.fsm.variables import keep_open_keys, keep_removals, keep_rotation
from nodestate.model.command import (
    AbandonRestore,
    AddRestorePiece,
    BeginRestore,
    FinishRestore,
    Restoring,
)
from nodestate.model.holds import SHUTDOWN, hold_of, is_pinned
from nodestate.model.job import DEFAULT_NAMESPACE, JobKey, job_text
from nodestate.model.node import BUILT_IN_POOLS, ELIGIBLE, Node
from nodestate.model.outcome import RefusalCode, Refused, invalid
from nodestate.model.settings import EarlyJob, StateVersion
from nodestate.model.versions import (
    CLOCK_STEPS_VERSION,
    DEPLOYMENTS_VERSION,
    LATER_FIELDS_VERSION,
    LATEST_VERSION,
    LOCKS_VERSION,
    PERMITS_VERSION,
    RECONNECTS_VERSION,
    RESTORED_EARLY_JOBS_VERSION,
    RESTORED_ORDER_VERSION,
    SAFE_RESTORES_VERSION,
    TRUE_COUNTS_VERSION,
)

RESTORE_ENTRIES_MAX: Final = 200_000
"""A restore is dropped if it has not finished within this many log entries."""
RESTORE_BYTES_MAX: Final = 4 << 30
RESTORE_ID_LENGTH_MAX: Final = 64

UNDER_WAY: Final = "another restore is under way"
UNKNOWN: Final = "no such restore is under way: it was finished, abandoned or dropped"
TOO_NEW: Final = "the snapshot is of a newer release: upgrade every server first"
NOT_EMPTY: Final = "the cluster is not empty, and the snapshot is of another cluster"

_UNKNOWN: Final = Refused(RefusalCode.NOT_FOUND, UNKNOWN)


class StagedRestore:
    """A restore in progress, with the pieces received so far. Only entries change it, in place."""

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
    """Refuse the first piece of a snapshot whose state version is higher than the cluster's.

    Such a piece must not enter the log during an upgrade: old servers would refuse the
    snapshot, and new ones would restore it. Nothing is refused here if the cluster is at
    `LATEST_VERSION`, or below `PERMITS_VERSION`.
    """
    is_too_new = (
        isinstance(command, AddRestorePiece)
        and command.number == 0
        # The state's version stands for the oldest server's, but only from `PERMITS_VERSION` on.
        # Every release knows that version, so a state below it has only not been raised yet, and
        # says nothing about the servers.
        and PERMITS_VERSION <= state.version < version_of_head(command.piece)
        # At the latest version, all servers refuse a newer snapshot alike when they load it,
        # and give a better reason.
        and state.version < LATEST_VERSION
    )
    return Refused(RefusalCode.CONFLICT, TOO_NEW) if is_too_new else None


def made_by_users(state: State) -> dict[str, int]:
    """Count by noun what a restore would take from the cluster's users; empty for a new cluster.

    A cluster is still new with its first token, and with the nodes and pools that agents register:
    a recovery meets those, and agents register again. `FinishRestore` is decided by this count, so
    a change needs a new state version.
    """

    def is_closed(node: Node) -> bool:
        is_shut_down = hold_of(node, SHUTDOWN) is not None
        is_ineligible = node.scheduling_eligibility != ELIGIBLE and not is_shut_down
        return is_ineligible or is_pinned(node, state.version)

    described_pools = {
        name for name, one in state.node_pools.items() if one.description or one.meta
    }
    counts = {
        "job": len(state.jobs),
        "variable": len(state.variables),
        "external node": len(state.nodes) - len(state.ordinary_nodes),
        "closed node": len([*filter(is_closed, state.ordinary_nodes.values())]),
        "node rule": len(state.node_rules),
        "node pool": len(described_pools - BUILT_IN_POOLS.keys()),
        "namespace": len(state.namespaces.keys() - {DEFAULT_NAMESPACE}),
        "ACL policy": len(state.acl_policies),
        "token": len(state.acl_tokens) if len(state.acl_tokens) > 1 else 0,
    }
    return {noun: count for noun, count in counts.items() if count}


def decide_step(state: State, command: Restoring) -> Refused | None:
    """Return a refusal if this step of a restore is invalid or out of order, else `None`."""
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
    """Add a piece to the staged restore, not to the live tables; `SnapshotError` if invalid."""
    restore = _find(state, command.restore_id)
    assert restore is not None
    # Cap the indexes of all pieces at the same index. If each piece had its own entry's index
    # as the cap, the records of later pieces would look newer than those of earlier ones.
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
    if command.requires_empty and made_by_users(state):
        return Refused(RefusalCode.CONFLICT, NOT_EMPTY)
    return None


def _finish(state: State, command: FinishRestore, index: int) -> None:
    """Replace the state's tables with the restored ones, and carry over what must survive.

    These survive: the tables with `is_restored=False`, the keys' expiry mark, the ACL bootstrap,
    the locks that are held, the rotations, removals and marks of root keys, and the logged steps of
    the time. But all one-time tokens are removed.

    Raises `SnapshotError` if the pieces are not a whole state, or its version is too new.
    """
    restore = _find(state, command.restore_id)
    assert restore is not None
    restored = restore.loader.finish()
    if state.version >= PERMITS_VERSION:
        _keep_bootstrap(state, restored, index)
    version = max(state.version, restored.version)
    if version >= DEPLOYMENTS_VERSION:
        offsets = [state.agent_index_offset, restored.agent_index_offset]
        if restored.version >= LOCKS_VERSION:
            # New locks must get higher fencing numbers than all in the snapshot, whatever the
            # clock says.
            offsets.append(restored.agent_index_offset + restored.indexes[VARIABLES])
        restored.settings[StateVersion.kind] = replace(
            restored.settings.get(StateVersion.kind, StateVersion(create_index=index)),
            agent_index_offset=max(command.at_ns // 1000, *offsets),
            # The idempotency keys are not restored, so their expiry mark stays too: the
            # snapshot's mark may be an index of another cluster's log.
            expired_keys_index=expired_keys_index(state) or UNSET,
            restore_index=index if version >= RECONNECTS_VERSION else UNSET,
        )
    if state.version >= RESTORED_EARLY_JOBS_VERSION:
        _note_early_jobs(restored, restore.loader.saved_version)
    if state.version >= RESTORED_ORDER_VERSION:
        _keep_cases_newer(restored, restore.loader, index)
    if restored.version >= TRUE_COUNTS_VERSION:
        # Count children again: the cap on indexes may have made the children of a purged job as
        # old as the new job with the same id.
        for event in decide_children_recounted(restored, index):
            restored.put(State.job_summaries, event.summary)
    keep_removals(state, restored)
    if state.version >= SAFE_RESTORES_VERSION:
        keep_rotation(state, restored, command.at_ns, index)
    keep_open_keys(state, restored, command.open_key_ids, index)
    if state.version >= CLOCK_STEPS_VERSION:
        saved, at_ns = restore.loader.saved_stamp, command.at_ns
        for moved in decide_restored_steps(state, restored, saved, at_ns, index):
            EVOLVE[type(moved)](restored, moved)
    keep_leases(state, restored, index)
    void_one_time_tokens(state)  # their ACL tokens are being replaced
    state.replace_tables(restored)
    # Move every table's index, except those of tables from a later state version: an old server
    # does not have these tables, and the replicas would differ.
    unknown = {table.name for table in state.tables if table.since > version}
    state.indexes.update({name: index for name in state.indexes if name not in unknown})
    state.restore = None


def _note_early_jobs(restored: State, saved: StateVersion) -> None:
    """Record in `early_jobs` which restored jobs were stored by release 0.3.0 or earlier.

    Normally such a job is recognised by indexes below `later_fields_index`. But the restore has
    capped `later_fields_index`, and has not capped the jobs' indexes, because they are part of
    keys. In a cluster with a shorter log, every restored job would thus look newer than state
    version 7. So the comparison is made here, with the uncapped indexes in `saved`.

    The state has the snapshot's version until the leader raises it again. Snapshots keep
    `early_jobs` meanwhile, because `layout_of` leaves out only newer fields that have their
    default.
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


def _keep_cases_newer(restored: State, loader: StateLoader, index: int) -> None:
    """Keep a restored rule case newer than its node rule and repair job, if it was so when saved.

    After its node has recovered, a case gets its repair only if it is newer than both. But capping
    the indexes may have given all three the same index, and neither a rule nor a case has a time
    that could show their order. So each such case whose index was capped gets `index` as its
    `modify_index`.
    """
    for key, case in list(restored.rule_cases.items()):
        rule = restored.node_rules[case.rule]
        saved_index = loader.saved_indexes[State.rule_cases.name, key]
        if rule.dispatch is None or saved_index == case.modify_index:
            continue
        job_key = JobKey((rule.dispatch.namespace, rule.dispatch.job_id))
        # Do not use the job's `job_modify_index`: after an earlier restore, that index belongs to
        # yet another cluster's log.
        job_index = loader.saved_submit_indexes.get(job_key, 0)
        rule_index = loader.saved_indexes[State.node_rules.name, rule.name]
        if saved_index > max(rule_index, job_index):
            restored.put(State.rule_cases, replace(case, modify_index=index))


def _keep_bootstrap(state: State, restored: State, index: int) -> None:
    """Keep ACLs bootstrapped if they were in the current state or in the restored one.

    The bootstrap's record gets a new index. Otherwise an old reset file, which names that
    index, would become valid again.
    """
    known = restored.acl_bootstrap.get(BOOTSTRAP_KEY)
    if known is None:
        known = state.acl_bootstrap.get(BOOTSTRAP_KEY)
    if known is not None:
        restored.acl_bootstrap[BOOTSTRAP_KEY] = replace(known, modify_index=index)


def _find(state: State, restore_id: str) -> StagedRestore | None:
    restore = state.restore
    assert restore is None or isinstance(restore, StagedRestore)
    if restore is None or restore.restore_id != restore_id:
        return None
    return restore
