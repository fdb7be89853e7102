"""The injectors of the faults that show a tool its servers in trouble.

These are `no_leader`, `half_answer`, `pause` and `stale`. They take seconds, so they get a trial
only for the first request of each kind.
"""

import math
import re
from collections import Counter
from typing import Final, override

from nodestate.config.settings import split_address
from nodestate.local.faults import LEADER, PARTITION, ServerFault
from nodestate.testing.programs import now_s
from nodestate.testing.proxy import Exchange, ProxyFault, RequestFault
from nodestate.testing.switches import SwitchedProcess
from nodestate.testing.trials import (
    REQUESTS_KEPT_MAX,
    SLOW_DRAIN_S,
    Injector,
    ReadPlace,
    asked_wait_s,
    is_stale_read,
    kind_of,
)
from nodestate.testing.trouble import (
    NO_LEADER_ANSWER,
    HalfAnswer,
    Silence,
    needs_leader,
)

NO_LEADER_S: Final = 3.0
"""A long outage, shortened: a real server holds a request through a short election."""
PAUSE_S: Final = 65.0
"""How long a tool may wait for a paused server, unless `-timeout` says; a limit of a minute is right.
"""
PAUSED_WAIT_S_MAX: Final = 30.0
"""The longest `wait` of a request that may meet a pause; a right time limit is up to twice that."""
TRIES_AT_ONE_SERVER_MAX: Final = 3
"""A tool that stays with a failing server for more tries is taken to have only that address."""
PARALLEL_S: Final = 1.0
"""A request that follows another this soon may have been sent in parallel to it."""
LAG_S: Final = 3.0

_INDEX: Final = re.compile(r"[?&]index=")
_WAIT: Final = re.compile(rb"(?<=[?&])wait=[^& ]*&?")


class AtKind(Injector):
    """The base of the faults that begin at the trial's request, and go on beyond it.

    If the fault cannot hit the trial's read, it takes the next read at that place: a tool that
    reads on several threads sends them in another order in each run.
    """

    _first: Exchange | None = None
    _fault: ProxyFault | None = None

    @staticmethod
    def can_hit(exchange: Exchange) -> bool:
        raise NotImplementedError

    @property
    @override
    def awaits_request(self) -> bool:
        return not self.hit

    @override
    def before_restart(self) -> None:
        """End the fault: the new start owes the right state."""
        if self.hit:
            self._cluster.run(self._end_fault())

    @override
    async def _before_write(self, exchange: Exchange) -> None:
        trial = self.trial
        is_aimed_at = not trial.read and self.write_count == trial.write
        await self._before(exchange, is_aimed_at=is_aimed_at)

    @override
    async def _before_read(self, exchange: Exchange, place: ReadPlace) -> None:
        trial = self.trial
        is_at_place = place == (trial.write, trial.path)
        await self._before(
            exchange, is_aimed_at=is_at_place and self.reads[place] >= trial.read
        )

    async def _before(self, exchange: Exchange, *, is_aimed_at: bool) -> None:
        if self._first is not None:
            is_alike = kind_of(exchange) == kind_of(self._first)
            await self._follow(exchange, is_alike=is_alike)
        elif is_aimed_at and self.can_hit(exchange):
            self._first = exchange
            self._fault = self._make_fault(exchange)
            self._cluster.request_faults.append(self._fault)
            await self._cluster.strike(self._fault)

    def _make_fault(self, exchange: Exchange) -> ProxyFault:
        raise NotImplementedError

    async def _follow(self, exchange: Exchange, *, is_alike: bool) -> None:
        """Act on a later request; `is_alike` if it is of the kind that the fault began at."""

    async def _end_fault(self) -> None:
        if self._fault is not None:
            await self._cluster.end_request_fault(self._fault)


class _DuringDrain(AtKind):
    """Keeps a drain slow while the fault hits a read that follows it, until `_hurry` is called.

    That exposes a tool that takes the trouble for "no work is left".
    """

    @override
    def begin(self, limit_s: float) -> None:
        self.undo.callback(self._hurry)

    @override
    async def _before_write(self, exchange: Exchange) -> None:
        if self.trial.read and self.write_count in self.drain_writes:
            is_awaited = self.write_count == self.trial.write
            self._cluster.delay_stops(SLOW_DRAIN_S if is_awaited else 0)
        await super()._before_write(exchange)

    def _hurry(self) -> None:
        self._cluster.delay_stops(0)


