"""Locks on variables. A held lock is stored as a `Lease`, apart from its variable.

No time is compared here: the leader proposes `ExpireLocks` when a lock has expired.
"""

from msgspec.structs import replace

from nodestate.fsm.registry import Decision, decides, evolves
from nodestate.fsm.state import State
from nodestate.fsm.variables import (
    NOT_HELD,
    decide_write,
    refuse_other_holder,
    with_lock,
)
from nodestate.model.command import (
    AcquireLock,
    ExpireLocks,
    ReleaseLock,
    RenewLock,
    RevokeLock,
)
from nodestate.model.event import Event, LeaseEnded, LeaseGranted
from nodestate.model.outcome import NOT_LOCKED, Accepted, RefusalCode, Refused
from nodestate.model.variable import Lease, VariableKey, VariableLock


def held_lease(state: State, key: VariableKey, lock_sha256: bytes) -> Lease | None:
    """Return the variable's lease if `lock_sha256` is the digest of its lock id, else `None`.

    A lease that was revoked or disowned has an empty digest, and matches no caller.
    """
    lease = state.leases.get(key)
    return lease if lease and lock_sha256 and lease.id_sha256 == lock_sha256 else None


@decides(AcquireLock)
def decide_acquire_lock(
    state: State, command: AcquireLock, index: int
) -> list[Event] | Refused:
    """Write the variable and lock it; refused if anybody holds its lock, even the caller.

    The refusals of `decide_write` apply too.
    """
    key = command.variable.key
    namespace, path = key
    if refused := refuse_other_holder(state, key, b""):
        return refused
    lock = VariableLock(
        ttl_ns=command.ttl_ns,
        delay_ns=command.delay_ns,
        # This is the lock's fencing number. The log's index alone would go back after a restore
        # into a shorter log.
        index=index + state.agent_index_offset,
    )
    written = decide_write(state, command, lock, index)
    if isinstance(written, Refused):
        return written
    lease = Lease(
        namespace=namespace,
        path=path,
        lock=lock,
        id_sha256=command.lock_sha256,
        renew_index=index,
    )
    return [*written, LeaseGranted(lease)]


@decides(RenewLock)
def decide_renew_lock(
    state: State, command: RenewLock, index: int
) -> Decision | Refused:
    """Renew the lock, or refuse if the caller does not hold it; no blocking read is woken."""
    lease = held_lease(state, command.key, command.lock_sha256)
    if lease is None:
        return NOT_HELD
    renewed = LeaseGranted(replace(lease, renew_index=index))
    return Decision([renewed], Accepted(index=index), is_silent=True)


@decides(ReleaseLock)
def decide_release_lock(
    state: State, command: ReleaseLock, index: int
) -> list[Event] | Refused:
    lease = held_lease(state, command.key, command.lock_sha256)
    return _ended(state, lease, command.at_ns, index) if lease else NOT_HELD


@decides(RevokeLock)
def decide_revoke_lock(
    state: State, command: RevokeLock, index: int
) -> list[Event] | Refused:
    """Take a lock from its holder.

    With `is_forced` the lock is freed at once. Otherwise it can no longer be renewed, and is freed
    when it expires. Refused if the variable is not locked, or if `lock_index` is neither 0 nor the
    lock's fencing number.
    """
    lease = state.leases.get(command.key)
    if lease is None:
        return Refused(RefusalCode.CONFLICT, NOT_LOCKED)
    if command.lock_index not in {0, lease.lock.index}:
        text = f"the lock is held with the index {lease.lock.index}, not {command.lock_index}"
        return Refused(RefusalCode.CONFLICT, text)
    if command.is_forced:
        return _ended(state, lease, command.at_ns, index)
    # The lock's TTL still counts from the last renewal, for the leader as for the holder.
    events: list[Event] = [LeaseGranted(replace(lease, id_sha256=b""))]
    # Write the variable too, so that the history shows who revoked the lock.
    if known := state.variables.get(lease.key):
        events.append(with_lock(known, lease.lock, command.at_ns, index))
    return events


@decides(ExpireLocks)
def decide_expire_locks(state: State, command: ExpireLocks, index: int) -> list[Event]:
    """Free the listed locks, except those that were renewed after the leader found them expired."""
    events: list[Event] = []
    for key, renew_index in dict(command.renewals).items():
        lease = state.leases.get(key)
        if lease and lease.renew_index == renew_index:
            events += _ended(state, lease, command.at_ns, index)
    return events


def _ended(state: State, lease: Lease, at_ns: int, index: int) -> list[Event]:
    """Return the events that end a lease and take the lock off its variable."""
    known = state.variables.get(lease.key)
    if known is None:  # a restore has removed the variable
        return [LeaseEnded(lease)]
    return [with_lock(known, None, at_ns, index), LeaseEnded(lease)]


def disown_leases(restored: State, index: int) -> None:
    """Make the locks in a restored state impossible to renew, so that they expire in their time.

    They are not freed at once, because a holder may still be at work. They cannot be renewed,
    because a lock may since have gone to another holder, with a higher fencing number.
    """
    for lease in list(restored.leases.values()):
        restored.put(State.leases, replace(lease, id_sha256=b"", renew_index=index))


def keep_leases(state: State, restored: State, index: int) -> None:
    """Copy the locks that are held now into a restored state, even if it lacks their variables.

    A missing variable is not copied, only its lease. The snapshot's other locks are left to
    expire (`disown_leases`).
    """
    disown_leases(restored, index)
    for key, lease in state.leases.items():
        restored.put(State.leases, lease)
        if known := restored.variables.get(key):
            restored.put(State.variables, replace(known, lock=lease.lock))


@evolves(LeaseGranted)
def evolve_lease_granted(state: State, event: LeaseGranted) -> None:
    state.put(State.leases, event.lease)


@evolves(LeaseEnded)
def evolve_lease_ended(state: State, event: LeaseEnded) -> None:
    state.remove(State.leases, event.lease.key)
