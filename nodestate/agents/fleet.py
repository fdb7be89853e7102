"""A fleet of simulated nodes in this process.

    async with AgentFleet(clients, FleetSpec(node_count=20), clock=..., ids=...) as fleet:
        fleet.lose(3)
        ...
        fleet.bring_back()

The fleet opens and closes the clients. Each node holds one connection for its blocking
query. Give each client one address and `retries=ONCE`, since the fleet does its own
failover. With `rpc` the nodes use Nomad's RPC, and the clients serve only for purging.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from types import TracebackType
from typing import Final, Self

from nodestate.agents.agent import NodeAgent, Tally
from nodestate.agents.assignments import Assignment
from nodestate.agents.devices import set_health
from nodestate.agents.fates import Behaviour, draw
from nodestate.agents.identities import FleetSpec, Identity, identities
from nodestate.agents.links import HttpLink, Link
from nodestate.agents.rpc import RpcLink
from nodestate.agents.servers import Servers, View
from nodestate.agents.simulated import AdoptedMachine, TaskMachine
from nodestate.agents.sockets import keep_socket
from nodestate.client import Client, Query
from nodestate.clock import Clock, IdSource
from nodestate.errors import ConfigError, NodestateError, ResponseError, is_temporary
from nodestate.model.allocation import COMPLETE, FAILED, LOST, PENDING, RUNNING
from nodestate.model.node import NodeStatus, Record
from nodestate.wire.nodes import NodeRegistered

__all__ = ["AgentFleet"]

REGISTRATIONS_PER_CALL_MAX: Final = 500
CALLS_AT_ONCE_MAX: Final = 16
"""How many calls run at once, when one call is made for each node."""
CONNECTIONS_SPARE: Final = 64
"""Connections needed besides the nodes' blocking queries."""
SETTLED_S_MAX: Final = 120.0
"""How long to wait for a node to read its allocations, or for the servers to list nodes as down or
ready again."""
POLL_S: Final = 0.3
"""The pause between two polls of the nodes' statuses. It is longer than one tick of the leader's
heartbeat timers."""
READ_POLL_S: Final = 0.02


_CONSISTENT: Final = Query(consistent=True)
_COUNTED: Final = (PENDING, RUNNING, COMPLETE, FAILED, LOST)
_DEFAULT_BEHAVIOUR: Final = Behaviour()


def connections_needed(spec: FleetSpec) -> int:
    """Return the maximum number of connections that one client has open for this fleet."""
    return spec.node_count * (2 if spec.shows_life else 1) + CONNECTIONS_SPARE


async def in_turns[T, R](
    items: Iterable[T], call: Callable[[T], Awaitable[R]]
) -> list[R]:
    """Make a call for each item, `CALLS_AT_ONCE_MAX` at a time."""
    places = asyncio.Semaphore(CALLS_AT_ONCE_MAX)

    async def call_one(item: T) -> R:
        async with places:
            return await call(item)

    return await asyncio.gather(*map(call_one, items))


class FleetCounts(Record, frozen=True, kw_only=True):
    """Current counts of nodes and allocations, and totals since the start."""

    nodes_up: int
    nodes_silent: int
    nodes_refused: int
    allocations: dict[str, int]
    heartbeats: int
    heartbeats_late: int
    reads: int
    reports: int
    allocations_reported: int
    errors: int
    last_error: str


