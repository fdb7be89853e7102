"""One term of leadership, and the loop that each of its services runs."""

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import ClassVar, Final

from msgspec.structs import replace
from structlog.typing import FilteringBoundLogger

from nodestate.clock import Clock, IdSource
from nodestate.config.settings import ServerConfig
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.fsm.clock_steps import break_index
from nodestate.fsm.machine import VOID_DECISION
from nodestate.interfaces import Proposer, StateView
from nodestate.model.command import Command
from nodestate.model.outcome import NotAnswered, Outcome
from nodestate.planning.fleet import FleetCache
from nodestate.planning.guard import UNGUARDED, Guard, Subject
from nodestate.planning.randomness import NodeOrder, shuffled
from nodestate.ports import Counter
from nodestate.server.leader.guard import ServiceGuard
from nodestate.watches.watch import Waiter, Watch, table_key

IDLE_S_MAX: Final = 60.0
"""How long a service with nothing to do sleeps, unless it is woken."""
PAUSE_S_MIN: Final = 0.1
PAUSE_S_MAX: Final = 5.0
CATCH_UP_S_MAX: Final = 1.0
"""How long `catch_up` waits; after that the server that asked the leader tries again."""
TERM_OVER: Final = "this server no longer leads"
STATUSES: Final = "statuses"
"""The name of `StatusWriter`, the service that shows which records the others have set aside."""


@dataclass(frozen=True, kw_only=True, slots=True)
class LeaderTerm:
    """One term of leadership, and the dependencies of its services."""

    number: int
    is_on: Callable[[], bool]
    log_step: Callable[[], Awaitable[None]]
    """Logs a step that the cluster's time has made; see `StepWatcher.log_step`."""
    config: ServerConfig
    proposer: Proposer
    view: StateView
    watch: Watch
    clock: Clock
    ids: IdSource
    logger: FilteringBoundLogger
    failures: Counter
    node_order: NodeOrder = shuffled
    longest_term_since_outage_s: float = math.inf
    """The length of the longest term that had ended since the servers' last outage.

    The value is read from `Leadership` when this term begins.
    """
    since_outage_s: float = math.inf
    """How long after the end of the servers' last outage this term began."""
    guards: dict[str, ServiceGuard] = field(default_factory=dict)

    def new_fleet(self, guard: Guard = UNGUARDED) -> FleetCache:
        return FleetCache(guard, self.node_order, acl_enabled=self.config.acl_enabled)

    def guard(self, name: str) -> ServiceGuard:
        """Return the guard of the service with this name, creating the guard on first use."""
        if name not in self.guards:
            self.guards[name] = ServiceGuard(
                name,
                view=self.view,
                clock=self.clock,
                logger=self.logger,
                failures=self.failures,
                on_change=lambda: self.guard(STATUSES).wake(),
            )
        return self.guards[name]

    async def propose(self, command: Command) -> Outcome:
        """Propose a command in this term only; it is never forwarded to a later leader.

        This is for heartbeats and verdicts on silence, which follow from timers. What follows from
        the state goes through `propose_decision`.

        A refusal is returned. Raises `NoLeaderError` if the proposal failed and certainly has no
        effect, as when the term is over or the leader is too busy, and `OutcomeUnknownError` if
        it may have one. An exception from the command's dry run (`machine.check`) is raised as it
        is.
        """
        return await self.proposer.propose_as_leader(
            command, term=self.number, deadline_s=self.config.propose_timeout_s
        )

    async def propose_decision(self, command: Command, read_index: int) -> Outcome:
        """Propose a command that was decided from the state at `read_index` or later.

        The outcome is `VOID_DECISION` if a snapshot was restored after that index, or the cluster's
        time has made a step. That is no error: the caller decides again. Raises as `propose` does.
        """
        await self.log_step()
        return await self.propose(replace(command, decided_index=read_index))

    async def catch_up(self) -> NotAnswered | None:
        """Wait until this server has applied every write that any server has acknowledged.

        A follower acknowledges a write once it has applied it, which may be before the leader
        has. Return `None` on success. If the wait fails or the term has ended, return the
        `NotAnswered` to send to the caller.
        """
        try:
            await self.view.wait_until_linearizable(deadline_s=CATCH_UP_S_MAX)
        except NoLeaderError as error:
            return NotAnswered(str(error), may_apply=False)
        # The wait also succeeds if another server has become the leader meanwhile.
        return None if self.is_on() else NotAnswered(TERM_OVER, may_apply=False)

    async def pause(self, failure_count: int) -> None:
        """Back off exponentially, with jitter, after `failure_count` failures in a row."""
        doublings = min(failure_count - 1, 16)  # far past the longest pause
        longest_s = min(PAUSE_S_MIN * 2**doublings, PAUSE_S_MAX)
        await self.clock.sleep(longest_s * (1 + self.ids.jitter()) / 2)


