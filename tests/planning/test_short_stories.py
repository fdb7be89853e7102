"""Tests that every short sequence of events in a tiny cluster keeps the manual's promises.

The parts are in `stories/`. To search deeper, print what `distinct(search(scene, depth))` yields.
"""

import tomllib
from dataclasses import replace
from itertools import combinations_with_replacement
from pathlib import Path

import pytest

from nodestate.fsm import firm_marks, holds, plans
from nodestate.model.versions import LATEST_VERSION
from nodestate.planning import drains
from tests.planning.stories import events
from tests.planning.stories.judge import Promise
from tests.planning.stories.scenes import SCENES
from tests.planning.stories.search import (
    AFTER_DRAINER,
    BEFORE_COMMIT,
    distinct,
    replay,
    search,
)

STORIES = Path(__file__).parent / "stories"
SETTLED = tomllib.loads((STORIES / "settled.toml").read_text())["story"]


def searches():
    for name, scene in SCENES.items():
        yield pytest.param(
            name, scene.depth, id=f"short-{name}", marks=pytest.mark.slow
        )
        if scene.depth < scene.depth_max:
            yield pytest.param(
                name, scene.depth + 1, id=f"longer-{name}", marks=pytest.mark.release
            )


@pytest.mark.parametrize(("name", "depth"), list(searches()))
def test_every_short_sequence_of_events_keeps_the_documented_scheduling_guarantees(
    name, depth
):
    found = list(distinct(search(SCENES[name], depth)))

    if found:
        pytest.fail("\n".join(map(str, found)), pytrace=False)


@pytest.mark.slow
@pytest.mark.parametrize("settled", SETTLED, ids=lambda one: one["name"])
def test_a_recorded_long_sequence_of_events_keeps_the_documented_scheduling_guarantees(
    settled,
):
    scene = SCENES[settled["scene"]]
    scene = replace(scene, rooms=tuple(settled.get("rooms", scene.rooms)))

    _, found = replay(scene, settled["story"])

    assert found is None, found


@pytest.mark.slow
def test_every_pair_of_node_events_meets_in_a_race():
    scene = SCENES["nodes-service-plain"]
    raced = set()

    def note(story, step):
        if len(step.kinds) == 2:
            raced.add(frozenset(step.kinds))
        return len(story) < scene.depth_max  # the other test plays the longest stories

    list(search(scene, scene.depth_max, note))

    pairs = set(map(frozenset, combinations_with_replacement(events.NODE_EVENTS, 2)))
    assert [[kind.__name__ for kind in one] for one in pairs - raced] == []


def test_every_kind_of_event_is_in_the_generated_scenes():
    """A new kind must be listed, or it would meet no other in a race."""
    kinds = {
        kind
        for name, kind in vars(events).items()
        if getattr(kind, "__module__", "") == events.__name__ and name[0] != "_"
    }

    assert kinds - set(events.TAKING_TIME) == set(SCENES["jobs-service"].events)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("guards", "name", "kinds", "promise", "race"),
    [
        pytest.param(
            [(plans, "RECONNECTED_WORK_VERSION")],
            "nodes-service-disconnects",
            (events.silence, events.timer, events.back_with_report),
            Promise.ONCE,
            BEFORE_COMMIT,
            id="a plan replaces work that has reconnected",
        ),
        pytest.param(
            [
                (firm_marks, "FIRM_MARKS_VERSION"),
                (holds, "FIRM_MARKS_VERSION"),
                (holds, "DRAINED_SHUTDOWNS_VERSION"),
            ],
            "nodes-service-plain",
            (events.force_drain, events.shut_down, events.boot),
            Promise.SENT_AWAY,
            AFTER_DRAINER,
            id="a shutdown keeps drained work",
        ),
        pytest.param(
            [(drains, "DRAINED_FAILURES_VERSION")],
            "migrate-failures",
            (events.update_to_fail, events.drain),
            Promise.DRAINED,
            "",
            id="a drain waits for a failed deployment",
        ),
        pytest.param(
            [(drains, "NEEDED_ROOM_VERSION")],
            "migrate-races",
            (events.drain, events.close),
            Promise.RUNS_ON,
            BEFORE_COMMIT,
            id="a drain stops a holder whose room has just gone",
        ),
    ],
)
def test_the_search_finds_a_fault_whose_mend_is_switched_off(
    monkeypatch, guards, name, kinds, promise, race
):
    for module, guard in guards:
        monkeypatch.setattr(module, guard, LATEST_VERSION + 1)
    scene = SCENES[name]

    # These stories are among those of the whole scene.
    found = search(scene, 3, lambda _, step: set(step.kinds) <= set(kinds))

    assert any(x.promise == promise and race in "".join(x.story) for x in found)
