"""The servers that the agent was given, and those that it has learnt from their answers."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final
from urllib.parse import urlsplit

import msgspec
import structlog

from nodestate.agents.host.machine import Machine
from nodestate.agents.host.threads import READERS
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink
from nodestate.config.settings import is_loopback
from nodestate.errors import NodestateError, OtherClusterError
from nodestate.wire.nodes import ClusterListed, NodeWritten

FILE: Final = "servers.json"
LEARNT_MAX: Final = 16

Connect = Callable[[str, str], Awaitable[HttpLink]]
"""Makes a link from a server's address and a cluster's id. The link treats a server of any other
cluster as unreachable."""

log = structlog.get_logger()


class _Kept(msgspec.Struct, frozen=True):
    node_id: str
    given: list[str]
    cluster: ClusterListed
    joined_id: str = ""
    boot_id: str = ""
    server_count: int = 0
    left_behind_ids: frozenset[str] = frozenset()
    returns_closed: bool | None = None


class KnownServers:
    """The list of servers that the agent may ask, which is saved for the next agent.

    `links` has the servers that the operator gave, followed by those learnt from answers. The list
    is changed in place.
    """

    def __init__(
        self,
        given: Sequence[HttpLink],
        connect: Connect | None,
        machine: Machine,
        *,
        learns: bool,
    ) -> None:
        self.links = list(given)
        self.given = sorted(one.address for one in given)
        self.may_be_copied = False
        """Whether the saved list is from another boot, and the servers know of no shutdown since.

        If so, the machine counts as a possible clone in the agent's first minute, as it does
        whenever its node has the condition `duplicate-agent`. The agent then ignores the SIGUSR2 of
        `node uninstall`, which still stops the tasks, so that the original's node stays up. Without
        `-keep-tasks` that minute is not protected: SIGTERM alone tells the servers.
        """
        self.left_behind_ids = frozenset[str]()
        """The finished allocations of a cluster that the node has left."""
        self.returns_closed: bool | None = None
        """`LastEligibility.returns_closed`, which is kept for the next agent."""
        self._server_count = 0
        """How many servers the node's cluster has, including those that the agent may not learn."""
        self._connect = connect
        self._learns = learns
        self._machine = machine
        self._joined_id = ""
        """The cluster that has last accepted the node."""
        self._cluster = ClusterListed()
        self._kept: _Kept | None = None
        self._heard = asyncio.Event()

    async def load(self) -> bool:
        """Load an earlier agent's list of servers, and say whether the node has ever joined."""
        try:
            content = await READERS.run(self._machine.store.read, FILE)
            kept = msgspec.json.decode(content or b"", type=_Kept)
            self._joined_id = kept.joined_id
            self._server_count = kept.server_count or len(kept.cluster.addresses)
            self.left_behind_ids = kept.left_behind_ids
            self.may_be_copied = kept.boot_id not in {"", self._machine.boot_id}
            is_own = kept.node_id == self._machine.node_id
            if is_own:
                self.returns_closed = kept.returns_closed
                self._stay(is_new_address=set(kept.given).isdisjoint(self.given))
            # With other given addresses, the node may be meant for another cluster.
            if kept.given == self.given:
                await self._link(kept.cluster)
                self._kept, self._cluster = kept, kept.cluster
        except OSError, ValueError, RecursionError, NodestateError:
            return False
        return is_own

    def hear(self, written: NodeWritten) -> None:
        """Note the cluster and the servers that an answer names.

        A new cluster's servers are not learnt if none of them has the port of a given address, as
        when the agent reaches them through a proxy.
        """
        if (cluster := written.cluster) and (
            cluster.id == self._cluster.id
            or _ports(self.given) & _ports(cluster.addresses)
        ):
            self._cluster = cluster
        elif cluster:  # what was learnt is of an earlier cluster
            self._cluster = ClusterListed()
        self._server_count = len(cluster.addresses) if cluster else 0
        self._joined_id = cluster.id if cluster else ""
        self.may_be_copied &= not written.has_shutdown_hold
        self._stay()
        self._heard.set()

    def keep_returns_closed(self, returns_closed: bool) -> None:
        self.returns_closed = returns_closed
        self._heard.set()

    async def are_all_replaced(self, node: Identity) -> bool:
        """Say whether another cluster answers at the address of each of the node's servers.

        A server that does not answer, or whose address is unknown, may still be of the node's
        cluster.
        """
        # A single server is the given one, whatever address it has announced.
        links = self.links if self._server_count > 1 else self.links[: len(self.given)]
        if len(links) < self._server_count:
            return False
        answers = await asyncio.gather(
            *(link.probe(node) for link in links), return_exceptions=True
        )
        return all(isinstance(one, OtherClusterError) for one in answers)

    def _stay(self, *, is_new_address: bool = False) -> None:
        for link in self.links[: len(self.given)]:
            link.stay_with(self._joined_id, is_new_address=is_new_address)

    async def run(self) -> None:
        """Update `links` and the saved list after each answer, until cancelled.

        A failed update is tried again after the next answer.
        """
        failed = None
        while True:
            await self._heard.wait()
            self._heard.clear()
            kept = _Kept(
                node_id=self._machine.node_id,
                given=self.given,
                cluster=self._cluster,
                joined_id=self._joined_id,
                boot_id=self._machine.boot_id,
                server_count=self._server_count,
                left_behind_ids=self.left_behind_ids,
                returns_closed=self.returns_closed,
            )
            try:
                if kept != self._kept:
                    await self._link(kept.cluster)
                    await self._machine.store.replace(FILE, msgspec.json.encode(kept))
                    self._kept = kept
            except (OSError, ValueError, NodestateError) as error:
                if kept != failed:
                    log.warning("list of servers not kept", error=str(error))
                self._kept, failed = None, kept

    async def _link(self, cluster: ClusterListed) -> None:
        if self._connect is None or not (self._learns and cluster.id):
            del self.links[len(self.given) :]
            return
        # The node's secret must never go from HTTPS to HTTP.
        is_secure = any(one.startswith("https:") for one in self.given)
        # On a machine without a server, any task could listen at a loopback address.
        is_beside_server = any(map(_is_local, self.given))
        self.links[len(self.given) :] = [
            await self._connect(one, cluster.id)
            for one in cluster.addresses[:LEARNT_MAX]
            if one not in self.given
            and one.startswith("https://" if is_secure else "http://")
            and (is_beside_server or not _is_local(one))
        ]


def _ports(addresses: Sequence[str]) -> set[str]:
    return {one.rpartition(":")[2] for one in addresses}


def _is_local(address: str) -> bool:
    return is_loopback(urlsplit(address).hostname or "")
