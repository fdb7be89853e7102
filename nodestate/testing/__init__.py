"""Runs real nodestate servers for tests, resets them quickly, and injects faults into them.

The fixtures of `nodestate.pytest_plugin` are built on this package, which works with any other test
runner too:

    with running_cluster() as cluster:
        cluster.add_node(Name="web1")
        assert len(cluster.client.nodes.list()) == 1

`cluster` is the interface for tests, and `agents` runs simulated agents. With real servers,
everything may be called from tests with or without an event loop. `snapshots` starts servers with
the state of a snapshot file, and `sharing` resets shared servers for each test. `real_time` and
`forks` keep a test's frozen clock and its forked children from changing a fault.

The *tool* is the program under test. It reaches each server through a `proxy`, which injects the
request faults of `faults`, `watch_faults` and `trouble`; a *watch* is a blocking query or an event
stream. Server faults are in `servers`, and use signals and `switches`. `schedules` draws both kinds
at random, and `simulated` runs everything in virtual time. `control` offers the faults over HTTP.

The *search* (`nodestate test`, in `search`) finds a tool's bugs without any test code. A `testbed`
runs the tool again and again from one state: `runs` does so for a *script*, which ends by itself,
and `daemons` for a tool that does not. Words such as `-meanwhile` are flags of that command.

- A *clean run* has no fault. The clean runs are the `baseline`, which is taken as right.
- A *trial* is one fault at one place, such as a lost answer to the second write (`trials`,
  `trouble_trials`). `fault_table` lists the faults, and plans their trials.
- A *harm* is something that went wrong in a trial (`harms`, `end_states`, `waits`). It is a
  *finding* if it makes the search fail, and otherwise a warning.
- A *stub* replaces a program such as `ssh` on the tool's `PATH`, and records its calls (`stubs`).
- *Work* is the allocations that have not ended, except those of system and sysbatch jobs. A node
  with work is *busy*. An ineligible node is *closed*, and an eligible one is *open*.
- A *scene* is what the search adds to the user's set-up: a task on a node, or a stub of `sleep`
  that really waits. The *plain* scene adds nothing.
- The *earlier cluster* is a second one, which the tool meets first under the fault `new_cluster`.
- The *own node* is the simulated node on which the tool seems to run, with `-self` (`own_node`).
"""

import contextlib
import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from nodestate.local.processes import (
    ServerFiles,
    ServerProcess,
    Setting,
    release_ports,
    stop_all,
    take_free_ports,
)
from nodestate.testing.forks import without_fork
from nodestate.testing.real_time import RealTimeClock
from nodestate.testing.snapshots import Snapshot, lay_out_from
from nodestate.testing.switches import SwitchedProcess
lazy from nodestate.testing.cluster import Cluster
lazy from nodestate.testing.faults import FaultProxy
lazy from nodestate.testing.schedules import At, given_faults
lazy from nodestate.testing.simulated.cluster import simulated_cluster

__all__ = ["At", "FaultProxy", "given_faults", "running_cluster", "simulated_cluster"]

QUICK: Final[Mapping[str, Setting]] = {
    "raft_heartbeat_s": 0.05,
    "election_timeout_s_min": 0.2,
    "election_timeout_s_max": 0.4,
    "segment_bytes": 1 << 20,
    # A node that a test adds has no agent, and must not be marked down.
    "heartbeat_ttl_s_min": 3600.0,
    "failover_heartbeat_ttl_s": 3600.0,
}
"""Server settings for tests: elections are fast, and journal segments are small.

Small segments are quick to create.
"""


@contextlib.contextmanager
def running_cluster(
    count: int = 1,
    *,
    settings: Mapping[str, Setting] | None = None,
    snapshot: Snapshot = None,
    acl: bool = False,
    purged_nodes_rejoin: bool = True,
) -> Iterator[Cluster]:
    """Run `count` servers, and yield their `Cluster`; they stop when the block or process ends.

    `settings` are those of a server's configuration file. `NODESTATE_*` variables of this process
    do not reach the servers. With a `snapshot` file of Nomad or nodestate, the servers begin with
    its state, and simulated agents adopt its nodes, which get reserved IP addresses. With `acl`,
    the servers have ACLs, and the cluster's `token` is a management token. If
    `purged_nodes_rejoin` is false, simulated agents do not register a purged node again.
    """
    with contextlib.ExitStack() as ending:
        name = ending.enter_context(tempfile.TemporaryDirectory(prefix="nodestate-"))
        directory = Path(name)
        ports = take_free_ports(3 * count)
        ending.callback(release_ports, ports)
        back_ports, listed_ports = ports[:count], ports[count:]
        quick = {**QUICK, **(settings or {})}
        servers, rehearsal = lay_out_from(
            snapshot, directory, count, quick, listed_ports, acl=acl
        )
        processes = _processes_of(servers, back_ports, settings or {})
        ending.callback(stop_all, processes)
        with without_fork:
            for process in processes:
                process.start()
        # The first use of `Cluster` imports it. That takes about as long as a server's start, so
        # it comes after the start, and the two overlap.
        cluster = Cluster(
            processes,
            directory,
            rehearsal=rehearsal,
            acl=acl,
            purged_nodes_rejoin=purged_nodes_rejoin,
            clock=RealTimeClock(),
        )
        ending.enter_context(cluster.client)
        ending.callback(cluster.stop)
        cluster.start()
        yield cluster


def _processes_of(
    servers: Sequence[ServerFiles],
    back_ports: Sequence[int],
    settings: Mapping[str, Setting],
) -> list[ServerProcess]:
    """Return the servers' processes; behind its proxy, each listens on one of `back_ports`."""
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("NODESTATE_")
    }
    processes: list[ServerProcess] = []
    for files, port in zip(servers, back_ports, strict=True):
        # A server gets no proxy if it uses TLS, which the proxy cannot read, or if the caller chose
        # its address.
        if files.scheme == "https" or "http" in settings:
            processes.append(ServerProcess(files, environment))
        else:
            processes.append(SwitchedProcess(files, f"127.0.0.1:{port}", environment))
    return processes
