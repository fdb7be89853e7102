"""The launcher: proposes the children of periodic jobs when they are due.

Each periodic job has a replicated cursor: the time after which its next launch is due. So a new
leader goes on where the last one stopped. A launch names the cursor that it was computed from,
and the state machine skips the launch if that cursor has moved. So each launch happens exactly
once.
"""

import math
from bisect import bisect_left, insort
from collections.abc import Iterable, Sequence
from typing import Final, override

from nodestate.clock import in_slices
from nodestate.errors import TextError
from nodestate.fsm.state import JOBS, LAUNCH_CURSORS, State
from nodestate.model.batch import LaunchCursor
from nodestate.model.command import SERVER, Launch, LaunchJobs
from nodestate.model.job import JobKey, job_text
from nodestate.model.outcome import Accepted
from nodestate.model.steps import Steps
from nodestate.model.text import NANOSECONDS
from nodestate.planning.guard import Guard, Subject, of_job
from nodestate.planning.launches import LAUNCHER, NO_TIME_LEFT, next_launch
from nodestate.server.leader.term import IDLE_S_MAX, LeaderService, LeaderTerm

LAUNCHES_PER_COMMAND_MAX: Final = 32
"""Bounds the time to apply an entry: every server makes a job and an evaluation per launch."""
CURSOR_AHEAD_S_MAX: Final = 600
"""A cursor further in the future was moved by a wrong clock, and is not waited for."""
REST_S_MIN: Final = 0.001


class Timetable:
    """The time of each periodic job's next launch.

    A pass handles only the jobs whose cursor has moved, or whose launch is due.
    """

    def __init__(self, guard: Guard) -> None:
        self._guard = guard
        self._generation: int | None = None
        self._next_index = 0
        self._now_s = 0
        self._reached_at_s = math.inf
        """When the first cursor that was too far ahead comes within `CURSOR_AHEAD_S_MAX`.

        The timetable is rebuilt then, because the wrong clock may have been this server's."""
        self._due: list[tuple[int, str]] = []
        self._entries: dict[str, tuple[int, LaunchCursor]] = {}

    @property
    def first_due_s(self) -> int | None:
        return self._due[0][0] if self._due else None

    def follow(
        self, state: State, now_s: int, retried: Iterable[JobKey]
    ) -> Steps[None]:
        """Compute the next launch of each job whose cursor has moved since the last call.

        The jobs in `retried` are computed again too. After a restore, or after the clock was set
        far back, for example, all jobs are. A job that is set aside gets no launch. If a cursor
        is more than `CURSOR_AHEAD_S_MAX` in the future, the next launch is computed from `now_s`
        instead.
        """
        is_restored = state.generation != self._generation
        is_clock_back = now_s < self._now_s - CURSOR_AHEAD_S_MAX
        # The entry of a removed cursor stays until it is due. Rebuild when most entries are such.
        is_stale = len(self._entries) > 2 * len(state.launch_cursors)
        is_cursor_reached = now_s >= self._reached_at_s
        if is_restored or is_clock_back or is_stale or is_cursor_reached:
            self._generation = state.generation
            self._next_index = 0
            self._due = []
            self._entries = {}
            self._now_s = now_s
            self._reached_at_s = math.inf
        self._now_s = max(self._now_s, now_s)
        moves = state.launch_cursor_moves
        moved = moves[bisect_left(moves, (self._next_index, "")) :]
        names = [name for _, name in moved]
        names += map(job_text, retried)
        for name in names:
            self._forget(name)
            cursor = state.launch_cursors.get(name)
            if cursor is None or self._guard.skips(_subject_of(cursor)):
                continue
            counts_at_s = cursor.after_s - CURSOR_AHEAD_S_MAX
            is_ahead = counts_at_s > now_s
            if is_ahead:
                self._reached_at_s = min(self._reached_at_s, counts_at_s)
            with self._guard.around(_subject_of(cursor)):
                after_s = now_s if is_ahead else cursor.after_s
                due_s = yield from _next_s(state, cursor, after_s)
                if due_s is not None:
                    self._entries[name] = due_s, cursor
                    insort(self._due, (due_s, name))
        if moved:
            last_move_index, _ = moved[-1]
            self._next_index = last_move_index + 1

    def launches(self, state: State, now_s: int) -> Steps[list[Launch]]:
        """Return the earliest due launches, at most `LAUNCHES_PER_COMMAND_MAX`.

        A launch stays due until its cursor moves. It carries its planned time, but several
        missed launches of one job become a single launch at `now_s`.
        """
        found: list[Launch] = []
        while len(found) < min(len(self._due), LAUNCHES_PER_COMMAND_MAX):
            yield
            due_s, name = self._due[len(found)]
            if due_s > now_s:
                break
            _, cursor = self._entries[name]
            subject = _subject_of(cursor)
            if state.launch_cursors.get(name) != cursor or self._guard.skips(subject):
                self._forget(name)
                continue
            with self._guard.around(subject):
                later_s = yield from _next_s(state, cursor, due_s)
                are_several = later_s is not None and later_s <= now_s
                found.append(Launch(cursor, now_s if are_several else due_s))
        return found

    def _forget(self, name: str) -> None:
        entry = self._entries.pop(name, None)
        if entry is not None:
            due_s, _ = entry
            del self._due[bisect_left(self._due, (due_s, name))]


def _subject_of(cursor: LaunchCursor) -> Subject:
    return of_job(JobKey((cursor.namespace, cursor.job_id)))


def _next_s(state: State, cursor: LaunchCursor, after_s: int) -> Steps[int | None]:
    """Return the time of the job's first launch after `after_s`, `None` if there is none.

    Raises `TextError` if this server cannot read the job's timetable.
    """
    job = state.jobs[JobKey((cursor.namespace, cursor.job_id))]
    at, reason = yield from next_launch(job, after_s * NANOSECONDS)
    if reason == NO_TIME_LEFT:
        return None
    if reason:
        raise TextError(reason)
    return at.ns // NANOSECONDS


class Launcher(LeaderService):
    """The leader's service that launches periodic jobs when they are due."""

    name = LAUNCHER
    tables: tuple[str, ...] = (LAUNCH_CURSORS,)

    def __init__(self, term: LeaderTerm) -> None:
        super().__init__(term)
        self._timetable = Timetable(self._guard)

    @override
    async def look(self) -> float | None:
        term = self._term
        timetable = self._timetable
        state = term.view.state()
        now_s = term.clock.now_ns() // NANOSECONDS
        retried = [key for table, key in self._retried if table == JOBS]
        await in_slices(timetable.follow(state, now_s, retried), term.clock)
        now_s = term.clock.now_ns() // NANOSECONDS
        launches = await in_slices(timetable.launches(state, now_s), term.clock)
        if launches:
            are_written = await self._guard.each(
                launches, lambda one: _subject_of(one.seen), self._launch
            )
            if not are_written:
                return None
        if len(launches) < LAUNCHES_PER_COMMAND_MAX:
            self._guard.end_retries()
        if launches:
            return 0.0
        if timetable.first_due_s is None:
            return IDLE_S_MAX
        left_ns = timetable.first_due_s * NANOSECONDS - term.clock.now_ns()
        return min(IDLE_S_MAX, max(left_ns / NANOSECONDS, REST_S_MIN))

    async def _launch(self, launches: Sequence[Launch]) -> bool:
        command = LaunchJobs(
            at_ns=self._term.clock.now_ns(),
            asked_by=SERVER,
            launches=tuple(launches),
            seed=self._term.ids.new_seed(),
        )
        outcome = await self.try_to_propose(command, "periodic jobs not launched")
        return isinstance(outcome, Accepted)
