"""Test doubles for what `server.py` hands to a package: time, ids, and a single server's log.

They keep the promises of `clock.py`, `interfaces.py` and `ports.py` without a network, a disk or
real time.
`FakeReplica` holds a state and applies commands through the real state machine; `FakeProposer`
passes proposals to it.
"""

import asyncio
import heapq
import io
import math
from contextlib import contextmanager

import pytest
import structlog

from nodestate import __version__
from nodestate.errors import BehindError, NoLeaderError, RequestError
from nodestate.fsm import machine
from nodestate.history.recorder import HISTORY_KEY
from nodestate.interfaces import (
    LeadershipStatus,
    LogEnds,
    Member,
    MemberHealth,
    Membership,
    Recovery,
    Role,
    SavedSnapshot,
    ServerAddress,
)
from nodestate.model.clock_steps import Sighting
from nodestate.model.command import FinishRestore, RaiseVersion
from nodestate.model.encoding import MSGPACK
from nodestate.model.outcome import Origin, Request
from nodestate.model.versions import (
    LATEST_VERSION,
    NOT_LIVE,
    is_live,
    without_newer_fields,
)
from nodestate.replication.watched_time import WatchedTime
from nodestate.watches.event_buffer import EventBuffer, attribution_of
from nodestate.watches.observers import Observers
from nodestate.watches.watch import Watch
from tests.build import new_state

START_NS = 1_700_000_000_000_000_000
SETTLE_ROUNDS = 20
"""The number of event loop turns that is enough for all tasks to run until they have to wait."""


async def settle():
    """Let every task run until it waits for something."""
    # asyncio has no public way to ask whether the loop is idle. A loop without the private `_ready`
    # queue gets all `SETTLE_ROUNDS` turns.
    ready = getattr(asyncio.get_running_loop(), "_ready", True)
    was_idle = False
    for _ in range(SETTLE_ROUNDS):
        await asyncio.sleep(0)
        # The loop must be idle twice in a row: what one turn wrote to a socket is only seen by the
        # next.
        if was_idle and not ready:
            return
        was_idle = not ready


class FakeTimer:
    """A callback that the fake clock will run, unless it is called off."""

    def __init__(self, callback):
        self.callback = callback
        self.is_cancelled = False

    def cancel(self):
        self.is_cancelled = True


class FakeClock:
    """A clock whose time passes only when a test says so.

    `step` passes time as for a running process: each timer fires at its time. `pause` passes time
    as for a stopped process: nothing runs meanwhile, and the timers that came due fire late, in the
    next `step`.
    """

    def __init__(self, now_ns=START_NS, *, began_s=0.0):
        """`began_s` is the monotonic clock's first reading, arbitrary as on a real clock."""
        self._began_s = began_s
        self._elapsed_ns = 0
        self._now_ns = now_ns
        self._timers = []
        self._timer_count = 0

    def now_ns(self):
        return self._now_ns

    def monotonic_s(self):
        return self._began_s + self._elapsed_ns / 1e9

    async def sleep(self, seconds):
        if seconds <= 0:
            await asyncio.sleep(0)
            return
        woken = asyncio.Event()
        timer = self.call_later(seconds, woken.set)
        try:
            await woken.wait()
        finally:
            timer.cancel()

    def call_later(self, seconds, callback):
        timer = FakeTimer(callback)
        self._timer_count += 1
        due_ns = self._elapsed_ns + max(round(seconds * 1e9), 0)
        heapq.heappush(self._timers, (due_ns, self._timer_count, timer))
        return timer

    async def step(self, seconds):
        """Advance the clock by `seconds`, and run each timer that comes due and all it wakes."""
        await settle()
        until_ns = self._elapsed_ns + round(seconds * 1e9)
        while self._timers and self._timers[0][0] <= until_ns:
            due_ns, _, timer = heapq.heappop(self._timers)
            self._pass(due_ns - self._elapsed_ns)
            if not timer.is_cancelled:
                timer.callback()
                await settle()
        self._pass(until_ns - self._elapsed_ns)
        await settle()

    def pause(self, seconds):
        """Advance the clock without running anything, as for a process stopped by SIGSTOP."""
        self._pass(round(seconds * 1e9))

    def set_back(self, seconds):
        """Move only the wall clock back, as a correction of the machine's time does."""
        self._now_ns -= round(seconds * 1e9)

    def set_ahead(self, seconds):
        """Advance only the wall clock, as a correction or a resumed virtual machine does."""
        self._now_ns += round(seconds * 1e9)

    def suspend(self, seconds):
        """Sleep as a laptop does: both clocks go on, but each timer keeps the time it had left."""
        self._began_s += seconds
        self.set_ahead(seconds)

    def _pass(self, duration_ns):
        if duration_ns > 0:
            self._elapsed_ns += duration_ns
            self._now_ns += duration_ns


