"""Tests the metadata that the servers keep for nodes without a real agent."""

import asyncio

import pytest

from nodestate.client import Client, NodeChangedError
from nodestate.errors import RequestError
from nodestate.fsm.machine import apply as apply_entry
from nodestate.fsm.node_meta import KEPT_BY_AGENT
from nodestate.model.command import ApplyNodeMeta
from nodestate.model.node import ADOPTED, OWN_BUILD, REVISION
from nodestate.model.node_meta import METADATA_KEYS_MAX
from nodestate.wire.sizes import ENTRIES_MAX, TEXT_CHARACTERS_MAX
from tests.build import node_body
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID
from tests.server.api.guarding import KEY
from tests.server.api.histories import entries
from tests.server.api.restoring import restore, snapshot_of
from tests.server.api.working import add_node, schedule, submit

PATH = f"/v1/client/metadata?node_id={NODE_ID}"
REGISTERED = {"rack": "r1", "row": "1"}
REAL_AGENTS = [{REVISION: "abc"}, {"nomad.version": OWN_BUILD}]
EXTERNAL = {"External": True, "ID": NODE_ID, "Name": "db1"}
KINDS = {"script": node_body(), "external": EXTERNAL}


@pytest.fixture(params=KINDS)
async def register(api, request):
    """Register a node of each kind, and return what registers it again with other metadata."""

    async def register(meta):
        return await api.put(
            "/v1/nodes", {"Node": KINDS[request.param] | {"Meta": meta}}
        )

    assert (await register(REGISTERED)).status == 200
    return register


async def apply(api, meta, query="", **fields):
    return await api.put(PATH + query, {"Meta": meta, **fields})


async def test_concurrent_meta_writes_and_a_registration_lose_no_key(api, register):
    await asyncio.gather(
        apply(api, {"z": "1"}), register(REGISTERED), apply(api, {"a": ""})
    )

    # Sorted, as on a server that has loaded a snapshot.
    assert list(api.replica.state().nodes[KEY].meta) == ["a", "rack", "row", "z"]


async def test_an_applied_key_overrides_the_registered_value_until_unset(api, register):
    await apply(api, {"rack": "r8"})
    applied = await apply(api, {"rack": "r9", "team": "db"})
    assert applied.json["Static"] == REGISTERED

    await register({"rack": "r2", "os": "bsd"})
    assert (await api.get(PATH)).json == {
        "Meta": {"os": "bsd", "rack": "r9", "team": "db"},
        "Dynamic": {"rack": "r9", "team": "db"},
        "Static": {"os": "bsd", "rack": "r2"},
    }

    unset = await apply(api, dict.fromkeys(["os", "rack", "team"]))
    assert unset.json == {"Meta": {}, "Dynamic": {}, "Static": {}}
    assert api.replica.state().applied_meta == {}
    await register(REGISTERED)
    assert (await api.read())["Meta"] == REGISTERED


async def test_applying_an_unchanged_value_moves_no_index_but_is_kept(api, register):
    before = await api.get("/v1/nodes")

    answer = await apply(api, {"rack": "r1", "absent": None})

    assert (answer.index, (await api.get("/v1/nodes")).index) == (0, before.index)
    await register({})
    assert (await api.read())["Meta"] == {"rack": "r1"}


async def test_registering_a_key_that_is_overridden_moves_no_index(api):
    async def register(rack):
        return await api.put("/v1/nodes", {"Node": EXTERNAL | {"Meta": {"rack": rack}}})

    await register("r1")
    applied = await apply(api, {"rack": "r9", "team": "db"})

    assert (await register("r1")).json["Index"] == 0
    await register("r2")
    assert (await api.get("/v1/nodes")).index == applied.index
    assert (await api.get(PATH)).json["Static"] == {"rack": "r2"}


async def test_apply_node_meta_sends_cas_reason_and_idempotency_key(api, register):
    node = await api.read()
    options = {"cas": (await api.get(PATH)).index, "reason": "moved"}

    async with Client(f"http://127.0.0.1:{api.port}") as client:
        write = client.tasks.apply_node_meta
        for _ in range(2):
            await write(node["Name"], {"rack": "r2"}, idempotency_key="k", **options)
        with pytest.raises(NodeChangedError) as caught:
            await write(NODE_ID, {"rack": "r3"}, **options)

    assert caught.value.node.meta["rack"] == "r2"
    entry, _ = await entries(api, path=f"{NODE_PATH}/history")
    assert (entry["Operation"], entry["Reason"]) == ("node.meta", "moved")


