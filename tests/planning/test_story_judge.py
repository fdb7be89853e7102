"""Tests that the checker of `test_short_stories.py` finds planted faults next to the
limits it excuses.
"""

import pytest

from nodestate.fsm import withholding
from nodestate.fsm.shutdowns import stays
from nodestate.planning import disks, plan, receivers, replacements, standings
from nodestate.planning.reconciled import Reconciled
from nodestate.planning.rollouts import Rollout
from tests.planning.stories.judge import Promise
from tests.planning.stories.scenes import SCENES
from tests.planning.stories.search import replay

pytestmark = pytest.mark.slow


def nothing(*_, **__):
    """Stand in for a step of the planner, and find nothing."""
    yield
    return []


@pytest.mark.parametrize(
    ("scene", "story", "fault", "promise"),
    [
        pytest.param(
            "jobs-service",
            ["A falls silent", "B falls silent", "A returns", "B is purged"],
            (withholding, "FOLLOW_NS", 2 * withholding.FOLLOW_NS),
            Promise.AT_REST,
            id="the work of a purged node does not come within 30 s",
        ),
        pytest.param(
            "sticky-three",
            [
                "the job is scaled down to 2",
                "A is drained by force",
                "C is drained by force",
                "the job is scaled up to 3",
                "C is made eligible",
            ],
            (Reconciled, "link_late_replacements", nothing),
            Promise.DISK,
            id="a moved instance loses its disk at a scale-up",
        ),
        pytest.param(
            "canary-two",
            [
                "the task is changed",
                "the job is scaled down to 1",
                "the job is scaled up to 2",
                "[0] on A fails",
            ],
            (Rollout, "_only_repairs", nothing),
            Promise.COUNT,
            id="a failed instance waits for the promotion after a scale-up",
        ),
        pytest.param(
            "sticky-shutdowns",
            [
                "A shuts down",
                "[1] on B fails",
                "A is drained",
                "B shuts down",
                "an hour passes",
            ],
            (
                standings,
                "stays",
                lambda view, one: stays(view, one) and not one.is_terminal,
            ),
            Promise.DISK,
            id="a failed service waits for no reboot",
        ),
        pytest.param(
            "batch-shutdowns",
            ["B shuts down"],
            (standings, "stays", lambda *_: False),
            Promise.DISK,
            id="running batch work waits for no reboot",
        ),
        pytest.param(
            "jobs-canary",
            ["the job is purged and run again"],
            (plan, "awaits_purge", lambda *_: False),
            Promise.PURGED,
            id="purged work runs on",
        ),
        pytest.param(
            "nodes-migrate-plain",
            ["A is drained", "[1] on A fails"],
            (receivers, "disks_on", lambda *_: []),
            Promise.HANDED_OVER,
            id="a drain ends before the copy",
        ),
        pytest.param(
            "migrate-moves",
            ["A is drained by force", "the copy for [0] on B fails"],
            (disks, "_back_to_holder", lambda _, one: iter([one] if one else [])),
            Promise.WHOLE_DISK,
            id="the holder is not found past a failed copy",
        ),
        pytest.param(
            "nodes-migrate-mixed",
            ["A is drained"],
            (replacements, "is_copied", lambda *_, **__: True),
            Promise.WHOLE_DISK,
            id="a replacement goes where its disk cannot follow",
        ),
        pytest.param(
            "migrate-changes",
            ["A is drained", "the job is stopped"],
            (disks, "_wants_disk", lambda *_: True),
            Promise.DRAINED,
            id="a drain waits for the disk of a stopped job",
        ),
    ],
)
def test_the_story_checker_names_the_guarantee_that_a_planted_scheduler_fault_breaks(
    scene, story, fault, promise, monkeypatch
):
    assert replay(SCENES[scene], story)[1] is None
    monkeypatch.setattr(*fault)

    _, found = replay(SCENES[scene], story)

    assert found is not None
    assert found.promise == promise
