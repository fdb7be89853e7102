"""Tests what `doctor` says of two agents that run as one node."""

import pytest

from tests.server.api.ruling import add_nodes, put_rule, tell


@pytest.mark.parametrize("has_rule", [False, True])
async def test_a_duplicate_agent_is_a_warning_that_work_runs_twice(api, has_rule):
    await add_nodes(api, 2)
    if has_rule:
        await put_rule(api, Condition="duplicate-agent")
    tell(api, 1, name="duplicate-agent")
    tell(api, 2, name="duplicate-agent", healthy=True)

    listed = (await api.get("/v1/status/doctor")).json["Findings"]

    found = {one["Check"]: (one["Severity"], one["Title"]) for one in listed}
    assert found["duplicate-agent"] == (
        "warning",
        "Work runs twice: two agents run as n1",
    )
    assert "unhealthy-nodes" not in found
