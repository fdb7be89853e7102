"""Disk faults: calls that fail while a server runs, and damaged files that it finds at its start.

The parameter `place` is any integer. It chooses a file, and a bit, byte or sector in that file,
each modulo the number that there are.
"""

import asyncio
import errno
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import ExitStack
from typing import Any, Final, Literal

from cluster.faults.catalogue import Act, fault
from cluster.faults.processes import allow_to_die
from cluster.inside.orders import JOURNAL, Action, DiskOrder, Effect
from cluster.stage import Count

SECTOR_BYTES: Final = 512
HANGING_MS: Final = 30_000
"""How long syncs hang before a power loss, so that there are unsynced writes to lose."""
HANGING_S: Final = 0.3
"""How long real servers run with hanging syncs before a power loss. They must acknowledge nothing
in that time."""
GROWTH_S: Final = 1.0
"""How long a full disk waits for a file that must grow, before it fails every write."""


def slow_syncs(act: Act, by_ms: int, file: str = "") -> DiskOrder:
    action, effect = Action.SYNC, Effect.DELAY
    return DiskOrder(
        order_id=act.name, action=action, effect=effect, delay_ms=by_ms, file=file
    )


def _order(act: Act, action: Action, effect: Effect, **how: Any) -> dict[str, Count]:
    """Give an order to each target, and return how often each has met it."""
    order_id = f"{act.name}-{action}"
    order = DiskOrder(order_id=order_id, action=action, effect=effect, **how)
    what = "died in a write" if effect is Effect.TEAR else "met it"
    if effect is not Effect.DELAY:
        act.excuse(*act.targets)
    return {
        name: act.keep(act.stage.ordered(name, order), f"{name} {what}")
        for name in act.targets
    }


@fault(23)
async def fill_disk(act: Act) -> AsyncIterator[None]:
    """Leave no room on a disk: a write fails if its file must grow, and after a second any write.

    The journal's files are allocated ahead, so in a small scenario none grows. A file system that
    copies on write needs room to overwrite them too.
    """
    action, effect = Action.WRITE, Effect.FAIL
    counts = _order(act, action, effect, errno=errno.ENOSPC, only_growth=True)
    every_write = DiskOrder(
        order_id=f"{act.name}-overwrite",
        action=action,
        effect=effect,
        errno=errno.ENOSPC,
    )

    async def fail_every_write() -> None:
        await asyncio.sleep(GROWTH_S)
        for name, count in counts.items():
            if not count():
                act.keep(act.stage.ordered(name, every_write), f"{name} met it")

    act.callback(asyncio.create_task(fail_every_write()).cancel)
    yield


@fault(25)
async def fail_disk(
    act: Act, *, action: Literal["write", "sync", "create", "remove"] = "sync"
) -> AsyncIterator[None]:
    """Make one kind of disk operation fail."""
    _order(act, Action(action), Effect.FAIL, errno=errno.EIO)
    yield


@fault(26)
async def slow_disk(act: Act, *, by_ms: int = 100) -> AsyncIterator[None]:
    """Delay each sync."""
    _order(act, Action.SYNC, Effect.DELAY, delay_ms=by_ms)
    yield


@fault(27)
async def read_only(act: Act) -> AsyncIterator[None]:
    """Make a disk read-only."""
    for action in Action:
        _order(act, action, Effect.FAIL, errno=errno.EROFS)
    yield


@fault(28)
async def power_loss(act: Act, *, callbacks: int = 0) -> AsyncIterator[None]:
    """Kill a server, and lose any part of what it had not synced."""
    stage = act.stage
    hanging = slow_syncs(act, HANGING_MS, JOURNAL)
    act.excuse(*act.targets)
    with ExitStack() as orders:
        for name in act.targets:
            orders.enter_context(stage.ordered(name, hanging))
        await stage.allow(lambda: False, HANGING_S)
        for name in act.targets:
            act.see(stage.kill(name, has_power_loss=True, callbacks=callbacks))
    yield


