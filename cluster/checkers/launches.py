"""Checks the launches of periodic jobs, entry by entry, without any code of the launcher.

The lab's periodic jobs are due at each second that is a multiple of some number. Times are the
entries' own timestamps, which jump when a majority of the clocks jumps.
"""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from nodestate.fsm.state import State
from nodestate.model.batch import LaunchCursor
from nodestate.model.command import Command, LaunchJobs
from nodestate.model.event import Event, JobRegistered, LaunchCursorMoved
from nodestate.model.job import Job, JobKey
from nodestate.model.text import NANOSECONDS

LAUNCHED_ONCE: Final = "each launch happens exactly once"
GO_ON: Final = "launches go on"
LAUNCHED: Final = "children launched"
SILENT_S_MAX: Final = 30
"""How long the log may grow while a periodic job's launch cursor does not advance."""
STEP_NS_MAX: Final = NANOSECONDS
"""The maximum time that one gap between two entries adds towards `SILENT_S_MAX`. It is limited
because there may have been no leader during the gap."""
JUMP_NS_MIN: Final = 60 * NANOSECONDS
_EVERY: Final = re.compile(r"\*/(\d+)( \*){6}")


class LaunchJudge:
    """Checks that periodic jobs keep launching, and that each launch happens exactly once.

    The launched child jobs are counted in `counts`.
    """

    def __init__(self, counts: Counter[str]) -> None:
        self._counts = counts
        self._children: set[JobKey] = set()
        self._silent_ns: dict[JobKey, int] = {}
        self._latest_ns = 0

    def observe(
        self, command: Command, before: State, events: Sequence[Event]
    ) -> Iterator[tuple[str, str]]:
        """Yield the promises that an entry breaks, each with a description."""
        yield from ((GO_ON, text) for text in self._silences(command.at_ns, before))
        if not isinstance(command, LaunchJobs):
            return
        children = [one.job for one in events if isinstance(one, JobRegistered)]
        self._counts[LAUNCHED] += len(children)
        for child in children:
            if child.key in self._children:
                yield LAUNCHED_ONCE, f"{child.id} is launched again"
            self._children.add(child.key)
        for event in events:
            if isinstance(event, LaunchCursorMoved):
                self._silent_ns[_job_key(event.cursor)] = 0
                faults = _faults_of(event.cursor, command.at_ns, before, children)
                yield from ((LAUNCHED_ONCE, text) for text in faults)

    def _silences(self, at_ns: int, state: State) -> Iterator[str]:
        # Servers stamp their commands, which reach the log a little out of order.
        passed_ns = at_ns - self._latest_ns
        if passed_ns > 0 or passed_ns < -JUMP_NS_MIN:
            self._latest_ns = at_ns
        step_ns = min(max(passed_ns, 0), STEP_NS_MAX)
        # A job's launches are expected until it is stopped, even if its launch cursor has vanished.
        self._silent_ns = {
            key: self._silent_ns.get(key, 0) + step_ns
            for key in (*self._silent_ns, *map(_job_key, state.launch_cursors.values()))
            if (job := state.job(key)) is not None and not job.stop
        }
        for (_, job_id), silent_ns in self._silent_ns.items():
            if silent_ns > SILENT_S_MAX * NANOSECONDS >= silent_ns - step_ns:
                yield f"{job_id} has not been launched for {SILENT_S_MAX} s"


def _job_key(cursor: LaunchCursor) -> JobKey:
    return JobKey((cursor.namespace, cursor.job_id))


def _faults_of(
    moved: LaunchCursor, at_ns: int, before: State, children: Sequence[Job]
) -> Iterator[str]:
    """Check that one launch of a periodic job has the right time, and makes the right child job."""
    parent = before.jobs[_job_key(moved)]
    assert parent.periodic is not None
    every = _EVERY.fullmatch(parent.periodic.spec)
    assert every is not None, "the lab has no other timetable"
    every_s, now_s, at_s = int(every[1]), at_ns // NANOSECONDS, moved.after_s
    (last_s,) = (
        one.after_s for one in before.launch_cursors.values() if one.job_id == parent.id
    )
    due_s = last_s - last_s % every_s + every_s
    # Several missed launches are merged into one. A launch cursor that a wrong clock has set in the
    # future is discarded.
    are_several = due_s + every_s <= at_s
    is_clock_back = (last_s - at_s) * NANOSECONDS > JUMP_NS_MIN
    if at_s > now_s:
        yield f"{parent.id} is launched for {at_s}, {at_s - now_s} s early"
    elif not (at_s == due_s or are_several or is_clock_back):
        yield f"{parent.id} is launched for {at_s}, and was due at {due_s}"
    earlier = [one for one in before.jobs.values() if one.parent_id == parent.id]
    is_held = parent.periodic.prohibit_overlap and any(
        _is_live(before, one) for one in earlier
    )
    child_id = f"{parent.id}/periodic-{at_s}"
    is_there = any(one.id == child_id for one in earlier)
    made = [one.id for one in children if one.parent_id == parent.id]
    if made != ([] if is_held or is_there else [child_id]):
        beside = ", beside a child that has not ended" if is_held else ""
        yield f"the launch of {parent.id} for {at_s} makes {made}{beside}"


def _is_live(state: State, child: Job) -> bool:
    return not (
        all(one.is_client_terminal for one in state.allocations_of(child.key))
        and all(one.is_terminal for one in state.evaluations_of(child.key))
    )
