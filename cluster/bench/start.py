"""How long one waits for a server to try things with, and for a command.

From the start of a process to the first answer, with modules compiled before. That is
mostly Python loading them, so it says much about the machine as well.
"""

import contextlib
import http.client
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from typing import Final

from cluster.bench.report import Figure
from nodestate.processes import take_free_ports, tied_group

ROUNDS: Final = 9
ROUNDS_QUICK: Final = 3
POLL_S: Final = 0.002
ANSWER_S_MAX: Final = 30.0
NODESTATE: Final = (sys.executable, "-m", "nodestate")
FOR_A_TEST: Final = """\
from nodestate.testing import running_cluster
with running_cluster():
    print(flush=True)
"""


def measure_start(*, is_quick: bool) -> Iterator[Figure]:
    """Yield the median times of a server alone, of a command, and of a test's server."""
    rounds = ROUNDS_QUICK if is_quick else ROUNDS
    with _dev_server() as (port, _):
        asking = (*NODESTATE, "node", "status", f"-address=http://127.0.0.1:{port}")
        # The first of each compiles what is not compiled yet.
        commands = [_run(asking) for _ in range(1 + rounds)][1:]
    servers = [_time_to_answer() for _ in range(rounds)]
    fixtures = [_time_to_line(FOR_A_TEST) for _ in range(1 + rounds)][1:]
    for name, title, seconds in (
        ("start_dev", "agent -dev: start to first answer", servers),
        ("start_for_test", "testing.running_cluster: start to ready", fixtures),
        ("command", "node status: start to end", commands),
    ):
        value = statistics.median(seconds) * 1000
        yield Figure(name=name, title=title, value=value, unit="ms", where="alone")


@contextlib.contextmanager
def _dev_server() -> Iterator[tuple[int, float]]:
    """Give the port of a server that answers, and the seconds that this took."""
    (port,) = take_free_ports(1)
    start = time.monotonic()
    with subprocess.Popen(
        [*NODESTATE, "agent", "-dev", "-port", str(port), "-log-level", "error"],
        process_group=tied_group(),
    ) as server:
        try:
            while not _answers(port):
                assert server.poll() is None, "the server has ended"
                assert time.monotonic() - start < ANSWER_S_MAX, "it does not answer"
                time.sleep(POLL_S)
            yield port, time.monotonic() - start
        finally:
            server.terminate()


def _time_to_answer() -> float:
    with _dev_server() as (_, seconds):
        return seconds


def _answers(port: int) -> bool:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=ANSWER_S_MAX)
    with contextlib.closing(connection):
        try:
            connection.request("GET", "/v1/nodes")
            return connection.getresponse().status == 200
        except OSError:
            return False


def _run(command: Sequence[str]) -> float:
    start = time.monotonic()
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - start


def _time_to_line(code: str) -> float:
    """Return how long some Python takes until it prints its first line."""
    start = time.monotonic()
    with subprocess.Popen(
        [sys.executable, "-c", code],
        stdout=subprocess.PIPE,
        process_group=tied_group(),
    ) as ran:
        assert ran.stdout is not None
        line = ran.stdout.readline()
        seconds = time.monotonic() - start
    assert line, "it ended without a line"
    return seconds
