"""Defines the scenes from which the search plays its stories, which are sequences of events.

A scene is a tiny cluster with a job, the possible events, and a limit on a story's length.
"""

from collections.abc import Callable
from dataclasses import dataclass

from tests.planning.stories.events import (
    alloc_stop,
    back,
    close,
    drain,
    end,
    fail,
    force_drain,
    hour,
    long_silence,
    minute,
    promote,
    purge,
    purge_and_run,
    reboot,
    reopen,
    scale,
    scale_and_update,
    silence,
    stop_and_run,
    update,
    update_in_place,
)


@dataclass(frozen=True)
class Scene:
    name: str
    events: tuple[Callable, ...]
    depth: int
    """The maximum number of events in a story.

    The test run for a release plays one more event, and takes five times as long.
    """
    rooms: tuple[int, ...] = (1, 1, 1)
    """How many allocations each of the nodes A, B and C has room for."""
    count: int = 2
    counts: tuple[int, ...] = (1, 2)
    """The counts that the job can be scaled to."""
    is_batch: bool = False
    is_sticky: bool = False
    has_canary: bool = False
    has_attempts: bool = True
    may_disconnect: bool = False
    stops_when_cut_off: bool = False
    """Whether the group has `stop_on_client_after`."""
    has_races: bool = False


_SCENES = (
    Scene(
        "service",
        (scale, update, drain, silence, back, purge, end, fail, minute),
        depth=2,
    ),
    Scene(
        "service-no-attempts",
        (scale, update, silence, back, fail),
        depth=3,
        has_attempts=False,
    ),
    Scene(
        "service-races",
        (scale, update, drain, silence, back, fail),
        depth=2,
        has_races=True,
    ),
    Scene(
        "service-disconnects",
        (scale, update, drain, silence, back, fail, minute, hour),
        depth=3,
        may_disconnect=True,
    ),
    Scene(
        "service-reconnects",
        (update_in_place, long_silence, back),
        depth=5,
        rooms=(1, 2),
        may_disconnect=True,
    ),
    Scene(
        "service-cut-off",
        (scale, update, stop_and_run, drain, silence, back, fail, minute),
        depth=3,
        stops_when_cut_off=True,
    ),
    Scene(
        "sticky-three",
        (scale, stop_and_run, force_drain, reopen),
        depth=4,
        count=3,
        counts=(1, 2, 3),
        is_sticky=True,
    ),
    Scene(
        "sticky-failures",
        (scale, update, silence, back, fail, minute),
        depth=3,
        rooms=(1, 1),
        is_sticky=True,
    ),
    Scene(
        "sticky-races",
        (scale, silence, back),
        depth=3,
        count=3,
        counts=(1, 2, 3),
        is_sticky=True,
        has_races=True,
    ),
    Scene(
        "sticky-reconnects",
        (close, reopen, drain, long_silence, back),
        depth=5,
        rooms=(1, 1),
        count=1,
        is_sticky=True,
        may_disconnect=True,
    ),
    Scene(
        "sticky-closed-nodes",
        (scale_and_update, close, reopen, drain, alloc_stop),
        depth=5,
        rooms=(1, 1),
        counts=(1,),
        is_sticky=True,
    ),
    Scene(
        "sticky-shutdowns",
        (scale, update, reboot, drain, fail, hour),
        depth=3,
        is_sticky=True,
    ),
    Scene(
        "service-shutdowns",
        (scale, update, reboot, purge, hour),
        depth=3,
        rooms=(1, 1),
    ),
    Scene(
        "canary-one",
        (update, promote, silence, back),
        depth=6,
        rooms=(1, 1),
        count=1,
        has_canary=True,
    ),
    Scene(
        "canary-two",
        (scale, update, promote, drain, long_silence, back, fail, hour),
        depth=3,
        rooms=(1, 1, 2),
        has_canary=True,
        may_disconnect=True,
    ),
    Scene(
        "canary-purges",
        (purge_and_run, update, promote, drain, silence, back),
        depth=2,
        has_canary=True,
        has_races=True,
    ),
    Scene(
        "batch",
        (scale, update, stop_and_run, force_drain, silence, back, end, fail, minute),
        depth=3,
        is_batch=True,
    ),
    Scene(
        "batch-no-attempts",
        (scale, force_drain, reopen, purge, end, fail),
        depth=2,
        count=3,
        counts=(1, 2, 3),
        is_batch=True,
        has_attempts=False,
    ),
    Scene(
        "batch-races",
        (scale, update, drain, silence, back, end),
        depth=2,
        rooms=(1, 2),
        is_batch=True,
        has_races=True,
    ),
    Scene(
        "batch-disconnects",
        (scale, long_silence, back, end, fail, hour),
        depth=3,
        is_batch=True,
        may_disconnect=True,
    ),
    Scene(
        "batch-shutdowns",
        (scale, reboot, drain, end, fail, hour),
        depth=3,
        is_batch=True,
        is_sticky=True,
    ),
)
SCENES = {one.name: one for one in _SCENES}
