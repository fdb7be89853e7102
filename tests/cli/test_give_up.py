"""Tests `node give-up` and its route, against the real API."""

from functools import partial

import pytest

from nodestate.client import Client
from nodestate.model.command import MissHeartbeats
from nodestate.model.node_id import node_key
from nodestate.server.api.endpoints import give_up
from tests.cli.conftest import run_at
from tests.fakes import lose_leader_after
from tests.server.api.conftest import NODE_ID, OTHER_ID, UNKNOWN_ID, running_api

PATH = "/v1/nodes/give-up"
WARNING = "x-nodestate-warning"


@pytest.fixture
async def api():
    """Two nodes that have fallen silent together."""
    async with running_api() as running:
        await running.register(Name="web1")
        await running.register(OTHER_ID, Name="web2")
        keys = (node_key(NODE_ID), node_key(OTHER_ID))
        cut = MissHeartbeats(at_ns=1, keys=keys, seed=b"s" * 16, doubt_ns=10**18 * 2)
        await running.services.proposer.propose(cut, deadline_s=1)
        yield running


@pytest.fixture
def run(api):
    return partial(run_at, f"127.0.0.1:{api.port}")


def in_doubt(api):
    state = api.services.view.state()
    return sorted(state.nodes[key].name for key in state.doubted_keys)


@pytest.mark.parametrize(
    ("typed", "code", "left"),
    [("y\n", 0, []), ("n\n", 1, ["web1", "web2"]), ("", 1, ["web1", "web2"])],
)
async def test_give_up_without_names_lists_the_nodes_and_asks(
    api, run, typed, code, left
):
    ran = await run("node give-up", typed=typed)

    table, _ = ran.out.split("Are you sure you want to give up 2 nodes?")
    assert ("web1" in table, "web2" in table) == (True, True)
    assert (ran.code, in_doubt(api)) == (code, left)


async def test_giving_up_a_node_that_has_returned_fails(api, run):
    await api.register(Name="web1")

    ran = await run("node give-up web1")

    assert (ran.code, "keeps its work" in ran.err) == (1, True)


async def test_give_up_with_yes_gives_up_all_nodes_in_doubt(api, run):
    first, again = await run("node give-up -yes"), await run("node give-up")

    assert set(first.out.splitlines()) == {
        f'Node "{one}" given up' for one in (NODE_ID, OTHER_ID)
    }
    assert (again.code, again.out) == (0, "No node is in doubt\n")
    assert in_doubt(api) == []


async def test_only_the_named_nodes_are_given_up(api, run):
    assert (await run("node give-up web1")).out == f'Node "{NODE_ID}" given up\n'

    again = await run("node give-up web1")
    assert (again.code, again.out) == (0, f'Node "{NODE_ID}" is not in doubt\n')
    assert in_doubt(api) == ["web2"]


async def test_a_wrong_name_gives_up_nothing(api, run):
    assert (await run("node give-up web1 nobody")).code == 1
    assert in_doubt(api) == ["web1", "web2"]


async def test_a_node_that_has_returned_is_not_given_up(api):
    await api.register(Name="web1")

    assert (await api.put(PATH)).json["NodeIDs"] == [OTHER_ID]


@pytest.mark.parametrize(
    ("body", "status"),
    [
        ({"NodeIDs": []}, 200),
        ({"NodeID": NODE_ID}, 400),
        ({"Nodes": [NODE_ID]}, 400),
        ({"NodeIDs": ["web1"]}, 400),
        ({"NodeIDs": [NODE_ID, "0" * 8 + NODE_ID[8:]]}, 404),
    ],
)
async def test_an_empty_or_invalid_node_list_gives_up_no_node(api, body, status):
    assert (await api.put(PATH, body)).status == status
    assert in_doubt(api) == ["web1", "web2"]


@pytest.mark.parametrize(("batches", "status"), [(0, 503), (1, 504)])
async def test_a_failure_after_a_batch_has_an_unknown_outcome(
    api, monkeypatch, batches, status
):
    monkeypatch.setattr(give_up, "GIVEN_UP_PER_COMMAND_MAX", 1)
    lose_leader_after(monkeypatch, batches)

    answer = await api.put(PATH)

    assert (answer.status, len(in_doubt(api))) == (status, 2 - batches)


async def test_giving_up_many_nodes_is_split_into_several_log_entries(api, monkeypatch):
    monkeypatch.setattr(give_up, "GIVEN_UP_PER_COMMAND_MAX", 1)

    answer = await api.put(PATH)

    indexes = [(await api.read(one))["ModifyIndex"] for one in answer.json["NodeIDs"]]
    assert indexes == [answer.index - 1, answer.index]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("query", "body", "left"),
    [
        (f"node_id={NODE_ID}", None, ["web2"]),
        (f"node_id={NODE_ID.upper()}", None, ["web2"]),
        (f"node_id={NODE_ID}", {}, ["web2"]),
        (f"node_id={NODE_ID}", {"NodeIDs": None}, ["web2"]),
        (f"node_id={NODE_ID}", {"NodeIDs": []}, ["web2"]),
        (f"node_id={NODE_ID}&node_id={OTHER_ID}", None, []),
        (f"node_id={NODE_ID},%20{OTHER_ID}", None, []),
    ],
)
async def test_the_node_id_parameter_selects_the_nodes_to_give_up(
    api, query, body, left
):
    answer = await api.put(f"{PATH}?{query}", body)

    assert (answer.status, in_doubt(api)) == (200, left)
    assert WARNING not in answer.headers


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("query", "body"),
    [
        ("", {"NodeIDs": None}),
        ("", {"NodeIDs": None, "NodeID": "web1"}),
        ("", {"NodeIDs": [NODE_ID], "nodeids": None}),
        (f"node_id={OTHER_ID}", {"NodeIDs": [NODE_ID]}),
        (f"node_id=web2&node_id={NODE_ID}", None),
        ("node_id=", None),
        ("node_id", None),
        ("node_id=,", None),
        ("node_id=%ff", None),
        (f"node_id={NODE_ID[:8]}", None),
        ("prefix=a", None),
    ],
)
async def test_a_malformed_choice_of_nodes_is_refused(api, query, body):
    answer = await api.put(f"{PATH}?{query}", body)

    assert (answer.status, in_doubt(api)) == (400, ["web1", "web2"])


async def test_an_unknown_node_in_the_query_gives_up_no_node(api):
    answer = await api.put(f"{PATH}?node_id={NODE_ID},{UNKNOWN_ID}")

    assert (answer.status, in_doubt(api)) == (404, ["web1", "web2"])


@pytest.mark.sweep
@pytest.mark.parametrize(
    "query", ["", "pretty&namespace=default", f"idempotency_token={UNKNOWN_ID}"]
)
@pytest.mark.parametrize("body", [None, {}])
async def test_a_request_that_names_no_node_gives_up_all(api, query, body):
    assert (await api.put(f"{PATH}?{query}", body)).status == 200
    assert in_doubt(api) == []


async def test_the_python_client_gives_up_all_nodes_only_if_no_list_is_passed(api):
    warnings = []
    async with Client(f"127.0.0.1:{api.port}", on_warning=warnings.append) as client:
        assert (await client.nodes.give_up([])).node_ids == ()
        assert len((await client.nodes.give_up()).node_ids) == 2

    assert warnings == []


async def test_an_empty_argument_gives_up_nothing(api, run):
    await run("node give-up web2")
    await api.put(f"/v1/node/{OTHER_ID}/purge")

    assert (await run("node give-up ''")).code == 1
    assert in_doubt(api) == ["web1"]
