"""The faults of the search, and how one of them is put into a program's requests.

Runs are told apart by the number of the write that is hit. A program that waits makes a
different number of reads each time, so a read is known by its path and the write before it.
"""

import re
import threading
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from nodestate.calls.problems import OUTCOME_UNKNOWN
from nodestate.testing.cluster import Cluster
from nodestate.testing.proxy import Exchange, RequestFault, plain_answer
from nodestate.testing.servers import ServerFault

REQUESTS_KEPT_MAX: Final = 1000
SLOW_DRAIN_S: Final = 5.0
HURRY_AFTER_S: Final = 1.0
"""Under `fail_read`, a drain may end so long after the program has shown that it waits."""


class _Kind(NamedTuple):
    text: str
    is_applied: bool = True
    answer: bytes = b""


FAULTS: Final = {
    "lose_answers": _Kind("answer lost"),
    "lose_requests": _Kind("request lost", is_applied=False),
    "503": _Kind(
        "answered 503",
        is_applied=False,
        answer=plain_answer(503, "No cluster leader", {"X-Nodestate-Outcome": "none"}),
    ),
    "504": _Kind(
        "applied but answered 504",
        answer=plain_answer(504, OUTCOME_UNKNOWN, {"X-Nodestate-Outcome": "unknown"}),
    ),
    "kill": _Kind("leader killed before its answer"),
}
"""The faults of a write that every program gets, those first that find the most."""
OF_REQUESTS: Final = FAULTS | {
    "fail_read": FAULTS["503"],
    "crash": _Kind("the command killed before its answer"),
    "meanwhile": _Kind("held back while -meanwhile ran"),
}
OF_DAEMONS: Final = {
    "cut": "connections cut from write {} of -meanwhile to its end",
    "stall": "open watches fell silent before write {} of -meanwhile",
    "new_index": "indexes began anew before write {} of -meanwhile",
    "down": "the command was dead from write {} of -meanwhile to its end",
    "stale": "a stale read got its first answer again",
}

_ONLY_ASKS: Final = re.compile(
    r"/v1/(jobs/parse|validate/job|search(/fuzzy)?|job/.*/plan|nodes/preview|node-rule/.*/test)"
)
_IDS: Final = re.compile(r"\b(\d{10}-)?[0-9a-f]{8}(-[0-9a-f]{4,12})*\b")


class Trial(NamedTuple):
    """A fault, and the write that it hits, counted from 1.

    `fail_read` hits the first or second `read` of a `path` after so many writes.
    """

    fault: str
    write: int
    read: int = 0
    path: str = ""

    @property
    def name(self) -> str:
        name = f"{self.fault}@{self.write}"
        return f"{name}.{self.read}:{self.path}" if self.read else name


def is_write(exchange: Exchange) -> bool:
    is_read = exchange.method in ("GET", "HEAD")
    return not (is_read or _ONLY_ASKS.fullmatch(exchange.path))


class Injector:
    """Notes a run's requests, and breaks one. `act` does what a fault does beside that."""

    def __init__(self, cluster: Cluster, trial: Trial | None) -> None:
        self.exchanges: list[Exchange] = []
        self.write_count = 0
        self.reads: Counter[tuple[int, str]] = Counter()
        """How often each path was read after each number of writes."""
        self.drain_writes: set[int] = set()
        self.hit = ""
        self.act: Callable[[], Awaitable[None]] | None = None
        self._request_count = 0
        self._cluster = cluster
        self.trial = trial = trial or Trial("", 0)
        self._hurry: threading.Timer | None = None
        if trial.fault == "kill":
            self.act = self._kill_leader
        if trial.fault == "slow_drain":
            self.hit = f"each drain took {SLOW_DRAIN_S:g} s"
        self._slow_down()

    async def before_request(self, exchange: Exchange) -> None:
        self._request_count += 1
        if len(self.exchanges) < REQUESTS_KEPT_MAX:
            self.exchanges.append(exchange)
        is_hit = self._is_write_hit if is_write(exchange) else self._is_read_hit
        if not is_hit(exchange):
            return
        kind = OF_REQUESTS[self.trial.fault]
        self.hit = f"request {self._request_count}, {exchange.method} {exchange.path}, {kind.text}"
        if self.trial.fault == "meanwhile":
            assert self.act is not None
            await self.act()
            return
        fault = RequestFault(times=1, is_forwarded=kind.is_applied, answer=kind.answer)
        fault.before_answer = self.act
        self._cluster.request_faults.append(fault)

    def close(self) -> None:
        self._stop_hurry()
        self._cluster.delay_stops(0)

    def _is_write_hit(self, exchange: Exchange) -> bool:
        self.write_count += 1
        if exchange.path.endswith("/drain"):
            self.drain_writes.add(self.write_count)
        self._slow_down()
        trial = self.trial
        is_of_writes = trial.fault in OF_REQUESTS and not trial.read
        return is_of_writes and trial.write == self.write_count

    def _is_read_hit(self, exchange: Exchange) -> bool:
        trial, place = self.trial, (self.write_count, _IDS.sub("*", exchange.path))
        if place in self.reads or len(self.reads) < REQUESTS_KEPT_MAX:
            self.reads[place] += 1
        if trial.fault != "fail_read":
            return False
        count = self.reads[place]
        # Slow drains cost seconds in each run. Who asks again waits, and needs none.
        if place == (trial.write, trial.path):
            is_waiting = count > trial.read
        else:
            is_waiting = count > 1 and trial.write != self.write_count
        if is_waiting and self._hurry is None:
            self._hurry = threading.Timer(HURRY_AFTER_S, self._cluster.delay_stops, [0])
            self._hurry.start()
        return place == (trial.write, trial.path) and count == trial.read

    def _slow_down(self) -> None:
        if self.trial.fault in ("slow_drain", "fail_read"):
            self._stop_hurry()
            self._cluster.delay_stops(SLOW_DRAIN_S)

    def _stop_hurry(self) -> None:
        if self._hurry is not None:
            self._hurry.cancel()
            self._hurry = None

    async def _kill_leader(self) -> None:
        """Kill the leader, and start it again at once, as a service manager would."""
        servers, fault = self._cluster.servers, ServerFault("kill")
        await servers.begin(fault, await servers.find("leader"))
        await servers.end(fault)
