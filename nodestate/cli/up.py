"""`up` and `local …`: a cluster on this machine, and what a second terminal does to it."""

import asyncio
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import psutil

from nodestate.cli.session import (
    EXIT_FAILED,
    EXIT_OK,
    Command,
    CommandError,
    Flags,
    Session,
    command,
)
from nodestate.cli.terminal import columns
from nodestate.client import DEFAULT_ADDRESS
from nodestate.local.cluster import (
    CONFIGS,
    LEADER,
    PORT_STEP,
    SIGNALS,
    LocalCluster,
    find_running,
    write_configs,
)
from nodestate.local.demo import demo_fleet
from nodestate.local.ending import ClusterError
from nodestate.local.keeper import Guest, Keeper
from nodestate.local.node import local_node
from nodestate.local.probe import DOWN, Standing
from nodestate.testing.processes import ServerFiles

SERVERS_DEFAULT: Final = 3
PORT_DEFAULT: Final = 4646
PORT_MAX: Final = 65_535
LIVE_S: Final = 1.0
HEADINGS: Final = "SERVER ROLE TERM COMMIT APPLIED LAG DIGEST MEMORY ADDRESS"
NODE_HELP: Final = "make this machine a node: jobs can then run any command here"
DEMO_HELP: Final = "add 300 simulated nodes with jobs, drains and a dead rack"
_CLEAR: Final = "\x1b[H\x1b[J"


def _declare_up(flags: Flags) -> None:
    flags.value(
        "servers", "<1|3|5>", f"how many servers (default {SERVERS_DEFAULT})", kind=int
    )
    flags.switch("node", NODE_HELP)
    flags.switch("demo", DEMO_HELP)
    flags.value("data-dir", "<dir>", "keep the data there; else it is gone at the end")
    flags.value(
        "port",
        "<n>",
        f"HTTP port of the first server (default {PORT_DEFAULT}); each further server's "
        f"is {PORT_STEP} higher; 0 for free ports",
        kind=int,
    )


@command(
    "up",
    "Run a cluster on this machine until it is interrupted.",
    "nodestate up -node",
    asks_server=False,
    flags=_declare_up,
)
def _up(session: Session) -> None:
    args = session.args
    with _cluster_errors(), ExitStack() as stack:
        name = args.data_dir or stack.enter_context(
            tempfile.TemporaryDirectory(prefix="nodestate-up-")
        )
        directory = Path(name).resolve()
        configs = sorted(directory.glob(CONFIGS))
        is_new = not configs
        if is_new:
            configs = _write_configs(session, directory)
        cluster = LocalCluster(configs, directory, session.console.output)
        _check_same_cluster(session, cluster)
        guests = chosen_guests(node=args.node, demo=args.demo)
        try:
            Keeper(cluster, guests, outlives_servers=True).run()
        finally:
            # Without data nothing depends on the ports: the next start may choose others.
            if is_new and not any(one.data_dir.exists() for one in cluster.servers):
                for path in configs:
                    path.unlink(missing_ok=True)


def chosen_guests(*, node: bool, demo: bool) -> list[Guest]:
    return [guest for guest, is_on in ((local_node, node), (demo_fleet, demo)) if is_on]


def _write_configs(session: Session, directory: Path) -> list[Path]:
    args = session.args
    count = SERVERS_DEFAULT if args.servers is None else args.servers
    port = PORT_DEFAULT if args.port is None else args.port
    if count not in (1, 3, 5):
        raise session.refuse("-servers must be 1, 3 or 5")
    port_max = PORT_MAX - 2 - PORT_STEP * (count - 1)
    if not 0 <= port <= port_max:
        raise session.refuse(f"-port must be 0 to {port_max}")
    directory.mkdir(parents=True, exist_ok=True)
    return write_configs(directory, count, port, has_rpc=True)


def _check_same_cluster(session: Session, cluster: LocalCluster) -> None:
    """Refuse flags that contradict the directory: members' addresses are in the log."""
    args, count = session.args, len(cluster.servers)
    port = int(cluster.servers[0].http.rpartition(":")[2])
    if args.servers not in (None, count) or args.port not in (None, 0, port):
        raise CommandError(
            f"{args.data_dir} has a cluster with -servers {count} -port {port}",
            hint="leave these flags out, or name another -data-dir",
        )


