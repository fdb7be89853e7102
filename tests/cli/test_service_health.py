"""Tests where the health of service instances is shown, on a server that by default
hides unhealthy ones.
"""

import json
from functools import partial

import pytest

from nodestate.agents import adoption
from nodestate.server.api.endpoints.metrics import gauges
from tests.build import instance_body
from tests.cli.conftest import cells, run_at
from tests.server.api.conftest import running_api
from tests.server.api.working import register_services, run_job


async def report(api, name, *statuses):
    (id_,) = api.replica.state().allocations
    bodies = (
        instance_body(id_, name, ID=f"_nomad-task-{id_}-{name}{at}", CheckStatus=status)
        for at, status in enumerate(statuses)
    )
    assert (await register_services(api, *bodies)).status == 200


@pytest.fixture
async def api():
    async with running_api(services_healthy_only=True) as api:
        await run_job(api)
        await report(api, "http", "passing", "critical", "warning", "pending", "")
        yield api


@pytest.fixture
def typed(api):
    return partial(run_at, f"http://127.0.0.1:{api.port}", clock=api.clock)


async def test_service_info_shows_all_instances_with_health_last(typed):
    async def last_column(line):
        return " ".join(row.split("|")[5] for row in cells((await typed(line)).out))

    assert await last_column("service info http") == (
        "Health passing critical warning pending unknown"
    )
    assert await last_column("service info -healthy http") == "Health passing unknown"
    assert len(json.loads((await typed("service info -json http")).out)) == 5
    assert "Health = critical" in cells((await typed("service info -verbose http")).out)


async def test_adoption_lists_unhealthy_service_instances_too(api):
    assert len(await adoption._instances(f"http://127.0.0.1:{api.port}", "")) == 5


async def test_service_history_shows_a_health_change_once(api, typed):
    await report(api, "http", "critical")
    await report(api, "other", "passing")
    first_id = min(api.replica.state().services)

    for named in "http", first_id:
        ran = await typed(f"history -n 1 service {named}")
        assert ran.out.splitlines()[1:] == [
            f"    service http ({first_id})  Health: passing -> critical"
        ]


async def test_failing_instances_are_counted_until_they_pass(api):
    assert (await api.get("/v1/services/failing")).json == [
        {"Namespace": "default", "JobID": "web", "ServiceName": "http", "Count": 2}
    ]
    assert (await api.get("/v1/services/failing?namespace=other")).json == []

    await report(api, "http", *["passing"] * 3)
    assert (await api.get("/v1/services/failing")).json == []


async def test_gauges_name_the_services_that_fail_most(api, monkeypatch):
    monkeypatch.setattr(gauges, "SERVICES_MAX", 2)
    for name, status in ("a", "passing"), ("b", "passing"), ("z", "critical"):
        await report(api, name, status)

    lines = (await api.get("/v1/metrics?format=prometheus")).text.splitlines()

    prefix = "nodestate_service_instances_"
    assert [x.removeprefix(prefix) for x in lines if x.startswith(prefix)] == [
        'healthy{namespace="(others)",service="(others)"} 2',
        'healthy{namespace="default",service="http"} 2',
        'healthy{namespace="default",service="z"} 0',
        'failing{namespace="(others)",service="(others)"} 0',
        'failing{namespace="default",service="http"} 2',
        'failing{namespace="default",service="z"} 1',
    ]
