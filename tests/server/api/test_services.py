"""Tests the service registry over HTTP: agents' writes, permissions, and what reads cost."""

import asyncio

import pytest
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.wire.sizes import NAME_CHARACTERS_MAX
from tests.build import group_body, instance_body
from tests.fakes import settle
from tests.fsm.work import instance
from tests.server.api.conftest import NODE_ID, OTHER_ID, SECRET
from tests.server.api.guarding import IN_TEAM, OTHER_SECRET
from tests.server.api.restoring import restore, snapshot_of
from tests.server.api.working import register_services, run_job

MANY = 10_000


@pytest.fixture
async def placed(api):
    """The id of the only allocation."""
    await run_job(api)
    (id_,) = api.replica.state().allocations
    return id_


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"Address": "0.0.0.0"}, "invalid service registration address"),
        ({"Address": "::"}, "invalid service registration address"),
        ({"ID": "mine"}, "must begin with _nomad-task-"),
        ({"ServiceName": ""}, "missing service name"),
        ({"ServiceName": "a" * (NAME_CHARACTERS_MAX + 1)}, "NAME_CHARACTERS_MAX"),
        ({"Port": -1}, "Port must be from 0"),
        ({"Tags": "a"}, "Tags"),
    ],
)
async def test_one_invalid_service_instance_fails_the_whole_registration(
    api, placed, fields, text
):
    good, bad = instance_body(placed, "good"), instance_body(placed, **fields)

    answer = await register_services(api, good, bad)

    assert (answer.status, text in answer.text) == (400, True), answer.text
    assert not api.replica.state().services


async def test_the_number_of_instances_in_one_call_has_a_limit(
    api, placed, monkeypatch
):
    monkeypatch.setattr("nodestate.server.calls.services.INSTANCES_PER_CALL_MAX", 2)
    two = [instance_body(placed, name) for name in "ab"]

    assert (await register_services(api, *two)).status == 200
    answer = await register_services(api, *two, Deregister=["c"])

    assert "instances per call" in answer.text


async def test_a_nodes_secret_cannot_register_services_for_another_nodes_allocation(
    api, placed
):
    await api.register(OTHER_ID, SecretID=OTHER_SECRET)

    for node_id in NODE_ID, OTHER_ID:
        answer = await register_services(
            api, instance_body(placed), node_id=node_id, secret=OTHER_SECRET
        )
        assert answer.status == 403


async def test_racing_service_reports_make_the_agent_fetch_the_allocation_again(api):
    offering = group_body(Services=[{"Name": "http", "Provider": "nomad"}])
    await run_job(api, TaskGroups=[offering])
    (placed,) = api.replica.state().allocations

    def fetch_index():
        return api.replica.state().allocations[placed].alloc_modify_index

    await register_services(api, instance_body(placed, Port=1))
    placed_index = fetch_index()
    await register_services(api, instance_body(placed, Port=2))
    assert fetch_index() == placed_index

    api.proposer.gate.clear()
    reports = [register_services(api, instance_body(placed, Port=n)) for n in (3, 4)]
    waiting = asyncio.gather(*reports)
    await api.until(lambda: len(api.proposer.gate._waiters) == 2)
    api.proposer.gate.set()
    await waiting

    assert fetch_index() > placed_index


@pytest.mark.parametrize(("session", "is_asked_again"), [(2, False), (1, True)])
async def test_a_change_by_another_session_makes_the_agent_fetch_the_allocation_again(
    api, session, is_asked_again
):
    offering = group_body(Services=[{"Name": "http", "Provider": "nomad"}])
    await run_job(api, TaskGroups=[offering])
    (before,) = api.replica.state().allocations.values()
    await register_services(api, instance_body(before.id, Port=1), Session=2)

    await register_services(api, instance_body(before.id, Port=2), Session=session)

    (after,) = api.replica.state().allocations.values()
    assert (after.alloc_modify_index > before.alloc_modify_index) == is_asked_again


@pytest.mark.sweep
@pytest.mark.parametrize(
    "path",
    [
        "/v1/services?",
        "/v1/services?namespace=*&",
        "/v1/service/http?",
        "/v1/job/web/services?",
        "/v1/allocation/{}/services?",
    ],
)
async def test_every_blocking_service_read_wakes_on_registration_and_deregistration(
    api, placed, path
):
    path, sent = path.format(placed), instance_body(placed)

    came = await api.read_during(f"{path}index=1", lambda: register_services(api, sent))
    went = await api.read_during(
        f"{path}index={came.index}",
        lambda: register_services(api, Deregister=[sent["ID"]]),
    )

    assert (len(came.json), went.json) == (1, [])
    assert went.index > came.index


async def test_the_requests_of_prometheus_find_a_target_without_a_warning(api, placed):
    await register_services(api, instance_body(placed))
    query = "namespace=default&region=global&stale=&wait=60000ms"

    listed = await api.get(f"/v1/services?{query}")
    name = listed.json[0]["Services"][0]["ServiceName"]
    targets = await api.get(f"/v1/service/{name}?{query}")

    assert (targets.each("Address"), targets.each("Port")) == (["10.0.0.1"], [8080])
    assert "x-nodestate-warning" not in listed.headers | targets.headers


async def test_a_filtered_service_is_read_page_by_page(api, placed):
    sent = [
        instance_body(placed, ID=f"_nomad-task-{placed}-a/b.{n}", Port=n)
        for n in range(5)
    ]
    await register_services(api, *sent)
    path = "/v1/service/http?per_page=2&filter=Port+!=+1"

    first = await api.get(path)
    last = await api.get(f"{path}&next_token={first.headers['x-nomad-nexttoken']}")

    assert (first.each("Port"), last.each("Port")) == ([0, 2], [3, 4])
    assert "x-nomad-nexttoken" not in last.headers
    deleted = await api.ask("DELETE", f"/v1/service/http/{sent[0]['ID']}")
    assert deleted.status == 200, "an id may have a slash, from its group's name"


