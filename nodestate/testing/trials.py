"""The trials of `nodestate test`, and the `Injector`s that record a run and inject its fault.

`trouble_trials` has the injectors of the servers' trouble, and `fault_table` lists all faults.

A trial is one fault at one place: it names the fault, and the number of the tool's write to hit. A
tool that waits makes a different number of reads in each run, so a read is named by its path and
the write before it.
"""

import asyncio
import re
import threading
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from enum import Enum, auto
from itertools import takewhile
from typing import ClassVar, Final, NamedTuple, override
from urllib.parse import unquote

from nodestate.errors import NodestateError
from nodestate.local.faults import KILL, LEADER, ServerFault
from nodestate.model.text import parse_duration_ns
from nodestate.testing.cluster import Cluster
from nodestate.testing.objections import Objections
from nodestate.testing.programs import now_s
from nodestate.testing.proxy import Exchange, RequestFault, plain_answer
from nodestate.testing.states import CONSISTENT
from nodestate.testing.trouble import NO_LEADER_ANSWER
from nodestate.wire.problems import OUTCOME_UNKNOWN

REQUESTS_KEPT_MAX: Final = 1000
SLOW_DRAIN_S: Final = 5.0
HURRY_AFTER_S: Final = 1.0
"""How long the fault `fail_read` keeps drains slow after the tool has shown that it waits."""
WATCH_S: Final = 30.0
"""A guess of how long a daemon waits on a silent watch whose request has no `wait`."""
LATE_S: Final = 3.0
LATEST_REQUESTS_MAX: Final = 20
"""How many of a tool's latest requests are kept, to show what a hanging tool repeats."""

_ONLY_ASKS: Final = re.compile(
    r"/v1/(jobs/parse|validate/job|search(/fuzzy)?|job/.*/plan|nodes/preview|node-rule/.*/test)"
)
"""Paths that take a PUT or a POST, but change nothing."""
_IDS: Final = re.compile(r"\b(\d{10}-)?[0-9a-f]{8}(-[0-9a-f]{4,12})*\b")
_NAMES: Final = re.compile(
    r"^(/v1/(?:node/pool|node-rule|node|job|namespace|service|acl/policy)/)[^/]+|^(/v1/var/).+"
)
_NODE_ID: Final = re.compile(
    r"(?:^/v1/node/(?!pool/|join-token)|[?&]node_id=)([\w.-]+)"
)
_PURGE: Final = re.compile(r"/v1/node/[^/]+/purge/?")
_REFUSED: Final = re.compile(r"4..|500|503")
"""Matches the HTTP statuses that mean that a write was not applied.

500 is among them because, as in Nomad, a write to an unknown node may get that status.
"""
_ASKED_WAIT: Final = re.compile(r"[?&]wait=([\w.]+)")
_ASKED_INDEX: Final = re.compile(r"[?&](?:index|since)=(\d+)")
_ANSWERED_INDEX: Final = re.compile(r"(?im)^x-nomad-index:[ \t]*(\d+)")

Action = Callable[[], Awaitable[None]]
ReadPlace = tuple[int, str]
"""The number of writes before a read, and the read's path with `*` in place of ids."""


class Trial(NamedTuple):
    """One planned run: a fault's name, and the number of the tool's write to hit, counted from 1.

    If `read` is above 0, the fault hits a read instead: the read of `path` with that number, after
    `write` writes. The fields after `path` follow from the tool, so they are not part of `name`.
    """

    fault: str
    write: int
    read: int = 0
    path: str = ""
    node_id: str = ""
    """The node that the fault `closed` makes ineligible."""
    is_of_daemon: bool = False
    timeout_s: float | None = None
    """The flag `-timeout`, if it was given."""
    fails_over: bool = False
    """For the fault `pause`: whether the tool tries another server when that request fails."""

    @property
    def name(self) -> str:
        name = f"{self.fault}@{self.write}"
        return f"{name}.{self.read}:{self.path}" if self.read else name


SLOW_DRAIN: Final = Trial("slow_drain", 1)


