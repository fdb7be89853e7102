"""The leader's periodic work: garbage collection, expiry, and raising the state's version.

A pass proposes its work in batches, and writes nothing if it finds nothing.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, override

from msgspec.structs import replace

from nodestate.acl.rules import EXPIRED_PER_ENTRY_MAX, NO_JOB, expired_accessors
from nodestate.clock import Backoff, in_slices, wait_or_set
from nodestate.errors import JournalError, NoLeaderError, OutcomeUnknownError
from nodestate.fsm.machine import VOID_DECISION
from nodestate.fsm.requests import KEY_AGE_NS, expired_keys_index, latest_key
from nodestate.fsm.restores import StagedRestore
from nodestate.fsm.state import (
    ACL_TOKENS,
    ALLOCATIONS,
    DEPLOYMENTS,
    EVALUATIONS,
    JOBS,
    NODES,
    SETTINGS,
    State,
)
from nodestate.model.clock_steps import certain_now_ns
from nodestate.model.command import (
    SERVER,
    AbandonRestore,
    CollectGarbage,
    ExpireTokens,
    RaiseVersion,
)
from nodestate.model.outcome import (
    Accepted,
    CollectedAnswer,
    CollectNow,
    NotAnswered,
    Refused,
    ResetFileAnswer,
)
from nodestate.model.text import NANOSECONDS
from nodestate.model.versions import (
    LATEST_VERSION,
    OLDEST_LIVE_VERSION,
)
from nodestate.planning.garbage import ANY_AGE, Ages, Sweep, plan_garbage
from nodestate.planning.guard import Subject, of_owner
from nodestate.ports import Metrics
from nodestate.server.leader.term import TERM_OVER, LeaderService, LeaderTerm

REST_S_MIN: Final = 0.02
"""The minimum pause between two batches; a slow batch is followed by an equal pause."""
SWEEPS_MAX: Final = 2
"""The most sweeps over the tables in one pass.

