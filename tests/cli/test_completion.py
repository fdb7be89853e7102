"""Tests shell completion: which words, flags and ids are offered, and the setup for each shell."""

import asyncio
import os
import shutil
import subprocess
import sys

import pytest

from nodestate.cli.completion import SCRIPTS, joined
from tests.cli.conftest import run_command
from tests.scripted_server import NODE_ID, Answer


def offered(*words):
    ran = run_command(["__complete", *words])
    assert (ran.code, ran.err) == (0, "")
    return [line.partition("\t")[0] for line in ran.out.splitlines()]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["ver"], ["version"]),
        (["no"], ["node"]),
        (["node", "dr"], ["drain"]),
        (["operator", "raft", "list"], ["list-peers"]),
        (["nothing", ""], []),
        (["server", "members", ""], []),
        (["node", "drain", "-no-d"], ["-no-deadline"]),
        (["node", "drain", "--no-d"], ["--no-deadline"]),
        (["completion", ""], ["bash", "zsh", "fish"]),
        (["job", "run", ""], [":files"]),
        (["agent", "-config", ""], [":files"]),
        (["operator", "journal", "/var"], [":files"]),
        # What follows a flag with a value is the value, whatever it looks like.
        (["node", "drain", "-m", "-no-d"], []),
        (["job", "run", "web.json", ""], []),
        (["node", "status", "-frobnicate", ""], []),
    ],
)
def test_completion_offers_the_commands_flags_or_files_that_fit_the_line(
    words, expected
):
    assert offered(*words) == expected


def test_top_level_commands_are_offered_once_and_the_hidden_command_is_not():
    words = offered("")

    assert {"node", "job", "agent"} <= set(words)
    assert len(words) == len(set(words))
    assert "__complete" not in words


def test_a_completion_has_its_description_after_a_tab():
    out = run_command(["__complete", "node", "purge", "-y"]).out

    assert out == "-yes\tdo not ask whether the right nodes were found\n"


@pytest.mark.parametrize(
    ("words", "context"),
    [
        (["node", "status", "f74"], "nodes"),
        (["job", "stop", "-purge", "f74"], "jobs"),
        (["alloc", "status", "f74"], "allocs"),
        (["eval", "status", "f74"], "evals"),
    ],
)
async def test_id_completion_searches_with_the_token_on_the_command_line(
    scripted, run, words, context
):
    scripted.on("/v1/search", Answer({"Matches": {context: [NODE_ID]}}))

    ran = await run("__complete", *words[:2], "-token", "secret", *words[2:])

    assert ran.out == f"{NODE_ID}\n"
    assert scripted.asked[0].body == {"Prefix": "f74", "Context": context}
    assert scripted.asked[0].headers["X-Nomad-Token"] == "secret"


async def test_a_name_that_a_shell_would_run_is_not_offered(scripted, run):
    names = ["web", "web;reboot", "$(reboot)", "-force", "web 2", "web/2"]
    scripted.on("/v1/search", Answer({"Matches": {"jobs": names}}))

    assert (await run("__complete job status", "")).out == "web\nweb/2\n"


async def test_completion_prints_nothing_if_the_server_answers_403(scripted, run):
    scripted.on("/v1/search", Answer("Permission denied", status=403))

    ran = await run("__complete node status", "")

    assert (ran.code, ran.out, ran.err) == (0, "", "")


def test_completion_offers_no_ids_if_the_server_is_unreachable():
    assert offered("node", "status", "") == []


@pytest.mark.parametrize(
    ("words", "whole"),
    [
        ([], [""]),
        (
            ["-address", "http", ":", "//h", ":", "1", ""],
            ["-address", "http://h:1", ""],
        ),
        (["-m", "=", "x"], ["-m=x"]),
    ],
)
def test_words_that_bash_splits_at_colons_and_equals_signs_are_rejoined(words, whole):
    assert joined(words) == whole


@pytest.mark.parametrize("shell", SCRIPTS)
def test_each_supported_shell_has_a_completion_script(shell):
    ran = run_command(["completion", shell])

    assert ran.code == 0
    assert "nodestate __complete" in ran.out


@pytest.mark.parametrize("arguments", [[], ["tcsh"], ["bash", "zsh"]])
def test_completion_refuses_shells_other_than_bash_zsh_and_fish(arguments):
    ran = run_command(["completion", *arguments])

    assert ran.code == 1
    assert "bash, zsh or fish" in ran.err


PRESSING_TAB = """
eval "$(nodestate completion bash)"
press() { COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1)); _nodestate nodestate "${@: -1}"; }
press nodestate node dr; echo "${COMPREPLY[@]}"
press nodestate job run sp; echo "${COMPREPLY[@]}"
"""


@pytest.mark.slow
async def test_real_bash_completes_a_command_and_a_file_name(tmp_path):
    (tmp_path / "spec.json").touch()
    program = tmp_path / "nodestate"
    program.write_text(f'#!/bin/sh\nexec {sys.executable} -m nodestate "$@"\n')
    program.chmod(0o755)
    bash = shutil.which("bash")
    assert bash is not None

    ran = await asyncio.to_thread(
        subprocess.run,
        [bash, "--norc", "-c", PRESSING_TAB],
        cwd=tmp_path,
        env={**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
    )

    assert ran.stdout.splitlines() == ["drain", "spec.json"]
    assert ran.stderr == ""
