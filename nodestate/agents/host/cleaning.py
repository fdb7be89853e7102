"""Keeps the machine in order: stops what no record claims, and removes finished allocations."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Final

import structlog

from nodestate.agents.agent import NodeAgent
from nodestate.agents.host.allocation import HostAllocation
from nodestate.agents.host.drivers.interface import Driver
from nodestate.agents.host.lifecycle.record import AllocationRecord
from nodestate.agents.host.machine import Machine
from nodestate.agents.host.record_file import FOLDER
from nodestate.agents.host.threads import READERS, WRITERS
from nodestate.errors import RpcError

FINISHED_KEPT_MAX: Final = 50
"""Finished allocations whose records and directories, and so their logs, are kept."""
STRAYS_WAIT_S_MAX: Final = 60.0
"""Longest wait of new work for the strays of other allocations, which may have its ports."""

log = structlog.get_logger()


class Strays:
    """Runs that the machine has, and that belong to no allocation under way."""

    def __init__(self, machine: Machine, is_claimed: Callable[[str], bool]) -> None:
        self._is_claimed = is_claimed
        self._found: dict[Driver, set[str] | None] = dict.fromkeys(
            machine.drivers.values()
        )
        """What is left of each driver's last listing; `None` before its first."""
        self._last_listed: dict[Driver, frozenset[str]] = {}
        self._silent = set(machine.drivers.values())
        self._stopping: dict[tuple[Driver, str], asyncio.Task[None]] = {}

    @property
    def are_known(self) -> bool:
        """Say whether every driver has listed its runs once: later runs are this agent's."""
        return None not in self._found.values()

    @property
    def are_none(self) -> bool:
        """Say whether every driver answers, and has no run."""
        return not self._silent and not any(self._found.values())

    def is_silent(self, driver: Driver) -> bool:
        """Say whether the driver's last listing has failed, or none has ended yet."""
        return driver in self._silent

    def include(self, id_: str) -> bool:
        return any(id_ in ids for ids in self._found.values() if ids)

    def forget(self, id_: str) -> None:
        for ids in filter(None, self._found.values()):
            ids.discard(id_)

    async def look(self, driver: Driver) -> None:
        try:
            ids = await driver.allocation_ids()
        except Exception as error:  # noqa: BLE001  healthy work goes on
            ids = None
            log.warning("runs not listed", error=repr(error))
        if ids is None:
            self._silent.add(driver)
        else:
            self._silent.discard(driver)
            self._last_listed[driver] = frozenset(ids)
        # A silent driver only puts a release off, so all that it has listed may still be there.
        if driver in self._last_listed:
            self._found[driver] = set(self._last_listed[driver])

    def stop(self, group: asyncio.TaskGroup) -> None:
        """Begin to stop those found; only once the servers have said what they want."""
        for driver, ids in self._found.items():
            if driver in self._silent:
                continue
            for id_ in sorted(ids or ()):
                if not self._is_claimed(id_) and (driver, id_) not in self._stopping:
                    self._stopping[driver, id_] = group.create_task(
                        self._release(driver, id_)
                    )

    async def until_stopped(self, id_: str = "") -> None:
        """Wait for the stops under way, of one allocation or of all."""
        if stops := [x for (_, own), x in self._stopping.items() if id_ in ("", own)]:
            await asyncio.wait(stops, timeout=None if id_ else STRAYS_WAIT_S_MAX)

    async def _release(self, driver: Driver, id_: str) -> None:
        log.info("stopping what no allocation claims", allocation=id_)
        try:
            await driver.release(id_)
        except Exception as error:  # noqa: BLE001  the next look finds it again
            log.warning("allocation not cleared", allocation=id_, error=repr(error))
        self.forget(id_)
        del self._stopping[driver, id_]


