"""A server's data directory in memory, which a test writes step by step as a server would."""

from itertools import count

from nodestate.fsm import machine
from nodestate.fsm.snapshot import encode_pieces
from nodestate.model.command import PurgeNodes, RaiseVersion, SetEligibility
from nodestate.model.outcome import Origin
from nodestate.model.versions import LATEST_VERSION
from nodestate.ports import DirectoryIdentity
from nodestate.raft import entries as bodies
from nodestate.storage.applied import AppliedFile
from nodestate.storage.identity import IDENTITY_FILE, encode_identity
from nodestate.storage.records import Entry, LogBase
from nodestate.storage.snapshot_format import (
    SnapshotEncoder,
    SnapshotMeta,
    snapshot_name,
)
from nodestate.testing.simulated.disk import MemoryDisk
from tests.build import external_node, key, new_state, register_external
from tests.replication.journals import append_all, open_journal

_SEQUENCES = count(1)


def body_of(command, **envelope):
    origin = Origin("server1", "boot", next(_SEQUENCES))
    return bodies.encode_command(origin, command, floor=1, **envelope)


def register(*numbers, **fields):
    return register_external(*(external_node(one, **fields) for one in numbers))


def close_node(number):
    return SetEligibility(at_ns=0, key=key(number), eligibility="ineligible", seed=b"s")


def purge(number):
    return PurgeNodes(at_ns=0, keys=(key(number),), seed=b"s")


def logged(first_index, term, *commands):
    """Return entries of one term for these commands; bytes are taken as a ready-made body."""
    return [
        Entry(one if isinstance(one, bytes) else body_of(one), index, term)
        for index, one in enumerate(commands, first_index)
    ]


NOOP = bodies.NOOP_BODY
START = logged(1, 2, NOOP, RaiseVersion(at_ns=0, version=LATEST_VERSION), register(1))
"""Three log entries to start from: a no-op, a version raise, and registering `machine-1`."""


def registrations(first_index, last_index, term=2):
    """Return entries that each register the node whose number is the entry's index."""
    numbers = range(first_index, last_index + 1)
    return logged(first_index, term, *map(register, numbers))


class Server:
    def __init__(self, name="server1", *, incarnation="first", cluster_id="c"):
        self.disk = MemoryDisk()
        self.identity = DirectoryIdentity(name, incarnation, cluster_id)
        self.disk.replace_file(IDENTITY_FILE, encode_identity(self.identity))
        self.journal = open_journal(self.disk)
        self._applied = AppliedFile(self.disk, incarnation)

    async def store(self, entries):
        """Write entries, in place of those that the log has from their first index on."""
        self.journal.truncate_from(entries[0].index)
        append_all(self.journal, entries)
        await self.sync()

    async def apply(self, entries):
        await self.store(entries)
        self.mark(entries[-1].index, entries[-1].term)

    def mark(self, index, term):
        self._applied.record(index, term)

    async def sync(self):
        # Call the writer's rounds directly: each test would have to end a writer's task.
        while self.journal.durable_position() < self.journal.position():
            await self.journal._write_round()

    def save_snapshot(self, log):
        """Save the state after the entries `log`, which begin at 1; return the file's name."""
        state = new_state(version=0)
        for entry in log:
            body = bodies.decode_body(entry.body)
            if isinstance(body, bodies.Envelope):
                machine.apply(state, entry.index, body.command, body.request())
        index, term = log[-1].index, log[-1].term
        meta = SnapshotMeta(index=index, term=term, cluster_id=self.identity.cluster_id)
        encoder = SnapshotEncoder()
        content = encoder.opening(meta)
        content += encoder.frame([piece for piece in encode_pieces(state) if piece])
        name = snapshot_name(index, term)
        self.disk.replace_file(name, content + encoder.footer())
        return name

    async def compact(self, log):
        self.save_snapshot(log)
        await self.journal.compact(log[-1].index + 1)

    async def install(self, log):
        self.save_snapshot(log)
        self.journal.reset_to(LogBase(log[-1].index, log[-1].term))
        await self.sync()
        self.mark(log[-1].index, log[-1].term)

    def copy_to(self, path):
        """Write the files to a real directory, in place, so that open files show the change."""
        path.mkdir(exist_ok=True)
        for name in self.disk.names():
            (path / name).write_bytes(self.disk.read_file(name))
        return path


async def three_servers(log=START):
    servers = [Server(f"server{number}") for number in (1, 2, 3)]
    for server in servers:
        await server.apply(log)
    return servers
