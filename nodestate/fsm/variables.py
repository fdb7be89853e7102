"""Variables, and the records of the root keys that encrypt them.

Variables arrive encrypted, so every replica stores the same bytes and needs no key.
"""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Collection, Iterable
from hashlib import sha256
from typing import Final

from msgspec.structs import replace

from nodestate.fsm.registry import decides, evolves
from nodestate.fsm.state import State
from nodestate.model.command import (
    AcquireLock,
    DeleteVariable,
    MarkOpenKeys,
    PutVariable,
    RekeyVariables,
    RemoveRootKey,
    RotateRootKey,
)
from nodestate.model.event import (
    Event,
    LeaseEnded,
    RootKeyAdded,
    RootKeyChanged,
    RootKeyRemoved,
    RootKeyUpdated,
    VariableChanged,
    VariableDeleted,
    VariableRekeyed,
    VariableUpserted,
)
from nodestate.model.outcome import (
    CAS_CONFLICT,
    KEY_NOT_ACTIVE,
    LOCK_NOT_HELD,
    LOCKED,
    RefusalCode,
    Refused,
)
from nodestate.model.variable import RootKey, Variable, VariableKey, VariableLock
from nodestate.model.versions import OPEN_KEYS_VERSION, ROTATIONS_VERSION

KEY_IS_ACTIVE: Final = "active root key cannot be deleted - call rotate first"
KEY_IN_USE: Final = "the root key is in use by {} of the variables: {}"
KEY_NOT_FOUND: Final = "root key not found: give its whole id"
AMID_RESTORE: Final = "no root key is removed while a restore is under way"

_CONFLICT: Final = Refused(RefusalCode.CONFLICT, CAS_CONFLICT)
_NOT_ACTIVE: Final = Refused(RefusalCode.CONFLICT, KEY_NOT_ACTIVE)
_LOCKED: Final = Refused(RefusalCode.CONFLICT, LOCKED)
NOT_HELD: Final = Refused(RefusalCode.CONFLICT, LOCK_NOT_HELD)


def keys_under(state: State, namespace: str, prefix: str) -> list[VariableKey]:
    """Return the sorted keys of a namespace's variables whose path has the prefix."""
    keys = state.variable_keys
    begin = (namespace, prefix)
    # With each path cut to the prefix's length, all keys under the prefix equal `begin`.
    end = bisect_right(keys, begin, key=lambda key: (key[0], key[1][: len(prefix)]))
    return keys[bisect_left(keys, begin) : end]


def newest_root_key(state: State) -> RootKey | None:
    """Return the active root key, which is the newest one; `None` if there is no key."""
    keys = state.root_keys.values()
    # A restore may give several keys the same index; their times and ids then decide.
    return max(
        keys,
        key=lambda one: (one.create_index, one.create_time, one.key_id),
        default=None,
    )


@decides(PutVariable)
def decide_put_variable(
    state: State, command: PutVariable, index: int
) -> list[Event] | Refused:
    key = command.variable.key
    if refused := refuse_other_holder(state, key, command.lock_sha256):
        return refused
    lease = state.leases.get(key)
    return decide_write(state, command, lease.lock if lease else None, index)


def refuse_other_holder(
    state: State, key: VariableKey, lock_sha256: bytes
) -> Refused | None:
    """Refuse a change of a variable unless the caller shows the id of the lock that is held.

    An empty `lock_sha256` is accepted only if the variable is not locked. A holder that has
    lost its lock is refused even if nobody else has the lock.
    """
    lease = state.leases.get(key)
    if not lock_sha256:
        return None if lease is None else _LOCKED
    return None if lease and lease.id_sha256 == lock_sha256 else NOT_HELD


