"""Runs the simulated nodes of `up`, and lets another terminal silence or revive them.

The nodes run in the keeper, which is the process of `up`. A terminal leaves its request as a file
beside the data directories, and the keeper writes the answer next to that file. Only the keeper's
memory records which nodes are silent.
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import msgspec

from nodestate.agents.fleet import SETTLED_S_MAX, AgentFleet, connections_needed
from nodestate.agents.identities import FleetSpec
from nodestate.client import ONCE, Client, Query, Retries
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.errors import NodestateError
from nodestate.local.cluster import LocalCluster, wait_until
from nodestate.local.ending import ClusterError
from nodestate.local.fault_list import put_json
from nodestate.local.keeper import Welcome
from nodestate.local.reporter import WATCH_S
from nodestate.system.portable import allow_open_files

FILES_SPARE: Final = 256
ANSWER_S_MAX: Final = 3 * SETTLED_S_MAX
_PATIENT: Final = Retries(rounds=20, deadline_s=SETTLED_S_MAX / 2)
"""The retry settings of the client that `running_fleet` yields; the agents have their own.

There are many retries, since replacing a lost datacenter's allocations keeps both the servers and
the process of `up` busy.
"""


class _Request(msgspec.Struct, frozen=True):
    node: str
    filter: str
    is_silencing: bool


class _Answer(msgspec.Struct, frozen=True):
    text: str
    has_failed: bool = False


# In the keeper


@asynccontextmanager
async def running_fleet(
    cluster: LocalCluster, spec: FleetSpec
) -> AsyncIterator[tuple[AgentFleet, Client]]:
    """Run the simulated nodes during the block, and serve the requests of other terminals.

    Yields the fleet and a client of the cluster. A keeper may call this only once. Any
    NodestateError, even one from the block, is raised as ClusterError.
    """
    allow_open_files(connections_needed(spec) + FILES_SPARE)
    token = cluster.token
    clients = [Client(one.url, token=token, retries=ONCE) for one in cluster.servers]
    fleet = AgentFleet(clients, spec, clock=SystemClock(), ids=SystemIdSource())
    client = Client(cluster.addresses, token=token, retries=_PATIENT)
    try:
        async with Client(cluster.addresses, token=token) as first:
            # Fail early: if the servers need TLS, the fleet would take long to give up.
            await first.status.leader()
        async with fleet, client:
            cluster.requests_path.mkdir()
            serving = asyncio.create_task(_serve(cluster, client, fleet))
            try:
                yield fleet, client
            finally:
                serving.cancel()
    except NodestateError as error:
        raise ClusterError(f"the simulated nodes cannot start: {error}") from error


@asynccontextmanager
async def simulated_nodes(cluster: LocalCluster, count: int) -> AsyncIterator[Welcome]:
    """Run `count` idle nodes in the default pool, for `up -nodes`; yields their greeting."""
    spec = FleetSpec(node_count=count, seed="up")
    async with running_fleet(cluster, spec) as (fleet, _):
        name = fleet.agents[0].identity.name
        yield Welcome(
            f"simulated nodes: {count}; no task really runs on them",
            ("node status", f"local silence {name}", f"local revive {name}"),
        )


async def _serve(cluster: LocalCluster, client: Client, fleet: AgentFleet) -> None:
    while True:
        await asyncio.sleep(WATCH_S)
        for path in sorted(cluster.requests_path.glob("*.request")):
            try:
                request = msgspec.json.decode(path.read_bytes(), type=_Request)
                path.unlink()
            except FileNotFoundError:
                continue  # the terminal has given up, and removed its request
            answer = await _carry_out(request, client, fleet)
            if not answer.has_failed:
                cluster.say(answer.text)
            put_json(path.with_suffix(".answer"), answer)


async def _carry_out(request: _Request, client: Client, fleet: AgentFleet) -> _Answer:
    """Silence or revive the simulated nodes that match; return the text for the terminal.

    The answer has `has_failed` if no simulated node matches, a call fails, or the servers do not
    notice the change in time. A node that is in the wanted state already is no failure.
    """
    try:
        listed = await client.nodes.list(Query(consistent=True), filter=request.filter)
        named = {
            one.id
            for one in listed
            if request.node in {"", one.name, one.id, one.id[:8]}
        }
        node_ids = named & {one.node_id for one in fleet.agents}
        if not node_ids:
            return _Answer("no simulated node matches", has_failed=True)
        act = fleet.silence if request.is_silencing else fleet.revive
        changed = await act(node_ids)
    except (NodestateError, TimeoutError) as error:
        return _Answer(
            str(error) or "the nodes' status has not changed yet", has_failed=True
        )
    verb = "silenced" if request.is_silencing else "revived"
    status = "silent" if request.is_silencing else "up"
    text = f"{verb} {len(changed)} of {len(fleet.agents)} nodes"
    if changed and request.node:
        text += f": {request.node}"
    unchanged_count = len(node_ids) - len(changed)
    if unchanged_count:
        text += f"; {unchanged_count} {status} already"
    return _Answer(text)


# In another terminal


def set_silence(
    cluster: LocalCluster, node: str, expression: str, *, is_silencing: bool
) -> None:
    """Have the keeper silence or revive the nodes that match, and wait until it is done.

    A node must match both `node` (its name, id or short id) and the filter `expression`; ""
    matches all. Prints the keeper's answer. Raises ClusterError if no simulated node matches, the
    keeper fails or does not answer, or the servers do not notice the change in time.
    """
    if not cluster.requests_path.exists():
        raise ClusterError(
            "this cluster has no simulated nodes: `up` starts some with -nodes, -demo or -from"
        )
    request = cluster.requests_path / f"{SystemClock().now_ns()}-{os.getpid()}.request"
    answer_path = request.with_suffix(".answer")
    try:
        put_json(request, _Request(node, expression, is_silencing))
        wait_until(
            lambda: answer_path.exists() or not cluster.wake_keeper(), ANSWER_S_MAX
        )
        answer = msgspec.json.decode(answer_path.read_bytes(), type=_Answer)
    except FileNotFoundError:
        raise ClusterError(
            "the simulated agents do not answer: is `up` ready?"
        ) from None
    finally:
        request.unlink(missing_ok=True)
        answer_path.unlink(missing_ok=True)
    if answer.has_failed:
        raise ClusterError(answer.text)
    cluster.say(answer.text)
