"""Tests `node hold`, and `-cas` on commands that change a node, against the real API."""

from functools import partial

import pytest

from tests.cli.conftest import cells, run_at
from tests.server.api.conftest import NODE_ID, OTHER_ID, running_api


@pytest.fixture
async def api():
    async with running_api() as running:
        await running.register(Name="web1")
        await running.register(OTHER_ID, Name="web2")
        yield running


@pytest.fixture
def run(api):
    return partial(run_at, f"127.0.0.1:{api.port}", environment={"USER": "ann"})


async def owners(api):
    nodes = [await api.read(id_) for id_ in (NODE_ID, OTHER_ID)]
    return [[one["Owner"] for one in node.get("Holds", ())] for node in nodes]


async def test_status_says_who_holds_a_node_why_and_until_when(run):
    added = await run("node hold add -for 2h web1 -m", "packet loss")
    await run("node hold add -owner ci web1")

    assert added.out == (
        f'Node "{NODE_ID}" is held by ann until 2023-11-15T00:13:20Z (packet loss)\n'
    )
    row = "ann|2023-11-14T22:13:20Z|2023-11-15T00:13:20Z|false|<none>|packet loss"
    assert row in cells((await run("node status web1")).out)
    assert f"{NODE_ID[:8]}|web1|{row}" in cells((await run("node hold list")).out)
    assert "ann,ci" in (await run("node status")).out
    assert "held by ann until" in (await run("node eligibility -enable web1")).err


async def test_a_hold_without_expiry_shows_no_end_and_its_reason_on_one_line(run):
    ran = await run("node hold add -owner ann web1 -m", "two\nlines")
    assert ran.out.endswith("held by ann (two lines)\n")
    assert "|no end|" in cells((await run("node hold list")).out)[1]


async def test_a_hold_that_is_prolonged_keeps_its_reason_drain_and_meta(api, run):
    sent = {"Reason": "disks", "Drain": {"Deadline": 10**12}, "Meta": {"ticket": "7"}}
    await api.put(f"/v1/node/{NODE_ID}/hold/ann", sent)
    (before,) = (await api.read(NODE_ID))["Holds"]

    await run("node hold add -for 2h web1")

    assert before["Drain"]
    until = {"Until": "2023-11-15T00:13:20Z"}
    assert (await api.read(NODE_ID))["Holds"] == [before | until]


@pytest.mark.slow
async def test_hold_release_records_its_reason_and_says_whether_each_node_is_open(
    api, run
):
    await run("node eligibility -disable web1")
    await run("node hold add web1 web2")

    ran = await run("node hold release web1 web2 -m", "câble mended")

    assert "is closed without a hold" in ran.out
    assert f"-enable {NODE_ID}' opens it" in ran.out
    assert f'"{OTHER_ID}" is open' in ran.out
    assert (await api.read())["Events"][-1]["Details"]["reason"] == "câble mended"


@pytest.mark.slow
async def test_hold_release_changes_nothing_if_a_named_node_has_only_another_hold(
    api, run
):
    await run("node hold add web1")
    await run("node hold add -owner bob web2")

    assert "ann has no hold" in (await run("node hold release web1 web2")).err
    assert await owners(api) == [["ann"], ["bob"]]
    ran = await run("node hold release -filter", "Name != x", typed="y\n")
    assert "release 1 node?" in ran.out
    assert await owners(api) == [[], ["bob"]]
    assert (await run("node hold release -yes -filter", "Name != x")).code == 1


@pytest.mark.parametrize(
    ("words", "code"),
    [
        (["node hold release web1"], 0),
        (["node hold release -json web1"], 0),
        (["node hold release -filter", "Name != x"], 0),
        (["node purge -filter", 'Status == "down"'], 0),
        (["node drain -enable -yes -filter", 'Status == "down"'], 1),
    ],
)
async def test_a_command_succeeds_if_the_state_is_as_asked_and_nothing_else_can_be_meant(
    api, run, words, code
):
    assert (await run(*words)).code == code
    assert await owners(api) == [[], []]


async def test_hold_add_makes_all_nodes_ineligible_before_it_drains_any(api, run):
    await run("node hold add -drain -yes -filter", "Name != x")

    drains = [one.drain is not None for one in api.proposer.commands[-4:]]
    assert drains == [False, False, True, True]


@pytest.mark.sweep
@pytest.mark.parametrize(
    "line",
    [
        "node eligibility -disable",
        "node drain -enable -detach -yes",
        "node purge -yes",
        "node hold add",
    ],
)
async def test_cas_guards_the_write_of_one_node(api, run, line):
    before = await api.read()
    index = before["ModifyIndex"]

    late = await run(f"{line} -cas {index - 1} web1")
    several = await run(f"{line} -cas {index} web1 web2")

    assert (late.code, several.code) == (1, 1)
    assert f"the node has ModifyIndex {index}" in late.err
    assert await api.read() == before
    assert (await run(f"{line} -cas {index} web1")).code == 0
