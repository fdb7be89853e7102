"""Real servers for tests: started in a moment, emptied in less, with nodes that work.

The fixtures of `nodestate.pytest_plugin` are made of this; so can be those of any other
test runner:

    with running_cluster() as cluster:
        cluster.add_node(Name="web1")
        assert len(cluster.client.nodes.list()) == 1

`cluster` has what a test can do with them, `agents` those who work for it. With real
servers, everything may be called from tests with an event loop and without one.

Faults of requests are in `faults`, and happen in a `proxy`. Faults of servers are in
`servers`, and happen by signals and `switches`. `schedules` draws both kinds, `simulated`
runs it all in virtual time, and `relay` breaks TCP connections of any protocol.
"""

import contextlib
import importlib
import os
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from nodestate.testing.processes import (
    ServerProcess,
    Setting,
    lay_out,
    stop_all,
    take_free_ports,
)
from nodestate.testing.switches import SwitchedProcess

if TYPE_CHECKING:
    from nodestate.testing.cluster import Cluster
    from nodestate.testing.faults import FaultProxy
    from nodestate.testing.schedules import At, given_faults
    from nodestate.testing.simulated.cluster import simulated_cluster

__all__ = [
    "QUICK",
    "At",
    "FaultProxy",
    "given_faults",
    "running_cluster",
    "simulated_cluster",
]

_LOADED_ON_USE: Final = {
    "At": "schedules",
    "FaultProxy": "faults",
    "given_faults": "schedules",
    "simulated_cluster": "simulated.cluster",
}

QUICK: Final[Mapping[str, Setting]] = {
    "raft_heartbeat_s": 0.05,
    "election_timeout_s_min": 0.2,
    "election_timeout_s_max": 0.4,
    "segment_bytes": 1 << 20,
    # A node that a test adds has no agent, and is to stay as it is.
    "heartbeat_ttl_s_min": 3600.0,
    "failover_heartbeat_ttl_s": 3600.0,
}
"""Elections in a moment, and journals that take no time to make."""


def __getattr__(name: str) -> Any:
    if name not in _LOADED_ON_USE:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_LOADED_ON_USE[name]}"), name)


@contextlib.contextmanager
def running_cluster(
    count: int = 1, *, settings: Mapping[str, Setting] | None = None
) -> "Iterator[Cluster]":
    """Run so many servers for as long as the block lasts, and this process.

    `settings` are those of a server's configuration file; those in this process's
    environment do not reach it.
    """
    with tempfile.TemporaryDirectory(prefix="nodestate-") as name:
        directory = Path(name)
        processes = _laid_out(directory, count, settings or {})
        try:
            for process in processes:
                process.start()
            # Takes about as long to load as a server to start: so both at once.
            from nodestate.testing.cluster import Cluster  # noqa: PLC0415  see above

            cluster = Cluster(processes, directory)
            with cluster.client:
                try:
                    cluster.start()
                    yield cluster
                finally:
                    cluster.stop()
        finally:
            stop_all(processes)


def _laid_out(
    directory: Path, count: int, settings: Mapping[str, Setting]
) -> list[ServerProcess]:
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("NODESTATE_")
    }
    processes: list[ServerProcess] = []
    for files in lay_out(directory, count=count, settings={**QUICK, **settings}):
        # A proxy cannot read TLS, and must not take over an address that was asked for.
        if files.scheme == "https" or "http" in settings:
            processes.append(ServerProcess(files, environment))
        else:
            back = f"127.0.0.1:{take_free_ports(1)[0]}"
            processes.append(SwitchedProcess(files, back, environment))
    return processes
