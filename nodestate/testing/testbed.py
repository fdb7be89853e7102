"""A cluster with simulated nodes that returns to one state, and runs of a program against it."""

import shutil
import subprocess
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import IO, Any, Final, NamedTuple

from nodestate.clock import SystemClock
from nodestate.errors import NodestateError, system_reason
from nodestate.testing import running_cluster
from nodestate.testing.cluster import Cluster
from nodestate.testing.end_states import StateReader
from nodestate.testing.snapshots import Snapshot

SERVERS: Final = 3
SPEED: Final = 100.0
"""How much faster than real ones tasks run; a snapshot's nodes keep the fixtures' speed."""
SETTINGS: Final = {"election_timeout_s_min": 0.6, "election_timeout_s_max": 1.2}
"""A busy machine must cause no election of its own: that would be a second fault."""
OUTPUT_BYTES_MAX: Final = 2048
"""The end of a program's output, which is kept."""
OUTPUT_S_MAX: Final = 1.0
"""The wait for that end: a daemon of the program may keep the pipe open."""
CLEAN_S_MAX: Final = 600.0
"""For the set-up; also for the check and for a run without faults, by default."""
FREE_BYTES_MIN: Final = 8 << 20

_CLOCK: Final = SystemClock()
_OF_ANOTHER_CLUSTER: Final = frozenset({
    "TOKEN", "REGION", "NAMESPACE", "CACERT", "CAPATH", "CLIENT_CERT", "CLIENT_KEY",
    "TLS_SERVER_NAME", "HTTP_AUTH",
})  # fmt: skip
"""Variables of the user, after `NOMAD_` or `NODESTATE_`, that the program does not get."""


class CannotJudgeError(NodestateError):
    """The disk is full, or a program cannot be started, or fails without any fault."""


class Ran(NamedTuple):
    """How a program has ended; `exit_code` is `None` if it was killed for its time."""

    exit_code: int | None
    output: str
    seconds: float

    @property
    def ending(self) -> str:
        if self.exit_code is None:
            return f"no end after {self.seconds:.0f} s"
        code = self.exit_code
        return f"exit {code}" if code >= 0 else f"killed by signal {-code}"


class Testbed:
    """Three servers and their nodes; `reset` brings back the state after the set-up."""

    def __init__(
        self, cluster: Cluster, node_count: int, environment: Mapping[str, str]
    ) -> None:
        self.cluster = cluster
        self.states = StateReader(self._read, has_acls=bool(cluster.token))
        self._node_count = node_count
        self._environment = {
            name: text
            for name, text in environment.items()
            if name.partition("_")[0] not in ("NOMAD", "NODESTATE")
            or name.partition("_")[2] not in _OF_ANOTHER_CLUSTER
        }
        self._reset_count = 0

    def set_up(self, words: Sequence[str]) -> None:
        self._add_nodes()
        if words:
            self.expect_success("the set-up", self.run(words, CLEAN_S_MAX))
            self.states.at_rest()
        self.cluster.checkpoint()

    def reset(self) -> None:
        self.cluster.rewind()
        self._add_nodes()
        self.cluster.exchanges.clear()
        # Servers remember idempotency keys over a restore, and scripts have fixed ones.
        self._reset_count += 1
        self.cluster.key_salt = str(self._reset_count)

    def run(self, words: Sequence[str], limit_s: float, **variables: str) -> Ran:
        """Run a program with the cluster's addresses; none of its process group outlives it."""
        began_s, output = _CLOCK.monotonic_s(), bytearray()
        try:
            process = subprocess.Popen(  # noqa: S603  running the user's command is the purpose
                words,
                env=self._environment | self._addresses() | variables,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                bufsize=0,
                start_new_session=True,
            )
        except OSError as error:
            reason = system_reason(error)
            raise CannotJudgeError(f"cannot start {words[0]}: {reason}") from None
        reading = threading.Thread(
            target=_keep_end, args=(process.stdout, output), daemon=True
        )
        try:
            reading.start()
            with _at_the_end('kill -s KILL -- "-$1"', str(process.pid)):
                exit_code = process.wait(limit_s)
        except subprocess.TimeoutExpired:
            exit_code = None
        finally:
            process.kill()
            process.wait()
        seconds = _CLOCK.monotonic_s() - began_s
        reading.join(OUTPUT_S_MAX)
        return Ran(exit_code, bytes(output).decode(errors="replace").strip(), seconds)

    @staticmethod
    def expect_success(what: str, ran: Ran) -> None:
        if ran.exit_code != 0:
            raise CannotJudgeError(
                f"{what} fails without any fault: {ran.ending}\n{ran.output}".rstrip()
            )

    def _addresses(self) -> dict[str, str]:
        """Name the leader first, so that its death hits a program that knows one server."""
        cluster, leader = self.cluster, self.cluster.leader()
        variables = {
            "NOMAD_ADDR": leader,
            "NODESTATE_ADDR": ",".join(dict.fromkeys((leader, *cluster.urls))),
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


def _keep_end(pipe: IO[bytes], kept: bytearray) -> None:
    with pipe:
        while piece := pipe.read(1 << 16):
            kept[:] = (kept + piece)[-OUTPUT_BYTES_MAX:]


def _at_the_end(script: str, argument: str) -> "subprocess.Popen[bytes]":
    """Run a script when the block ends, or this process does, even by SIGKILL."""
    return subprocess.Popen(  # noqa: S603  our own scripts
        ["/bin/sh", "-c", f"read _; {script}", "nodestate: cleans up", argument],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )


@contextmanager
def running_testbed(
    node_count: int, snapshot: Snapshot, environment: Mapping[str, str]
) -> Iterator[Testbed]:
    # A server without room for its log cannot say why it ends.
    if shutil.disk_usage(folder := tempfile.gettempdir()).free < FREE_BYTES_MIN:
        raise CannotJudgeError(f"{folder} is full: make room, or set TMPDIR")
    with (
        ExitStack() as last,
        running_cluster(SERVERS, settings=SETTINGS, snapshot=snapshot) as cluster,
    ):
        # Go's `CommandContext` ends `-serve` by SIGKILL. A dying server may still write.
        remove = 'rm -rf "$1" || { sleep 1; rm -rf "$1"; }'
        directory = cluster.processes[0].files.directory
        last.enter_context(_at_the_end(remove, str(directory)))
        yield Testbed(cluster, node_count, environment)
