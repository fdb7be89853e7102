"""Runs the cluster that a tool meets first under the fault `new_cluster`.

The usual cluster of the search plays the *new* one. So the tool's second start can be compared with
a run without faults: all that differs is what the tool has stored.
"""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from nodestate.agents.fates import Behaviour
from nodestate.agents.identities import FIRST_ADDRESS, FleetSpec
from nodestate.client import SyncClient
from nodestate.errors import ResponseError
from nodestate.local.processes import Setting
from nodestate.storage.encryption import KEYRING_FILE
from nodestate.system.portable import exists
from nodestate.testing import running_cluster
from nodestate.testing.agents import Agents
from nodestate.testing.cluster import Cluster
lazy from nodestate.takeover.reading import read_snapshot
lazy from nodestate.takeover.rehearsal import seed_server

NAME_PREFIX: Final = "earlier-node"
_NODE_COUNT: Final = 3
_FIRST_ADDRESS: Final = FIRST_ADDRESS + 65_000
"""An address that is reserved for tests, far behind those of the usual nodes."""


@contextmanager
def leading_to_earlier(
    usual: Cluster, speed: float, mark: dict[str, str]
) -> Iterator[None]:
    """In the block, let `usual.urls` lead to another cluster; no tool may be connected at its ends.

    That cluster has the state of `usual`, with its tokens, but other nodes. They have `mark` as
    their `Meta` and `Links`, and their tasks run at `speed`.

    Each index of the earlier cluster's nodes is above the usual cluster's last change, and after
    the block the usual cluster's log is the longer one. A stream from such an index thus begins
    without a gap, and shows none of the usual nodes.
    """
    (region,) = usual.client.status.regions()
    settings: dict[str, Setting] = {"acl_enabled": bool(usual.token), "region": region}
    with (
        running_cluster(1, settings=settings) as earlier,
        SyncClient(earlier.url, token=usual.token) as client,
    ):
        _restart_as_copy(earlier, usual)
        for node in client.nodes.list():
            with suppress(ResponseError):  # the node has a hold
                client.nodes.purge(node.id)
        spec = FleetSpec(
            node_count=_NODE_COUNT,
            seed=NAME_PREFIX,
            name_prefix=NAME_PREFIX,
            first_address=_FIRST_ADDRESS,
            meta=mark,
            links=mark,
        )
        Agents(
            client, spec, Behaviour(speed=speed), usual.token
        ).start()  # they end with `client`
        with usual.servers.forwarding_to(earlier.processes[0].files.http):
            yield
        last_index = client.events.last_index()
    # The next index is the highest that a tool can have stored.
    while usual.client.events.last_index() <= last_index + 1:
        usual.client.variables.delete(
            "no/such/variable"
        )  # a log entry that changes nothing
    usual.run(usual.servers.catch_up())


def _restart_as_copy(earlier: Cluster, usual: Cluster) -> None:
    """Give a server the state and the index of `usual`; a restore would not raise its index."""
    (process,) = earlier.processes
    path = process.files.directory / "usual.snap"
    with path.open("wb") as file:
        usual.client.operator.save_snapshot(file.write, all_keys=False)
    keyring = usual.processes[0].files.data_dir / KEYRING_FILE
    imported = read_snapshot(path, keyring if exists(keyring) else None, index_margin=1)
    earlier.run(earlier.servers.kill(process))
    shutil.rmtree(process.files.data_dir)
    seed_server(process.files.config_path, process.files.data_dir, imported)
    earlier.start()
