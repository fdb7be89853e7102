"""The cluster's time: what a majority of the voters' wall clocks say.

A server advances this time by its monotonic clock, and reads the other voters' wall clocks once a
second. The time is corrected only when a majority of all voters is ahead of it, or behind it.
With all voters heard, that gives the median of their clocks. The majority is always of all
voters, so that a wrong clock does not decide when another voter is silent.

A time is kept as an offset: Unix time minus this server's monotonic time, in nanoseconds.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

import msgspec
import structlog
from msgspec import UNSET, UnsetType

from nodestate.clock import Clock, wait_or_set
from nodestate.config.settings import ServerConfig
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.model.clock_steps import Sighting
from nodestate.model.text import NANOSECONDS, format_duration
from nodestate.ports import Metrics, Spawner
from nodestate.replication.leader_calls import CLOCK
from nodestate.replication.replica import Replica
from nodestate.replication.watched_time import WatchedTime

POLL_S: Final = 1.0
FIRST_POLL_S: Final = 0.1
"""The shorter interval between polls until the time is set, because writes wait for the time."""
READING_S_MAX: Final = 5.0
"""How long a reading of a peer's clock stays valid, from when the peer was asked."""
APART_NS_MAX: Final = 2 * NANOSECONDS
"""Clocks that differ by no more than this agree."""
TIE_S_MAX: Final = 2.0
"""How long a starting server waits for another voter's clock to break a tie."""
STAMP_ERROR_NS_MAX: Final = 30 * NANOSECONDS
"""If the time is corrected by more than this, commands that were stamped before are refused."""

TIME_CORRECTED: Final = "this server's time was corrected during the request: try again"
CLOCKS_UNREAD: Final = "no majority of the servers has told its time"


class ClusterClock:
    """The `Clock` of a server: `now_ns` is the cluster's time once `Timekeeper` has set it."""

    def __init__(self, own: Clock) -> None:
        self.own = own
        self.monotonic_s = own.monotonic_s
        self.sleep = own.sleep
        self.call_later = own.call_later
        self.is_steady = False
        """Whether the time is set and had no large correction lately. If so, a proposer need not
        call `confirms`."""
        self._offset_ns: int | None = None
        self._is_set = asyncio.Event()
        self._checks_stamps_until_s = -math.inf
        self._start_offset_ns = self._own_offset_ns()
        self._has_jumped = False

    def now_ns(self) -> int:
        if self._offset_ns is not None:
            return self._offset_ns + math.floor(self.monotonic_s() * 1e9)
        if not self._is_set.is_set():
            # Remember a jump of the machine's clock before the first `set`. The clock may be
            # right again by then, while a write with a wrong timestamp still waits.
            moved_ns = abs(self._own_offset_ns() - self._start_offset_ns)
            if moved_ns > APART_NS_MAX:
                self._has_jumped = True
        return self.own.now_ns()

    def _own_offset_ns(self) -> int:
        return self.own.now_ns() - math.floor(self.monotonic_s() * 1e9)

    def set(self, offset_ns: int | None, *, request_s_max: float = 0.0) -> None:
        """Set the cluster's time as an offset; with `None`, follow this machine's wall clock.

        After a correction of more than `STAMP_ERROR_NS_MAX`, `confirms` checks timestamps for the
        next `request_s_max` seconds. That is how long a request can last that has read the old
        time. The first call starts these checks too, if the machine's clock had jumped before that
        call.
        """
        before_ns = self.now_ns()
        self._offset_ns = offset_ns
        self._is_set.set()
        if self._has_jumped or abs(self.now_ns() - before_ns) > STAMP_ERROR_NS_MAX:
            self._has_jumped = False
            self._checks_stamps_until_s = self.monotonic_s() + request_s_max
        self.is_steady = self.monotonic_s() >= self._checks_stamps_until_s

    def is_set(self) -> bool:
        return self._is_set.is_set()

    async def once_set(self, work: Callable[[], Awaitable[None]]) -> None:
        """Wait until the time has been set, then run `work`."""
        await self._is_set.wait()
        await work()

    def confirms(self, at_ns: int) -> bool:
        """Say whether a command stamped `at_ns` may be proposed: false until the time is set.

        Raises as `check_stamp` does.
        """
        self.check_stamp(at_ns)
        return self._is_set.is_set()

    def check_stamp(self, at_ns: int) -> None:
        """Raise `NoLeaderError` if the time was corrected lately, and `at_ns` is far from it."""
        was_corrected = self.monotonic_s() < self._checks_stamps_until_s
        if was_corrected and abs(self.now_ns() - at_ns) > STAMP_ERROR_NS_MAX:
            raise NoLeaderError(TIME_CORRECTED)


