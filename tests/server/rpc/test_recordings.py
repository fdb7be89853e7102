"""Tests our server against six recorded sessions between real agents and a Nomad 1.6.3 server.

Writes are played in the order in which they began, and reads at the point where they were answered.
Every field that was not empty must have its recorded value, except ids, indexes, times and the
listed differences.
"""

import asyncio
import base64
import json
import re
from contextlib import AsyncExitStack, suppress

import aiohttp

from nodestate.errors import RpcError
from nodestate.local.processes import take_free_ports
from nodestate.model.text import Timestamp, parse_rfc3339
from nodestate.testing import running_cluster
from tests.rpc.test_wire import recorded
from tests.server.rpc.scripted import scripted_agent

STORIES = ("01-join", "02-service", "03-batch", "04-reach", "05-drain", "06-purge")
LISTED = {
    r"\.(DeploymentID|Stable):": "a job without an update block has no deployment",
    r"\.EvalIDs: None": "finished allocations call for no evaluation",
    r"\.Job\.Status:": "an allocation has its job as that was submitted",
    r"\.TaskLifecycles: None, was \{'task': None": "the same to an agent",
    r"\.DesiredStatus: 'stop', was 'run'": "the player waits until a drain has moved it",
    r"\.SignedIdentities\.task: 'task2\.|\.SigningKeyID:": "a task's token is no JWT",
    r"GetAlloc\.Alloc\.SignedIdentities:": "tokens are for the allocation's own node",
    r"fs/cat/.*: 400, was 200": "an error is not a file's content",
    r"/signal: 400, was 200": "an unknown signal would end the task",
    r"Node.GetClientAllocs: 'Permission denied'": "an empty list would kill the tasks",
}
UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
VARYING = re.compile(r"(Index|Time|Timestamp|TTL|Addr|Metrics)$")
READS = {"Node.GetClientAllocs", "Alloc.GetAllocs", "Alloc.GetAlloc"}
SCHEDULER_S_MAX = 10


class Player:
    def __init__(self, stack, http, address):
        self.stack, self.http, self.address = stack, http, address
        self.agents, self.ids, self.differences = {}, {}, set()

    def ours(self, value):
        """Return what was recorded as it goes on the wire, with this server's ids."""
        match value:
            case {"$time": text}:
                return Timestamp(max(parse_rfc3339(text.replace("+0min", "Z")), 0))
            case {"$bytes": text}:
                return text.encode()
            case {"$b64": text}:
                return base64.b64decode(text)
            case dict():
                return {self.ours(key): self.ours(one) for key, one in value.items()}
            case list():
                return [self.ours(one) for one in value]
            case str():
                return UUID.sub(lambda found: self.ids.get(found[0], found[0]), value)
        return value

    def compare(self, was, now, where):
        if not was or VARYING.search(where):
            return
        if isinstance(was, dict) and isinstance(now, dict):
            for key, one in was.items():
                yield from self.compare(one, now.get(key), f"{where}.{key}")
        elif isinstance(was, list) and isinstance(now, list) and len(was) == len(now):
            for old, new in zip(by_id(was), by_id(now), strict=True):
                yield from self.compare(old, new, where)
        elif isinstance(was, Timestamp):
            if was.ns != (parse_rfc3339(now) if now else 0):
                yield f"{where}: {now!r}, was {was!r}"
        elif UUID.sub("ID", str(was)) != UUID.sub("ID", str(now)):
            yield f"{where}: {now!r:.60}, was {was!r:.60}"

    async def play(self, rows):
        def place(row):
            return row["t"] + (row["took"] if row.get("method") in READS else 0)

        answered = [
            row for row in rows if row.get("took") is not None and "reply" in row
        ]
        for row in sorted(answered, key=place):
            if row["dir"] == "client->server":
                await self.call(row)
            elif "http" in row:
                end = row["t"] + row["took"]
                await self.request(
                    row,
                    [
                        one
                        for one in rows
                        if one.get("dir") == "server->client"
                        and row["t"] <= one["t"] < end
                    ],
                )

    async def call(self, row):
        if row["agent"] not in self.agents:
            self.agents[row["agent"]] = await self.stack.enter_async_context(
                scripted_agent(self.address)
            )
        client, method = self.agents[row["agent"]].client, row["method"]
        body, error = {**self.ours(row["request"]), "MinQueryIndex": 0}, ""
        try:
            async with asyncio.timeout(SCHEDULER_S_MAX):
                while self.is_behind(row, reply := await client.call(method, body)):
                    body["MinQueryIndex"] = reply["Index"] if method in READS else 0
        except RpcError as raised:
            error = str(raised)
        if error != row["error"]:
            self.differences.add(f"{method}: {error!r}, was {row['error']!r}")
        elif method == "Node.GetClientAllocs":
            new = reply["Allocs"].keys() - self.ids.values()
            self.ids.update(
                zip(row["reply"]["Allocs"].keys() - self.ids, new, strict=False)
            )
        elif not error:
            self.differences.update(
                self.compare(self.ours(row["reply"]), reply, method)
            )

    def is_behind(self, row, reply):
        """Say whether the scheduler has yet to do what it had done in the recording."""
        was, now = row["reply"].get("Allocs"), reply.get("Allocs")
        if isinstance(was, dict):
            return len(now) < len(was)
        return any(
            (old["DesiredStatus"], old["Job"]["Version"])
            > (new["DesiredStatus"], new["Job"]["Version"])
            or (
                old.get("DesiredTransition", {}).get("Migrate")
                and new["DesiredStatus"] == "run"
            )
            for old, new in zip(
                by_id(self.ours(was or [])), by_id(now or []), strict=True
            )
        )

    async def request(self, row, to_agent):
        agent, wanted = self.agents["client1"], {}
        agent.asked.clear()
        for one in self.ours(to_agent[:1]):
            if "method" in one:
                agent.replies[one["method"]] = one["error"] or one["reply"]
                wanted[one["method"]] = one["request"]
            else:
                _, wanted[one["streaming"]], *sent = (
                    part.get("body") for part in one["messages"]
                )
                agent.streams[one["streaming"]] = sent
        method, path = self.ours(row["http"]).split(" ")
        async with self.http.request(
            method, path, json=self.ours(row["request"])
        ) as answer:
            body = await answer.text()
        with suppress(ValueError):
            body = json.loads(body)
        name = UUID.sub("ID", row["http"])
        if answer.status != row["status"]:
            self.differences.add(f"{name}: {answer.status}, was {row['status']}")
            return
        self.differences.update(self.compare(self.ours(row["reply"]), body, name))
        self.differences.update(
            self.compare(wanted, dict(agent.asked), f"{name} asked")
        )


def by_id(values):
    return sorted(
        values, key=lambda one: one.get("ID", "") if isinstance(one, dict) else ""
    )


async def differences(url, address):
    async with AsyncExitStack() as stack, aiohttp.ClientSession(url) as http:
        player = Player(stack, http, address)
        for story in STORIES:
            await player.play(recorded(f"{story}.jsonl"))
    return player.differences


def test_rpc_replies_differ_from_nomads_recordings_only_as_listed():
    address = f"127.0.0.1:{take_free_ports(1)[0]}"
    with running_cluster(settings={"rpc": address}) as cluster:
        found = asyncio.run(differences(cluster.url, address))

    unlisted = sorted(
        one for one in found if not any(re.search(pattern, one) for pattern in LISTED)
    )
    assert not unlisted, "\n".join(unlisted)
