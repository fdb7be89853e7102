"""The node's copy of the service registry, limited to the services that were asked for here.

One blocking query watches all those services. The copy is saved on disk, and answers while no
server does.
"""

import asyncio
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from typing import Final, NamedTuple

import msgspec
import structlog
from msgspec import UNSET
from msgspec.structs import replace

from nodestate.agents.host.machine import Store
from nodestate.agents.host.names.sparing import Sparing
from nodestate.agents.identities import Identity
from nodestate.agents.links import HttpLink
from nodestate.agents.servers import Servers
from nodestate.clock import Backoff, Clock
from nodestate.errors import NodestateError, UnreachableError
from nodestate.model.conditions import UNREACHABLE
from nodestate.model.job import DEFAULT_NAMESPACE
from nodestate.model.service import (
    CRITICAL,
    DISCONNECTED,
    PENDING,
    STOPPING,
    WARNING,
    ServiceInstance,
    as_heard,
)
from nodestate.wire.services import (
    NAMES_MAX,
    FoundInstance,
    FoundName,
    ServiceStub,
    lookup_name,
)
from nodestate.wire.waits import WATCH_WAIT_S

SAVED_NAME: Final = "services"
"""The file of the saved copy. It has JSON in zlib's format, for the sake of zlib's checksum: damage
must be noticed, since an instance without `Health` counts as healthy."""
ANSWER_S_MAX: Final = 2.0
"""How long a reader waits for the servers. Resolvers ask again after 5 s."""
WATCH_S: Final = 15.0
"""How long the blocking query waits. It is short because, without a WebSocket, a hung server is
noticed only when an answer is overdue."""
FLEET_QUERIES_PER_S: Final = 20
"""The target rate of blocking queries from all nodes together. In a large fleet each query waits
longer, up to `WATCH_WAIT_S`, to cost the servers less."""
WATCH_S_MIN: Final = 0.5
"""How long a blocking query runs before a new name may restart it. Otherwise a flood of new names
would hold back all changes."""
PAUSE_S: Final = 0.1
FETCH_PAUSE_S: Final = 0.01
REFUSED_S_MAX: Final = 10.0
BACK_S_MAX: Final = 10.0
SAVE_EVERY_S: Final = 1.0
RENEW_S: Final = 60.0
UNASKED_S_MAX: Final = 86_400.0
UNASKED_EMPTY_S_MAX: Final = 600.0
NAME_BYTES_MAX: Final = 255
OWN_ALLOCATIONS_MAX: Final = 4_096

_WITHDRAWN: Final = (WARNING, CRITICAL, STOPPING)
_NOTHING: Final = FoundName()


log = structlog.get_logger()


class Known[T](NamedTuple):
    """The result of a read, with an index that rises when the result changes.

    The index is this node's own counter, and not an index of the servers.
    """

    index: int  # type: ignore[assignment]  # hides the tuple's method
    value: tuple[T, ...]


class _Own(NamedTuple):
    """What the node knows of one of its allocations; see `Catalog.note_own`."""

    statuses: Mapping[str, str]
    unknown_prefixes: tuple[str, ...]


_UNKNOWN: Final = _Own({}, ("",))


@dataclass(slots=True)
class _Entry:
    asked_s: float
    found: FoundName | None = None
    server_index: int = 0
    own_ids: frozenset[str] = frozenset()
    shown: FoundName = _NOTHING
    """`found`, with the health that the node knows of its own allocations."""
    index: int = 0