class Span(NamedTuple):
    """The lowest and highest offset that a clock may have.

    A peer reads its clock at some moment between the request and the reply. So a late reply, or a
    pause of either process, makes the span wider, but never wrong.
    """

    low_ns: int
    high_ns: int

    def nearest(self, offset_ns: int) -> int:
        """Return the offset within this span that is closest to `offset_ns`."""
        return min(max(offset_ns, self.low_ns), self.high_ns)


def majority_span(spans: Sequence[Span], voter_count: int) -> Span | None:
    """Return the range of offsets that a majority of the voters' clocks does not rule out.

    An offset is ruled out if the clocks of a majority are all ahead of it, or all behind it.
    `spans` has the clocks that were read. Returns `None` if they are fewer than a majority.
    """
    quorum = voter_count // 2 + 1
    if len(spans) < quorum:
        return None
    lows = sorted(span.low_ns for span in spans)
    highs = sorted(span.high_ns for span in spans)
    # A majority is certainly ahead of any lower offset, and behind any higher one.
    return Span(low_ns=lows[-quorum], high_ns=highs[quorum - 1])


class _Answer(msgspec.Struct, frozen=True, array_like=True):
    """A server's reply when it is asked for its time.

    `wall_ns` is its machine's clock. `cluster_ns` is the cluster's time, or `None` if the server
    does not know it yet. Only in that case is `logged_ns` set, to the last timestamp in its log.
    `watched` is the newest sighting of a leader that the server knows of. A server of release
    0.14.0 leaves it out.
    """

    wall_ns: int
    cluster_ns: int | None
    logged_ns: int
    watched: Sighting | UnsetType | None = UNSET


_ANSWER: Final = msgspec.msgpack.Decoder(_Answer)


class _Reading(NamedTuple):
    """A peer's `_Answer`, as spans."""

    asked_s: float
    wall: Span
    cluster: Span | None
    logged_ns: int


