"""Tests how `node roll` treats external nodes, both when it skips them and when it rolls them."""

import pytest

from nodestate.cli.roll import roll_scope
from nodestate.client.nodes import Nodes
from nodestate.server.api.endpoints import nodes as node_endpoints
from tests.cli.rolled import ALL, Fleet
from tests.server.api.leading import leading_api

pytestmark = pytest.mark.slow

EXTERNAL = ("-filter", "External == true")


@pytest.fixture
async def fleet(tmp_path):
    async with leading_api(heartbeat_grace_s=86_400, history_enabled=False) as api:
        fleet = Fleet(api, tmp_path)
        await fleet.add("web1")
        for name in ("sw1", "sw2", "sw3"):
            await add(fleet, name)
        yield fleet
        assert fleet.faults == []


async def add(fleet, name, **fields):
    node = {"External": True, "Name": name, **fields}
    answer = await fleet.api.put("/v1/nodes", {"Node": node})
    assert answer.status == 200, answer.text


async def report(fleet, **body):
    assert (await fleet.api.put("/v1/nodes/heartbeat", body)).json["Changed"]


@pytest.mark.parametrize(
    ("expression", "count"),
    [
        ('Name == "sw1" or Name != "External"', "1 node"),
        ('Meta.External != "x"', "1 node"),
        ('all Meta as External { External != "x" }', "1 node"),
        pytest.param(f'Name != "{"x" * 2030}"', "1 node", id="too long to narrow"),
        ("External != true", "1 node"),
        ("External == true", "3 nodes"),
        ('Name == "web1" or not (External != true)', "4 nodes"),
    ],
)
async def test_a_roll_filter_includes_external_nodes_only_if_it_uses_the_external_field(
    fleet, expression, count
):
    ran = await fleet.roll("-plan", "-filter", expression)

    assert ran.code == 0, ran.err
    assert f": {count}, 1 at a time" in ran.out
    assert ("must wait until its machine" in ran.out) == (count != "1 node")


async def test_a_roll_waits_for_a_restart_of_agent_nodes_but_not_of_external_nodes(
    fleet,
):
    ran = await fleet.roll("sw2", "web1")

    assert (ran.code, fleet.rebooted, fleet.closed()) == (0, ["sw2", "web1"], [])
    assert "web1: waits" in ran.out
    assert "sw2: waits" not in ran.out


async def test_a_node_name_is_not_taken_for_an_external_nodes_id_prefix(fleet):
    await add(fleet, "other", ID="db100000-0000-4000-8000-000000000000")
    await add(fleet, "db1")

    assert ((await fleet.roll("db1", "db10")).code, fleet.rebooted) == (1, [])
    await fleet.roll("db1", "db100000")

    assert fleet.rebooted == ["db1", "other"]


async def test_unselected_external_nodes_are_neither_fetched_nor_counted_as_down(
    fleet, monkeypatch
):
    await add(fleet, "web1")
    await report(fleet, Down=["sw3"])
    sent, list_narrowed = set(), roll_scope._list_narrowed

    async def noting(*arguments):
        found = await list_narrowed(*arguments)
        sent.update(one.name for one in found.value if one.external)
        return found

    monkeypatch.setattr(roll_scope, "_list_narrowed", noting)

    assert ((await fleet.roll(*ALL)).code, sent) == (0, set())
    # Not `delattr`: the method would return last in its class, and so in the reference.
    monkeypatch.setattr(Nodes, "preview", None)
    assert ((await fleet.roll("sw1")).code, sent) == (0, {"sw1"})


async def test_a_roll_works_against_a_server_without_the_external_filter_field(
    fleet, monkeypatch
):
    filter_of = node_endpoints.filter_of
    monkeypatch.setattr(
        node_endpoints,
        "filter_of",
        lambda text, record: filter_of(text.replace("External", "Unknown"), record),
    )

    assert ((await fleet.roll(*ALL)).code, fleet.rebooted) == (0, ["web1"])


@pytest.mark.parametrize("ids_max", [1, roll_scope.IDS_IN_FILTER_MAX])
async def test_a_roll_resumes_and_counts_its_own_down_nodes(
    fleet, monkeypatch, ids_max
):
    monkeypatch.setattr(roll_scope, "IDS_IN_FILTER_MAX", ids_max)
    fleet.script_does('[ "$1" != sw2 ] || exit 3')
    assert "sw2: the command exited with code 3" in (await fleet.roll("sw1", "sw2")).err
    fleet.script_does("")
    await report(fleet, Down=["sw1", "sw3"])

    assert "1 node down (sw1)" in (await fleet.roll("sw1", "sw2")).err
    ran = await fleet.roll("-max-down", "1", "sw1", "sw2")

    assert (ran.code, fleet.rebooted, fleet.closed()) == (0, ["sw1", "sw2"], [])


@pytest.mark.parametrize(
    ("name", "complaint"),
    [
        ("sw2", "not back after -ready-timeout: it is down"),
        ("sw1", "1 node down (sw1)"),
    ],
)
async def test_a_node_that_goes_down_stops_the_roll(fleet, tmp_path, name, complaint):
    gate = tmp_path / "gate"
    fleet.script_does(f'until [ "$1" != sw2 -o -e {gate} ]; do sleep 0.01; done')
    flags = ("-filter", 'External == true and Status == "ready"', "-ready-timeout=5s")
    task = fleet.start(*flags)
    try:
        await fleet.until(lambda: fleet.steps().get("sw2") == "command")
        await report(fleet, Down=[name])
    finally:
        gate.touch()

    assert complaint in (await fleet.play(task)).err
    assert fleet.rebooted == ["sw1", "sw2"]
    await report(fleet, Ready=[name])
    assert (await fleet.roll(*flags)).code == 0
    assert (fleet.rebooted, fleet.closed()) == (["sw1", "sw2", "sw3"], [])


@pytest.mark.parametrize("name", ["-V", "a; true", "$(true)", "a b", "root@sw1"])
async def test_an_external_node_name_with_shell_syntax_is_never_passed_to_the_command(
    fleet, name
):
    await add(fleet, name, Address="::1")

    ran = await fleet.roll(*EXTERNAL, program=[str(fleet.script), "--", "{}"])
    by_address = await fleet.roll(fleet.node(name).id, program=["echo", "x@{address}"])

    assert "could pass for a flag or a second command" in ran.err
    assert fleet.rebooted == []
    assert "| x@::1" in by_address.out


async def test_the_address_placeholder_refuses_a_missing_or_shared_address(fleet):
    await fleet.add("web2", HTTPAddr="192.0.2.2:4646")
    await add(fleet, "twin", Address="192.0.2.2")
    program = ["echo", "{address}"]

    assert "without an address" in (await fleet.roll("sw1", program=program)).err
    assert "another node too" in (await fleet.roll("twin", program=program)).err
