"""Fixtures that run a server's HTTP API on a free port, over fakes: no log, disk or real time."""

import asyncio
import inspect
import json
import socket
import struct
from collections.abc import Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import pytest
import structlog

from nodestate.config.settings import ServerConfig
from nodestate.errors import NoLeaderError
from nodestate.history.file import HistoryFile
from nodestate.history.recorder import History
from nodestate.interfaces import ServerAddress
from nodestate.model.command import UpdateNodeStatus
from nodestate.model.encoding import MSGPACK, msgpack_decoder
from nodestate.model.node import NodeStatus
from nodestate.model.outcome import (
    Accepted,
    CollectedAnswer,
    CollectNow,
    Heartbeat,
    HeartbeatAnswer,
    Question,
    ReadResetFile,
    ReadTroubles,
    ResetFileAnswer,
    StartTimers,
    TimersAnswer,
    TroublesAnswer,
)
from nodestate.replication.keyring import Keyring, Members
from nodestate.server.api.call import HttpBackend
from nodestate.server.api.connections import ConnectionServer
from nodestate.server.api.server import build_server
from nodestate.server.calls.checkups import Checkups
from nodestate.storage.snapshots import DiskUpload
from nodestate.system.logs import LogFeed
from nodestate.system.metrics import MetricsRegistry
from nodestate.testing.simulated.disk import MemoryDisk
from tests.build import NODE_ID, SECRET_ID, group_body, node_body
from tests.fakes import (
    FakeAdmin,
    FakeClock,
    FakeLeaderCalls,
    FakeLeadership,
    FakeProposer,
    FakeReplica,
    SequentialIds,
    no_leader,
    settle,
)
from tests.waiting import DEADLINE_S

OTHER_ID = "12345678-aaaa-bbbb-cccc-0123456789ab"
UNKNOWN_ID = "11111111-2222-3333-4444-555555555555"

SECRET = SECRET_ID
NODE_PATH = f"/v1/node/{NODE_ID}"
TTL_NS = 12_000_000_000
READ_HEADERS = {"x-nomad-index", "x-nomad-knownleader", "x-nomad-lastcontact"}
THREE = (
    ServerAddress("server1", "10.0.0.1:4647", "10.0.0.1:4646"),
    ServerAddress("server2", "10.0.0.2:4647", "10.0.0.2:4646"),
    ServerAddress("server3", "[::1]:5647", "[::1]:5646"),
)
QUESTION = msgpack_decoder(Question)


