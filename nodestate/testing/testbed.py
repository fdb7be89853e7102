"""The cluster on which `nodestate test` runs a tool, and which it resets before each run."""

import os
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import Any, Final, NamedTuple

from nodestate.agents.fleet import POLL_S
from nodestate.client.environment import TEST_NODE_VARIABLE
from nodestate.local.switches import IN_ORDER_NAME
from nodestate.system.tool_environment import (
    OF_ANOTHER_CLUSTER,
    TEST_FOLDER_VARIABLE,
    cluster_variables,
    past_proxies,
)
from nodestate.testing import running_cluster
from nodestate.testing.cluster import Cluster
from nodestate.testing.earlier_cluster import NAME_PREFIX, leading_to_earlier
from nodestate.testing.end_states import Json, StateReader
from nodestate.testing.faults import FaultProxy
from nodestate.testing.fixed_port import FixedPort
from nodestate.testing.own_node import OwnNode
from nodestate.testing.programs import CannotJudgeError, Program, Ran, at_the_end
from nodestate.testing.purges import BusyPurge, busy_purges_since
from nodestate.testing.snapshots import Snapshot
from nodestate.testing.states import CONSISTENT, states_since
from nodestate.testing.stubs import Stubs
from nodestate.testing.switches import SwitchedProcess

SERVERS: Final = 3
SPEED: Final = 100.0
"""How much faster than real tasks the simulated ones run. A snapshot's nodes keep the speed that
they have in the pytest fixtures."""
SETTINGS: Final = {"election_timeout_s_min": 0.6, "election_timeout_s_max": 1.2}
"""Long election timeouts, so that a busy machine causes no election, which would be a second fault.
"""
CLEAN_S_MAX: Final = 600.0
"""The time limit of `-setup` and `-meanwhile`; by default also of `-check` and a script's clean
run."""
FREE_BYTES_MIN: Final = 8 << 20
NODE_MARK: Final = {"simulated": "true"}
"""The `Meta` and `Links` of the simulated nodes. Nomad's agents leave neither `null`, and tools
rely on that."""
ADDED_JOB_ID: Final = "test-work"

_CLOSED: Final = 'SchedulingEligibility != "eligible"'
_OF_SYSTEM_JOBS: Final = 'JobType matches "^sys"'
_NOT_ENDED: Final = 'ClientStatus != "complete" and ClientStatus != "failed"'


class Scene(NamedTuple):
    """The conditions of a run: what the search adds to the state and stubs that the user set up."""

    busy_node_id: str = ""
    """The node on which the search places one task, if any."""
    sleeps: bool = False
    """Whether the stub of `sleep` waits at all."""


PLAIN: Final = Scene()


class Maintenance(NamedTuple):
    """A summary of how nodes were closed (made ineligible) and drained during one run."""

    closed: int | None
    """The highest number of nodes that were ineligible at once; `None` if events are missing."""
    drained: int
    has_moved_work: bool
    reopened: tuple[str, ...] = ()
    """The ids of the nodes that were closed during the run, but neither at its start nor its end.
    """
    lacks_room: bool = False
    """Whether an evaluation is blocked at the end, so that work waits for a node with room."""
    first_drained_id: str = ""


