"""Bootstraps the ACLs of a local cluster, for `up -acl`, and keeps the management token in a file."""

import shlex
from contextlib import suppress

from nodestate.client import Client
from nodestate.clock import SystemIdSource
from nodestate.errors import NodestateError, ResponseError
from nodestate.local.cluster import LocalCluster
from nodestate.local.ending import ClusterError
from nodestate.system.portable import exists, writing_whole


def write_token(cluster: LocalCluster) -> None:
    """Choose the management token, unless an earlier start has chosen one.

    The file is written before the bootstrap, so that no crash leaves a cluster without its token.
    """
    path = cluster.token_path
    if not exists(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        with writing_whole(path, 0o600) as file:
            file.write(f"{SystemIdSource().new_id()}\n".encode())


async def bootstrap(cluster: LocalCluster) -> None:
    """Make the token in the cluster's file the management token, unless the servers know it."""
    try:
        async with Client(cluster.addresses, token=cluster.token) as client:
            with suppress(ResponseError):
                await client.acl.own_token()
                return
        async with Client(cluster.addresses) as client:
            await client.acl.bootstrap(cluster.token)
    except NodestateError as error:
        raise ClusterError(
            f"the servers do not take the token in {cluster.token_path}: {error}; "
            "write one of their management tokens into that file"
        ) from error


def token_setup(cluster: LocalCluster) -> list[str]:
    """Return the shell commands that point Nomad's tools, too, at the cluster, with its token.

    The terminal may be set up for another cluster. The secret itself is not printed, because the
    output of `up` often goes to a log.
    """
    lines = [
        f"export NOMAD_ADDR={cluster.servers[0].url}",
        "unset NODESTATE_TOKEN NOMAD_TOKEN",
    ]
    if cluster.token:
        path = shlex.quote(str(cluster.token_path))
        lines.append(f"export NOMAD_TOKEN=$(cat {path})")
    return lines
