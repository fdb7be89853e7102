"""`local …`: inspect and stop the cluster that `nodestate up` runs, and silence its nodes.

`local_faults` has the commands that break and heal its servers.
"""

import asyncio
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final

import psutil

from nodestate.cli.cluster.journal import from_flag
from nodestate.cli.flags import Flag, switch
from nodestate.cli.main import loading
from nodestate.cli.session import (
    EXIT_FAILED,
    EXIT_OK,
    CommandError,
    Session,
    command,
    error_prefix,
)
from nodestate.cli.terminal import columns
from nodestate.client import DEFAULT_ADDRESS
from nodestate.client.client import split_addresses
from nodestate.local.cluster import (
    LocalCluster,
    find_running,
    hosts_in,
)
from nodestate.local.ending import ClusterError
from nodestate.local.faults import FOLLOWER, LEADER
from nodestate.local.probe import Standing
from nodestate.local.processes import ServerFiles
lazy from nodestate.local.simulated import set_silence

LIVE_S: Final = 1.0
NEWEST_ROWS: Final = 50
HEADINGS: Final = "SERVER ROLE TERM COMMIT APPLIED LAG DIGEST MEMORY ADDRESS"
_CLEAR: Final = "\x1b[H\x1b[J"
_FILTER_EXAMPLE: Final = """-filter 'Datacenter == "dc2"'"""
ADDRESS_FLAG: Final = Flag(
    "address",
    "<url>",
    f"a local server; else NODESTATE_ADDR, NOMAD_ADDR, {DEFAULT_ADDRESS}",
)
_FILTER_FLAGS: Final = [
    Flag("filter", "<expression>", "which nodes, as for 'node status'"),
    ADDRESS_FLAG,
]


@contextmanager
def cluster_errors() -> Iterator[None]:
    try:
        yield
    except ClusterError as error:
        raise CommandError(f"Error: {error}") from error


@contextmanager
def found_cluster(
    session: Session, advice: str = "", say: Callable[[str], None] | None = None
) -> Iterator[LocalCluster]:
    """Yield the running local cluster that `-address` or the environment names.

    If there is none, raise `CommandError` with `advice` appended to its message. The cluster's
    messages go to `say`, by default to standard output.
    """
    address = session.setting("address", "ADDR", DEFAULT_ADDRESS)
    if "@" in address:  # the error below must not quote a password
        with error_prefix("Error"):
            address = ",".join(split_addresses(address))
    hosts = hosts_in(address)
    cluster = find_running(hosts, say or session.console.output)
    if cluster is None:
        raise CommandError(
            f"No cluster of 'nodestate up' runs at {', '.join(hosts)}{advice}",
            hint="'nodestate up' starts one; -address or NODESTATE_ADDR names another. "
            "These commands do not act on servers that honcho or systemd started, which "
            "may be in production, or on a cluster in another network namespace",
        )
    with cluster_errors():
        yield cluster


def show_status(cluster: LocalCluster, *, live: bool = False) -> int:
    """Print a line for each server; the exit code says whether all serve and have no fault."""
    with suppress(KeyboardInterrupt):
        while True:
            standings, problems = asyncio.run(cluster.ask_all())
            table = to_table(cluster.servers, standings, cluster.pids())
            if live and sys.stdout.isatty():
                print(_CLEAR, end="")
            cluster.show("\n".join([table, *problems]))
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
        role = {LEADER: "leads", FOLLOWER: "follows"}.get(one.role, one.role)
        lag = commit_index - one.applied_index
        digest = f"{one.digest}@{one.digest_index}" if one.digest else "-"
        progress = [one.term, one.commit_index, one.applied_index, lag, digest]
        cells = [str(cell) if one.applied_index else "-" for cell in progress]
        memory = "-"
        with suppress(KeyError, psutil.Error):  # the server may have just ended
            memory = f"{psutil.Process(pids[files.name]).memory_info().rss >> 20} MiB"
        rows.append([files.name, role, *cells, memory, files.url])
    return columns(rows)


@command(
    "local status",
    does="read",
    asks="nobody",
    flags=[switch("live", "again every second"), ADDRESS_FLAG],
)
def _status(session: Session) -> int:
    """Show which server leads, and which servers have a fault."""
    with found_cluster(session) as cluster:
        return show_status(cluster, live=session.args.live)


@command(
    "local log",
    "-follow",
    does="read",
    asks="nobody",
    flags=[
        from_flag(f"begin at this index; else the newest {NEWEST_ROWS} rows are shown"),
        switch("follow", "go on with new rows, until the cluster stops"),
        switch("json", "print a line of JSON for each row, with all its fields"),
        ADDRESS_FLAG,
    ],
)
def _log(session: Session) -> int:
    """Show the servers' logs side by side, with each entry's events.

    A row is one index and term. Each server has applied the entry, only stored
    it, replaced it with another leader's, compacted it, or does not have it (-).
    """
    # Imported late: help and completion do not need the server's storage.
    with loading():
        from nodestate.cli.cluster.log_table import show_log  # noqa: PLC0415

    advice = "; 'nodestate operator journal' reads the log in any data directory"
    with found_cluster(session, advice) as cluster:
        return show_log(session, cluster, NEWEST_ROWS)


@command(
    "local silence", _FILTER_EXAMPLE, does="destroy", asks="nobody", flags=_FILTER_FLAGS
)
def _silence(session: Session, node: str = "") -> None:
    """Stop the heartbeats of simulated nodes, so that they go down.

    Choose the nodes by name, id or filter.
    """
    _set_silence(session, node, is_silencing=True)


@command(
    "local revive", _FILTER_EXAMPLE, does="write", asks="nobody", flags=_FILTER_FLAGS
)
def _revive(session: Session, node: str = "") -> None:
    """Resume the heartbeats of silenced nodes."""
    _set_silence(session, node, is_silencing=False)


def _set_silence(session: Session, node: str, *, is_silencing: bool) -> None:
    expression = session.args.filter or ""
    if not (node or expression):
        raise session.refuse("Give a node's name, or -filter")
    with found_cluster(session) as cluster:
        set_silence(cluster, node, expression, is_silencing=is_silencing)


@command("local down", does="destroy", asks="nobody", flags=[ADDRESS_FLAG])
def _down(session: Session) -> None:
    """Stop the cluster, as Ctrl-C does."""
    with found_cluster(session) as cluster:
        cluster.down()