class NoLeader(_DuringDrain):
    """Lets all servers refuse for `NO_LEADER_S`."""

    can_hit = staticmethod(needs_leader)
    _ends_at_s = math.inf

    @override
    def _make_fault(self, exchange: Exchange) -> ProxyFault:
        self.hit = self._at_latest(exchange).replace("{}", f"{NO_LEADER_S:g}")
        self._ends_at_s = now_s() + NO_LEADER_S
        return RequestFault(
            answer=NO_LEADER_ANSWER, is_forwarded=False, fits=needs_leader
        )

    @override
    async def _follow(self, exchange: Exchange, *, is_alike: bool) -> None:
        if now_s() < self._ends_at_s:
            self.failed_read_count += is_alike
            return
        await self._end_fault()
        if is_alike:
            self._hurry()


class TornAnswer(_DuringDrain):
    """Tears the next answer of the request's kind, on whichever connection.

    A watch may be replaced before its answer comes.
    """

    @staticmethod
    @override
    def can_hit(exchange: Exchange) -> bool:
        return exchange.method != "HEAD"

    @override
    def _make_fault(self, exchange: Exchange) -> ProxyFault:
        hit, kind = self._at_latest(exchange), kind_of(exchange)

        def note(_: Exchange) -> None:
            self.hit = hit

        return HalfAnswer(times=1, fits=lambda one: kind_of(one) == kind, on_tear=note)

    @override
    async def _follow(self, exchange: Exchange, *, is_alike: bool) -> None:
        if self.hit and is_alike:
            self._hurry()


class FailoverTest(AtKind):
    """Loses a request and its first repeats, to learn whether the tool knows another server."""

    has_failed_over = False

    @staticmethod
    @override
    def can_hit(exchange: Exchange) -> bool:
        return Pause.can_hit(exchange)

    @override
    def _make_fault(self, exchange: Exchange) -> ProxyFault:
        self.hit = self._at_latest(exchange)
        return RequestFault(
            times=TRIES_AT_ONE_SERVER_MAX,
            answer=b"",
            is_forwarded=False,
            fits=lambda x: (
                (x.server, kind_of(x)) == (exchange.server, kind_of(exchange))
            ),
        )

    @override
    async def _follow(self, exchange: Exchange, *, is_alike: bool) -> None:
        assert self._first is not None
        if not is_alike or self._fault not in self._cluster.request_faults:
            return
        self.has_failed_over = exchange.server != self._first.server
        if self.has_failed_over or len(self._fault.hits) == TRIES_AT_ONE_SERVER_MAX:
            await self._end_fault()


