"""Runs a real history, with its file and its writing task, behind a fake replica."""

import asyncio
import random

from msgspec.structs import replace

from nodestate.config.settings import ServerConfig
from nodestate.history.file import FILE_NAME, HistoryFile
from nodestate.history.kinds import KINDS
from nodestate.history.reading import Wanted, When, reading
from nodestate.history.recorder import History
from tests.build import key
from tests.fakes import FakeClock, FakeMetrics, FakeReplica, settle
from tests.fsm.entries import register, registration
from tests.server.api.conftest import logger_into

SHOWN_TABLES = [table for table, kind in KINDS.items() if kind.word]


class Kept:
    """One server's history under test, with the fake replica that feeds it.

    `commands` lists the applied commands. `nodes_at` has the nodes after each entry, by index.
    """

    def __init__(self, directory, *, cluster_id="ours", clock=None, **settings):
        directory.mkdir(exist_ok=True)
        self.path = directory / FILE_NAME
        self.clock = clock or FakeClock()
        self.metrics, self.logs = FakeMetrics(), []
        self.replica = FakeReplica(first_index=1)
        self.history = History(
            ServerConfig(**{"history_free_bytes_min": 0, **settings}),
            HistoryFile(directory),
            clock=self.clock,
            metrics=self.metrics,
            logger=logger_into(self.logs),
        )
        self.history.cluster_id = cluster_id
        self.history.watched_now_ns = self.clock.now_ns
        self.commands, self.nodes_at, self._tasks = [], {0: {}}, []

    @property
    def index(self):
        return self.replica.applied_index()

    def start(self, snapshot=()):
        """Apply the commands in `snapshot` without recording them, and then start the history."""
        self.apply(*snapshot)
        self.replica.history = self.history
        self.history.begin(self.replica.state(), self.index)
        self.spawn(self.history.write_behind())
        self.spawn(self.history.pack_ahead())

    def spawn(self, coroutine):
        self._tasks.append(asyncio.create_task(coroutine))

    async def stop(self):
        """Stop without writing the buffered history; re-raise the exception of a failed task."""
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            if task.done():
                task.result()
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self.history.file.close()

    def apply(self, *commands):
        for command in commands:
            self.replica.apply(command)
            self.commands.append(command)
            self.nodes_at[self.index] = self.replica.state().nodes.copy()

    def change(self, count, *, byte_count=4):
        """Apply `count` changes to three nodes in turn, with random bytes that do not compress."""
        for _ in range(count):
            meta = {"noise": random.Random(self.index).randbytes(byte_count).hex()}
            command = register(registration(key(self.index % 3), meta=meta))
            self.apply(replace(command, at_ns=self.clock.now_ns()))

    async def write(self, chunk_count=1, *, count=5, byte_count=4):
        for _ in range(chunk_count):
            self.change(count, byte_count=byte_count)
            await self.history.save(self.index)

    async def rest(self, seconds=0.0):
        """Step the clock, and wait until no work on the file is under way."""
        await self.clock.step(seconds)
        while self.history._file_lock.locked():
            async with self.history._file_lock:
                pass
            await settle()

    async def page(self):
        async with reading(self.history, self.replica) as timeline:
            page, _ = await timeline.page(Wanted(tables=SHOWN_TABLES, count=10_000))
        return page

    async def indexes(self):
        return [entry.index for entry in reversed((await self.page()).entries)]

    async def check_from(self, first):
        """Check that each entry from `first` on is listed once, and past states can be rebuilt."""
        assert await self.indexes() == [*range(first, self.index + 1)]
        async with reading(self.history, self.replica) as timeline:
            for index in range(first - 1, self.index, 1 + self.index // 16):
                assert await timeline.index_at(When(index)) == index
                assert await timeline.records_at("nodes", index) == self.nodes_at[index]

    def events(self):
        return [line["event"] for line in self.logs]

    def count(self, name):
        return self.metrics.count(f"nodestate_history_{name}_total")

    def gauge(self, name):
        return self.metrics.gauges[f"nodestate_history_{name}"]()

    def disk_bytes(self):
        return sum(one.stat().st_size for one in self.path.parent.iterdir())
