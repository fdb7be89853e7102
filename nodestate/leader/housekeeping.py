"""What a leader does every now and then: remove what is over, and raise the state's version.

A pass looks for something to do and proposes a batch, until there is none left. Whether it
is still right is said again where the entry is applied, and a pass that finds nothing
writes nothing.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace
from typing_extensions import override

from nodestate.acl.rules import expired_accessors
from nodestate.clock import in_slices
from nodestate.errors import JournalError, NoLeaderError, OutcomeUnknownError
from nodestate.fsm.requests import KEY_AGE_NS, expired_keys_index, latest_key
from nodestate.fsm.restores import StagedRestore
from nodestate.fsm.state import SETTINGS, State
from nodestate.leader.term import LeaderService, LeaderTerm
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
from nodestate.model.settings import LATEST_VERSION, SECOND_RELEASE_VERSION
from nodestate.model.text import NANOSECONDS
from nodestate.planning.garbage import ANY_AGE, Ages, plan_garbage
from nodestate.ports import Metrics
from nodestate.watch import WatchKey, table_key

REST_S_MIN: Final = 0.02
"""Between two batches; or as long as the first one took, if that is longer."""
ANSWER_S_MAX: Final = 2.0
"""How long who asks for a pass waits for its end; it goes on without them."""
DEMANDS_MAX: Final = 64
TOO_MANY: Final = "too many garbage collections asked for at once"
TERM_OVER: Final = "this server no longer leads"

KINDS: Final = ("jobs", "allocations", "evaluations", "nodes", "deployments")
"""What there is to remove, as logs and metrics name it."""

_NOT_YET: Final = CollectedAnswer(is_whole=False)


@dataclass(slots=True)
class _Demand:
    """Somebody waits for a pass that begins after they asked."""

    asked_by: str
    answer: CollectedAnswer | NotAnswered = _NOT_YET
    is_answered: asyncio.Event = field(default_factory=asyncio.Event)

    def settle(self, answer: CollectedAnswer | NotAnswered) -> None:
        self.answer = answer
        self.is_answered.set()


class GarbageMetrics:
    """What is counted, over all terms."""

    def __init__(self, metrics: Metrics) -> None:
        self.passes = metrics.counter(
            "nodestate_leader_garbage_passes_total",
            "Times that what is over and old enough was looked for.",
        )
        self.collected = metrics.counter(
            "nodestate_leader_garbage_collected_total",
            "Records that were over and have been removed, by what they are.",
            "kind",
        )
        self.expired_tokens = metrics.counter(
            "nodestate_leader_tokens_expired_total",
            "Tokens that were removed because their time was over.",
        )


class GarbageCollector(LeaderService):
    """Removes what is over and old enough: every few minutes, and at once when asked."""

    def __init__(self, term: LeaderTerm, metrics: GarbageMetrics) -> None:
        super().__init__(term)
        self._metrics = metrics
        self._demands: list[_Demand] = []
        self._due_s = term.clock.monotonic_s() + term.config.gc_interval_s

    @override
    def first_look_s(self) -> float:
        return 0.0 if self._demands else self._term.config.gc_interval_s

    @override
    async def look(self) -> float:
        """Make a pass because it is time for one, or because somebody asks."""
        clock = self._term.clock
        if self._demands:
            await self._serve()
        else:
            await self._make_pass(_ages(self._term), SERVER)
            self._due_s = clock.monotonic_s() + self._term.config.gc_interval_s
        return max(0.0, self._due_s - clock.monotonic_s())

    @override
    async def run(self) -> None:
        try:
            await super().run()
        finally:
            for demand in self._demands:
                demand.settle(NotAnswered(TERM_OVER, may_apply=False))

    async def collect_now(self, question: CollectNow) -> CollectedAnswer | NotAnswered:
        """Have a pass made, and say whether it came to its end while the caller waits."""
        if len(self._demands) >= DEMANDS_MAX:
            return NotAnswered(TOO_MANY, may_apply=False)
        demand = _Demand(question.asked_by)
        self._demands.append(demand)
        self.wake()
        clock = self._term.clock
        timer = clock.call_later(ANSWER_S_MAX, demand.is_answered.set)
        try:
            await demand.is_answered.wait()
        finally:
            timer.cancel()
        return demand.answer

    async def _serve(self) -> None:
        """Make one pass for all who ask."""
        demands, self._demands = self._demands, []
        answer: CollectedAnswer | NotAnswered = NotAnswered(TERM_OVER, may_apply=True)
        try:
            answer = await self._make_pass(ANY_AGE, demands[0].asked_by)
        finally:
            for demand in demands:
                demand.settle(answer)

    async def _make_pass(
        self, ages: Ages, asked_by: str
    ) -> CollectedAnswer | NotAnswered:
        """Remove a batch after the other; what fails is left for the next pass."""
        self._metrics.passes.add()
        counts = dict.fromkeys(KINDS, 0)
        answer: CollectedAnswer | NotAnswered = CollectedAnswer(is_whole=True)
        try:
            while await self._remove_batch(ages, asked_by, counts):
                pass
        except NoLeaderError as error:
            answer = NotAnswered(str(error), may_apply=False)
        except OutcomeUnknownError as error:
            answer = NotAnswered(str(error), may_apply=True)
        if isinstance(answer, NotAnswered):
            self._logger.warning("garbage collection cut short", error=answer.reason)
        if any(counts.values()):
            self._logger.info("garbage collected", asked_by=asked_by, **counts)
        return answer

    async def _remove_batch(
        self, ages: Ages, asked_by: str, counts: dict[str, int]
    ) -> bool:
        """Say whether there was something, and there may be more."""
        clock = self._term.clock
        began_s = clock.monotonic_s()
        state = self._term.view.state()
        command = await in_slices(
            plan_garbage(state, self.trusted_now_ns(), ages), clock
        )
        if command is None:
            return False
        outcome = await self._term.propose(replace(command, asked_by=asked_by))
        if isinstance(outcome, Refused):
            self._logger.error("garbage collection refused", reason=outcome.reason)
            return False
        for kind, count in zip(KINDS, _removed(state, command), strict=True):
            counts[kind] += count
            self._metrics.collected.add(count, label=kind)
        await clock.sleep(max(REST_S_MIN, clock.monotonic_s() - began_s))
        # Where all of it had a use again meanwhile, it is left to the next pass.
        return outcome.index != 0


def _ages(term: LeaderTerm) -> Ages:
    config = term.config
    return Ages(
        evaluations_ns=round(config.gc_evaluations_after_s * NANOSECONDS),
        batch_evaluations_ns=round(config.gc_batch_evaluations_after_s * NANOSECONDS),
        jobs_ns=round(config.gc_jobs_after_s * NANOSECONDS),
        nodes_ns=round(config.gc_nodes_after_s * NANOSECONDS),
    )


def _removed(state: State, command: CollectGarbage) -> tuple[int, ...]:
    """Return how much of a batch is gone, in the order of `KINDS`."""
    return (
        sum(seen.key not in state.jobs for seen in command.jobs),
        sum(id_ not in state.allocations for id_ in command.allocation_ids),
        sum(id_ not in state.evaluations for id_ in command.evaluation_ids),
        sum(seen.key not in state.nodes for seen in command.nodes),
        sum(id_ not in state.deployments for id_ in command.deployment_ids),
    )


REST_S: Final = 0.02
"""Between two entries, so that others have their turn."""


class TokenExpiry(LeaderService):
    """Removes tokens whose time is over, every few minutes: they allow nothing already."""

    def __init__(self, term: LeaderTerm, metrics: GarbageMetrics) -> None:
        super().__init__(term)
        self._metrics = metrics

    @override
    def first_look_s(self) -> float:
        return self._term.config.gc_interval_s

    @override
    async def look(self) -> float:
        """Remove all that there are; what fails is left for the next time."""
        while await self._remove_some():
            await self._term.clock.sleep(REST_S)
        return self._term.config.gc_interval_s

    async def _remove_some(self) -> bool:
        """Say whether there were any, so that there may be more."""
        now_ns = self.trusted_now_ns()
        accessor_ids = expired_accessors(self._term.view.state(), now_ns)
        if not accessor_ids:
            return False
        command = ExpireTokens(at_ns=now_ns, asked_by=SERVER, accessor_ids=accessor_ids)
        outcome = await self.try_to_propose(command, "expired tokens not removed")
        if outcome is None:
            return False
        if isinstance(outcome, Refused):
            self._logger.error("expiry refused", reason=outcome.reason)
            return False
        self._metrics.expired_tokens.add(len(accessor_ids))
        return outcome.index != 0


KEY_SAMPLES: Final = 24
"""How often the newest idempotency key is noted within `KEY_AGE_NS`."""


class KeyExpiry(LeaderService):
    """Expires the idempotency keys that this leader has known for a day.

    It counts timer intervals and reads no wall clock: a key that expires early lets a
    retried write be applied twice. A new leader starts counting again.
    """

    def __init__(self, term: LeaderTerm) -> None:
        super().__init__(term)
        self._indexes = deque([0] * KEY_SAMPLES)

    @override
    async def look(self) -> float:
        state = self._term.view.state()
        latest = latest_key(state)
        self._indexes.append(0 if latest is None else latest.index)
        index = self._indexes.popleft()
        if state.version >= SECOND_RELEASE_VERSION and index > expired_keys_index(
            state
        ):
            command = CollectGarbage(
                at_ns=self._term.clock.now_ns(),
                asked_by=SERVER,
                expired_keys_index=index,
            )
            await self.try_to_propose(command, "idempotency keys not expired")
        return KEY_AGE_NS / NANOSECONDS / KEY_SAMPLES


LOOK_S: Final = 10.0
SILENT_LOOKS_MAX: Final = 9
"""After so many in a row without a new piece it is given up. Together they are longer than
the longest `propose_timeout_s`, within which whoever still restores adds the next one."""


class RestoreExpiry(LeaderService):
    """Abandons restores that nobody goes on with.

    While a restore is under way no server can write a snapshot, and no log becomes shorter.
    The server that began it may have ended. Looks are counted and not seconds: while this
    process stands still, nobody can add a piece.
    """

    def __init__(self, term: LeaderTerm) -> None:
        super().__init__(term)
        self._seen: tuple[str, int] | None = None
        self._silent_count = 0

    @override
    def first_look_s(self) -> float:
        return LOOK_S

    @override
    async def look(self) -> float:
        """Give a restore up that has got no further for too long."""
        restore = self._term.view.state().restore
        if not isinstance(restore, StagedRestore):
            self._seen = None
            return LOOK_S
        progress = restore.restore_id, restore.next_number
        self._silent_count = self._silent_count + 1 if progress == self._seen else 0
        self._seen = progress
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
        # A refusal says that it has ended meanwhile.
        if isinstance(outcome, Accepted):
            self._logger.warning("silent restore given up", **progress)


LOOK_S_MIN: Final = 0.2
LOOK_S_MAX: Final = 1.0
"""How long at most until it shows that everyone knows a newer version: writes wait for it."""


class VersionRaiser(LeaderService):
    """Raises the version of the state, once every member knows its rules.

    After an upgrade that is when the last server has come back with the new release. A
    state that is restored from an older snapshot is raised again.
    """

    def __init__(self, term: LeaderTerm, known_version: Callable[[], int]) -> None:
        super().__init__(term)
        self._known_version = known_version
        self._look_s = LOOK_S_MIN

    @override
    def watched(self) -> tuple[WatchKey, ...]:
        return (table_key(SETTINGS),)

    @override
    async def look(self) -> float:
        """Raise the version if that can be done.

        In the first seconds of a cluster, when its servers come to know each other, it is
        looked more often.
        """
        version = min(self._known_version(), LATEST_VERSION)
        if self._term.view.state().version < version:
            command = RaiseVersion(
                at_ns=self._term.clock.now_ns(), asked_by=SERVER, version=version
            )
            outcome = await self.try_to_propose(command, "state version not raised")
            assert not isinstance(outcome, Refused), outcome
            if outcome is not None:
                self._logger.info("state version raised", version=version)
        look_s, self._look_s = self._look_s, min(2 * self._look_s, LOOK_S_MAX)
        return look_s


RESET_FILE: Final = "acl-bootstrap-reset"
DIGITS_MAX: Final = 20
"""Of a number: no index has more."""

ReadFile = Callable[[str], bytes | None]


def no_file(_: str) -> None:
    """Find nothing: for a server without a directory that anybody writes to."""


class ResetFile:
    """The file with which an operator lets ACLs be bootstrapped once more.

    Who has lost every management token writes the number that a bootstrap complains of
    into `acl-bootstrap-reset` in the leader's data directory. It may be there at any time,
    and is read anew for each bootstrap.
    """

    def __init__(self, read_file: ReadFile) -> None:
        self._read_file = read_file

    def answer(self) -> ResetFileAnswer:
        """Return the number in the file, 0 where there is none."""
        try:
            content = self._read_file(RESET_FILE)
        except JournalError:
            # Not ours, and so no reason to stop: whatever is there, it is no number.
            content = None
        return ResetFileAnswer(parse_reset_index(content))


def parse_reset_index(content: bytes | None) -> int:
    """Return the number that a file holds, 0 of one that holds none."""
    digits = (content or b"").strip()
    if len(digits) > DIGITS_MAX or not digits.isdigit():
        return 0
    return int(digits)
