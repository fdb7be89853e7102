"""Simulated agents that call the servers as Nomad's agent does, each over its own connection.

They have the timers and retry rules of Nomad's agent, which decide whether a node is marked down.
Their tasks start and end without delay. An agent moves to another server only after an error.
"""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from cluster.bench.agents import TASK
from cluster.workload.fleet import make_node, node_id, secret_id
from nodestate.errors import RpcError
from nodestate.model.text import NANOSECONDS, Timestamp
from nodestate.rpc.client import RpcClient
from nodestate.rpc.codec import Message
from nodestate.wire.problems import NO_LEADER

PING_S: Final = 30.0
HOLD_S: Final = 5.0
"""How long a call that is safe to repeat is retried quickly, at one server after another."""
HOLD_PAUSE_S_MAX: Final = HOLD_S / 16
RETRY_S: Final = {
    "Node.Register": 15.0,
    "Node.UpdateStatus": 1.0,
    "Node.GetClientAllocs": 30.0,
    "Alloc.GetAllocs": 30.0,
    "Node.UpdateAlloc": 5.0,
}
"""The pause after a failed call that is not retried quickly, by method. The real pause is between
this time and twice as long, and ends early if another call succeeds."""
READS: Final = frozenset({"Node.GetClientAllocs", "Alloc.GetAllocs"})
EVENTS: Final = {
    "Received": "Task received by client",
    "Task Setup": "Building Task Directory",
    "Started": "Task started by client",
}
EMPTY_EVENT: Final = {
    **dict.fromkeys(("DownloadError", "DriverError", "DriverMessage", "Message"), ""),
    **dict.fromkeys(("FailedSibling", "GenericSource", "KillError", "KillReason"), ""),
    **dict.fromkeys(("RestartReason", "SetupError", "TaskSignal", "VaultError"), ""),
    **dict.fromkeys(("TaskSignalReason", "ValidationError"), ""),
    **dict.fromkeys(
        ("DiskLimit", "ExitCode", "KillTimeout", "Signal", "StartDelay"), 0
    ),
    "Details": {},
    "FailsTask": False,
}
"""A task event with all its fields empty. Nomad's agent sends every field, and the servers have to
read them."""


