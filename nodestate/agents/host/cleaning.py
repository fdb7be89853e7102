"""Cleans up the machine: stops runs that no allocation owns, and removes finished allocations."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Final

import structlog
from msgspec.structs import replace

from nodestate.agents.agent import NodeAgent
from nodestate.agents.host.allocation import HostAllocation
from nodestate.agents.host.disk_pages import RemovedError, reason_of
from nodestate.agents.host.drivers.interface import Driver
from nodestate.agents.host.handovers import HandedOverError, Handovers, Heirs
from nodestate.agents.host.known_servers import KnownServers
from nodestate.agents.host.lending import LentDisks
from nodestate.agents.host.lineage import ANCESTORS_KEPT_MAX, Lineage
from nodestate.agents.host.machine import Machine
from nodestate.agents.host.record_file import FOLDER
from nodestate.agents.host.threads import READERS, WRITERS
from nodestate.clock import Clock
from nodestate.errors import RpcError
from nodestate.model.allocation import RUN
from nodestate.model.text import NANOSECONDS
from nodestate.wire.disk_faults import DiskFault
from nodestate.wire.nodes import DiskPage

FINISHED_KEPT_MAX: Final = 50
"""How many finished allocations keep their records and directories, and so their logs."""
UNDONE_KEPT_NS: Final = 7 * 24 * 3600 * NANOSECONDS
"""How long an operator has to go on with a `migrate` disk that a restore has left behind. For as
long, the record of a handover is kept."""
STRAYS_WAIT_S_MAX: Final = 60.0
"""How long a new allocation waits at most for strays of other allocations to stop. They may hold
its ports."""

log = structlog.get_logger()


class Strays:
    """Finds and stops strays: processes and containers that no running allocation owns."""

    def __init__(self, machine: Machine, is_claimed: Callable[[str], bool]) -> None:
        self._is_claimed = is_claimed
        self._found: dict[Driver, set[str] | None] = dict.fromkeys(
            machine.drivers.values()
        )
        """By driver, the ids of the allocations that it last listed, except those cleared away
        since. The value is `None` until the driver has listed its runs once."""
        self._last_listed: dict[Driver, frozenset[str]] = {}
        self._silent = set(machine.drivers.values())
        self._stopping: dict[tuple[Driver, str], asyncio.Task[None]] = {}

    @property
    def are_known(self) -> bool:
        """Say whether every driver has listed its runs once; any later run is this agent's own."""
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
        # A driver that does not answer only postpones a release, so all the runs of its last
        # listing may still be there.
        if driver in self._last_listed:
            self._found[driver] = set(self._last_listed[driver])

    def stop(self, group: asyncio.TaskGroup, *, keeps_exits: bool) -> None:
        """Begin to stop the strays found so far.

        Set `keeps_exits` unless the servers have listed the node's work. If an allocation's record
        is damaged, an ended run is the only proof that its task must not run again.
        """
        for driver, ids in self._found.items():
            if driver in self._silent:
                continue
            for id_ in sorted(ids or ()):
                if not self._is_claimed(id_) and (driver, id_) not in self._stopping:
                    self._stopping[driver, id_] = group.create_task(
                        self._release(driver, id_, keeps_exits=keeps_exits)
                    )

    async def until_stopped(self, id_: str = "") -> None:
        """Wait for the stops under way, of one allocation or of all."""
        if stops := [x for (_, own), x in self._stopping.items() if id_ in ("", own)]:
            await asyncio.wait(stops, timeout=None if id_ else STRAYS_WAIT_S_MAX)

    async def _release(self, driver: Driver, id_: str, *, keeps_exits: bool) -> None:
        log.info("stopping what no allocation claims", allocation=id_)
        try:
            await driver.release(id_, keeps_exits=keeps_exits)
        except Exception as error:  # noqa: BLE001  the next look finds it again
            log.warning("allocation not cleared", allocation=id_, error=repr(error))
        if not keeps_exits:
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
        known_servers: KnownServers,
        lent: LentDisks,
        clock: Clock,
    ) -> None:
        self._lent = lent
        self.handovers = Handovers(allocations, machine.folders)
        self._clock = clock
        self._machine = machine
        self._agent = agent
        self._allocations = allocations
        self._running = running
        self._known_servers = known_servers
        self._faults: dict[str, str] = {}
        self._one_removal = asyncio.Lock()
        self._removed_id = ""

    async def collect(self) -> None:
        """Remove finished allocations: those that the servers forgot, and the oldest of the rest.

        Of those others, the latest `FINISHED_KEPT_MAX` are kept. Allocations with a sticky disk,
        and those of a cluster that the node has left, are not removed just for being forgotten: a
        snapshot restore may bring back the need for their data and results.
        """
        works, machine = self._agent.machines, self._machine
        directories = set(await READERS.run(machine.folders.ids))
        found = {
            *directories,
            *await READERS.run(machine.store.names, FOLDER),
            *self._allocations,
        }
        if len(found) > FINISHED_KEPT_MAX:
            await self._lent.review(self._lendable())
        # Nothing counts as forgotten unless the node is ready. A removed node is sent no list of
        # allocations, and must report their ends if it joins again.
        is_ready = self._agent.is_ready
        left_behind_ids = self._known_servers.left_behind_ids
        forgotten = found.difference(works, left_behind_ids) if is_ready else set()
        lineage = Lineage(self._allocations, works)
        disks = set(filter(lineage.is_sticky, directories))
        # Forgotten sticky disks are ranked by age alone. Otherwise the disks of purged jobs would
        # fill all `FINISHED_KEPT_MAX` places for ever.
        finished = self._finished(found, by_age=forgotten)
        known = [id_ for id_ in finished if id_ in disks or id_ not in forgotten]
        removed = set(finished).difference(known[-FINISHED_KEPT_MAX:])
        handed = {
            id_
            for id_, one in self._allocations.items()
            if one.record.taker and self._is_recent(one.record.finished_ns)
        }
        links = handed | {
            ancestor
            for id_ in (disks - removed) | handed
            for ancestor in lineage.ancestors(id_)[:ANCESTORS_KEPT_MAX]
        }
        for id_ in finished:
            if id_ in removed and (id_ in directories or id_ not in links):
                await self._remove(id_, has_record=is_ready and id_ not in links)

    async def collect_all(self) -> None:
        """Remove all finished allocations' directories, then the records that nothing needs.

        A record holds its job's secrets, but still stays while the servers know the allocation.
        Without the record, finished batch work would run again after a snapshot restore.
        """
        await self._lent.review(self._lendable())
        for id_ in self._finished(set(await READERS.run(self._machine.folders.ids))):
            await self._remove(id_)
        await self.collect()

    async def make_room(self, needed_mb: int = 0) -> None:
        folders = self._machine.folders

        async def is_due() -> bool:
            return await READERS.run(folders.is_short_of_room, needed_mb)

        if not await is_due():
            return
        await self._lent.review(self._lendable())
        for id_ in self._finished(set(await READERS.run(folders.ids))):
            if await is_due() and await folders.is_worth_removing(id_):
                await self._remove(id_, is_due)

    async def remove(self, id_: str) -> None:
        """Remove one finished allocation's directory on request; `RpcError` says why not."""
        await self._lent.review(self._lendable() & {id_})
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

    async def lend(
        self,
        ids: tuple[str, ...],
        tasks: tuple[str, ...],
        number: int,
        offset: int = 0,
        limit: int = 0,
        heirs: Heirs = Heirs(),  # noqa: B008  it cannot change
    ) -> DiskPage:
        """Return a page of these allocations' disk for another node, and keep the disk for more."""
        works = self._agent.machines
        if not all(id_ in works for id_ in ids):
            return DiskFault.NOT_KNOWN.page(may_pass=True)
        # After a restore, the disk may be with a successor that the servers have forgotten.
        lineage = Lineage(self._allocations, works)
        later = [one for one in lineage.later_sources(ids[-1]) if one not in ids]
        sources = [*ids, *later]
        if not all(map(self._has_ended, sources)):
            return DiskFault.NOT_STOPPED.page(may_pass=True)
        self._lent.note_asked(ids)
        await self.until_removed(*sources)
        latest_id = lineage.latest(reversed(sources))
        try:
            sources = await self.handovers.usable(sources, latest_id, heirs)
            if self._faults.keys() & sources:
                return DiskFault.REMOVED_IN_PART.page()
            page = await self._lent.page(sources, tasks, number, offset, limit)
        except HandedOverError as error:
            refusal = DiskFault.HANDED_OVER.page(str(error))
            return replace(refusal, taker_id=error.taker_id)
        except RemovedError:
            return DiskFault.REMOVED.page()
        except (OSError, ValueError) as error:
            return DiskFault.OTHER.page(reason_of(error), may_pass=True)
        if not self._lent.is_sent(sources[-1]):
            return page
        await self.handovers.record(sources, heirs)
        return replace(page, earlier_ids=lineage.earlier_ids(latest_id))

    async def usable(self, sources: Sequence[str], latest_id: str) -> list[str]:
        """Return the sources that an allocation here may inherit, or raise `HandedOverError`."""
        await self.until_removed(*sources)
        try:
            return await self.handovers.usable(sources, latest_id)
        except HandedOverError:
            # The servers need the old copy again, although they had once said otherwise.
            self._lent.note_asked([x for x in sources if self.handovers.taker_of(x)])
            raise

    def is_lending(self) -> bool:
        """Say whether another node copies a disk from here, or is about to."""
        replaced_ids = self._replaced_ids()
        for id_ in self._lendable():
            transition = self._agent.machines[id_].assignment.desired_transition
            was_moved = bool(transition and transition.migrate)
            if self._lent.is_busy(id_, was_moved=was_moved and id_ not in replaced_ids):
                return True
        return False

    def _finished(self, ids: set[str], by_age: Collection[str] = ()) -> list[str]:
        """Return the finished allocations among `ids` in the order of removal, the oldest first.

        Allocations whose sticky disk a successor may still want come last, unless they are in
        `by_age`. Those whose disk is about to be taken over are left out.
        """

        def rank(id_: str) -> tuple[bool, bool, int, str]:
            work, own = self._agent.machines.get(id_), self._allocations.get(id_)
            is_awaited = bool(own and own.record.is_sticky) and id_ not in unawaited
            if work is None:
                return is_awaited, False, own.record.finished_ns if own else 0, id_
            # Until the servers have recorded the end, `modify_time` is that of the start.
            return is_awaited, not work.is_settled, work.assignment.modify_time, id_

        unawaited = self._replaced_ids().union(by_age)
        return sorted(filter(self._has_ended, ids - self._claimed_ids()), key=rank)

    def _replaced_ids(self) -> set[str]:
        """Return the ids of allocations that have a successor here which the servers still list.

        A snapshot restore may have made the servers forget a successor.
        """
        return {
            one.record.assignment.previous_allocation
            for id_, one in self._allocations.items()
            if id_ in self._agent.machines
        }

    def _is_finished(self, id_: str) -> bool:
        return self._has_ended(id_) and id_ not in self._claimed_ids()

    def _has_ended(self, id_: str) -> bool:
        id_ = id_.removesuffix(".new")  # a record that is being written
        work = self._allocations.get(id_) or self._agent.machines.get(id_)
        # Without a record, only the servers can say whether its tasks are still wanted.
        is_over = work.is_over if work else self._agent.has_read
        return is_over and id_ not in self._running

    def _claimed_ids(self) -> set[str]:
        """Return the allocations whose sticky disks are about to be taken over."""
        works = self._agent.machines
        lineage = Lineage(self._allocations, works)
        sticky = set(filter(lineage.is_sticky, self._allocations))
        claimed = set() if self._agent.has_answer.is_set() else set(sticky)
        for id_ in sticky.intersection(self._running):
            if not self._allocations[id_].record.has_run_here:
                claimed.update(lineage.disk_sources(id_))
        # A restored allocation that has ended here is replaced only once the servers know that.
        forgotten = sticky.difference(works)
        related = {x for id_ in forgotten for x in lineage.ancestors(id_)} | sticky
        for id_ in related.intersection(works) - self._replaced_ids():
            if works[id_].is_over and works[id_].assignment.desired_status == RUN:
                claimed.update(forgotten.intersection(lineage.disk_sources(id_)))
        for id_ in filter(self._lent.is_needed, self._lendable()):
            claimed.update([id_], forgotten.intersection(lineage.later_sources(id_)))
        for id_ in forgotten:
            record = self._allocations[id_].record
            if record.migrates and self._is_recent(record.abandoned_ns):
                claimed.add(id_)
        return claimed

    def _is_recent(self, at_ns: int) -> bool:
        return at_ns > 0 and self._clock.now_ns() < at_ns + UNDONE_KEPT_NS

    def _lendable(self) -> set[str]:
        """Return the finished allocations whose disks another node may want.

        The servers ask for no disk of an allocation that they have forgotten.
        """
        migrating = {id_ for id_, x in self._allocations.items() if x.record.migrates}
        wanted = migrating | self._lent.asked_ids()
        return set(filter(self._has_ended, wanted.intersection(self._agent.machines)))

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
            self._lent.forget(id_)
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
                self.handovers.note_removed(id_)
