"""Faults of disks: what fails while a server runs, and what is found broken at its start.

Damage to what was durable is done to one server at a time and while the others are whole:
no system of replicas keeps what it has lost more copies of than it may.
"""

import errno
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Final

import msgspec

from cluster.inside.orders import Action, DiskOrder, Effect
from cluster.inside.power_loss import PAGE_BYTES, lose_power
from cluster.real.act import SERVING_S, Act, Doing, wait_for_end
from cluster.real.faults_processes import JOURNAL, STOP_S
from cluster.real.site import Member

UNSYNCED_MS: Final = 30_000
"""How long a sync takes under which the power goes."""
UNSYNCED_S: Final = 0.2
FAILING_S: Final = 3.0
"""How long a server may take to find that it cannot do without what failed."""
LOCK: Final = "lock"

Harm = Callable[[list[Path], Random, int], str]


@asynccontextmanager
async def _ordered(act: Act, *orders: DiskOrder, may_end: bool) -> AsyncIterator[None]:
    """Have something happen to the disks of the targets; who ends by it starts again."""
    for member in act.targets:
        if may_end:
            act.excuse(member)
        member.add_disk_orders(*orders)
    yield
    for member in act.targets:
        count = sum(member.effect_count(one.order_id) for one in orders)
        if count:
            act.see(f"{member.name} met it {count} times")
        member.drop_disk_orders(*(one.order_id for one in orders))
        # A disk that has failed once is not tried again: the server ends itself.
        if may_end and count and await wait_for_end(member, within_s=FAILING_S):
            act.see(f"{member.name} ended with {member.process.exit_code}")
        act.revive(member)


def _failing(
    act: Act, action: Action, code: int, *, only_growth: bool = False
) -> DiskOrder:
    return DiskOrder(
        order_id=f"{act.name}-{action}",
        action=action,
        effect=Effect.FAIL,
        errno=code,
        only_growth=only_growth,
    )


@asynccontextmanager
async def fill_disk(act: Act) -> AsyncIterator[None]:
    """Let no file grow; what has room already can be written."""
    full = _failing(act, Action.WRITE, errno.ENOSPC, only_growth=True)
    async with _ordered(act, full, may_end=True):
        yield


@asynccontextmanager
async def read_only(act: Act) -> AsyncIterator[None]:
    """Let nothing be written any more."""
    actions = (Action.WRITE, Action.CREATE, Action.REMOVE)
    orders = (_failing(act, action, errno.EROFS) for action in actions)
    async with _ordered(act, *orders, may_end=True):
        yield


@asynccontextmanager
async def fail_disk(act: Act) -> AsyncIterator[None]:
    """Let one kind of operation fail."""
    order = _failing(act, Action(act.step.value("action")), errno.EIO)
    async with _ordered(act, order, may_end=True):
        yield


@asynccontextmanager
async def slow_disk(act: Act) -> AsyncIterator[None]:
    """Let each sync take longer."""
    order = DiskOrder(
        order_id=act.name,
        action=Action.SYNC,
        effect=Effect.DELAY,
        delay_ms=act.step.value("by_ms"),
    )
    async with _ordered(act, order, may_end=False):
        yield


@asynccontextmanager
async def power_loss(act: Act) -> AsyncIterator[None]:
    """Kill servers in the middle of a sync, and lose any part of what was not synced."""
    order = DiskOrder(
        order_id=act.name,
        action=Action.SYNC,
        effect=Effect.DELAY,
        delay_ms=UNSYNCED_MS,
        file=JOURNAL,
    )
    for member in act.targets:
        member.add_disk_orders(order)
    await act.watcher.wait_until(
        lambda: all(member.effect_count(act.name) for member in act.targets),
        within_s=UNSYNCED_S,
    )
    for member in act.targets:
        act.excuse(member)
        if member.process.is_running:
            member.kill()
    for member in act.targets:
        undone = lose_power(member.files.data_dir, member.shadow, act.scene.draw)
        if undone:
            act.see(f"{member.name} lost {undone} pages that it had not synced")
        member.drop_disk_orders(act.name)
    yield
    for member in act.targets:
        act.revive(member)


@asynccontextmanager
async def tear_write(act: Act) -> AsyncIterator[None]:
    """Let a server die in a write to its journal, of which the first half is on disk."""
    member = act.target
    act.excuse(member)
    member.add_disk_orders(
        DiskOrder(
            order_id=act.name, action=Action.WRITE, effect=Effect.TEAR, file=JOURNAL
        )
    )
    yield
    has_ended = await wait_for_end(member, within_s=STOP_S)
    if has_ended and member.effect_count(act.name):
        act.see(f"{member.name} died in a write")
    member.drop_disk_orders(act.name)
    act.revive(member)


