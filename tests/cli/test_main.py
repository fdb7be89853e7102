"""Tests how a command is found and loaded, its help, and the exit codes."""

import asyncio
import errno
import gc
import io
import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from nodestate import __version__, cli
from nodestate.cli import catalog, main as main_module
from nodestate.cli.catalog import all_commands, find
from nodestate.cli.main import loading, main
from nodestate.cli.terminal import open_streams
from nodestate.model.versions import LATEST_VERSION
from tests.cli.conftest import NO_SERVER, run_command
from tests.scripted_server import NODE_ID, Answer, node

COMMANDS = all_commands()


@pytest.mark.parametrize("words", [["-version"], ["--version"], ["-v"]])
def test_the_version_flag_prints_the_version(words):
    ran = run_command(words)

    assert (ran.code, ran.out) == (0, f"nodestate v{__version__}\n")


@pytest.mark.parametrize("words", [["-h"], ["--help"], ["help"]])
def test_top_level_help_has_one_line_per_command_group_ordered_by_use(words):
    ran = run_command(words)

    assert (ran.code, ran.err) == (0, "")
    assert ran.out.startswith(main_module.DESCRIPTION)
    rows = [re.split(r"  +", line) for line in ran.out.splitlines() if "  " in line]
    uses = [use for use, _, _ in rows if use]
    assert uses[:3] == ["Your machines", "Local cluster", "Finding bugs"]
    assert "Other" not in uses, "describe the new noun in cli/overview.py"
    nouns = {name.split()[0] for name in COMMANDS}
    assert sorted(noun for _, noun, _ in rows) == sorted(nouns)
    assert len(ran.out.splitlines()) <= 35
    assert max(map(len, ran.out.splitlines())) <= 80


@pytest.mark.parametrize(
    "noun", sorted({name.split()[0] for name in COMMANDS if " " in name})
)
def test_a_command_groups_help_has_one_line_per_command_within_80_columns(noun):
    lines = run_command([noun, "-help"]).out.splitlines()

    listed = [line.split("  ")[1] for line in lines if line.startswith("  ")]
    assert sorted(listed) == sorted(all_commands(noun))
    assert [line for line in lines if len(line) > 80] == []
    assert "Other:" not in lines, "give the new command a group in cli/overview.py"


def test_a_synopsis_begins_with_a_whole_sentence_and_fits_80_columns():
    for name, command in COMMANDS.items():
        assert command.summary.endswith("."), name
        assert max(map(len, command.synopsis.splitlines())) <= 80, name


def test_only_a_commands_own_help_has_the_details():
    detail = "-external -file machines.csv"

    assert detail in run_command(["node", "register", "-help"]).out
    assert detail not in run_command(["node", "-help"]).out
    assert detail not in run_command(["__complete", "node", "reg"]).out


@pytest.mark.parametrize(
    ("words", "shown", "hidden"),
    [
        (["node", "-h"], "node drain", "server members"),
        (["operator", "-h"], "operator snapshot save", "node drain"),
        (["operator", "raft", "-h"], "operator raft list-peers", "operator snapshot"),
    ],
)
def test_help_for_a_command_group_lists_only_its_commands(words, shown, hidden):
    ran = run_command(words)

    assert ran.code == 0
    assert shown in ran.out
    assert hidden not in ran.out


@pytest.mark.parametrize(
    ("words", "first"),
    [
        (["operator", "raft"], "Usage: nodestate <command> [options]"),
        (["operator", "raft", "x"], "No command is called 'operator raft x'"),
    ],
)
def test_an_incomplete_command_lists_the_commands_of_its_group(words, first):
    ran = run_command(words)

    assert (ran.code, ran.out) == (2, "")
    assert ran.err.splitlines()[0].partition(";")[0] == first
    assert "operator raft transfer-leadership" in ran.err


