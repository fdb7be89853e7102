"""Tests when `nodestate test` adds a task to a node or lets `sleep` wait, and when it goes
back to neither.
"""

import pytest

from nodestate.testing.programs import CannotJudgeError
from nodestate.testing.testbed import PLAIN
from nodestate.testing.trials import Trial
from tests.testing.fake_testbed import Bed

REFUSED = Trial("503", 1)


def idle_bed(program, **how):
    bed = Bed(program, may_add_work=True, **how)
    bed.has_work = False
    return bed


def drains(bed):
    return int(not bed.drain("n1"))


def ignores_errors(bed):
    bed.drain("n1")
    return 0


def test_no_task_is_added_for_a_tool_that_drains_nothing():
    bed = idle_bed(lambda bed: int(not bed.add("a")))

    bed.search.learn()

    assert bed.run_count == 2


def test_a_tools_failure_caused_only_by_the_added_task_is_listed_as_not_compared():
    bed = idle_bed(lambda bed: drains(bed) or int(bed.scene != PLAIN))

    bed.search.learn()

    (gap,) = (one for one in bed.search.gaps() if "a task on the drained" in one)
    assert gap.endswith("exit 1")


def test_the_first_run_with_the_added_task_has_the_learned_time_limit():
    bed = idle_bed(drains)

    bed.search.learn()

    assert bed.limits_s[2:] == [30, 30]


def test_files_that_the_first_run_has_written_are_named_after_a_task_is_added(
    tmp_path, monkeypatch
):
    def program(bed):
        if bed.run_count == 1:
            (tmp_path / "done").touch()
        return drains(bed)

    monkeypatch.chdir(tmp_path)
    bed = idle_bed(program)

    bed.search.learn()

    assert "files, which are not reset between runs: done" in bed.search.gaps()


def test_a_harm_that_needs_the_added_task_is_a_finding():
    bed = idle_bed(lambda bed: drains(bed) and int(bed.scene == PLAIN))

    assert bed.play(REFUSED).verdict == "finding"


@pytest.mark.parametrize(
    ("trial", "verdict"), [(REFUSED, "finding"), (Trial("503", 2), "unreached")]
)
def test_a_tool_that_fails_unless_stubbed_sleep_waits_is_tested_with_waiting_sleeps(
    trial, verdict
):
    bed = Bed(lambda x: ignores_errors(x) or int(not x.scene.sleeps), stubs=["sleep"])

    assert bed.play(trial).verdict == verdict


def test_a_tool_that_fails_whether_or_not_stubbed_sleep_waits_raises_cannot_judge():
    bed = Bed(lambda bed: drains(bed) or 1, stubs=["sleep"])

    with pytest.raises(CannotJudgeError):
        bed.search.learn()


def test_a_later_clean_run_that_fails_raises_cannot_judge_if_no_task_or_sleep_was_added():
    bed = Bed(lambda bed: ignores_errors(bed) or int(bed.run_count == 4))

    with pytest.raises(CannotJudgeError):
        bed.play(REFUSED)


def test_stubbed_sleeps_whose_waiting_fails_the_tool_stay_off_after_the_added_task_is_dropped():
    def program(bed):
        return drains(bed) or int(bed.scene.sleeps)

    bed = idle_bed(program, stubs=["sleep"])
    bed.search.learn()

    bed.search.trials(["fail_read"])  # has no trial, so the task goes

    assert bed.search.play(REFUSED).scene == PLAIN