# Damage that is found at the next start


def damaging(harm: Harm) -> Doing:
    """Return a fault that stops a server, harms its files, and starts it again.

    One that refuses to start is replaced as an operator would do it: by an empty one.
    """

    @asynccontextmanager
    async def doing(act: Act) -> AsyncIterator[None]:
        member = act.target
        act.excuse(member)
        await _stop(member)
        member.keep_log()
        files = [
            path
            for path in sorted(member.files.data_dir.iterdir())
            if path.name != LOCK and path.stat().st_size
        ]
        act.see(
            f"{member.name}: {harm(files, act.scene.draw, act.step.value('place'))}"
        )
        position = member.files.log_path.stat().st_size
        member.start()
        yield
        await act.watcher.wait_until(
            lambda: act.watcher.is_whole() or not member.process.is_running,
            within_s=SERVING_S,
        )
        if not member.process.is_running:
            act.see(f"refused to start: {_last_words(member, position)}")
            await replace_disk(act, member)
        act.revive(member)
        await act.wait_until_whole()

    return doing


async def _stop(member: Member) -> None:
    if member.process.is_running:
        member.process.terminate()
        if not await wait_for_end(member, within_s=STOP_S):
            member.kill()


async def replace_disk(act: Act, member: Member) -> None:
    """Start a server with an empty directory; the others teach it what it must know."""
    await _stop(member)
    member.forget_everything()
    act.revive(member)


def _last_words(member: Member, position: int) -> str:
    """Return the error that a server logged last, behind a position in its log."""
    with member.files.log_path.open("rb") as log:
        log.seek(position)
        lines = log.read().splitlines()
    found = [msgspec.json.decode(line) for line in lines if line.startswith(b"{")]
    errors = [str(one["error"]) for one in found if "error" in one]
    return errors[-1] if errors else "no reason given"


def flip_bit(files: list[Path], draw: Random, place: int) -> str:
    """Let one bit rot in what is not blank."""
    path = draw.choice(files)
    content = bytearray(path.read_bytes())
    written = len(content.rstrip(b"\0")) or len(content)
    bit = (place or draw.randrange(written * 8)) % (written * 8)
    content[bit // 8] ^= 1 << bit % 8
    path.write_bytes(content)
    return f"bit {bit} of {path.name} flipped"


def cut_file(files: list[Path], draw: Random, place: int) -> str:
    """Cut a file short."""
    path = draw.choice(files)
    size = path.stat().st_size
    kept = (place or draw.randrange(size)) % size
    with path.open("r+b") as file:
        file.truncate(kept)
    return f"{path.name} cut to {kept} of {size} bytes"


def lose_file(files: list[Path], draw: Random, place: int) -> str:
    """Remove a file."""
    path = files[place % len(files)] if place else draw.choice(files)
    path.unlink()
    return f"{path.name} removed"


def misdirect(files: list[Path], draw: Random, place: int) -> str:
    """Let a block be where another was."""
    path = max(files, key=lambda one: one.stat().st_size)
    content = bytearray(path.read_bytes())
    written = len(content.rstrip(b"\0"))
    count = max(2, written // PAGE_BYTES)
    source = (place or draw.randrange(count)) % count
    target = (source + 1) % count
    block = content[source * PAGE_BYTES :][:PAGE_BYTES]
    content[target * PAGE_BYTES : target * PAGE_BYTES + len(block)] = block
    path.write_bytes(content)
    return f"block {source} of {path.name} written over block {target}"


@asynccontextmanager
async def wipe(act: Act) -> AsyncIterator[None]:
    """Stop a server and empty its directory."""
    member = act.target
    act.excuse(member)
    await _stop(member)
    member.keep_log()
    await replace_disk(act, member)
    yield
    if await act.wait_until_whole():
        act.see(f"{member.name} learned everything anew")


DISK_FAULTS: Final[dict[str, Doing]] = {
    "fill_disk": fill_disk,
    "read_only": read_only,
    "fail_disk": fail_disk,
    "slow_disk": slow_disk,
    "power_loss": power_loss,
    "tear_write": tear_write,
    "flip_bit": damaging(flip_bit),
    "cut_file": damaging(cut_file),
    "lose_file": damaging(lose_file),
    "misdirect": damaging(misdirect),
    "wipe": wipe,
}
