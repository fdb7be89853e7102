"""Runs the agents of a rehearsal: a local cluster that `up -from` starts from a snapshot.

Simulated agents take over the snapshot's nodes. The agents of nodes that are down begin silent:
they send no heartbeats.
"""

import shlex
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from nodestate.agents.adoption import adopted_fleet
from nodestate.agents.fleet import AgentFleet
from nodestate.errors import NodestateError, TextError
from nodestate.formats.secret import Secret
from nodestate.formats.texts import read_text
from nodestate.local.cluster import SECRET_NAME, LocalCluster
from nodestate.local.ending import ClusterError
from nodestate.local.keeper import Welcome
from nodestate.local.probe import until_all_vote
from nodestate.local.simulated import running_fleet
from nodestate.system.portable import exists, writing_whole


def is_rehearsal(directory: Path) -> bool:
    return exists(directory / SECRET_NAME)


def write_secret(directory: Path, secret: Secret) -> None:
    with writing_whole(directory / SECRET_NAME, 0o600, is_synced=False) as file:
        file.write(f"{secret.reveal()}\n".encode())


@asynccontextmanager
async def adopted_nodes(cluster: LocalCluster) -> AsyncIterator[Welcome]:
    path = cluster.servers[0].directory / SECRET_NAME
    cluster.say("starting simulated agents")
    try:
        secret = read_text(path).strip()
        spec = await adopted_fleet(cluster.addresses, secret)
        async with running_fleet(cluster, spec) as (fleet, client):
            await until_all_vote(client)
            await fleet.until_read()
            yield _welcome(fleet)
    except (NodestateError, TextError, TimeoutError) as error:
        reason = str(error) or "the servers did not answer in time"
        raise ClusterError(f"the simulated agents cannot start: {reason}") from error


def _welcome(fleet: AgentFleet) -> Welcome:
    commands = ["node status"]
    for node in fleet.spec.nodes[:1]:
        chosen = shlex.quote(f'Datacenter == "{node.node["Datacenter"]}"')
        commands += [f"local {verb} -filter {chosen}" for verb in ("silence", "revive")]
    counts = fleet.counts()
    line = f"simulated agents: {counts.nodes_up} up, {counts.nodes_silent} silent"
    return Welcome(f"{line}; no task really runs", commands)
