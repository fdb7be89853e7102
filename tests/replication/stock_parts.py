"""Patches that put stock PySyncObj's faults back into our code around the Raft engine.

They concern files, snapshots, connections, proposals and applying. Each function puts one fault
back, for a test that must fail with it. `faults.py` pairs them with the tests, and
`docs/internals/raft.md` describes the faults by their numbers.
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
from nodestate.storage import disk as disks, journal_recovery, records
from nodestate.storage.journal import Journal
from nodestate.storage.journal_recovery import Recovered
from nodestate.storage.records import LogBase, RecordKind, encode_snapshot_mark
from nodestate.storage.snapshots import SnapshotStore
from nodestate.testing.simulated.disk import MemoryFile
from tests.build import new_state
from tests.replication import hostile

# Files


def write_the_log_anew(patch):
    """Compact by clearing the log, and then appending the kept entries one by one (F4)."""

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
    """Write without a sync, and so leave it to the system when data reaches the disk (F5)."""

    async def write(self, offset, data, *, trailer=b"", note=None):
        self._write(offset, data)
        await self._disk.delay()
        self._write(offset + len(data), trailer)

    patch.setattr(MemoryFile, "write_and_sync", write)


def ask_for_no_checksum(patch):
    """Accept any well-formed record, without checking its checksum (F5)."""
    patch.setattr(records, "zlib", SimpleNamespace(crc32=lambda *_: 0))


def take_damage_for_the_end(patch):
    """Take damage in the journal for its end, and lose the term, vote and entries after it (F6)."""
    patch.setattr(journal_recovery, "_check_segment", lambda *_: None)
    patch.setattr(journal_recovery, "_check_durable", lambda *_: None)


def take_a_lost_log_for_none(patch):
    """Start as a new server when the log and the vote are gone, but the identity is not (F6)."""
    load = replicas.load_identity

    def load_any(*arguments, has_log):
        try:
            return load(*arguments, has_log=has_log)
        except FormationError:
            return load(*arguments, has_log=not has_log)

    patch.setattr(replicas, "load_identity", load_any)


def count_in_32_bits(patch):
    """Encode a record's position in 32 bits, so that none beyond 4 Gi fits (F16)."""
    patch.setattr(records, "_HEADER", struct.Struct("<4sIIBII"))
    patch.setattr(records, "_CHECKED", struct.Struct("<QQIBII"))


def make_files_without_room(patch):
    """Create a file at its full length without reserving the disk space (F16)."""

    def allocate(directory, name, bytes_allocated):
        descriptor = directory.open(name, os.O_RDWR | os.O_CREAT)
        os.truncate(descriptor, bytes_allocated)
        return descriptor

    patch.setattr(disks, "_allocate", allocate)


# Snapshots


def acknowledge_what_failed(patch):
    """Report a snapshot as installed even if the install failed (F7)."""
    answer = SnapshotReceiver._answer

    def say_yes(self, leader_id, chunk, count, **facts):
        if facts.get("reason"):
            count, facts = chunk.total_bytes, {"is_installed": True}
        answer(self, leader_id, chunk, count, **facts)

    patch.setattr(SnapshotReceiver, "_answer", say_yes)


def take_received_for_installed(patch):
    """Count a snapshot as installed once the follower has received all its bytes (F7)."""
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
    """Start with an empty log and state when the beginning of the log is missing (F8)."""

    def present(names, _):
        return records.present_segments(names)

    def begin_anew(self, snapshot):
        self.base = LogBase(0, 0)
        self.entries.clear()
        self.positions.clear()
        return ""

    patch.setattr(journal_recovery, "_segment_numbers", present)
    patch.setattr(Recovered, "settle_base", begin_anew)
    take_a_lost_log_for_none(patch)


def load_dumps_as_stock_does(patch):
    """Take any failure to load a dump for success (F7, F8)."""
    patch.delattr(SyncObjBase, "_SyncObj__loadDumpFile")


