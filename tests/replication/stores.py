"""A fake snapshot store in memory, whose steps a test can hold up or fail."""

import asyncio
import hashlib

from nodestate.errors import JournalError, SnapshotError
from nodestate.storage.snapshot_format import SnapshotMeta
from nodestate.storage.snapshots import SnapshotInfo
from tests.build import new_state

BYTES_MAX = 1 << 30
DIGEST_BYTES = 32


def meta(index, term=1):
    return SnapshotMeta(index=index, term=term, configuration=b"members")


def snapshot(index, *, term=1, byte_count=1000):
    return SnapshotInfo(
        index=index,
        term=term,
        configuration=b"members",
        configuration_index=1,
        cluster_id="c",
        byte_count=byte_count,
        name=f"snapshot-{index}",
    )


def content(index, byte_count):
    """Return the bytes of a fake snapshot file of `byte_count` bytes, ending in a checksum."""
    text = f"{index},".encode()
    body = (text * (byte_count // len(text) + 1))[: byte_count - DIGEST_BYTES]
    return body + hashlib.sha256(body).digest()


class Interruptible:
    """A mixin for fakes whose steps a test can `hold` or `fail`, through the hooks in `before`."""

    def fail(self, step, error):
        async def raise_it():
            raise error

        self.before[step] = raise_it

    def hold(self, step):
        event = asyncio.Event()
        self.before[step] = event.wait
        return event


class FakeStore(Interruptible):
    """A fake snapshot store that keeps its files in memory, and lists in `steps` what it did."""

    def __init__(self):
        self.files = {}
        self.staged = []
        self.steps = []
        self.before = {}

    def put(self, index, byte_count, *, term=1):
        info = snapshot(index, term=term, byte_count=byte_count)
        self.files[info] = content(index, byte_count)
        return info

    def remove(self, info):
        del self.files[info]

    async def reach(self, step):
        self.steps.append(step)
        await asyncio.sleep(0)
        if step in self.before:
            await self.before[step]()

    def newest(self):
        return max(self.files, key=lambda info: info.index, default=None)

    async def read_piece(self, info, offset, length):
        await self.reach("read")
        if info not in self.files:
            raise JournalError(f"cannot open {info.name}")
        return self.files[info][offset : offset + length]

    def receive(self, index, term, byte_count):
        if byte_count > BYTES_MAX:
            raise SnapshotError(f"snapshot of {byte_count} bytes is too large")
        return FakeReceiving(self, index, term)


class FakeReceiving:
    """A snapshot that is being received; the store lists it only after `finish`."""

    def __init__(self, store, index, term):
        self._store = store
        self._index = index
        self._term = term
        self._data = b""
        store.staged.append(self)

    async def add(self, offset, data):
        assert offset == len(self._data)
        await self._store.reach("add")
        self._data += data

    async def finish(self):
        await self._store.reach("verify")
        body, digest = self._data[:-DIGEST_BYTES], self._data[-DIGEST_BYTES:]
        if hashlib.sha256(body).digest() != digest:
            raise SnapshotError("checksum differs")
        await self._store.reach("load")
        state = new_state()
        state.indexes["nodes"] = self._index
        await self._store.reach("keep")
        info = snapshot(self._index, term=self._term, byte_count=len(self._data))
        self._store.files[info] = self._data
        self._store.staged.remove(self)
        return info, state

    def abandon(self):
        if self in self._store.staged:
            self._store.staged.remove(self)