class SequentialIds:
    """An id source whose ids and seeds count up, and whose jitter is always `jitter_value`."""

    def __init__(self, jitter_value=0.5):
        self._count = 0
        self.jitter_value = jitter_value

    def new_id(self):
        self._count += 1
        return f"00000000-0000-4000-8000-{self._count:012x}"

    def new_seed(self):
        self._count += 1
        return self._count.to_bytes(16, "big")

    def jitter(self):
        return self.jitter_value


class FakeLeadership:
    """A fake of a server's leadership status, which a test changes with `gain` and `lose`."""

    def __init__(self, *, is_leader=True, term=1):
        self.server_id = "server1"
        self.leader_id = "server1" if is_leader else None
        self.term = term
        self.is_ready = is_leader
        self.is_removed = False
        self.last_contact_s = 0.0 if is_leader else None
        self.addresses = (ServerAddress("server1", "127.0.0.1:4647", "127.0.0.1:4646"),)
        self.applied_index = lambda: 0
        self.longest_term_s = math.inf
        self.outage_ago_s = math.inf
        self._callbacks = []

    def status(self):
        is_leader = self.leader_id == self.server_id
        return LeadershipStatus(
            server_id=self.server_id,
            role=Role.LEADER if is_leader else Role.FOLLOWER,
            term=self.term,
            leader_id=self.leader_id,
            last_contact_s=self.last_contact_s,
            commit_index=self.applied_index(),
            applied_index=self.applied_index(),
            is_removed=self.is_removed,
        )

    def servers(self):
        return self.addresses

    def is_ready_to_lead(self):
        return self.is_ready and self.leader_id == self.server_id

    def longest_term_since_outage_s(self):
        return self.longest_term_s

    def since_outage_s(self):
        return self.outage_ago_s

    def on_change(self, callback):
        self._callbacks.append(callback)

    def gain(self, *, is_ready=True):
        """Win an election, in the next term."""
        self._become(leader_id=self.server_id, term=self.term + 1, is_ready=is_ready)

    def make_ready(self):
        """Become ready to lead, as when the first entry of the leader's own term is applied."""
        self._become(leader_id=self.leader_id, term=self.term, is_ready=True)

    def lose(self, leader_id="server2"):
        """Lose the leadership to `leader_id` in the next term; with `None`, nobody leads."""
        self._become(leader_id=leader_id, term=self.term + 1, is_ready=False)

    def _become(self, *, leader_id, term, is_ready):
        self.leader_id = leader_id
        self.term = term
        self.is_ready = is_ready
        self.last_contact_s = None if leader_id is None else 0.0
        for callback in self._callbacks:
            callback()


class FakeReplica:
    """A fake replica without a log: a state, its last applied index, and its watchers.

    Each linearizable read adds its deadline to `linearizable_deadlines_s`, waits while `read_gate`
    is clear, and then raises the next of `read_errors`, if there is one.
    """

    def __init__(self, watch=None, first_index=10, *, version=LATEST_VERSION):
        self.watch = watch or Watch()
        self.event_buffer = EventBuffer(events_max=1000, bytes_max=1 << 20)
        self.history = None
        self.leadership = None
        self.caught_up = True
        self.recovery_stage = Recovery.DONE
        self.read_errors = []
        self.read_gate = asyncio.Event()
        self.read_gate.set()
        self.linearizable_deadlines_s = []
        self._state = new_state(version=version)
        self._observers = Observers(self._state, self.watch, structlog.get_logger())
        self._index = first_index - 1

    def state(self):
        return self._state

    def observe(self, observer):
        self._observers.add(observer)

    def install(self, state):
        """Put another state in place, as the install of a snapshot does."""
        self._state = state
        self._observers.reset(state)

    def applied_index(self):
        return self._index

    def recovery(self):
        return self.recovery_stage

    def is_caught_up(self):
        return self.caught_up

    async def wait_until_applied(self, index, *, deadline_s):
        return self._index >= index

    def let_later_reads_pass(self):
        """Return the closed `read_gate` at which reads wait, and put an open one in its place."""
        closed = self.read_gate
        self.read_gate = asyncio.Event()
        self.read_gate.set()
        return closed

    async def wait_until_linearizable(self, *, deadline_s):
        assert deadline_s > 0
        self.linearizable_deadlines_s.append(deadline_s)
        await self.read_gate.wait()
        if self.read_errors:
            raise self.read_errors.pop(0)
        if self.leadership is not None and self.leadership.leader_id is None:
            raise NoLeaderError("No cluster leader")
        return self._index

    def apply(self, command, request=None):
        """Apply a command as the next entry, wake its watchers, and return the outcome."""
        self._index += 1
        applied = machine.apply(self._state, self._index, command, request)
        if applied.events:
            attribution = attribution_of(self._state, command)
            self.event_buffer.add(self._index, applied.events, 100, attribution)
            if self.history is not None:
                self.history.record(self._index, command, attribution)
            if isinstance(command, FinishRestore):
                self._observers.reset(self._state)
        self.watch.wake((*applied.keys, HISTORY_KEY))
        return applied.outcome


