"""`up`: run a cluster on this machine, with real or simulated nodes if the flags ask for them."""

import tempfile
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Annotated, Final

from nodestate.agents.identities import NODES_MAX
from nodestate.cli.catalog import all_commands
from nodestate.cli.cluster.local import cluster_errors
from nodestate.cli.flags import Flag, switch
from nodestate.cli.session import (
    CommandError,
    Session,
    command,
    error_prefix,
)
from nodestate.cli.terminal import bar, counted, shell_quoted
from nodestate.config.listening import (
    CLOSED_IN_CONTAINER,
    CONTAINER_VARIABLE,
    resolves_to_loopback,
)
from nodestate.formats.texts import PIPE_READ_ONCE, is_pipe, read_text
from nodestate.local.access import write_token
from nodestate.local.cluster import (
    CONFIGS,
    PORT_STEP,
    SECRET_NAME,
    TOKEN_NAME,
    LocalCluster,
    write_configs,
)
from nodestate.local.demo import demo_fleet
from nodestate.local.ending import ClusterError, ignoring_closed_output
from nodestate.local.keeper import ACL_VARIABLE, HTTP_VARIABLE, Guest, Keeper
from nodestate.local.node import NAME, local_node
from nodestate.local.rehearsal import adopted_nodes, is_rehearsal, write_secret
from nodestate.local.simulated import simulated_nodes
from nodestate.model.text import parse_bool
from nodestate.system.portable import entries, is_dir
lazy from nodestate.replication.wipes import is_wiped_and_unused
lazy from nodestate.takeover.rehearsal import Rehearsal, read_rehearsal

SERVERS_DEFAULT: Final = 3
PORT_DEFAULT: Final = 4646
PORT_MAX: Final = 65_535
NODE_HELP: Final = "make this machine a node: jobs can then run any command here"
NODES_HELP: Final = "add this many simulated nodes, which only pretend to run tasks"
DEMO_HELP: Final = "add 300 simulated nodes with jobs, GPUs, drains and a dead rack"
ACL_HELP: Final = "require ACL tokens; prints how to use the management token"
LOOPBACK: Final = "127.0.0.1"
ALL_INTERFACES: Final = "0.0.0.0"  # noqa: S104  only with -bind
_RUNS_JOBS: Final = "a stranger's job could then really run"
_KEEPS_JOBS: Final = "a stranger's job would be kept, and could run later"
_ONLY_HTTP: Final = "only the HTTP ports of a new cluster may be open"
_UNSAFE_FLAGS: Final = {
    "node": _RUNS_JOBS,
    "from": "strangers could read the snapshot's data",
    "data-dir": _KEEPS_JOBS,
}
"""The flags that cannot be combined with `-bind 0.0.0.0`, each with the reason."""
_UNSAFE_VARIABLES: Final = {
    "NODESTATE_REAL_AGENTS_REFUSED": "an open cluster always refuses real agents",
    "NODESTATE_DATA_DIR": _KEEPS_JOBS,
    "NODESTATE_BACKUP_DIR": _KEEPS_JOBS,
    "NODESTATE_PEER": _ONLY_HTTP,
    "NODESTATE_RPC": _ONLY_HTTP,
    "NODESTATE_SERVERS": _ONLY_HTTP,
    "NODESTATE_JOIN": _ONLY_HTTP,
}
"""The environment variables that cannot be combined with `-bind 0.0.0.0`, each with the reason.

The servers inherit the environment, and it overrides their settings files.
"""


@command(
    "up",
    "-node",
    does="write",
    asks="nobody",
    program="last",
    flags=[
        Flag(
            "servers",
            "<1|3|5>",
            f"how many servers (default {SERVERS_DEFAULT})",
            kind=int,
        ),
        switch("node", NODE_HELP),
        switch("docker", "with -node: also run docker tasks, at DOCKER_HOST"),
        Flag("nodes", "<n>", NODES_HELP, default=0, kind=int),
        switch("demo", DEMO_HELP),
        switch("acl", ACL_HELP),
        Flag(
            "from",
            "<file>",
            "rehearse on a snapshot of Nomad or nodestate: its nodes get simulated agents",
        ),
        Flag("data-dir", "<dir>", "keep the data there; else it is gone at the end"),
        Flag(
            "port",
            "<n>",
            f"HTTP port of the first server (default {PORT_DEFAULT}); each further server's "
            f"is {PORT_STEP} higher; 0 for free ports",
            kind=int,
        ),
        Flag(
            "bind",
            f"<{LOOPBACK}|{ALL_INTERFACES}>",
            f"where the HTTP ports listen (default {LOOPBACK}); {ALL_INTERFACES} lets the "
            "network read and write, and refuses -node, -from, -data-dir and real agents",
        ),
    ],
)
def _up(session: Session, *flags: Annotated[str, "[-- <flags of node agent>]"]) -> None:
    """Run a cluster on this machine until it is interrupted.

    In another terminal, 'nodestate local' breaks and heals the cluster.
    """
    args = session.args
    if args.docker and not args.node:
        raise session.refuse("-docker needs -node")
    _check_bind(session)
    with cluster_errors(), ExitStack() as stack:
        flags = ("-docker", *flags) if args.docker else flags
        guests = chosen_guests(flags, node=args.node, nodes=args.nodes, demo=args.demo)
        # Servers would obey the variable anyway, but the guests can only work with a token.
        if guests and parse_bool(session.environment.get(ACL_VARIABLE, "").lower()):
            args.acl = True
        name = args.data_dir or stack.enter_context(
            tempfile.TemporaryDirectory(prefix="nodestate-up-")
        )
        directory = Path(name).resolve()
        configs = [one for one in entries(directory) if one.match(CONFIGS)]
        if not configs:
            _forget_if_unused(directory)  # an earlier rehearsal may have left its token
        _check_rehearsal(session, directory)
        if not configs or vars(args)["from"]:
            stack.callback(_forget_if_unused, directory)
            configs = _found_cluster(session, directory)
        cluster = LocalCluster(configs, directory, session.console.output)
        _check_same_cluster(session, cluster)
        if args.acl:
            write_token(cluster)
        if is_rehearsal(directory):
            guests = [adopted_nodes]
        for warning in _warnings_about_listening(session, cluster):
            ignoring_closed_output(session.console.error)(f"Warning: {warning}")
        Keeper(cluster, guests, http_host=args.bind).run()