@dataclass(frozen=True)
class Answer:
    """An HTTP response. Header names are in lower case."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def text(self):
        return self.body.decode()

    @property
    def json(self):
        return json.loads(self.body)

    @property
    def index(self):
        return int(self.headers["x-nomad-index"])

    @property
    def outcome(self):
        return self.headers["x-nodestate-outcome"]

    def each(self, key):
        """Return one field of every entry of a list."""
        assert self.status == 200, self.text
        return [entry[key] for entry in self.json]

    def nomad_headers(self):
        return {name for name in self.headers if name.startswith("x-nomad-")}


def request_bytes(method, path, body=None, headers=None, version="1.1"):
    """Return the bytes of an HTTP request. A body that is not text or bytes is sent as JSON."""
    lines = [f"{method} {path} HTTP/{version}", "Host: localhost"]
    lines += [f"{name}: {text}" for name, text in (headers or {}).items()]
    content = b""
    if body is not None:
        text = body if isinstance(body, str | bytes) else json.dumps(body)
        content = text if isinstance(text, bytes) else text.encode()
        lines.append(f"Content-Length: {len(content)}")
    return "\r\n".join(lines).encode("latin-1") + b"\r\n\r\n" + content


async def read_answer(reader, *, is_head=False):
    """Read one response and no byte more. Of a chunked response, read only the first chunk."""
    head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
    status_line, *lines = head.rstrip("\r\n").split("\r\n")
    headers = dict(line.split(": ", 1) for line in lines)
    headers = {name.lower(): text for name, text in headers.items()}
    length = int(headers.get("content-length", "0"))
    if "transfer-encoding" in headers and not is_head:
        length = int(await reader.readline(), 16)
    length = 0 if is_head else length
    return Answer(
        int(status_line.split(" ")[1]), headers, await reader.readexactly(length)
    )


def reset_at_close(client):
    """Make closing the socket send a TCP reset; a FIN would only say that all was sent."""
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


class CountingClock(FakeClock):
    """A fake clock that tells how many timers have been set on it so far."""

    def timer_count(self):
        return self._timer_count


@dataclass
class Api:
    """A running HTTP API, the fakes behind it, and methods that send it requests."""

    replica: FakeReplica
    leadership: FakeLeadership
    proposer: FakeProposer
    leader_calls: FakeLeaderCalls
    admin: FakeAdmin
    disk: MemoryDisk
    clock: CountingClock
    ids: SequentialIds
    metrics: MetricsRegistry
    logs: list[Mapping[str, Any]]
    feed: LogFeed
    server: ConnectionServer
    port: int
    services: HttpBackend
    questions: list[Any] = field(default_factory=list)
    reset_index: int = 0
    """The index that the leader reads from its file for resetting the ACL bootstrap."""

    async def ask(self, method, path, body=None, headers=None):
        """Send one request on a connection of its own."""
        async with self.connected() as (reader, writer):
            writer.write(request_bytes(method, path, body, headers))
            return await read_answer(reader, is_head=method == "HEAD")

    async def get(self, path, headers=None):
        return await self.ask("GET", path, headers=headers)

    async def get_all(self, paths, headers=None):
        """GET each path, and return the answers by path.

        The requests share one connection, because opening one costs as much as a read.
        """
        answers = {}
        async with self.connected() as (reader, writer):
            for path in paths:
                writer.write(request_bytes("GET", path, headers=headers))
                answers[path] = await read_answer(reader)
        return answers

    async def put(self, path, body=None):
        return await self.ask("PUT", path, body)

    @asynccontextmanager
    async def connected(self, *, limit=1 << 26):
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", self.port, limit=limit
        )
        try:
            yield reader, writer
        except asyncio.CancelledError:
            if not writer.is_closing():
                reset_at_close(writer.get_extra_info("socket"))
            raise
        finally:
            writer.close()

    async def register(self, node_id=NODE_ID, **fields):
        answer = await self.put("/v1/nodes", {"Node": node_body(node_id, **fields)})
        assert answer.status == 200, answer.text
        return answer

    async def read(self, node_id=NODE_ID):
        return (await self.get(f"/v1/node/{node_id}")).json

    def gauge(self, name):
        gauges = self.metrics.summary(self.clock.now_ns()).gauges
        return next(gauge.value for gauge in gauges if gauge.name == name)

    async def until(self, is_true):
        """Run the event loop until `is_true()` holds."""
        async with asyncio.timeout(DEADLINE_S):
            while not is_true():
                await settle()

    async def until_waiting(self, count=1):
        """Run the event loop until exactly `count` blocking queries are waiting."""
        await self.until(lambda: self.gauge("nodestate_api_waiters") == count)

    async def read_during(self, path, write, headers=None):
        """Start a blocking query, call `write` while it waits, and return the query's answer."""
        reading = asyncio.create_task(self.get(path, headers))
        await self.until(lambda: reading.done() or self.services.waiting_count == 1)
        assert not reading.done(), f"it does not wait: {reading.result()}"
        if inspect.isawaitable(written := write()):
            await written
        return await reading

    async def within(self, seconds, request):
        """Start a request that sets a timer, step the clock by `seconds`, and return the answer."""
        timers_before = self.clock.timer_count()
        asking = asyncio.create_task(request)
        await self.until(lambda: self.clock.timer_count() > timers_before)
        await self.pass_time(asking, seconds)
        return await asking

    async def pass_time(self, task, seconds):
        """Step the fake clock by `seconds`, stopping early once the task is done."""
        for _ in range(int(seconds / 0.05) + 1):
            if task.done():
                return
            await self.clock.step(0.05)


@asynccontextmanager
async def running_api(**settings):
    """Serve over the fakes on a free port, as the leader, from an empty state."""
    replica, leadership = FakeReplica(), FakeLeadership()
    proposer, leader_calls = FakeProposer(replica, leadership), FakeLeaderCalls()
    admin, disk = FakeAdmin(replica, leadership), MemoryDisk()
    clock, ids, metrics = CountingClock(), SequentialIds(), MetricsRegistry()
    logs = []
    feed = LogFeed()

    async def ask_peer(peer_id, keys, *, deadline_s):
        return keys

    async def ask_no_peer(peer_id, deadline_s):
        raise NoLeaderError("No cluster leader")

    def members():
        ids = tuple(one.server_id for one in leadership.addresses)
        return Members(admin.index, ids, ids)

    keyring = Keyring(
        leadership.server_id,
        disk=disk,
        view=replica,
        members=members,
        ask_peer=ask_peer,
        ask_leader=no_leader,
        clock=clock,
        logger=logger_into(logs),
    )
    config = ServerConfig(**settings)
    if config.history_enabled:
        replica.history = History(
            config,
            HistoryFile(None),
            clock=clock,
            metrics=metrics,
            logger=logger_into(logs),
        )
        replica.history.begin(replica.state(), replica.applied_index())
    services = HttpBackend(
        config=config,
        history=replica.history,
        proposer=proposer,
        view=replica,
        leadership=leadership,
        leader_calls=leader_calls,
        admin=admin,
        is_in_dispute=lambda: admin.in_dispute,
        receive_snapshot=lambda: DiskUpload(disk),
        watch=replica.watch,
        event_buffer=replica.event_buffer,
        keyring=keyring,
        checkups=Checkups(
            config, disk=disk, ask_peer=ask_no_peer, backup_error=lambda: ""
        ),
        clock=clock,
        ids=ids,
        metrics=metrics,
        logs=feed,
        logger=logger_into(logs),
    )
    server = build_server(services)
    loop = asyncio.get_running_loop()
    listener = await loop.create_server(server, "127.0.0.1", 0)
    port = listener.sockets[0].getsockname()[1]
    api = Api(
        replica,
        leadership,
        proposer,
        leader_calls,
        admin,
        disk,
        clock,
        ids,
        metrics,
        logs,
        feed,
        server,
        port,
        services,
    )
    leader_calls.answer_with(lambda asked: answer_as_leader(api, asked))
    try:
        yield api
    finally:
        listener.close()
        await server.shutdown(timeout=1)