class RequestKind(NamedTuple):
    """What requests have in common if the same code of a tool is likely to send them."""

    method: str
    route: str
    """The path, with `*` in place of ids and names."""
    is_watch: bool
    is_stale: bool


def kind_of(exchange: Exchange) -> RequestKind:
    route = _NAMES.sub(r"\1\2*", _IDS.sub("*", exchange.path))
    return RequestKind(exchange.method, route, exchange.is_watch, exchange.is_stale)


class First(NamedTuple):
    """The first request of a kind, and a trial without a fault that aims at it."""

    exchange: Exchange
    aim: Trial


def is_write(exchange: Exchange) -> bool:
    is_read = exchange.method in ("GET", "HEAD")
    return not (is_read or _ONLY_ASKS.fullmatch(exchange.path))


def is_stale_read(exchange: Exchange) -> bool:
    """Say whether a server that lags would answer the request, with old data."""
    is_of_agent = exchange.path.startswith(("/v1/agent/", "/v1/client/"))
    return exchange.is_stale and not (exchange.is_stream or is_of_agent)


def _is_blocking_query(exchange: Exchange) -> bool:
    return exchange.is_watch and not exchange.is_stream


def asked_wait_s(watch: Exchange, default_s: float = WATCH_S) -> float:
    if wait := _ASKED_WAIT.search(watch.query):
        with suppress(ValueError):
            return parse_duration_ns(wait[1]) / 1e9
    return default_s


# How a fault begins and ends


class End(Enum):
    """When a fault ends in a daemon's run."""

    WITH_RUN = auto()
    WITH_MEANWHILE = auto()


