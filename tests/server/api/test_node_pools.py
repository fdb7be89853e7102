"""Tests how node pools are read, written and deleted over HTTP, and how their
members are listed.
"""

import pytest

from tests.server.api.conftest import NODE_ID, OTHER_ID
from tests.server.api.guarding import told
from tests.server.api.working import submit

LIST = "/v1/node/pools"
ONE = "/v1/node/pool"


async def ids(api, path):
    answer = await api.get(path)
    return answer.each("ID")


@pytest.fixture
async def pooled(api):
    """Two nodes, one of them in a pool of its own."""
    await api.register(NODE_ID, NodePool="gpu")
    await api.register(OTHER_ID)
    return api


async def test_the_pools_all_and_default_always_exist(api):
    answer = await api.get(LIST)

    assert answer.json[0] == {
        "CreateIndex": 1,
        "Description": "Node pool with all nodes in the cluster.",
        "Hash": None,
        "Meta": None,
        "ModifyIndex": 1,
        "Name": "all",
        "SchedulerConfiguration": None,
    }
    assert answer.each("Name") == ["all", "default"]
    assert answer.index == 1


async def test_a_pool_is_created_with_its_first_node_and_outlives_its_last_node(pooled):
    answer = await pooled.get(f"{ONE}/gpu")

    assert answer.json["CreateIndex"] == (await pooled.read())["CreateIndex"]
    assert answer.index == answer.json["ModifyIndex"]
    assert (await pooled.get(f"{LIST}?prefix=g")).json == [answer.json]
    assert (await pooled.ask("DELETE", f"{ONE}/gpu")).status == 409
    await pooled.put(f"/v1/node/{NODE_ID}/purge")
    assert (await pooled.get(f"{ONE}/gpu")).json == answer.json

    deleted = await pooled.ask("DELETE", f"{ONE}/gpu")

    assert (deleted.status, deleted.body) == (200, b"")
    gone = await pooled.get(f"{ONE}/gpu")
    assert told(gone) == (404, "node pool not found")
    assert gone.index == deleted.index


@pytest.mark.parametrize("path", [LIST, f"{ONE}/gpu"])
async def test_a_second_write_replaces_a_pool_and_keeps_its_create_index(api, path):
    sent = {"Name": "gpu", "Description": "machines", "Meta": {"env": "prod"}}

    written = await api.put(path, sent)
    changed = await api.ask("POST", path, {**sent, "Meta": None})

    assert (written.status, written.body) == (200, b"")
    shown = (await api.get(f"{ONE}/gpu")).json
    assert shown == {
        "CreateIndex": written.index,
        "Description": "machines",
        "Hash": "9W8p/zuYNsezKasyU6pTGY2FafFUvh4wjHeuFaRNxeA=",
        "Meta": None,
        "ModifyIndex": changed.index,
        "Name": "gpu",
        "SchedulerConfiguration": None,
    }


@pytest.mark.parametrize(
    ("sent", "status", "text"),
    [
        ({}, 400, "Node pool name does not match request path"),
        ({"Name": "other"}, 400, "Node pool name does not match request path"),
        ({"Name": "gpu", "Description": "x" * 257}, 400, "longer than 256"),
        ({"Name": "gpu", "Meta": {"a": "x" * 70_000}}, 400, "more than 65536 bytes"),
        ({"Name": "gpu", "Meta": {"a": 1}}, 400, "Meta"),
        (
            {"Name": "gpu", "SchedulerConfiguration": {"SchedulerAlgorithm": "spread"}},
            501,
            "SchedulerConfiguration is not supported",
        ),
    ],
)
async def test_an_invalid_pool_write_is_refused_and_adds_no_pool(
    api, sent, status, text
):
    answer = await api.put(f"{ONE}/gpu", sent)

    assert answer.status == status
    assert text in answer.text
    assert len((await api.get(LIST)).json) == 2


async def test_an_invalid_pool_name_is_quoted_in_the_error(api):
    answer = await api.put(LIST, {"Name": "a b"})

    assert answer.status == 400
    assert answer.text.startswith('invalid node pool "a b": must be')


@pytest.mark.parametrize("name", ["a%20b", "%ff", "gpu"])
async def test_reading_or_deleting_an_unknown_or_invalid_pool_name_is_404(api, name):
    for method in ("GET", "DELETE"):
        answer = await api.ask(method, f"{ONE}/{name}")

        assert told(answer) == (404, "node pool not found")


