"""A cluster of Raft engines in which nothing is delivered, synced or applied until a test asks."""

import random
from collections import defaultdict, deque
from types import SimpleNamespace

from nodestate.raft.core import Engine, EngineConfig, EnginePorts, Timeouts
from nodestate.raft.members import ConfigurationLog, initial_configuration
from nodestate.raft.messages import Formation
from nodestate.replication.formation import first_entry
from nodestate.storage.records import Entry, LogBase

TIMEOUTS = Timeouts(heartbeat_s=0.1, election_s_min=1.0, election_s_max=2.0)


class MemoryJournal:
    """A journal that is durable up to where a test synced it; a crash loses the rest."""

    def __init__(self):
        self._entries = []
        self._base = LogBase(0, 0)
        self._term = 0
        self._voted_for = None
        self._position = 0
        self._durable_position = 0
        self._durable_index = 0
        self._durable = ([], 0, None)

    def term(self):
        return self._term

    def voted_for(self):
        return self._voted_for

    def base_index(self):
        return self._base.index

    def first_index(self):
        return self._base.index + 1

    def last_index(self):
        return self._base.index + len(self._entries)

    def last_term(self):
        return self._entries[-1].term if self._entries else self._base.term

    def entry(self, index):
        offset = index - self._base.index - 1
        assert 0 <= offset < len(self._entries), index
        return self._entries[offset]

    def term_at(self, index):
        if index == self._base.index:
            return self._base.term
        return self.entry(index).term

    def entries_between(self, first, last):
        return [self.entry(index) for index in range(first, last + 1)]

    def entries_from(self, index, bytes_max):
        taken = []
        for entry in self._entries[index - self._base.index - 1 :]:
            bytes_max -= len(entry.body)
            if taken and bytes_max < 0:
                break
            taken.append(entry)
        return tuple(taken)

    def append(self, entry):
        assert entry.index == self.last_index() + 1
        self._entries.append(entry)
        self._position += 1

    def truncate_from(self, index):
        assert index > self._base.index
        del self._entries[index - self._base.index - 1 :]
        self._position += 1
        self._durable_index = min(self._durable_index, index - 1)

    def shorten(self, keep_from):
        """Drop the entries before `keep_from`, as after a snapshot."""
        base = LogBase(keep_from - 1, self.term_at(keep_from - 1))
        del self._entries[: keep_from - 1 - self._base.index]
        self._base = base

    def reset_to(self, base):
        """Drop all entries, and continue the log after the snapshot `base`."""
        self._entries.clear()
        self._base = base
        self._position += 1

    def set_hard_state(self, term, voted_for):
        self._term, self._voted_for = term, voted_for
        self._position += 1

    def position(self):
        return self._position

    def durable_position(self):
        return self._durable_position

    def durable_index(self):
        return max(self._durable_index, self._base.index)

    def sync(self):
        """Make the entries, the term and the vote durable."""
        self._durable_position = self._position
        self._durable_index = self.last_index()
        self._durable = (list(self._entries), self._term, self._voted_for)

    def after_crash(self):
        """Return the journal that a restart would find: only what was synced."""
        journal = MemoryJournal()
        entries, term, voted_for = self._durable
        journal._base = self._base
        for entry in entries:
            journal.append(entry)
        journal.set_hard_state(term, voted_for)
        journal.sync()
        return journal


class HandClock:
    """A clock that stands still until a test calls `advance`."""

    def __init__(self):
        self.now_s = -1000.0  # a monotonic clock's origin is arbitrary
        self.timers = {}

    def now_ns(self):
        return int(self.now_s * 1e9)

    def monotonic_s(self):
        return self.now_s

    async def sleep(self, seconds):
        raise AssertionError("the engine does not sleep")

    def call_later(self, seconds, callback):
        timer = object()
        self.timers[timer] = self.now_s + seconds, callback
        return SimpleNamespace(cancel=lambda: self.timers.pop(timer, None))

    def advance(self, seconds):
        self.now_s += seconds
        for timer, (at_s, callback) in list(self.timers.items()):
            if at_s <= self.now_s and self.timers.pop(timer, None):
                callback()


class NamedIds:
    """An id source with ids that count up, and jitter seeded by the server's name."""

    def __init__(self, name):
        self._count = 0
        self._random = random.Random(name)

    def new_id(self):
        self._count += 1
        return f"id{self._count}"

    def new_seed(self):
        return bytes(16)

    def jitter(self):
        return self._random.random()


