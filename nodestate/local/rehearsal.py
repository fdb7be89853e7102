"""`up -from`: simulated agents on a snapshot's nodes, and silencing them from a terminal.

A terminal leaves a request as a file beside the data directories, and the keeper puts its
answer next to it. Which nodes are silent is in no file: at a start, those that are down.
"""

import asyncio
import os
import shlex
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import msgspec

from nodestate.agents.adoption import adopted_fleet
from nodestate.agents.fleet import SETTLED_S_MAX, AgentFleet, connections_needed
from nodestate.client import ONCE, Client, Query, Retries
from nodestate.clock import SystemClock, SystemIdSource
from nodestate.errors import NodestateError, TextError
from nodestate.local.cluster import SECRET_NAME, LocalCluster, wait_until
from nodestate.local.demo import FILES_SPARE
from nodestate.local.ending import ClusterError
from nodestate.local.keeper import WATCH_S, Welcome
from nodestate.local.probe import until_all_vote
from nodestate.portable import allow_open_files, writing_whole
from nodestate.secret import Secret
from nodestate.texts import read_text

ANSWER_S_MAX: Final = 3 * SETTLED_S_MAX
_PATIENT: Final = Retries(rounds=20, deadline_s=SETTLED_S_MAX / 2)
"""The replacements for a lost datacenter keep the servers and this process busy."""


class _Request(msgspec.Struct, frozen=True):
    filter: str
    is_silencing: bool


class _Answer(msgspec.Struct, frozen=True):
    text: str
    has_failed: bool = False


def is_rehearsal(directory: Path) -> bool:
    return (directory / SECRET_NAME).exists()


def write_secret(directory: Path, secret: Secret) -> None:
    with writing_whole(directory / SECRET_NAME, 0o600, is_synced=False) as file:
        file.write(f"{secret.reveal()}\n".encode())


# In the keeper


@asynccontextmanager
async def adopted_nodes(cluster: LocalCluster) -> AsyncIterator[Welcome]:
    path = cluster.servers[0].directory / SECRET_NAME
    requests = _requests_of(cluster)
    shutil.rmtree(requests, ignore_errors=True)
    cluster.say("starting simulated agents")
    try:
        secret = read_text(path).strip()
        spec = await adopted_fleet(cluster.addresses, secret)
        allow_open_files(connections_needed(spec) + FILES_SPARE)
        clients = [
            Client(one.url, token=secret, retries=ONCE) for one in cluster.servers
        ]
        fleet = AgentFleet(clients, spec, clock=SystemClock(), ids=SystemIdSource())
        client = Client(cluster.addresses, token=secret, retries=_PATIENT)
        async with fleet, client:
            await until_all_vote(client)
            await fleet.until_read()
            requests.mkdir()
            serving = asyncio.create_task(_serve(requests, client, fleet))
            try:
                yield _welcome(cluster, fleet, path)
            finally:
                serving.cancel()
    except (NodestateError, TextError, TimeoutError) as error:
        reason = str(error) or "the servers take too long"
        raise ClusterError(f"the simulated agents cannot start: {reason}") from error


def _welcome(cluster: LocalCluster, fleet: AgentFleet, secret_path: Path) -> Welcome:
    # The user's terminal may well be set up for the real cluster.
    lines = [
        f"export NOMAD_ADDR={cluster.servers[0].url}",
        "unset NODESTATE_TOKEN NOMAD_TOKEN",
    ]
    if cluster.token:
        lines.append(f"export NOMAD_TOKEN=$(cat {shlex.quote(str(secret_path))})")
    commands = ["node status"]
    for node in fleet.spec.nodes[:1]:
        chosen = shlex.quote(f'Datacenter == "{node.node["Datacenter"]}"')
        commands += [f"local {verb} -filter {chosen}" for verb in ("silence", "revive")]
    counts = fleet.counts()
    line = f"simulated agents: {counts.nodes_up} up, {counts.nodes_silent} silent"
    return Welcome(f"{line}; no task really runs", commands, lines)


async def _serve(requests: Path, client: Client, fleet: AgentFleet) -> None:
    while True:
        await asyncio.sleep(WATCH_S)
        for path in sorted(requests.glob("*.request")):  # noqa: ASYNC240  a few small files
            try:
                request = msgspec.json.decode(path.read_bytes(), type=_Request)
                path.unlink()
            except FileNotFoundError:
                continue  # its terminal has given up
            answer = await _carry_out(request, client, fleet)
            _put(path.with_suffix(".answer"), answer)


async def _carry_out(request: _Request, client: Client, fleet: AgentFleet) -> _Answer:
    try:
        listed = await client.nodes.list(Query(consistent=True), filter=request.filter)
        node_ids = {one.id for one in listed} & {one.node_id for one in fleet.agents}
        if not node_ids:
            return _Answer(
                "no node of the snapshot matches the filter", has_failed=True
            )
        act = fleet.silence if request.is_silencing else fleet.revive
        changed = await act(node_ids)
    except (NodestateError, TimeoutError) as error:
        return _Answer(
            str(error) or "the servers have not noticed yet", has_failed=True
        )
    done, were = ("silenced", "silent") if request.is_silencing else ("revived", "up")
    text = f"{done} {len(changed)} of {len(fleet.agents)} nodes"
    if other_count := len(node_ids) - len(changed):
        text += f"; {other_count} {were} already"
    return _Answer(text)


# In another terminal


def set_silence(cluster: LocalCluster, expression: str, *, is_silencing: bool) -> None:
    """Have the keeper silence or revive the nodes that match, and wait until it is done."""
    if not is_rehearsal(cluster.servers[0].directory):
        raise ClusterError(
            "this cluster is no rehearsal: `nodestate up -from` starts one"
        )
    request = _requests_of(cluster) / f"{SystemClock().now_ns()}-{os.getpid()}.request"
    answer_path = request.with_suffix(".answer")
    try:
        _put(request, _Request(expression, is_silencing))
        wait_until(
            lambda: answer_path.exists() or not cluster.keeper_pid(), ANSWER_S_MAX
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


def _requests_of(cluster: LocalCluster) -> Path:
    return cluster.servers[0].data_dir.with_name("requests")


def _put(path: Path, message: _Request | _Answer) -> None:
    with writing_whole(path, 0o666, is_synced=False) as file:
        file.write(msgspec.json.encode(message))