The second sweep finds the records that became garbage through the first one's removals. In a
busy cluster every sweep finds something, so a pass cannot sweep until nothing is left.
"""
ANSWER_S_MAX: Final = 2.0
"""How long a caller waits for a forced collection; the collection continues after that."""
DEMANDS_MAX: Final = 64
"""The most callers that may wait for the next forced collection."""
TOO_MANY: Final = "too many garbage collections asked for at once"

KINDS: Final = ("jobs", "allocations", "evaluations", "nodes", "deployments")
"""The kinds of garbage, as logs and metrics name them."""
_FIELDS: Final = {
    JOBS: "jobs",
    ALLOCATIONS: "allocation_ids",
    EVALUATIONS: "evaluation_ids",
    DEPLOYMENTS: "deployment_ids",
    NODES: "nodes",
}
"""The field of `CollectGarbage` for each table."""
_Garbage = tuple[str, Any]
"""One record to remove: its table's name, and its item in that table's field of the command."""

_NOT_YET: Final = CollectedAnswer(is_whole=False)


@dataclass(slots=True)
class _ForcedCollection:
    """A caller that waits for the next forced collection."""

    question: CollectNow
    answer: CollectedAnswer | NotAnswered = _NOT_YET
    is_answered: asyncio.Event = field(default_factory=asyncio.Event)

    def settle(self, answer: CollectedAnswer | NotAnswered) -> None:
        self.answer = answer
        self.is_answered.set()


class GarbageMetrics:
    """The garbage counters, kept across terms."""

    def __init__(self, metrics: Metrics) -> None:
        self.passes = metrics.counter(
            "nodestate_leader_garbage_passes_total",
            "Runs of the leader's garbage collection.",
        )
        self.collected = metrics.counter(
            "nodestate_leader_garbage_collected_total",
            "Records that garbage collection has deleted, by kind.",
            "kind",
        )
        self.expired_tokens = metrics.counter(
            "nodestate_leader_tokens_expired_total",
            "Expired tokens that were deleted.",
        )


class GarbageCollector(LeaderService):
    """Collects garbage every `gc_interval_s`, and on request."""

    name = "garbage"

    def __init__(self, term: LeaderTerm, metrics: GarbageMetrics) -> None:
        super().__init__(term)
        self._metrics = metrics
        self._demands: list[_ForcedCollection] = []
        self._due_s = term.clock.monotonic_s() + term.config.gc_interval_s

    @override
    def first_look_s(self) -> float:
        return 0.0 if self._demands else self._term.config.gc_interval_s

    @override
    async def look(self) -> float:
        clock = self._term.clock
        if self._demands:
            await self._serve()
        else:
            await self._make_pass(_ages(self._term), CollectNow(SERVER))
            self._due_s = clock.monotonic_s() + self._term.config.gc_interval_s
        return max(0.0, self._due_s - clock.monotonic_s())

    @override
    def clean_up(self) -> None:
        for demand in self._demands:
            demand.settle(NotAnswered(TERM_OVER, may_apply=False))

    async def collect_now(self, question: CollectNow) -> CollectedAnswer | NotAnswered:
        """Force a collection, and wait up to `ANSWER_S_MAX` for its end.

        If the collection has not ended by then, it goes on, and the answer has `is_whole=False`.
        The answer is `NotAnswered` if this server cannot catch up or no longer leads, if
        `DEMANDS_MAX` callers wait already, or if a proposal fails.
        """
        if behind := await self._term.catch_up():
            return behind
        if len(self._demands) >= DEMANDS_MAX:
            return NotAnswered(TOO_MANY, may_apply=False)
        demand = _ForcedCollection(question)
        self._demands.append(demand)
        self.wake()
        await wait_or_set(demand.is_answered, self._term.clock, ANSWER_S_MAX)
        return demand.answer

    async def _serve(self) -> None:
        """Run one forced collection for all waiting callers."""
        demands, self._demands = self._demands, []
        answer: CollectedAnswer | NotAnswered = NotAnswered(TERM_OVER, may_apply=True)
        try:
            answer = await self._make_pass(ANY_AGE, demands[0].question)
        finally:
            for demand in demands:
                demand.settle(answer)

    async def _make_pass(
        self, ages: Ages, asked: CollectNow
    ) -> CollectedAnswer | NotAnswered:
        """Remove garbage in at most `SWEEPS_MAX` sweeps, and stop at a failed proposal.

        Return `NotAnswered` if a proposal failed or its outcome is unknown. Otherwise the answer
        has `is_whole=True`, even if garbage is left, as when a batch was refused or changed
        nothing.
        """
        self._metrics.passes.add()
        counts = dict.fromkeys(KINDS, 0)
        answer: CollectedAnswer | NotAnswered = CollectedAnswer(is_whole=True)
        try:
            for _ in range(SWEEPS_MAX):
                if not await self._sweep(ages, asked, counts):
                    break
        except NoLeaderError as error:
            answer = NotAnswered(str(error), may_apply=False)
        except OutcomeUnknownError as error:
            answer = NotAnswered(str(error), may_apply=True)
        if isinstance(answer, NotAnswered):
            self._logger.warning("garbage collection cut short", error=answer.reason)
        if any(counts.values()):
            self._logger.info("garbage collected", asked_by=asked.asked_by, **counts)
        return answer

    async def _sweep(
        self, ages: Ages, asked: CollectNow, counts: dict[str, int]
    ) -> bool:
        """Go through the tables once, remove their garbage, and add the removals to `counts`.

        Say whether another sweep may find more. The answer is `False` if there was no garbage. It
        is also `False` if a batch was refused or changed nothing: the sweep stops there, whatever
        earlier batches have removed. `NoLeaderError` and `OutcomeUnknownError` are raised.
        """
        clock = self._term.clock
        has_removed = False
        sweep: Sweep = {}
        while True:
            began_s = clock.monotonic_s()
            state = self._term.view.state()
            read_index = self._term.view.applied_index()
            now_ns = clock.now_ns()
            work = plan_garbage(state, now_ns, ages, guard=self._guard, sweep=sweep)
            command = await in_slices(work, clock)
            if command is None:
                return has_removed
            command = replace(command, asked_by=asked.asked_by, note=asked.reason)
            found = [
                (table, one)
                for table, name in _FIELDS.items()
                for one in getattr(command, name)
            ]
            remove = partial(self._remove, command, read_index, counts)
            subject_of = partial(_subject_of, state)
            has_removed = await self._guard.each(found, subject_of, remove)
            await clock.sleep(max(REST_S_MIN, clock.monotonic_s() - began_s))
            if not has_removed:
                return False  # leave it to the next pass

    async def _remove(
        self,
        batch: CollectGarbage,
        read_index: int,
        counts: dict[str, int],
        part: Sequence[_Garbage],
    ) -> bool:
        """Propose `batch` with only the records in `part`; say whether the state changed.

        The removals are added to `counts`. The errors of `LeaderTerm.propose` are raised.
        """
        fields = {
            name: tuple(item for item_table, item in part if item_table == table)
            for table, name in _FIELDS.items()
        }
        command = replace(batch, **fields)
        outcome = await self._term.propose_decision(command, read_index)
        if outcome == VOID_DECISION:
            return False
        if isinstance(outcome, Refused):
            self._logger.error("garbage collection refused", reason=outcome.reason)
            return False
        removed = _removed(self._term.view.state(), command)
        for kind, count in zip(KINDS, removed, strict=True):
            counts[kind] += count
            self._metrics.collected.add(count, label=kind)
        return outcome.index != 0


def _subject_of(state: State, garbage: _Garbage) -> Subject:
    """Return the record that the guard sets aside if removing this garbage raises."""
    table, one = garbage
    return (table, one.key) if table in (JOBS, NODES) else of_owner(state, table, one)


def _ages(term: LeaderTerm) -> Ages:
    config = term.config
    return Ages(
        evaluations_ns=round(config.gc_evaluations_after_s * NANOSECONDS),
        batch_evaluations_ns=round(config.gc_batch_evaluations_after_s * NANOSECONDS),
        jobs_ns=round(config.gc_jobs_after_s * NANOSECONDS),
        nodes_ns=round(config.gc_nodes_after_s * NANOSECONDS),
    )


def _removed(state: State, command: CollectGarbage) -> tuple[int, ...]:
    """Count the command's records that are no longer in the state, in the order of `KINDS`."""
    return (
        sum(seen.key not in state.jobs for seen in command.jobs),
        sum(id_ not in state.allocations for id_ in command.allocation_ids),
        sum(id_ not in state.evaluations for id_ in command.evaluation_ids),
        sum(seen.key not in state.nodes for seen in command.nodes),
        sum(id_ not in state.deployments for id_ in command.deployment_ids),
    )


