"""Proposes commands, on any server, and returns their outcome.

Each proposal ends in exactly one way: applied here, with its outcome; certainly not in the log,
so that it is safe to try again; or unknown. A proposal is retried until its deadline, even if an
earlier attempt may be in the log: all its attempts have the same id, and the state machine
applies each id only once.

No command but `RaiseVersion` is proposed while the state is below `OLDEST_LIVE_VERSION`.
"""

import asyncio
from typing import Final

from nodestate.clock import TIMER_GRAIN_S, IdSource, Timer
from nodestate.config.settings import ServerConfig
from nodestate.errors import (
    BehindError,
    NoLeaderError,
    OutcomeUnknownError,
    TooBusyError,
)
from nodestate.fsm import machine
from nodestate.model.command import ApplyPlan, Command, RaiseVersion, ReportAllocations
from nodestate.model.outcome import Accepted, IdempotencyKey, Outcome, Refused
from nodestate.model.versions import (
    LATEST_VERSION,
    NOT_LIVE,
    is_live,
    without_newer_fields,
)
from nodestate.ports import Metrics
from nodestate.raft import entries
from nodestate.raft.core import NO_LEADER
from nodestate.raft.messages import TOO_MANY_PROPOSALS, not_taken
from nodestate.replication.attempts import (
    Attempt,
    AttemptEnding,
    Expired,
    MaybeAppended,
    NotAppended,
    Pending,
    Resolved,
)
from nodestate.replication.cluster_time import ClusterClock
from nodestate.replication.replica import Replica

FORGOTTEN: Final = "request id is no longer remembered: too much was asked meanwhile"
UNKNOWN: Final = "outcome unknown: not applied before the deadline"
_NO_LEADER: Final = NotAppended(NO_LEADER)
RETRY_S_MIN: Final = 0.01
RETRY_S_MAX: Final = 0.1
EXPIRY_S_MIN: Final = 0.05
"""The deadlines of all proposals are checked together, no more often than this. A timer for each
proposal would cost as much as sending the proposal."""
_COMPRESSED_COMMANDS: Final = frozenset({ApplyPlan, ReportAllocations})
"""The commands that are compressed when they are large."""