def decide_write(
    state: State,
    command: PutVariable | AcquireLock,
    lock: VariableLock | None,
    index: int,
) -> list[Event] | Refused:
    """Create or replace a variable, with `lock` on it, and record its root key if that is new.

    Refused if the namespace does not exist, the root key is retired, or the check-and-set fails.
    The caller has to check who holds the lock. An `AcquireLock` with `keeps_items` sets only the
    lock if the variable exists, and otherwise creates the variable as sent.
    """
    sent = command.variable
    at_ns = command.at_ns
    if sent.namespace not in state.namespaces:
        text = f'namespace "{sent.namespace}" does not exist'
        return Refused(RefusalCode.NOT_FOUND, text)
    if state.version >= ROTATIONS_VERSION and is_retired(state, sent.key_id):
        # The server that encrypted the variable had not seen the rotation yet. On this refusal
        # it encrypts the variable again.
        return _NOT_ACTIVE
    known = state.variables.get(sent.key)
    if _has_changed(known, command.cas_index):
        return _CONFLICT
    if known and isinstance(command, AcquireLock) and command.keeps_items:
        return [with_lock(known, lock, at_ns, index)]
    variable = replace(
        sent,
        lock=lock,
        create_index=index if known is None else known.create_index,
        create_time=at_ns if known is None else known.create_time,
        modify_index=index,
        modify_time=at_ns,
    )
    events: list[Event] = [VariableUpserted(variable)]
    if sent.key_id not in state.root_keys:
        events.append(_root_key_added(state, sent.key_id, at_ns, index))
    return events + _mark_unused_keys(state, [known] if known else [], at_ns, index)


def with_lock(
    known: Variable, lock: VariableLock | None, at_ns: int, index: int
) -> VariableUpserted:
    """Return the event that sets or removes a variable's lock, and leaves its items as they are."""
    changed = replace(known, lock=lock, modify_index=index, modify_time=at_ns)
    return VariableUpserted(changed)


@decides(DeleteVariable)
def decide_delete_variable(
    state: State, command: DeleteVariable, index: int
) -> list[Event] | Refused:
    if refused := refuse_other_holder(state, command.key, command.lock_sha256):
        return refused
    known = state.variables.get(command.key)
    lease = state.leases.get(command.key)
    if _has_changed(known, command.cas_index):
        return _CONFLICT
    events: list[Event] = [LeaseEnded(lease)] if lease else []
    if known is None:
        return events
    events.append(VariableDeleted(replace(known, lock=None)))
    return events + _mark_unused_keys(state, [known], command.at_ns, index)


@decides(RotateRootKey)
def decide_rotate_root_key(
    state: State, command: RotateRootKey, index: int
) -> list[Event] | Refused:
    """Make the command's root key the active one; refused if that key is retired.

    The active key is the newest one, so adding the key activates it. With `is_full`, each old key
    that still has variables is marked for rekeying.
    """
    active = newest_root_key(state)
    if command.is_for_open_keys and not needs_rotation(state):
        return []
    if is_retired(state, command.key_id):
        return _NOT_ACTIVE
    events: list[Event] = []
    for key_id, key in sorted(state.root_keys.items()):
        if key_id == command.key_id:
            # The new key is in the state already: another server found it in its key file, and
            # used it for the cluster's first variable.
            continue
        changed = key
        if state.variables_by_root_key.count(key_id):
            changed = replace(key, is_rekeying=key.is_rekeying or command.is_full)
        elif key is active:
            # No variable needs the outgoing key, so its use ends with this rotation.
            changed = replace(key, used_until_time=command.at_ns)
        if key is active or changed != key:
            events.append(RootKeyUpdated(replace(changed, modify_index=index)))
    if known := state.root_keys.get(command.key_id):
        return [*events, RootKeyUpdated(replace(known, modify_index=index))]
    added = _root_key_added(state, command.key_id, command.at_ns, index).root_key
    if command.is_for_open_keys or (active and active.is_open is False):
        added = replace(added, is_open=False)
    return [*events, RootKeyAdded(added)]


@decides(MarkOpenKeys)
def decide_mark_open_keys(
    state: State, command: MarkOpenKeys, _index: int
) -> list[Event]:
    keys = filter(None, map(state.root_keys.get, sorted(set(command.key_ids))))
    # `modify_index` stays, since the mark is in no answer.
    return [RootKeyUpdated(replace(x, is_open=True)) for x in keys if not x.is_open]