@pytest.fixture
async def make_api():
    """Yield an async function that starts an API with the given server settings."""
    async with AsyncExitStack() as stack:
        yield lambda **settings: stack.enter_async_context(running_api(**settings))


@pytest.fixture
async def api(make_api):
    """An API over an empty state, on the leader."""
    return await make_api()


@pytest.fixture
async def acl_api(make_api):
    """An API over an empty state where ACLs are on."""
    return await make_api(acl_enabled=True)


@pytest.fixture
async def guarded(acl_api):
    """An API with ACLs on, two nodes, two jobs and a token of every kind."""
    from tests.server.api.guarding import guard  # noqa: PLC0415  it imports this module

    return await guard(acl_api)


@pytest.fixture
async def site():
    """A leader with its real services, and one node."""
    from tests.server.api.leading import running_site  # noqa: PLC0415  as above

    async with running_site() as running:
        yield running


@pytest.fixture
def three(api):
    """The `api` fixture, as the leader of a cluster of three servers."""
    api.leadership.addresses = THREE
    return api


@pytest.fixture
async def skip(monkeypatch):
    """Return an async function that moves the event loop's clock forward by some seconds."""
    loop = asyncio.get_running_loop()
    time, skipped_s = loop.time, 0.0

    async def skip(seconds):
        nonlocal skipped_s
        await settle()
        skipped_s += seconds
        # Run the timers that are now due, and the callbacks that they schedule.
        for _ in range(10):
            await asyncio.sleep(0)

    monkeypatch.setattr(loop, "time", lambda: time() + skipped_s)
    return skip


def logger_into(logs):
    """Return a logger that appends each line to the list `logs`, as a dict."""

    def keep(_, __, event):
        logs.append(dict(event))
        raise structlog.DropEvent

    return structlog.wrap_logger(
        None,
        processors=[structlog.processors.add_log_level, keep],
        wrapper_class=structlog.make_filtering_bound_logger("debug"),
        context_class=dict,
    )


async def answer_as_leader(api, asked):
    """Answer an encoded question as the leader's services would, with one TTL for all nodes."""
    question = QUESTION.decode(asked)
    api.questions.append(question)
    match question:
        case StartTimers(keys):
            answer = TimersAnswer((TTL_NS,) * len(keys))
        case Heartbeat():
            answer = heartbeat_answer(api, question)
        case CollectNow():
            answer = CollectedAnswer(is_whole=True)
        case ReadResetFile():
            answer = ResetFileAnswer(api.reset_index)
        case ReadTroubles():
            answer = TroublesAnswer(())
        case _:
            raise AssertionError(question)
    return MSGPACK.encode(answer)


def heartbeat_answer(api, asked):
    node = api.replica.state().node(asked.key)
    kept = NodeStatus.READY if node is None else node.status
    command = UpdateNodeStatus(
        key=asked.key,
        status=asked.status or kept,
        secret_sha256=asked.secret_sha256,
        at_ns=api.clock.now_ns(),
        seed=asked.seed,
    )
    outcome = api.replica.apply(command)
    is_alive = command.status is not NodeStatus.DOWN
    is_accepted = isinstance(outcome, Accepted)
    return HeartbeatAnswer(outcome, TTL_NS if is_accepted and is_alive else 0)


@pytest.fixture
async def working(api):
    """An API whose state has one node, with two allocations of the job `web`."""
    from tests.server.api.working import run_job  # noqa: PLC0415  as above

    await run_job(api, TaskGroups=[group_body(Count=2)])
    return api
