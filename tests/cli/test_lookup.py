"""From what a person typed to one node."""

import pytest

from tests.scripted_server import NODE_ID, OTHER_ID, Answer, node


@pytest.mark.parametrize(
    "words",
    [
        ["status"],
        ["eligibility", "-enable"],
        ["evaluate"],
        ["purge", "-yes"],
        ["drain", "-enable", "-detach", "-yes"],
    ],
)
async def test_a_node_is_found_by_its_name(scripted, run, words):
    scripted.add_nodes(node())
    for path in ("eligibility", "evaluate", "purge", "drain"):
        scripted.on(f"/v1/node/{NODE_ID}/{path}", Answer({"Index": 50}))

    ran = await run("node", *words, 'web "1"')

    assert (ran.code, ran.err) == (0, "")
    assert NODE_ID in ran.out
    assert scripted.queries("/v1/nodes") == [{"filter": r'Name == "web \"1\""'}]


async def test_a_name_that_several_nodes_have_finds_none(scripted, run):
    scripted.add_nodes(node(), node(ID=OTHER_ID))

    ran = await run("node status web1")

    assert ran.code == 1
    assert ran.err.startswith("Name matched multiple nodes\n\nID ")


async def test_a_name_that_may_begin_an_id_is_looked_for_as_that_first(scripted, run):
    scripted.on("/v1/nodes", Answer([]), Answer([node(Name="cafe")]))
    scripted.on(f"/v1/node/{NODE_ID}", Answer(node(Name="cafe")))

    ran = await run("node status -json cafe")

    assert ran.code == 0
    assert scripted.queries("/v1/nodes") == [
        {"prefix": "cafe"},
        {"filter": 'Name == "cafe"'},
    ]