@pytest.mark.parametrize(
    ("words", "first"),
    [
        ([], "Usage: nodestate <command> [options]"),
        (["node"], "Usage: nodestate <command> [options]"),
    ],
)
def test_without_a_command_the_commands_are_listed(words, first):
    ran = run_command(words)

    assert (ran.code, ran.out) == (2, "")
    assert ran.err.splitlines()[0].partition("; add -help")[0] == first
    assert "drain" in ran.err


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("line", "first"),
    [
        ("operator rafting", "No command is called 'operator rafting'"),
        ("node import a.csv", "did you mean 'node register -external -file'?"),
        ("node -x status", "Flags go behind the command: nodestate node status"),
        ("-token hunter2 node status", "Flags go behind the command: nodestate node status"),
        ("node --token= hunter2 status", "Flags go behind the command: nodestate node status"),
        ("node zzz -token hunter2", "No command is called 'node zzz'"),
        ("-token hunter2 node staus", "No command has that name, and flags go behind"),
        ("\N{EN DASH}token hunter2 node status", "Flags go behind the command"),
        ("\N{EM DASH}token=hunter2 node status", "Flags go behind the command"),
        ("-token hunter2 zzz", "No command has that name"),
        ("-token=hunter2 aloc stop", "No command has that name"),
        ("-token Bearer hunter2 node status", "flags go behind the command"),
        ("-token hunter2 node-status web1", "Flags go behind the command: nodestate node status"),
        ("node register a.csv", "-external -file"),
        ("node heartbeat -status down web1", "an external node needs -external"),
    ],
)  # fmt: skip
def test_a_mistyped_command_gets_a_two_line_hint_that_quotes_no_flag_value(line, first):
    ran = run_command(line.split())

    error, _ = ran.err.splitlines()
    assert first in error
    assert "hunter2" not in ran.err


@pytest.mark.slow
def test_an_unknown_command_in_a_large_group_points_to_help_instead_of_a_list():
    ran = run_command(["node", "zzz"])

    assert ran.err.splitlines()[1:] == [
        "For a list of commands try 'nodestate node -help'"
    ]


@pytest.mark.slow
def test_an_unknown_first_word_gets_a_suggestion_and_no_list_of_all_commands():
    ran = run_command(["nod", "status"])

    assert ran.code == 2
    assert ran.err.splitlines() == [
        "No command is called 'nod status'; did you mean 'node status'?",
        "For a list of all commands try 'nodestate help'",
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "meant"),
    [
        (["node", "stauts"], "; did you mean 'node status'?"),
        (["node", "drain", "-enabel"], "-enabel; did you mean -enable?"),
    ],
)
def test_a_misspelt_command_or_flag_gets_a_suggestion(words, meant):
    ran = run_command(words)

    assert ran.code == 2
    assert ran.err.splitlines()[0].endswith(meant)


def test_help_before_a_command_equals_its_help_flag():
    assert run_command(["help", "node", "status"]) == run_command(
        ["node", "status", "-help"]
    )


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_has_help_with_an_example_of_itself(name):
    command, words = COMMANDS[name], name.split()

    command.parser().parse(shlex.split(command.example))
    helped, wrong = run_command([*words, "-h"]), run_command([*words, "-frobnicate"])

    assert find([*words, "-x"]) == (command, ["-x"])
    code = 3 if name == "doctor" else 2
    assert (helped.code, helped.err, wrong.code, wrong.out) == (0, "", code, "")
    assert helped.out.startswith(f"usage: nodestate {name} [options]")
    assert f"example:\n  nodestate {name}" in helped.out
    assert wrong.err == (
        "flag provided but not defined: -frobnicate\n"
        f"For additional help try 'nodestate {name} -help'\n"
    )


@pytest.mark.parametrize(
    ("flags", "environment"),
    [
        (["-address", "ADDRESS"], {"NODESTATE_ADDR": NO_SERVER}),
        ([], {"NODESTATE_ADDR": "ADDRESS", "NOMAD_ADDR": NO_SERVER}),
        ([], {"NOMAD_ADDR": "ADDRESS", "NODESTATE_ADDR": ""}),
    ],
)
async def test_flags_override_nodestate_variables_which_override_nomad_variables(
    scripted, run, flags, environment
):
    scripted.on("/v1/nodes", Answer([]))
    flags = [scripted.address if word == "ADDRESS" else word for word in flags]
    environment = {
        name: scripted.address if value == "ADDRESS" else value
        for name, value in environment.items()
    }

    ran = await run("node status", *flags, environment=environment)

    assert ran.code == 0, ran.err


@pytest.mark.parametrize(
    ("flags", "environment", "token"),
    [
        ([], {}, None),
        ([], {"NOMAD_TOKEN": "nomads"}, "nomads"),
        ([], {"NOMAD_TOKEN": "nomads", "NODESTATE_TOKEN": "ours"}, "ours"),
        (["-token=flag"], {"NODESTATE_TOKEN": "ours"}, "flag"),
        (["-token", ""], {"NOMAD_TOKEN": "nomads", "NODESTATE_TOKEN": "ours"}, None),
    ],
)
async def test_the_token_is_sent(scripted, run, flags, environment, token):
    scripted.on("/v1/nodes", Answer([]))

    await run("node status", *flags, environment=environment)

    assert scripted.asked[0].headers.get("X-Nomad-Token") == token


