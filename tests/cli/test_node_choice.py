"""Tests commands that take several nodes or a filter, and the warning before a drain."""

import json

import pytest

from tests.cli.conftest import cells
from tests.scripted_server import NODE_ID, OTHER_ID, Answer, node

PREVIEW = "/v1/nodes/preview"
WEB = {"Namespace": "default", "JobID": "web", "TaskGroup": "g", "NodeID": NODE_ID}
FULL = {"Fate": "no_room", "Leaves": "deadline", "Reason": "cpu exhausted on 2 nodes"}
MOVES = {"Fate": "moves", "Leaves": "soon", "ToNodeName": "web3"}
WARNING = 'No room for 1 allocation of job "web", group "g": cpu exhausted on 2 nodes'
COMMANDS = {
    "drain": "node drain -enable -detach",
    "eligibility": "node eligibility -disable",
    "purge": "node purge",
}


@pytest.fixture
def two(scripted):
    fields = {"SchedulingEligibility": "eligible"}
    scripted.add_nodes(
        node(Name="web1", **fields), node(ID=OTHER_ID, Name="web2", **fields)
    )
    for id_ in (NODE_ID, OTHER_ID):
        for verb in COMMANDS:
            scripted.on(f"/v1/node/{id_}/{verb}", Answer({"Index": 50}))
    allocations = [
        WEB | MOVES | {"ID": "a1", "Name": "web.g[0]"},
        WEB | FULL | {"ID": "a2", "Name": "web.g[1]"},
    ]
    scripted.on(PREVIEW, Answer({"Complete": True, "Allocations": allocations}))
    return scripted


def writes(served):
    paths = [one.path for one in served.asked if one.method != "GET"]
    return [tuple(path.split("/")[3:]) for path in paths if path != PREVIEW]


@pytest.mark.parametrize("verb", COMMANDS)
async def test_nodes_matching_a_filter_are_listed_and_confirmed_before_any_write(
    two, run, verb
):
    refused = await run(COMMANDS[verb], "-filter", "Name != x", typed="n\n")

    assert "web2" in refused.out
    assert " 2 nodes? [y/N]" in refused.out
    assert writes(two) == []

    agreed = await run(COMMANDS[verb], "-filter", "Name != x", typed="y\n")

    assert agreed.code == 0
    assert writes(two)[-2:] == [(NODE_ID, verb), (OTHER_ID, verb)]


async def test_all_chosen_nodes_become_ineligible_before_any_is_drained(two, run):
    ran = await run("node drain -enable -json", NODE_ID, OTHER_ID, NODE_ID)

    assert [verb for _, verb in writes(two)] == ["eligibility"] * 2 + ["drain"] * 2
    assert len(json.loads(ran.out)) == 2


@pytest.mark.sweep
@pytest.mark.parametrize("verb", COMMANDS)
@pytest.mark.parametrize(
    "words", [["-filter", ""], ["-filter", "a == b", NODE_ID], [NODE_ID, "x"]]
)
async def test_an_invalid_node_selection_writes_nothing(two, run, verb, words):
    assert (await run(COMMANDS[verb], "-yes", *words)).code == 1
    assert writes(two) == []


async def test_a_failure_says_how_far_the_command_got(two, run):
    two.on(f"/v1/node/{OTHER_ID}/purge", Answer("no", status=409))

    ran = await run("node purge", NODE_ID, OTHER_ID)

    assert (ran.code, ran.out) == (1, f'Node "{NODE_ID}" purged\n')
    assert f'(node "{OTHER_ID}", 1 of 2 done)' in ran.err


async def test_a_capacity_warning_is_printed_before_the_drain_prompt(two, run):
    ran = await run("node drain -enable", NODE_ID[:13], typed="n\n")

    assert (ran.err, writes(two)) == (f"Warning: {WARNING}\n", [])


async def test_a_drain_without_spare_capacity_warns_but_does_not_prompt(two, run):
    ran = await run("node drain -enable -detach", NODE_ID)

    assert (ran.code, ran.err) == (0, f"Warning: {WARNING}\n")
    assert writes(two) == [(NODE_ID, "drain")]


async def test_a_drain_goes_on_without_a_preview(two, run):
    two.on(PREVIEW, Answer("too many previews", status=429))

    ran = await run("node drain -enable -detach", NODE_ID)

    assert "is not known" in ran.err
    assert (ran.code, writes(two)) == (0, [(NODE_ID, "drain")])


async def test_a_drain_plan_lists_unplaceable_allocations_first(two, run):
    ran = await run("node drain -plan -lost", NODE_ID, OTHER_ID)

    assert cells(ran.out) == [
        "Loss of 2 nodes",
        "",
        "Alloc ID|Name|Node|Would",
        "a2|web.g[1]|web1|stop at the deadline, with no room elsewhere",
        "a1|web.g[0]|web1|move to web3",
        "",
        WARNING,
    ]
    [body] = two.bodies(PREVIEW)
    assert (body["NodeIDs"], body["Lost"]) == ([NODE_ID, OTHER_ID], True)


@pytest.mark.sweep
@pytest.mark.parametrize("more", [[], ["-json"], [OTHER_ID], ["-lost"]])
@pytest.mark.parametrize("fate", [FULL, MOVES])
async def test_a_drain_plan_fails_for_lack_of_capacity_only_with_exit_code(
    two, run, more, fate
):
    preview = {"Complete": True, "Allocations": [WEB | fate | {"ID": "a", "Name": "a"}]}
    two.on(PREVIEW, Answer(preview))
    two.on(f"/v1/node/{NODE_ID}/drain", Answer({"NodeID": NODE_ID, "Preview": preview}))

    assert (await run("node drain -plan", NODE_ID, *more)).code == 0
    asked = await run("node drain -plan -exit-code", NODE_ID, *more)
    assert (asked.code, asked.err) == (int(fate is FULL), "")
