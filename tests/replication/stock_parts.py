"""What the stock package does around the log, put back into our parts.

Files, snapshots, connections, proposals and applying: each function puts one fault back,
for a test that must fail with it (`faults.py`).
"""

import asyncio
import os
import pickle
import struct
from types import SimpleNamespace

import pysyncobj

from nodestate.errors import FormationError, JournalError, NodestateError, SnapshotError
from nodestate.fsm import requests
from nodestate.raft import entries
from nodestate.raft.messages import FrameReader
from nodestate.raft.pysyncobj import SyncObjBase
from nodestate.replication import replica as replicas, transport
from nodestate.replication.attempts import Appender, Attempt, PendingProposals
from nodestate.replication.proposer import LogProposer
from nodestate.replication.replica import Replica
from nodestate.replication.snapshot_transfer import SnapshotReceiver, SnapshotSender
from nodestate.replication.snapshotting import Compactor
from nodestate.replication.transport import PeerTransport
from nodestate.storage import disk as disks, journal, records
from nodestate.storage.journal import Journal, Recovered
from nodestate.storage.records import LogBase, RecordKind, encode_snapshot_mark
from nodestate.storage.snapshots import SnapshotStore
from nodestate.testing.simulated.disk import MemoryFile
from tests.build import new_state
from tests.replication import hostile

# Files


def write_the_log_anew(patch):
    """Clear the log, then add what is to be kept, one entry after the other (F4)."""

    async def compact(self, keep_from):
        kept = self.entries_from(keep_from, 1 << 40)
        self._base = LogBase(keep_from - 1, self.term_at(keep_from - 1))
        self._entries.clear()
        self._positions.clear()
        self._buffer_change(RecordKind.SNAPSHOT, encode_snapshot_mark(self._base))
        for entry in kept:
            self.append(entry)
            await asyncio.sleep(0)

    patch.setattr(Journal, "compact", compact)


def never_sync(patch):
    """Leave it to the system when to write (F5)."""

    async def write(self, offset, data, *, trailer=b"", note=None):
        self._write(offset, data)
        await self._disk.delay()
        self._write(offset + len(data), trailer)

    patch.setattr(MemoryFile, "write_and_sync", write)


def ask_for_no_checksum(patch):
    """Take any bytes of the right form for a record (F5)."""
    patch.setattr(records, "zlib", SimpleNamespace(crc32=lambda *_: 0))


def take_damage_for_the_end(patch):
    """Go on with what can be read: no term, no vote, no entries behind it (F6)."""
    patch.setattr(journal, "_check_segment", lambda *_: None)
    patch.setattr(journal, "_check_durable", lambda *_: None)


def take_a_lost_log_for_none(patch):
    """Begin anew where the log and the vote are gone (F6)."""
    load = replicas.load_identity

    def load_any(*arguments, has_log):
        try:
            return load(*arguments, has_log=has_log)
        except FormationError:
            return load(*arguments, has_log=not has_log)

    patch.setattr(replicas, "load_identity", load_any)


def count_in_32_bits(patch):
    """Have no room for a position beyond 4 Gi (F16)."""
    patch.setattr(records, "_HEADER", struct.Struct("<4sIIBII"))
    patch.setattr(records, "_CHECKED", struct.Struct("<QQIBII"))


def make_files_without_room(patch):
    """Make a file as long as wanted without asking for the room (F16)."""

    def allocate(path, bytes_allocated):
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT)
        os.truncate(descriptor, bytes_allocated)
        return descriptor

    patch.setattr(disks, "_allocate", allocate)


# Snapshots


def acknowledge_what_failed(patch):
    """Say that a snapshot is installed, whatever became of it (F7)."""
    answer = SnapshotReceiver._answer

    def say_yes(self, leader_id, chunk, count, **facts):
        if facts.get("reason"):
            count, facts = chunk.total_bytes, {"is_installed": True}
        answer(self, leader_id, chunk, count, **facts)

    patch.setattr(SnapshotReceiver, "_answer", say_yes)


def take_received_for_installed(patch):
    """Count a snapshot for a follower that has all of its bytes (F7)."""
    judge = SnapshotSender._handle_reply

    def believe(self, sending, reply):
        if reply.received_bytes == sending.info.byte_count:
            self._on_installed(sending.peer_id, sending.info.index)
        return judge(self, sending, reply)

    patch.setattr(SnapshotSender, "_handle_reply", believe)


def begin_empty(patch):
    """Serve an empty state where the snapshot cannot be read (F8)."""
    load, newest = SnapshotStore.load_now, SnapshotStore.newest

    def load_or_begin(self, info):
        try:
            return load(self, info)
        except SnapshotError:
            return new_state(version=0)

    def newest_or_none(self):
        try:
            return newest(self)
        except SnapshotError:
            return None

    patch.setattr(SnapshotStore, "load_now", load_or_begin)
    patch.setattr(SnapshotStore, "newest", newest_or_none)


def begin_without_what_is_gone(patch):
    """Begin with an empty log and state where the log does not begin at its start (F8)."""

    def present(names, _):
        return journal.present_segments(names)

    def begin_anew(self, snapshot):
        self.base = LogBase(0, 0)
        self.entries.clear()
        self.positions.clear()
        return ""

    patch.setattr(journal, "_segment_numbers", present)
    patch.setattr(Recovered, "settle_base", begin_anew)
    take_a_lost_log_for_none(patch)