class Testbed:
    """Three servers with simulated nodes, against which the search runs the user's programs.

    `reset` brings back the state that `set_up` has left.
    """

    def __init__(
        self, cluster: Cluster, node_count: int, environment: Mapping[str, str]
    ) -> None:
        self.cluster = cluster
        self.states = StateReader(self._read, has_acls=bool(cluster.token))
        self.stubs = Stubs(cluster, self._read)
        self.own_node: OwnNode | None = None
        self.simulated_ids: Sequence[str] = ()
        self.policy_token = ""
        """The token with the policy that `set_up` was given, if any; only the tool gets it."""
        self._fixed_port: FixedPort | None = None
        self._node_count = node_count
        self._folder = cluster.processes[0].files.directory / "files"
        self._folder.mkdir()
        # Make the scheduler try nodes in order: a replay needs the same work on the same nodes.
        self._folder.with_name(IN_ORDER_NAME).touch()
        self._environment = {
            name: text
            for name, text in environment.items()
            if name not in OF_ANOTHER_CLUSTER
        }
        self._environment[TEST_FOLDER_VARIABLE] = str(self._folder)
        self._reset_count = 0
        self._busy_node_id = ""
        """The node that has the added task in the latest checkpoint."""
        self._first_closed: tuple[int, list[Any]] = 0, []
        """The index after the last reset, and the nodes that were closed then."""
        self._first_allocations: list[Json] = []
        """The allocations that had not ended at the last reset."""

    def stubbing(
        self, names: Sequence[str], *, is_on_node: bool = False
    ) -> AbstractContextManager[None]:
        """Return a context that puts stubs first on the `PATH` of every program, even `-setup`."""
        if not (names or is_on_node):
            return nullcontext()
        # The stubs must outlive the search, so they are not in the cluster's folder, which is
        # removed at the end.
        name = f"nodestate-stubs-{os.urandom(8).hex()}"
        folder = Path(tempfile.gettempdir(), name).absolute()
        others = self._environment.get("PATH")
        self._environment["PATH"] = f"{folder}{os.pathsep}{others or os.defpath}"
        return self.stubs.installed(names, folder, is_on_node=is_on_node)

    @contextmanager
    def listening_at(self, port: FixedPort) -> Iterator[None]:
        """During the block, forward the fixed port to the same server that `NOMAD_ADDR` names."""
        self._fixed_port = port
        port.lead_to(self.cluster.url)
        try:
            self.cluster.run(port.listen())
            yield
        finally:
            self.cluster.run(port.close())

    def set_up(self, words: Sequence[str], policy: str = "") -> None:
        self._add_nodes()
        if self.stubs.is_on_node:
            self._choose_own_node()
        if words:
            self.run(words, CLEAN_S_MAX).expect_success("the set-up")
            self.cluster.retire_absent_agents()
            # If the set-up has just ended a node's TTL, that node goes down at the next tick.
            time.sleep(POLL_S)
            self.states.at_rest()
            self.cluster.retire_absent_agents()
        if policy:
            self.policy_token = self.cluster.token_for(policy)
        self.cluster.checkpoint()

    def _choose_own_node(self) -> None:
        """Choose the node on which the tool seems to run, for `-self`.

        It is the first of the added nodes, or else the snapshot's first ready node by name.
        """
        nodes, _ = self._read(
            "nodes", {"filter": 'Status == "ready" and External != true'}
        )
        if self.simulated_ids:
            nodes = [one for one in nodes if one["ID"] == self.simulated_ids[0]]
        if not nodes:
            raise CannotJudgeError("-self needs a simulated node: give -nodes 1")
        node = min(nodes, key=lambda one: (one["Name"], one["ID"]))
        self.own_node = OwnNode(node, self.cluster.client.status.agent())
        self.cluster.own_node = self.own_node
        self.stubs.own_node_id = self.own_node.id
        self._environment[TEST_NODE_VARIABLE] = self.own_node.id

    def own_node_loss(self) -> str:
        """Return a sentence if the set-up has removed the own node or left it silent, or else "".

        Call this right after `reset`, before a tool can change the node. Such a set-up is no error,
        because it can show what a tool does on a machine that the cluster has given up.
        """
        if self.own_node is None:
            return ""
        nodes, _ = self._read("nodes", {"filter": f'ID == "{self.own_node.id}"'})
        if not nodes:
            deed = f"removed node {self.own_node.name}"
        elif (status := nodes[0]["Status"]) in {"down", "disconnected"}:
            deed = f"left node {self.own_node.name} {status}"
        else:
            return ""
        return f"the set-up has {deed}, which is the command's own node under -self"

    def reset(self, scene: Scene = PLAIN) -> None:
        is_saved = scene.busy_node_id == self._busy_node_id
        # Going back to the first checkpoint removes an added task. That checkpoint is the set-up's:
        # only a cluster from a snapshot has an earlier one, and no task is added there.
        self.cluster.rewind(to_first=bool(self._busy_node_id) and not is_saved)
        self._add_nodes()
        if scene.busy_node_id and not is_saved:
            self.cluster.client.jobs.register(_job_for(scene.busy_node_id))
            self.states.at_rest()
            self.cluster.checkpoint()
        self._busy_node_id = scene.busy_node_id
        self.cluster.exchanges.clear()
        self.stubs.reset(sleeps=scene.sleeps)
        closed = self.cluster.client.nodes.list.answer(CONSISTENT, filter=_CLOSED)
        self._first_closed = closed.index, closed.value
        self._first_allocations = self._allocations(_NOT_ENDED)
        shutil.rmtree(self._folder, ignore_errors=True)
        self._folder.mkdir(exist_ok=True)
        # Change the salt: servers remember idempotency keys over a restore, and a script may send
        # the same keys in each run.
        self._reset_count += 1
        self.cluster.key_salt = str(self._reset_count)

    def run(self, words: Sequence[str], limit_s: float, **variables: str) -> Ran:
        return self.start(words, **variables).finish(limit_s)

    def start_tool(self, words: Sequence[str]) -> Program:
        """Start the tool under test, with the token of its policy if it has one."""
        own = {"NOMAD_TOKEN": self.policy_token} if self.policy_token else {}
        return self.start(words, **own)

    def start(
        self, words: Sequence[str], address: str = "", **variables: str
    ) -> Program:
        """Start a program, with the cluster's addresses, or else `address`, in its environment.

        Without `address`, this waits for the proxies' event loop to find the leader. So it is then
        not safe to call from that loop.
        """
        return Program(words, self._environment | self._addresses(address) | variables)

    @contextmanager
    def earlier_cluster(self) -> Iterator[None]:
        """In the block, let the tool reach another cluster, for the fault `new_cluster`."""
        with leading_to_earlier(self.cluster, SPEED, NODE_MARK):
            yield
        # Drop the calls for the earlier cluster's nodes, and judge no call by the work on the usual
        # nodes. The other calls stay, since a tool may remember that it has made them.
        self.stubs.calls = [
            one._replace(busy_nodes=[])
            for one in self.stubs.calls
            if NAME_PREFIX not in one.text
        ]

    def other_proxy(self, role: str) -> FaultProxy:
        """Return a new proxy, which no fault hits, for the `"leader"` or a `"follower"`."""
        process = self.cluster.run(self.cluster.servers.find(role))
        assert isinstance(process, SwitchedProcess)
        proxy = FaultProxy(process.back)
        proxy.key_salt = self.cluster.key_salt
        proxy.own_node = self.own_node
        return proxy

    def maintenance(self) -> Maintenance:
        moved = {"namespace": "*", "filter": "DesiredTransition.Migrate == true"}
        has_moved_work = bool(self._read("allocations", moved)[0])
        blocked = {"namespace": "*", "status": "blocked"}
        lacks_room = bool(self._read("evaluations", blocked)[0])
        cluster, (index, first) = self.cluster, self._first_closed
        # `Cluster.every_state` would begin earlier, and have a list of all nodes for the start of
        # each agent.
        later = states_since(index, first, cluster.urls, cluster.token)
        try:
            states = [first, *cluster.client.run(later)]
        except RuntimeError:
            return Maintenance(
                None, int(has_moved_work), has_moved_work, (), lacks_room
            )
        closed = [
            [x.id for x in one if x.scheduling_eligibility != "eligible"]
            for one in states
        ]
        open_at_both_ends = {x.id for x in states[-1]} - {*closed[0], *closed[-1]}
        ever_closed = dict.fromkeys(node_id for one in closed for node_id in one)
        reopened = tuple(one for one in ever_closed if one in open_at_both_ends)
        drained = dict.fromkeys(x.id for one in states for x in one if x.drain)
        return Maintenance(
            closed=max(map(len, closed)),
            drained=len(drained),
            has_moved_work=has_moved_work,
            reopened=reopened,
            lacks_room=lacks_room,
            first_drained_id=next(iter(drained), ""),
        )

    def busy_purges(self) -> list[BusyPurge] | None:
        """Return the purges since the last reset that hit a node with work, whoever made them.

        Returns `None` if events are missing.
        """
        cluster = self.cluster
        index, _ = self._first_closed
        first = self._first_allocations
        # Look at the first allocations too: a garbage collection may have removed some of them.
        system_ids = {x["ID"] for x in first if x["JobType"].startswith("sys")}
        system_ids.update(one["ID"] for one in self._allocations(_OF_SYSTEM_JOBS))
        return cluster.client.run(
            busy_purges_since(index, first, system_ids, cluster.urls, cluster.token)
        )

    def _allocations(self, condition: str) -> list[Json]:
        asked = {"namespace": "*", "task_states": "false", "filter": condition}
        return [*self._read("allocations", asked)[0]]

    def _addresses(self, other: str) -> dict[str, str]:
        """Return the environment variables that lead a program to the cluster, or else to `other`.

        The leader is named first, so that its death hits a program that knows only one server.
        """
        cluster, first = self.cluster, other or self.cluster.leader()
        if self._fixed_port is not None and not other:
            self._fixed_port.lead_to(first)
        urls = [other] if other else [*dict.fromkeys((first, *cluster.urls))]
        own = "127.0.0.1,localhost" if self._fixed_port else "127.0.0.1"
        direct = past_proxies(self._environment, own)
        return cluster_variables(urls, cluster.token) | direct

    def _add_nodes(self) -> None:
        """Start the simulated agents; after a rewind they take up their old nodes and allocations.

        A node that the set-up has purged or left silent gets no agent. If the set-up has restored a
        snapshot that lacks the simulated nodes, they join anew in each run.
        """
        if self._node_count:
            agents = self.cluster.run_agents(
                self._node_count, speed=SPEED, meta=NODE_MARK, links=NODE_MARK
            )
            self.simulated_ids = agents.node_ids

    def _read(self, path: str, parameters: Mapping[str, str]) -> tuple[Any, int]:
        return self.cluster.client.run(self.cluster.servers.read(path, parameters))


