"""The current record of an allocation: saves each change, and wakes whoever waits for one.

A task never runs again once a server or the synced record knows of its end. There are two gaps:

- If the agent ends between recording a restart and sending its signal, the task runs again even
  if it finishes meanwhile.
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
"""After this long a save counts as stalled. Signals and reports go on then; starts wait."""

log = structlog.get_logger()


def now_on(clock: Clock) -> Now:
    return Now(clock.monotonic_s(), clock.now_ns())


class Recorder:
    """`version` counts the changes of `record`. Those during a save share the next save."""

    def __init__(
        self, record: AllocationRecord, file: RecordFile, clock: Clock
    ) -> None:
        self.record = record
        self.version = 0
        self.news = asyncio.Event()
        """Set at the next `wake`, and then replaced."""
        self.fault = ""
        """Why the latest save has failed."""
        self.is_stalled = False
        """Whether the save under way has taken over `SAVE_S_MAX`."""
        self.save_began_s = 0.0
        self._file = file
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
        """Save the record again unless a save is due: only a save finds the disk stalled."""
        if self._tried_version == self.version:
            self.version += 1
            self.wake()

    def wake(self) -> None:
        """Have every `until` look again."""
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
        """Return when the present record is synced, or `fault` says why it is not."""
        version = self.version
        await self.until(lambda: self._tried_version >= version or unless())

    async def until_saved_or_stalled(
        self, wait_s_max: float, on_wake: Callable[[], None]
    ) -> None:
        """Wait for a disk that hangs only once, and not again at each step of a stop."""
        version = self.version

        def may_go_on() -> bool:
            on_wake()
            return self._tried_version >= version or self.is_stalled

        await self.until(may_go_on, wait_s_max)

    async def until_known(self) -> None:
        """Return when the disk or a server has the present record, or no server will."""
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
        """Try once; others call this only outside `saving`."""
        version = self.version
        self.save_began_s = self._clock.monotonic_s()
        stall = self._clock.call_later(SAVE_S_MAX, self._note_stall)
        try:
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