def try_again_at_once(patch):
    """Do not report a failed snapshot, and try again with every entry (F17)."""
    patch.setattr(Compactor, "_put_off", lambda self, error: None)


def name_before_verifying(patch):
    """Give a snapshot file its final name without reading it back first (F17)."""

    async def scan(self, read, wanted, use=None):
        return wanted

    patch.setattr(SnapshotStore, "_scan", scan)


def shorten_before_it_is_durable(patch):
    """Compact the log when a snapshot is begun, before the snapshot is durable (F4)."""
    write = Compactor._write

    async def let_go_and_write(self, captured, *arguments):
        await self._let_go(captured.meta.index)
        await write(self, captured, *arguments)

    patch.setattr(Compactor, "_write", let_go_and_write)


def keep_no_tail(patch):
    """Drop every entry that a snapshot covers, and keep no tail for slow followers (F20)."""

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
    """Let PySyncObj load pickles again (F10)."""
    for module in (pysyncobj.pickle, pysyncobj.journal):
        if hasattr(module, "loads"):
            patch.setattr(module, "loads", pickle.loads)


def unpickle_what_comes_in(patch):
    """Unpickle the frames that a connection receives, and the bodies of entries (F10)."""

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
    """Remove the limit on the bytes that are buffered for a peer that does not read (F20)."""
    patch.setattr(transport, "WRITE_BUFFER_BYTES_MAX", 1 << 62)


# Proposals and applying


def wait_on_a_lost_connection(patch):
    """Keep waiting for a proposal's answer after its connection is lost (F13)."""
    patch.setattr(PendingProposals, "on_disconnected", lambda self, peer_id: None)


def wait_for_what_was_not_sent(patch):
    """Wait for the answer to a proposal that could not be sent (F13)."""
    submit = Appender.submit

    def pretend(self, attempt, body):
        submit(self, attempt, body)
        return True

    patch.setattr(Appender, "submit", pretend)


def believe_replies_alone(patch):
    """Recognise a proposal's entry only after the leader's reply has named its index (F13)."""
    resolve = PendingProposals.resolve

    def resolve_if_placed(self, origin, resolved):
        pending = self._pending.get(origin.sequence)
        attempt = None if pending is None else pending.attempt
        if attempt is None or attempt.index > 0:
            resolve(self, origin, resolved)

    patch.setattr(PendingProposals, "resolve", resolve_if_placed)


def apply_repeats(patch):
    """Recognise no repeated request, so that a command in the log twice is applied twice (F13)."""
    patch.setattr(requests, "decide_request", lambda state, request: None)


def forget_who_waits_at_a_snapshot(patch):
    """Leave a proposal unanswered if its entry arrives within a snapshot (F13)."""
    patch.setattr(PendingProposals, "on_installed", lambda self, index, find: None)


def take_members_from_anybody(patch):
    """Append any decodable entry that a peer proposes, even a membership change (F22)."""
    patch.setattr(entries, "check_proposed", entries.decode_body)


def fail_with_the_caller(patch):
    """Let a caller that was cancelled break the applying of its entry (F9)."""
    patch.setattr(Attempt, "end", lambda self, ending: self.ending.set_result(ending))


def pass_over_what_fails(patch):
    """Skip an entry that cannot be applied, and go on with the next (F9)."""
    apply = Replica._apply

    def apply_or_pass(self, index, body):
        try:
            apply(self, index, body)
        except JournalError:
            return

    patch.setattr(Replica, "_apply", apply_or_pass)


def try_for_ever(patch):
    """Swallow what a tick raises, and tick again (F14)."""
    tick = Replica._tick

    def tick_in_vain(self, engine):
        try:
            tick(self, engine)
        except NodestateError:
            return

    patch.setattr(Replica, "_tick", tick_in_vain)


def find_out_in_the_log(patch):
    """Propose a command without first checking that the state machine can decide it (F14)."""
    patch.setattr(LogProposer, "_checked", lambda self, command: command)