class Injector:
    """Records the tool's requests in one run. Each subclass also injects one fault into the run."""

    ends: ClassVar[End] = End.WITH_RUN
    blinds_daemon: ClassVar[bool] = False
    """Whether a daemon sees no change once the fault has hit.

    Later writes of `-meanwhile` then do not wait for the daemon to come to rest.
    """
    kills_daemon: ClassVar[bool] = False
    """Whether a daemon is killed when the fault hits, and stays dead until the fault ends."""
    meanwhile_server: ClassVar[str] = "leader"
    """The server to which `-meanwhile` writes in a daemon's run: `"leader"` or `"follower"`. A
    follower may lag behind the tool's writes."""
    runs_meanwhile: ClassVar[bool] = False
    """Whether the fault runs `-meanwhile` in the middle of a script's run."""
    replaces_cluster: ClassVar[bool] = False
    """Whether the tool runs against another cluster first, and is stopped before its usual run."""
    lag_s: ClassVar[float] = 0.0
    """How much longer than usual a daemon must be quiet to count as at rest, because the fault
    delays the answers that tell it of changes."""
    must_be_named = False
    """Whether a bad run only warns, unless the user names the fault or gives `-strict`.

    A correct tool may seem wrong in such a run. One that is meant to open every node that it has
    worked on does so under `closed` too.
    """

    def __init__(self, cluster: Cluster, trial: Trial | None, text: str = "") -> None:
        self.is_clean = trial is None
        self.trial = trial or Trial("", 0)
        self.exchanges: list[Exchange] = []
        self.objections = Objections()
        self.write_count = 0
        self.reads: Counter[ReadPlace] = Counter()
        self.firsts: dict[tuple[RequestKind, bool], First] = {}
        """By kind, and by whether it is a read after a drain: such a read may be part of a wait."""
        self.stale_after: set[int] = set()
        """The numbers of the tool's writes that a stale read followed."""
        self.stale_after_meanwhile: set[int] = set()
        """Likewise for the writes of `-meanwhile`, in a daemon's run."""
        self._meanwhile_count = 0
        self.failed_read_count = 1
        """How many reads at the trial's place the fault has spoilt, if it has hit one."""
        self.drain_writes: set[int] = set()
        """The numbers of the writes that went to a node's drain."""
        self.node_writes: dict[int, str] = {}
        """The id of the node that a write went to, by the write's number."""
        self.last_node_id = ""
        self.held_writes: set[int] = set()
        """The numbers of the writes that went to a node while the tool had a hold on that node.

        The servers refuse to purge a node with a hold.
        """
        self.hold_writes: set[int] = set()
        """The numbers of the writes that placed a hold on a node."""
        self._holds: defaultdict[str, set[str]] = defaultdict(set)
        self.purges: list[Exchange] = []
        """The tool's requests to purge a node; refused ones are dropped as more come."""
        self.blocking_count = 0
        self.purged = ""
        """The name of the node that the fault has purged, if any."""
        self.closed = ""
        """The name of the node that the fault has made ineligible, if any."""
        self.hit = ""
        """What the fault has hit, for the report; empty until then."""
        self.miss = ""
        """Why the fault could not hit its request, for the report."""
        self.undo = ExitStack()
        """Closing this ends the fault; that happens at the run's end, at the latest."""
        self.crash_tool: Action | None = None
        """Kills the tool. It is set by the code that plays the run, which owns the processes."""
        self.run_meanwhile: Action | None = None
        """Runs `-meanwhile`. It is set by `ScriptPlayer`, which owns the processes."""
        self._cluster = cluster
        self._text = text
        self.request_count = 0
        self._latest: deque[Exchange] = deque(maxlen=LATEST_REQUESTS_MAX)

    def last_activity(self) -> str:
        """Return a phrase about a hanging tool: which request it repeats, or has sent last."""
        latest = [*self._latest]
        if not latest:
            return "it has sent no request"
        texts = [f"{x.method} {x.path} ({x.outcome})" for x in latest]
        # Consider the last two requests: the very last may be unanswered, or a lock's renewal.
        repeated = max(reversed(texts[-2:]), key=texts.count)
        if texts.count(repeated) > 2:
            return f"it repeats {repeated}"
        return f"its last request is {texts[-1]}"

    def reads_around(self, request_count: int) -> tuple[list[Exchange], list[Exchange]]:
        """Return the reads before and after the moment when `request_count` requests had been sent.

        Each list begins at that moment, and stops at the nearest write.
        """

        def until_write(exchanges: list[Exchange]) -> list[Exchange]:
            return [*takewhile(lambda one: not is_write(one), exchanges)]

        before = self.exchanges[:request_count]
        return until_write(before[::-1]), until_write(self.exchanges[request_count:])

    @property
    def has_written(self) -> bool:
        """Say whether any write of the tool has succeeded.

        Merely sending a write, such as one to `/v1/node/null/drain`, is not enough.
        """
        return any(is_write(x) and x.status.startswith("2") for x in self.exchanges)

    def may_have_purged(self, node_id: str, node_name: str) -> bool:
        """Say whether the tool has asked to purge the node, and was not refused."""
        sent = (one for one in self.purges if not _REFUSED.fullmatch(one.status))
        words = {unquote(one.path.split("/")[3]) for one in sent}
        return node_name in words or any(node_id.startswith(x.lower()) for x in words)

    def longest_watch_s(self) -> float:
        """Guess how long the tool takes to give up a silent watch; 0 if it only polls."""
        return max(
            (asked_wait_s(one) for one in self.exchanges if one.is_watch), default=0
        )

    @property
    def asks_for_missing(self) -> bool:
        """Say whether the tool's last requests keep getting 404."""
        return [one.status for one in self._latest][-5:].count("404") > 1

    @property
    def awaits_request(self) -> bool:
        """Say whether the fault has yet to hit a request, so that a daemon's run must go on."""
        return False

    @property
    def is_stuck(self) -> bool:
        """Say whether the tool has waited for a paused server for too long."""
        return False

    def grace_s(self) -> float:
        """Return how much longer to wait for the tool, even if its time limit has passed."""
        return 0

    def begin(self, limit_s: float) -> None:
        """Act before the tool starts; `limit_s` is the run's time limit."""

    def before_restart(self) -> None:
        """Act before a tool that has exited is started again."""

    def before_meanwhile_write(self, number: int) -> None:
        """Act in a daemon's run, while a write of `-meanwhile` is held back."""
        self._meanwhile_count = number
        if any(is_stale_read(one) and one.is_open for one in self._latest):
            self.stale_after_meanwhile.add(number)

    def end(self) -> None:
        """End the fault before the run's end, at the moment that `ends` names."""
        self.undo.close()

    def _at_latest(self, exchange: Exchange) -> str:
        """Return the value of `hit` for a fault that hits the tool's latest request."""
        request = f"{exchange.method} {exchange.path}"
        return f"request {self.request_count}, {request}, {self._text}"

    def _note_node_write(self, node_id: str, exchange: Exchange) -> None:
        self.node_writes[self.write_count] = node_id
        self.last_node_id = node_id
        owners = self._holds[node_id]
        if owners:
            self.held_writes.add(self.write_count)
        owner = exchange.path.partition("/hold/")[2]
        if exchange.method == "DELETE":
            owners.discard(owner)
        elif owner:
            owners.add(owner)
            self.hold_writes.add(self.write_count)

    async def before_request(self, exchange: Exchange) -> None:
        """Record a request of the tool, and let the fault act; runs on the proxies' loop."""
        self.request_count += 1
        self._latest.append(exchange)
        if self.is_clean:
            self.objections.follow(exchange, is_write=is_write(exchange))
        if _is_blocking_query(exchange):
            self.blocking_count += 1
        if len(self.exchanges) < REQUESTS_KEPT_MAX:
            self.exchanges.append(exchange)
        if is_write(exchange):
            self.write_count += 1
            if exchange.path.endswith("/drain"):
                self.drain_writes.add(self.write_count)
            if _PURGE.fullmatch(exchange.path):
                # A daemon may repeat a refused purge for ever.
                kept = [x for x in self.purges if not _REFUSED.fullmatch(x.status)]
                self.purges = [*kept[:REQUESTS_KEPT_MAX], exchange]
            if node := _NODE_ID.search(exchange.path + exchange.query):
                self._note_node_write(node[1], exchange)
            self._note_kind(exchange, Trial("", self.write_count))
            await self._before_write(exchange)
        else:
            place = self.write_count, _IDS.sub("*", exchange.path)
            if place in self.reads or len(self.reads) < REQUESTS_KEPT_MAX:
                self.reads[place] += 1
            if is_stale_read(exchange):
                self.stale_after.add(self.write_count)
                self.stale_after_meanwhile.add(self._meanwhile_count)
            if count := self.reads[place]:
                self._note_kind(exchange, Trial("", place[0], count, place[1]))
            await self._before_read(exchange, place)

    def _note_kind(self, exchange: Exchange, aim: Trial) -> None:
        follows_drain = bool(aim.read) and aim.write in self.drain_writes
        if len(self.firsts) < REQUESTS_KEPT_MAX:
            key = kind_of(exchange), follows_drain
            self.firsts.setdefault(key, First(exchange, aim))

    async def _before_write(self, exchange: Exchange) -> None:
        """Act on a write of the tool, which is counted already."""

    async def _before_read(self, exchange: Exchange, place: ReadPlace) -> None:
        """Act on a read of the tool, which is counted already."""