def lone_watched_time(clock, replica):
    """Return the `WatchedTime` of a server that has no peers, and has led until now."""

    async def ask_majority():
        pass

    watched = WatchedTime(
        clock, replica, ask_majority=ask_majority, last_command=lambda: None
    )
    watched.note(Sighting(replica.applied_index(), clock.now_ns()))
    return watched


@contextmanager
def as_old_release():
    """Let an old state take writes, so that a test can store what an old release stored.

    The state machine applies the rules of the state's version. Raise the state afterwards.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("nodestate.model.versions.OLDEST_LIVE_VERSION", 0)
        yield


class FakeProposer:
    """A proposer that applies every command at once, unless a test says otherwise.

    Proposals wait while `gate` is clear. While `errors` is not empty, each proposal raises the next
    of them and applies nothing. `commands` lists the applied commands, and `keys` the idempotency
    key of each. As with the real proposer, an old state takes no command but `RaiseVersion`.
    """

    def __init__(self, replica, leadership=None):
        self.replica = replica
        self.leadership = leadership or FakeLeadership()
        self.leadership.applied_index = replica.applied_index
        replica.leadership = self.leadership
        self.commands = []
        self.errors = []
        self.keys = []
        self.gate = asyncio.Event()
        self.gate.set()

    async def propose(self, command, *, deadline_s, idempotency=None):
        assert deadline_s > 0
        await self.gate.wait()
        if self.errors:
            raise self.errors.pop(0)
        if self.leadership.leader_id is None:
            raise NoLeaderError("No cluster leader")
        version = self.replica.state().version
        if type(command) is not RaiseVersion and not is_live(
            version, is_caught_up=True
        ):
            raise BehindError(NOT_LIVE)
        if version < LATEST_VERSION:
            command = without_newer_fields(command, version)
        # A command that cannot be encoded must fail here, as it would in the real proposer.
        MSGPACK.encode(command)
        sequence = len(self.commands) + 1
        origin = Origin("server1", "fake", sequence)
        request = Request(origin, sequence, idempotency)
        outcome = self.replica.apply(command, request)
        self.commands.append(command)
        self.keys.append(idempotency)
        return outcome

    async def propose_as_leader(self, command, *, term, deadline_s):
        await self.gate.wait()
        status = self.leadership.status()
        if not status.is_leader or status.term != term:
            raise NoLeaderError("this server no longer leads")
        return await self.propose(command, deadline_s=deadline_s)


class FakeLeaderCalls:
    """A fake of the calls to the leader, answered in process by the function of `answer_with`."""

    def __init__(self):
        self.errors = []
        self.peer_metrics = {}
        self._answer = None

    async def ask_leader(self, question, *, deadline_s):
        if self.errors:
            raise self.errors.pop(0)
        if self._answer is None:
            raise NoLeaderError("No cluster leader")
        return await self._answer(question)

    def answer_with(self, answer):
        self._answer = answer

    async def ask_metrics(self, peer_id, *, deadline_s):
        if peer_id not in self.peer_metrics:
            raise NoLeaderError("No cluster leader")
        return self.peer_metrics[peer_id]


class FakeAdmin:
    """A fake of the cluster's administration, whose members are the fake leadership's servers.

    Changes take effect at once. `learners` has the ids of the servers without a vote, and
    `unhealthy` those of the unhealthy ones. While `errors` is not empty, each call that takes
    `deadline_s` raises the next of them and does nothing. A snapshot's content is `snapshot_bytes`,
    and reading it raises `read_errors` first. Saving a snapshot waits while `gate` is clear.
    """

    def __init__(self, replica, leadership):
        self.replica = replica
        self.leadership = leadership
        self.index = 1
        self.cluster_id = "cluster"
        self.learners = set()
        self.unhealthy = set()
        self.unreached = set()
        self.releases = {}
        self.in_dispute = False
        self.errors = []
        self.read_errors = []
        self.snapshot_bytes = b""
        self.gate = asyncio.Event()
        self.gate.set()

    def membership(self):
        leader_id = self.leadership.leader_id
        return Membership(
            index=self.index,
            cluster_id=self.cluster_id,
            members=tuple(
                Member(
                    server_id=server.server_id,
                    incarnation="",
                    peer_address=server.peer_address,
                    http_address=server.http_address,
                    is_voter=server.server_id not in self.learners,
                    is_leader=server.server_id == leader_id,
                    is_reached=server.server_id not in self.unreached,
                    release=self.releases.get(server.server_id, __version__),
                )
                for server in self.leadership.addresses
            ),
        )

    def log_ends(self):
        return LogEnds(
            last_index=self.replica.applied_index(), last_term=self.leadership.term
        )

    async def health(self, *, deadline_s):
        self._check(deadline_s)
        return tuple(
            MemberHealth(
                server_id=member.server_id,
                peer_address=member.peer_address,
                is_leader=member.is_leader,
                is_voter=member.is_voter,
                last_index=self.replica.applied_index(),
                last_term=self.leadership.term,
                contact_s=0.0 if member.is_leader else 0.05,
                is_healthy=member.server_id not in self.unhealthy,
                since_ns=START_NS,
            )
            for member in self.membership().members
        )

    async def add_server(self, server, *, deadline_s):
        self._check(deadline_s)
        others = self._without(server.server_id)
        if len(others) == len(self.leadership.addresses):
            self.learners.add(server.server_id)
        servers = sorted([*others, server], key=lambda one: one.server_id)
        return self._change(servers)

    async def remove_server(self, server_id, *, deadline_s):
        self._check(deadline_s)
        others = self._without(server_id)
        if len(others) == len(self.leadership.addresses):
            raise RequestError(f"{server_id} is not a member")
        self.learners.discard(server_id)
        return self._change(others)

    async def transfer_leadership(self, server_id, *, deadline_s):
        self._check(deadline_s)
        leader_id = self.leadership.leader_id
        voters = [one.server_id for one in self.membership().members if one.is_voter]
        others = [voter for voter in voters if voter != leader_id]
        chosen = server_id or next(iter(others), None)
        if chosen not in voters:
            raise RequestError(f"{chosen} has no vote")
        self.leadership.lose(chosen)
        return chosen

    async def save_snapshot(self, *, deadline_s):
        await self.gate.wait()
        self._check(deadline_s)
        index = self.replica.applied_index()
        return SavedSnapshot(
            index=index,
            term=self.leadership.term,
            name=f"{index}.snapshot",
            byte_count=len(self.snapshot_bytes),
        )

    async def read_snapshot(self, snapshot, offset, length):
        if self.read_errors:
            raise self.read_errors.pop(0)
        return self.snapshot_bytes[offset : offset + length]

    def _check(self, deadline_s):
        assert deadline_s > 0
        if self.errors:
            raise self.errors.pop(0)
        if self.leadership.leader_id is None:
            raise NoLeaderError("No cluster leader")

    def _without(self, server_id):
        servers = self.leadership.addresses
        return [server for server in servers if server.server_id != server_id]

    def _change(self, servers):
        self.leadership.addresses = servers
        self.index += 1
        return self.index


class FakeCounter:
    """A fake counter that keeps its totals in `counts`, by label."""

    def __init__(self):
        self.counts = {}

    def add(self, amount=1.0, label=""):
        self.counts[label] = self.counts.get(label, 0.0) + amount


class FakeTiming:
    """A fake timing metric that keeps every duration in `seconds`, by label."""

    def __init__(self):
        self.seconds = {}

    def observe(self, seconds, label=""):
        self.seconds.setdefault(label, []).append(seconds)


class FakeMetrics:
    """A fake metrics registry that keeps each declared metric by name, for a test to read."""

    def __init__(self):
        self.counters = {}
        self.timings = {}
        self.gauges = {}

    def counter(self, name, description, label=""):
        assert name.endswith("_total"), name
        assert name not in self.counters, name
        return self.counters.setdefault(name, FakeCounter())

    def timing(self, name, description, label=""):
        assert name.endswith("_seconds"), name
        assert name not in self.timings, name
        return self.timings.setdefault(name, FakeTiming())

    def gauge(self, name, description, read):
        assert name not in self.gauges, name
        self.gauges[name] = read

    def count(self, name, label=""):
        """Return a counter's value."""
        return self.counters[name].counts.get(label, 0.0)


class Terminal(io.StringIO):
    def isatty(self):
        return True


class Uncopied(dict):
    """A table that fails the test if it is copied as a whole."""

    def copy(self):
        raise AssertionError("the whole table is copied")


def lose_leader_after(monkeypatch, count):
    """Let every `FakeProposer` take `count` more commands in all, and then find no leader."""
    propose = FakeProposer.propose
    taken = []

    async def propose_or_fail(proposer, command, **options):
        if len(taken) == count:
            raise NoLeaderError("no leader")
        taken.append(command)
        return await propose(proposer, command, **options)

    monkeypatch.setattr(FakeProposer, "propose", propose_or_fail)


async def no_leader(*_, **__):
    """Stand in for a request to the leader, while there is none."""
    raise NoLeaderError("No cluster leader")