@fault(29)
async def tear_write(act: Act, *, place: int = 0) -> AsyncIterator[None]:
    """Kill a server during a write, leaving only its first bytes on disk."""
    _order(act, Action.WRITE, Effect.TEAR, file=JOURNAL, place=place)
    yield
    await allow_to_die(act)


def _used_bytes(content: bytes) -> int:
    """Return a file's length without the zeros that preallocate a journal segment."""
    return len(content.rstrip(b"\0"))


async def _damage(
    act: Act, place: int, change: Callable[[bytes, int], bytes | None]
) -> None:
    """Stop each target, apply `change` to one of its files, and start the target again.

    `place` chooses the file. If `change` leaves that file as it is, the next file is tried.
    """

    def harm(files: Mapping[str, bytes]) -> tuple[str, bytes | None] | None:
        names = [name for name in sorted(files) if _used_bytes(files[name])]
        for number in range(place, place + len(names)):
            name = names[number % len(names)]
            left = change(files[name], place // len(names))
            if left != files[name]:
                return name, left
        return None

    for name in act.targets:
        act.see(await act.stage.damage(name, harm))


@fault(30, is_brief=True, is_lonely=True, servers_min=2)
async def flip_bit(act: Act, *, place: int = 0) -> AsyncIterator[None]:
    """Stop a server, flip one bit of one file, start it again."""

    def flip(content: bytes, at: int) -> bytes:
        changed = bytearray(content)
        changed[at // 8 % _used_bytes(content)] ^= 1 << at % 8
        return bytes(changed)

    await _damage(act, place, flip)
    yield


@fault(30, is_brief=True, is_lonely=True, servers_min=2)
async def cut_file(act: Act, *, place: int = 0) -> AsyncIterator[None]:
    """Stop a server, cut one file short, start it again."""
    await _damage(act, place, lambda content, at: content[: at % _used_bytes(content)])
    yield


@fault(30, is_brief=True, is_lonely=True, servers_min=2)
async def lose_sectors(act: Act, *, count: int = 1) -> AsyncIterator[None]:
    """Stop a server, blank the last sectors of its journal, start it again."""

    def harm(files: Mapping[str, bytes]) -> tuple[str, bytes] | None:
        for name, content in sorted(files.items(), reverse=True):
            if name.startswith(JOURNAL) and _used_bytes(content):
                kept = max((_used_bytes(content) - 1) // SECTOR_BYTES + 1 - count, 0)
                return name, content[: kept * SECTOR_BYTES].ljust(len(content), b"\0")
        return None

    for name in act.targets:
        act.see(await act.stage.damage(name, harm))
    yield


@fault(31, is_brief=True, is_lonely=True, servers_min=2)
async def lose_file(act: Act, *, place: int = 0) -> AsyncIterator[None]:
    """Stop a server, remove one file, start it again."""
    await _damage(act, place, lambda *_: None)
    yield


@fault(31, is_brief=True, is_lonely=True, servers_min=2)
async def wipe(act: Act) -> AsyncIterator[None]:
    """Stop a server and empty its directory."""
    act.excuse(*act.targets)
    for name in act.targets:
        act.see(f"{name} was emptied", await act.stage.wipe(name))
    yield


@fault(32, is_brief=True, is_lonely=True, servers_min=2)
async def misdirect(act: Act, *, place: int = 0) -> AsyncIterator[None]:
    """Stop a server, overwrite a sector with the one before it, start it again."""

    def repeat_sector(content: bytes, at: int) -> bytes:
        sectors = _used_bytes(content) // SECTOR_BYTES
        if not sectors:
            return content
        end = (at % sectors + 1) * SECTOR_BYTES
        sector = content[end - SECTOR_BYTES : end]
        return (content[:end] + sector + content[end + SECTOR_BYTES :])[: len(content)]

    await _damage(act, place, repeat_sector)
    yield