class FleetAgent:
    """The simulated agent of one node of `workload.fleet`.

    `errors` counts failed calls by their error text. `heard_at_s` is the time at which the agent
    sent its last answered heartbeat. `is_level` is true if the agent has read its allocations since
    `run` began, and has reported the status of all of them.
    """

    def __init__(
        self, number: int, addresses: Sequence[str], errors: Counter[str]
    ) -> None:
        self.heard_at_s = self.ttl_s = 0.0
        self.is_level = False
        self.running: dict[str, int] = {}
        """The Unix time in ns at which each running task started, by allocation id."""
        self.may_watch = asyncio.Event()
        """The agent does not begin to ask for its allocations until this event is set."""
        self.may_watch.set()
        self._number = number
        self._id, self._secret = node_id(number), secret_id(number)
        self._errors = errors
        self._random = random.Random(number)  # noqa: S311  pauses, no secrets
        first = number % len(addresses)
        self._addresses = [*addresses[first:], *addresses[:first]]
        self._clients: dict[str, RpcClient] = {}
        self._connecting = asyncio.Lock()
        self._succeeded = asyncio.Event()
        self._indexes: dict[str, int] = {}

    async def run(self, *, is_start: bool) -> None:
        """Connect, and work until cancelled.

        With `is_start`, act as an agent that has just started: register the node, and report all
        running allocations again.
        """
        self.is_level = False
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._ping())
                group.create_task(self._send_heartbeats(is_start=is_start))
                if not self.heard_at_s:
                    await self._succeeded.wait()  # the first registration
                await self.may_watch.wait()
                await self._watch(is_start=is_start)
        finally:
            while self._clients:
                self._clients.popitem()[1].close()

    async def _ping(self) -> None:
        while True:
            await asyncio.sleep(PING_S)
            for client in self._clients.values():
                client.connection.session.ping()
                client.connection.flush()

    async def _send_heartbeats(self, *, is_start: bool) -> None:
        if is_start:
            # `CreateIndex` is how nodestate tells Nomad's agent from a simulated node.
            node = make_node(self._number)
            node.update(Status="initializing", CreateIndex=0)
            for driver in node["Drivers"].values():
                driver["UpdateTime"] = Timestamp(time.time_ns())
            await self._insist("Node.Register", Node=node)
        while True:
            sent_s = time.monotonic()
            reply = await self._insist(
                "Node.UpdateStatus", NodeID=self._id, Status="ready"
            )
            self.heard_at_s, self.ttl_s = sent_s, reply["HeartbeatTTL"] / NANOSECONDS
            await self._pause(self.ttl_s)

    async def _watch(self, *, is_start: bool) -> None:
        index, unreported = 0, set(self.running if is_start else ())
        while True:
            reply = await self._insist(
                "Node.GetClientAllocs",
                NodeID=self._id,
                SecretID=self._secret,
                MinQueryIndex=index,
                AllowStale=index > 0,
            )
            if reply["Index"] <= index:
                continue
            self.is_level = False
            unreported |= await self._follow(reply["Allocs"] or {})
            if unreported:
                await self._insist(
                    "Node.UpdateAlloc", Alloc=[self._report(one) for one in unreported]
                )
            index, unreported, self.is_level = reply["Index"], set(), True

    async def _follow(self, listed: dict[str, int]) -> set[str]:
        """Start and stop tasks as the servers' list says; return the affected allocations' ids."""
        before = set(self.running)
        for id_ in before - listed.keys():
            del self.running[id_]
        wanted = [id_ for id_, at in listed.items() if at > self._indexes.get(id_, 0)]
        if wanted:
            reply = await self._insist(
                "Alloc.GetAllocs",
                AllocIDs=wanted,
                MinQueryIndex=max(listed[id_] for id_ in wanted) - 1,
                AllowStale=True,
            )
            for one in reply["Allocs"]:
                if one["DesiredStatus"] == "run":
                    self.running.setdefault(one["ID"], time.time_ns())
                else:
                    self.running.pop(one["ID"], None)
                self._indexes[one["ID"]] = one["AllocModifyIndex"]
        return before ^ self.running.keys()

    def _report(self, id_: str) -> Message:
        at_ns = self.running.get(id_)
        task: Message = {"State": "dead"}
        if at_ns is not None:
            events = [
                EMPTY_EVENT | {"Type": kind, "DisplayMessage": text, "Time": at_ns + at}
                for at, (kind, text) in enumerate(EVENTS.items())
            ]
            task = {"State": "running", "StartedAt": Timestamp(at_ns), "Events": events}
        return {
            "ID": id_,
            "NodeID": self._id,
            "ClientStatus": "complete" if at_ns is None else "running",
            "TaskStates": {TASK: task},
        }

    async def _pause(self, seconds: float) -> None:
        """Wait for `seconds`, or until any call of this agent succeeds."""
        self._succeeded.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._succeeded.wait()

    async def _insist(self, method: str, **fields: Any) -> Message:
        """Repeat a call until it succeeds, each time at the next server."""
        body = {**fields, "Region": "global", "AuthToken": self._secret}
        until_s = None
        while True:
            address = self._addresses[0]
            try:
                reply = await (await self._client(address)).call(method, body)
            except (OSError, RpcError) as error:
                self._errors[f"{method}: {error!r:.100}"] += 1
                is_broken_read = method in READS and type(error) is ConnectionResetError
                is_safe = is_broken_read or NO_LEADER in str(error)
            else:
                self._succeeded.set()
                return reply
            if self._addresses[0] == address:
                self._addresses.append(self._addresses.pop(0))
            until_s = until_s or time.monotonic() + HOLD_S
            if is_safe and (time.monotonic() < until_s or body.get("MinQueryIndex")):
                await asyncio.sleep(self._random.uniform(0, HOLD_PAUSE_S_MAX))
            else:
                await self._pause(RETRY_S[method] * self._random.uniform(1, 2))
                until_s = None

    async def _client(self, address: str) -> RpcClient:
        async with self._connecting:
            client = self._clients.get(address)
            if client is None or client.connection.closed.is_set():
                # No timeout: it would only measure the lag of the process that runs all agents.
                client = self._clients[address] = await RpcClient.connect(address)
            return client