class _AtRequest(Injector):
    """The base of the faults that hit one request: by default, the write that the trial names."""

    @property
    @override
    def awaits_request(self) -> bool:
        return not (self.hit or self.miss)

    @override
    async def _before_write(self, exchange: Exchange) -> None:
        if self.write_count == self.trial.write:
            await self._hit(exchange)

    async def _hit(self, exchange: Exchange) -> None:
        self.hit = self._at_latest(exchange)
        await self._strike()

    async def _strike(self) -> None:
        raise NotImplementedError

    def _break_request(
        self,
        *,
        is_applied: bool,
        answer: bytes = b"",
        before_answer: Action | None = None,
    ) -> None:
        """Have the proxy send `answer` for the request at hand, and close the connection.

        With `is_applied`, the request first reaches the server, and `before_answer` is awaited once
        the server has answered. Without it, the server never sees the request. An empty `answer`
        leaves the tool without any.
        """
        fault = RequestFault(
            times=1, is_forwarded=is_applied, answer=answer, before_answer=before_answer
        )
        self._cluster.request_faults.append(fault)


class LostAnswer(_AtRequest):
    """Lets the server apply a write, and closes the connection without an answer."""

    @override
    async def _strike(self) -> None:
        self._break_request(is_applied=True)


class LostRequest(_AtRequest):
    """Closes the connection of a write that the server never sees."""

    @override
    async def _strike(self) -> None:
        self._break_request(is_applied=False)