class LogProposer:
    """Appends commands to the log, here or through the leader; implements `interfaces.Proposer`."""

    def __init__(
        self,
        replica: Replica,
        *,
        config: ServerConfig,
        clock: ClusterClock,
        ids: IdSource,
        metrics: Metrics,
    ) -> None:
        self._replica = replica
        self._clock = clock
        self._ids = ids
        self._in_flight_max = config.proposals_max
        self._in_flight_count = 0
        self._expiry: Timer | None = None
        self._expiry_at_s = 0.0
        self._latency = metrics.timing(
            "nodestate_replication_propose_seconds",
            "Time from proposing a write to its outcome.",
        )
        metrics.gauge(
            "nodestate_replication_proposals",
            "Writes that are waiting for their outcome.",
            lambda: self._in_flight_count,
        )

    async def propose(
        self,
        command: Command | None,
        *,
        deadline_s: float,
        idempotency: IdempotencyKey | None = None,
    ) -> Outcome:
        """Propose a command, and return its outcome once it is applied here; `None` is a barrier.

        Retries for up to `deadline_s` seconds. Each attempt appends the same bytes, and the state
        machine applies an id only once, however often it is in the log. Raises NoLeaderError
        (TooBusyError under overload, BehindError if the state stays too old) if the command
        certainly has no effect, OutcomeUnknownError if it may have one, and RequestError if it is
        too large. A refusal by the state machine is returned, not raised, and may come from a check
        before the command enters the log.
        """
        started_at_s = self._clock.monotonic_s()
        give_up_at_s = started_at_s + deadline_s
        checked = (
            None
            if command is None
            else await self._checked_once_live(command, give_up_at_s)
        )
        if isinstance(checked, Refused):
            return checked
        self._enter()
        proposals = self._replica.proposals
        pending = proposals.begin()
        try:
            body = self._encode(pending, checked, idempotency)
            reason = NO_LEADER
            while True:
                if self._clock.monotonic_s() >= give_up_at_s:
                    if pending.may_be_applied:
                        raise OutcomeUnknownError(UNKNOWN)
                    # Every attempt so far has certainly left nothing in the log.
                    raise not_taken(reason)
                # A command waits until the cluster's time confirms its timestamp. The check is
                # skipped once an attempt may be in the log, because its NoLeaderError would tell
                # the caller that the command had no effect.
                is_stamp_valid = (
                    self._clock.is_steady
                    or checked is None
                    or pending.may_be_applied
                    or self._clock.confirms(checked.at_ns)
                )
                ending: AttemptEnding = _NO_LEADER
                attempt = proposals.open(pending, give_up_at_s)
                try:
                    if is_stamp_valid and self._replica.appender.submit(attempt, body):
                        ending = await self._ending_of(attempt)
                except TooBusyError as error:
                    ending = NotAppended(str(error))
                finally:
                    proposals.close(attempt)
                match ending:
                    case Resolved():
                        pass
                    case Expired():
                        raise OutcomeUnknownError(UNKNOWN)
                    case MaybeAppended():
                        pending.may_be_applied = True
                    case NotAppended(reason):
                        await self._replica.wait_for_change(self._pause_s(give_up_at_s))
                # Even if this attempt failed, an earlier one may have been applied meanwhile.
                resolved = ending if isinstance(ending, Resolved) else pending.resolved
                if resolved is None:
                    continue
                if not resolved.is_stale:
                    return resolved.outcome or Accepted(index=resolved.at_index)
                if pending.may_be_applied:
                    raise OutcomeUnknownError(FORGOTTEN)
                # The state machine refused the proposal's only entry as stale, so the command had
                # no effect. Propose it again under a new id.
                pending = self._begin_anew(pending)
                body = self._encode(pending, checked, idempotency)
                reason = NO_LEADER
        finally:
            proposals.finish(pending)
            self._leave(started_at_s)

    async def propose_as_leader(
        self, command: Command, *, term: int, deadline_s: float
    ) -> Outcome:
        """Propose a command once, if this server leads in `term`, and return its outcome.

        A command that `machine.check` refuses is not proposed: its `Refused` is returned, whoever
        leads. Raises NoLeaderError if this server does not lead in `term`, or the command certainly
        has no effect for another reason (TooBusyError under overload). Raises OutcomeUnknownError
        if it may have one, and RequestError if it is too large.
        """
        checked = self._checked(command)
        if isinstance(checked, Refused):
            return checked
        if not self._clock.is_steady:
            self._clock.check_stamp(checked.at_ns)
        self._enter()
        started_at_s = self._clock.monotonic_s()
        proposals = self._replica.proposals
        pending = proposals.begin()
        attempt = proposals.open(pending, started_at_s + deadline_s, is_only=True)
        try:
            body = self._encode(pending, checked, None)
            self._replica.appender.append_as_leader(attempt, body, term=term)
            match await self._ending_of(attempt):
                case Resolved(is_stale=True):
                    proposals.renew(pending.origin, self._ids.new_id())
                    raise NoLeaderError(FORGOTTEN)
                case Resolved(outcome=outcome):
                    assert outcome is not None, "a command has an outcome"
                    return outcome
                case NotAppended(reason):
                    raise not_taken(reason)
                case MaybeAppended() | Expired():
                    raise OutcomeUnknownError(UNKNOWN)
        finally:
            proposals.close(attempt)
            proposals.finish(pending)
            self._leave(started_at_s)

    async def barrier(self, *, deadline_s: float) -> int:
        """Commit an entry that changes nothing, and return its index once applied here.

        Raises NoLeaderError and OutcomeUnknownError as `propose` does.
        """
        outcome = await self.propose(None, deadline_s=deadline_s)
        assert isinstance(outcome, Accepted), "a barrier is never refused"
        return outcome.index

    async def _checked_once_live(
        self, command: Command, give_up_at_s: float
    ) -> Command | Refused:
        """Wait until the state's version admits the command, and then return `_checked`."""
        replica = self._replica
        while self._is_too_old_for(command):
            if self._clock.monotonic_s() < give_up_at_s:
                await replica.wait_for_change(self._pause_s(give_up_at_s))
            elif replica.status().leader_id is None:
                raise NoLeaderError(NO_LEADER)
            else:
                raise BehindError(NOT_LIVE)
        return self._checked(command)

    def _begin_anew(self, stale: Pending) -> Pending:
        """Discard a proposal that was refused as stale, and return a blank one.

        Its boot id is new, unless another proposal has renewed the id already. The caller must
        encode the command again.
        """
        proposals = self._replica.proposals
        proposals.finish(stale)
        proposals.renew(stale.origin, self._ids.new_id())
        return proposals.begin()

    def _checked(self, command: Command) -> Command | Refused:
        """Return the refusal of `machine.check`, or else the command as it may enter the log.

        Fields that are newer than the state's version are dropped. Raises BehindError if the
        command must wait until the leader has raised the state's version.
        """
        if self._is_too_old_for(command):
            raise BehindError(NOT_LIVE)
        state = self._replica.state()
        # A command that makes the state machine raise must fail here, where it costs one
        # request: as an entry of the log it would stop every server.
        refused = machine.check(state, command)
        if refused is not None:
            return refused
        if state.version < LATEST_VERSION:
            # The cluster may have a server of the previous release, which would drop the
            # newer fields. Drop them here, so that all servers apply the same command.
            return without_newer_fields(command, state.version)
        return command

    def _is_too_old_for(self, command: Command) -> bool:
        replica = self._replica
        if is_live(replica.state().version, is_caught_up=replica.is_caught_up()):
            return False
        return type(command) is not RaiseVersion

    def _ending_of(self, attempt: Attempt) -> asyncio.Future[AttemptEnding]:
        """Return the future of the attempt's ending, and make sure its deadline is timed."""
        if self._expiry is None or attempt.give_up_at_s < self._expiry_at_s:
            self._expire_at(attempt.give_up_at_s)
        return attempt.ending

    def _expire_at(self, at_s: float) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        self._expiry_at_s = at_s
        wait_s = max(0.0, at_s - self._clock.monotonic_s()) + TIMER_GRAIN_S
        self._expiry = self._clock.call_later(wait_s, self._expire)

    def _expire(self) -> None:
        """End the attempts whose deadline has passed, and set the timer for the next deadline."""
        self._expiry = None
        now_s = self._clock.monotonic_s()
        next_s = self._replica.proposals.expire(now_s)
        if next_s is not None:
            self._expire_at(max(next_s, now_s + EXPIRY_S_MIN))

    def _pause_s(self, give_up_at_s: float) -> float:
        """Return a random pause before the next attempt, which ends by `give_up_at_s`."""
        spread_s = (RETRY_S_MAX - RETRY_S_MIN) * self._ids.jitter()
        remaining_s = give_up_at_s - self._clock.monotonic_s()
        return max(0.0, min(RETRY_S_MIN + spread_s, remaining_s))

    def _enter(self) -> None:
        """Count a proposal as in flight; raises TooBusyError if there is no room for it."""
        has_room = self._replica.proposals.has_room()
        if self._in_flight_count >= self._in_flight_max or not has_room:
            raise TooBusyError(TOO_MANY_PROPOSALS)
        self._in_flight_count += 1

    def _leave(self, started_at_s: float) -> None:
        self._in_flight_count -= 1
        self._latency.observe(self._clock.monotonic_s() - started_at_s)

    def _encode(
        self,
        pending: Pending,
        command: Command | None,
        idempotency: IdempotencyKey | None,
    ) -> bytes:
        pending.command = command
        if command is None:
            return entries.encode_barrier(pending.origin)
        return entries.encode_command(
            pending.origin,
            command,
            floor=pending.floor,
            idempotency=idempotency,
            may_compress=type(command) in _COMPRESSED_COMMANDS,
        )
