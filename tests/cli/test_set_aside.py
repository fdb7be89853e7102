"""Tests how an operator learns that the leader has set a record aside, or that one of the
leader's services keeps failing.
"""

import pytest

from nodestate.model.encoding import MSGPACK
from nodestate.model.outcome import NotAnswered
from nodestate.planning import drains
from nodestate.server.leader import launcher
from nodestate.server.leader.services import NOT_LEADER
from tests.cli.conftest import cells
from tests.server.api.conftest import NODE_ID, NODE_PATH
from tests.server.api.leading import leading_api
from tests.server.api.working import add_node, submit

HEALTH = "/v1/operator/autopilot/health"
HEALTHY = "nomad_nomad_autopilot_healthy"


@pytest.fixture
async def api():
    async with leading_api() as api:
        yield api
        api.logs.clear()  # of the failures that were meant


@pytest.fixture
def ask(run, api):
    return lambda words, name="": run(
        f"{words} -address http://127.0.0.1:{api.port} {name}"
    )


def fail(*_):
    raise ZeroDivisionError("hunter2")


async def prometheus(api):
    return (await api.get("/v1/metrics?format=prometheus")).text.splitlines()


async def doctor_says(ask):
    ran = await ask("doctor")
    return ran.code, ran.out.splitlines()[0]


async def test_a_job_or_node_set_aside_shows_the_error_and_leaves_the_cluster_healthy(
    api, ask, monkeypatch
):
    monkeypatch.setattr(launcher, "next_launch", fail)
    monkeypatch.setattr(drains._Survey, "take", fail)
    await add_node(api)
    await api.put(f"{NODE_PATH}/drain", {"DrainSpec": {"Deadline": 0}})
    await submit(api, "clock", Type="batch", Periodic={"Specs": ["@daily"]})
    await api.clock.step(2)

    job, node = await ask("job status", "clock"), await ask("node status", NODE_ID)
    health = await ask("operator autopilot health")

    of_job = "set aside by the leader (launcher): ZeroDivisionError"
    assert f"= {of_job}\n" in job.out
    assert "= none (set aside by the leader: ZeroDivisionError)\n" in job.out
    assert "= set aside by the leader (drainer): ZeroDivisionError\n" in node.out
    assert (await api.get("/v1/jobs")).each("StatusDescription") == [of_job]
    assert (await api.get("/v1/launch/clock")).json["NextLaunch"] is None
    assert (health.code, cells(health.out)[-2:]) == (
        0,
        ["drainer|no|1", "launcher|no|1"],
    )
    assert f"{HEALTHY} 1" in await prometheus(api)
    assert await doctor_says(ask) == (
        1,
        "WARNING: The leader has set 2 jobs or nodes aside",
    )


async def test_a_leader_service_that_keeps_failing_makes_the_cluster_unhealthy(
    api, ask, monkeypatch
):
    with monkeypatch.context() as patch:
        patch.setattr(launcher.Timetable, "follow", fail)
        await submit(api, "clock", Type="batch", Periodic={"Specs": ["@daily"]})
        await api.clock.step(2)

        health = await ask("operator autopilot health")

        assert (health.code, cells(health.out)[-1]) == (
            1,
            "launcher|ZeroDivisionError|0",
        )
        assert (await api.get(HEALTH)).status == 429
        assert f"{HEALTHY} 0" in await prometheus(api)
        assert await doctor_says(ask) == (
            2,
            "CRITICAL: A service of the leader keeps failing",
        )
    await api.clock.step(6)

    assert "LeaderServices" not in (await api.get(HEALTH)).json
    assert f"{HEALTHY} 1" in await prometheus(api)
    assert (await doctor_says(ask))[0] == 0


async def test_a_new_leader_that_has_no_services_yet_counts_as_healthy(api):
    async def as_new_leader(_):
        return MSGPACK.encode(NotAnswered(NOT_LEADER, may_apply=False))

    api.leader_calls.answer_with(as_new_leader)

    assert (await api.get(HEALTH)).status == 200