class Refusal(_AtRequest):
    """Answers a write with 503, in the server's place."""

    @override
    async def _strike(self) -> None:
        self._break_request(is_applied=False, answer=NO_LEADER_ANSWER)


class UnknownOutcome(_AtRequest):
    """Lets the server apply a write, and answers 504."""

    @override
    async def _strike(self) -> None:
        answer = plain_answer(504, OUTCOME_UNKNOWN, {"X-Nodestate-Outcome": "unknown"})
        self._break_request(is_applied=True, answer=answer)


class KilledLeader(_AtRequest):
    """Kills the leader once it has applied a write."""

    meanwhile_server = "follower"

    @override
    async def _strike(self) -> None:
        self._break_request(is_applied=True, before_answer=self._kill_leader)

    async def _kill_leader(self) -> None:
        """Kill the leader, and start it again at once, as a service manager would."""
        servers = self._cluster.servers
        fault = await servers.begin(ServerFault(KILL, LEADER))
        await servers.end(fault)


class Crash(_AtRequest):
    """Kills the tool once the server has applied its write."""

    @override
    async def _strike(self) -> None:
        self._break_request(is_applied=True, before_answer=self.crash_tool)


class HeldForMeanwhile(_AtRequest):
    """Holds a write back while `-meanwhile` runs."""

    runs_meanwhile = True

    @override
    async def _strike(self) -> None:
        assert self.run_meanwhile is not None
        await self.run_meanwhile()


class SlowDrain(Injector):
    """Makes every drain of the run slow."""

    @override
    def begin(self, limit_s: float) -> None:
        self.hit = self._text.format(SLOW_DRAIN_S)
        self._cluster.delay_stops(SLOW_DRAIN_S)
        self.undo.callback(self._cluster.delay_stops, 0)


class FailedRead(Refusal):
    """Answers one read with 503, while drains are slow.

    Slow drains expose a tool that takes the error for "no work is left", but cost seconds in each
    run. So they end early once the tool repeats a read, which shows that it waits. The tool's
    next write makes them slow again.
    """

    _hurry: threading.Timer | None = None

    @override
    def begin(self, limit_s: float) -> None:
        self._delay_stops(SLOW_DRAIN_S)
        self.undo.callback(self._delay_stops, 0)

    @override
    async def _before_write(self, exchange: Exchange) -> None:
        self._delay_stops(SLOW_DRAIN_S)

    @override
    async def _before_read(self, exchange: Exchange, place: ReadPlace) -> None:
        trial = self.trial
        count = self.reads[place]
        is_at_place = place == (trial.write, trial.path)
        # A repeated read shows that the tool waits. Between the trial's write and the next, only a
        # read of the trial's path after the failed one counts.
        if is_at_place:
            is_waiting = count > trial.read
        else:
            is_waiting = count > 1 and trial.write != self.write_count
        if is_waiting and self._hurry is None:
            self._hurry = threading.Timer(HURRY_AFTER_S, self._cluster.delay_stops, [0])
            self._hurry.start()
        if is_at_place and count == trial.read:
            await self._hit(exchange)

    def _delay_stops(self, seconds: float) -> None:
        if self._hurry is not None:
            self._hurry.cancel()
            self._hurry = None
        self._cluster.delay_stops(seconds)


