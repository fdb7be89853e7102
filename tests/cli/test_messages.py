"""Messages that point the right way."""

import pytest

from nodestate.__main__ import main
from tests.cli.conftest import NO_SERVER
from tests.scripted_server import Answer


async def test_of_several_addresses_the_most_telling_error_comes_first(scripted, run):
    scripted.on("/v1/nodes", Answer("No cluster leader", status=503))

    ran = await run("node status -address", f"{scripted.address},{NO_SERVER}")

    first, *each = ran.err.splitlines()
    assert "No cluster leader" in first
    assert [line.split()[0] for line in each] == [
        f"{scripted.address}:",
        f"{NO_SERVER}:",
    ]
    assert "-stale reads" in ran.hint


async def test_a_read_may_be_stale_and_a_write_may_not(scripted, run):
    scripted.add_nodes()

    assert (await run("node list -stale")).code == 0
    assert scripted.queries("/v1/nodes") == [{"stale": "true"}]
    assert (await run("node purge -stale ab")).code == 2


@pytest.mark.parametrize("line", ["alloc logz", "job show", "var dump", "node print"])
async def test_nothing_that_destroys_is_offered_for_another_verb(run, line):
    first = (await run(line)).err.splitlines()[0]

    assert not any(f" {verb}'?" in first for verb in ("stop", "purge", "drain"))


async def test_the_address_of_the_page_is_told_from_that_of_the_server(scripted, run):
    page = f"{scripted.address}/ui/"

    assert (await run("ui")).out == f"URL for web UI: {page}\n"
    assert "leave out /ui" in (await run("node status -address", page)).hint


def test_ctrl_c_while_the_command_is_imported_ends_it_quietly(monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr("builtins.__import__", interrupt)
        code = main()

    assert code == 130
