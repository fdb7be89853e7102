"""One term of leadership, and the loop that each of its services runs."""

from dataclasses import dataclass
from typing import Final

from structlog.typing import FilteringBoundLogger

from nodestate.clock import Clock, IdSource
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.model.command import Command
from nodestate.model.outcome import Outcome
from nodestate.model.text import NANOSECONDS
from nodestate.ports import Proposer, StateView
from nodestate.settings import ServerConfig
from nodestate.watch import Waiter, Watch, WatchKey

PAUSE_S_MIN: Final = 0.1
PAUSE_S_MAX: Final = 5.0
CLOCK_JUMP_NS_MIN: Final = 60 * NANOSECONDS
CLOCK_DISTRUST_S: Final = 3600.0
"""For how long a forward jump of the wall clock is ignored."""


@dataclass(frozen=True, kw_only=True, slots=True)
class LeaderTerm:
    """One term in which this server leads, and the means to use it."""

    number: int
    config: ServerConfig
    proposer: Proposer
    view: StateView
    watch: Watch
    clock: Clock
    ids: IdSource
    logger: FilteringBoundLogger

    async def propose(self, command: Command) -> Outcome:
        """Propose for this term alone: once it is over, `NoLeaderError`.

        Raises `OutcomeUnknownError` if the command may still be applied later.
        """
        return await self.proposer.propose_as_leader(
            command, term=self.number, deadline_s=self.config.propose_timeout_s
        )

    async def pause(self, failure_count: int) -> None:
        """Wait after the so-manieth failure in a row: longer each time, within bounds."""
        doublings = min(failure_count - 1, 16)  # far past the longest pause
        longest_s = min(PAUSE_S_MIN * 2**doublings, PAUSE_S_MAX)
        await self.clock.sleep(longest_s * (1 + self.ids.jitter()) / 2)


class LeaderService:
    """Looks at what there is to do, does it, and waits; for one term.

    Each look goes by the state as it is then, so that nothing depends on having seen every
    change, and a new leader just goes on.
    """

    def __init__(self, term: LeaderTerm) -> None:
        self._term = term
        self._logger = term.logger
        self._failure_count = 0
        self._waiter: Waiter | None = None
        self.trust_clock()

    def trust_clock(self) -> None:
        """Take the wall clock as right; `trusted_now_ns` measures jumps from here."""
        self._trusted = self._term.clock.now_ns(), self._term.clock.monotonic_s()

    def trusted_now_ns(self) -> int:
        """Return the wall time, without a forward jump of the last `CLOCK_DISTRUST_S`.

        For what may happen late but cannot be undone: removing records, failing
        deployments. A jump that lasts is taken for a correction of the clock.
        """
        now_ns, now_s = self._term.clock.now_ns(), self._term.clock.monotonic_s()
        then_ns, then_s = self._trusted
        expected_ns = then_ns + round((now_s - then_s) * NANOSECONDS)
        has_jumped = now_ns - expected_ns > CLOCK_JUMP_NS_MIN
        if has_jumped and now_s - then_s < CLOCK_DISTRUST_S:
            return expected_ns
        self._trusted = now_ns, now_s
        return now_ns

    def first_look_s(self) -> float:
        """Return after how many seconds of the term the first look is due."""
        return 0.0

    def watched(self) -> tuple[WatchKey, ...]:
        """Return the keys that call for another look when they are touched."""
        return ()

    async def look(self) -> float | None:
        """Do what there is to do, and return in how many seconds to look again, if not woken.

        `None` says that it failed: the next look comes after a pause, a longer one each time.
        """
        raise NotImplementedError

    async def run(self) -> None:
        """Look again and again, for ever."""
        first_rest_s = self.first_look_s()
        while True:
            # Whatever changes from here on is seen by this look, or calls for the next one.
            with self._term.watch.waiter(*self.watched()) as self._waiter:
                rest_s, first_rest_s = first_rest_s or await self.look(), 0.0
                if rest_s is None:
                    self._failure_count += 1
                    await self._term.pause(self._failure_count)
                    continue
                self._failure_count = 0
                if rest_s > 0:
                    await self.rest(rest_s)

    async def rest(self, rest_s: float) -> None:
        """Wait until woken, at most for so long."""
        assert self._waiter is not None
        timer = self._term.clock.call_later(rest_s, self.wake)
        try:
            await self._waiter.wait_until_woken()
        finally:
            timer.cancel()

    def wake(self) -> None:
        """Have it look again now."""
        if self._waiter is not None:
            self._waiter.wake()

    async def try_to_propose(
        self, command: Command, failure: str, **details: object
    ) -> Outcome | None:
        """Propose; if that fails, log `failure` and return `None`: a later look does it."""
        try:
            return await self._term.propose(command)
        except (NoLeaderError, OutcomeUnknownError) as error:
            self._logger.warning(failure, error=str(error), **details)
            return None