def _job_for(node_id: str) -> dict[str, Any]:
    """Return a service job with one task, which prefers the node but can move to any other."""
    near = {
        "LTarget": "${node.unique.id}",
        "Operand": "=",
        "RTarget": node_id,
        "Weight": 100,
    }
    group = {
        "Name": "work",
        "Update": {"MaxParallel": 0},  # no deployment, which each run would wait for
        "Tasks": [{"Name": "work", "Driver": "exec"}],
    }
    return {"ID": ADDED_JOB_ID, "Affinities": [near], "TaskGroups": [group]}


@contextmanager
def running_testbed(
    node_count: int,
    snapshot: Snapshot,
    environment: Mapping[str, str],
    acl: bool = False,
) -> Iterator[Testbed]:
    # Check first: on a full disk, a server would exit without being able to log why.
    if shutil.disk_usage(folder := tempfile.gettempdir()).free < FREE_BYTES_MIN:
        raise CannotJudgeError(f"{folder} is full: make room, or set TMPDIR")
    with (
        ExitStack() as last,
        running_cluster(
            SERVERS,
            settings=SETTINGS,
            snapshot=snapshot,
            acl=acl,
            purged_nodes_rejoin=False,
        ) as cluster,
    ):
        # A shell removes the directory even if this process gets SIGKILL, which is how Go's
        # `CommandContext` ends `-serve`. It tries twice, since a dying server may still write.
        remove = 'rm -rf "$1" || { sleep 1; rm -rf "$1"; }'
        directory = cluster.processes[0].files.directory
        last.enter_context(at_the_end(remove, str(directory)))
        yield Testbed(cluster, node_count, environment)
