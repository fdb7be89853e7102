"""Faults that kill, pause, slow down or restart server processes, or move their clocks."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack
from typing import Final, Literal

from cluster.faults.catalogue import Act, fault
from cluster.inside.orders import JOURNAL, SNAPSHOT, Action, DiskOrder, Effect

TURN_S: Final = 0.04
"""The period of `slow_process`: one pause and one run."""
DRIFT_MS: Final = 100
"""How often a clock that drifts is moved."""
DYING_S: Final = 10.0
"""How long to wait for a real server to reach the point at which it is killed."""


@fault(0, is_brief=True)
async def start(act: Act) -> AsyncIterator[None]:
    """Start every server that is down."""
    for name in act.targets:
        act.see(f"for {name}", not act.stage.is_running(name))
        act.stage.start(name)
    yield


@fault(1)
async def kill(act: Act, *, callbacks: int = 0) -> AsyncIterator[None]:
    """Kill a server abruptly.

    A simulated server first runs `callbacks` more callbacks of the event loop.
    """
    act.excuse(*act.targets)
    for name in act.targets:
        act.see(act.stage.kill(name, callbacks=callbacks))
    yield


@fault(2)
async def pause(act: Act) -> AsyncIterator[None]:
    """Freeze a server, then resume it."""
    for name in act.targets:
        act.keep(act.stage.paused(name), f"{name} stood still")
    yield


async def _restart(act: Act, name: str, boot_ms: int = 0) -> None:
    with act.stage.excused(name):
        act.see(f"{name} was restarted", await act.stage.stop(name))
        act.stage.start(name, boot_ms=boot_ms)


@fault(3, is_brief=True)
async def restart(act: Act) -> AsyncIterator[None]:
    """Stop a server and start it at once."""
    for name in act.targets:
        await _restart(act, name)
    yield


@fault(3, is_brief=True, is_lonely=True)
async def rolling_restart(act: Act, *, every_ms: int = 200) -> AsyncIterator[None]:
    """Restart one server after the other."""
    for name in act.stage.names:
        await _restart(act, name)
        await asyncio.sleep(every_ms / 1000)
        await act.stage.allow(act.stage.is_whole)
    yield


@fault(3)
async def crash_loop(act: Act, *, every_ms: int = 200) -> AsyncIterator[None]:
    """Kill and start a server repeatedly, even while it is still starting."""

    async def crash() -> None:
        for name in act.targets:
            with act.stage.excused(name):
                act.see(act.stage.kill(name))
            await asyncio.sleep(every_ms / 1000)

    act.repeat(crash)
    yield


@fault(4)
async def kill_when(
    act: Act,
    *,
    moment: Literal["syncing", "leading", "snapshotting"] = "syncing",
    has_power_loss: bool = False,
) -> AsyncIterator[None]:
    """Kill a server when it next syncs, becomes leader or writes a snapshot."""
    order = DiskOrder(
        order_id=act.name,
        action=Action.SYNC if moment == "syncing" else Action.WRITE,
        effect=Effect.KILL,
        file=JOURNAL if moment == "syncing" else SNAPSHOT,
        has_power_loss=has_power_loss,
    )
    act.excuse(*act.targets)
    deaths = {}
    for name in act.targets:
        if moment == "leading":
            trap = act.stage.killing_as_leader(name, has_power_loss=has_power_loss)
            deaths[name] = await act.enter_async_context(trap)
        else:
            deaths[name] = act.enter_context(act.stage.ordered(name, order))
    yield
    await allow_to_die(act)
    for name, count in deaths.items():
        act.see(f"{name} died {moment}", count())


async def allow_to_die(act: Act, within_s: float = DYING_S) -> None:
    stage = act.stage
    await stage.allow(lambda: not any(map(stage.is_running, act.targets)), within_s)


@fault(5)
async def slow_process(act: Act, *, percent: int = 20) -> AsyncIterator[None]:
    """Let a server run for a part of the time only."""

    async def stutter() -> None:
        with ExitStack() as pauses:
            held = [pauses.enter_context(act.stage.paused(one)) for one in act.targets]
            await asyncio.sleep(TURN_S * (1 - percent / 100))
            act.see("stood still", any(count() for count in held))
        await asyncio.sleep(TURN_S * percent / 100)

    act.repeat(stutter)
    yield


@fault(5, servers_min=2)
async def slow_apply(act: Act, *, by_ms: int = 300) -> AsyncIterator[None]:
    """Delay only the leader's applying, so that its followers acknowledge writes first."""
    for name in act.targets:
        act.keep(act.stage.applying_late(name, by_ms), f"{name} applied late")
    yield


@fault(9)
async def jump_clock(act: Act, *, by_ms: int = 100) -> AsyncIterator[None]:
    """Move a server's wall clock, and back if the step has an end."""
    reads = {name: act.stage.move_clock(name, by_ms) for name in act.targets}
    yield
    for name, count in reads.items():
        act.see(f"{name} read another time", count())
        if act.is_timed:
            act.stage.move_clock(name, -by_ms)


@fault(9)
async def drift_clock(act: Act, *, percent: int = 110) -> AsyncIterator[None]:
    """Let a server's wall clock run at another speed."""

    async def drift() -> None:
        by_ms = DRIFT_MS * (percent - 100) // 100
        reads = [act.stage.move_clock(name, by_ms) for name in act.targets]
        await asyncio.sleep(DRIFT_MS / 1000)
        act.see("another time was read", any(count() for count in reads))

    act.repeat(drift)
    yield


@fault(9)
async def sleep(
    act: Act, *, by_ms: int = 8 * 3_600_000, callbacks: int = 0
) -> AsyncIterator[None]:
    """Let all servers sleep as a laptop does: the clocks go on, and the timers do not."""
    count = act.stage.sleep(by_ms, callbacks=callbacks)
    yield
    act.see("another time was read", count())


@fault(10, rung=2, is_brief=True)
async def shift_boot_clock(act: Act, *, by_ms: int = 100) -> AsyncIterator[None]:
    """Start a server with another monotonic clock, as after a boot."""
    for name in act.targets:
        await _restart(act, name, by_ms)
    yield
