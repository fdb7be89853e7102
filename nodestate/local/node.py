"""Runs this machine's node for `up -node`, with `nodestate node agent` as a child process."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec
import psutil

from nodestate.agents.host.folders import unmount_secrets
from nodestate.client import Client
from nodestate.errors import NodestateError
from nodestate.local.cluster import NODE_STOP_S, SERVING_S, LocalCluster
from nodestate.local.ending import ClusterError
from nodestate.local.keeper import Welcome, describe_exit, shown
from nodestate.local.probe import POLL_S
from nodestate.local.processes import ServerProcess, StartDeadline
from nodestate.local.reporter import WATCH_S
from nodestate.model.node import NodeStatus

NAME: Final = "local"


@asynccontextmanager
async def local_node(
    cluster: LocalCluster,
    flags: Sequence[str],
    *,
    name: str,
    data_dir: Path | None,
    directory: Path,
) -> AsyncIterator[Welcome]:
    """Run this machine's node agent during the block; its tasks get loopback addresses.

    `flags` are passed to the agent, and override the flags that this function sets. `name` and
    `data_dir` repeat what `flags` say. The agent runs in `directory`, where relative paths start.
    """
    first = cluster.servers[0]
    files = msgspec.structs.replace(
        first,
        name="the node's agent",
        directory=directory,
        data_dir=data_dir or first.data_dir.with_name("local-node"),
        log_path=first.data_dir.with_name("local-node.log"),
    )
    # A token, region or address in the environment is meant for another cluster.
    environment = {
        key: value
        for key, value in os.environ.items()
        if not key.startswith(("NODESTATE_", "NOMAD_"))
    }
    if cluster.token:
        environment["NODESTATE_JOIN_TOKEN"] = await _new_join_token(cluster)
    agent = ServerProcess(files, environment)
    cluster.say(f"starting node {name}, log {shown(files.log_path)}")
    agent.start(
        command=(
            # With -P, no module in the user's directory is imported in place of ours.
            *(sys.executable, "-P", "-m", "nodestate", "node", "agent", "-raw-exec"),
            f"-name={name}",
            f"-data-dir={files.data_dir}",
            f"-address={cluster.addresses}",
            f"-network-interface={loopback_interface()}",
            *flags,
        )
    )
    try:
        await _until_ready(cluster, agent, name)
        reporting = asyncio.create_task(_report_exit(cluster, agent))
        try:
            yield Welcome(
                f"node {name} runs the commands of any job, as you",
                ("job init web.nomad.hcl", "job run web.nomad.hcl", "job status web"),
            )
        finally:
            reporting.cancel()
    finally:
        await asyncio.to_thread(agent.stop, within_s=NODE_STOP_S)
        unmount_secrets(files.data_dir)  # the agent may have been killed


async def _new_join_token(cluster: LocalCluster) -> str:
    """Return a token for the agent to join with; only then do its tasks get tokens too."""
    try:
        async with Client(cluster.addresses, token=cluster.token) as client:
            text, _ = await client.join_tokens.create()
    except NodestateError as error:
        raise ClusterError(f"the node gets no join token: {error}") from error
    return text.reveal()


async def _until_ready(cluster: LocalCluster, agent: ServerProcess, name: str) -> None:
    deadline = StartDeadline(SERVING_S, lambda: [agent.pid])
    async with Client(cluster.addresses, token=cluster.token) as client:
        while not deadline.is_over():
            if not agent.is_running:
                raise ClusterError(describe_exit(agent))
            with suppress(NodestateError):
                for node in await client.nodes.list():
                    is_own = node.name == name and not node.external
                    if is_own and node.status == NodeStatus.READY:
                        return
            await asyncio.sleep(POLL_S)
    raise ClusterError(f"node {name} is not ready; its log ends:\n{agent.log_tail()}")


async def _report_exit(cluster: LocalCluster, agent: ServerProcess) -> None:
    while agent.is_running:  # noqa: ASYNC110  a process has no event to wait for
        await asyncio.sleep(WATCH_S)
    cluster.say(describe_exit(agent))


def loopback_interface() -> str:
    """Return the name of the loopback interface: `lo`, or `lo0` on macOS."""
    interfaces = psutil.net_if_addrs().items()
    return next(
        (
            name
            for name, own in interfaces
            if any(a.address == "127.0.0.1" for a in own)
        ),
        "",
    )