@pytest.mark.parametrize(
    ("flags", "environment", "query"),
    [
        ([], {}, {}),
        (["-region", "eu"], {"NOMAD_REGION": "us"}, {"region": "eu"}),
        ([], {"NOMAD_REGION": "us"}, {"region": "us"}),
        (["--namespace=dev"], {}, {"namespace": "dev"}),
        ([], {"NODESTATE_NAMESPACE": "ns"}, {"namespace": "ns"}),
    ],
)
async def test_region_and_namespace_are_sent_when_set(
    scripted, run, flags, environment, query
):
    scripted.on("/v1/nodes", Answer([]))

    await run("node status", *flags, environment=environment)

    assert scripted.asked[0].query == query


def test_an_invalid_address_is_quoted_in_the_error():
    ran = run_command(["node", "status", "-address", "ftp://x"])

    assert ran.code == 1
    assert ran.err == (
        "Error initializing client: address 'ftp://x': "
        "must be like http://127.0.0.1:4646 or http://[::1]:4646\n"
    )


def test_a_server_that_is_not_there_is_named():
    ran = run_command(["node", "status", "-address", NO_SERVER])

    assert ran.code == 1
    assert ran.err == (
        f"Error querying node status: no connection to {NO_SERVER}: "
        "Connection refused\n"
    )
    assert "'nodestate up' starts servers" in ran.hint


def test_main_writes_to_sys_stdout(capsys):
    assert main(["version"]) == 0
    assert capsys.readouterr().out == (
        f"nodestate v{__version__}\nNewest state version {LATEST_VERSION}\n"
    )


def test_main_reads_the_arguments_of_this_process(capsys, monkeypatch):
    monkeypatch.setattr("sys.argv", ["nodestate", "nothing"])

    assert main() == 2
    assert "No command is called 'nothing'" in capsys.readouterr().err