REST_S: Final = 0.02
"""The pause between two batches of expired tokens."""


class TokenExpiry(LeaderService):
    """Deletes expired ACL tokens every `gc_interval_s`.

    This only cleans up: a token is rejected from the moment that it expires.
    """

    name = "tokens"

    def __init__(self, term: LeaderTerm, metrics: GarbageMetrics) -> None:
        super().__init__(term)
        self._metrics = metrics

    @override
    def first_look_s(self) -> float:
        return self._term.config.gc_interval_s

    @override
    async def look(self) -> float:
        """Remove all expired tokens; after a failed batch, leave the rest to the next pass."""
        while await self._remove_some():
            await self._term.clock.sleep(REST_S)
        return self._term.config.gc_interval_s

    async def _remove_some(self) -> bool:
        """Remove one batch of expired tokens; say whether to try another batch."""
        now_ns = self._term.clock.now_ns()
        guard = self._guard
        # Ask for enough tokens to fill a batch after those that are set aside are left out.
        limit = EXPIRED_PER_ENTRY_MAX + len(guard.subjects)
        state = self._term.view.state()
        found = expired_accessors(
            state, certain_now_ns(state.clock_steps, now_ns), limit
        )
        due = [id_ for id_ in found if not guard.skips((ACL_TOKENS, id_))]
        if not due:
            return False
        return await guard.each(
            due[:EXPIRED_PER_ENTRY_MAX],
            lambda id_: (ACL_TOKENS, id_),
            partial(self._remove, now_ns),
        )

    async def _remove(self, now_ns: int, ids: Sequence[str]) -> bool:
        """Propose the removal of these tokens, and say whether that changed the state."""
        tokens = self._term.view.state().acl_tokens
        count = sum(id_ in tokens and tokens[id_].is_expired(now_ns) for id_ in ids)
        command = ExpireTokens(at_ns=now_ns, asked_by=SERVER, accessor_ids=tuple(ids))
        outcome = await self.try_to_propose(command, "expired tokens not removed")
        if outcome is None:
            return False
        if isinstance(outcome, Refused):
            self._logger.error("expiry refused", reason=outcome.reason)
            return False
        self._metrics.expired_tokens.add(count)  # one-time tokens are not counted
        return outcome.index != 0


POLICIES_NAMED_MAX: Final = 100
POLICIES_REST_S: Final = 86_400.0


class PolicyReview(LeaderService):
    """Logs a daily warning about ACL policies whose `JobACL` names a namespace but no job.

    Every task in that namespace has such a policy, which its author may not have meant.
    """

    name = "policies"

    @override
    async def look(self) -> float:
        policies = self._term.view.state().acl_policies.values()
        if names := sorted(one.name for one in policies if one.lacks_job):
            self._logger.warning(NO_JOB, policies=names[:POLICIES_NAMED_MAX])
        return POLICIES_REST_S


KEY_SAMPLES: Final = 24
"""How many passes `KeyExpiry` makes within `KEY_AGE_NS`."""


class KeyExpiry(LeaderService):
    """Expires the idempotency keys that this leader has known for a day.

    Each pass notes the log index of the newest key, and expires the keys up to the index that
    was noted `KEY_SAMPLES` passes ago. The wall clock is not used, because it may jump, and a
    key that expires early lets a retried write be applied twice. A new leader starts counting
    again.
    """

    name = "keys"

    def __init__(self, term: LeaderTerm) -> None:
        super().__init__(term)
        self._indexes = deque([0] * KEY_SAMPLES)

    @override
    async def look(self) -> float:
        state = self._term.view.state()
        latest = latest_key(state)
        self._indexes.append(0 if latest is None else latest.index)
        index = self._indexes.popleft()
        if index > expired_keys_index(state):
            command = CollectGarbage(
                at_ns=self._term.clock.now_ns(),
                asked_by=SERVER,
                expired_keys_index=index,
            )
            await self.try_to_propose(command, "idempotency keys not expired")
        return KEY_AGE_NS / NANOSECONDS / KEY_SAMPLES


