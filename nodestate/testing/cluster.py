"""`Cluster`: a test's handle on its servers, to query, reset and break them."""

import difflib
import shutil
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from datetime import timedelta
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from ipaddress import IPv4Address
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from nodestate.agents.adoption import adopted_fleet
from nodestate.agents.devices import parse_device
from nodestate.agents.fates import Behaviour
from nodestate.agents.fleet import connections_needed
from nodestate.agents.identities import FIRST_ADDRESS, FleetSpec, identities
from nodestate.client import SyncClient, loop_thread
from nodestate.client.acl import TokenSpec
from nodestate.client.times import in_seconds
from nodestate.clock import Clock, SystemClock, SystemIdSource
from nodestate.errors import ResponseError
from nodestate.local import faults
from nodestate.local.faults import ServerFault
from nodestate.local.probe import until_all_vote
from nodestate.local.processes import ServerProcess, stop_all
from nodestate.model.node import Node, NodeStatus
from nodestate.model.outcome import NOT_LOCKED
from nodestate.system.portable import allow_open_files
from nodestate.testing.agents import Agents
from nodestate.testing.faults import HttpFaults, check_seconds, fault_block
from nodestate.testing.forks import UnsharedLoop
from nodestate.testing.servers import POLL_S, Servers
from nodestate.testing.states import CONSISTENT, nodes_now, states_since

if TYPE_CHECKING:
    from nodestate.takeover.rehearsal import Rehearsal

SPEED: Final = 10.0
FILES_SPARE: Final = 1024


class _Fleet(NamedTuple):
    """A group of nodes that were added together, and have consecutive IP addresses."""

    name: str
    node_count: int


class _Checkpoint(NamedTuple):
    snapshot: Path
    nodes: list[Node]
    secrets: dict[str, str]
    fleets: list[_Fleet]


