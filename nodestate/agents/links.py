"""The calls that an agent makes to one server (`Link`), and their implementation over HTTP."""

import asyncio
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from http import HTTPStatus
from typing import Final, Protocol

import msgspec

from nodestate.agents.assignments import Assignment, Listing, Report
from nodestate.agents.host.threads import Threads
from nodestate.agents.identities import Identity
from nodestate.client import Client, Query
from nodestate.client.client import transport_of
from nodestate.client.connections import IS_FOR_ANY_CLUSTER
from nodestate.client.decoding import decode_answer
from nodestate.client.messages import Reply
from nodestate.client.nodes import Agents, Nodes
from nodestate.errors import OtherClusterError, ResponseError, is_temporary
from nodestate.interfaces import AgentSocket
from nodestate.model.fields import without_empties
from nodestate.model.node import Condition, NodeStatus
from nodestate.model.outcome import NODE_NOT_FOUND
from nodestate.model.service import ServiceInstance
from nodestate.wire.nodes import DiskPage, NodeWritten
from nodestate.wire.services import NamesFound
from nodestate.wire.waits import WATCH_WAIT_S

PROBE_S_MAX: Final = 2.0
JOIN_FILE_S_MAX: Final = 2.0
_JOIN_FILE_READER: Final = Threads("join", 1)
OPENINGS_AT_ONCE_MAX: Final = 16
"""The maximum number of probes and socket openings under way at once. If a whole fleet made them
together, the process would slow down until all of them timed out."""
BAD_BODY: Final = (HTTPStatus.BAD_REQUEST, HTTPStatus.REQUEST_ENTITY_TOO_LARGE)

_CONSISTENT: Final = Query(consistent=True)
_LOCAL: Final = Query(consistent=False)
_NO_CURSOR: Final = "0"
"""The value of `since` that asks for all allocations, and for a cursor."""
_UNDECODABLE: Final = (msgspec.DecodeError, ValueError, RecursionError)
_PLAIN_KEYS: Final = ("ID", "NodeID", "DesiredStatus", "ClientStatus")


class Link(Protocol):
    """The calls that an agent makes to one server, over HTTP or over Nomad's RPC.

    Both implementations raise the HTTP client's exceptions.
    """

    async def register(self, node: Identity, status: str, now_ns: int) -> NodeWritten:
        """Register a node, or update its record."""

    async def heartbeat(self, node: Identity, status: str) -> NodeWritten:
        """Send a heartbeat with the status of the node."""

    async def pull(
        self, node: Identity, index: int, cursor: str, known: Mapping[str, Assignment]
    ) -> Listing:
        """Wait for a change after `index`, and return the node's allocations.

        `known` has the allocations that the agent has now, and `cursor` comes from the listing that
        last updated them. An allocation that has not changed may be returned straight from `known`.
        With an `index` of 0, the listing comes at once, and has every acknowledged write.

        The agent destroys each known allocation that the result marks as removed, or that a full
        listing leaves out.
        """

    async def report(self, node: Identity, reports: Sequence[Report]) -> None:
        """Report the status of allocations."""

    async def update_services(
        self,
        node: Identity,
        instances: Sequence[ServiceInstance],
        ended_ids: Sequence[str],
        replaced_ids: Sequence[str],
    ) -> None:
        """Register `instances`, and remove the service instances in `ended_ids`.

        Also remove all other instances of the allocations in `replaced_ids`.
        """