class Timekeeper:
    """Sets a server's `ClusterClock`, and reports when the machine's own clock is off."""

    def __init__(
        self,
        clock: ClusterClock,
        replica: Replica,
        *,
        config: ServerConfig,
        spawner: Spawner,
        metrics: Metrics,
        logger: structlog.stdlib.BoundLogger,
    ) -> None:
        self._clock = clock
        self._replica = replica
        self._config = config
        self._spawner = spawner
        self._logger = logger
        self._readings: dict[str, _Reading] = {}
        self._offset_ns: int | None = None
        self._tied_since_s = math.inf
        self._is_off = False
        self._has_read = asyncio.Event()
        self.watched = WatchedTime(
            clock,
            replica,
            ask_majority=self._read_majority,
            last_command=lambda: replica.last_command(
                before_term=replica.status().term
            ),
        )
        replica.on_change(self.watched.on_leadership_changed)
        replica.peer_requests.plain_answers[CLOCK] = self._answer
        metrics.gauge(
            "nodestate_replication_clock_offset_seconds",
            "How far this server's wall clock is ahead of the cluster's time.",
            lambda: round(self._ahead_ns() / NANOSECONDS, 3),
        )
        metrics.gauge(
            "nodestate_replication_clock_step_seconds",
            "A step of the cluster's time that no leader has logged yet; 0 without one.",
            lambda: round(self.watched.unlogged_ns() / NANOSECONDS),
        )

    async def run(self) -> None:
        """Poll the other voters' clocks and adjust the time, until cancelled.

        A change of leader, connections or members starts the next poll at once.
        """
        while True:
            self._adjust()
            self._poll()
            rest_s = POLL_S if self._clock.is_set() else FIRST_POLL_S
            await self._replica.wait_for_change(rest_s)

    def warning(self) -> str:
        """Return a sentence on how far this machine's clock is off; "" within `APART_NS_MAX`."""
        ahead_ns = self._ahead_ns()
        if abs(ahead_ns) <= APART_NS_MAX:
            return ""
        whole_seconds_ns = round(abs(ahead_ns), -9)
        distance = format_duration(whole_seconds_ns)
        side = "ahead of" if ahead_ns > 0 else "behind"
        return f"this server's clock is {distance} {side} the cluster's time"

    def _ahead_ns(self) -> int:
        return self._clock.own.now_ns() - self._clock.now_ns()

    def _voters(self) -> Sequence[str]:
        engine = self._replica.engine
        return () if engine is None else engine.configuration().voters()

    def _answer(self) -> bytes:
        is_set = self._offset_ns is not None
        answer = _Answer(
            wall_ns=self._clock.own.now_ns(),
            cluster_ns=self._clock.now_ns() if is_set else None,
            logged_ns=0 if is_set else self._replica.last_stamp_ns(),
            watched=self.watched.noted,
        )
        return msgspec.msgpack.encode(answer)

    async def _read_majority(self) -> None:
        """Wait for new readings of a majority's clocks; raises `NoLeaderError` if none come."""
        began_s = self._clock.monotonic_s()
        self._poll()
        while self._clock.monotonic_s() < began_s + READING_S_MAX:
            self._has_read = has_read = asyncio.Event()
            new = [one for one in self._readings.values() if one.asked_s >= began_s]
            if len(new) >= len(self._voters()) // 2:  # this server makes the majority
                return
            await wait_or_set(has_read, self._clock, POLL_S)
        raise NoLeaderError(CLOCKS_UNREAD)

    def _poll(self) -> None:
        for peer_id in self._voters():
            if self._replica.peers.is_connected(peer_id):
                self._spawner.spawn(self._read(peer_id), name="read a clock")

    async def _read(self, peer_id: str) -> None:
        """Ask a peer for its time, store the reading, and adjust the cluster's time.

        Does nothing if no readable answer comes.
        """
        asked_s = self._clock.monotonic_s()
        try:
            encoded = await self._replica.peer_requests.ask(
                peer_id, b"", deadline_s=READING_S_MAX, kind=CLOCK
            )
            answer = _ANSWER.decode(encoded)
        except NoLeaderError, OutcomeUnknownError, msgspec.DecodeError:
            return
        wall = self._span(answer.wall_ns, asked_s)
        cluster_ns = answer.cluster_ns
        cluster = None if cluster_ns is None else self._span(cluster_ns, asked_s)
        self._readings[peer_id] = _Reading(asked_s, wall, cluster, answer.logged_ns)
        self._adjust()
        if answer.watched is not UNSET:
            self.watched.note(answer.watched)
        elif self._clock.is_set():
            # Such a peer notes nothing while it leads. Without this sighting, an upgrade would end
            # with a step as long as its last term.
            applied_index = self._replica.applied_index()
            self.watched.note(Sighting(applied_index, self._clock.now_ns()))
        self._has_read.set()

    def _span(self, time_ns: int, asked_s: float) -> Span:
        """Return the span of a clock that was read between `asked_s` and now."""
        answered_s = self._clock.monotonic_s()
        return Span(time_ns - int(answered_s * 1e9), time_ns - int(asked_s * 1e9))

    def _adjust(self) -> None:
        """Drop outdated readings, and set the cluster's time from the rest if they suffice.

        The only voter of a cluster follows its machine's clock.
        """
        voters = self._voters()
        now_s = self._clock.monotonic_s()
        self._readings = {
            peer_id: reading
            for peer_id, reading in self._readings.items()
            if peer_id in voters and now_s - reading.asked_s <= READING_S_MAX
        }
        own = self._span(self._clock.own.now_ns(), now_s)
        is_only_voter = tuple(voters) == (self._config.name,)
        if is_only_voter:
            self._offset_ns = own.low_ns
            self._clock.set(None)
        elif (offset_ns := self._agreed_offset_ns(own, voters)) is not None:
            self._offset_ns = offset_ns
            self._clock.set(offset_ns, request_s_max=self._config.propose_timeout_s)
        self._report()

    def _agreed_offset_ns(self, own: Span, voters: Sequence[str]) -> int | None:
        """Return the offset of the cluster's time, `None` while it is not known.

        The starting point is the time that another server reports. Without a report it is this
        server's previous time, and without that the median of the clocks. If the clocks of a
        majority were read, the result is moved into their `majority_span`.
        """
        walls = [one.wall for one in self._readings.values()]
        if self._config.name in voters:
            walls.append(own)
        allowed = majority_span(walls, len(voters))
        offset_ns = self._offset_ns
        reported = self._reported_time()
        if reported is not None:
            offset_ns = reported.nearest(own.low_ns if offset_ns is None else offset_ns)
        if allowed is None:
            return offset_ns
        if offset_ns is None:
            offset_ns = self._first_offset_ns(own, walls)
        return None if offset_ns is None else allowed.nearest(offset_ns)

    def _reported_time(self) -> Span | None:
        """Return the cluster's time as the leader reported it, or `None` without such a reading.

        A server that has no time yet takes any voter's report if it lacks the leader's. Following
        a report keeps all servers on one time, even while `majority_span` allows a wide range.
        """
        leader = self._readings.get(self._replica.status().leader_id or "")
        if leader is not None and leader.cluster is not None:
            return leader.cluster
        if self._offset_ns is not None:
            return None
        for reading in self._readings.values():
            if reading.cluster is not None:
                return reading.cluster
        return None

    def _first_offset_ns(self, own: Span, walls: Sequence[Span]) -> int | None:
        """Choose the first time, when no voter that is heard knows the cluster's time yet.

        The choice is the median of `walls`. If the two middle clocks disagree, returns `None` for
        up to `TIE_S_MAX`, so that another voter can break the tie. After that the earlier clock
        wins: a time that is ahead makes things happen too early, which cannot be undone. But the
        later clock wins if the earlier clock is more than `STAMP_ERROR_NS_MAX` behind a timestamp
        in a log.
        """
        middle = majority_span(walls, len(walls))
        now_s = self._clock.monotonic_s()
        assert middle is not None
        if middle.high_ns - middle.low_ns <= APART_NS_MAX:
            return middle.nearest(own.low_ns)
        self._tied_since_s = min(self._tied_since_s, now_s)
        if now_s - self._tied_since_s < TIE_S_MAX:
            return None
        logged = [reading.logged_ns for reading in self._readings.values()]
        logged_ns = max(self._replica.last_stamp_ns(), *logged)
        earlier_clock_ns = middle.low_ns + int(now_s * 1e9)
        is_behind_log = earlier_clock_ns < logged_ns - STAMP_ERROR_NS_MAX
        self._logger.warning(
            "clocks disagree, and no majority decides",
            apart_s=round((middle.high_ns - middle.low_ns) / NANOSECONDS),
            chosen="later" if is_behind_log else "earlier",
        )
        return middle.high_ns if is_behind_log else middle.low_ns

    def _report(self) -> None:
        """Log when this machine's clock begins to be off, and when it is right again."""
        warning = self.warning()
        if warning and not self._is_off:
            self._logger.warning(
                "clock is off", problem=warning, advice="check NTP on this machine"
            )
        elif self._is_off and not warning:
            self._logger.info("clock is right again")
        self._is_off = bool(warning)
