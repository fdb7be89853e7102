"""A cheap stand-in for a fleet of agents, which works with both nodestate and Nomad.

Tasks start, become healthy and end without any delay. Each node reports with `Node.UpdateAlloc`, as
Nomad's agent does. But the nodes share their connections, send no heartbeats, and learn of their
work from one event stream: a blocking query for each node would cost the machine more than the
scheduling that is measured.
"""

import asyncio
import itertools
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import ExitStack, asynccontextmanager, closing
from typing import Any, Final

import msgspec

from cluster.bench.load import Request, in_parallel, read_chunks
from cluster.workload.fleet import make_node, node_id, secret_id
from nodestate.config.settings import split_address
from nodestate.model.text import Timestamp
from nodestate.rpc.client import RpcClient

CALLS_MAX: Final = 256
"""The maximum number of RPC calls in flight at once. Servers hold a report for 50 ms, to batch it
with others."""
REGISTRATIONS_MAX: Final = 64
TASK: Final = "app"


class Allocation(msgspec.Struct, gc=False):
    """The fields of an allocation that the benchmarks read, from a list or from an event."""

    id: str = msgspec.field(name="ID")
    node_id: str = msgspec.field(name="NodeID")
    desired_status: str = msgspec.field(name="DesiredStatus")
    client_status: str = msgspec.field(name="ClientStatus")


class _Payload(msgspec.Struct, gc=False, rename="pascal"):
    allocation: Allocation


class _Event(msgspec.Struct, gc=False, rename="pascal"):
    payload: _Payload


class _Line(msgspec.Struct, gc=False, rename="pascal"):
    events: list[_Event] = []


_decode_lines: Final = msgspec.json.Decoder(_Line).decode_lines


def registration_body(number: int) -> dict[str, Any]:
    """Return the body of the call `Node.Register` for a node of `workload.fleet`."""
    node = make_node(number)
    for driver in node["Drivers"].values():
        driver["UpdateTime"] = Timestamp(time.time_ns())
    return {"Node": node, "Region": "global"}


async def register_nodes(address: str, numbers: range) -> None:
    async def register(number: int) -> None:
        await client.call("Node.Register", registration_body(number))

    with closing(await RpcClient.connect(address)) as client:
        await in_parallel(map(register, numbers), REGISTRATIONS_MAX)


class Agents:
    """Reports allocation statuses for the nodes of `workload.fleet`, to the servers in turn.

    With `do_tasks_end`, the first report of an allocation says that it is complete.
    """

    def __init__(
        self, clients: Sequence[RpcClient], node_count: int, *, do_tasks_end: bool
    ) -> None:
        self._do_tasks_end = do_tasks_end
        self._clients = itertools.cycle(clients)
        self._secrets = {node_id(one): secret_id(one) for one in range(node_count)}
        self._reported: dict[str, str] = {}
        """The client status that was last sent, by allocation id."""

    @property
    def reported_count(self) -> int:
        return len(self._reported)

    def _reports_of(self, allocations: Iterable[Allocation]) -> Iterable[list[Any]]:
        """Return the status reports that these allocations still need, grouped by node."""
        by_node, now = defaultdict(list), Timestamp(time.time_ns())
        for one in allocations:
            is_run = one.desired_status == "run" and not self._do_tasks_end
            status = "running" if is_run else "complete"
            if status in {one.client_status, self._reported.get(one.id)}:
                continue
            self._reported[one.id] = status
            task = {"State": "running" if is_run else "dead", "StartedAt": now}
            by_node[one.node_id].append(
                {
                    "ID": one.id,
                    "NodeID": one.node_id,
                    "ClientStatus": status,
                    "TaskStates": {TASK: task},
                    "DeploymentStatus": {"Healthy": True, "Timestamp": now},
                }
            )
        return by_node.values()

    async def _send(self, reports: list[Any]) -> None:
        secret = self._secrets[reports[0]["NodeID"]]
        body = {"Alloc": reports, "AuthToken": secret, "Region": "global"}
        await next(self._clients).call("Node.UpdateAlloc", body)

    async def report(self, allocations: Iterable[Allocation]) -> None:
        await in_parallel(map(self._send, self._reports_of(allocations)), CALLS_MAX)

    @asynccontextmanager
    async def following(self, address: str, index: int) -> AsyncIterator[None]:
        """During the block, report on each allocation that is placed or stopped after `index`."""
        # Without an index Nomad sends old events too, and ended tasks would run again.
        stream = Request("GET", f"/v1/event/stream?topic=Allocation&index={index + 1}")
        reader, writer = await asyncio.open_connection(*split_address(address))
        # Holds at most two reports for each allocation of the step.
        waiting: asyncio.Queue[list[Any]] = asyncio.Queue()

        async def read() -> None:
            rest = b""
            async for chunk in read_chunks(reader):
                whole, _, rest = (rest + chunk).rpartition(b"\n")
                events = (one for line in _decode_lines(whole) for one in line.events)
                for reports in self._reports_of(e.payload.allocation for e in events):
                    waiting.put_nowait(reports)
            raise ConnectionError("the event stream has ended")

        async def send() -> None:
            while True:
                await self._send(await waiting.get())

        with closing(writer):
            writer.write(stream.to_bytes(address))
            await reader.readuntil(b"\r\n\r\n")
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(send()) for _ in range(CALLS_MAX)]
                tasks.append(group.create_task(read()))
                yield
                for task in tasks:
                    task.cancel()


@asynccontextmanager
async def connected_agents(
    addresses: Iterable[str], node_count: int, *, do_tasks_end: bool = False
) -> AsyncIterator[Agents]:
    with ExitStack() as stack:
        clients = [
            stack.enter_context(closing(await RpcClient.connect(address)))
            for address in addresses
        ]
        yield Agents(clients, node_count, do_tasks_end=do_tasks_end)