def test_an_interrupt_has_the_usual_exit_code(monkeypatch):
    def interrupted(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(main_module, "execute", interrupted)

    assert main(["version"]) == 130


async def test_a_question_with_standard_input_closed_fails(
    scripted, capsys, monkeypatch
):
    scripted.add_nodes(node())
    monkeypatch.setattr("sys.stdin", None)

    words = ["node", "drain", "-enable", "-address", scripted.address, NODE_ID[:8]]
    code = await asyncio.to_thread(main, words)
    sys.stdin.close()

    assert code == 1
    assert "-yes" in capsys.readouterr().err


def test_a_closed_stdout_fails_only_a_command_that_writes_to_it(monkeypatch):
    monkeypatch.setattr("sys.stdout", None)
    monkeypatch.setattr("sys.stderr", None)

    assert main(["nothing"]) == 2
    assert main(["version"]) == 1
    sys.stdout.close()
    sys.stderr.close()


@pytest.mark.parametrize("name", ["stdout", "stderr"])  # JSON logs go to stderr
def test_a_pipe_gets_utf_8_whatever_the_locale(monkeypatch, name):
    written = io.BytesIO()
    stream = io.TextIOWrapper(written, encoding="ascii", errors="backslashreplace")
    monkeypatch.setattr(sys, name, stream)

    open_streams()
    stream.write('"é…😀"')
    stream.flush()

    assert msgspec.json.decode(written.getvalue()) == "é…😀"
    assert "é".encode() in written.getvalue()


@pytest.mark.parametrize(
    "error",
    [BrokenPipeError(), ExceptionGroup("", [ExceptionGroup("", [BrokenPipeError()])])],
)
def test_output_that_nobody_reads_ends_a_command_quietly(capfd, monkeypatch, error):
    monkeypatch.setattr(main_module, "execute", Mock(side_effect=error))

    with Path(os.devnull).open("w") as stdout:
        monkeypatch.setattr("sys.stdout", stdout)
        assert main(["version"]) == 1
    assert capfd.readouterr() == ("", "")


def test_a_full_disk_is_named(monkeypatch, capfd):
    full = OSError(errno.ENOSPC, "No space left on device")
    monkeypatch.setattr(main_module, "execute", Mock(side_effect=full))

    with Path(os.devnull).open("w") as stdout:
        monkeypatch.setattr("sys.stdout", stdout)
        assert main(["version"]) == 1
    assert "No space left on device" in capfd.readouterr().err


# Commands are found by the module that has them.


NEW_COMMAND = """
from nodestate.cli.session import command

@command("fleet paint", "red", does="write")
def _paint(session, wall_colour, coats="1"):
    'Paint all nodes.'
    session.console.output(f"{wall_colour} {coats} {session.args.history_reason}")
"""


def test_a_new_command_module_gets_dispatch_help_and_completion_automatically(
    tmp_path, monkeypatch, request
):
    (tmp_path / "paints.py").write_text(NEW_COMMAND)
    monkeypatch.setattr(cli, "__path__", [*cli.__path__, str(tmp_path)])
    request.addfinalizer(catalog._files.cache_clear)
    catalog._files.cache_clear()

    assert run_command(["fleet", "paint", "-m", "why", "red"]).out == "red 1 why\n"
    assert "<wall-colour> [<coats>]" in run_command(["fleet", "paint"]).err
    assert "  fleet       Paint all nodes.\n" in run_command(["help"]).out
    assert run_command(["__complete", "fleet", ""]).out == "paint\tPaint all nodes.\n"


@pytest.mark.parametrize(
    "words", [[], [""], ["node"], ["node", "pool"], ["node", "-x", "status"], ["nod"]]
)
def test_find_returns_no_command_for_incomplete_or_unknown_words(words):
    assert find(words) == (None, words)


# What is loaded for a command and for a server, and what is not.

LOADED = "import json, sys; print(json.dumps([name for name in sys.modules if sys.modules[name]]))"


def loaded_by(code):
    """Return the modules that a new process has loaded after some code."""
    ran = subprocess.run(
        [sys.executable, "-c", f"{code}\n{LOADED}"],
        capture_output=True,
        check=True,
        text=True,
    )
    return set(json.loads(ran.stdout.splitlines()[-1]))


@pytest.mark.slow
@pytest.mark.unforked
@pytest.mark.parametrize("words", ["agent -dev -port 0", "node agent -help"])
def test_a_python_without_zstd_gets_one_line_of_advice(words):
    program = "import runpy, sys; sys.modules['_zstd'] = None; runpy.run_module('nodestate', run_name='__main__')"
    ran = subprocess.run(
        [sys.executable, "-c", program, *words.split()],
        capture_output=True,
        check=False,
        timeout=60,
        text=True,
    )

    (line,) = ran.stderr.splitlines()
    assert (ran.returncode, "rebuild Python with libzstd" in line) == (1, True)


@pytest.mark.slow
@pytest.mark.unforked
def test_the_version_command_does_not_import_the_http_client():
    loaded = loaded_by("from nodestate.cli.main import main\nmain(['version'])")

    assert "nodestate.cli.cluster.agent" in loaded
    assert loaded.isdisjoint(
        {"aiohttp", "nodestate.client", "nodestate.cli.node.nodes"}
    )


@pytest.mark.slow
@pytest.mark.unforked
@pytest.mark.parametrize("words", ["node status", "job status", "var get a"])
def test_a_command_that_asks_a_server_loads_only_what_it_needs(words):
    arguments = [*words.split(), "-address", NO_SERVER]
    loaded = loaded_by(f"from nodestate.cli.main import main\nmain({arguments})")

    assert "aiohttp" in loaded
    assert "nodestate.cli.overview" not in loaded
    assert loaded.isdisjoint({"cryptography", "lark", "re2", "structlog", "uvloop"})
    assert len([name for name in loaded if name.startswith("nodestate.")]) <= 112


@pytest.mark.slow
@pytest.mark.unforked
def test_a_server_loads_only_what_it_needs_to_serve():
    loaded = loaded_by(
        "from nodestate.cli.main import loading\n"
        "with loading():\n"
        "    from nodestate.server import server"
    )

    assert "nodestate.server.api.server" in loaded
    assert loaded.isdisjoint({"nodestate.client", "rich"})


def test_gc_and_blocked_imports_are_restored_after_loading_a_command(monkeypatch):
    monkeypatch.delitem(sys.modules, "rich", raising=False)

    with loading():
        assert not gc.isenabled()
        with pytest.raises(ModuleNotFoundError):
            import rich  # noqa: F401, PLC0415

    assert gc.isenabled()
    assert "rich" not in sys.modules


@pytest.mark.parametrize(
    "line", ["var put a word=?", "job dispatch -meta word=? web", "job status ?"]
)
def test_a_non_utf_8_argument_is_reported_by_its_position(line):
    words = line.replace("?", os.fsdecode(b"hunter\xff")).split()

    ran = run_command(words)

    place = next(at for at, word in enumerate(line.split(), 1) if "?" in word)
    assert (ran.code, ran.err) == (1, f"Argument {place} is not UTF-8 text\n")
