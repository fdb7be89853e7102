"""Tests holds on nodes and `cas` over HTTP: the answers, and what tools that know no holds see."""

import pytest

from nodestate.server.api.endpoints.holds import HOLD_META_BYTES_MAX
from nodestate.wire.nodes import REASON_CHARACTERS_MAX
from tests.server.api.conftest import NODE_ID, NODE_PATH, OTHER_ID
from tests.server.api.restoring import restore, snapshot_of

HOLD = f"{NODE_PATH}/hold/oncall"
UNTIL = "2100-01-01T00:00:00Z"
WRITES = {
    "eligibility": ("PUT", "eligibility", {"Eligibility": "ineligible"}),
    "drain": ("PUT", "drain", {"DrainSpec": {}}),
    "purge": ("PUT", "purge", None),
    "hold": ("PUT", "hold/oncall", {}),
    "release": ("DELETE", "hold/oncall", None),
}


@pytest.fixture(autouse=True)
async def node(api):
    await api.register()


async def write(api, name, query="", headers=None):
    method, path, body = WRITES[name]
    return await api.ask(method, f"{NODE_PATH}/{path}{query}", body, headers)


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("eligibility", {"Eligibility": "eligible"}),
        ("drain", {"DrainSpec": None, "MarkEligible": True}),
        ("drain?enable=false", None),
        ("purge", None),
    ],
)
async def test_opening_a_held_node_is_a_conflict_that_names_the_holder(api, path, body):
    await api.put(HOLD, {"Reason": "packet loss", "Until": UNTIL})
    before = await api.read()

    answer = await api.put(f"{NODE_PATH}/{path}", body)

    assert (answer.status, answer.outcome) == (409, "none")
    assert answer.text == f"node is held by oncall until {UNTIL} (packet loss)"
    assert await api.read() == before


async def test_only_a_held_node_shows_holds(api):
    async def shown():
        return [await api.read(), *(await api.get("/v1/nodes")).json]

    await write(api, "eligibility")
    never_held = await shown()
    await api.put(HOLD)
    held = await shown()
    await api.ask("DELETE", HOLD)

    for before, during, after in zip(never_held, held, await shown(), strict=True):
        assert before.keys() == after.keys() == during.keys() - {"Holds"}
        assert [one["Owner"] for one in during["Holds"]] == ["eligibility", "oncall"]


@pytest.mark.parametrize(
    ("expression", "found"),
    [
        ("Holds+is+not+empty", NODE_ID),
        ("Holds+is+empty", OTHER_ID),
        ("any+Holds+as+hold+{+hold.Owner+==+oncall+}", NODE_ID),
    ],
)
async def test_a_filter_finds_nodes_by_their_holds(api, expression, found):
    await api.register(OTHER_ID)
    await api.put(HOLD)

    assert (await api.get(f"/v1/nodes?filter={expression}")).each("ID") == [found]


@pytest.mark.parametrize("name", ["eligibility", "drain", "hold", "release"])
async def test_the_reason_of_any_write_is_in_the_events_of_the_node(api, name):
    await api.put(HOLD)

    await write(api, name, headers={"X-Nodestate-Reason": "new%20disks"})

    events = (await api.read())["Events"]
    assert "new disks" in [(one["Details"] or {}).get("reason") for one in events]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("owner", "body", "said"),
    [
        ("o" * 65, {}, "invalid owner"),
        ("on%20call", {}, "invalid owner"),
        ("a%2Fb", {}, "invalid owner"),
        ("agent", {}, "built in"),
        ("a", {"Reason": "r" * (REASON_CHARACTERS_MAX + 1)}, "REASON_CHARACTERS_MAX"),
        ("a", {"Meta": {"k": "v" * HOLD_META_BYTES_MAX}}, "HOLD_META_BYTES_MAX"),
        ("a", {"Until": "2001-01-01T00:00:00Z"}, "not in the future"),
        ("a", {"Until": "1901-01-01T00:00:00Z"}, "not in the future"),
        ("a", {"Until": "1001-01-01T00:00:00Z"}, "Until"),
        ("a", {"Until": "9999-12-31T23:59:59Z"}, "Until"),
        ("a", {"Until": "tomorrow"}, "Until"),
        ("a", {"Drain": True}, "Drain"),
    ],
    ids=lambda value: str(value)[:24],
)
async def test_a_bad_hold_is_refused_and_changes_nothing(api, owner, body, said):
    before = await api.read()

    answer = await api.put(f"{NODE_PATH}/hold/{owner}", body)

    assert (answer.status, said in answer.text) == (400, True), answer.text
    assert await api.read() == before


@pytest.mark.parametrize("spelled", ["OPS%2DX", "OPS-X/", "OPS-X?wait=a/b?c"])
async def test_the_owner_is_the_last_part_of_the_path(api, spelled):
    await api.put(f"{NODE_PATH}/hold/{spelled}", {})

    assert [one["Owner"] for one in (await api.read())["Holds"]] == ["OPS-X"]


async def test_a_hold_with_the_longest_drain_deadline_can_be_saved_and_restored(api):
    answer = await api.put(HOLD, {"Drain": {"Deadline": 2**63 - 1}})

    assert answer.status == 200
    assert (await restore(api, snapshot_of(api.replica.state()))).status == 200


@pytest.mark.sweep
@pytest.mark.parametrize("name", WRITES)
async def test_a_write_with_a_stale_cas_is_409_with_the_current_node(api, name):
    seen = (await api.read())["ModifyIndex"]
    await api.register(Name="renamed")
    now = await api.read()

    late = await write(api, name, f"?cas={seen}")

    assert (late.status, late.outcome, late.json) == (409, "none", now)
    assert (await write(api, name, f"?cas={late.index}")).status == 200


@pytest.mark.sweep
@pytest.mark.parametrize("name", WRITES)
async def test_a_malformed_cas_does_not_make_a_write_unconditional(api, name):
    before = await api.read()

    for text in ("null", "-1", "1.0", "9" * 30):
        assert (await write(api, name, f"?cas={text}")).status == 400
    assert await api.read() == before


async def test_a_restore_brings_back_the_holds_of_its_snapshot(api):
    await api.put(HOLD, {"Reason": "disks", "Until": UNTIL, "Meta": {"ticket": "7"}})
    holds, saved = (await api.read())["Holds"], snapshot_of(api.replica.state())
    await api.ask("DELETE", HOLD)

    await restore(api, saved)

    assert (await api.read())["Holds"] == holds
    assert (await api.put(f"{NODE_PATH}/purge")).status == 409