class Cluster(HttpFaults):
    """A test's cluster: one or more servers, a client for them, and methods that inject faults.

    `urls` are for the tool under test. `client` is for the test itself: request faults do not hit
    it, and it switches to another server when a server fault begins.

    The methods for server faults are context managers. They take `"leader"`, `"follower"`, a name
    (`"server2"`) or a URL, and yield the server's URL; a fault of a majority yields the leader's.
    Leaving the `with` block waits until the server serves again.
    """

    def __init__(
        self,
        processes: Sequence[ServerProcess],
        directory: Path,
        *,
        poll_s: float = POLL_S,
        rehearsal: Rehearsal | None = None,
        acl: bool = False,
        purged_nodes_rejoin: bool = True,
        clock: Clock | None = None,
    ) -> None:
        """Wrap server processes, started or not; `checkpoint` saves its files in `directory`.

        With `acl`, `start` bootstraps the ACLs, unless the `rehearsal` brings a token.
        With `purged_nodes_rejoin`, a simulated agent registers its node again after a purge.
        `clock` is the clock of the simulated agents.
        """
        self.processes = processes
        self.urls = tuple(process.files.url for process in processes)
        self.token = SystemIdSource().new_id() if acl else ""
        """The management token that `client` uses; empty without `acl` or a snapshot's ACLs."""
        if rehearsal is not None:
            self.token = rehearsal.token
        self._is_new = True
        self._rehearsal = rehearsal
        self._clock = clock or SystemClock()
        self._adoption_secret = None if rehearsal is None else rehearsal.secret
        # The salt goes into the seeds of new nodes' ids. The snapshot may have nodes that another
        # test's cluster has added, and new nodes must not get the same ids.
        self._salt = "" if rehearsal is None else f" from {rehearsal.imported.index}"
        self.servers = Servers(processes, self._choose, poll_s, self.token)
        self.client: SyncClient = self.servers.client
        # The proxies have their own event loop, because a test may close and reopen the client's.
        self._loop = loop_thread.LoopThread(
            closing=self.servers.close, new_loop=UnsharedLoop
        )
        super().__init__(self._loop.run, *self.servers.proxies.values())
        self._first_nodes: list[Node] = []
        self._first_index = 1
        self._directory = directory
        self._checkpoints: list[_Checkpoint] = []
        """The first checkpoint, and the latest."""
        self._agents: list[Agents] = []
        self._secrets: dict[str, str] = {}
        self._fleets: list[_Fleet] = []
        """The groups of nodes that have reserved IP addresses, in the order of those addresses."""
        self._purged_nodes_rejoin = purged_nodes_rejoin
        self._agentless_ids: set[str] = set()
        self._stop_delay_s = 0.0
        self._first_stops_ns: dict[str, int] = {}

    @property
    def url(self) -> str:
        """Return the first server's URL."""
        return self.urls[0]

    @property
    def is_whole(self) -> bool:
        """Say whether all servers run, and the cluster has neither faults nor simulated agents."""
        are_running = all(process.is_running for process in self.processes)
        has_faults = self.servers.faults or self.request_faults or self._stop_delay_s
        return are_running and not (has_faults or self._agents)

    # Servers

    def start(self) -> None:
        """Start the servers that are down, and wait until all of them serve."""
        self._loop.start()
        self._loop.run(self.servers.start())
        if self._is_new and self.token and self._rehearsal is None:
            self._loop.run(self.servers.bootstrap())
        self._is_new = False
        if self._adoption_secret is not None and not self._checkpoints:
            self.client.run(until_all_vote(self.client.asynchronous))
            self.checkpoint()  # before the agents begin to change anything
            self._first_nodes = self._checkpoints[0].nodes
            self._first_index = self.client.nodes.list.answer(CONSISTENT).index
            self._adopt()

    def stop(self) -> None:
        """Stop agents and servers."""
        if self.servers.faults:
            self.heal()
        self._stop_agents()
        stop_all(self.processes)
        if self._loop.is_running:
            self._loop.run(self.servers.close())
        self._loop.stop()

    def leader(self) -> str:
        """Return the leader's URL; waits for an election if a majority can hold one."""
        return self._loop.run(self.servers.find("leader")).files.url

    def kill_leader(self) -> str:
        """Kill the leader and return its URL; it stays down until `start`."""
        if self.servers.faults:
            self.leader()
        self._loop.run(self.servers.catch_up())
        address = self.client.status.leader()
        leader = next(one for one in self.processes if one.files.peer == address)
        self._loop.run(self.servers.kill(leader))
        return leader.files.url

    def log_tail(self) -> str:
        """Return the last lines that each server has written."""
        return "\n".join(
            f"{process.files.name}:\n{process.log_tail()}" for process in self.processes
        )

    # Faults of servers

    def kill(self, server: str = "leader") -> AbstractContextManager[str]:
        """Kill a server, and start it again afterwards: it refuses connections."""
        return self._failing(ServerFault(faults.KILL, server))

    def pause(self, server: str = "leader") -> AbstractContextManager[str]:
        """Freeze a server: it accepts connections, and answers nothing."""
        return self._failing(ServerFault(faults.PAUSE, server))

    def isolate(self, server: str = "leader") -> AbstractContextManager[str]:
        """Reset a server's connections to the other servers; clients still reach it."""
        return self._failing(ServerFault(faults.ISOLATE, server))

    def partition(
        self, server: str = "leader", other: str = "", *, one_way: bool = False
    ) -> AbstractContextManager[str]:
        """Silently cut a server off from `other`, or from all; with `one_way`, only what it sends."""
        return self._failing(
            ServerFault(faults.PARTITION, server, other, is_one_way=one_way)
        )

    def slow_link(
        self, server: str = "leader", other: str = "", *, seconds: float | timedelta
    ) -> AbstractContextManager[str]:
        """Delay what a server sends to `other`, or to all other servers."""
        return self._failing(
            ServerFault(faults.SLOW_LINK, server, other, in_seconds(seconds))
        )

    def slow_disk(
        self, server: str = "", *, seconds: float | timedelta
    ) -> AbstractContextManager[str]:
        """Delay each write to the journals of a majority, or of `server`, which the others hide."""
        return self._failing(
            ServerFault(faults.SLOW_DISK, server, by_s=in_seconds(seconds))
        )

    def fill_disk(self, server: str = "leader") -> AbstractContextManager[str]:
        """Make a server's disk seem full: it stops at its next write, and is started afterwards."""
        return self._failing(ServerFault(faults.FILL_DISK, server))

    def fail_disk(self, server: str = "leader") -> AbstractContextManager[str]:
        """Make a server's disk fail: it stops at its next write, and is started afterwards."""
        return self._failing(ServerFault(faults.FAIL_DISK, server))

    def skew_clock(
        self, server: str = "", *, seconds: float | timedelta
    ) -> AbstractContextManager[str]:
        """Shift the wall clocks of a majority, or of `server`, by `seconds`, which may be negative."""
        return self._failing(
            ServerFault(faults.SKEW_CLOCK, server, by_s=in_seconds(seconds))
        )

    def wipe(self, server: str = "leader") -> str:
        """Restart a server with an empty data directory, and return its URL once it votes again.

        Raises `RuntimeError` if that could lose a write, as during any other fault of a server.
        """
        run, servers = self._loop.run, self.servers
        fault = run(servers.begin(ServerFault(faults.WIPE, server)))
        try:
            run(servers.until_agreed())
        finally:
            run(servers.end(fault))
        run(servers.settle())
        return servers.processes[fault.server].files.url

    @fault_block
    def _failing(self, wanted: ServerFault) -> Iterator[str]:
        run, servers = self._loop.run, self.servers
        run(servers.settle())
        begun: list[ServerFault] = []
        try:
            for fault in run(servers.spread(wanted)):
                begun.append(run(servers.begin(fault)))  # noqa: PERF401  the next may fail
            yield servers.processes[begun[0].server].files.url
        finally:
            for fault in begun:
                run(servers.end(fault))
            run(servers.settle())

    def heal(self) -> None:
        """End all faults, add servers that were removed, and wait until all servers serve."""
        self._loop.run(self._heal())

    async def _heal(self) -> None:
        self.delay_stops(0)
        for request_fault in tuple(self.request_faults):
            await self.end_request_fault(request_fault)
        await self.servers.heal()

    # State

    def every_state(self, *, token: str = "") -> list[list[Node]]:
        """Return a list of all nodes for each log entry that changed a node, oldest first.

        The history begins at the last `rewind`; with a fixture, that is the start of the test. A
        test that has bootstrapped the ACLs by itself passes a `token` that may read nodes.
        """
        urls = self.servers.healthy_urls()
        return self.client.run(
            states_since(
                self._first_index, self._first_nodes, urls, token or self.token
            )
        )

    def checkpoint(self) -> None:
        """Save the current state, for `rewind`."""
        path = self._directory / ("latest.snap" if self._checkpoints else "first.snap")
        with path.open("wb") as file:
            self.client.operator.save_snapshot(file.write, all_keys=False)
        nodes = self.client.run(nodes_now(self.client.asynchronous))
        latest = _Checkpoint(path, nodes, dict(self._secrets), list(self._fleets))
        self._checkpoints[1:] = [latest]

    def rewind(self, *, to_first: bool = False) -> None:
        """End faults, stop agents, start killed servers, and restore the latest checkpoint.

        With `to_first`, the first checkpoint is restored, and later ones are forgotten. Afterwards
        no variable is locked. Indexes go on rising, and an idempotency key that was used stays
        used.
        """
        if not self._checkpoints:
            raise RuntimeError("there is nothing to rewind to: call checkpoint() first")
        if to_first:
            del self._checkpoints[1:]
        snapshot, nodes, secrets, fleets = self._checkpoints[-1]
        self._loop.start()
        self.client.open()
        are_running = all(process.is_running for process in self.processes)
        if self.servers.faults or self.request_faults or not are_running:
            self.heal()
        self.delay_stops(0)
        self._stop_agents()
        self.free_locks()  # a restore would keep the locks, even without their variables
        self._first_index = self.client.operator.restore_snapshot(
            snapshot, force=True, all_keys=False, keep_work=False
        )
        self.free_locks()  # the locks that the checkpoint has brought back
        self._first_nodes = nodes
        self._loop.run(self.servers.catch_up())
        self.servers.turn_client()
        self._secrets = dict(secrets)
        self._fleets = list(fleets)
        self._adopt()

    def start_over(self) -> None:
        """Restart the servers with new data directories, for when `rewind` is not enough.

        Restoring a snapshot brings back neither a removed server nor a deleted management token.
        """
        self.client.close()  # this ends the simulated agents without a request
        self.client.open()
        self._stop_agents()
        self._loop.start()
        self.request_faults.clear()
        self._loop.run(self.servers.kill_all())
        for process in self.processes:
            shutil.rmtree(process.files.data_dir, ignore_errors=True)
        if self._rehearsal is not None:
            first = self.processes[0].files
            self._rehearsal.seed(first.config_path, first.data_dir)
        self._is_new = True
        self._checkpoints.clear()
        self._secrets = {}
        self._fleets = []
        self._first_nodes = []
        self._first_index = 1
        self.delay_stops(0)
        self.start()
        if self._rehearsal is None:
            self.checkpoint()

    def free_locks(self) -> None:
        client, variables = self.client.asynchronous, self.client.variables
        namespace, client.namespace = client.namespace, "*"
        try:
            for one in variables.list(CONSISTENT):
                if one.lock:
                    client.namespace = one.namespace
                    try:
                        variables.revoke_lock(one.path, force=True)
                    except ResponseError as error:
                        if error.text != NOT_LOCKED:  # the lock has just expired
                            raise
        finally:
            client.namespace = namespace

    def token_for(self, policy: str) -> str:
        """Create a token that has only this policy, in HCL or JSON, and return its secret.

        cluster.token_for('node { policy = "read" }')
        """
        if not self.token:
            raise RuntimeError(
                "there is no management token: give acl=True, the mark nodestate_acl, or -acl"
            )
        name = f"test-{sha256(policy.encode()).hexdigest()[:8]}"
        self.client.acl.put_policy(name, policy)
        spec = TokenSpec(name=name, type="client", policies=[name])
        secret = self.client.acl.create_token(spec).secret_id
        self._loop.run(self.servers.catch_up())  # or a stale read could be refused
        return secret

    def add_node(self, **fields: object) -> Node:
        """Register a node that is ready, with Nomad's names for its fields; return it.

            cluster.add_node(Name="web1", Datacenter="dc2", Meta={"rack": "r1"})

        The node has no agent, so it never changes by itself. For nodes that run jobs,
        use `run_agents`. With `External=True` it is an external node, which needs a `Name`;
        the same name again updates that node.
        """
        expect_fields(fields)
        if fields.get("External"):
            return self.client.nodes.read(
                self.client.nodes.register_external(fields).id
            )
        seed = f"added {len(self._secrets)}{self._salt}"
        address = self._reserve_addresses(_Fleet(str(fields.get("ID", seed)), 1))
        spec = FleetSpec(node_count=1, seed=seed, first_address=address)
        (identity,) = identities(spec)
        node = identity.registration("ready", self._clock.now_ns())
        # These attributes would promise an agent that reports its allocations' health.
        del node["Attributes"]["nodestate.version"]
        del node["Attributes"]["nodestate.features"]
        node |= fields
        node_id = str(node["ID"])
        self.client.agents.register(node)
        self._secrets[node_id] = str(node["SecretID"])
        return self.client.nodes.read(node_id)

    def set_status(self, node_id: str, status: str) -> None:
        """Set a node from `add_node`, by id or name, to `ready`, `down` or `initializing`.

        An external node can be set to `ready`, which is a heartbeat, or to `down`.
        """
        node = None
        with suppress(ResponseError):
            if node_id not in self._secrets:
                node = self.client.nodes.read(node_id)
                node_id = node.id
        if node is not None and node.external:
            if status not in {"ready", "down"}:
                raise ValueError(f"an external node is ready or down, not {status}")
            self.client.nodes.heartbeat_external(**{status: [node_id]})
            return
        if node_id not in self._secrets:
            raise KeyError(f"{node_id} is not the ID of a node from add_node")
        self.client.agents.heartbeat(node_id, self._secrets[node_id], status)

    def run_agents(
        self,
        count: int = 1,
        *,
        speed: float = SPEED,
        devices: Iterable[str] = (),
        name_prefix: str = "simulated",
        meta: Mapping[str, str] | None = None,
        links: Mapping[str, str] | None = None,
        attributes: Mapping[str, str] | None = None,
    ) -> Agents:
        """Add `count` nodes with simulated agents, whose tasks run `speed` times as fast.

        Only the tasks are simulated. The agents run until they or the servers are stopped. Each
        node has the `devices`, whose instances have the ids `0`, `1`, …:

            cluster.run_agents(2, devices=["nvidia/gpu/A100,count=4,memory=80GiB"])
        """
        seed = f"agents {len(self._agents)}{self._salt}"
        spec = FleetSpec(
            node_count=count,
            seed=seed,
            name_prefix=name_prefix,
            first_address=self._reserve_addresses(_Fleet(seed, count)),
            devices=tuple(map(parse_device, devices)),
            meta=dict(meta or {}),
            links=dict(links or {}),
            attributes=dict(attributes or {}),
        )
        if self._agentless_ids:
            kept = [x for x in identities(spec) if x.node_id not in self._agentless_ids]
            spec = msgspec.structs.replace(
                spec, node_count=len(kept), nodes=tuple(kept)
            )
        return self._start_agents(spec, speed)

    def retire_absent_agents(self) -> None:
        """Permanently silence the agents of the nodes that are now purged, down or disconnected.

        A later `run_agents`, as after a `rewind`, leaves these nodes out. A node that is missing
        only because of a restore keeps its agent, and is registered again then.
        """
        listed = self.client.nodes.list(CONSISTENT)
        silent = (NodeStatus.DOWN, NodeStatus.DISCONNECTED)
        heard_ids = {one.id for one in listed if one.status not in silent}
        listed_ids = {one.id for one in listed}
        for agents in self._agents:
            absent_ids = {
                one
                for one in set(agents.node_ids) - heard_ids - self._agentless_ids
                if one in listed_ids or not self._is_lost_to_restore(one)
            }
            # Otherwise the agent's next heartbeat would make its node ready again.
            agents.silence(absent_ids)
            self._agentless_ids |= absent_ids

    def _is_lost_to_restore(self, node_id: str) -> bool:
        """Say whether a missing node was removed by a restore, and not by a purge."""
        page = self.client.history.of("node", node_id, CONSISTENT, per_page=1)
        last = [change.action for entry in page.entries for change in entry.changes]
        return bool(page.restores) and "removed" not in last

    @fault_block
    def silence(self, filter: str) -> Iterator[list[str]]:  # noqa: A002  as in the client
        """Cut off the simulated agents of the nodes that match `filter`, and yield the nodes' ids.

        The block begins once the servers have missed their heartbeats, and ends once the nodes are
        ready again. Meanwhile tasks keep running, but the agents send and fetch nothing. Nodes that
        were silent before stay silent.
        """
        matching = {one.id for one in self.client.nodes.list(CONSISTENT, filter=filter)}
        silenced = {agents: agents.silence(matching) for agents in self._agents}
        if not any(silenced.values()):
            raise ValueError(
                f"no node with a simulated agent is up and matches {filter}"
            )
        try:
            yield sorted(one for node_ids in silenced.values() for one in node_ids)
        finally:
            for agents, node_ids in silenced.items():
                agents.revive(node_ids)

    @fault_block
    def slow_drain(self, seconds: float = 5.0) -> Iterator[None]:
        """Make drains slow: simulated tasks keep running after a drain has told them to stop.

        On each node, the delay ends `seconds` after the first task there was told to stop.
        """
        check_seconds(seconds)
        self.delay_stops(seconds)
        try:
            yield
        finally:
            self.delay_stops(0)

    def delay_stops(self, seconds: float) -> None:
        """Make drains slow as `slow_drain` does, or end the delay if `seconds` is 0.

        This never blocks, so it may be called from any thread or event loop.
        """
        if not self._stop_delay_s:
            self._first_stops_ns = {}
        self._stop_delay_s = seconds

    def _delays_drain(self, node_id: str, now_ns: int) -> bool:
        first_ns = self._first_stops_ns.setdefault(node_id, now_ns)
        return max(0, now_ns - first_ns) < self._stop_delay_s * 1e9

    def reboot(
        self, node_id: str, *, attributes: Mapping[str, str] | None = None
    ) -> None:
        """Restart the simulated agent of a node, which is given by id or name.

        The node returns with `attributes` added to its own. A node that is down or disconnected
        stays so. Raises `ValueError` if such a node, or a snapshot's, is given attributes.
        """
        try:
            node = self.client.nodes.read(node_id, CONSISTENT)
            agents = {x: one for one in self._agents for x in one.secrets}[node.id]
            heartbeat = partial(
                self.client.agents.heartbeat, node.id, agents.secrets[node.id]
            )
            if attributes:
                agents.restart(node.id, attributes)
            elif not node.is_silent:
                # Send heartbeats, since a registration would bring back a node that was just purged.
                heartbeat("initializing")
                heartbeat("ready")
        except (KeyError, ResponseError) as error:
            if (
                isinstance(error, ResponseError)
                and error.status != HTTPStatus.NOT_FOUND
            ):
                raise
            raise KeyError(f"{node_id} is no node with a simulated agent") from None

    def set_meta(self, node_id: str, meta: Mapping[str, str | None]) -> Node:
        """Set keys of a node's metadata, by id or name, and return the node; `None` removes a key."""
        self.client.tasks.apply_node_meta(node_id, meta)
        return self.client.nodes.read(node_id, CONSISTENT)

    @fault_block
    def fall_ill(
        self, node_id: str, condition: str = "disk", *, message: str = ""
    ) -> Iterator[None]:
        """Report a condition of a node, by id or name, as unhealthy, and afterwards as healthy.

        The block begins and ends once the report is written, not once a rule has acted.
        """
        nodes = self.client.nodes
        node_id = nodes.read(node_id, CONSISTENT).id
        nodes.set_condition(node_id, condition, healthy=False, message=message)
        try:
            yield
        finally:
            try:
                nodes.set_condition(node_id, condition, healthy=True)
            except ResponseError as error:
                if error.status != HTTPStatus.NOT_FOUND:  # the tool may purge the node
                    raise

    def _adopt(self) -> None:
        """Start simulated agents for the snapshot's nodes, if the cluster began with a snapshot."""
        if self._adoption_secret is not None:
            addresses = ",".join(self.servers.healthy_urls())
            secret = self._adoption_secret.reveal()
            spec = self.client.run(adopted_fleet(addresses, secret))
            # Skip as many addresses as the snapshot has nodes: they may be simulated nodes, which
            # have the first addresses.
            self._reserve_addresses(_Fleet("adopted", spec.node_count))
            self._start_agents(spec, SPEED)

    def _reserve_addresses(self, fleet: _Fleet) -> IPv4Address:
        """Reserve consecutive IP addresses for a group of nodes, and return the first.

        A group that is started again after a rewind gets the same addresses.
        """
        if fleet not in self._fleets:
            self._fleets.append(fleet)
        earlier = self._fleets[: self._fleets.index(fleet)]
        return FIRST_ADDRESS + sum(one.node_count for one in earlier)

    def _start_agents(self, spec: FleetSpec, speed: float) -> Agents:
        allow_open_files(connections_needed(spec) + FILES_SPARE)
        behaviour = Behaviour(
            speed=speed,
            delays_drain=self._delays_drain,
            rejoins=lambda: self._purged_nodes_rejoin,
        )
        agents = Agents(self.client, spec, behaviour, self.token, self._clock)
        agents.start()
        self._agents.append(agents)
        return agents

    def _stop_agents(self) -> None:
        for agents in self._agents:
            agents.stop()
        self._agents.clear()


def expect_fields(names: Iterable[str]) -> None:
    """Raise `TypeError` for unknown node fields, which a server would ignore."""
    known = [field.encode_name for field in msgspec.structs.fields(Node)]
    for name in names:
        if name not in known:
            (similar, *_) = difflib.get_close_matches(name, known, 1, 0) or known
            raise TypeError(f"a node has no {name!r}; did you mean {similar!r}?")
