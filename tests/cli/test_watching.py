"""Tests that `-watch` shows each change until it is interrupted, on a terminal and elsewhere."""

import asyncio
import io

import msgspec
import pytest

from nodestate.cli import watching
from nodestate.cli.session import CommandError
from nodestate.cli.terminal import Console
from nodestate.cli.watching import news, next_index, watch
from nodestate.client import Client
from nodestate.errors import UnreachableError
from tests.cli.conftest import cells
from tests.cli.test_session import make_session
from tests.scripted_server import NODE_ID, Answer, node

LIMIT_S = 5.0


class Watched:
    """Something with an index, which a test moves on."""

    def __init__(self, text):
        self.text = text
        self.index = 1
        self.error = None
        self.changed = asyncio.Event()

    def change(self, text="", error=None):
        self.text, self.error = text or self.text, error
        self.index += 1
        self.changed.set()

    async def wait(self, index):
        while index >= self.index:
            self.changed.clear()
            await self.changed.wait()
        if self.error is not None:
            raise self.error
        return self.index

    async def show(self, session):
        session.console.output(self.text)


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(watching, "DRAWS_APART_S", 0.001)
    monkeypatch.setattr(watching, "RETRY_S", 0.001)


class Output(io.StringIO):
    """Text that can be waited for; on a terminal if a test says so."""

    is_terminal = False

    def __init__(self):
        super().__init__()
        self._written = asyncio.Event()

    def isatty(self):
        return self.is_terminal

    def write(self, text):
        self._written.set()
        return super().write(text)

    async def until(self, text):
        while text not in self.getvalue():
            self._written.clear()
            await self._written.wait()


async def watched_until(watched, steps, *, is_terminal=False, json=False):
    """Watch, and take each step once the text before it is there; then interrupt."""
    out = Output()
    out.is_terminal = is_terminal
    console = Console(out, out, io.StringIO())
    session = msgspec.structs.replace(make_session(), console=console)
    session.args.json = json
    async with asyncio.timeout(LIMIT_S), asyncio.TaskGroup() as group:
        task = group.create_task(watch(session, watched.show, [watched.wait]))
        for text, step in steps:
            await out.until(text)
            step()
        task.cancel()
    return out.getvalue()


async def test_watch_without_a_terminal_prints_each_change_as_a_timestamped_line():
    watched = Watched("ID  Status\na1  ready\nb2  ready")

    written = await watched_until(
        watched,
        [
            ("b2", lambda: watched.change("ID  Status\na1  down")),
            ("(gone)", lambda: None),
        ],
    )

    assert written == (
        "ID  Status\na1  ready\nb2  ready\n"
        "2023-11-14T22:13:20Z: a1  down\n"
        "2023-11-14T22:13:20Z: b2  ready  (gone)\n"
    )


async def test_watch_on_a_terminal_redraws_and_restores_the_screen(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    watched = Watched("a1  ready")

    written = await watched_until(
        watched,
        [("a1  ready", lambda: watched.change("a1  down")), ("a1  down", lambda: None)],
        is_terminal=True,
    )

    assert "nodestate node status  (Ctrl-C ends)" in written
    assert written.endswith("\x1b[?25h\x1b[?1049l")


async def test_json_is_a_line_for_each_answer():
    watched = Watched('{\n    "A": 1\n}')

    written = await watched_until(
        watched,
        [("1", lambda: watched.change('{"A": 2}')), ("2", lambda: None)],
        json=True,
    )

    assert written == '{"A":1}\n{"A":2}\n'


async def test_a_server_that_is_away_for_a_while_is_asked_again():
    watched = Watched("a1  ready")

    written = await watched_until(
        watched,
        [
            ("ready", lambda: watched.change(error=UnreachableError("refused"))),
            ("refused; asking again", lambda: watched.change("a1  down")),
            ("down", lambda: None),
        ],
    )

    assert written.count("asking again") == 1


@pytest.mark.parametrize(
    ("words", "path"),
    [(["node", "status"], "/v1/nodes"), (["job", "status"], "/v1/jobs")],
)
async def test_a_403_ends_the_watch(scripted, run, words, path):
    # The index, what is shown, and what comes after that.
    answers = [Answer([]), Answer([]), Answer("Permission denied", 403)]
    scripted.on(path, *answers)

    ran = await run(*words, "-watch")

    assert ran.code == 1
    assert ran.out.startswith("No ")
    assert "Permission denied" in ran.err
    assert scripted.asked[2].query["index"] == "42"


async def test_a_changed_cluster_id_refreshes_the_watch_although_the_index_is_equal(
    scripted,
):
    old, new = (Answer([], headers={"X-Nodestate-Cluster": id_}) for id_ in "ab")
    scripted.on("/v1/nodes", old, old, new)
    async with Client(scripted.address) as client:
        wait = next_index(client.nodes.list)

        assert [await wait(index) for index in (0, 42, 42, 0)] == [42, 42, 0, 42]

    assert scripted.asked[1].headers["X-Nodestate-Index-Cluster"] == "a"


@pytest.mark.parametrize("stale", [False, True])
async def test_a_watch_waits_at_an_old_replica_only_if_the_user_asked_for_that(
    scripted, stale
):
    scripted.on("/v1/nodes", Answer([]))
    async with Client(scripted.address, stale=stale) as client:
        await next_index(client.nodes.list)(42)

    assert ("stale" in scripted.asked[0].query) is stale


async def test_one_node_is_watched_with_its_allocations(scripted, run):
    scripted.add_nodes(node())
    allocations = f"/v1/node/{NODE_ID}/allocations"
    scripted.on(allocations, Answer([]), Answer([]), Answer("gone", 404))

    ran = await run("node status -watch -short", NODE_ID)

    assert (ran.code, cells(ran.out)[0]) == (1, f"ID = {NODE_ID}")


async def test_one_job_is_watched_with_its_allocations(scripted, run):
    scripted.on("/v1/jobs", Answer([{"ID": "web"}]))
    scripted.on("/v1/job/web", Answer({"ID": "web"}))
    scripted.on("/v1/job/web/summary", Answer({}))
    scripted.on("/v1/job/web/evaluations", Answer([]))
    scripted.on("/v1/job/web/deployment", Answer("null"))
    scripted.on("/v1/job/web/allocations", Answer([]), Answer("gone", 404))

    ran = await run("job status -watch -short web")

    assert (ran.code, cells(ran.out)[0]) == (1, "ID = web")


async def test_a_watch_that_cannot_begin_says_why():
    watched = Watched("")
    watched.error = UnreachableError("refused")

    with pytest.raises(CommandError, match="Error watching: refused"):
        await watch(make_session(), watched.show, [watched.wait])


def test_a_changed_age_or_column_width_is_not_a_change():
    assert news("a  5s ago\nb  x", "a    7s ago\nb    x\n") == []
