"""Tests that a command whose output is closed or lost leaves no change half done.

`node roll` and `job restart` have such tests in their own files.
"""

import asyncio
import errno
import io
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from nodestate.cli.inventory import dialing, probing
from nodestate.cli.terminal import Console
from nodestate.client.nodes import Nodes
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.errors import OutcomeUnknownError
from tests.cli.conftest import run_at
from tests.cli.pipes import Grep
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.slow

ALL = "-filter External==true"


@pytest.fixture
async def run(api):
    for name in "abc":
        node = {"External": True, "Name": name, "Address": "127.0.0.1"}
        assert (await api.put("/v1/nodes", {"Node": node})).status == 200
    return partial(run_at, f"127.0.0.1:{api.port}")


async def unread(run, line, count=0, **options):
    with pytest.raises(BrokenPipeError):
        await run(line, out=Grep(count), **options)


def of_nodes(api, field):
    return sorted(getattr(one, field) for one in api.replica.state().nodes.values())


@pytest.mark.parametrize(
    "line",
    [
        "node eligibility -disable",
        "node hold add -owner me",
        "node drain -enable",  # and its monitor still ends
    ],
)
async def test_all_chosen_nodes_become_ineligible_although_stdout_is_closed(
    api, run, line
):
    await unread(run, f"{line} -yes {ALL}", 1)

    assert of_nodes(api, "scheduling_eligibility") == ["ineligible"] * 3


async def test_a_prompt_written_to_a_closed_pipe_purges_no_node(api, run):
    await unread(run, f"node purge {ALL}", 1, typed="y\n")

    assert of_nodes(api, "name") == ["a", "b", "c"]


@pytest.mark.parametrize(
    ("name", "count", "left"),
    [("new", 0, ["new"]), ("a", 1, ["a"]), ("a", 0, ["a", "b", "c"])],
)
async def test_an_import_is_made_whole_or_not_at_all(api, run, name, count, left):
    line = "node register -external -file - -yes -prune External==true"

    await unread(run, line, count, typed=f"name,address\n{name},127.0.0.1\n")

    assert of_nodes(api, "name") == left


async def test_register_fails_if_the_new_secret_cannot_be_printed(api, run):
    await unread(run, "node register -name new", 1, ids=SystemIdSource())

    assert "new" in of_nodes(api, "name")


async def test_node_probe_reports_every_machine_although_stdout_is_closed(
    api, run, monkeypatch
):
    async def refused(*_):
        return errno.ECONNREFUSED

    monkeypatch.setattr(dialing, "connect_error", refused)
    monkeypatch.setattr(probing, "REPORT_NODES_MAX", 1)

    await unread(run, "node probe -port 22", 1, clock=SystemClock())

    assert of_nodes(api, "status") == ["down"] * 3


@pytest.mark.usefixtures("run")
@pytest.mark.parametrize(
    ("line", "left"), [(f"node purge -yes {ALL}", 0), ("node purge -yes nobody", 3)]
)
async def test_a_process_with_both_outputs_closed_exits_with_1(api, line, left):
    reading, writing = os.pipe()
    os.close(reading)
    variables = {"NODESTATE_ADDR": f"127.0.0.1:{api.port}", "PYTHONUNBUFFERED": ""}
    with os.fdopen(writing, "wb") as pipe:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "nodestate", *line.split()),
            env=os.environ | variables,
            stdout=pipe,
            stderr=pipe,
        )

    code = await asyncio.wait_for(process.wait(), DEADLINE_S)

    assert (code, len(of_nodes(api, "name"))) == (1, left)


class Unwritable(io.StringIO):
    """A full disk, or a terminal that is gone."""

    def __init__(self, number):
        super().__init__()
        self._number = number

    def write(self, text):
        raise OSError(self._number, os.strerror(self._number))


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EIO])
async def test_changes_are_finished_on_a_full_disk_or_a_lost_terminal(api, run, number):
    with pytest.raises(OSError, match=os.strerror(number)):
        await run(f"node eligibility -disable -yes {ALL}", out=Unwritable(number))

    assert of_nodes(api, "scheduling_eligibility") == ["ineligible"] * 3


def test_a_write_error_in_a_progress_line_is_deferred_during_changes():
    terminal = Unwritable(errno.EIO)
    terminal.isatty = lambda: True
    console = Console(Grep(0), terminal, io.StringIO())

    console.begin_changes()
    console.progress("1 of 3")
    console.output("a closed pipe does not hide the other error")

    assert (console.has_lost_reader, console.loss) == (True, "cannot be written")
    for tell in (console.check_reader, console.end_changes):
        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            tell()


async def test_a_full_disk_under_stdout_is_reported_beside_an_unknown_outcome(
    api, run, monkeypatch
):
    set_eligibility = Nodes.set_eligibility

    async def failing_second(*arguments, **options):
        if "ineligible" in of_nodes(api, "scheduling_eligibility"):
            raise OutcomeUnknownError("no answer")
        return await set_eligibility(*arguments, **options)

    monkeypatch.setattr(Nodes, "set_eligibility", failing_second)

    ran = await run(
        f"node eligibility -disable -yes {ALL}", out=Unwritable(errno.ENOSPC)
    )

    assert ran.code == 3
    assert os.strerror(errno.ENOSPC) in ran.err + ran.hint


@pytest.mark.unforked
def test_main_leaves_the_streams_of_its_caller_alone():
    program = (
        "import sys; from nodestate.cli.main import main\n"
        "print(input()); before = sys.stdin, sys.stdout, sys.stderr\n"
        "main(); print(input())\n"
        "assert before == (sys.stdin, sys.stdout, sys.stderr)"
    )

    said = subprocess.check_output(
        [sys.executable, "-c", program, "version"],
        env=os.environ | {"PYTHONUNBUFFERED": ""},
        input="first\nlast\n",
        text=True,
        timeout=DEADLINE_S,
    )

    assert said.startswith("first\nnodestate v")
    assert said.endswith("\nlast\n")


INSTALLED = Path(sys.executable).with_name("nodestate")


@pytest.mark.unforked
@pytest.mark.parametrize(
    "start",
    [f"run_path({str(INSTALLED)!r}", "run_module('nodestate'"],
    ids=["installed", "module"],
)
@pytest.mark.parametrize("is_unbuffered", ["", "1"])
def test_non_blocking_stdin_and_stdout_lose_no_bytes(is_unbuffered, start):
    """The program sets its streams up as each command does, and then copies its input."""
    content = b"x" * 900_000
    program = (
        "import contextlib, runpy, sys\n"
        f"with contextlib.suppress(SystemExit): runpy.{start}, run_name='__main__')\n"
        "sys.stdout.buffer.write(sys.stdin.buffer.read(1 << 20)); sys.stdout.flush()"
    )
    (input_end, feeding), (draining, output_end) = os.pipe(), os.pipe()
    os.set_blocking(input_end, False)
    os.set_blocking(output_end, False)
    with (
        subprocess.Popen(
            [sys.executable, "-c", program, "version"],
            env=os.environ | {"PYTHONUNBUFFERED": is_unbuffered},
            stdin=input_end,
            stdout=output_end,
        ) as process,
        os.fdopen(draining, "rb") as output,
    ):
        os.close(input_end)
        os.close(output_end)
        assert output.readline().startswith(b"nodestate v")
        with os.fdopen(feeding, "wb") as source:
            source.write(content)

        assert output.read().endswith(content)
    assert process.returncode == 0
