"""`node eligibility`, `node evaluate`, `node purge`."""

import json

import pytest

from tests.scripted_server import NODE_ID, Answer, node

ELIGIBILITY = f"/v1/node/{NODE_ID}/eligibility"
EVALUATE = f"/v1/node/{NODE_ID}/evaluate"
PURGE = f"/v1/node/{NODE_ID}/purge"


@pytest.fixture
def served(scripted):
    scripted.add_nodes(node())
    for path in (ELIGIBILITY, EVALUATE, PURGE):
        scripted.on(path, Answer({"Index": 9, "NodeModifyIndex": 9, "EvalIDs": None}))
    return scripted


@pytest.mark.parametrize(
    ("flag", "word"), [("-enable", "eligible"), ("--disable", "ineligible")]
)
async def test_eligibility_is_set(served, run, flag, word):
    ran = await run("node eligibility", flag, "f7476465")

    assert ran.out == (
        f'Node "{NODE_ID}" scheduling eligibility set: {word} for scheduling\n'
    )
    assert (ran.code, ran.err) == (0, "")
    assert served.bodies(ELIGIBILITY) == [{"Eligibility": word}]


async def test_a_reason_is_sent(served, run):
    await run("node eligibility -disable -m fan", NODE_ID)
    await run("node purge -m sold", NODE_ID)

    assert served.bodies(ELIGIBILITY)[0]["Reason"] == "fan"
    assert served.bodies(PURGE) == [{"Reason": "sold"}]


async def test_eligibility_of_the_agents_own_node(served, run):
    served.on("/v1/agent/self", Answer({"stats": {"client": {"node_id": NODE_ID}}}))

    ran = await run("node eligibility -disable -self")

    assert ran.code == 0
    assert served.bodies(ELIGIBILITY) == [{"Eligibility": "ineligible"}]


async def test_evaluation_without_and_with_evaluations(served, run):
    nothing = await run("node evaluate", NODE_ID)
    served.on(EVALUATE, Answer({"Index": 9, "EvalIDs": ["e1", "e2"]}))
    some = await run("node evaluate", NODE_ID)

    assert nothing.out == (
        f'Node "{NODE_ID}" evaluated\nNothing on it needs an evaluation\n'
    )
    assert some.out == (
        f'Node "{NODE_ID}" evaluated\nCreated eval ID: "e1"\nCreated eval ID: "e2"\n'
    )


async def test_a_purge_asks_first(served, run):
    ran = await run("node purge f7476465", typed="n\n")

    assert ran.code == 0
    assert ran.out == (
        f'Are you sure you want to purge node "{NODE_ID}"? [y/N] Canceling purge\n'
    )
    assert served.bodies(PURGE) == []


@pytest.mark.parametrize("words", [["-yes", "f7476465"], [NODE_ID]])
async def test_a_purge(served, run, words):
    ran = await run("node purge", *words)

    assert (ran.code, ran.out) == (0, f'Node "{NODE_ID}" purged\n')
    assert len(served.bodies(PURGE)) == 1


@pytest.mark.parametrize("words", [["eligibility", "-enable"], ["evaluate"], ["purge"]])
async def test_json_is_the_servers_answer(served, run, words):
    ran = await run("node", *words, "-json", NODE_ID)

    written = json.loads(ran.out)
    assert (written["Index"], written["NodeModifyIndex"]) == (9, 9)