class LeaderService:
    """A loop for one term: run a pass (`look`), then wait for a change or a timeout.

    Each pass reads the current state, so no change has to be observed as it happens. Work on a
    single record runs under `_guard`, which sets the record aside if the work raises.

    The loop ends the guard's retries after each pass that returns a wait above zero. A service
    that may return zero for a long time must call `end_retries` itself.
    """

    name: ClassVar[str]
    """The service's name in logs, metrics and statuses."""
    tables: tuple[str, ...] = ()
    """The tables whose change starts another pass."""

    def __init__(self, term: LeaderTerm) -> None:
        self._term = term
        self._logger = term.logger
        self._guard = term.guard(self.name)
        self._guard.wake = self.wake
        self._retried: list[Subject] = []
        self._failure_count = 0
        self._waiter: Waiter | None = None
        self._pass_index = 0
        """The last entry that was applied when the current pass began."""

    def first_look_s(self) -> float:
        """Return the delay before the first pass."""
        return 0.0

    def watched_tables(self) -> tuple[str, ...]:
        """Return the tables whose change starts another pass; called before each pass."""
        return self.tables

    async def look(self) -> float | None:
        """Do one pass of the service's work; return the most seconds to wait before the next.

        Return `None` if the pass made no progress: the loop then retries with a back-off.
        """
        raise NotImplementedError

    def clean_up(self) -> None:
        """Release the service's resources when `run` ends, with the term or by an exception."""

    async def run(self) -> None:
        try:
            # A service that is restarted after an exception does not wait for its first pass.
            first_rest_s = 0.0 if self._guard.has_raised else self.first_look_s()
            while True:
                # Watch before reading, so that no change is missed.
                keys = map(table_key, self.watched_tables())
                with self._term.watch.waiter(*keys) as self._waiter:
                    self._retried = self._guard.begin_retries()
                    rest_s: float | None
                    if first_rest_s:
                        rest_s = first_rest_s
                        first_rest_s = 0.0
                    else:
                        rest_s = await self._run_pass()
                    self._guard.note_pass(is_stalled=rest_s is None)
                    if rest_s is None:
                        self._failure_count += 1
                        await self._term.pause(self._failure_count)
                        continue
                    self._failure_count = 0
                    if rest_s > 0:
                        await self.rest(rest_s)
        finally:
            self.clean_up()

    async def _run_pass(self) -> float | None:
        view = self._term.view
        self._pass_index = view.applied_index()
        rest_s = await self.look()
        if rest_s:
            self._guard.end_retries()
        if rest_s is None and break_index(view.state()) > self._pass_index:
            return 0.0  # a restore or a step of the time has voided the pass, which is no failure
        return rest_s

    async def rest(self, rest_s: float) -> None:
        """Wait until `wake` is called or a watched table changes, for at most `rest_s`."""
        assert self._waiter is not None
        await self._waiter.wait(self._term.clock, rest_s)

    def wake(self) -> None:
        """End the rest between passes, so that the next one starts; a back-off is not cut short."""
        if self._waiter is not None:
            self._waiter.wake()

    async def try_to_propose(
        self, command: Command, failure: str, **details: object
    ) -> Outcome | None:
        """Propose a decision of this pass, and return its outcome, which may be a refusal.

        If the proposal failed, as when the term is over or the leader is too busy, or if
        its outcome is unknown, log the message `failure` and return `None`. A later pass can then
        try again. The result is also `None`, with nothing logged, if the decision is void.

        A command that another service has decided brings its own `decided_index`. The earlier of
        the two reads counts.
        """
        read_index = min(command.decided_index or self._pass_index, self._pass_index)
        try:
            outcome = await self._term.propose_decision(command, read_index)
        except (NoLeaderError, OutcomeUnknownError) as error:
            self._logger.warning(failure, error=str(error), **details)
            return None
        return None if outcome == VOID_DECISION else outcome
