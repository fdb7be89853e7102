"""Every command finds a node by its full id, or else its exact name, or else a prefix of its id."""

import re
from functools import partial
from random import Random

import pytest

from nodestate.cli.catalog import all_commands
from nodestate.client.connections import Connections
from tests.build import external_body
from tests.cli.conftest import run_at

DB1 = "00000001-0000-4000-8000-000000000000"
MAIL = "db1e0000-0000-4000-8000-000000000000"
READING = {
    "node status": "-json NODE",
    "status": "-json NODE",
    "node condition list": "NODE",
    "node meta read": "-node-id NODE",
}
CHANGING = {
    "node eligibility": "-disable NODE",
    "node drain": "-enable -detach -yes NODE",
    "node evaluate": "NODE",
    "node give-up": "NODE",
    "node hold add": "-owner me NODE",
    "node hold release": "-owner me NODE",
    "node condition set": "-unhealthy NODE fan",
    "node condition clear": "NODE fan",
    "node meta apply": "-node-id NODE rack=r1",
    "node roll": "-plan NODE -- echo {id}",
    "node purge": "-yes NODE",
}
OTHERS = {
    "local silence": "takes no prefix but the eight characters that lists show",
    "local revive": "likewise",
    "node outages": "finds nodes as `node history` does; test_outages.py has its cases",
    "node heartbeat": "takes no prefix",
    "node history": "also finds nodes that are gone; test_history.py has its cases",
}


@pytest.fixture
def run(api):
    return partial(run_at, f"127.0.0.1:{api.port}")


async def add(api, node_id, name, *, is_external, status="ready"):
    if is_external:
        body = external_body(name, ID=node_id, Status=status)
        assert (await api.put("/v1/nodes", {"Node": body})).status == 200
    else:
        await api.register(node_id, Name=name, Status=status)


def names(api):
    return sorted(node.name for node in api.services.view.state().nodes.values())


def test_every_command_that_takes_a_node_is_listed():
    taking = {
        words
        for words, command in all_commands().items()
        if "<node>" in command.parser().places or "node-id" in command.parser().declared
    }

    assert taking | {"status"} == {*READING, *CHANGING, *OTHERS}


def meant_id(fleet, text, *, is_changing):
    """The rule as the manual states it; `fleet` has each id's name, and whether it is external."""
    if text in fleet:
        return text
    found = [one for one, (name, _) in fleet.items() if name == text]
    if not found and len(text) > 1:
        found = [one for one in fleet if one.startswith(text)]
        if is_changing and len(text) < 8:
            return None
    return found[0] if len(found) == 1 else None


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
async def test_every_command_resolves_an_id_like_name_to_the_same_node(
    api, run, monkeypatch, seed
):
    rng = Random(seed)
    starts = rng.sample(["db1e0000", "db1f0000", "dc010000", "fe100000", "12340000"], 4)
    ids = [start + MAIL[8:] for start in starts]
    text = ids[0][: rng.choice([1, 3, 4, 7, 8, 36])]
    drawn_names = [rng.choice([text, "mail"]), "be1", "a"]
    fleet = {
        node_id: (name, rng.random() < 0.5)
        for node_id, name in zip(ids, ["cafe", *drawn_names], strict=True)
    }
    for node_id, (name, is_external) in fleet.items():
        await add(api, node_id, name, is_external=is_external)
    paths = []
    send = Connections.send

    def noting(connections, address, request):
        paths.append(request.path)
        return send(connections, address, request)

    monkeypatch.setattr(Connections, "send", noting)

    for words, arguments in (READING | CHANGING).items():
        if words == "status" and len(text) == 1:
            continue  # its search of all kinds of record takes one character too
        paths.clear()
        ran = await run(f"{words} {arguments.replace('NODE', text)}")

        meant = meant_id(fleet, text, is_changing=words in CHANGING)
        used = set(re.findall(r"/v1/node/([\w-]{36})", " ".join(paths)))
        assert used == {meant} - {None}, (words, text, fleet, ran)
        assert meant or ran.code == 1


@pytest.mark.parametrize("is_external", [True, False])
async def test_a_repeated_purge_removes_no_other_node(api, run, is_external):
    await add(api, DB1, "db1", is_external=is_external)
    await add(api, MAIL, "mail", is_external=is_external)

    first = await run("node purge -yes db1")
    again = await run("node purge -yes db1")

    assert (first.code, again.code, names(api)) == (0, 1, ["mail"])
    assert "8 digits of its id" in again.hint
    assert (await run("node purge -yes db1-e0-00")).code == 1
    assert (await run("node purge -yes db1e0000")).code == 0


@pytest.mark.parametrize("words", ["node status", "status"])
async def test_a_name_wins_over_the_id_of_an_ordinary_node(api, run, words):
    await add(api, DB1, "db1", is_external=True)
    await add(api, MAIL, "mail", is_external=False)

    assert DB1 in (await run(f"{words} -json db1")).out


async def test_a_drains_plan_takes_a_short_id_prefix_even_with_yes(api, run):
    await add(api, MAIL, "mail", is_external=False)

    ran = await run("node drain -enable -plan -yes db1")

    assert (ran.code, MAIL in ran.out) == (0, True)


@pytest.mark.parametrize("words", ["node purge", "node drain -enable -detach"])
@pytest.mark.parametrize(("typed", "code"), [("y\n", 0), ("n\n", 1), ("", 1)])
async def test_a_short_id_prefix_needs_an_answered_question(
    api, run, words, typed, code
):
    await add(api, MAIL, "mail", is_external=False)
    before = dict(api.services.view.state().nodes)

    ran = await run(f"{words} db1", typed=typed)

    assert (ran.code, f'"{MAIL}" (mail)' in ran.out) == (code, True)
    assert (dict(api.services.view.state().nodes) == before) == bool(code)


@pytest.mark.parametrize("is_external", [False, True])
async def test_a_shared_name_resolves_to_the_live_node_unless_the_down_node_is_external(
    api, run, is_external
):
    await add(api, DB1, "web", is_external=False)
    await add(api, MAIL, "web", is_external=is_external, status="down")

    ran = await run("node eligibility -disable web")

    assert (DB1 in ran.out) is not is_external
    assert ("Name matched multiple nodes" in ran.err) is is_external


async def test_an_empty_argument_does_not_choose_the_only_node(api, run):
    await add(api, MAIL, "mail", is_external=False)

    assert (await run("node purge -yes", "")).code == 1
    assert names(api) == ["mail"]


async def test_a_quiet_list_writes_only_ids_to_standard_output(api, run):
    empty = await run("node status -quiet -filter Name==zz")
    await add(api, DB1, "db1", is_external=True)
    await add(api, MAIL, "mail", is_external=True)
    page = await run("node status -quiet -per-page 1")

    assert (empty.out, empty.err, page.out) == ("", "", f"{DB1}\n")
    assert "-page-token" in page.err


@pytest.mark.parametrize("words", ["node give-up", "node purge -yes"])
async def test_give_up_and_purge_refuse_a_name_shared_by_a_live_and_a_down_node(
    api, run, words
):
    await add(api, DB1, "web", is_external=False)
    await add(api, MAIL, "web", is_external=False, status="down")

    assert "Name matched multiple nodes" in (await run(words, "web")).err
