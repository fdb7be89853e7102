"""Tests when a periodic job launches next, or the reason that its status gives instead."""

import pytest

from nodestate.model.batch import Parameterized, Periodic
from nodestate.planning.launches import NextLaunch, expected_launch
from tests.build import SECOND_NS, job
from tests.steps import finish

DAILY = Periodic(specs=("@daily",), time_zone="Asia/Tokyo")


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"periodic": None}, "not periodic"),
        ({"stop": True}, "job stopped"),
        (
            {"parameterized_job": Parameterized()},
            "its dispatched children are periodic",
        ),
        ({"periodic": Periodic(specs=("@daily",), enabled=False)}, "not enabled"),
    ],
)
def test_a_job_without_a_next_periodic_launch_reports_the_reason(fields, reason):
    made = job(**{"periodic": DAILY} | fields)

    assert finish(expected_launch(made, 0)) == NextLaunch(reason=reason)


def test_the_next_launch_is_in_the_jobs_time_zone():
    at, reason = finish(expected_launch(job(periodic=DAILY), 0))

    assert (at.ns, reason) == (15 * 3600 * SECOND_NS, "")
