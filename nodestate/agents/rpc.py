"""Lets simulated nodes talk to the servers over Nomad's RPC, as Nomad's agent does.

Each node has a connection of its own. It believes every list of allocations that it gets: making
sure that the list is right is the server's duty. Unlike Nomad's agent, a node uses only the
addresses that it was given, so that relays can be put between it and the servers.
"""

import asyncio
import ssl
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from nodestate.agents.assignments import Assignment, Listing, Report
from nodestate.agents.identities import Identity
from nodestate.client_tls import reason_of
from nodestate.config.settings import split_address
from nodestate.errors import (
    ConfigError,
    FrameError,
    OutcomeUnknownError,
    ResponseError,
    RpcError,
    UnreachableError,
)
from nodestate.model.encoding import from_json_value
from nodestate.model.node import Record
from nodestate.model.service import ServiceInstance
from nodestate.model.text import NANOSECONDS, Timestamp
from nodestate.rpc.client import RpcClient
from nodestate.rpc.codec import Message
from nodestate.wire.nodes import NodeWritten
from nodestate.wire.waits import WATCH_WAIT_S

__all__ = ["RpcLink"]

CONNECT_S_MAX: Final = 5.0
CALL_S_MAX: Final = 10.0
"""How long a reply may take, in addition to the wait of a blocking call."""

_REFUSALS: Final = {
    "node not found": 404,
    "Permission denied": 403,
    "does not match": 403,
    "No path to region": 400,
    "for client registration": 400,
    "node pool": 400,
}
"""The HTTP status that stands for each refusal, found by its text because RPC errors have no code.
After any other error, the next server is tried."""


class _Listed(Record, frozen=True, kw_only=True):
    index: int
    allocs: dict[str, int] | None = None


class _Pulled(Record, frozen=True, kw_only=True):
    allocs: list[Assignment] | None = None


class RpcLink:
    """A `Link` over Nomad's RPC; `address` is the `host:port` of a server's port for agents."""

    def __init__(
        self, address: str, *, tls: ssl.SSLContext | None = None, region: str = "global"
    ) -> None:
        try:
            split_address(address)
        except ValueError:
            raise ConfigError(f'RPC address "{address}" is not host:port') from None
        self._address = address
        self._tls = tls
        self._region = region
        self._clients: dict[str, RpcClient] = {}
        self._connecting: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def close(self) -> None:
        while self._clients:
            _, client = self._clients.popitem()
            client.close()
            await client.connection.closed.wait()

    async def register(self, node: Identity, status: str, now_ns: int) -> NodeWritten:
        record = node.registration(status)
        for driver in record["Drivers"].values():
            driver["UpdateTime"] = Timestamp(now_ns)
        return await self._call(node, "Node.Register", {"Node": record}, NodeWritten)

    async def heartbeat(self, node: Identity, status: str) -> NodeWritten:
        body = {"NodeID": node.node_id, "Status": status}
        return await self._call(node, "Node.UpdateStatus", body, NodeWritten)

    async def pull(
        self, node: Identity, index: int, cursor: str, known: Mapping[str, Assignment]
    ) -> Listing:
        del cursor  # Nomad's protocol always lists all allocations
        return Listing(*await self.assignments(node, index, known))

    async def assignments(
        self, node: Identity, index: int, known: Mapping[str, Assignment]
    ) -> tuple[int, list[Assignment]]:
        """Wait for a change after `index`; return the new index and all allocations."""
        body: Message = {
            "NodeID": node.node_id,
            "SecretID": node.secret_id,
            "MinQueryIndex": index,
            "MaxQueryTime": int(WATCH_WAIT_S * NANOSECONDS) if index else 0,
            "AllowStale": index > 0,
        }
        listed = await self._call(node, "Node.GetClientAllocs", body, _Listed)
        indexes = listed.allocs or {}
        current = [
            one
            for id_, one in known.items()
            if one.alloc_modify_index == indexes.get(id_)
        ]
        if changed := sorted(indexes.keys() - {one.id for one in current}):
            newest = max(indexes[id_] for id_ in changed)
            body = {
                "AllocIDs": changed,
                "MinQueryIndex": newest - 1,
                "AllowStale": True,
            }
            pulled = await self._call(node, "Alloc.GetAllocs", body, _Pulled, "Allocs")
            current += pulled.allocs or ()
        if len(current) != len(indexes):
            raise ResponseError(503, "an allocation was listed, and then not sent")
        return listed.index, current

    async def report(self, node: Identity, reports: Sequence[Report]) -> None:
        await self._call(node, "Node.UpdateAlloc", {"Alloc": reports}, Record)

    async def update_services(
        self,
        node: Identity,
        instances: Sequence[ServiceInstance],
        ended_ids: Sequence[str],
        replaced_ids: Sequence[str],
    ) -> None:
        del replaced_ids  # Nomad's protocol has no such call
        if instances:
            body: Message = {"Services": instances}
            await self._call(node, "ServiceRegistration.Upsert", body, Record)
        for id_ in ended_ids:
            await self._call(
                node, "ServiceRegistration.DeleteByID", {"ID": id_}, Record
            )

    async def _call[T](
        self,
        node: Identity,
        method: str,
        body: Message,
        kind: type[T],
        list_key: str = "",
    ) -> T:
        client = await self._client_of(node)
        body = {**body, "Region": self._region, "AuthToken": node.secret_id}
        wait_s = body.get("MaxQueryTime", 0) / NANOSECONDS
        try:
            async with asyncio.timeout(CALL_S_MAX + wait_s):
                reply = await client.call(method, body, list_key)
            return msgspec.convert(reply, kind, dec_hook=from_json_value)
        except RpcError as error:
            found = (status for text, status in _REFUSALS.items() if text in str(error))
            raise ResponseError(next(found, 503), str(error)) from error
        except (OSError, FrameError, msgspec.ValidationError) as error:
            client.close()
            reason = str(error) or "no reply in time"
            raise OutcomeUnknownError(
                f"{method} at {self._address}: {reason}"
            ) from error

    async def _client_of(self, node: Identity) -> RpcClient:
        async with self._connecting[node.node_id]:
            client = self._clients.get(node.node_id)
            if client is None or client.connection.closed.is_set():
                try:
                    async with asyncio.timeout(CONNECT_S_MAX):
                        client = await self._connect()
                except OSError as error:
                    reason = reason_of(error) or "no connection in time"
                    raise UnreachableError(f"{self._address}: {reason}") from error
                self._clients[node.node_id] = client
            return client

    async def _connect(self) -> RpcClient:
        return await RpcClient.connect(
            self._address, tls=self._tls, region=self._region
        )
