"""Planted bugs in locks on variables."""

from typing import Any

from msgspec.structs import replace

from cluster.checkers.locks import FENCING, FREED, GUARDED, LOCK_KEPT, ONE_HOLDER
from cluster.flaws.catalogue import Patches, flaw, instead_of
from cluster.scenarios.generator import LOCKS
from nodestate.fsm import registry, restores, variables
from nodestate.fsm.state import State
from nodestate.model.command import AcquireLock, ExpireLocks
from nodestate.model.outcome import Refused
from nodestate.server.api.call import HttpCall
from nodestate.server.api.endpoints import variables as endpoints
from nodestate.server.leader import locks
from nodestate.server.leader.locks import LockExpiry


@flaw(ONE_HOLDER, LOCKS, 0)
@instead_of(LockExpiry, "look")
async def expires_locks_by_the_wall_clock(real: Any, self: LockExpiry) -> Any:
    """The leader counts a lock's TTL on its wall clock, so a jump ends the lock."""
    clock: Any = self._term.clock
    last_ns, offset_ns = getattr(self, "offset_ns", None), clock.own.offset_ns
    jump_s = 0 if last_ns is None else (offset_ns - last_ns) / 1e9
    self._ends_s = {one: end_s - jump_s for one, end_s in self._ends_s.items()}
    vars(self)["offset_ns"] = offset_ns
    return await real(self)


@flaw(ONE_HOLDER, LOCKS, 0)
@instead_of(LockExpiry, "__init__")
def counts_from_the_last_write_after_an_election(
    real: Any, self: LockExpiry, term: Any
) -> None:
    """A new leader grants no full TTL, but counts from the variable's `ModifyTime`."""
    real(self, term)
    state, clock = term.view.state(), term.clock
    for key, lease in state.leases.items():
        if known := state.variables.get(key):
            end_ns = known.modify_time + 2 * lease.lock.ttl_ns + lease.lock.delay_ns
            left_s = (end_ns - clock.now_ns()) / 1e9
            self._ends_s[key, lease.renew_index] = clock.monotonic_s() + left_s


@flaw(LOCK_KEPT, LOCKS, 0)
@instead_of(registry.DECIDE, ExpireLocks)
def expires_a_lock_that_was_renewed_since(
    real: Any, state: State, command: ExpireLocks, index: int
) -> Any:
    """An expiry ends the lock, though a renewal came before it in the log."""
    leases = (state.leases.get(key) for key, _ in command.renewals)
    renewals = tuple((one.key, one.renew_index) for one in leases if one)
    return real(state, replace(command, renewals=renewals), index)


@flaw(ONE_HOLDER, LOCKS, 0)
@instead_of(endpoints, "_renew")
async def renews_a_lock_from_a_stale_replica(
    real: Any, call: HttpCall, *asked: Any
) -> None:
    """A server that hears no leader answers a renewal from its own state."""
    contact_s = call.backend.leadership.status().last_contact_s
    if not contact_s or contact_s < 2 * call.backend.config.raft_heartbeat_s:
        await real(call, *asked)


@flaw(ONE_HOLDER, LOCKS, 0)
def replays_the_answer_to_a_renewal(patch: Patches) -> None:
    """A repeated renewal gets the first renewal's answer, and does not restart the lock's TTL."""
    patch.put(HttpCall, "drop_key", lambda _: None)


@flaw(ONE_HOLDER, LOCKS, 0)
@instead_of(endpoints, "_renew")
async def replays_the_answer_to_an_acquisition(
    real: Any, call: HttpCall, *asked: Any
) -> None:
    """A repeated acquisition gets the lock with what is left of its first TTL."""
    if not call.is_replayed:
        await real(call, *asked)


@flaw(ONE_HOLDER, LOCKS, 20)
@instead_of(LockExpiry, "look")
async def forgets_the_lock_delay(real: Any, self: LockExpiry) -> Any:
    """A lock comes free as soon as two TTLs are over."""
    now_s = self._term.clock.monotonic_s()
    for key, lease in self._term.view.state().leases.items():
        end_s = now_s + 2 * lease.lock.ttl_ns / 1e9
        self._ends_s.setdefault((key, lease.renew_index), end_s)
    return await real(self)


@flaw(ONE_HOLDER, LOCKS, 20)
def frees_a_lock_after_one_ttl(patch: Patches) -> None:
    """A lock comes free while Nomad's Go package still retries its renewal."""
    patch.put(locks, "TTLS_KEPT", 1)


@flaw(ONE_HOLDER, LOCKS, 0)
def restores_the_locks_of_the_snapshot(patch: Patches) -> None:
    """A restore puts the locks back as they were, and so frees those taken since."""
    patch.put(restores, "keep_leases", lambda *_: None)


@flaw(GUARDED, LOCKS, 20)
@instead_of(variables, "refuse_other_holder")
def takes_a_lost_lock_for_no_lock(
    real: Any, state: State, key: Any, sent: bytes
) -> Any:
    """A former holder may write, as long as nobody else has the lock."""
    return real(state, key, sent) if key in state.leases else None


@flaw(FENCING, LOCKS, 0)
@instead_of(registry.DECIDE, AcquireLock)
def fences_by_the_wall_clock(
    real: Any, state: State, command: AcquireLock, index: int
) -> Any:
    """The fencing number is the time of the acquisition."""
    decided = real(state, command, index)
    if isinstance(decided, Refused):
        return decided
    *written, granted = decided
    lock = replace(granted.lease.lock, index=command.at_ns // 1000)
    return [*written, replace(granted, lease=replace(granted.lease, lock=lock))]


@flaw(FREED, LOCKS, 0)
@instead_of(LockExpiry, "__init__")
def forgets_locks_of_earlier_leaders(real: Any, self: LockExpiry, term: Any) -> None:
    """A leader expires only the locks that were acquired or renewed in its own term."""
    real(self, term)
    for key, lease in term.view.state().leases.items():
        self._ends_s[key, lease.renew_index] = float("inf")