async def test_the_pool_list_supports_pages_and_filters(api):
    for name in ("a", "b", "c"):
        await api.put(LIST, {"Name": name, "Meta": {"env": name}})

    first = await api.get(f"{LIST}?per_page=2")
    token = first.headers["x-nomad-nexttoken"]
    second = await api.get(f"{LIST}?per_page=3&next_token={token}")
    filtered = await api.get(f"{LIST}?filter=Meta.env%20==%20%22b%22")

    assert first.each("Name") == ["a", "all"]
    assert second.each("Name") == ["b", "c", "default"]
    assert "x-nomad-nexttoken" not in second.headers
    assert filtered.each("Name") == ["b"]


@pytest.mark.parametrize(
    ("pool", "expected"),
    [("all", [OTHER_ID, NODE_ID]), ("default", [OTHER_ID]), ("gpu", [NODE_ID])],
)
async def test_a_pool_lists_its_nodes(pooled, pool, expected):
    assert await ids(pooled, f"{ONE}/{pool}/nodes") == expected


async def test_a_pools_node_list_supports_prefix_and_filter(pooled):
    path = f"{ONE}/gpu/nodes"

    assert await ids(pooled, f"{path}?prefix=f7") == [NODE_ID]
    assert await ids(pooled, f"{path}?prefix=12") == []
    assert await ids(pooled, f'{path}?filter=Name == "alpha"'.replace(" ", "%20")) == [
        NODE_ID
    ]
    assert await ids(pooled, f'{path}?filter=Name == "beta"'.replace(" ", "%20")) == []


@pytest.mark.parametrize(
    "expression", ['Name == "alpha") or (Name == "alpha"', "Name =="]
)
async def test_a_filter_cannot_reach_out_of_its_pool(pooled, expression):
    query = expression.replace(" ", "%20")

    assert (await pooled.get(f"{ONE}/gpu/nodes?filter={query}")).status == 400


async def test_jobs_are_in_the_pool_that_they_name(pooled):
    await submit(pooled)
    await submit(pooled, "models", NodePool="gpu")
    await submit(pooled, "logs", NodePool="all")

    assert await ids(pooled, f"{ONE}/default/jobs") == ["web"]
    assert await ids(pooled, f"{ONE}/gpu/jobs") == ["models"]
    assert await ids(pooled, f"{ONE}/all/jobs") == ["logs"]
    assert await ids(pooled, f"{ONE}/gpu/jobs?filter=Priority%20==%201") == []
    assert (await pooled.get("/v1/job/models")).json["NodePool"] == "gpu"
    listed = (await pooled.get("/v1/jobs")).json
    assert [one["NodePool"] for one in listed] == ["all", "gpu", "default"]


async def test_a_blocking_pool_list_wakes_on_a_new_pool(api):
    index = (await api.get(LIST)).index

    answer = await api.read_during(
        f"{LIST}?index={index}&wait=30s", lambda: api.register(NodePool="gpu")
    )

    assert answer.each("Name") == ["all", "default", "gpu"]


@pytest.mark.parametrize("method", ["GET", "DELETE"])
@pytest.mark.parametrize("name", ["", "node%2Fpool", "default%2F", "default%2Fnodes"])
async def test_a_pool_with_an_odd_or_empty_name_is_not_found(api, method, name):
    answer = await api.ask(method, f"{ONE}/{name}")

    assert answer.status == 404
    assert answer.text.endswith("not found")


async def test_a_token_sees_only_the_pools_that_it_may_read(guarded):
    nodes = 'node { policy = "read" }'
    secret = guarded.may(mine=f'{nodes}\nnode_pool "def*" {{ policy = "read" }}')

    listed = await guarded.get(LIST, secret)

    assert listed.each("Name") == ["default"]
    assert (await guarded.get(f"{ONE}/default/nodes", secret)).status == 200
    assert (await guarded.get(f"{ONE}/all", secret)).status == 403
    assert (await guarded.get(f"{ONE}/all/nodes", secret)).status == 403


async def test_a_pools_job_list_has_only_readable_namespaces(guarded):
    pools = 'node_pool "*" { policy = "read" }'
    rules = f'{pools}\nnamespace "team" {{ capabilities = ["read-job"] }}'
    secret = guarded.may(mine=rules)

    listed = await guarded.get(f"{ONE}/default/jobs?namespace=*", secret)

    assert listed.each("ID") == ["team-web"]


async def test_writing_or_deleting_a_pool_needs_the_capability_for_that_pool(guarded):
    rules = 'node_pool "team-*" { capabilities = ["write", "read"] }'
    secret = guarded.may(mine=rules)

    mine = await guarded.ask("PUT", LIST, secret, {"Name": "team-a"})
    other = await guarded.ask("PUT", LIST, secret, {"Name": "other"})
    deleted = await guarded.ask("DELETE", f"{ONE}/team-a", secret)

    assert (mine.status, other.status, deleted.status) == (200, 403, 403)