class Pause(AtKind):
    """Silences the server of the trial's request, until the tool moves on.

    A tool with one address moves on by giving the request up: it would hang if the pause lasted. A
    tool that fails over after errors must ask another server too. The pause lasts no longer, since
    many right tools begin each request at the first address, and would pay their limit each time.
    """

    blinds_daemon = True
    _due_s = -math.inf
    _has_given_up = _is_over = _is_stuck = False
    _try_count = 0

    @staticmethod
    @override
    def can_hit(exchange: Exchange) -> bool:
        """Spare watches: a right tool may wait five minutes for one. They have the fault `stall`.

        The first round of a blocking query, with index 0, does not block. But the same code sends
        it, with the same time limit, so it is spared too if that limit may exceed `PAUSE_S`.
        """
        default_s = math.inf if _INDEX.search(exchange.query) else 0
        is_patient = asked_wait_s(exchange, default_s) > PAUSED_WAIT_S_MAX
        return not (exchange.is_watch or is_patient)

    @property
    @override
    def is_stuck(self) -> bool:
        is_waiting = bool(self.hit) and not self._is_over
        return self._is_stuck or (is_waiting and now_s() >= self._due_s)

    @override
    def grace_s(self) -> float:
        return self._due_s - now_s()

    @override
    def begin(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self.undo.callback(self._conclude)

    def _conclude(self) -> None:
        # Nomad's command line has no time limit, so each script around it hangs.
        self.must_be_named = self._is_stuck = self.is_stuck
        self._is_over = True

    @override
    def _make_fault(self, exchange: Exchange) -> ProxyFault:
        self.hit = self._at_latest(exchange)
        self._began_s = now_s()
        self._wait_anew()
        self._kind = kind_of(exchange)
        return Silence(server=exchange.server, on_give_up=self._note_give_up)

    def _wait_anew(self) -> None:
        self._due_s = now_s() + (self.trial.timeout_s or PAUSE_S)

    async def _note_give_up(self, exchange: Exchange) -> None:
        # The connections of a stuck tool close when the search kills it.
        if kind_of(exchange) != self._kind or self._is_over or self.is_stuck:
            return
        self._has_given_up = True
        self._try_count += 1
        if not self.trial.fails_over:
            await self._end_fault()
        elif self._try_count <= TRIES_AT_ONE_SERVER_MAX:
            self._wait_anew()

    @override
    async def _follow(self, exchange: Exchange, *, is_alike: bool) -> None:
        assert self._first is not None
        # Some tools stop waiting, and ask again, without closing the first connection. A tool
        # that reads several nodes at once has given nothing up.
        is_same = exchange.subject == self._first.subject
        is_later = now_s() >= self._began_s + PARALLEL_S
        self._has_given_up |= is_same or (is_alike and is_later)
        is_elsewhere = exchange.server != self._first.server
        if self._has_given_up and (is_elsewhere or not self.trial.fails_over):
            await self._end_fault()

    @override
    async def _end_fault(self) -> None:
        if not self._is_over:
            self._is_over = True
            self._due_s = now_s() + self._limit_s
        await super()._end_fault()


class Lag(Injector):
    """Cuts a follower off before the trial's write, and sends it every other stale read.

    That is what a tool meets behind a balancer. For a daemon, the write is one of `-meanwhile`. All
    other requests go to the leader, or they would meet a second fault. The lag is real, so indexes,
    headers and blocking queries are true.
    """

    _follower: SwitchedProcess | None = None
    """Set once the follower is cut off."""
    _ends_at_s = math.inf

    @property
    @override
    def awaits_request(self) -> bool:
        return now_s() < self._ends_at_s

    @override
    def grace_s(self) -> float:
        """Count the limit from the lag's end: a tool that polls slowly is misled for that long."""
        return self._ends_at_s + self._limit_s - now_s() if self.hit else 0

    @override
    def begin(self, limit_s: float) -> None:
        self._limit_s = limit_s
        # One server never answers from before what it has served, so one direct address is safe.
        self.must_be_named = not self.trial.is_of_daemon
        self._counts: Counter[str] = Counter()
        self._read_at_s: dict[str, float] = {}
        servers = self._cluster.servers
        self._leader = leader = self._cluster.run(servers.find(LEADER))
        assert isinstance(leader, SwitchedProcess)
        self.undo.enter_context(servers.forwarding_to(leader.back))
        self.undo.callback(self._cluster.delay_stops, 0)

    @override
    def before_restart(self) -> None:
        if self.hit:
            self._ends_at_s = 0

    @override
    def before_meanwhile_write(self, number: int) -> None:
        if number == self.trial.write:
            self._cluster.run(self._cut_off())

    @override
    async def _before_write(self, exchange: Exchange) -> None:
        if self.write_count == self.trial.write and not self.trial.is_of_daemon:
            await self._cut_off()

    async def _cut_off(self) -> None:
        servers = self._cluster.servers
        # The last follower, because the simulated agents prefer the first server.
        *_, follower = (x for x in servers.proxies if x is not self._leader)
        assert isinstance(follower, SwitchedProcess)
        await servers.catch_up()
        await servers.begin(ServerFault(PARTITION, follower.files.name))
        self._cluster.delay_stops(SLOW_DRAIN_S)
        self._follower = follower

    @override
    async def _before_read(self, exchange: Exchange, place: ReadPlace) -> None:
        at_s, subject = now_s(), exchange.subject
        if at_s >= self._ends_at_s:
            self._cluster.delay_stops(0)
            return
        if not is_stale_read(exchange):
            return
        if exchange.is_watch:
            exchange.change_head = _with_short_wait
        period_s = at_s - self._read_at_s.get(subject, at_s)
        if len(self._read_at_s) < REQUESTS_KEPT_MAX:
            self._read_at_s[subject] = at_s
        if self._follower is None:
            return
        self._counts[subject] += 1
        # The third read is the one that goes back in time, so a tool that polls slowly gets it too.
        # A new subject does not prolong the lag, or one with the time in its query would never end.
        if self._counts[subject] < 3 and (period_s or not self.hit):
            before_s = self._ends_at_s if self.hit else 0
            self._ends_at_s = max(before_s, at_s + LAG_S + period_s)
        if self._counts[subject] % 2:
            exchange.detour = split_address(self._follower.back)
            self.hit = self.hit or self._at_latest(exchange).replace("{}", self._write)

    @property
    def _write(self) -> str:
        whose = " of -meanwhile" if self.trial.is_of_daemon else ""
        return f"{self.trial.write}{whose}"


def _with_short_wait(head: bytes, _body: bytes) -> bytes:
    """Let a blocking query end soon, as it always may: a lagging server answers only then."""
    line, end, rest = head.partition(b"\r\n")
    return _WAIT.sub(b"", line).replace(b"?", b"?wait=500ms&", 1) + end + rest
