"""The commands that start a local cluster and break it by hand, such as `up` and `kill`.

They use `nodestate.local` with the checkout's configuration files. Unlike `nodestate local`, they
also reach servers that honcho has started.
"""

import argparse
import shlex
from collections.abc import Callable, Sequence
from contextlib import chdir
from functools import partial
from pathlib import Path
from typing import Final

from cluster.commands.arguments import caller_path
from nodestate.cli.cluster.local import show_status
from nodestate.cli.cluster.up import (
    ACL_HELP,
    DEMO_HELP,
    NODE_HELP,
    NODES_HELP,
    PORT_DEFAULT,
    SERVERS_DEFAULT,
    chosen_guests,
)
from nodestate.cli.flags import UsageError
from nodestate.local.access import write_token
from nodestate.local.breaking import inject
from nodestate.local.cluster import (
    CONFIGS,
    LocalCluster,
    Wording,
    write_configs,
)
from nodestate.local.ending import EXIT_OK, ClusterError
from nodestate.local.faults import ISOLATE, KILL, PAUSE, ServerFault
from nodestate.local.healing import heal, restart, resume
from nodestate.local.keeper import Keeper, shown

LOCAL: Final = Path(__file__).parents[1] / "local"
"""The default directory of the servers' configuration files."""
WITH_ACLS: Final = Path(".data/acl")
"""The directory of the cluster of `--acl`: ACLs cannot be switched off again for the same data."""
_WORDING: Final = Wording(
    up="scripts/run",
    control="scripts/lab",
    other_ports="`scripts/lab down` if servers of this checkout were left behind; "
    "for a cluster on other ports, run `.venv/bin/nodestate up -port 14646`",
)

Add = Callable[..., argparse.ArgumentParser]


def add_up(add: Add) -> None:
    switch = _add_command(
        add, "up", _up, "start the servers and stay in the foreground"
    )
    switch("--fresh", help="start from empty data")
    switch("--node", help=NODE_HELP)
    switch("--nodes", action="store", type=int, default=0, metavar="N", help=NODES_HELP)
    switch("--demo", help=DEMO_HELP)
    switch("--acl", help=f"{ACL_HELP}; the data is in {WITH_ACLS}")
    switch(
        "flags", action="store", nargs="*", help="behind --: for the agent of --node"
    )


def add_commands(add: Add) -> None:
    add_up(add)
    command = partial(_add_command, add)
    command("down", LocalCluster.down, "stop them, from another terminal")
    switch = command("status", show_status, "say who leads, and how far each one is")
    switch("--live", help="again every second")
    for kind, meaning in (
        (KILL, "end a server at once, with SIGKILL"),
        (PAUSE, "stop a server in its tracks"),
        (ISOLATE, "cut a server off from all others"),
    ):
        command(kind, partial(_inject, kind=kind), meaning, "server")
    command("resume", resume, "let a paused server go on", "server")
    command("restart", restart, "stop a server if it runs; start it", "server")
    switch = command("heal", heal, "end the faults of one server, or all")
    switch("server", action="store", nargs="?", default="", metavar="SERVER")


def _add_command(
    add: Add, name: str, act: Callable[..., int | None], meaning: str, *servers: str
) -> Callable[..., object]:
    """Add a command that calls `act` with the cluster and its flags."""

    def run(options: argparse.Namespace) -> int:
        flags = {key: value for key, value in vars(options).items() if key != "run"}
        cluster = open_cluster(flags.pop("config") or (), acl=flags.pop("acl", False))
        return act(cluster, **flags) or EXIT_OK

    flag = add(name, run, meaning).add_argument
    for server in servers:
        flag(server, metavar=server.upper(), help="its name, `leader` or `follower`")
    flag(
        "--config",
        action="append",
        type=caller_path,
        metavar="FILE",
        help="settings of one server, once for each; relative paths inside them start in the "
        "checkout; default: cluster/local",
    )
    return partial(flag, action="store_true")


def open_cluster(configs: Sequence[Path], *, acl: bool = False) -> LocalCluster:
    """Return the cluster of `configs` or `--acl`; without either, the one that runs."""
    if acl and configs:
        raise ClusterError("--acl has settings of its own, and takes no --config")
    if acl and not any(WITH_ACLS.glob(CONFIGS)):
        WITH_ACLS.mkdir(parents=True, exist_ok=True)
        settings = {"acl_enabled": True}
        write_configs(
            WITH_ACLS, SERVERS_DEFAULT, PORT_DEFAULT, has_rpc=True, settings=settings
        )
    say = partial(print, flush=True)
    if not configs and (paths := sorted(WITH_ACLS.absolute().glob(CONFIGS))):
        wording = _WORDING._replace(up="scripts/run --acl")
        cluster = LocalCluster(paths, WITH_ACLS.absolute(), say, wording)
        if acl or cluster.keeper_pid() or cluster.pids():
            write_token(cluster)
            return cluster
    flags = shlex.join(f"--config={shown(path)}" for path in configs)
    wording = _WORDING._replace(control_flags=flags)
    return LocalCluster(
        configs or sorted(LOCAL.glob(CONFIGS)), Path.cwd(), say, wording
    )


def _up(
    cluster: LocalCluster,
    *,
    flags: Sequence[str],
    fresh: bool,
    node: bool,
    nodes: int,
    demo: bool,
) -> None:
    try:
        with chdir(caller_path(".")):
            guests = chosen_guests(flags, node=node, nodes=nodes, demo=demo)
    except UsageError as error:
        raise ClusterError(str(error)) from error
    Keeper(cluster, guests).run(fresh=fresh)


def _inject(cluster: LocalCluster, server: str, kind: str) -> None:
    inject(cluster, ServerFault(kind, server))