def open_keys_in_use(state: State) -> list[RootKey]:
    """Return the keys that may have left the servers unsealed, and are active or have variables."""
    active = newest_root_key(state)
    return [
        key
        for key_id, key in sorted(state.root_keys.items())
        if key.is_open and (key is active or state.variables_by_root_key.count(key_id))
    ]


def needs_rotation(state: State) -> bool:
    """Say whether an open key stays in use unless there is a full rotation."""
    return not all(one.is_rekeying for one in open_keys_in_use(state))


@decides(RekeyVariables)
def decide_rekey_variables(
    state: State, command: RekeyVariables, index: int
) -> list[Event] | Refused:
    """Store variables that were encrypted again with the active root key.

    Refused if the command's key is not the active one. A variable is skipped if it is gone, or if
    its ciphertext is no longer the one that was read. The others keep their `modify_index`. A
    retired key that loses its last variable is marked as unused.
    """
    active = newest_root_key(state)
    if active is None or active.key_id != command.key_id:
        return _NOT_ACTIVE
    events: list[Event] = []
    replaced: dict[VariableKey, Variable] = {}
    for one in command.variables:
        known = state.variables.get(one.key)
        # Compare the ciphertext, not `modify_index`: after a restore, a variable may have other
        # items at the same index.
        if known and sha256(known.ciphertext).digest() == one.replaced_sha256:
            replaced[one.key] = known
            rekeyed = replace(known, key_id=command.key_id, ciphertext=one.ciphertext)
            events.append(VariableRekeyed(rekeyed))
    return events + _mark_unused_keys(state, replaced.values(), command.at_ns, index)


@decides(RemoveRootKey)
def decide_remove_root_key(
    state: State, command: RemoveRootKey, index: int
) -> list[Event] | Refused:
    if state.restore is not None:
        return Refused(RefusalCode.CONFLICT, AMID_RESTORE)
    key = state.root_keys.get(command.key_id)
    if key is None:
        is_removed = command.key_id in state.removed_root_keys
        return [] if is_removed else Refused(RefusalCode.NOT_FOUND, KEY_NOT_FOUND)
    if key is newest_root_key(state):
        return Refused(RefusalCode.CONFLICT, KEY_IS_ACTIVE)
    if count := state.variables_by_root_key.count(key.key_id):
        advice = "wait until it is inactive" if key.is_rekeying else "rotate with -full"
        return Refused(RefusalCode.CONFLICT, KEY_IN_USE.format(count, advice))
    until_ns = max(key.used_until_time or command.at_ns, key.create_time)
    return [RootKeyRemoved(replace(key, used_until_time=until_ns, modify_index=index))]


def keep_removals(state: State, restored: State) -> None:
    """Copy the records of removed root keys into a restored state, so that they stay removed.

    The exception is a key that the snapshot has in `root_keys`: the restore brings it back.
    """
    if restored.version >= ROTATIONS_VERSION:
        for key_id, key in sorted(state.removed_root_keys.items()):
            if key_id not in restored.root_keys:
                restored.put(State.removed_root_keys, key)


def keep_rotation(state: State, restored: State, at_ns: int, index: int) -> None:
    """Keep the active root key active in a restored state that is from before a rotation.

    An older key may have been rotated because it leaked. So the restored variables are encrypted
    again, as after a full rotation. A state from before `ROTATIONS_VERSION` cannot record that.
    """
    active = newest_root_key(state)
    if (
        active is None
        or active.key_id in restored.removed_root_keys
        or restored.version < ROTATIONS_VERSION
        or not may_write_with(restored, retired_key_ids(state))
    ):
        return
    for key_id, key in sorted(restored.root_keys.items()):
        if restored.variables_by_root_key.count(key_id):
            restored.put(State.root_keys, replace(key, is_rekeying=True))
        elif not key.used_until_time:
            restored.put(State.root_keys, replace(key, used_until_time=at_ns))
    added = _root_key_added(restored, active.key_id, active.create_time, index)
    is_open = active.is_open if restored.version >= OPEN_KEYS_VERSION else None
    restored.put(State.root_keys, replace(added.root_key, is_open=is_open))


