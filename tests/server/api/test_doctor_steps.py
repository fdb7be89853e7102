"""Tests doctor's note about steps of the cluster's time."""

import pytest

from nodestate.model.command import StepClock

STEP = "The cluster's time has made a step: "


@pytest.mark.parametrize(
    ("steps", "titles"),
    [
        ([(60, 3599)], [STEP + "+1m0s"]),
        ([(60, 3601)], []),
        ([(60, 1800), (7200, 1799)], [STEP + "+2h0m0s, after +1m0s"]),
        ([(60, 1800), (-7200, 1801)], [STEP + "-2h0m0s"]),
        (
            [(60, 0), (61, 0), (62, 0), (63, 0)],
            [STEP + "+1m3s, after +1m2s, after +1m1s"],
        ),
    ],
)
async def test_the_newest_steps_of_the_last_watched_hour_are_a_note(api, steps, titles):
    for by_s, watched_s in steps:
        index, before_ns = api.replica.applied_index(), api.clock.now_ns()
        api.clock.set_ahead(by_s)
        api.replica.apply(
            StepClock(at_ns=api.clock.now_ns(), before_index=index, before_ns=before_ns)
        )
        api.clock.set_ahead(watched_s)

    found = (await api.get("/v1/status/doctor")).json["Findings"]

    assert [one["Title"] for one in found if one["Check"] == "clock-step"] == titles