@contextmanager
def _cluster_errors() -> Iterator[None]:
    try:
        yield
    except ClusterError as error:
        raise CommandError(f"Error: {error}") from error


# From a second terminal


def _local(
    verb: str,
    synopsis: str,
    act: Callable[..., int | None],
    *,
    takes_server: bool = False,
) -> Command:
    """Declare `local VERB`, which calls `act` with the cluster and the server's name."""

    def declare(flags: Flags) -> None:
        flags.value(
            "address",
            "<url>",
            f"a server of it; else NODESTATE_ADDR, NOMAD_ADDR, {DEFAULT_ADDRESS}",
        )

    def run(session: Session) -> int | None:
        server = [session.one_argument("server")] if takes_server else []
        address = session.setting("address", "ADDR", DEFAULT_ADDRESS)
        hosts = [
            one.strip().rpartition("//")[2].partition("/")[0]
            for one in address.replace("localhost", "127.0.0.1").split(",")
        ]
        cluster = find_running(hosts, session.console.output)
        if cluster is None:
            raise CommandError(
                f"No cluster of 'nodestate up' runs at {', '.join(hosts)}",
                hint="'nodestate up' starts one; -address or NODESTATE_ADDR names another",
            )
        with _cluster_errors():
            return act(cluster, *server)

    return Command(
        words=f"local {verb}",
        synopsis=synopsis,
        example=f"nodestate local {verb}{f' {LEADER}' if takes_server else ''}",
        arguments=f"<server|{LEADER}>" if takes_server else "",
        asks_server=False,
        flags=declare,
        run=run,
    )


def _signal(verb: str) -> Command:
    return _local(
        verb,
        f"{SIGNALS[verb][1].capitalize()}.",
        lambda cluster, server: cluster.send_signal(server, verb),
        takes_server=True,
    )


def show_status(cluster: LocalCluster, *, live: bool = False) -> int:
    """Print a line for each server; the exit code says whether all of them serve."""
    with suppress(KeyboardInterrupt):
        while True:
            standings, problems = asyncio.run(cluster.ask_all())
            table = to_table(cluster.servers, standings, cluster.pids())
            if live and sys.stdout.isatty():
                print(_CLEAR, end="")
            cluster.say("\n".join([table, *problems]))
            if not live:
                return EXIT_FAILED if problems else EXIT_OK
            time.sleep(LIVE_S)  # until the table is drawn again
    return EXIT_OK


def to_table(
    servers: Sequence[ServerFiles],
    standings: Sequence[Standing],
    pids: Mapping[str, int],
) -> str:
    commit_index = max(one.commit_index for one in standings)
    rows = [HEADINGS.split()]
    for files, one in zip(servers, standings, strict=True):
        role = {LEADER: "leads", "follower": "follows"}.get(one.role, one.role)
        lag = commit_index - one.applied_index
        digest = f"{one.digest}@{one.digest_index}" if one.digest else "-"
        progress = [one.term, one.commit_index, one.applied_index, lag, digest]
        cells = ["-" if role == DOWN else str(cell) for cell in progress]
        memory = "-"
        with suppress(KeyError, psutil.Error):  # it may have just ended
            memory = f"{psutil.Process(pids[files.name]).memory_info().rss >> 20} MiB"
        rows.append([files.name, role, *cells, memory, files.url])
    return columns(rows)


_status = _local("status", "Say which server of 'nodestate up' leads.", show_status)
_kill, _pause, _resume = map(_signal, SIGNALS)
_restart = _local(
    "restart",
    "Stop a server if it runs, and start it.",
    LocalCluster.restart,
    takes_server=True,
)
_heal = _local(
    "heal", "Start killed servers, and resume paused ones.", LocalCluster.heal
)
_down = _local("down", "Stop the cluster, as Ctrl-C does.", LocalCluster.down)