class Collector:
    """Removes the directories and records of finished allocations, oldest first."""

    def __init__(
        self,
        machine: Machine,
        agent: NodeAgent,
        allocations: dict[str, HostAllocation],
        running: Mapping[str, object],
    ) -> None:
        self._machine = machine
        self._agent = agent
        self._allocations = allocations
        self._running = running
        self._faults: dict[str, str] = {}
        self._one_removal = asyncio.Lock()
        self._removed_id = ""

    async def collect(self, left_behind_ids: Collection[str]) -> None:
        """Remove what the servers have forgotten, and all but the latest of the rest.

        Allocations of a cluster that the node has left do not count as forgotten. A restore
        may bring them back, and with them the need for their results and sticky disks.
        """
        works, machine = self._agent.machines, self._machine
        found = {
            *await READERS.run(machine.folders.ids),
            *await READERS.run(machine.store.names, FOLDER),
            *self._allocations,
        }
        finished = self._finished(found)
        # A removed node is sent no list, and reports these ends if it joins again.
        is_ready = self._agent.is_ready
        known = [
            id_
            for id_ in finished
            if id_ in works or id_ in left_behind_ids or not is_ready
        ]
        kept = set(known[-FINISHED_KEPT_MAX:])
        for id_ in finished:
            if id_ not in kept:
                await self._remove(id_, has_record=is_ready)

    async def make_room(self, needed_mb: int = 0, *, is_forced: bool = False) -> None:
        folders = self._machine.folders

        async def is_due() -> bool:
            return is_forced or await READERS.run(folders.is_short_of_room, needed_mb)

        if not await is_due():
            return
        for id_ in self._finished(set(await READERS.run(folders.ids))):
            if is_forced or (await is_due() and await folders.is_worth_removing(id_)):
                await self._remove(id_, is_due)

    async def remove(self, id_: str) -> None:
        """Remove one directory on request; `RpcError` says why not."""
        if not self._is_finished(id_):
            raise RpcError(
                "No such allocation on client, or allocation not eligible for GC"
            )
        await self._remove(id_)
        if id_ in self._faults:
            raise RpcError(self._faults[id_])

    async def until_removed(self, *ids: str) -> None:
        """Wait if one of these directories is being removed."""
        if self._removed_id in ids:
            async with self._one_removal:
                pass

    def predecessors(self, record: AllocationRecord) -> list[str]:
        """Return the allocations that one replaces, back to the latest that has begun."""
        ids: list[str] = []
        assignment = record.assignment
        while (id_ := assignment.previous_allocation) and id_ not in ids:
            ids.append(id_)
            # One that was lost before it arrived here has no record.
            own = self._allocations.get(id_)
            work = own or self._agent.machines.get(id_)
            if work and not (own and own.record.has_begun):
                assignment = work.assignment
        return ids

    def _finished(self, ids: set[str]) -> list[str]:
        """Return the oldest first, but last a sticky disk, which a successor may yet want."""

        def rank(id_: str) -> tuple[bool, bool, int, str]:
            work, own = self._agent.machines.get(id_), self._allocations.get(id_)
            is_awaited = bool(own and own.record.is_sticky) and id_ not in replaced
            # Until the servers have dated an end, the time is that of the start.
            is_new = work is not None and not work.is_settled
            return is_awaited, is_new, work.assignment.modify_time if work else 0, id_

        replaced = {
            one.assignment.previous_allocation for one in self._allocations.values()
        }
        return sorted(filter(self._is_finished, ids), key=rank)

    def _is_finished(self, id_: str) -> bool:
        id_ = id_.removesuffix(".new")  # a record that is being written
        work = self._allocations.get(id_) or self._agent.machines.get(id_)
        # Without a record, only the servers can say whether its tasks are still wanted.
        if id_ in self._running or not (work.is_over if work else self._agent.has_read):
            return False
        records = (self._allocations[one].record for one in self._running)
        return not any(
            not one.has_begun and one.is_sticky and id_ in self.predecessors(one)
            for one in records
        )

    async def _remove(
        self,
        id_: str,
        is_due: Callable[[], Awaitable[bool]] | None = None,
        *,
        has_record: bool = False,
    ) -> None:
        async with self._one_removal:
            if is_due and not await is_due():
                return  # another removal has made room
            if not self._is_finished(id_):
                return  # a restore has brought it back
            work, self._removed_id = self._agent.machines.get(id_), id_
            try:
                if has_record and (work is None or work.is_settled):
                    await WRITERS.finish(self._machine.store.remove, f"{FOLDER}/{id_}")
                    self._allocations.pop(id_, None)
                await self._machine.folders.remove(id_)
            except Exception as error:  # noqa: BLE001  the others are still removed
                if id_ not in self._faults:
                    log.warning(
                        "directory not removed", allocation=id_, error=str(error)
                    )
                self._faults[id_] = str(error)
            else:
                self._faults.pop(id_, None)
