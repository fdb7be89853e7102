"""A real HTTP server that gives scripted answers in Nomad's form, for testing clients."""

import asyncio
import contextlib
from typing import Any

import msgspec
from aiohttp import web

from nodestate.testing.proxy import close_listener

NODE_ID = "f7476465-4d6e-c0de-26d0-e383c49be941"
OTHER_ID = "f7476465-0000-c0de-26d0-e383c49be942"


class Answer(msgspec.Struct, frozen=True):
    """A scripted response. A body of text or bytes is sent as it is, and any other as JSON."""

    body: Any = msgspec.field(default_factory=dict)
    status: int = 200
    index: int = 42
    headers: dict[str, str] = msgspec.field(default_factory=dict)


class Asked(msgspec.Struct, frozen=True):
    """A request that the server received."""

    method: str
    path: str
    query: dict[str, str]
    headers: dict[str, str]
    body: Any


def _as_sent(raw):
    """Return a request's body decoded from JSON, as bytes if it is not JSON, or `None` if empty."""
    try:
        return msgspec.json.decode(raw) if raw else None
    except msgspec.DecodeError:
        return raw


def _filtered_by_name(answer, expression):
    """Apply a `Name == "…"` filter to a list of nodes; any other filter is ignored.

    Every command uses that filter to tell a node's name from a prefix of an id.
    """
    if not (expression.startswith('Name == "') and isinstance(answer.body, list)):
        return answer
    name = msgspec.json.decode(expression.removeprefix("Name == "))
    named = [one for one in answer.body if one.get("Name") == name]
    return msgspec.structs.replace(answer, body=named)


class ScriptedServer:
    """Answers requests for each path with its scripted answers in order; the last one repeats."""

    def __init__(self):
        self.asked = []
        self._script = {}
        self.address = ""

    def on(self, path, *answers):
        """Set a path's answers. `GET /path` is for one method, and wins over the bare path."""
        self._script[path] = list(answers)

    def script(self, path):
        """Return the answers that a path has left."""
        return list(self._script[path])

    def add_nodes(self, *nodes):
        """Serve these nodes in the list and one by one."""
        self.on("/v1/nodes", Answer(list(nodes)))
        for node in nodes:
            self.on(f"/v1/node/{node['ID']}", Answer(node))
            self.on(f"/v1/node/{node['ID']}/allocations", Answer([]))

    def bodies(self, path):
        return [asked.body for asked in self.asked if asked.path == path]

    def queries(self, path):
        return [asked.query for asked in self.asked if asked.path == path]

    async def handle(self, request):
        raw = await request.read()
        self.asked.append(
            Asked(
                request.method,
                request.path,
                dict(request.query),
                dict(request.headers),
                _as_sent(raw),
            )
        )
        script = self._script.get(f"{request.method} {request.path}")
        script = script or self._script.get(request.path)
        if script is None:
            return web.Response(status=404, text=f"nothing at {request.path}")
        answer = script.pop(0) if len(script) > 1 else script[0]
        if request.path == "/v1/nodes":
            answer = _filtered_by_name(answer, request.query.get("filter", ""))
        headers = {"X-Nomad-Index": str(answer.index), **answer.headers}
        if answer.status >= 400 and request.method != "GET":
            headers.setdefault("X-Nodestate-Outcome", "none")
        if isinstance(answer.body, str):
            return web.Response(text=answer.body, status=answer.status, headers=headers)
        is_encoded = isinstance(answer.body, bytes)
        return web.Response(
            body=answer.body if is_encoded else msgspec.json.encode(answer.body),
            status=answer.status,
            headers=headers,
        )


@contextlib.asynccontextmanager
async def scripted_server(tls=None):
    """Run a `ScriptedServer` on a free port; with an SSL context in `tls`, over HTTPS."""
    script = ScriptedServer()
    runner = web.ServerRunner(web.Server(script.handle))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
    host, port = runner.addresses[0][:2]
    script.address = f"{'https' if tls else 'http'}://{host}:{port}"
    try:
        yield script
    finally:
        await runner.cleanup()


def node(**fields):
    """Return a node's JSON, with the fields of both a full node and a list's stub."""
    return {
        "ID": NODE_ID,
        "Name": "web1",
        "Datacenter": "dc1",
        "NodeClass": "",
        "NodePool": "default",
        "HTTPAddr": "10.0.0.5:4646",
        "Address": "10.0.0.5",
        "Version": "0.10.9",
        "TLSEnabled": False,
        "Attributes": {"kernel.name": "linux", "driver.exec": "1"},
        "Meta": {"rack": "r1"},
        "Links": None,
        "Drivers": {
            "exec": {
                "Attributes": None,
                "Detected": True,
                "Healthy": True,
                "HealthDescription": "",
                "UpdateTime": "2023-11-14T22:00:00.5Z",
            },
            "docker": {"Detected": True, "Healthy": False, "UpdateTime": None},
            "java": {"Detected": False, "Healthy": False},
        },
        "HostVolumes": {"db": {"Name": "db", "Path": "/srv/db", "ReadOnly": True}},
        "NodeResources": {
            "Cpu": {"CpuShares": 4000},
            "Memory": {"MemoryMB": 8192},
            "Disk": {"DiskMB": 51_200},
            "Networks": None,
            "Devices": None,
        },
        "ReservedResources": {
            "Cpu": {"CpuShares": 100},
            "Memory": {"MemoryMB": 192},
            "Disk": {"DiskMB": 0},
            "Networks": {"ReservedHostPorts": "22"},
        },
        "Resources": None,
        "Reserved": None,
        "ComputedClass": "v1:1",
        "SecretID": "",
        "Status": "ready",
        "StatusDescription": "",
        "StatusUpdatedAt": 1_700_000_000,
        "SchedulingEligibility": "eligible",
        "Drain": False,
        "DrainStrategy": None,
        "LastDrain": None,
        "Events": [
            {
                "CreateIndex": 7,
                "Details": None,
                "Message": "Node registered",
                "Subsystem": "Cluster",
                "Timestamp": "2023-11-14T22:00:00Z",
            },
            {
                "CreateIndex": 9,
                "Details": {"driver": "docker", "why": "gone"},
                "Message": "Driver unhealthy",
                "Subsystem": "Driver",
                "Timestamp": "2023-11-14T22:01:00.25Z",
            },
        ],
        "CreateIndex": 7,
        "ModifyIndex": 9,
        **fields,
    }


@contextlib.asynccontextmanager
async def raw_server(serve, port=0, **options):
    """Run a TCP server, and yield its `host:port`; `serve(reader, writer)` handles a connection.

    A connection is closed when `serve` returns, and all are at the end of the block. asyncio's own
    server would leave them open when it closes.
    """
    tasks = {}

    def accept(reader, writer):
        tasks[writer] = asyncio.create_task(serve(reader, writer))
        tasks[writer].add_done_callback(lambda _: writer.close())

    server = await asyncio.start_server(accept, "127.0.0.1", port, **options)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        await close_listener(server)
        for writer, task in tasks.items():
            task.cancel()
            writer.transport.abort()
        await asyncio.gather(*tasks.values(), return_exceptions=True)
        await asyncio.sleep(0)
