"""Watches the cluster's time, and logs each step of it before any other decision."""

import asyncio
from collections.abc import Callable
from typing import Final, override

from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.model.clock_steps import Sighting
from nodestate.model.command import SERVER, RaiseVersion, StepClock
from nodestate.model.outcome import Accepted
from nodestate.model.text import NANOSECONDS
from nodestate.model.versions import CLOCK_STEPS_VERSION
from nodestate.replication.watched_time import WatchedTime
from nodestate.server.leader.term import LeaderService, LeaderTerm

LOOK_S: Final = 1.0
NOT_LOGGED: Final = "step of the cluster's time not logged"


class StepWatcher(LeaderService):
    """Reads the time each second, and before each decision of another service."""

    name = "clock"

    def __init__(
        self, term: LeaderTerm, watched: WatchedTime, known_version: Callable[[], int]
    ) -> None:
        super().__init__(term)
        self._watched = watched
        self._known_version = known_version
        self._turn = asyncio.Lock()

    @override
    async def look(self) -> float | None:
        try:
            await self.log_step()
        except NoLeaderError as error:
            self._logger.warning(NOT_LOGGED, error=str(error))
            return None
        return LOOK_S

    async def log_step(self) -> None:
        """Log the step that the time has made, if any; raises `NoLeaderError` if that fails."""
        async with self._turn:
            try:
                await self._log_unless_logged()
            except OutcomeUnknownError as error:
                # The caller's own decision is certainly not in the log.
                raise NoLeaderError(NOT_LOGGED) from error

    async def _log_unless_logged(self) -> None:
        term = self._term
        watched = self._watched
        # The time may make yet another step while one is logged.
        while not watched.advance():
            # Until all servers know steps, a step waits, and decisions go on.
            version = max(term.view.state().version, self._known_version())
            must_wait = version < CLOCK_STEPS_VERSION
            if must_wait and watched.noted is not None:
                return
            before = await watched.before_step()
            if before is None or must_wait:
                return
            if term.view.state().version < CLOCK_STEPS_VERSION:
                # `VersionRaiser` would race with the decisions that the step must precede.
                await self._raise_version()
            await self._propose_step(before)

    async def _raise_version(self) -> None:
        now_ns = self._term.clock.now_ns()
        version = CLOCK_STEPS_VERSION
        await self._term.propose(
            RaiseVersion(at_ns=now_ns, asked_by=SERVER, version=version)
        )
        self._logger.info("state version raised", version=version)

    async def _propose_step(self, before: Sighting) -> None:
        command = StepClock(
            at_ns=self._term.clock.now_ns(),
            asked_by=SERVER,
            decided_index=self._term.view.applied_index(),
            before_index=before.applied_index,
            before_ns=before.at_ns,
        )
        if isinstance(await self._term.propose(command), Accepted):
            by_s = round((command.at_ns - before.at_ns) / NANOSECONDS)
            self._logger.info("cluster's time has made a step", by_s=by_s)
