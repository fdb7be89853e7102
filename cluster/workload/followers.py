"""Clients that each keep a copy of a list of nodes or allocations up to date.

A follower asks only for the changes, with the query parameter `since`. A watcher reads the whole
list again, with a blocking query on `index`. Both kinds move between servers, pause, and lose
answers. They check nothing: `cluster.checkers.followers` compares their copies with the replayed
log.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from hashlib import blake2b
from random import Random
from typing import Final, NamedTuple
from urllib.parse import urlencode

import msgspec

from cluster.history import NEVER, Listing, Part
from cluster.scenario import Scenario
from cluster.stage import Stage
from nodestate.wire.work import CURSOR_HEADER, PARTIAL_HEADER

OPEN: Final = 'SchedulingEligibility == "eligible" and Status == "ready"'
LISTS: Final[Mapping[str, tuple[str, Mapping[str, str]]]] = {
    "all nodes": ("/v1/nodes", {}),
    "full nodes": ("/v1/nodes", {"fields": "*"}),
    "open nodes": ("/v1/nodes", {"filter": OPEN}),
    "ids of open nodes": ("/v1/nodes", {"filter": OPEN, "fields": "ID"}),
    "down nodes": ("/v1/nodes", {"filter": 'Status == "down"'}),
    "statuses": ("/v1/nodes", {"fields": "Status"}),
    "usage of open nodes": ("/v1/nodes", {"filter": OPEN, "fields": "Allocated"}),
    "running allocations": (
        "/v1/allocations",
        {"filter": 'ClientStatus == "running"', "fields": "DesiredStatus"},
    ),
}
FOLLOWED: Final = tuple(LISTS)[:-1]
"""The lists that followers use. The list of allocations does not support `since`."""
WATCHED: Final = tuple(LISTS)[2:]
"""The lists that watchers use. Only these lists can stay the same when their table changes."""
OF_ALLOCATIONS: Final = ("usage of open nodes", "running allocations")
OF_JOBS: Final = ("full nodes", *OF_ALLOCATIONS)
"""The lists that only a scenario with jobs uses. Without jobs there are no allocations, and the ids
of simulated nodes are not UUIDs."""
EACH_COUNT: Final = 3
"""How many followers, and how many watchers, a run has."""
WAITS_MS: Final = (0, 300, 1000, 1000)
PAUSES_S: Final = (0.01,) * 6 + (0.1, 0.3, 2.0)
MOVE_CHANCE: Final = 0.5
STALE_CHANCE: Final = 0.5
LOSS_CHANCE: Final = 0.1


class Got(NamedTuple):
    """A server's answer with status 200; `cluster.history.Listing` explains the two indexes."""

    headers: Mapping[str, str]
    body: bytes
    overdue_index: int = 0
    floor_index: int = NEVER


Get = Callable[[str, str, str], Awaitable[Got | None]]
"""Reads a list, given a server, a path and a query; returns `None` if the server cannot answer."""


class _Entry(msgspec.Struct):
    id: str = msgspec.field(name="ID")
    is_removed: bool = msgspec.field(name="Removed", default=False)


def describe(entries: Iterable[bytes]) -> str:
    """Return a count and a hash of the entries, such as `2 entries 5f…`; order is ignored."""
    ordered = sorted(entries)
    digest = blake2b(b",".join(ordered), digest_size=8).hexdigest()
    return f"{len(ordered)} entries {digest}"


@contextmanager
def following(stage: Stage, get: Get, scenario: Scenario) -> Iterator[None]:
    """Run followers and watchers during the `with` block, if the scenario has `Part.FOLLOWERS`."""
    seed = scenario.seed
    rng = Random(f"{seed}/followers")  # noqa: S311  it has to be repeatable
    unfit = () if scenario.has_jobs else OF_JOBS
    tasks = [
        stage.begin(_keep_copy(stage, get, name, seed, has_since=has_since))
        for has_since, names in ((True, FOLLOWED), (False, WATCHED))
        for name in rng.sample([one for one in names if one not in unfit], EACH_COUNT)
        if Part.FOLLOWERS in scenario.parts
    ]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()


async def _keep_copy(
    stage: Stage, get: Get, name: str, seed: int, *, has_since: bool
) -> None:
    rng = Random(f"{seed}/{name}/{has_since}")  # noqa: S311  as above
    path, parameters = LISTS[name]
    copy: dict[str, bytes] = {}
    index, cursor, last_server, server = 0, "0", "", rng.choice(stage.names)
    while True:
        await asyncio.sleep(rng.choice(PAUSES_S))
        if rng.random() < MOVE_CHANCE:
            server = rng.choice(stage.names)
        wait_ms = rng.choice(WAITS_MS if has_since else WAITS_MS[1:])
        query = {
            **parameters,
            **({"since": cursor} if has_since else {"index": str(index)}),
            **({"wait": f"{wait_ms}ms"} if wait_ms else {}),
            **({"stale": "true"} if rng.random() < STALE_CHANCE else {}),
        }
        called_ns = stage.now()
        got = await get(server, path, urlencode(query))
        if got is None:
            continue
        is_partial, removed_count = PARTIAL_HEADER in got.headers, 0
        after = dict(copy) if is_partial else {}
        for raw in msgspec.json.decode(got.body, type=list[msgspec.Raw]):
            entry = msgspec.json.decode(raw, type=_Entry)
            if entry.is_removed:
                removed_count += after.pop(entry.id, None) is not None
            else:
                after[entry.id] = bytes(raw)
        listing = Listing(
            name=name,
            has_since=has_since,
            server=server,
            last_server=last_server,
            asked_index=index,
            wait_ms=wait_ms,
            called_ns=called_ns,
            returned_ns=stage.now(),
            index=int(got.headers["X-Nomad-Index"]),
            seen=describe(after.values()),
            is_partial=is_partial,
            removed_count=removed_count,
            overdue_index=got.overdue_index,
            floor_index=got.floor_index,
        )
        stage.note(listing)
        # A watcher ignores an answer whose index is older than its copy. A follower makes no such
        # check, because `since` has to be safe without it.
        if rng.random() >= LOSS_CHANCE and (has_since or listing.index >= index):
            copy, index, last_server = after, listing.index, server
            cursor = got.headers.get(CURSOR_HEADER, "")
