"""Defines the scenes from which the search plays its stories, which are sequences of events.

A scene is a tiny cluster with a job, the possible events, and a limit on a story's length.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from itertools import product

from tests.planning.stories.events import (
    JOB_EVENTS,
    NODE_EVENTS,
    TASK_EVENTS,
    alloc_stop,
    back,
    boot,
    cancel_drain,
    close,
    drain,
    end,
    end_unheard,
    fail,
    fail_copy,
    force_drain,
    hour,
    long_silence,
    minute,
    promote,
    purge,
    purge_and_run,
    reopen,
    scale,
    scale_and_update,
    shut_down,
    shut_down_for_good,
    silence,
    stop_and_run,
    timer,
    update,
    update_in_place,
    update_to_fail,
)


@dataclass(frozen=True)
class Scene:
    name: str
    events: tuple[Callable, ...]
    depth: int
    """The maximum number of events in a story.

    The test run for a release plays one more event, and takes 5 to 20 times as long.
    """
    depth_max: float = math.inf
    """A limit on the depth for a release, in a scene where one more event would take too long."""
    rooms: tuple[int, ...] = (1, 1, 1)
    """How many allocations each of the nodes A, B and C has room for."""
    count: int = 2
    counts: tuple[int, ...] = (1, 2)
    """The counts that the job can be scaled to."""
    is_batch: bool = False
    is_sticky: bool = False
    migrates: bool = False
    nomads_node: int | None = None
    """The node, if any, whose agent is Nomad's, and so exchanges no disk with the others."""
    is_apart: bool = False
    """Whether `distinct_property` allows each node only one instance."""
    has_system_job: bool = False
    has_canary: bool = False
    has_update: bool = False
    """Whether the group has an `update` block, so that a failed deployment reschedules nothing."""
    has_attempts: bool = True
    may_disconnect: bool = False
    stops_when_cut_off: bool = False
    """Whether the group has `stop_on_client_after`."""
    has_races: bool = False

    @property
    def has_job_events(self):
        return any(kind in JOB_EVENTS for kind in self.events)


GROUPS = {
    "service": {},
    "sticky": {"is_sticky": True},
    "migrate": {"is_sticky": True, "migrates": True},
    "batch": {"is_batch": True},
}
SILENCES = {
    "plain": {},
    "disconnects": {"may_disconnect": True},
    "cut-off": {"stops_when_cut_off": True},
}


DEEP = "service-plain"
"""The scene of nodes that is played with three events without `--release` too."""


def _of_nodes(name, **fields):
    """Return a scene in which all events of nodes and tasks meet in races."""
    return Scene(
        f"nodes-{name}",
        (*NODE_EVENTS, *TASK_EVENTS, timer),
        depth=3 if name == DEEP else 2,
        depth_max=3,
        has_races=True,
        **({"rooms": (2, 1)} | fields),
    )


_OF_NODES = (
    *(
        _of_nodes(f"{group}-{silence}", **GROUPS[group], **SILENCES[silence])
        for group, silence in product(GROUPS, SILENCES)
    ),
    _of_nodes("service-system", has_system_job=True),
    _of_nodes("batch-once", is_batch=True, has_attempts=False),
    _of_nodes("batch-migrate", is_batch=True, **GROUPS["migrate"]),
    _of_nodes(
        "migrate-mixed", rooms=(1, 1, 1), count=1, nomads_node=1, **GROUPS["migrate"]
    ),
)


def _of_jobs(name, **fields):
    """Return a scene in which each change of the job races with each other event."""
    events = (*JOB_EVENTS, *NODE_EVENTS, *TASK_EVENTS, timer)
    return Scene(f"jobs-{name}", events, depth=2, depth_max=2, has_races=True, **fields)


_OF_JOBS = (
    *(_of_jobs(name, **fields) for name, fields in GROUPS.items()),
    _of_jobs("canary", has_canary=True),
)
_DEEPER = (
    Scene(
        "migrate-moves",
        (
            drain,
            force_drain,
            cancel_drain,
            close,
            reopen,
            fail_copy,
            alloc_stop,
            purge,
            timer,
        ),
        depth=4,
        count=1,
        **GROUPS["migrate"],
    ),
    Scene(
        "migrate-changes",
        (
            scale,
            update,
            stop_and_run,
            purge_and_run,
            drain,
            fail_copy,
            shut_down_for_good,
            timer,
        ),
        depth=3,
        **GROUPS["migrate"],
    ),
    Scene(
        "migrate-full",
        (drain, cancel_drain, scale, timer),
        depth=3,
        rooms=(1, 1),
        **GROUPS["migrate"],
    ),
    Scene(
        "migrate-races",
        (drain, force_drain, cancel_drain, close, scale, alloc_stop, purge, timer),
        depth=2,
        depth_max=3,
        rooms=(1, 1),
        count=1,
        has_races=True,
        **GROUPS["migrate"],
    ),
    Scene(
        "migrate-apart",
        (drain, close, reopen, fail, timer),
        depth=3,
        rooms=(1, 1),
        is_apart=True,
        **GROUPS["migrate"],
    ),
    Scene(
        "migrate-failures",
        (update_to_fail, drain, fail, fail_copy, timer),
        depth=4,
        rooms=(1, 1),
        count=1,
        has_update=True,
        has_system_job=True,
        **GROUPS["migrate"],
    ),
    Scene(
        "batch-unheard-ends",
        (end_unheard, end, force_drain, back, minute),
        depth=3,
        rooms=(1, 1),
        is_batch=True,
    ),
    Scene(
        "canary-shutdowns",
        (update, promote, alloc_stop, force_drain, shut_down, boot),
        depth=3,
        rooms=(1, 1, 2),
        has_canary=True,
        has_races=True,
    ),
    Scene(
        "service-no-attempts",
        (scale, update, silence, back, fail),
        depth=3,
        has_attempts=False,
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
        (scale, update, shut_down, boot, drain, fail, hour),
        depth=3,
        is_sticky=True,
    ),
    Scene(
        "service-shutdowns",
        (scale, update, shut_down, boot, purge, hour),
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
        "batch-disconnects",
        (scale, long_silence, back, end, fail, hour),
        depth=3,
        is_batch=True,
        may_disconnect=True,
    ),
    Scene(
        "batch-shutdowns",
        (scale, shut_down, boot, drain, end, fail, hour),
        depth=3,
        is_batch=True,
        is_sticky=True,
    ),
)
"""Scenes with few kinds of events, in which the search gets further than in the generated ones."""
SCENES = {one.name: one for one in (*_OF_NODES, *_OF_JOBS, *_DEEPER)}
