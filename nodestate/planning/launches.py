"""Computes when a periodic job launches next, or why it does not launch."""

from typing import Final, NamedTuple

from nodestate.languages.cron import (
    YEARS,
    find_zone,
    next_launch_s,
    spec_fault,
    utc_offset_s,
)
from nodestate.model.job import Job
from nodestate.model.set_aside import SET_ASIDE, reasons_in
from nodestate.model.steps import Steps
from nodestate.model.text import NANOSECONDS, NO_TIME, LocalTimestamp, Timestamp

LAUNCHER: Final = "launcher"
"""The name of the leader's service that launches periodic jobs."""
NO_TIME_LEFT: Final = f"no time before {YEARS.stop} matches its cron specs"


class NextLaunch(NamedTuple):
    """The time of a job's next launch, in the job's time zone, or the reason why there is none."""

    at: Timestamp = NO_TIME
    reason: str = ""


def expected_launch(job: Job, now_ns: int) -> Steps[NextLaunch]:
    """Return a stored job's next launch; there is none while the launcher has set the job aside."""
    if job.launches and (reason := reasons_in(job.status_description).get(LAUNCHER)):
        return NextLaunch(reason=f"{SET_ASIDE}: {reason}")
    return (yield from next_launch(job, now_ns))


def next_launch(job: Job, after_ns: int) -> Steps[NextLaunch]:
    """Return the job's first launch after `after_ns`, or the reason why there is none."""
    periodic = job.periodic
    if periodic is None:
        return NextLaunch(reason="not periodic")
    if job.stop:
        return NextLaunch(reason="job stopped")
    if job.is_parameterized:
        return NextLaunch(reason="its dispatched children are periodic")
    if not job.launches:
        return NextLaunch(reason="not enabled")
    zone = find_zone(periodic.time_zone)
    if zone is None:  # the server that accepted the job knew other time zones
        return NextLaunch(reason=f"unknown time zone {periodic.time_zone}")
    try:
        at_s = yield from next_launch_s(
            periodic.all_specs, zone, after_ns // NANOSECONDS
        )
    except ValueError:
        if fault := next(filter(None, map(spec_fault, periodic.all_specs)), ""):
            return NextLaunch(reason=f"invalid cron spec: {fault}")
        raise
    if at_s is None:
        return NextLaunch(reason=NO_TIME_LEFT)
    return NextLaunch(LocalTimestamp(at_s * NANOSECONDS, utc_offset_s(zone, at_s)))
