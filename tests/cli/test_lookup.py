"""Tests how the command line resolves a prefix or a name to one node or job."""

import pytest

from tests.scripted_server import NODE_ID, OTHER_ID, Answer, node
from tests.scripted_work import job, job_stub


@pytest.mark.sweep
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
    scripted.add_nodes(node(Name='web "1"'))
    for path in ("eligibility", "evaluate", "purge", "drain"):
        scripted.on(f"/v1/node/{NODE_ID}/{path}", Answer({"Index": 50}))

    ran = await run("node", *words, 'web "1"')

    assert (ran.code, ran.err) == (0, "")
    assert NODE_ID in ran.out
    assert scripted.queries("/v1/nodes") == [{"filter": r'Name == "web \"1\""'}]


async def test_a_name_shared_by_several_nodes_is_an_error(scripted, run):
    scripted.add_nodes(node(), node(ID=OTHER_ID))

    ran = await run("node status web1")

    assert ran.code == 1
    assert ran.err.startswith("Name matched multiple nodes\n\nID ")
    assert ran.hint == "give the id of one node in place of the name"


async def test_the_hint_names_verbose_only_if_the_ids_are_shortened(scripted, run):
    scripted.add_nodes(node(), node(ID=NODE_ID[:-4] + "0000", Name="web2"))

    assert "-verbose" in (await run("node status", NODE_ID[:8])).hint
    assert (await run("node evaluate", NODE_ID[:8])).hint == "give more of the id"


async def test_a_prefix_of_one_character_is_refused(scripted, run):
    scripted.add_nodes(node())

    ran = await run("node status f")

    assert ran.err == "Identifier must contain at least two characters.\n"


# From what a person typed to one job.


@pytest.fixture
def served(scripted):
    scripted.on("/v1/jobs", Answer([job_stub(ID="web2", Stop=True), job_stub()]))
    for id_ in ("web", "web2"):
        scripted.on(f"/v1/job/{id_}", Answer(job(ID=id_)))
    return scripted


async def test_an_exact_id_wins_over_longer_ones(served, run):
    ran = await run("job status -short", " web ")

    assert ran.out.startswith("ID            = web\n")
    assert served.queries("/v1/jobs") == [{"prefix": "web"}]


async def test_a_job_is_found_by_a_unique_prefix(served, run):
    served.on("/v1/jobs", Answer([job_stub(ID="web2")]))

    assert (await run("job status -short we")).out.startswith("ID            = web2\n")


async def test_an_ambiguous_job_prefix_lists_the_matches(served, run):
    ran = await run("job status we")

    assert (ran.code, ran.out) == (1, "")
    assert ran.err == (
        "Prefix matched multiple jobs\n\n"
        "ID    Type     Priority  Status             Submit Date\n"
        "web   service  50        running            2023-11-14T22:11:50Z\n"
        "web2  service  50        running (stopped)  2023-11-14T22:11:50Z\n"
    )


async def test_an_id_may_have_slashes(served, run):
    served.on("/v1/jobs", Answer([job_stub(ID="a/b c")]))
    served.on("/v1/job/a/b c", Answer(job(ID="a/b c")))

    ran = await run("job status -short", "a/b c")

    assert ran.out.startswith("ID            = a/b c\n")


async def test_a_shared_name_resolves_to_the_live_node_except_for_purge(scripted, run):
    scripted.add_nodes(node(ID=OTHER_ID, Status="down"), node())
    scripted.on(f"/v1/node/{NODE_ID}/drain", Answer({"Index": 50}))

    assert NODE_ID in (await run("node drain -enable -detach -yes web1")).out
    assert "matched multiple nodes" in (await run("node purge -yes web1")).err
