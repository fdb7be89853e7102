"""`node give-up` and its route, against the real API."""

from functools import partial

import pytest

from nodestate.api.endpoints import nodes
from nodestate.model.command import MissHeartbeats
from nodestate.model.node_id import node_key
from tests.api.conftest import NODE_ID, OTHER_ID, running_api
from tests.cli.conftest import run_at

PATH = "/v1/nodes/give-up"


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


async def test_without_a_node_all_are_given_up_and_a_repeat_says_so(api, run):
    first, again = await run("node give-up"), await run("node give-up")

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
async def test_an_empty_or_mistaken_list_is_not_taken_for_all(api, body, status):
    assert (await api.put(PATH, body)).status == status
    assert in_doubt(api) == ["web1", "web2"]


async def test_many_nodes_take_several_entries(api, monkeypatch):
    monkeypatch.setattr(nodes, "GIVEN_UP_PER_COMMAND_MAX", 1)

    answer = await api.put(PATH)

    indexes = [(await api.read(one))["ModifyIndex"] for one in answer.json["NodeIDs"]]
    assert indexes == [answer.index - 1, answer.index]
