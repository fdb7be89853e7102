"""Tests the `service` commands and the client's methods behind them, against the real handlers."""

import json

import pytest

from nodestate.client import Client
from tests.build import instance_body
from tests.cli.conftest import cells
from tests.server.api.conftest import NODE_ID, SECRET, running_api
from tests.server.api.working import run_job


@pytest.fixture
async def site(run):
    """Return how to run a command, a client, and the allocation with two instances."""
    async with running_api() as api, Client(f"http://127.0.0.1:{api.port}") as client:
        await run_job(api)
        (id_,) = api.replica.state().allocations
        other = {"ID": f"_nomad-task-{id_}-z", "Address": "::1", "Tags": ["a"]}
        sent = [instance_body(id_, Tags=["b"]), instance_body(id_, **other)]
        await client.agents.update_services(NODE_ID, SECRET, sent)

        def service(verb, rest=""):
            return run(f"service {verb} -address {client.addresses[0]} {rest}")

        yield service, client, id_


async def test_services_are_listed_and_shown(site):
    service, _, id_ = site
    ids = f"{NODE_ID[:8]}|{id_[:8]}"

    assert cells((await service("list")).out) == ["Service Name|Tags", "http|[a,b]"]
    assert cells((await service("list", "-namespace *")).out)[1] == "http|default|[a,b]"
    assert cells((await service("info", "http")).out) == [
        "Job ID|Address|Tags|Node ID|Alloc ID",
        f"web|10.0.0.1:8080|[b]|{ids}",
        f"web|[::1]:8080|[a]|{ids}",
    ]
    assert len(json.loads((await service("info", "-json http")).out)) == 2
    assert (await service("info", "nope")).out == "No service registrations found\n"


async def test_service_info_pages_and_a_second_delete_of_an_instance_fails(site):
    service, client, id_ = site
    token = (await service("info", "-per-page 1 http")).out.split()[-1].strip("'")
    shown = await service("info", f"-verbose -page-token {token} http")
    instance_id = cells(shown.out)[0].removeprefix("ID = ")

    deleted = await service("delete", f"http {instance_id}")
    again = await service("delete", f"http {instance_id}")

    assert (deleted.code, again.code) == (0, 1)
    assert "service registration not found" in again.err
    (left,) = await client.services.of_job("web")
    assert left.tags == ("b",)
    assert await client.services.of_allocation(id_) == [left]
    assert await client.services.read("http", choose="3|key") == [left]
