"""Tests a drain that has both a body and the legacy parameter `enable`."""

import pytest

from tests.server.api.conftest import NODE_PATH
from tests.server.api.everything import warnings_of

HOUR_NS = 3_600_000_000_000
GENTLE = {"DrainSpec": {"Deadline": HOUR_NS, "IgnoreSystemJobs": True}}


@pytest.mark.parametrize("key", ["DrainSpec", "drainspec"])
async def test_a_body_that_also_starts_a_drain_overrides_the_enable_parameter(api, key):
    await api.register()
    body = {key: GENTLE["DrainSpec"], "Meta": {"a": "b"}}

    assert await warnings_of(api, "PUT", f"{NODE_PATH}/drain?enable=true", body) == (
        200,
        [],
    )

    node = await api.read()
    assert node["DrainStrategy"].items() >= GENTLE["DrainSpec"].items()
    assert node["LastDrain"]["Meta"] == {"a": "b"}


@pytest.mark.parametrize(
    ("body", "eligibility"),
    [
        ({"DrainSpec": None}, "ineligible"),
        ({"DrainSpec": None, "MarkEligible": True}, "eligible"),
        ({}, "eligible"),
        ("null", "eligible"),
        (None, "eligible"),
    ],
)
async def test_a_body_that_also_ends_a_drain_overrides_enable_false(
    api, body, eligibility
):
    await api.register()
    await api.put(f"{NODE_PATH}/drain", GENTLE)

    assert await warnings_of(api, "PUT", f"{NODE_PATH}/drain?enable=false", body) == (
        200,
        [],
    )

    node = await api.read()
    assert (node["Drain"], node["SchedulingEligibility"]) == (False, eligibility)
