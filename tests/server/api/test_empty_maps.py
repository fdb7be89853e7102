"""Tests that four empty maps are `{}` in HTTP answers, but stay `None` in the
state and over RPC.
"""

import pytest

from nodestate.wire.node_shapes import full_node, node_stub
from tests.build import external_body
from tests.server.api.conftest import NODE_ID, NODE_PATH
from tests.server.api.streaming import streaming
from tests.server.api.working import evaluations, schedule, submit

EMPTY = {"Attributes": {}, "Drivers": {}, "Meta": {}}


@pytest.fixture
async def external(api):
    """An API with an external node that has none of the three maps."""
    await api.put("/v1/nodes", {"Node": external_body(ID=NODE_ID)})
    return api


def maps_of(node):
    return {key: node[key] for key in EMPTY if key in node}


async def test_a_node_shows_unset_attributes_drivers_and_meta_as_empty_and_other_maps_as_null(
    external,
):
    index = (await external.get(NODE_PATH)).index
    answers = [
        await external.get(NODE_PATH),
        await external.get(f"{NODE_PATH}?at_index={index}"),
        await external.put(f"{NODE_PATH}/purge?cas={index + 1}"),
    ]

    for answer in answers:
        assert maps_of(answer.json) == EMPTY
        assert (answer.json["Links"], answer.json["HostVolumes"]) == (None, None)


@pytest.mark.parametrize(
    ("path", "maps"),
    [
        ("nodes", {"Drivers": {}}),
        ("nodes?resources=true", {"Drivers": {}}),
        ("nodes?since=0", {"Drivers": {}}),
        ("node/pool/default/nodes", {"Drivers": {}}),
        ("nodes?fields=*", EMPTY),
        ("nodes?fields=Attributes,Drivers,Meta", EMPTY),
        ("nodes?fields=Meta.rack,Allocated", {"Meta": {}}),
    ],
)
async def test_a_node_list_shows_its_unset_maps_as_empty(external, path, maps):
    (entry,) = (await external.get(f"/v1/{path}")).json

    assert maps_of(entry) == maps


async def test_a_map_with_entries_keeps_them(api):
    maps = {"Attributes": {"os.name": "debian"}, "Meta": {"rack": "r1"}}
    await api.put("/v1/nodes", {"Node": external_body(ID=NODE_ID, **maps)})

    assert maps_of((await api.get(NODE_PATH)).json) == EMPTY | maps


async def test_unset_node_maps_stay_none_in_the_state_and_in_rpc(external):
    await external.get_all([NODE_PATH, "/v1/nodes"])
    (node,) = external.replica.state().nodes.values()

    for one in node, full_node(node):
        assert (one.attributes, one.drivers, one.meta) == (None, None, None)
    assert node_stub(node).drivers is None


async def test_a_blocked_evaluation_has_no_queued_allocations(api):
    await submit(api)
    schedule(api)
    (blocked,) = (one for one in evaluations(api) if one.is_blocked)
    path = f"/v1/evaluation/{blocked.id}"

    shown = [(await api.get(one)).json for one in (path, f"{path}?related=true")]
    for listed in "/v1/evaluations", "/v1/job/web/evaluations":
        shown += [
            one for one in (await api.get(listed)).json if one["ID"] == blocked.id
        ]

    assert [one["QueuedAllocations"] for one in shown] == [{}] * 4
    assert blocked.queued_allocations is None


async def test_events_show_unset_maps_as_empty(external):
    await submit(external)
    payloads = {}

    async with streaming(external, "index=1") as stream:
        while "Evaluation" not in payloads:
            for event in (await stream.line()).get("Events", ()):
                payloads |= event["Payload"]

    assert maps_of(payloads["Node"]) == EMPTY
    assert payloads["Evaluation"]["QueuedAllocations"] == {}
    assert payloads["Evaluation"]["FailedTGAllocs"] == {}
