"""A cluster of real server processes for tests, with methods that start and ask them.

By default it has the `STEADY` settings, and a test may rely on the leader staying the same. A test
that kills or freezes the leader passes `QUICK`, and must then expect an election at any moment.
"""

import json

import aiohttp
import msgspec

from cluster.workload.fleet import make_node, node_id, secret_id
from nodestate.local.probe import ask_server, wait_for_leader
from nodestate.local.processes import ServerProcess, lay_out
from tests.waiting import read_soon, soon

SERVING_S = 90.0
POLL_S = 0.02
# Elections within a second or so, and journals that take no time to make.
QUICK = {
    "raft_heartbeat_s": 0.1,
    "election_timeout_s_min": 0.5,
    "election_timeout_s_max": 1.0,
    "segment_bytes": 1 << 20,
    "log_format": "json",
}
# Timeouts so long that a busy machine deposes no leader and fails no request. Neither the first
# election nor the handover by a stopping leader waits for a timeout.
STEADY = {
    "raft_heartbeat_s": 0.1,
    "election_timeout_s_min": 10.0,
    "election_timeout_s_max": 15.0,
    "propose_timeout_s": 40.0,
    "read_staleness_max_s": 40.0,
}
# These tests have no agents to send heartbeats, so a long TTL keeps the nodes from going down.
LONG_TTL = {"heartbeat_ttl_s_min": 3600.0, "failover_heartbeat_ttl_s": 3600.0}


class Answer(msgspec.Struct, frozen=True):
    """A server's HTTP response; `index` is its `X-Nomad-Index`, or 0."""

    status: int
    body: bytes
    index: int

    @property
    def json(self):
        return json.loads(self.body)


class RunningCluster:
    """The server processes of one test, and one HTTP session for requests to all of them."""

    def __init__(self, directory, *, count, settings):
        self.servers = lay_out(
            directory, count=count, settings=QUICK | STEADY | LONG_TTL | settings
        )
        self.processes = {files.name: ServerProcess(files) for files in self.servers}
        self._session = None

    async def __aenter__(self):
        """Start all servers and wait until they serve."""
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0),
            timeout=aiohttp.ClientTimeout(total=SERVING_S),
        )
        try:
            self.start_all()
            await self.wait_for_leader()
        except BaseException:
            await self.session.close()
            raise
        return self

    async def __aexit__(self, *_):
        """Close the HTTP session; the fixture stops the servers."""
        await self.session.close()

    @property
    def session(self):
        assert self._session is not None
        return self._session

    @property
    def running(self):
        return [
            files for files in self.servers if self.processes[files.name].is_running
        ]

    def start_all(self):
        for process in self.processes.values():
            if not process.is_running:
                process.start()

    def destroy(self):
        kill_all(self.processes.values())

    async def roles(self):
        """Return the leader, and then the followers."""
        leader = await self.wait_for_leader()
        return leader, *(one for one in self.servers if one is not leader)

    async def wait_for_leader(self, servers=None):
        """Return the leader that these servers, or all of them, agree on."""
        awaited = self.servers if servers is None else servers

        def check():
            for files in awaited:
                process = self.processes[files.name]
                assert process.is_running, f"has ended:\n{process.log_tail()}"

        return await wait_for_leader(
            self.session, awaited, within_s=SERVING_S, check=check
        )

    async def is_serving(self, files):
        return (await ask_server(self.session, files)).is_serving

    async def get(self, files, path):
        async with self.session.get(files.url + path) as answer:
            body = await answer.read()
            index = int(answer.headers.get("X-Nomad-Index", "0"))
            return Answer(answer.status, body, index)

    async def put(self, files, path, body):
        async with self.session.post(files.url + path, json=body) as answer:
            text = await answer.read()
            index = int(answer.headers.get("X-Nomad-Index", "0"))
            return Answer(answer.status, text, index)

    async def register(self, files, count):
        """Register a fleet in one entry, and return the ids."""
        nodes = [make_node(number) for number in range(count)]
        await served(lambda: self.put(files, "/v1/nodes", {"Nodes": nodes}))
        return [node_id(number) for number in range(count)]

    async def heartbeat(self, files, number):
        body = {"SecretID": secret_id(number), "Status": "ready"}
        return await self.put(files, f"/v1/node/{node_id(number)}/heartbeat", body)

    async def set_eligibility(self, files, node, word):
        path = f"/v1/node/{node}/eligibility"
        return await served(lambda: self.put(files, path, {"Eligibility": word}))

    async def settle(self):
        """Bring every running server up to every write acknowledged so far."""
        for files in self.running:
            await self.read(files, "/v1/nodes?consistent&per_page=1")

    async def read(self, files, path):
        return await served(lambda: self.get(files, path))

    async def agreed_nodes(self):
        """Wait until all servers list the nodes at one index; return the list, equal on all."""

        async def at_one_index():
            lists = [await self.read(f, "/v1/nodes?consistent") for f in self.running]
            return len({one.index for one in lists}) == 1 and lists

        first, *others = await soon(at_one_index)
        assert all(other == first for other in others)
        return first


def kill_all(processes):
    """Kill the servers. A clean stop is slower: a leader waits for a successor that stops too."""
    for process in processes:
        if process.is_running:
            process.kill()


async def served(ask):
    """Call `ask` until the status is not 503 or 504, as in an election; assert that it is 200."""
    answer = await read_soon(ask, lambda one: one.status not in {503, 504})
    assert answer.status == 200, answer.body
    return answer


def log_lines(process, event):
    """Return a server's log lines of one kind."""
    lines = [
        json.loads(line)
        for line in process.log_text().splitlines()
        if line.startswith("{")
    ]
    return [line for line in lines if line.get("event") == event]