class HandServer:
    """One Raft engine with its journal in memory, and the entries that it has applied."""

    def __init__(self, cluster, name, journal):
        self.cluster = cluster
        self.name = name
        self.journal = journal
        self.applied = []
        self.is_woken = False
        self.logger = RecordingLogger()
        self.needed_snapshots = []
        self.chunks = []
        self.snapshot_replies = []
        self.engine = Engine(
            EngineConfig(
                name,
                "i" + name,
                ConfigurationLog(1, initial_configuration(cluster.formation)),
                TIMEOUTS,
            ),
            EnginePorts(
                journal=journal,
                send=self._send,
                is_connected=lambda peer: (name, peer) in cluster.up,
                apply=self._apply,
                wake=self._wake,
                members_changed=lambda: None,
                installs=self,
                clock=cluster.clock,
                ids=NamedIds(name),
                logger=self.logger,
            ),
        )

    def _send(self, peer, message):
        if (self.name, peer) not in self.cluster.up:
            return False
        self.cluster.links[self.name, peer].append(message)
        return True

    def _wake(self):
        self.is_woken = True

    def _apply(self, index, body):
        self.applied.append(Entry(body, index, self.journal.term_at(index)))

    def need_snapshot(self, peer_id):
        self.needed_snapshots.append(peer_id)

    def on_chunk(self, leader_id, chunk):
        self.chunks.append((leader_id, chunk))

    def on_snapshot_reply(self, peer_id, reply):
        self.snapshot_replies.append((peer_id, reply))

    def bodies(self):
        """Return what was applied, without entry 1 and the no-ops."""
        return [entry.body for entry in self.applied if entry.body[0] == 0]

    def terms(self):
        """Return the terms of the log, from entry 1 on."""
        return [
            self.journal.term_at(index)
            for index in range(1, self.journal.last_index() + 1)
        ]

    def tick(self):
        self.is_woken = False
        self.engine.tick()

    def sync(self):
        """Make the journal durable, and tell the engine so."""
        self.journal.sync()
        self.engine.on_durable()

    def step(self):
        """Tick, sync, and tick again."""
        self.tick()
        self.sync()
        self.tick()

    def campaign(self):
        self.engine.campaign_at_once()
        self.step()

    def receive(self, sender, message):
        self.engine.deliver(sender, message)
        self.step()

    def propose(self, name, size=0):
        return self.engine.propose(b"\x00" + name.encode() + b"x" * size)[0]

    def match_index(self, peer):
        follower = self.engine.follower(peer)
        return follower[0]


class RecordingLogger:
    """A logger that keeps only each line's event name, in `lines`."""

    def __init__(self):
        self.lines = []

    def info(self, event, **_):
        self.lines.append(event)

    warning = error = critical = debug = info


class HandCluster:
    """Raft servers and the links between them, driven by hand. Each link keeps its order."""

    def __init__(self, names="ABC"):
        self.names = list(names)
        self.clock = HandClock()
        self.up = set()
        self.links = defaultdict(deque)
        members = tuple((name, "i" + name) for name in self.names)
        self.formation = formation = Formation("c", members)
        self.servers = {}
        for name in self.names:
            journal = MemoryJournal()
            journal.append(first_entry(formation))
            journal.set_hard_state(1, None)
            journal.sync()
            self.servers[name] = HandServer(self, name, journal)
        for name in self.names:
            for other in self.names:
                if name < other:
                    self.connect(name, other)

    def __getitem__(self, name):
        return self.servers[name]

    def connect(self, name, other):
        for pair in ((name, other), (other, name)):
            self.up.add(pair)
            if pair[0] in self.servers:
                self.servers[pair[0]].engine.on_connected(pair[1])

    def disconnect(self, name, other):
        for pair in ((name, other), (other, name)):
            self.up.discard(pair)
            self.links[pair].clear()
            if pair[0] in self.servers:
                self.servers[pair[0]].engine.on_disconnected(pair[1])

    def isolate(self, name):
        for other in self.names:
            if other != name:
                self.disconnect(name, other)

    def exchange(self, name, other):
        """Deliver the messages from `name` to `other`, and then those in the other direction."""
        self.deliver(name, other)
        self.deliver(other, name)

    def kill(self, name):
        """Kill a server: what it did not sync is gone."""
        self.isolate(name)
        self.killed = self.servers.pop(name)

    def add(self, name):
        """Start a server that is not among the founders; its log has only the first entry."""
        journal = MemoryJournal()
        journal.append(first_entry(self.formation))
        journal.sync()
        self.names.append(name)
        return self.restart(name, journal)

    def restart(self, name, journal):
        self.servers[name] = HandServer(self, name, journal)
        for other in self.servers:
            if other != name:
                self.connect(name, other)
        return self.servers[name]

    def waiting(self, sender, receiver):
        return list(self.links[sender, receiver])

    def deliver(self, sender, receiver, count=None):
        """Deliver the oldest messages of a link; the receiver acts, and syncs."""
        server = self.servers[receiver]
        link = self.links[sender, receiver]
        delivered = 0
        while link and (count is None or delivered < count):
            server.engine.deliver(sender, link.popleft())
            delivered += 1
        server.step()
        return delivered

    def drop(self, sender, receiver):
        """Discard the messages that wait on a link, and return their number. The link stays up."""
        count = len(self.links[sender, receiver])
        self.links[sender, receiver].clear()
        return count

    def beat(self, leader):
        """Advance the clock to the leader's next heartbeat, and let the leader act."""
        self.clock.advance(TIMEOUTS.heartbeat_s)
        leader.step()

    def elect(self, name):
        """Let a server win an election, and settle."""
        self.servers[name].engine.campaign_at_once()
        self.settle()
        assert self.servers[name].engine.is_leader()
        return self.servers[name]

    def settle(self, rounds=12):
        """Play `rounds` rounds of heartbeats, ticks and deliveries, for the cluster to settle."""
        for _ in range(rounds):
            for server in self.servers.values():
                if server.engine.is_leader():
                    self.beat(server)
                server.step()
            for sender, receiver in list(self.links):
                if receiver in self.servers:
                    self.deliver(sender, receiver)