def chosen_guests(
    flags: Sequence[str], *, node: bool, nodes: int, demo: bool
) -> list[Guest]:
    """Return what is to run beside the servers: this machine's node, simulated nodes or the demo.

    `flags` are passed to the agent of this machine's node. Relative paths in them start in the
    current directory.
    """
    if flags and not node:
        raise ClusterError(
            f'"{flags[0]}": the only arguments are flags for the agent of -node: '
            "give -node, and put them after --"
        )
    if not 0 <= nodes <= NODES_MAX:
        raise ClusterError(f"-nodes must be 0 to {NODES_MAX}")
    if nodes and demo:
        raise ClusterError("-demo has its own nodes, and takes no -nodes")
    guests: list[Guest] = []
    if node:
        given = all_commands("node")["node agent"].parser().parse(flags)
        if given.arguments:
            raise ClusterError(f'"{given.arguments[0]}" is not a flag of `node agent`')
        if given.config and is_pipe(Path(given.config)):  # the agent reads it again
            raise ClusterError(f"{given.config}: {PIPE_READ_ONCE}")
        guests.append(
            partial(
                local_node,
                flags=flags,
                name=given.name or NAME,
                data_dir=Path(given.data_dir).absolute() if given.data_dir else None,
                directory=Path.cwd(),
            )
        )
    if nodes:
        guests.append(partial(simulated_nodes, count=nodes))
    return [*guests, demo_fleet] if demo else guests


def _check_bind(session: Session) -> None:
    args = session.args
    if args.bind in (None, LOOPBACK):
        return
    if args.bind != ALL_INTERFACES:
        raise session.refuse(f"-bind must be {LOOPBACK} or {ALL_INTERFACES}")
    refusal = f"-bind {ALL_INTERFACES} can't be combined with"
    for flag, reason in _UNSAFE_FLAGS.items():
        if vars(args)[flag.replace("-", "_")]:
            raise session.refuse(f"{refusal} -{flag}: {reason}")
    for variable, reason in _UNSAFE_VARIABLES.items():
        if variable in session.environment:
            raise CommandError(
                f"{refusal} {variable}: {reason}", hint=f"unset {variable}"
            )


def _warnings_about_listening(session: Session, cluster: LocalCluster) -> Iterator[str]:
    args = session.args
    if args.bind == ALL_INTERFACES and args.acl:
        yield f"with -bind {ALL_INTERFACES}, tokens cross the network unencrypted"
    elif args.bind == ALL_INTERFACES:
        yield (
            f"with -bind {ALL_INTERFACES}, the network can read and write everything in this cluster"
        )
    address = session.environment.get(HTTP_VARIABLE)
    if address and args.bind:
        yield f"-bind overrides {HTTP_VARIABLE}"
    elif address:
        yield (
            f"{HTTP_VARIABLE} gives every server the address {address}. "
            "Unset the variable, and use -port or -bind"
        )
    if session.environment.get(CONTAINER_VARIABLE) and _is_closed(session, cluster):
        unsafe = [f"-{x}" for x in _UNSAFE_FLAGS if vars(args)[x.replace("-", "_")]]
        instead = f" in place of {' and '.join(unsafe)}" if unsafe else ""
        yield f"{CLOSED_IN_CONTAINER}; to open it, give -bind {ALL_INTERFACES}{instead}"


def _is_closed(session: Session, cluster: LocalCluster) -> bool:
    """Say whether every server listens on loopback, by flag, environment or file."""
    if session.args.bind:
        return resolves_to_loopback(session.args.bind)
    for files in cluster.servers:
        in_file = tomllib.loads(read_text(files.config_path)).get("http", files.http)
        address = session.environment.get(HTTP_VARIABLE) or str(in_file)
        # `split_address` would raise for a bad address, which is left for the server to report.
        if not resolves_to_loopback(address.rpartition(":")[0].strip("[]")):
            return False
    return True


