"""Every example of the pages for Python programmers does what it says."""

import ast
import asyncio
import inspect
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from nodestate.client import SyncClient
from nodestate.testing import running_cluster
from tests.local.fleets import save_fleet
from tests.other_project import run

pytest_plugins = ["pytester"]
pytestmark = pytest.mark.slow

DOCS = Path(__file__).parents[2] / "docs"


@pytest.fixture
def users_cluster(monkeypatch):
    """A cluster that the shell exports, and that no test of a tool may change."""
    with running_cluster() as server:
        node = server.add_node(Name="production")
        monkeypatch.setenv("NODESTATE_ADDR", server.url)
        monkeypatch.setenv("NOMAD_ADDR", server.url)
        yield
        assert server.client.nodes.read(node.id) == node
        assert len(server.client.nodes.list()) == 1


def examples(page, language="python"):
    text = (DOCS / page).read_text(encoding="utf-8")
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)


def play(example, names):
    """Run an example as if it were typed, with `await` wherever it stands."""
    code = compile(example, "example", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    if code.co_flags & inspect.CO_COROUTINE:
        asyncio.run(eval(code, names))  # what such code evaluates to is a coroutine
    else:
        exec(code, names)


def play_page(page, server):
    """Play a page beside the node `web1`; each example has what those before it defined."""
    names = {"__name__": "example"}
    with ExitStack() as clients, pytest.MonkeyPatch.context() as patch:
        patch.setenv("NODESTATE_ADDR", server.url)
        for example in examples(page):
            if not server.client.nodes.list():
                server.add_node(Name="web1")
            play(example, names)
            for value in names.values():
                if isinstance(value, SyncClient):
                    clients.callback(value.close)


def test_the_examples_of_the_client_run(monkeypatch, tmp_path, capsys):
    monkeypatch.chdir(tmp_path)
    for command in ("job init -hcl", "tls ca create"):
        subprocess.run(
            [sys.executable, "-m", "nodestate", *command.split()], check=True
        )

    with running_cluster() as server:
        play_page("integrate/python.md", server)

    printed = capsys.readouterr().out
    assert printed.startswith("web1 dc1 eligible\n1 nodes are ready\n")
    assert "anonymous node.eligibility kernel update\n" in printed


@pytest.mark.parametrize(
    ("page", "printed"),
    [
        ("reference/python-api.md", "ready "),
        ("integrate/simulated-nodes.md", "silent=3"),
    ],
)
def test_the_examples_of_a_page_run(page, printed, capsys):
    with running_cluster() as server:
        play_page(page, server)

    assert printed in capsys.readouterr().out


@pytest.mark.release
def test_the_examples_of_the_fixtures_find_the_bug_and_pass_without_it(
    pytester, users_cluster
):
    blocks = [*examples("integrate/pytest.md"), *examples("reference/fixtures.md")]
    buggy, mended = (one for one in blocks if one.startswith("# patching.py"))
    tests = [one for one in blocks if one not in {buggy, mended}]
    files = {"buggy": buggy, "patching": mended}
    for number, text in enumerate(tests):
        files[f"test_{number}"] = text
        if "from patching" in text:
            files[f"test_buggy_{number}"] = text.replace("from patching", "from buggy")

    save_fleet(pytester.path / "backup.snap")

    ran = run(pytester, files)

    ran.assert_outcomes(passed=len(tests) + 2, failed=2)
    ran.stdout.fnmatch_lines(
        [
            "E * assert 2 <= 1",
            "E * assert 2 <= 1",
            "FAILED test_buggy_*::test_one_machine_at_a_time?lose_answers?*",
            "FAILED test_buggy_*::test_whatever_breaks*",
        ]
    )
    (printed,) = examples("integrate/pytest.md", "text")
    assert printed in ran.stdout.str()


@pytest.mark.release
def test_a_tool_under_nodestate_test_reaches_only_the_tests_cluster(
    users_cluster, tmp_path
):
    listing = examples("integrate/python.md")[0]
    purging = (
        "bare = SyncClient()\n"
        "assert bare.asynchronous.addresses == client.asynchronous.addresses\n"
        "bare.nodes.purge(node.id)\n"
    )
    (tmp_path / "tool.py").write_text(listing + purging)
    search = [sys.executable, "-m", "nodestate", "test", "-nodes=1", "-faults=503"]

    said = subprocess.check_output(
        [*search, "--", sys.executable, "tool.py"], cwd=tmp_path, text=True
    )

    assert "0 findings in 1 run of 1 write" in said