def load_dumps_as_stock_does(patch):
    """Take any failure to load a dump for success (F7, F8)."""
    patch.delattr(SyncObjBase, "_SyncObj__loadDumpFile")


def try_again_at_once(patch):
    """Say nothing of a snapshot that failed, and try again with every entry (F17)."""
    patch.setattr(Compactor, "_put_off", lambda self, error: None)


def name_before_verifying(patch):
    """Give a snapshot its name before it was read back (F17)."""

    async def scan(self, read, wanted, use=None):
        return wanted

    patch.setattr(SnapshotStore, "_scan", scan)


def shorten_before_it_is_durable(patch):
    """Let go of the log when a snapshot is begun (F4)."""
    write = Compactor._write

    async def let_go_and_write(self, captured, *arguments):
        await self._let_go(captured.meta.index)
        await write(self, captured, *arguments)

    patch.setattr(Compactor, "_write", let_go_and_write)


def keep_no_tail(patch):
    """Let go of everything that a snapshot covers (F20)."""

    async def let_go(self, index):
        await self._journal.compact(index + 1)

    patch.setattr(Compactor, "_let_go", let_go)


def install_in_silence(patch):
    """Answer nothing while a snapshot is verified and loaded (F20)."""
    on_chunk = SnapshotReceiver.on_chunk

    def hear(self, leader_id, chunk):
        if not self._is_finishing(leader_id, chunk):
            on_chunk(self, leader_id, chunk)

    patch.setattr(SnapshotReceiver, "on_chunk", hear)


# Connections


def arm_pickle(patch):
    """Let the stock package read pickles (F10)."""
    for module in (pysyncobj.pickle, pysyncobj.journal):
        if hasattr(module, "loads"):
            patch.setattr(module, "loads", pickle.loads)


def unpickle_what_comes_in(patch):
    """Run what a stranger says first, and what is in an entry (F10)."""

    def decode(body):
        return hostile.unpickle(body[1:])

    patch.setattr(entries, "decode_body", decode)
    patch.setattr(FrameReader, "_decode", lambda self, body: hostile.unpickle(body))


def listen_to_old_connections(patch):
    """Forget a peer's older connection instead of ending it (F12)."""
    judge = PeerTransport.judge

    def forget_and_judge(self, link, hello):
        self._incoming.pop(hello.server_id, None)
        return judge(self, link, hello)

    patch.setattr(PeerTransport, "judge", forget_and_judge)


def buffer_without_end(patch):
    """Keep in memory whatever the other side does not take (F20)."""
    patch.setattr(transport, "WRITE_BUFFER_BYTES_MAX", 1 << 62)


# Proposals and applying


def wait_on_a_lost_connection(patch):
    """Wait on for an answer whose connection is gone (F13)."""
    patch.setattr(PendingProposals, "on_disconnected", lambda self, peer_id: None)


def wait_for_what_was_not_sent(patch):
    """Wait for an answer to what could not be sent (F13)."""
    submit = Appender.submit

    def pretend(self, attempt, body):
        submit(self, attempt, body)
        return True

    patch.setattr(Appender, "submit", pretend)


def believe_replies_alone(patch):
    """Know an own entry only by the place that the leader named (F13)."""
    resolve = PendingProposals.resolve

    def resolve_if_placed(self, origin, resolved):
        pending = self._pending.get(origin.sequence)
        attempt = None if pending is None else pending.attempt
        if attempt is None or attempt.index > 0:
            resolve(self, origin, resolved)

    patch.setattr(PendingProposals, "resolve", resolve_if_placed)


def apply_repeats(patch):
    """Know no request again (F13)."""
    patch.setattr(requests, "decide_request", lambda state, request: None)


def forget_who_waits_at_a_snapshot(patch):
    """Resolve nobody whose entry came with a snapshot (F13)."""
    patch.setattr(PendingProposals, "on_installed", lambda self, index, find: None)


def take_members_from_anybody(patch):
    """Append what a peer proposes, if it is of any kind at all (F22)."""
    patch.setattr(entries, "check_proposed", entries.decode_body)


def fail_with_the_caller(patch):
    """Let a caller that has gone break the applying of its entry (F9)."""
    patch.setattr(Attempt, "end", lambda self, ending: self.ending.set_result(ending))


def pass_over_what_fails(patch):
    """Go on behind an entry that cannot be applied (F9)."""
    apply = Replica._apply

    def apply_or_pass(self, index, body):
        try:
            apply(self, index, body)
        except JournalError:
            return

    patch.setattr(Replica, "_apply", apply_or_pass)


def try_for_ever(patch):
    """Log what a tick raises, and tick again (F14)."""
    tick = Replica._tick

    def tick_in_vain(self, engine):
        try:
            tick(self, engine)
        except NodestateError:
            return

    patch.setattr(Replica, "_tick", tick_in_vain)


def find_out_in_the_log(patch):
    """Propose what nobody has tried to decide (F14)."""
    patch.setattr(LogProposer, "_checked", lambda self, command: command)
