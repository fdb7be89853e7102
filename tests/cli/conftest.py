"""Fixtures and helpers that run CLI commands in process, mostly against a scripted server."""

import asyncio
import io
import re
from functools import partial

import msgspec
import pytest

from nodestate.cli.main import execute
from nodestate.cli.session import Session
from nodestate.cli.terminal import Console
from nodestate.local.processes import take_free_ports
from tests.scripted_server import scripted_server
from tests.server.api.conftest import (
    running_api,
    site,  # noqa: F401  a fixture
)

NOW_NS = 1_700_000_000_000_000_000  # 2023-11-14T22:13:20Z
NO_SERVER = f"http://127.0.0.1:{take_free_ports(1)[0]}"
"""A port that is reserved for this run, and at which nothing listens."""


@pytest.fixture(autouse=True)
def _no_agent_on_this_machine(monkeypatch):
    """Hide this machine's agents from `-self`.

    It would ask the agents of other tests, which may be killed while they answer.
    """
    monkeypatch.setattr("nodestate.cli.node.own_node.PREFIX", "no agent")
    monkeypatch.setattr("nodestate.cli.node.own_node.CONFIG", "/nonexistent/node.toml")


class Ran(msgspec.Struct, frozen=True):
    """A finished command's exit code and output. The `Hint:` text is in `hint`, not in `err`."""

    code: int
    out: str
    err: str
    hint: str = ""


class StoppedClock:
    """A clock that always shows the same time, and fails the test on a sleep or a timer."""

    def now_ns(self):
        return NOW_NS

    def monotonic_s(self):
        return 0.0

    async def sleep(self, seconds):
        raise AssertionError("nothing in a command sleeps")

    def call_later(self, seconds, callback):
        raise AssertionError("nothing in a command sets a timer")


class CountingIds:
    """An id source that counts up, so that ids are distinct and predictable."""

    def __init__(self):
        self._count = 0

    def new_id(self):
        self._count += 1
        return f"00000000-0000-4000-8000-{self._count:012d}"

    def new_seed(self):
        return bytes(16)

    def jitter(self):
        return 0.0


class Keyboard(io.BytesIO):
    """What a person types at a terminal."""

    def isatty(self):
        return True


def typed_in(text):
    """Return a stream that holds `text`, to be a command's standard input."""
    content = text.encode() if isinstance(text, str) else text
    source = content if isinstance(content, Keyboard) else io.BytesIO(content)
    return io.TextIOWrapper(source, encoding="utf-8")


def run_command(
    words, *, typed="", has_colour=False, environment=None, out=None, **ports
):
    out, err = out or io.StringIO(), io.StringIO()
    console = Console(out, err, typed_in(typed), has_colour=has_colour)
    ports = {"clock": StoppedClock(), "ids": CountingIds(), **ports}
    environment = {"NOMAD_ADDR": NO_SERVER, **(environment or {})}
    code = execute(words, Session(console=console, environment=environment, **ports))
    complaint, has_hint, hint = err.getvalue().rpartition("Hint: ")
    if not has_hint:
        complaint, hint = hint, ""
    return Ran(code, out.getvalue(), complaint, hint.rstrip("\n"))


async def run_at(address, line, *words, environment=None, **options):
    """Run a command against a server. `line` is split at spaces; `words` are passed whole."""
    options["environment"] = {"NODESTATE_ADDR": address, **(environment or {})}
    return await asyncio.to_thread(run_command, [*line.split(), *words], **options)


@pytest.fixture
async def scripted():
    """Run a server with scripted answers on a free port."""
    async with scripted_server() as script:
        yield script


@pytest.fixture
def run(scripted):
    """Run a command against the scripted server."""
    return partial(run_at, scripted.address)


def cells(text):
    """Return the output's lines with `|` between columns, so that widths do not matter."""
    return [
        re.sub(" +=", " =", line) if " = " in line else re.sub("  +", "|", line)
        for line in text.splitlines()
    ]


@pytest.fixture
async def api():
    async with running_api() as running:
        yield running
