"""Tests that every short sequence of events in a tiny cluster keeps the manual's promises.

The parts are in `stories/`. To search deeper, print what `distinct(search(scene, depth))` yields.
"""

import tomllib
from pathlib import Path

import pytest

from tests.planning.stories.scenes import SCENES
from tests.planning.stories.search import distinct, replay, search

STORIES = Path(__file__).parent / "stories"
SETTLED = tomllib.loads((STORIES / "settled.toml").read_text())["story"]


@pytest.mark.parametrize("name", SCENES)
@pytest.mark.parametrize(
    "extra_depth",
    [
        pytest.param(0, id="short", marks=pytest.mark.slow),
        pytest.param(1, id="longer", marks=pytest.mark.release),
    ],
)
def test_every_short_sequence_of_events_keeps_the_documented_scheduling_guarantees(
    name, extra_depth
):
    scene = SCENES[name]

    found = list(distinct(search(scene, scene.depth + extra_depth)))

    if found:
        pytest.fail("\n".join(map(str, found)), pytrace=False)


@pytest.mark.slow
@pytest.mark.parametrize("settled", SETTLED, ids=lambda one: one["name"])
def test_a_recorded_long_sequence_of_events_keeps_the_documented_scheduling_guarantees(
    settled,
):
    _, found = replay(SCENES[settled["scene"]], settled["story"])

    assert found is None, found