class Catalog:
    """The node's cache of service instances, which watches each name that has been read.

    A read raises `UnreachableError` if its name is new and no server answers in time.
    """

    def __init__(
        self,
        servers: Servers[HttpLink],
        node: Identity,
        store: Store,
        namespaces: Sequence[str] = (),
        *,
        clock: Clock,
    ) -> None:
        self.named_namespaces = tuple(dict.fromkeys(namespaces))
        self.namespaces = self.named_namespaces or (DEFAULT_NAMESPACE,)
        self._servers = servers.apart()
        self._node = node
        self._store = store
        self._clock = clock
        self._entries: dict[str, _Entry] = {}
        self._own: dict[str, _Own] = {}
        self._failed: dict[str, str] = {}
        """By instance id, the bad statuses that the previous agent saved for instances on this
        node. It may have reported them to no server."""
        self._index = clock.now_ns() // 1_000_000  # above the previous agent's
        self._fault = ""
        self._watch_s = WATCH_S
        self._sparing = Sparing()
        self._changed = asyncio.Event()
        self._to_fetch = asyncio.Event()
        self._to_watch = asyncio.Event()
        self._to_save = asyncio.Event()
        self._load()
        self.has_heard = not self._entries
        """Whether the servers have confirmed the entries that the previous agent saved, if any."""
        self._saved_from_s = clock.monotonic_s() + ANSWER_S_MAX / 2

    # Reads

    def known_instances(
        self, name: str, namespaces: Sequence[str] = ()
    ) -> Known[FoundInstance] | None:
        """Return a service's instances, of any health, or `None` if they are not known yet."""
        if not (name.isprintable() and 0 < len(name.encode()) <= NAME_BYTES_MAX):
            return Known(1, ())
        if not (entries := self._ask_for(name, namespaces)):
            return None
        instances = chain.from_iterable(one.shown.instances for one in entries)
        return Known(max(one.index for one in entries), tuple(instances))

    async def instances(
        self, name: str, namespaces: Sequence[str] = ()
    ) -> Known[FoundInstance]:
        return await self._until_known(lambda: self.known_instances(name, namespaces))

    async def services(self, namespaces: Sequence[str] = ()) -> Known[ServiceStub]:
        entries = await self._until_known(lambda: self._ask_for("", namespaces))
        tags: dict[str, set[str]] = {}
        for stub in chain.from_iterable(one.shown.services for one in entries):
            tags.setdefault(stub.service_name, set()).update(stub.tags)
        stubs = (
            ServiceStub(service_name=name, tags=tuple(sorted(tags[name])))
            for name in sorted(tags)
        )
        return Known(max(one.index for one in entries), tuple(stubs))

    async def are_alone(self, namespace: str, own: Sequence[ServiceInstance]) -> bool:
        """Say whether it is certain that no other instance can take the requests of those in `own`.

        The servers are asked, since the copy may be old. An instance that is pending or unreachable
        may serve in a moment, and so counts as able to take them.
        """
        names = {
            lookup_name(one, instance.service_name): 0
            for one in (namespace, *self.named_namespaces)
            for instance in own
        }
        if not names:
            return False
        try:
            answer = await self._servers.ask(
                self._node.number,
                lambda link: link.look_up(self._node, names, WATCH_S_MIN),
            )
        except NodestateError:
            return False
        if names.keys() - answer.names.keys():
            return False
        own_ids = {one.id for one in own}
        return all(
            one.id in own_ids or one.health in (CRITICAL, STOPPING)
            for found in answer.names.values()
            for one in found.instances
        )

    async def until_changed(self, wait_s: float = RENEW_S) -> None:
        """Wait for any change. The caller then reads again, which keeps its names watched."""
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self._changed.wait()

    async def _until_known[T](self, read: Callable[[], T | None]) -> T:
        end_s = self._clock.monotonic_s() + ANSWER_S_MAX
        while (known := read()) is None:
            if (left_s := end_s - self._clock.monotonic_s()) <= 0:
                raise UnreachableError(self._fault or "no server has answered")
            await self.until_changed(left_s)
        return known

    def _ask_for(self, name: str, namespaces: Sequence[str]) -> list[_Entry] | None:
        now_s, entries = self._clock.monotonic_s(), []
        for namespace in namespaces or self.namespaces:
            key = lookup_name(namespace, name)
            if key not in self._entries:
                if len(self._entries) >= NAMES_MAX:
                    del self._entries[min(self._entries, key=self._expiry_s)]
                self._entries[key] = _Entry(now_s)
                self._to_fetch.set()
            self._entries[key].asked_s = now_s
            entries.append(self._entries[key])
        # Saved entries may be days old. So just after the start, give the servers and the drivers a
        # moment to correct them.
        own = (self._own.get(id_, _UNKNOWN) for x in entries for id_ in x.own_ids)
        is_early = now_s < self._saved_from_s and (
            not self.has_heard or any(one.unknown_prefixes for one in own)
        )
        return None if is_early or any(x.found is None for x in entries) else entries

    def _expiry_s(self, key: str) -> float:
        """Return when a name is dropped unless it is read again.

        Names without instances expire sooner, so that mistyped names displace no real service.
        """
        entry = self._entries[key]
        is_empty = entry.shown == _NOTHING
        return entry.asked_s + (UNASKED_EMPTY_S_MAX if is_empty else UNASKED_S_MAX)

    # Changes

    def note_own(
        self,
        allocation_id: str,
        statuses: Mapping[str, str],
        unknown_prefixes: tuple[str, ...] = (),
    ) -> None:
        """Note the check status of each instance that an allocation on this node still offers.

        Its other instances count as stopping, unless their ids begin with one of
        `unknown_prefixes`: the node does not know yet whether it offers those.
        """
        self._own.pop(allocation_id, None)
        self._own[allocation_id] = _Own(statuses, unknown_prefixes)
        for id_, status in statuses.items():
            if status != PENDING:
                self._failed.pop(id_, None)
        if len(self._own) > OWN_ALLOCATIONS_MAX:
            del self._own[next(iter(self._own))]
        for entry in self._entries.values():
            if entry.found is not None and allocation_id in entry.own_ids:
                self._put(entry, entry.found)
                self._wake_readers()  # some may wait out the head start

    def _put(self, entry: _Entry, found: FoundName) -> None:
        served_ids = {one.id for one in entry.shown.instances if one.is_healthy}
        instances = (self._as_seen(one, served_ids) for one in found.instances)
        if entry.found is not None:
            instances = (self._unless_stale(one, served_ids) for one in instances)
        shown = replace(found, instances=tuple(instances))
        if entry.found is None or shown != entry.shown:
            self._index += 1
            entry.shown, entry.index = shown, self._index
            self._to_save.set()
            self._wake_readers()
        entry.found = found
        entry.own_ids = frozenset(
            one.alloc_id for one in found.instances if one.node_id == self._node.node_id
        )

    def _as_seen(self, one: FoundInstance, served_ids: set[str]) -> FoundInstance:
        may_follow = self._sparing.spares(one.modify_index)
        is_unheard = one.unheard or one.health == UNREACHABLE
        if is_unheard and may_follow and one.id in served_ids:
            one = replace(as_heard(one), unheard=UNSET)
        own = self._own.get(one.alloc_id, _UNKNOWN)
        is_unknown = one.id.startswith(own.unknown_prefixes)
        status = own.statuses.get(one.id, PENDING if is_unknown else STOPPING)
        if status == PENDING:
            status = self._failed.get(one.id, PENDING)
        is_cut_off = one.health == DISCONNECTED and status not in _WITHDRAWN
        if status == PENDING or one.health == STOPPING or is_cut_off or one.withheld:
            return one
        return replace(one, health=status, unheard=UNSET)

    def _unless_stale(self, one: FoundInstance, served_ids: set[str]) -> FoundInstance:
        """Withhold an instance on this node that turns healthy while its allocation is unknown.

        Only this node reports its health. So a snapshot restore has brought the instance back, and
        the allocation's record is lost.
        """
        is_unknown = one.node_id == self._node.node_id and one.alloc_id not in self._own
        is_stale = is_unknown and one.is_healthy and one.id not in served_ids
        return replace(one, health=STOPPING) if is_stale else one

    def _wake_readers(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    # The servers

    async def run(self) -> None:
        self._saved_from_s = self._clock.monotonic_s() + ANSWER_S_MAX / 2
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._fetch())
                group.create_task(self._watch())
                while True:
                    await self._to_save.wait()
                    await self._save()
                    await self._clock.sleep(SAVE_EVERY_S)
        finally:
            await self.flush()

    async def _fetch(self) -> None:
        while True:
            await self._to_fetch.wait()
            self._to_fetch.clear()
            await self._look_up(are_new=True)
            self._to_watch.set()
            await self._clock.sleep(FETCH_PAUSE_S)

    async def _watch(self) -> None:
        async def until_outdated() -> None:
            await self._clock.sleep(WATCH_S_MIN)
            await self._to_watch.wait()

        while True:
            self._to_watch.clear()
            if all(one.found is None for one in self._entries.values()):
                await self._to_watch.wait()
                continue
            async with asyncio.TaskGroup() as group:
                rivals = [
                    group.create_task(self._look_up(are_new=False)),
                    group.create_task(until_outdated()),
                ]
                await asyncio.wait(rivals, return_when=asyncio.FIRST_COMPLETED)
                for one in rivals:
                    one.cancel()
            now_s = self._clock.monotonic_s()
            for key in [one for one in self._entries if self._expiry_s(one) < now_s]:
                del self._entries[key]
                self._to_save.set()
            await self._servers.pause(PAUSE_S)

    async def _look_up(self, *, are_new: bool) -> None:
        """Fetch the new names, or wait for a change of known names; retry until it succeeds."""
        backoff = Backoff(PAUSE_S, REFUSED_S_MAX)
        while True:
            try:
                await self._servers.ask(
                    self._node.number,
                    lambda link: self._ask(link, are_new=are_new),
                    is_urgent=True,
                )
            except NodestateError as error:
                if str(error) != self._fault:
                    log.warning("services not read", error=str(error))
                self._fault = str(error)
                await self._servers.pause(backoff.next_pause_s())
            else:
                self._fault = ""
                return

    async def _ask(self, link: HttpLink, *, are_new: bool) -> None:
        asked = {
            key: one
            for key, one in self._entries.items()
            if (one.found is None) == are_new
        }
        indexes = {key: one.server_index for key, one in asked.items()}
        asked_leave_count = self._leave_count()
        usual_s = self._watch_s if all(indexes.values()) else WATCH_S_MIN
        now_s = self._clock.monotonic_s()
        wait_s = max(
            self._sparing.wait_s(usual_s, asked_leave_count, now_s), WATCH_S_MIN
        )
        try:
            answer = await link.look_up(self._node, indexes, wait_s)
        except NodestateError:
            for entry in asked.values():  # a recovered cluster has other indexes
                entry.server_index = 0
            raise
        share_s = answer.node_count / FLEET_QUERIES_PER_S
        self._watch_s = min(max(WATCH_S, share_s), WATCH_WAIT_S)
        now_s = self._clock.monotonic_s()
        views = self._servers.views.values()
        is_sparing_over = self._sparing.note_answer(
            answer.index,
            now_s,
            asked_leave_count=asked_leave_count,
            leave_count=self._leave_count(),
            is_long_back=all(
                x.has_home and now_s - x.back_s >= BACK_S_MAX for x in views
            ),
            # When sparing ends, all known names are read anew, which a query for new names cannot
            # do.
            may_end=not are_new,
        )
        for key, entry in asked.items():
            entry.server_index = 0 if is_sparing_over else answer.index
            if key in answer.names:
                self._put(entry, answer.names[key])
        if not (are_new or self.has_heard):
            self.has_heard = True
            self._wake_readers()

    def _leave_count(self) -> int:
        return sum(one.leave_count for one in self._servers.views.values())

    # The disk

    def _load(self) -> None:
        try:
            packed = self._store.read(SAVED_NAME)
            content = zlib.decompress(packed) if packed else b"{}"
            saved = msgspec.json.decode(content, type=dict[str, FoundName])
        except (OSError, ValueError, zlib.error, msgspec.DecodeError) as error:
            log.warning("saved services not read", error=str(error))
            return
        for key, found in saved.items():
            for one in found.instances:
                if one.node_id == self._node.node_id and one.health in _WITHDRAWN:
                    self._failed[one.id] = str(one.health)
            self._entries[key] = _Entry(self._clock.monotonic_s())
            self._put(self._entries[key], found)
        self._to_save.clear()

    async def flush(self) -> None:
        if self._to_save.is_set():
            await self._save()

    async def _save(self) -> None:
        self._to_save.clear()
        shown = {key: one.shown for key, one in self._entries.items() if one.found}
        try:
            await self._store.replace(
                SAVED_NAME, zlib.compress(msgspec.json.encode(shown), 0)
            )
        except OSError:
            self._to_save.set()  # the node's own check reports a full disk
        except asyncio.CancelledError:
            self._to_save.set()
            raise