def keep_open_keys(
    state: State, restored: State, in_file: Iterable[str], index: int
) -> None:
    """Mark the restored keys that were open before the restore, or are unsealed `in_file`.

    A state of an older version gets no mark, since that version has no such field (`layout_of`).
    The server that restores such a state rotates the key itself, or warns.
    """
    if restored.version < OPEN_KEYS_VERSION:
        return
    active = newest_root_key(state)
    if active and active.is_open and not restored.root_keys:
        # The key stays in the servers' files, and would encrypt the next variable as if it were new.
        added = _root_key_added(restored, active.key_id, active.create_time, index)
        restored.put(State.root_keys, added.root_key)
    open_ids = {*in_file, *(x.key_id for x in state.root_keys.values() if x.is_open)}
    for key_id in sorted(open_ids & restored.root_keys.keys()):
        restored.put(State.root_keys, replace(restored.root_keys[key_id], is_open=True))


def may_write_with(state: State, key_ids: Collection[str]) -> bool:
    """Say whether one of these root keys may encrypt the next variable that is written."""
    active = newest_root_key(state)
    if active is None:
        # The first variable is encrypted with any key in the servers' files that is not removed.
        return any(one not in state.removed_root_keys for one in key_ids)
    return active.key_id in key_ids


def retired_key_ids(state: State) -> set[str]:
    known = state.root_keys.keys() | state.removed_root_keys.keys()
    return {one for one in known if is_retired(state, one)}


def is_retired(state: State, key_id: str) -> bool:
    """Say whether a root key was active once and is no longer; a removed key counts too."""
    key = state.root_keys.get(key_id)
    if key is None:
        return key_id in state.removed_root_keys
    return key is not newest_root_key(state)


def _root_key_added(state: State, key_id: str, at_ns: int, index: int) -> RootKeyAdded:
    """Return the event that records a new root key, which becomes the active one."""
    active = newest_root_key(state) if state.version >= ROTATIONS_VERSION else None
    if active is not None:
        # Keep the times ascending even if the clock went back: after a restore the keys may
        # have the same index, and then the time decides which key is active.
        at_ns = max(at_ns, active.create_time + 1)
    return RootKeyAdded(
        RootKey(
            key_id=key_id, create_time=at_ns, create_index=index, modify_index=index
        )
    )


def _mark_unused_keys(
    state: State, replaced: Iterable[Variable], at_ns: int, index: int
) -> list[Event]:
    """Return the events that mark as unused each retired root key that loses its last variables.

    `replaced` has the old records of the variables that this entry overwrites or deletes.
    """
    has_retired_key = len(state.root_keys) > 1
    if state.version < ROTATIONS_VERSION or not has_retired_key:
        return []
    events: list[Event] = []
    lost_counts = Counter(one.key_id for one in replaced)
    for key_id, lost_count in sorted(lost_counts.items()):
        loses_all = lost_count == state.variables_by_root_key.count(key_id)
        if loses_all and key_id in state.root_keys and is_retired(state, key_id):
            unused = replace(
                state.root_keys[key_id],
                is_rekeying=False,
                used_until_time=at_ns,
                modify_index=index,
            )
            events.append(RootKeyUpdated(unused))
    return events


def _has_changed(known: Variable | None, cas_index: int | None) -> bool:
    """Say whether a check-and-set fails.

    A `cas_index` of 0 expects that the variable does not exist, and `None` asks for no check.
    """
    return cas_index not in {None, 0 if known is None else known.modify_index}


@evolves(VariableUpserted, VariableRekeyed)
def evolve_variable_written(state: State, event: VariableChanged) -> None:
    state.put(State.variables, event.variable)


@evolves(VariableDeleted)
def evolve_variable_deleted(state: State, event: VariableDeleted) -> None:
    state.remove(State.variables, event.variable.key)


@evolves(RootKeyAdded, RootKeyUpdated)
def evolve_root_key_written(state: State, event: RootKeyChanged) -> None:
    state.put(State.root_keys, event.root_key)


@evolves(RootKeyRemoved)
def evolve_root_key_removed(state: State, event: RootKeyRemoved) -> None:
    state.remove(State.root_keys, event.root_key.key_id)
    state.put(State.removed_root_keys, event.root_key)
