"""Tests that the agent's back-offs and waits are right in a second cycle too, in virtual time."""

import asyncio
from contextlib import asynccontextmanager
from itertools import pairwise
from types import SimpleNamespace

import pytest

from nodestate.agents import sockets
from nodestate.agents.host.templates import reads as template_reads
from nodestate.agents.host.templates.rendering import _File
from nodestate.agents.servers import Servers, View
from nodestate.errors import ResponseError
from nodestate.jobspec.blocks import Template, TemplateWait
from nodestate.languages.templating import Dependency
from tests.agents.assigned import SECOND
from tests.agents.cluster import unreachable
from tests.fakes import FakeClock, SequentialIds

NODE = SimpleNamespace(number=0)


class Flaky:
    """A server whose fourth answer is its only good one."""

    def __init__(self, error):
        self.clock, self._error, self._asked_s = FakeClock(), error, []

    def close_idle(self):
        pass

    async def answer(self, *_):
        self._asked_s.append(self.clock.monotonic_s())
        if len(self._asked_s) != 4:
            raise self._error
        return SimpleNamespace(index=lambda: 1, status=404)

    read_as_task = answer

    @asynccontextmanager
    async def connect(self, *_):
        yield await self.answer()

    async def pauses_of(self, work):
        """Return the seconds between the first seven requests."""
        task = asyncio.create_task(work)
        await self.clock.step(20)
        task.cancel()
        await asyncio.wait([task])
        return [round(b - a, 2) for a, b in pairwise(self._asked_s[:7])]


async def test_an_answer_resets_the_back_off_from_a_server():
    server = Flaky(unreachable())
    servers = Servers([server], clock=server.clock, ids=SequentialIds(0))

    async def ask_twice():
        for _ in range(2):
            await servers.ask(0, Flaky.answer)

    assert await server.pauses_of(ask_twice()) == [0.5, 1, 2, 0, 0.5, 1]


async def test_a_read_resets_the_back_off_of_a_refused_template():
    server = Flaky(ResponseError(403, "Permission denied"))
    servers = Servers([server], clock=server.clock, ids=SequentialIds())
    reads = template_reads.TemplateReads(servers, NODE)

    async def watch():
        async for _ in reads.watch("token", "default", Dependency("variable", "a")):
            pass

    assert await server.pauses_of(watch()) == [0.4, 0.8, 1.6, 0.2, 0.4, 0.8]


async def test_a_successful_connection_resets_the_sockets_reconnect_back_off(
    monkeypatch,
):
    monkeypatch.setattr(sockets, "carry", lambda *_: asyncio.sleep(0))
    server, ids = Flaky(unreachable()), SequentialIds()
    agent = SimpleNamespace(identity=NODE, note_socket=lambda is_open: None)
    view = View([server], 0, Flaky.answer, server.clock, ids)
    keeping = sockets.keep_socket(agent, view, None, server.clock, ids)

    assert await server.pauses_of(keeping) == [0.5, 1, 2, 0.25, 0.5, 1]


@pytest.mark.parametrize(("wait_max", "latest_s"), [(25 * SECOND, 25), (None, 40)])
def test_each_change_of_a_template_waits_anew_up_to_the_maximum(wait_max, latest_s):
    block = Template(wait=TemplateWait(min=10 * SECOND, max=wait_max))
    file = _File(block, None, None, None, digest="written")

    for began_s in (0, 100):
        dues_s = []
        for offset_s in (0, 9, 35):
            file.note_change(began_s + offset_s)
            dues_s.append(file.due_s - began_s)
        file.end_wait()

        assert (dues_s, file.due_s) == ([10, 19, latest_s], None)


async def test_data_on_a_silent_socket_marks_the_end_of_the_outage(monkeypatch):
    monkeypatch.setattr(sockets._Socket, "flush", lambda _: None)
    server = Flaky(unreachable())
    view = View([server], 0, Flaky.answer, server.clock, SequentialIds())
    agent = SimpleNamespace(note_socket=lambda is_open: None)
    socket = sockets._Socket(agent, view, None, server.clock)
    await server.clock.step(20)
    assert not view.has_home

    socket.data_received(b"")

    assert (view.has_home, view.back_s) == (True, server.clock.monotonic_s())