LOOK_S: Final = 10.0
SILENT_LOOKS_MAX: Final = 9
"""A restore is abandoned after this many passes in a row have seen no new piece of it.

Together these passes last longer than the longest `propose_timeout_s`, within which a live
restore adds a piece.
"""


class RestoreExpiry(LeaderService):
    """Abandons stalled restores, which block snapshots and log compaction.

    The service counts its passes, not seconds. No piece can be added while this process is
    frozen, so that time must not count against the restore.
    """

    name = "restores"

    def __init__(self, term: LeaderTerm) -> None:
        super().__init__(term)
        self._last_progress: tuple[str, int] | None = None
        self._silent_count = 0

    @override
    def first_look_s(self) -> float:
        return LOOK_S

    @override
    async def look(self) -> float:
        restore = self._term.view.state().restore
        if not isinstance(restore, StagedRestore):
            self._last_progress = None
            return LOOK_S
        progress = restore.restore_id, restore.next_number
        if progress == self._last_progress:
            self._silent_count += 1
        else:
            self._silent_count = 0
        self._last_progress = progress
        if self._silent_count >= SILENT_LOOKS_MAX:
            await self._abandon(restore)
        return LOOK_S

    async def _abandon(self, restore: StagedRestore) -> None:
        command = AbandonRestore(
            at_ns=self._term.clock.now_ns(),
            asked_by=SERVER,
            restore_id=restore.restore_id,
        )
        progress = {
            "restore_id": restore.restore_id,
            "piece_count": restore.next_number,
        }
        outcome = await self.try_to_propose(
            command, "silent restore not given up", **progress
        )
        # A refusal means that the restore has ended in the meantime.
        if isinstance(outcome, Accepted):
            self._logger.warning("silent restore given up", **progress)


LOOK_S_MIN: Final = 0.2
LOOK_S_MAX: Final = 1.0
"""The longest interval between version checks: some writes wait for the new version."""


class VersionRaiser(LeaderService):
    """Raises the state's version to the highest one that every server supports.

    After an upgrade, that happens when the last server has come back with the new release. A
    state that is restored from an older snapshot is raised again.

    The raise to `OLDEST_LIVE_VERSION` does not wait for absent members: a server that lacks that
    version is refused when it returns.
    """

    name = "version"
    tables: tuple[str, ...] = (SETTINGS,)

    def __init__(self, term: LeaderTerm, known_version: Callable[[], int]) -> None:
        super().__init__(term)
        self._known_version = known_version
        self._backoff = Backoff(LOOK_S_MIN, LOOK_S_MAX)

    @override
    async def look(self) -> float:
        """Raise the version if possible; check more often at first, while peers connect."""
        version = min(max(self._known_version(), OLDEST_LIVE_VERSION), LATEST_VERSION)
        if self._term.view.state().version < version:
            command = RaiseVersion(
                at_ns=self._term.clock.now_ns(), asked_by=SERVER, version=version
            )
            outcome = await self.try_to_propose(command, "state version not raised")
            assert not isinstance(outcome, Refused), outcome
            if outcome is not None:
                self._logger.info("state version raised", version=version)
        return self._backoff.next_pause_s()


RESET_FILE: Final = "acl-bootstrap-reset"
DIGITS_MAX: Final = 20
"""The number of digits in the largest log index."""

ReadFile = Callable[[str], bytes | None]


def no_file(_: str) -> None:
    """Return `None` for every file: the `ReadFile` of a server without a data directory."""


def read_reset_file(read_file: ReadFile) -> ResetFileAnswer:
    """Return the index in the ACL bootstrap reset file, 0 if there is no valid file.

    An operator who has lost every management token writes the reset index from the bootstrap
    error into `acl-bootstrap-reset` in the leader's data directory. That allows another
    bootstrap. The file is read anew for each bootstrap.
    """
    try:
        content = read_file(RESET_FILE)
    except JournalError:
        # An unreadable file of the operator's is no reason to stop the server.
        content = None
    return ResetFileAnswer(parse_reset_index(content))


def parse_reset_index(content: bytes | None) -> int:
    """Return the number in the file's content, 0 unless it is 1 to `DIGITS_MAX` digits.

    White space around the digits is ignored.
    """
    digits = (content or b"").strip()
    if len(digits) > DIGITS_MAX or not digits.isdigit():
        return 0
    return int(digits)
