"""Tests `local storm -- COMMAND` and its relays, with stand-ins for the servers and their faults."""

import asyncio
import os
import re
import signal
import socket
import sys
import threading
from contextlib import ExitStack, nullcontext, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import islice
from types import SimpleNamespace

import pytest

from nodestate.local import aimed_storm, relays
from nodestate.local.aimed_storm import CannotRunError, draw_kinds, run_aimed_storm
from nodestate.local.ending import ClusterError
from nodestate.local.relays import Request, relaying
from nodestate.wire.nodes import PROBE_HEADER
from tests.waiting import until

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
STREAM = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n"
TOOL = """
import os, socket, sys
def ask(number, path="/", header=""):
    port = int(os.environ["NODESTATE_ADDR"].split(",")[number].rpartition(":")[2])
    connection = socket.create_connection(("127.0.0.1", port))
    connection.sendall(f"GET {path} HTTP/1.1\\r\\n{header}\\r\\n".encode())
    return connection
"""


class Handler(BaseHTTPRequestHandler):
    """Answers with 503 during a fault, and ends a stream at a fault."""

    def do_GET(self):
        with suppress(OSError):
            if self.path == "/stream":
                self.wfile.write(STREAM)
                self.server.broken.wait()
            else:
                is_broken = self.server.broken.is_set()
                self.wfile.write(OK.replace(b"200", b"503") if is_broken else OK)


class FakeStorm:
    def __init__(self, stack):
        self.seed, self.for_s, self.said, self.injected = 1, 600, [], []
        self.servers = {}
        for name in ("s1", "s2"):
            server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
            server.broken = threading.Event()
            threading.Thread(target=server.serve_forever, args=[0.01]).start()
            stack.callback(server.shutdown)
            stack.callback(server.broken.set)
            self.servers[name] = server
        self.cluster = SimpleNamespace(
            servers=[
                SimpleNamespace(
                    name=name, http=f"127.0.0.1:{x.server_port}", scheme="http"
                )
                for name, x in self.servers.items()
            ]
        )

    raging = staticmethod(nullcontext)

    def tell(self, text):
        self.said.append(re.sub(r" after [\d.]+ s", "", text))

    def inject(self, fault, for_s):
        self.injected.append((fault.kind, fault.server, for_s))
        self.servers[fault.server].broken.set()

    def heal(self):
        self.injected.append("heal")

    def run(self, source):
        words = [sys.executable, "-ISc", TOOL + source]
        return run_aimed_storm(self, words, {**os.environ, "NOMAD_ADDR": "elsewhere"})


@pytest.fixture
def storm(monkeypatch):
    monkeypatch.setattr(aimed_storm, "FIRST_CALM_S", 0)
    monkeypatch.setattr(aimed_storm, "AIM_S", 600)
    monkeypatch.setattr(aimed_storm, "POLL_S", 0.005)
    # The first fault lasts until the command ends.
    monkeypatch.setattr(aimed_storm, "BLOW_S", [600])
    with ExitStack() as stack:
        yield FakeStorm(stack)


def test_a_pause_and_a_kill_come_first_and_a_lone_server_gets_nothing_else():
    kinds = [kind for kind, _ in islice(draw_kinds(7, 3), 12)]

    assert kinds[:2] == ["pause", "kill"]
    assert sorted(kinds) == sorted(["pause", "kill", "isolate", "partition"] * 3)
    assert {kind for kind, _ in islice(draw_kinds(7, 1), 9)} == {"pause", "kill"}


@pytest.mark.slow
def test_a_fault_hits_the_server_of_the_next_request_and_not_that_of_a_probe(storm):
    code = storm.run(f"""
while ask(0, header="{PROBE_HEADER}: true\\r\\n").recv(99) and b"200" in ask(1).recv(99):
    pass
ask(0).recv(99)
sys.exit(7)
""")

    assert (code, storm.injected) == (7, [("pause", "s2", 30), "heal"])
    assert storm.said == [
        "the command got 503, reached s1, exited with 7",
        "the command met 1 fault, and exited with 7",
    ]


@pytest.mark.slow
def test_a_fault_hits_the_server_of_an_open_stream(storm, monkeypatch):
    monkeypatch.setattr(aimed_storm, "AIM_S", 0)

    code = storm.run("ask(1, '/stream').makefile().read()")

    assert (code, storm.injected[0]) == (0, ("pause", "s2", 30))
    assert storm.said[0].endswith("lost its connection, exited with 0")


@pytest.mark.slow
def test_a_success_without_a_fault_is_an_error_and_a_failure_keeps_its_code(
    storm, monkeypatch
):
    monkeypatch.setattr(aimed_storm, "FIRST_CALM_S", 600)

    with pytest.raises(ClusterError, match=r"nothing was tested.*`nodestate test`"):
        storm.run("ask(0).recv(99)")
    assert storm.said == ["the command met no fault, and exited with 0"]

    assert storm.run("os.kill(os.getpid(), 9)") == 137
    assert "sent no request to its NOMAD_ADDR" in storm.said[-1]
    assert storm.injected == []