async def test_an_invalid_meta_key_or_value_is_named_and_changes_nothing(api):
    await api.register()
    before = await api.read()

    for meta, told in (
        ({"1a": "x"}, '"1a" is invalid'),
        ({"a,b": "x"}, '"a,b" is invalid'),
        ({"": "x"}, '"" is invalid'),
        ({f"a{n}": None for n in range(2000)}, "CHANGES_MAX"),
        ({"slot": 1}, '"slot"'),
        ({"note": "x" * (TEXT_CHARACTERS_MAX + 1)}, "Meta.note"),
    ):
        answer = await apply(api, {"good": "1"} | meta)
        assert (answer.status, told in answer.text) == (400, True), answer.text

    assert await api.read() == before


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("count", "text"), [(501, ""), (9, "x" * 16_000)], ids=["keys", "bytes"]
)
async def test_the_size_limit_counts_existing_and_new_keys_together(
    api, register, count, text
):
    first, second = ({f"{name}{n}": text for n in range(count)} for name in "ab")
    await apply(api, first)

    for answer in await apply(api, second), await register(second):
        assert (answer.status, "METADATA_BYTES_MAX" in answer.text) == (400, True)
    assert (await apply(api, second | dict.fromkeys(first))).status == 200
    assert METADATA_KEYS_MAX == ENTRIES_MAX


@pytest.mark.slow
async def test_keys_can_be_unset_on_a_node_whose_meta_is_over_the_size_limit(api):
    await api.register(Meta={f"a{n}": "x" * 16_000 for n in range(20)})

    assert (await apply(api, {"a0": None})).status == 200


async def test_applied_keys_are_removed_by_a_purge_and_return_with_a_restore(
    api, register
):
    applied = await apply(api, {"rack": "r9"})
    snapshot = snapshot_of(api.replica.state())

    await api.put(f"{NODE_PATH}/purge")
    await register(REGISTERED)
    assert (await api.get(PATH)).json["Dynamic"] == {}

    await restore(api, snapshot)
    await register(REGISTERED)
    assert (await api.get(PATH)).json == applied.json


async def test_applied_meta_updates_the_computed_class_and_places_system_jobs(api):
    await add_node(api, Meta={})
    wanted = {"LTarget": "${meta.gpu}", "Operand": "=", "RTarget": "yes"}
    await submit(api, Type="system", Constraints=[wanted])
    schedule(api)
    assert not api.replica.state().allocations

    await apply(api, {"gpu": "yes"})
    schedule(api)

    assert len(api.replica.state().allocations) == 1
    await add_node(api, OTHER_ID, Meta={"gpu": "yes"})
    expected = (await api.read(OTHER_ID))["ComputedClass"]
    assert (await api.read())["ComputedClass"] == expected
    await add_node(api, Meta={})
    assert (await api.read())["ComputedClass"] == expected


@pytest.mark.parametrize("attributes", REAL_AGENTS)
async def test_a_real_agents_registration_drops_applied_keys_and_blocks_new_ones(
    api, attributes
):
    await api.register()
    await apply(api, {"rack": "r9"})

    await api.register(Attributes=attributes, Meta=REGISTERED)

    for answer in await api.get(PATH), await apply(api, {"a": None}):
        assert (answer.status, answer.text) == (404, "No path to node")
    async with Client(f"http://127.0.0.1:{api.port}") as client:
        with pytest.raises(RequestError, match="takes no reason, cas"):
            await client.tasks.apply_node_meta(NODE_ID, {"a": "b"}, cas=1)
    state = api.replica.state()
    late = ApplyNodeMeta(at_ns=1, key=KEY, meta={"a": "b"}, seed=b"s")
    assert apply_entry(state, 99, late).outcome == KEPT_BY_AGENT
    assert (state.nodes[KEY].meta, state.applied_meta) == (REGISTERED, {})


async def test_meta_can_be_applied_to_a_simulated_node(api):
    await api.register(Attributes={REVISION: "abc", ADOPTED: "true"})

    assert (await apply(api, {"a": "b"})).json["Dynamic"] == {"a": "b"}


async def test_a_registered_key_that_is_no_identifier_can_only_be_unset(api, register):
    await register({"serial no": "1"})

    assert (await apply(api, {"serial no": "2"})).status == 400
    for _ in range(2):  # a caller may repeat a request whose answer was lost
        assert (await apply(api, {"serial no": None})).json["Meta"] == {}


async def test_a_meta_request_with_exactly_changes_max_keys_is_accepted(api):
    await api.register()

    assert (await apply(api, {f"a{n}": None for n in range(2000)})).status == 200


async def test_a_node_that_is_purged_before_the_answer_has_no_metadata(
    api, monkeypatch
):
    await api.register()
    propose = api.proposer.propose

    async def then_purge(command, **options):
        outcome = await propose(command, **options)
        if isinstance(command, ApplyNodeMeta):
            await api.put(f"{NODE_PATH}/purge")
        return outcome

    monkeypatch.setattr(api.proposer, "propose", then_purge)

    assert (await apply(api, {"a": "1"})).json["Meta"] == {}
