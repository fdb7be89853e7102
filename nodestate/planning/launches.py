"""When a periodic job launches next."""

from nodestate.cron import find_zone, next_launch_s, utc_offset_s
from nodestate.model.job import Job
from nodestate.model.text import NANOSECONDS, NO_TIME, LocalTimestamp, Timestamp
from nodestate.planning.steps import Steps


def next_launch(job: Job, after_ns: int) -> Steps[Timestamp]:
    """Return the first launch after a time, in the job's zone; `NO_TIME` if there is none."""
    if job.periodic is None or not job.launches:
        return NO_TIME
    zone = find_zone(job.periodic.time_zone)
    if zone is None:
        return NO_TIME
    at_s = yield from next_launch_s(
        job.periodic.all_specs, zone, after_ns // NANOSECONDS
    )
    if at_s is None:
        return NO_TIME
    return LocalTimestamp(at_s * NANOSECONDS, utc_offset_s(zone, at_s))