async def test_a_token_sees_the_services_of_the_namespaces_whose_jobs_it_reads(guarded):
    state = guarded.api.replica.state()
    allocation_id = next(iter(state.allocations))
    hidden, own = instance(allocation_id), instance("b", namespace="team")
    for one in hidden, own:
        state.put(State.services, replace(one, health="critical"))
    headers = {"X-Nomad-Token": guarded.may(team=IN_TEAM)}

    async def ask(path, method="GET"):
        return await guarded.api.ask(method, f"/v1/{path}", None, headers)

    assert (await ask("services?namespace=*")).each("Namespace") == ["team"]
    assert (await ask("services/failing?namespace=*")).each("Namespace") == ["team"]
    labels = [one["Labels"] for one in (await ask("metrics")).json["Gauges"]]
    assert {one["namespace"] for one in labels if "service" in one} == {"team"}
    assert (await ask("service/http?namespace=team")).each("ID") == [own.id]
    assert (await ask("service/http?namespace=*")).each("ID") == [own.id]
    assert (await ask("service/http")).status == 403
    assert (await ask(f"allocation/{allocation_id}/services")).json == []
    assert (await ask(f"service/http/{own.id}?namespace=team", "DELETE")).status == 403
    assert (await ask("services")).status == 403
    assert (await ask("job/web/services?namespace=*")).status == 400


@pytest.mark.parametrize("more", ["", "&filter=Port+!=+1"])
async def test_a_service_is_paged_through_all_namespaces(api, more):
    places = [("a", "3"), ("a-b", "1"), ("a-b", "2"), ("b", "0")]
    state = api.replica.state()
    for namespace, id_ in places:
        state.put(State.services, replace(instance("a", namespace=namespace), id=id_))
    path = f"/v1/service/http?namespace=*&per_page=2{more}"

    first = await api.get(path)
    last = await api.get(f"{path}&next_token={first.headers['x-nomad-nexttoken']}")

    assert [(one["Namespace"], one["ID"]) for one in first.json + last.json] == places
    assert "x-nomad-nexttoken" not in last.headers


async def test_a_read_of_a_service_in_all_namespaces_wakes_at_a_new_instance(working):
    path = "/v1/service/http?namespace=*"
    index = (await working.get(path)).index
    sent = instance_body(next(iter(working.replica.state().allocations)))

    answer = await working.read_during(
        f"{path}&index={index}", lambda: register_services(working, sent)
    )

    assert answer.each("ID") == [sent["ID"]]


class Counted:
    """Counts the items that are taken from a table or an index."""

    taken = 0

    def __getitem__(self, key):
        self.taken += key.stop - key.start if isinstance(key, slice) else 1
        return super().__getitem__(key)

    def __iter__(self):
        self.taken += len(self)
        return super().__iter__()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "count"),
    [
        ("/v1/service/http", 1),
        ("/v1/service/big?per_page=3&next_token=default._nomad-task-5", 3),
        ("/v1/services", 1),
        ("/v1/job/web/services", 1),
    ],
)
async def test_a_read_among_10000_instances_touches_fewer_than_100_entries(
    api, placed, path, count
):
    state = api.replica.state()
    for number in range(MANY):
        state.put(State.services, instance(str(number), "big", tags=("a", "b")))
    await register_services(api, instance_body(placed))
    parts = []
    for name in "services", "services_by_name", "services_by_tags":
        plain = getattr(state, name)
        parts.append(type("Part", (Counted, type(plain)), {})(plain))
        setattr(state, name, parts[-1])

    assert len((await api.get(path)).json) == count
    assert 0 < sum(part.taken for part in parts) < 100


async def test_a_registration_wakes_only_the_readers_of_its_service(api, placed):
    others = [
        *(f"/v1/service/other{number}?" for number in range(20)),
        "/v1/service/http?namespace=team&",
        "/v1/services?namespace=team&",
        "/v1/job/other/services?",
        f"/v1/allocation/{OTHER_ID}/services?",
    ]
    waiting = [asyncio.create_task(api.get(f"{path}index=1")) for path in others]
    await api.until_waiting(len(others))
    own = asyncio.create_task(api.get("/v1/service/http?index=1"))
    await api.until_waiting(len(others) + 1)

    await register_services(api, instance_body(placed))

    assert len((await own).json) == 1
    await settle()
    # The table's index has moved, so a reader that was woken would have been answered.
    assert api.gauge("nodestate_api_waiters") == len(others)
    api.services.stop()
    await asyncio.gather(*waiting)


async def test_an_agent_replaces_all_instances_of_an_allocation(api, placed):
    await register_services(api, instance_body(placed, "old"))

    await register_services(api, instance_body(placed, "new"), Replace=[placed])

    assert [one.service_name for one in api.replica.state().services.values()] == [
        "new"
    ]


async def test_a_restore_raises_alloc_modify_index_only_in_reads_with_the_nodes_secret(
    api, placed
):
    """The agent registers an allocation's instances again whenever that index moves."""

    async def index_for(headers):
        answer = await api.get(f"/v1/node/{NODE_ID}/allocations", headers=headers)
        return answer.json[0]["AllocModifyIndex"]

    own = {"X-Nomad-Token": SECRET}
    before = await index_for(own)

    restored = await restore(api, snapshot_of(api.replica.state()))

    assert (await index_for(own), await index_for({})) == (restored.index, before)