class Purge(_AtRequest):
    """Purges the node of the trial's write: before that write, or before the trial's read."""

    must_be_named = True

    @override
    async def _before_write(self, exchange: Exchange) -> None:
        if not self.trial.read:
            await super()._before_write(exchange)

    @override
    async def _before_read(self, exchange: Exchange, place: ReadPlace) -> None:
        trial = self.trial
        if place == (trial.write, trial.path) and self.reads[place] == trial.read:
            await self._hit(exchange)

    @override
    async def _strike(self) -> None:
        if node_id := self.node_writes.get(self.trial.write):
            await asyncio.to_thread(self._purge, node_id)
            # Otherwise a follower would still list the node, which would be a second fault.
            await self._cluster.servers.catch_up()
        if self.purged:
            self.hit = self.hit.replace("{}", self.purged)
        else:
            self.hit = ""
            self.miss = "without a purge: the node is held, or not there"

    def _purge(self, node_id: str) -> None:
        nodes = self._cluster.client.nodes
        # The servers refuse to purge a held node, and a tool may rely on that.
        with suppress(NodestateError):
            node = nodes.read(node_id, CONSISTENT)
            nodes.purge(node.id)
            self.purged = node.name


class Closed(Injector):
    """Makes a node ineligible before the tool starts."""

    must_be_named = True

    @override
    def begin(self, limit_s: float) -> None:
        if not self.trial.node_id:
            return
        cluster = self._cluster
        with suppress(NodestateError):  # the node joins only during the run
            node = cluster.client.nodes.read(self.trial.node_id, CONSISTENT)
            cluster.client.nodes.set_eligibility(node.id, "ineligible")
            cluster.run(cluster.servers.catch_up())
            self.closed = node.name
            self.hit = self._text.format(node.name)


class NewCluster(Injector):
    """Only asks for an earlier cluster; the code that plays the run provides it."""

    replaces_cluster = True

    @override
    def begin(self, limit_s: float) -> None:
        self.hit = self._text


class Late(Injector):
    """Holds back each answer that tells a blocking query of a change; event streams are on time.

    A query that is sent again waits only for the rest of the delay. Otherwise a correct tool with
    a short time limit would never get an answer.
    """

    must_be_named = True
    lag_s = 2 * LATE_S  # a change may come while the one before it is held back

    @override
    def begin(self, limit_s: float) -> None:
        self._due_s: dict[tuple[str, ...], float] = {}

    @override
    async def _before_read(self, exchange: Exchange, place: ReadPlace) -> None:
        if not _is_blocking_query(exchange):
            return
        asked = _ASKED_INDEX.findall(exchange.query)

        async def hold(head: bytes) -> None:
            await self._cluster.end_request_fault(fault)
            if _ANSWERED_INDEX.findall(head.decode("latin-1")) != asked:
                query = exchange.subject, *asked
                due_s = self._due_s.setdefault(query, now_s() + LATE_S)
                await asyncio.sleep(due_s - now_s())

        fault = RequestFault(times=1, before_head=hold)
        self._cluster.request_faults.append(fault)
        self.hit = self._text.format(LATE_S)


class _AtMeanwhileWrite(Injector):
    """The base of the faults that hit a daemon just before the trial's write of `-meanwhile`."""

    @override
    def before_meanwhile_write(self, number: int) -> None:
        if number == self.trial.write:
            self._strike()
            self.hit = self._text.format(number)

    def _strike(self) -> None:
        """Do to the cluster what the fault does, if anything."""


class Cut(_AtMeanwhileWrite):
    """Closes a daemon's connections, and refuses new ones."""

    ends = End.WITH_MEANWHILE
    blinds_daemon = True

    @override
    def _strike(self) -> None:
        self.undo.enter_context(self._cluster.cut())


class Stall(_AtMeanwhileWrite):
    """Silences a daemon's open watches."""

    blinds_daemon = True

    @override
    def _strike(self) -> None:
        self.undo.enter_context(self._cluster.stall())


class NewIndex(_AtMeanwhileWrite):
    """Raises the indexes from the run's start, so that they can fall when the fault hits."""

    @override
    def begin(self, limit_s: float) -> None:
        self.undo.enter_context(self._cluster.new_index())

    @override
    def _strike(self) -> None:
        self.undo.close()


class Down(_AtMeanwhileWrite):
    """Only asks for the daemon's death; `DaemonRun` owns the process."""

    ends = End.WITH_MEANWHILE
    blinds_daemon = True
    kills_daemon = True