class HttpLink:
    """A `Link` over the HTTP API."""

    def __init__(
        self,
        client: Client,
        join_secret: str | Callable[[], str] = "",
        *,
        first_secret: str = "",
    ) -> None:
        """Take the join secret, or a function that returns it and is called at each registration.

        If that function hangs while it reads a file, the link sends `first_secret` instead.
        """
        self.address = client.addresses[0]
        self.may_leave: Callable[[], Awaitable[bool]] = _never
        """Says whether the node may move to another cluster, if that cluster answers at this
        address and does not know the node."""
        self._client = client
        self._agents = client.agents
        self._nodes = client.nodes
        self._join_secret = join_secret
        self._first_secret = first_secret
        self.is_new_address = False
        self._opening = asyncio.Semaphore(OPENINGS_AT_ONCE_MAX)
        self._given = self
        """The original link, if `split` made this one; otherwise this link itself. Its `may_leave`
        and `is_new_address` decide whether the node may join another cluster."""
        self._parts = {self.address: self}

    async def split(self) -> Sequence[HttpLink]:
        """Return a link for each server that this link's address resolves to.

        If the DNS lookup fails, return the links from the last lookup that worked.
        """
        if servers := await transport_of(self._client).look_up(self.address):
            known = {**self._parts, self.address: self}
            self._parts = {x: known.get(x) or self._part(x) for x in sorted(servers)}
        return list(self._parts.values())

    def _part(self, server: str) -> HttpLink:
        calls = transport_of(self._client).only_to(server)
        part = HttpLink(
            self._client, self._join_secret, first_secret=self._first_secret
        )
        part.address = server
        part._given = self
        part._agents = Agents(calls)
        part._nodes = Nodes(calls)
        return part

    def close_idle(self) -> None:
        """Make the next calls open new connections."""
        transport_of(self._client).connections.close_idle()

    def stay_with(self, cluster_id: str, *, is_new_address: bool = False) -> None:
        """Treat every cluster but `cluster_id` as unreachable.

        Otherwise an empty cluster at this address would make the agent stop all its work. The node
        may still join another cluster that accepts its secret or its join token. If the operator
        has changed the address (`is_new_address`), it may join without either.
        """
        self._client.stay_with(cluster_id)
        self.is_new_address = is_new_address

    async def _read_join_secret(self) -> str:
        if not callable(self._join_secret):
            return self._join_secret
        try:
            async with asyncio.timeout(JOIN_FILE_S_MAX):
                return await _JOIN_FILE_READER.run(self._join_secret)
        except TimeoutError:
            return self._first_secret

    async def register(self, node: Identity, status: str, now_ns: int) -> NodeWritten:
        body = node.registration(status, now_ns)
        secret = await self._read_join_secret()
        try:
            return await self._agents.register(body, join_secret=secret)
        except OtherClusterError as other:
            if not (secret or self._given.is_new_address):
                # Without ACLs, any cluster accepts a registration. So first send a heartbeat, which
                # only a cluster that knows the node accepts.
                try:
                    with _asking_any_cluster(other):
                        await self._agents.heartbeat(
                            node.node_id, node.secret_id, status
                        )
                except OtherClusterError:
                    if not await self._given.may_leave():
                        raise
            with _asking_any_cluster(other):
                return await self._agents.register(body, join_secret=secret)

    async def heartbeat(self, node: Identity, status: str) -> NodeWritten:
        said = node.node_id, node.secret_id, status, node.receipt
        beat = partial(
            self._agents.heartbeat,
            *said,
            unless_down=status == NodeStatus.READY,
            has_socket=node.has_socket,
            restarts=node.restarts,
        )
        try:
            return await beat()
        except OtherClusterError as other:
            try:
                with _asking_any_cluster(other):
                    return await beat()
            except OtherClusterError:
                if not await self._given.may_leave():
                    raise
            # The agent then registers anew, as after a purge.
            gone = ResponseError(HTTPStatus.NOT_FOUND, f"{other}: {NODE_NOT_FOUND}")
            gone.address = other.address
            raise gone from None

    async def pull(
        self, node: Identity, index: int, cursor: str, known: Mapping[str, Assignment]
    ) -> Listing:
        if not index:
            return await self._read(node, _CONSISTENT, _NO_CURSOR)
        # Not consistent: the leader would be asked twice for each pull of each node. A listing
        # after `index` is at worst late, as any answer may be.
        query = Query(index=index, wait_s=WATCH_WAIT_S, consistent=False)
        listing = await self._read(node, query, cursor or _NO_CURSOR)
        if listing.is_partial:
            gone = {one.id for one in listing.assignments if one.removed}
        else:
            gone = known.keys() - {one.id for one in listing.assignments}
        if listing.modify_index < index or any(
            id_ in known and known[id_].is_wanted for id_ in gone
        ):
            # Either this server lags or a snapshot was restored. The agent would kill tasks because
            # of this listing, so ask the leader with a consistent read.
            return await self._read(node, _CONSISTENT, _NO_CURSOR)
        return listing

    async def report(self, node: Identity, reports: Sequence[Report]) -> None:
        """Send the reports. If the server refuses the body, send each half separately.

        A single report that is refused is shortened and sent again, until it cannot get shorter.
        """
        try:
            await self._send(node, reports)
        except ResponseError as error:
            if error.status not in BAD_BODY:
                raise
            if half := len(reports) // 2:
                await self.report(node, reports[:half])
                await self.report(node, reports[half:])
            elif (shorter := reports[0].shortened()) != reports[0]:
                await self.report(node, [shorter])
            else:
                raise

    async def update_services(
        self,
        node: Identity,
        instances: Sequence[ServiceInstance],
        ended_ids: Sequence[str],
        replaced_ids: Sequence[str],
    ) -> None:
        await self._agents.update_services(
            node.node_id,
            node.secret_id,
            instances,
            deregister=ended_ids,
            replace=replaced_ids,
        )

    async def look_up(
        self, node: Identity, names: Mapping[str, int], wait_s: float
    ) -> NamesFound:
        look_up = self._agents.look_up_services
        return without_empties(
            await look_up(node.node_id, node.secret_id, names, wait_s)
        )

    async def conditions(self, node: Identity) -> dict[str, Condition]:
        return await self._agents.conditions(node.node_id, node.secret_id, _CONSISTENT)

    async def probe(self, node: Identity) -> None:
        """Check that the server works, with a small read that does not wait for an election.

        The read succeeds only if the server has lately been in contact with a majority.
        """
        async with self._opening, asyncio.timeout(PROBE_S_MAX):
            await self._agents.conditions(node.node_id, node.secret_id, _LOCAL)

    async def set_condition(
        self, node: Identity, name: str, message: str, source: str, *, healthy: bool
    ) -> None:
        await self._nodes.set_condition(
            node.node_id,
            name,
            healthy=healthy,
            message=message,
            source=source,
            secret_id=node.secret_id,
        )

    async def clear_condition(self, node: Identity, name: str) -> None:
        await self._nodes.clear_condition(node.node_id, name, secret_id=node.secret_id)

    async def shutdown(
        self,
        node: Identity,
        deadline_ns: int,
        *,
        start_first: bool,
        wait_ns: int | None,
    ) -> bool:
        return await self._agents.shutdown(
            node.node_id,
            node.secret_id,
            deadline_ns,
            start_first=start_first,
            wait_ns=wait_ns,
        )

    async def task_tokens(self, node: Identity, allocation_id: str) -> dict[str, str]:
        sent = await self._agents.task_tokens(
            node.node_id, node.secret_id, allocation_id
        )
        return sent.tokens

    async def previous_disk(
        self, node: Identity, allocation_id: str, page: int, offset: int, limit: int
    ) -> DiskPage:
        return await self._agents.previous_disk(
            node.node_id,
            node.secret_id,
            allocation_id,
            page,
            offset=offset,
            limit=limit,
        )

    async def needed_disks(self, node: Identity) -> tuple[str, ...]:
        return await self._agents.needed_disks(node.node_id, node.secret_id)

    async def read_as_task(
        self, token: str, path: str, parameters: Mapping[str, str], query: Query
    ) -> Reply:
        return await self._agents.read_as_task(token, path, parameters, query)

    @asynccontextmanager
    async def connect(
        self, node: Identity, wait_s: float
    ) -> AsyncIterator[AgentSocket]:
        """Open the WebSocket in which servers call the agent, or raise `TimeoutError`."""
        async with self._opening, asyncio.timeout(wait_s):
            socket = await self._agents.connect(node.node_id, node.secret_id)
        async with socket:
            yield socket

    async def _send(self, node: Identity, reports: Sequence[Report]) -> None:
        try:
            await self._agents.report(node.node_id, node.secret_id, reports)
        except (ValueError, OverflowError) as error:
            text = f"a report cannot be encoded: {type(error).__name__}"
            raise ResponseError(HTTPStatus.BAD_REQUEST, text) from error

    async def _read(self, node: Identity, query: Query, since: str) -> Listing:
        read = await self._agents.allocations(
            node.node_id,
            node.secret_id,
            msgspec.Raw,
            query,
            omit_finished_jobs=True,
            since=since,
        ).answer()
        try:
            assignments = [_decoded(bytes(one)) for one in read.value]
        except _UNDECODABLE as error:
            raise ResponseError(HTTPStatus.OK, f"unexpected body: {error}") from error
        return Listing(read.index, assignments, read.cursor, read.is_partial)


async def _never() -> bool:
    return False


@contextmanager
def _asking_any_cluster(other: OtherClusterError) -> Iterator[None]:
    """Let a cluster other than the node's own answer the calls in this block.

    Such a cluster's refusal says nothing about the node, so it is raised as `OtherClusterError`.
    Temporary errors pass unchanged.
    """
    token = IS_FOR_ANY_CLUSTER.set(True)
    try:
        yield
    except ResponseError as error:
        if is_temporary(error):
            raise
        refusal = OtherClusterError(f"{other} ({error.text})")
        refusal.address = other.address
        raise refusal from None
    finally:
        IS_FOR_ANY_CLUSTER.reset(token)


def _decoded(entry: bytes) -> Assignment:
    """Decode one allocation. If that fails, return only its ids and statuses, with `fault` set."""
    try:
        return without_empties(decode_answer(entry, Assignment))
    except _UNDECODABLE as error:
        fields = decode_answer(entry, dict[str, msgspec.Raw])
        plain = {key: fields[key] for key in _PLAIN_KEYS if key in fields}
        fault = f"The agent cannot read the allocation: {error}"
        return decode_answer(msgspec.json.encode({**plain, "Fault": fault}), Assignment)
