"""The commands that start a local cluster and break it by hand, such as `up`, `kill` and `cut`.

They use `nodestate.local` with the checkout's configuration files. The lab adds relays between the
servers, so that links can be cut.
"""

import argparse
import asyncio
import shlex
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, chdir, suppress
from functools import partial
from pathlib import Path
from typing import Final, override

import msgspec

from cluster.commands.arguments import caller_path
from cluster.inside.orders import LISTEN_VARIABLE, ORDERS_VARIABLE
from cluster.real.relay import Links, Relay
from cluster.real.servers import CHECKOUT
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
from nodestate.local.cluster import (
    CONFIGS,
    LocalCluster,
    Wording,
    put_json,
    write_configs,
)
from nodestate.local.ending import EXIT_OK, ClusterError
from nodestate.local.keeper import WATCH_S, Guest, Keeper, shown
from nodestate.local.processes import ServerProcess, take_free_ports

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
    switch("--links", help="put relays between them, for `scripts/lab cut`")
    switch(
        "flags", action="store", nargs="*", help="behind --: for the agent of --node"
    )


def add_commands(add: Add) -> None:
    add_up(add)
    command, local = partial(_add_command, add), LocalCluster
    command("down", local.down, "stop them, from another terminal")
    switch = command("status", show_status, "say who leads, and how far each one is")
    switch("--live", help="again every second")
    for name, meaning in (
        ("kill", "end a server at once, with SIGKILL"),
        ("pause", "stop a server in its tracks"),
        ("resume", "let a paused server go on"),
    ):
        command(name, partial(local.send_signal, verb=name), meaning, "server")
    command("restart", local.restart, "stop a server if it runs; start it", "server")
    command("cut", _cut, "cut two servers off from each other", "server", "other")
    command("isolate", local.isolate, "cut a server off from all others", "server")
    switch = command(
        "heal", local.heal, "end the faults of one server, or all and all cuts"
    )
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
    links: bool,
) -> None:
    try:
        with chdir(caller_path(".")):
            guests = chosen_guests(flags, node=node, nodes=nodes, demo=demo)
    except UsageError as error:
        raise ClusterError(str(error)) from error
    kind = _KeeperWithRelays if links else Keeper
    kind(cluster, guests).run(fresh=fresh)


def _cut(cluster: LocalCluster, server: str, other: str) -> None:
    if not cluster.cuts_path.exists():
        raise ClusterError("nothing can be cut without `scripts/lab up --links`")
    server, other = cluster.find(server).name, cluster.find(other).name
    if server == other:
        raise ClusterError(f"{server} cannot be cut off from itself")
    put_json(
        cluster.cuts_path, [*_read_cuts(cluster), (server, other), (other, server)]
    )
    print(f"cut {server} and {other} off from each other; `heal` ends it")


def _read_cuts(cluster: LocalCluster) -> list[tuple[str, str]]:
    """Return sender and receiver of each link that is to be cut."""
    with suppress(FileNotFoundError):
        text = cluster.cuts_path.read_bytes()
        return msgspec.json.decode(text, type=list[tuple[str, str]])
    return []


class _KeeperWithRelays(Keeper):
    """Runs the local servers behind relays, so that the links between them can be cut.

    A relay listens at each server's peer address, and holds back the traffic of the cut links.
    """

    def __init__(self, cluster: LocalCluster, guests: Sequence[Guest]) -> None:
        super().__init__(cluster, guests)
        self._links = Links()
        self._behind_relay = {
            files: f"127.0.0.1:{take_free_ports(1)[0]}" for files in cluster.servers
        }

    @override
    async def keep(self) -> None:
        put_json(self.cluster.cuts_path, [])
        async with AsyncExitStack() as stack:
            for files, address in self._behind_relay.items():
                relay = Relay(
                    self._links,
                    files.name,
                    front=files.peer,
                    via=partial(lambda to, _: (to, None), address),
                    has_messages=True,
                )
                await relay.start()
                stack.push_async_callback(relay.close)
            stack.callback(asyncio.create_task(self._follow_cuts()).cancel)
            await super().keep()

    @override
    def start(self, process: ServerProcess) -> None:
        files = process.files
        python, _, _, *arguments = files.command
        environment = {
            "PYTHONPATH": str(CHECKOUT),
            LISTEN_VARIABLE: self._behind_relay[files],
            ORDERS_VARIABLE: str(files.data_dir.with_suffix(".orders")),
        }
        process.start(environment, command=(python, "-m", "cluster.inside", *arguments))

    async def _follow_cuts(self) -> None:
        while True:
            await asyncio.sleep(WATCH_S)
            cuts = {self._links.link(*pair) for pair in _read_cuts(self.cluster)}
            for link in set(self._links.held()) - cuts:
                link.heal()
            for link in cuts:
                link.hold()