class AgentFleet:
    """Runs the agents of many simulated nodes in this process.

    Use it with `async with`: entering registers and starts the nodes, and leaving stops them.
    """

    def __init__(
        self,
        clients: Sequence[Client],
        spec: FleetSpec,
        behaviour: Behaviour = _DEFAULT_BEHAVIOUR,
        *,
        clock: Clock,
        ids: IdSource,
        latency_s: float = 0.0,
        rpc: Sequence[RpcLink] = (),
        is_batched: bool = True,
    ) -> None:
        self.check: Callable[[Client], Awaitable[None]] | None = None
        """Is called before any node is registered, and may refuse the cluster by raising."""
        self.spec = spec
        self._behaviour = behaviour
        self._clients = clients
        self._tally = Tally()
        self._clock = clock
        self._rpc = rpc
        self._is_one_by_one = bool(rpc) or not is_batched  # RPC has no batches
        if rpc and spec.shows_life:
            raise ConfigError("nodes that use Nomad's RPC cannot show life")
        http = [HttpLink(client) for client in clients]
        links: Sequence[Link] = rpc or http
        self._servers = Servers(links, clock=clock, ids=ids, latency_s=latency_s)
        # For batch registration and purging.
        self._api = Servers(
            clients,
            clock=clock,
            ids=ids,
            latency_s=latency_s,
            on_error=self._servers.note,
        )
        self._refused_count = 0
        self._opened = AsyncExitStack()
        self._tasks: asyncio.TaskGroup | None = None
        self._running: dict[str, asyncio.Task[None]] = {}
        self._loss_count = 0
        self.agents = tuple(
            NodeAgent(
                identity,
                self._servers,
                partial(self._start_work, identity),
                self._tally,
                clock=clock,
                ids=ids,
            )
            for identity in identities(spec)
        )
        for agent in self.agents:
            agent.may_rejoin = behaviour.rejoins
        # Limit the heartbeats under way: if all nodes sent theirs at once after a failure, each
        # would time out.
        if spec.shows_life:
            self._servers.beating = asyncio.Semaphore(CONNECTIONS_SPARE)
        for agent in self.agents if spec.shows_life else ():
            node = agent.identity
            probe = partial(HttpLink.probe, node=node)
            view = View(http, node.number, probe, clock, ids)
            self._servers.views[node.number] = view
            socket = partial(keep_socket, agent, view, None, clock, ids)
            agent.companions = [view.run, socket]

    def _start_work(
        self, node: Identity, assignment: Assignment, _: object
    ) -> TaskMachine:
        given = assignment, self._behaviour, self.spec.seed, self._clock.now_ns()
        if node.adoption is None:
            return TaskMachine(*given)
        return AdoptedMachine(*given, node.adoption.instance_ids.pop(assignment.id, ()))

    @property
    def is_adopted(self) -> bool:
        return all(agent.identity.adoption for agent in self.agents)

    async def __aenter__(self) -> Self:
        """Register or adopt all nodes, and start them.

        Raises `NodestateError` if the servers accept none of the nodes.
        """
        try:
            for client in self._clients:
                client.allow_connections(connections_needed(self.spec))
                await self._opened.enter_async_context(client)
            for link in self._rpc:
                self._opened.push_async_callback(link.close)
            if self.check is not None:
                await self._api.ask(0, self.check)
            self._tasks = await self._opened.enter_async_context(asyncio.TaskGroup())
            if self.is_adopted:
                self._start(self._adopt())
            elif self._is_one_by_one:
                ready = NodeStatus.READY
                self._start(await self._for_each(lambda one: one.register(ready)))
            else:
                self._start(await self._register(NodeStatus.READY))
        except BaseException:
            self._stop()
            await self._opened.aclose()
            raise
        return self

    def _start(self, agents: Sequence[NodeAgent]) -> None:
        assert self._tasks is not None
        for agent in agents:
            if agent.node_id not in self._running:
                self._running[agent.node_id] = self._tasks.create_task(agent.run())

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool | None:
        """Stop all nodes at once; the servers are told nothing."""
        self._stop()
        try:
            return await self._opened.__aexit__(kind, error, traceback)
        except BaseExceptionGroup as group:
            if group.exceptions == (error,):
                # No node raised the error, so let it propagate unwrapped.
                return None
            raise

    def counts(self) -> FleetCounts:
        silent_count = sum(agent.is_silent for agent in self.agents)
        statuses = Counter(
            machine.client_status
            for agent in self.agents
            for machine in agent.machines.values()
        )
        tally, servers = self._tally, self._servers
        return FleetCounts(
            nodes_up=len(self.agents) - silent_count - self._refused_count,
            nodes_silent=silent_count,
            nodes_refused=self._refused_count,
            allocations={status: statuses[status] for status in _COUNTED},
            heartbeats=tally.heartbeat_count,
            heartbeats_late=tally.late_heartbeat_count,
            reads=tally.read_count,
            reports=tally.report_count,
            allocations_reported=tally.reported_allocation_count,
            errors=servers.error_count,
            last_error=servers.last_error,
        )

    def lose(self, count: int) -> list[NodeAgent]:
        """Silence `count` nodes, chosen by the seed, and return them."""
        self._loss_count += 1
        turn = str(self._loss_count)
        heard = [
            agent
            for agent in self.agents
            if agent.node_id in self._running and not agent.is_silent
        ]
        heard.sort(key=lambda agent: draw(self.spec.seed, "lose", turn, agent.node_id))
        lost = heard[:count]
        for agent in lost:
            agent.fall_silent()
        return lost

    def bring_back(self, agents: Sequence[NodeAgent] | None = None) -> int:
        """Reconnect these agents, or all agents; return how many of them were silent."""
        named = self.agents if agents is None else agents
        silent = [agent for agent in named if agent.is_silent]
        for agent in silent:
            agent.come_back()
        return len(silent)

    async def silence(self, node_ids: Collection[str]) -> list[str]:
        """Silence these nodes, and wait until the servers list them as down or disconnected.

        Returns the ids of the nodes that belong to this fleet and were not silent before.
        """
        agents = [one for one in self._among(node_ids) if not one.is_silent]
        for agent in agents:
            agent.fall_silent()
        silent = (NodeStatus.DOWN, NodeStatus.DISCONNECTED)
        async with asyncio.timeout(SETTLED_S_MAX):
            while left := await self._not_yet(agents, silent):
                # End the TTLs in every round, because a new leader, or a heartbeat under way,
                # begins a new TTL. End them all at once, or the last nodes would wait while the
                # servers replace the first nodes' allocations.
                await asyncio.gather(*map(NodeAgent.end_ttl, left))
                await self._clock.sleep(POLL_S)
        return [one.node_id for one in agents]

    async def revive(self, node_ids: Collection[str]) -> list[str]:
        """Reconnect these nodes, and wait until they are ready.

        Returns the ids of the nodes that were silent.
        """
        agents = [one for one in self._among(node_ids) if one.is_silent]
        self.bring_back(agents)
        async with asyncio.timeout(SETTLED_S_MAX):
            while await self._not_yet(agents, (NodeStatus.READY,)):
                await self._clock.sleep(POLL_S)
        return [one.node_id for one in agents]

    async def set_device_health(
        self, node_id: str, instance_id: str, *, healthy: bool, description: str = ""
    ) -> None:
        """Have a node report the health of one device instance, as a device plugin does.

        Raises `KeyError` for an unknown node or instance, and `ValueError` if the node is silent or
        adopted.
        """
        agent = self._registering(node_id)
        node = agent.identity.node
        set_health(node, instance_id, healthy=healthy, description=description)
        await agent.register(NodeStatus.READY)

    async def restart(self, node_id: str, attributes: Mapping[str, str]) -> None:
        """Have a node register as after a reboot, with these attributes added to its own."""
        agent = self._registering(node_id)
        agent.identity.node["Attributes"].update(attributes)
        await agent.register(NodeStatus.INITIALIZING)
        await agent.register(NodeStatus.READY)

    def _registering(self, node_id: str) -> NodeAgent:
        """Return the agent of a node that is to register again.

        Raises `KeyError` for an unknown node, and `ValueError` for a silent or adopted one.
        """
        agent = next(iter(self._among([node_id])), None)
        if agent is None:
            raise KeyError(f"{node_id} is not the ID of one of these nodes")
        if agent.is_silent or agent.identity.adoption is not None:
            raise ValueError(f"the node {node_id} is silent or adopted")
        return agent

    async def until_read(self) -> None:
        """Wait until each node that runs and is not silent has read its allocations."""
        for agent in self._among(self._running):
            async with asyncio.timeout(SETTLED_S_MAX):
                while not (agent.is_silent or agent.has_read):
                    await self._clock.sleep(READ_POLL_S)

    def _among(self, node_ids: Collection[str]) -> list[NodeAgent]:
        wanted = self._running.keys() & node_ids
        return [one for one in self.agents if one.node_id in wanted]

    async def _not_yet(
        self, agents: Sequence[NodeAgent], statuses: Collection[NodeStatus]
    ) -> list[NodeAgent]:
        """Return the agents whose nodes are in none of `statuses`, leaving out purged nodes."""
        if not agents:
            return []
        listed = await self._api.ask(
            0,
            lambda client: client.nodes.list_fields("ID", "Status", query=_CONSISTENT),
        )
        others = {one["ID"] for one in listed if one["Status"] not in statuses}
        return [one for one in agents if one.node_id in others]

    def set_latency(self, latency_s: float) -> None:
        """Delay every further request by about this long."""
        self._servers.latency_s = self._api.latency_s = latency_s

    async def leave(self) -> None:
        """Stop all nodes and mark them down, as agents that are shut down do."""
        self._stop()
        if self._is_one_by_one:
            await self._for_each(NodeAgent.leave)
        else:
            await self._register(NodeStatus.DOWN)

    async def purge(self) -> int:
        """Stop and purge all nodes; return how many are gone, or were not registered."""
        self._stop()
        return sum(await in_turns(self.agents, self._purge))

    async def _purge(self, agent: NodeAgent) -> bool:
        identity = agent.identity
        try:
            await self._api.ask(
                identity.number, lambda client: client.nodes.purge(identity.node_id)
            )
        except ResponseError as error:
            if error.status != 404:
                self._servers.note(error)
            return error.status == 404
        except NodestateError:
            return False
        return True

    async def _for_each(
        self, call: Callable[[NodeAgent], Awaitable[None]]
    ) -> list[NodeAgent]:
        """Make `call` for each node's agent, and return the agents for which it succeeded.

        Raises the first error if it succeeded for none.
        """
        waiting = iter(self.agents)
        accepted: list[NodeAgent] = []
        errors: list[NodestateError] = []

        async def go_through() -> None:
            for agent in waiting:
                try:
                    await call(agent)
                except NodestateError as error:
                    errors.append(error)
                    if is_temporary(error):
                        return  # no server answers: the other nodes need not try
                    self._servers.note(error)
                else:
                    accepted.append(agent)

        await asyncio.gather(*(go_through() for _ in range(CALLS_AT_ONCE_MAX)))
        self._refused_count = len(self.agents) - len(accepted)
        if errors and not accepted:
            raise errors[0]
        return accepted

    def _adopt(self) -> list[NodeAgent]:
        for agent in self.agents:
            assert agent.identity.adoption is not None
            agent.adopt(agent.identity.adoption.status)
        return list(self.agents)

    async def _register(self, status: NodeStatus) -> list[NodeAgent]:
        """Register all nodes in batches, and return the agents whose nodes were accepted."""
        accepted: list[NodeAgent] = []
        refusal: ResponseError | None = None
        for first in range(0, len(self.agents), REGISTRATIONS_PER_CALL_MAX):
            batch = self.agents[first : first + REGISTRATIONS_PER_CALL_MAX]
            results = await self._register_batch(first, batch, status)
            for agent, result in zip(batch, results, strict=True):
                if result.error:
                    refusal = ResponseError(400, f"{result.id}: {result.error}")
                    self._servers.note(refusal)
                else:
                    agent.registered(result)
                    accepted.append(agent)
            if self.spec.shows_life and status is NodeStatus.READY:
                # Start each batch before the next is registered. A node has only seconds to open
                # its socket, and a large fleet cannot open all its sockets at once.
                self._start(accepted)
                with suppress(TimeoutError):  # late nodes keep trying
                    await self.until_read()
        self._refused_count = len(self.agents) - len(accepted)
        if refusal is not None and not accepted:
            raise refusal
        return accepted

    async def _register_batch(
        self, number: int, batch: Sequence[NodeAgent], status: NodeStatus
    ) -> Sequence[NodeRegistered]:
        now_ns = self._clock.now_ns()
        nodes = [agent.identity.registration(status, now_ns) for agent in batch]
        answer = await self._api.ask(
            number // REGISTRATIONS_PER_CALL_MAX,
            lambda client: client.agents.register_batch(nodes),
        )
        return answer.results

    def _stop(self) -> None:
        for task in self._running.values():
            task.cancel()
        self._running.clear()
