"""Tests that the command line's errors and suggestions lead the user to the right next step."""

import pytest

from nodestate.__main__ import main
from nodestate.cli.catalog import all_commands
from tests.cli.conftest import NO_SERVER
from tests.scripted_server import Answer
from tests.server.api.conftest import running_api


async def test_with_several_addresses_no_leader_is_reported_before_a_connection_error(
    scripted, run
):
    scripted.on("/v1/nodes", Answer("No cluster leader", status=503))

    ran = await run("node status -address", f"{scripted.address},{NO_SERVER}")

    first, *each = ran.err.splitlines()
    assert "No cluster leader" in first
    assert [line.split()[0] for line in each] == [
        f"{scripted.address}:",
        f"{NO_SERVER}:",
    ]
    assert "-stale reads" in ran.hint


async def test_the_stale_flag_is_accepted_for_reads_and_refused_for_writes(
    scripted, run
):
    scripted.add_nodes()

    assert (await run("node list -stale")).code == 0
    assert scripted.queries("/v1/nodes") == [{"stale": "true"}]
    assert (await run("node purge -stale ab")).code == 2


@pytest.mark.sweep
@pytest.mark.parametrize("line", ["alloc logz", "job show", "var dump", "node print"])
async def test_a_mistyped_verb_gets_no_destructive_command_as_a_suggestion(run, line):
    first = (await run(line)).err.splitlines()[0]

    assert not any(f" {verb}'?" in first for verb in ("stop", "purge", "drain"))


async def test_using_the_ui_url_as_the_address_gets_a_hint(scripted, run):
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


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize(
    ("line", "meant"),
    [
        *(
            (line, None)
            for line in (
                "job reboot hello",
                "job kill hello",
                "alloc kill",
                "alloc pause",
                "node restart web1",
                "node stop web1",
                "node pool purge gpu",
                "server restart",
                "server delete",
                "service stop web",
                "deployment stop",
                "eval stop",
                "var delete a",
                "restart",
            )
        ),
        ("local stop", "local down"),
        ("node delete web3", "node purge"),
        ("node remove web3", "node purge"),
        ("job stpo web", "job stop"),
        ("jobs stop web", "job stop"),
        ("node pool delet", "node pool delete"),
        ("allocs logs", "alloc logs"),
    ],
)
async def test_a_suggestion_is_never_a_write_command_of_another_group(run, line, meant):
    offered = (await run(line)).err.splitlines()[0].partition("did you mean '")[2][:-2]

    noun = line.rpartition(" ")[0].removesuffix(" purge")
    if meant is None:
        is_own = offered.rpartition(" ")[0] in {noun, line.partition(" ")[0]}
        assert not offered or is_own or all_commands()[offered].does == "read"
        assert offered != "node purge"
    else:
        assert offered == meant


@pytest.mark.parametrize("line", ["node drain -plan", "node status", "eval list"])
async def test_an_invalid_filter_is_reported_without_the_paginator_prefix(run, line):
    async with running_api() as api:
        address = f"-address=http://127.0.0.1:{api.port}"
        ran = await run(line, address, "-filter", 'Status = "r3"')

    assert ran.code == 1
    assert ran.err.startswith("Invalid filter: ")
    assert "paginator" not in ran.err
    assert ('Meta.rack == "r2"' in ran.hint) == line.startswith("node")


@pytest.mark.sweep
@pytest.mark.parametrize("job", ["hello", "db"])
@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("alloc logs", "-job"),
        ("alloc restart", "-job"),
        ("alloc status", "job allocs"),
        ("deployment status", "job status"),
        ("eval status", "job status"),
    ],
)
async def test_a_job_in_place_of_an_id_gets_a_hint(run, line, hint, job):
    async with running_api() as api:
        ran = await run(line, f"-address=http://127.0.0.1:{api.port}", job)

    assert ran.err.endswith(f'with prefix or id "{job}" found\n')
    assert hint in ran.hint


@pytest.mark.parametrize(
    ("name", "text", "is_nomads"),
    [
        ("nomad.hcl", "server {\n  enabled = true\n}\n", True),
        ("server.conf", 'plugin "raw_exec" {\n}\n', True),
        ("nomad.json", '{"server": {}}', True),
        ("server.toml", "name = \n", False),
    ],
)
async def test_a_nomad_config_file_gets_a_pointer_to_the_migration_guide(
    run, tmp_path, name, text, is_nomads
):
    (tmp_path / name).write_text(text)

    ran = await run("agent -check -config", str(tmp_path / name))

    assert "not valid TOML" in ran.err
    assert ("migrate-from-nomad.md" in ran.err) == is_nomads


async def test_job_init_writes_json_and_says_how_to_get_hcl(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    assert "job init -hcl" in (await run("job init")).out
    await run("job init -hcl")
    await run("job init -hcl web")

    assert (tmp_path / "example.json").read_text().startswith("{")
    for name in ("example.nomad.hcl", "web"):
        assert 'job "' in (tmp_path / name).read_text()
        assert (await run("job validate", name)).code == 0
    assert (await run("job init -hcl web.json")).code == 1