@pytest.mark.slow
def test_the_command_outlives_the_faults_but_not_a_signal_to_the_storm(
    storm, monkeypatch
):
    monkeypatch.setattr(aimed_storm, "END_S", 0.05)
    storm.for_s, tell = 0, storm.tell

    def interrupt_at_first_line(text):
        if not storm.said:
            signal.raise_signal(signal.SIGTERM)
        tell(text)

    storm.tell = interrupt_at_first_line

    assert storm.run("import time; time.sleep(600)") in {137, 143}
    assert storm.said[0] == "the faults have ended; waiting for the command"


@pytest.mark.slow
def test_a_kill_closes_the_relay_and_a_command_that_falls_silent_is_told_of(
    storm, monkeypatch
):
    for name, value in {"AIM_S": 0, "CALM_S": 0, "END_S": 0}.items():
        monkeypatch.setattr(aimed_storm, name, value)
    monkeypatch.setattr(aimed_storm, "draw_kinds", lambda *_: [("kill", 0)])
    refused = {}
    monkeypatch.setattr(
        relays.Relays, "refuse_until_back", lambda x, name: refused.update({name: x})
    )
    tell, heal = storm.tell, storm.heal

    def heal_once_the_stream_has_ended():
        until(lambda: not refused["s2"].open_requests())
        heal()

    def interrupt_at_first_line(text):
        if not storm.said:
            signal.raise_signal(signal.SIGTERM)
        tell(text)

    storm.tell, storm.heal = interrupt_at_first_line, heal_once_the_stream_has_ended

    storm.run("ask(1, '/stream').makefile().read(); import time; time.sleep(600)")

    assert [*refused] == ["s2"]
    assert storm.said[0].endswith("has reached no server since")


@pytest.mark.slow
def test_the_command_reaches_the_relays_past_the_users_proxy(storm, monkeypatch, capfd):
    monkeypatch.setenv("no_proxy", "localhost")

    storm.run("print(os.environ['no_proxy'], os.environ.get('NO_PROXY')); sys.exit(1)")

    assert capfd.readouterr().out.split() == ["localhost,127.0.0.1"] * 2


def test_a_command_that_does_not_exist_is_named(storm):
    with pytest.raises(CannotRunError, match="cannot run /no/tool: No such file"):
        run_aimed_storm(storm, ["/no/tool"], {})


@pytest.mark.parametrize(
    ("pieces", "events", "is_open"),
    [
        ([OK], ["got 200"], False),
        ([b"HTTP/1.1 100 Continue\r\n\r\n", OK], ["got 200"], False),
        ([b"HTTP/1.1 304 Not Modified\r\n\r\n"], ["got 304"], False),
        ([STREAM], ["got 200"], True),
        ([STREAM, b"0\r", b"\n\r\n"], ["got 200", "saw its stream end"], False),
        ([b"\x16\x03\x03 under TLS"], [], True),
    ],
)
async def test_a_request_is_open_until_its_answer_is_whole(pieces, events, is_open):
    request = Request("s1")

    for piece in pieces:
        request.note_answer(piece)

    assert ([what for _, what in request.events], request.is_open) == (events, is_open)


@pytest.mark.parametrize(("header", "reached"), [("X", ["s1"]), (PROBE_HEADER, [])])
async def test_a_relay_passes_on_a_half_closed_request_and_notes_no_probe(
    header, reached
):
    async def echo_at_end(reader, writer):
        writer.write(await reader.read())
        writer.close()

    sent = f"GET / HTTP/1.1\r\n{header}: true\r\n\r\n".encode()
    async with await asyncio.start_server(echo_at_end, "127.0.0.1", 0) as server:
        http = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        files = SimpleNamespace(name="s1", http=http, scheme="http")
        async with relaying([files]) as opened:
            port = int(opened.urls[0].rpartition(":")[2])
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(sent)
            writer.write_eof()
            answer = await reader.read()
            writer.close()
            await writer.wait_closed()

    assert (answer, [*opened.firsts]) == (sent, reached)


@pytest.mark.slow
async def test_a_relay_refuses_connections_while_its_server_is_down(monkeypatch):
    monkeypatch.setattr(relays, "POLL_S", 0.001)

    async def is_refused():
        try:
            _, writer = await asyncio.open_connection("127.0.0.1", port)
        except ConnectionRefusedError:
            return True
        writer.close()
        await writer.wait_closed()
        return False

    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        http = f"127.0.0.1:{server.getsockname()[1]}"
        files = SimpleNamespace(name="s1", http=http, scheme="http")
        async with relaying([files]) as opened:
            port = int(opened.urls[0].rpartition(":")[2])
            opened.refuse_until_back("s1")
            assert await is_refused()

            server.listen()
            while await is_refused():  # noqa: ASYNC110  only a connection shows it
                await asyncio.sleep(0.001)
