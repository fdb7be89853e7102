"""Holds an allocation's current record, saves each change, and wakes whoever waits for a change.

A task never runs again once its end is known to a server or is in the synced record. That guarantee
has two gaps:

- If the agent dies between recording a stop signal and sending it, the task may run again even if
  it finishes meanwhile. A silent driver makes that time long.
- If the disk refuses every attempt, the next agent has an older record. Until a server answers,
  that agent may start a task that has ended. If the record lacks a stop signal, that agent also
  counts the task's exit code 0 as success.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

import structlog

from nodestate.agents.host.lifecycle import inputs
from nodestate.agents.host.lifecycle.record import (
    AllocationRecord,
    Now,
    broken_invariants,
)
from nodestate.agents.host.record_file import RecordFile
from nodestate.clock import Clock
from nodestate.errors import system_reason

RETRY_S: Final = 1.0
SAVE_S_MAX: Final = 5.0
"""After this long a save counts as stalled. Signals and reports then go ahead without the save, but
starts still wait for it."""

log = structlog.get_logger()


def now_on(clock: Clock) -> Now:
    return Now(clock.monotonic_s(), clock.now_ns())


class Recorder:
    """Holds one allocation's record, and saves it in the background after each change.

    `version` counts the changes of `record`. All changes made during one save are written together
    by the next save.
    """

    def __init__(
        self, record: AllocationRecord, file: RecordFile, clock: Clock
    ) -> None:
        self.record = record
        self.version = 0
        self.news = asyncio.Event()
        """An event that the next `wake` sets, and then replaces with a new one."""
        self.fault = ""
        """Why the latest save has failed."""
        self.is_stalled = False
        """Whether the save under way has taken over `SAVE_S_MAX`."""
        self.save_began_s = 0.0
        self._file = file
        self._one_save = asyncio.Lock()
        self._clock = clock
        self._tried_version = self._known_version = -1

    def now(self) -> Now:
        return now_on(self._clock)

    def put(self, record: AllocationRecord) -> None:
        if record == self.record:
            return
        for name, task in record.tasks.items():
            logged = self.record.tasks[name].state.events or ()
            for event in () if task.state.events is logged else task.state.events or ():
                if event not in logged:
                    log.info(
                        "task event",
                        **record.assignment.job_in_logs,
                        allocation=record.assignment.id,
                        task=name,
                        type=event.type,
                        message=event.display_message,
                    )
        if (broken := broken_invariants(record)) and not broken_invariants(self.record):
            log.error(
                "defect of the agent", allocation=record.assignment.id, record=broken
            )
        self.record = record
        self.version += 1
        self.wake()

    def probe_disk(self) -> None:
        """Find out whether the disk hangs by saving the record again, unless a save is due."""
        if self._tried_version == self.version:
            self.version += 1
            self.wake()

    def wake(self) -> None:
        """Make every waiting `until` test its condition again."""
        self.news.set()
        self.news = asyncio.Event()

    async def until(
        self, is_so: Callable[[], bool], wait_s_max: float = math.inf
    ) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(None if wait_s_max == math.inf else wait_s_max):
                while not is_so():
                    await self.news.wait()

    async def until_saved(self, *, unless: Callable[[], bool]) -> None:
        """Wait until a save of the present record has been tried, or until `unless()` is true.

        If the save has failed, `fault` says why.
        """
        version = self.version
        await self.until(lambda: self._tried_version >= version or unless())

    async def until_saved_or_stalled(
        self, wait_s_max: float, on_wake: Callable[[], None] = lambda: None
    ) -> None:
        """Wait until a save of the present record has been tried, or the disk is stalled.

        So a disk that hangs delays a stop only once, and not at each of its steps. `on_wake` is
        called at each wake-up during the wait.
        """
        version = self.version

        def may_go_on() -> bool:
            on_wake()
            return self._tried_version >= version or self.is_stalled

        await self.until(may_go_on, wait_s_max)

    async def until_known(self) -> None:
        """Wait until the present record is on disk, or has been reported to a server.

        The wait also ends if saving fails and no report can be expected, because the agent is
        ending or the servers have forgotten the allocation.
        """
        version = self.version

        def is_known() -> bool:
            is_alone = self.record.is_interrupted or self.record.dropped_s is not None
            return self._known_version >= version or (is_alone and bool(self.fault))

        await self.until(is_known)

    def note_reported(self, version: int) -> None:
        if version > self._known_version:
            self._known_version = version
            self.wake()

    @asynccontextmanager
    async def saving(self) -> AsyncIterator[None]:
        task = asyncio.create_task(self._keep_saving())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])

    async def _keep_saving(self) -> None:
        while True:
            wait_s_max = RETRY_S if self.fault else math.inf
            await self.until(lambda: self._tried_version < self.version, wait_s_max)
            await self.save()

    async def save(self) -> None:
        """Try once to save the record; `fault` says whether that has failed."""
        version = self.version
        self.save_began_s = self._clock.monotonic_s()
        stall = self._clock.call_later(SAVE_S_MAX, self._note_stall)
        try:
            async with self._one_save:
                await self._file.save(self.record, self.now())
        except Exception as error:  # noqa: BLE001  stops must go on without the disk
            fault = (
                system_reason(error)
                if isinstance(error, OSError)
                else type(error).__name__
            )
            if not self.fault:
                id_ = self.record.assignment.id
                log.warning("record not saved", allocation=id_, error=fault)
            self.fault = fault
        else:
            self.fault = ""
            self._known_version = max(self._known_version, version)
        finally:
            stall.cancel()
        if self.is_stalled:
            log.info("the disk answers again", allocation=self.record.assignment.id)
        self.is_stalled = False
        self._tried_version = version
        self.wake()

    def _note_stall(self) -> None:
        log.warning("waiting for the disk", allocation=self.record.assignment.id)
        self.is_stalled = True
        self.put(inputs.stalled(self.record, self.now()))
        self.wake()
