"""A cluster with simulated nodes that returns to one state, and runs of a program against it."""

import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any, Final, NamedTuple

from nodestate.client.environment import TEST_FOLDER_VARIABLE
from nodestate.local.switches import IN_ORDER_NAME
from nodestate.testing import running_cluster
from nodestate.testing.cluster import Cluster
from nodestate.testing.end_states import StateReader
from nodestate.testing.faults import FaultProxy
from nodestate.testing.programs import CannotJudgeError, Program, Ran, at_the_end
from nodestate.testing.snapshots import Snapshot
from nodestate.testing.states import CONSISTENT, states_since
from nodestate.testing.stubs import Stubs
from nodestate.testing.switches import SwitchedProcess

SERVERS: Final = 3
SPEED: Final = 100.0
"""How much faster than real ones tasks run; a snapshot's nodes keep the fixtures' speed."""
SETTINGS: Final = {"election_timeout_s_min": 0.6, "election_timeout_s_max": 1.2}
"""A busy machine must cause no election of its own: that would be a second fault."""
CLEAN_S_MAX: Final = 600.0
"""For the set-up; also for the check and for a run without faults, by default."""
FREE_BYTES_MIN: Final = 8 << 20

_CLOSED: Final = 'SchedulingEligibility != "eligible"'
_OF_ANOTHER_CLUSTER: Final = frozenset({
    "TOKEN", "REGION", "NAMESPACE", "CACERT", "CAPATH", "CLIENT_CERT", "CLIENT_KEY",
    "TLS_SERVER_NAME", "HTTP_AUTH",
})  # fmt: skip
"""Variables of the user, after `NOMAD_` or `NODESTATE_`, that the program does not get."""


class Maintenance(NamedTuple):
    """What has happened to the nodes on the way to a run's end."""

    closed: int | None
    """The most nodes that were closed at once; `None` if the events do not tell."""
    drained: int
    has_moved_work: bool
    reopened: tuple[str, ...] = ()
    """The ids of the nodes that were closed on the way, but neither at first nor at last."""
    lacks_room: bool = False
    """Whether work waits for a node at the end."""