def _check_rehearsal(session: Session, directory: Path) -> None:
    args, snapshot = session.args, vars(session.args)["from"]
    if (snapshot or is_rehearsal(directory)) and (args.node or args.demo or args.nodes):
        raise session.refuse(
            "A rehearsal takes neither -node nor -demo nor -nodes: it has only the "
            "snapshot's nodes, and none of its tasks may really run"
        )
    has_cluster = any(directory.glob(CONFIGS)) or _data_folders(directory)
    if snapshot and has_cluster and not _is_wiped(directory):
        raise CommandError(
            f"{args.data_dir} has a cluster already, and -from only starts a new one",
            hint="leave -from out to go on with that cluster, or name another -data-dir",
        )


def _is_wiped(directory: Path) -> bool:
    """Say whether every server is stopped, and had its data removed while it was still running."""
    folders = _data_folders(directory)
    return bool(folders) and all(map(is_wiped_and_unused, folders))


def _data_folders(directory: Path) -> list[Path]:
    paths = entries(directory / "data")
    return [one for one in paths if one.name.startswith("server") and is_dir(one)]


def _forget_if_unused(directory: Path) -> None:
    """Delete the settings files and the tokens, unless a server has a data directory.

    Without data nothing depends on the configured ports, so the next start may choose others.
    """
    if not _data_folders(directory):
        for pattern in (CONFIGS, SECRET_NAME, f"data/{TOKEN_NAME}"):
            for path in directory.glob(pattern):
                path.unlink()


def _found_cluster(session: Session, directory: Path) -> list[Path]:
    """Create a new cluster's settings files, and return their paths.

    With `-from`, also write the snapshot's state into the first server's data directory.
    """
    args = session.args
    count = SERVERS_DEFAULT if args.servers is None else args.servers
    port = PORT_DEFAULT if args.port is None else args.port
    if count not in (1, 3, 5):
        raise session.refuse("-servers must be 1, 3 or 5")
    port_max = PORT_MAX - 2 - PORT_STEP * (count - 1)
    if not 0 <= port <= port_max:
        raise session.refuse(f"-port must be 0 to {port_max}")
    snapshot = vars(args)["from"]
    rehearsal = _read_rehearsal(session, snapshot) if snapshot else None
    directory.mkdir(parents=True, exist_ok=True)
    if args.bind == ALL_INTERFACES:
        # Real agents are refused: one that is started later, or still runs from an earlier
        # cluster, would join, and run a stranger's job.
        settings = {"acl_enabled": args.acl, "real_agents_refused": True}
        return write_configs(directory, count, port, has_rpc=False, settings=settings)
    if rehearsal is None:
        settings = {"acl_enabled": True} if args.acl else {}
        return write_configs(directory, count, port, has_rpc=True, settings=settings)
    for path in directory.glob(CONFIGS):  # a wiped cluster may have had more servers
        path.unlink()
    write_secret(directory, rehearsal.secret)
    configs = write_configs(
        directory, count, port, has_rpc=False, settings=rehearsal.settings
    )
    cluster = LocalCluster(configs, directory, session.console.output)
    cluster.check_ports()  # the data has the servers' addresses in it
    with error_prefix("Error writing the rehearsal's data"):
        rehearsal.seed(configs[0], cluster.servers[0].data_dir)
    return configs


def _read_rehearsal(session: Session, snapshot: str) -> Rehearsal:
    console = session.console
    with error_prefix(f"Error reading {snapshot}"):
        rehearsal = read_rehearsal(
            Path(snapshot),
            has_acls=session.args.acl or None,
            progress=lambda done, total: console.progress(
                f"Reading {bar(done, total)}"
            ),
        )
    console.progress("")
    state, report = rehearsal.imported.state, rehearsal.imported.report
    ignoring_closed_output(console.output)(
        f"read a snapshot of {report.source}: {counted(len(state.nodes), 'node')}, "
        f"{counted(len(state.jobs), 'job')}, "
        f"{counted(len(state.allocations), 'allocation')}"
    )
    if not report.is_safe:
        ignoring_closed_output(console.error)(
            "Warning: not all of it would work with nodestate; 'nodestate operator "
            f"import -check {shell_quoted(snapshot)}' says what would not"
        )
    return rehearsal


def _check_same_cluster(session: Session, cluster: LocalCluster) -> None:
    """Refuse `-servers`, `-port` or `-acl` if it contradicts the directory's cluster.

    The first two cannot change, because the members' addresses are recorded in the Raft log.
    """
    args, count = session.args, len(cluster.servers)
    port = int(cluster.servers[0].http.rpartition(":")[2])
    if args.servers not in (None, count) or args.port not in (None, 0, port):
        raise CommandError(
            f"{args.data_dir} has a cluster with -servers {count} -port {port}",
            hint="leave these flags out, or name another -data-dir",
        )
    if args.acl and not cluster.has_acls:
        raise CommandError(
            f"{args.data_dir} has a cluster that was not started with -acl",
            hint=f"leave out -acl and {ACL_VARIABLE}, or name another -data-dir",
        )
