"""Frees a lock once its holder has not renewed it for two TTLs plus the lock's delay."""

from collections.abc import Sequence
from typing import Final, override

from nodestate.fsm.state import LEASES, VARIABLES
from nodestate.model.command import SERVER, ExpireLocks
from nodestate.model.outcome import Accepted
from nodestate.model.text import NANOSECONDS
from nodestate.model.variable import VariableKey
from nodestate.server.leader.term import IDLE_S_MAX, LeaderService, LeaderTerm

TTLS_KEPT: Final = 2
"""How many TTLs a lock is kept after its last renewal.

One would be too few: Nomad's Go package renews after 0.7 of a TTL, and lets the holder keep
working while it retries a failed renewal for another TTL.
"""
LOCKS_PER_COMMAND_MAX: Final = 256
REST_S: Final = 0.25
"""The pause between passes while any lock is held. A renewal does not wake this service."""

_Renewal = tuple[VariableKey, int]
"""A lock's variable, and the log index of the lock's latest renewal."""


class LockExpiry(LeaderService):
    """Expires locks, timing each from when this leader first saw its latest renewal.

    The leader sees a renewal after the holder sent it, so the holder's own timer runs out
    first. Only the monotonic clock is used, and a new leader gives every lock its full time
    again.
    """

    name = "locks"
    tables: tuple[str, ...] = (VARIABLES,)

    def __init__(self, term: LeaderTerm) -> None:
        super().__init__(term)
        self._ends_s: dict[_Renewal, float] = {}

    @override
    async def look(self) -> float | None:
        term = self._term
        leases = term.view.state().leases
        now_s = term.clock.monotonic_s()
        known = self._ends_s
        self._ends_s = {}
        for key, lease in leases.items():
            renewal = key, lease.renew_index
            lasts_ns = TTLS_KEPT * lease.lock.ttl_ns + lease.lock.delay_ns
            self._ends_s[renewal] = known.get(renewal, now_s + lasts_ns / NANOSECONDS)
        if not leases:
            return IDLE_S_MAX
        due = [
            (key, renew_index)
            for (key, renew_index), end_s in self._ends_s.items()
            if end_s <= now_s and not self._guard.skips((LEASES, key))
        ]
        if due:
            is_written = await self._guard.each(
                due[:LOCKS_PER_COMMAND_MAX], lambda one: (LEASES, one[0]), self._expire
            )
            return 0.0 if is_written else None
        self._guard.end_retries()
        await term.clock.sleep(REST_S)
        return 0.0

    async def _expire(self, renewals: Sequence[_Renewal]) -> bool:
        at_ns = self._term.clock.now_ns()
        command = ExpireLocks(at_ns=at_ns, asked_by=SERVER, renewals=tuple(renewals))
        outcome = await self.try_to_propose(command, "locks not expired")
        if not isinstance(outcome, Accepted):
            return False
        if outcome.index:
            self._logger.info("locks expired", index=outcome.index)
        return True