class Testbed:
    """Three servers and their nodes; `reset` brings back the state after the set-up."""

    def __init__(
        self, cluster: Cluster, node_count: int, environment: Mapping[str, str]
    ) -> None:
        self.cluster = cluster
        self.states = StateReader(self._read, has_acls=bool(cluster.token))
        self.stubs = Stubs(cluster, self._read)
        self._node_count = node_count
        self._folder = cluster.processes[0].files.directory / "files"
        self._folder.mkdir()
        self._folder.with_name(IN_ORDER_NAME).touch()  # a replay needs the same work
        self._environment = {
            name: text
            for name, text in environment.items()
            if name.partition("_")[0] not in ("NOMAD", "NODESTATE")
            or name.partition("_")[2] not in _OF_ANOTHER_CLUSTER
        }
        self._environment[TEST_FOLDER_VARIABLE] = str(self._folder)
        self._reset_count = 0
        self._first_closed: tuple[int, list[Any]] = 0, []
        """The index after the last reset, and the nodes that were closed then."""

    def stubbing(self, names: Sequence[str]) -> AbstractContextManager[None]:
        """Put stand-ins first on the `PATH` of every program, the set-up too."""
        if not names:
            return nullcontext()
        folder, others = self._folder.with_name("stubs"), self._environment.get("PATH")
        self._environment["PATH"] = f"{folder}{os.pathsep}{others or os.defpath}"
        return self.stubs.installed(names, folder)

    def set_up(self, words: Sequence[str]) -> None:
        self._add_nodes()
        if words:
            self.run(words, CLEAN_S_MAX).expect_success("the set-up")
            self.states.at_rest()
        self.cluster.checkpoint()

    def reset(self) -> None:
        self.cluster.rewind()
        self._add_nodes()
        self.cluster.exchanges.clear()
        self.stubs.reset()
        closed = self.cluster.client.nodes.list.answer(CONSISTENT, filter=_CLOSED)
        self._first_closed = closed.index, closed.value
        shutil.rmtree(self._folder, ignore_errors=True)
        self._folder.mkdir(exist_ok=True)
        # Servers remember idempotency keys over a restore, and scripts have fixed ones.
        self._reset_count += 1
        self.cluster.key_salt = str(self._reset_count)

    def run(self, words: Sequence[str], limit_s: float, **variables: str) -> Ran:
        return self.start(words, **variables).finish(limit_s)

    def start(
        self, words: Sequence[str], address: str = "", **variables: str
    ) -> Program:
        """Start a program; only with another `address` is that safe on the proxies' loop."""
        return Program(words, self._environment | self._addresses(address) | variables)

    def other_proxy(self, role: str) -> FaultProxy:
        """Return another way to the leader or a follower, which no fault hits."""
        process = self.cluster.run(self.cluster.servers.find(role))
        assert isinstance(process, SwitchedProcess)
        proxy = FaultProxy(process.back)
        proxy.key_salt = self.cluster.key_salt
        return proxy

    def maintenance(self) -> Maintenance:
        moved = {"namespace": "*", "filter": "DesiredTransition.Migrate == true"}
        has_moved_work = bool(self._read("allocations", moved)[0])
        blocked = {"namespace": "*", "status": "blocked"}
        lacks_room = bool(self._read("evaluations", blocked)[0])
        cluster, (index, first) = self.cluster, self._first_closed
        # Not `every_state`, which has a list of all nodes for each agent's start.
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
        drained = {node.id for one in states for node in one if node.drain}
        return Maintenance(
            max(map(len, closed)), len(drained), has_moved_work, reopened, lacks_room
        )

    def _addresses(self, other: str) -> dict[str, str]:
        """Name the leader first, so that its death hits a program that knows one server."""
        cluster, first = self.cluster, other or self.cluster.leader()
        variables = {
            "NOMAD_ADDR": first,
            "NODESTATE_ADDR": other or ",".join(dict.fromkeys((first, *cluster.urls))),
        }
        known = self._environment
        others = known.get("no_proxy") or known.get("NO_PROXY")
        if others != "*":
            direct = ",".join(filter(None, (others, "127.0.0.1")))
            variables |= {"no_proxy": direct, "NO_PROXY": direct}
        return variables | ({"NOMAD_TOKEN": cluster.token} if cluster.token else {})

    def _add_nodes(self) -> None:
        """After a rewind the same agents take up their nodes, and what runs there."""
        if self._node_count:
            self.cluster.run_agents(self._node_count, speed=SPEED)

    def _read(self, path: str, parameters: Mapping[str, str]) -> tuple[Any, int]:
        return self.cluster.client.run(self.cluster.servers.read(path, parameters))


@contextmanager
def running_testbed(
    node_count: int, snapshot: Snapshot, environment: Mapping[str, str]
) -> Iterator[Testbed]:
    # A server without room for its log cannot say why it ends.
    if shutil.disk_usage(folder := tempfile.gettempdir()).free < FREE_BYTES_MIN:
        raise CannotJudgeError(f"{folder} is full: make room, or set TMPDIR")
    with (
        ExitStack() as last,
        running_cluster(
            SERVERS,
            settings=SETTINGS,
            snapshot=snapshot,
            hides_addresses=True,
            purged_nodes_rejoin=False,
        ) as cluster,
    ):
        # Go's `CommandContext` ends `-serve` by SIGKILL. A dying server may still write.
        remove = 'rm -rf "$1" || { sleep 1; rm -rf "$1"; }'
        directory = cluster.processes[0].files.directory
        last.enter_context(at_the_end(remove, str(directory)))
        yield Testbed(cluster, node_count, environment)
