"""Faults that involve the cluster's membership, its snapshots, or many clients at once."""

import asyncio
from collections.abc import AsyncIterator
from hashlib import sha256
from typing import Final, Literal

from cluster.checkers.servers import PROGRESS
from cluster.faults.catalogue import Act, fault
from cluster.faults.disks import slow_syncs
from cluster.faults.links import isolated, reset
from cluster.faults.machine import real_stage
from cluster.history import ALL_NODES, Answer, Verb
from cluster.stage import Engine
from cluster.workload.clients import Request

SOUND: Final = "no server hands out a damaged snapshot"
SHA256_BYTES: Final = 32
STARVED_S: Final = 2.0
SNAPSHOTS_MAX: Final = 15
"""The maximum number of snapshots that a real leader is asked for, to make it compact its log
sooner."""
SENT_S: Final = 10.0
FLOODED_NODES: Final = tuple(f"n{900_000 + number}" for number in range(10))
"""The nodes that `flood` registers. No other client writes to them."""
PARKED: Final = Request("parked", Verb.READ, "n1", True, 1 << 40, 120_000)


@fault(34, is_lonely=True, servers_min=2, until="snapshot_needed")
async def starve(act: Act, *, sync_ms: int = 0) -> AsyncIterator[None]:
    """Isolate a follower until the others have compacted the entries that it lacks.

    With `sync_ms`, each of the follower's disk syncs is afterwards delayed by that long. The
    follower is then sent consistent reads while it can reach the leader but has not caught up.
    """
    with isolated(act, act.targets, what=""):
        yield
        act.see(f"{act.target} needs a snapshot", await _is_left_behind(act))
    if sync_ms:
        slow = slow_syncs(act, sync_ms)
        act.enter_context(act.stage.ordered(act.target, slow))
        read = Request(f"op-{act.name}", Verb.READ, ALL_NODES)
        await act.stage.clients.ask(read, [act.target] * 2, "starve")


async def _is_left_behind(act: Act) -> bool:
    stage = act.stage
    for _ in range(SNAPSHOTS_MAX if stage.engine is Engine.REAL else 0):
        if await stage.allow(lambda: stage.needs_snapshot(act.target), STARVED_S):
            break
        await stage.administer(stage.leader() or act.target, "save_snapshot")
    is_behind = stage.needs_snapshot(act.target)
    # Entries still in flight could let the follower catch up without a snapshot.
    reset(act)
    return is_behind


@fault(35, is_lonely=True, servers_min=2)
async def cut_snapshot(act: Act, *, pieces: int = 1) -> AsyncIterator[None]:
    """Reset the connection that carries a snapshot, after some chunks.

    If there is only one target, it is first isolated until it needs a snapshot.
    """
    stage = act.stage
    if len(act.targets) == 1:
        with isolated(act, act.targets, what=""):
            await stage.wait_until(lambda: stage.needs_snapshot(act.target), STARVED_S)
            await _is_left_behind(act)
    cuts = [
        act.keep(stage.cutting_snapshot(name, pieces), f"{name}'s snapshot was cut")
        for name in act.targets
    ]
    yield
    await stage.allow(lambda: any(count() for count in cuts), SENT_S)


@fault(30, is_lonely=True, servers_min=2)
async def damage_snapshot(
    act: Act, *, reader: Literal["operator", "peer"] = "operator", place: int = 0
) -> AsyncIterator[None]:
    """Flip one bit of a running server's snapshot, which an operator or a peer then needs.

    With `reader="peer"`, the target is made leader, and another server is first isolated until it
    needs the snapshot.
    """
    stage, name = act.stage, act.target
    starved = Act(stage, act.name, [_another(act)])
    if reader == "peer" and stage.leader() != name:
        await stage.administer(name, "transfer", name)
    with isolated(act, starved.targets if reader == "peer" else [], what=""):
        yield
        await stage.administer(name, "save_snapshot")
        if reader == "peer":
            await _is_left_behind(starved)
        act.see(f"{name}'s snapshot was damaged", stage.flip_in_snapshot(name, place))
    if reader == "peer":
        if stage.engine is Engine.SIM:
            # A download would save a new snapshot, and so mend the file. The peer has to
            # catch up after the faults are healed.
            return
        since_ns = stage.now()
        if not await stage.allow(stage.is_whole):
            text = f"{starved.target} does not catch up with {name}"
            real_stage(act).remark_late(PROGRESS, text, since_ns)
    file = await stage.download_snapshot(name)
    if file and sha256(file[:-SHA256_BYTES]).digest() != file[-SHA256_BYTES:]:
        stage.remark(SOUND, f"{name} has saved a file whose SHA-256 is wrong")


def _another(act: Act) -> str:
    return next(name for name in act.stage.names if name != act.target)


@fault(36, is_lonely=True, servers_min=2)
async def remove(act: Act, *, member: str = "") -> AsyncIterator[None]:
    """Have the target remove a member, and add it again when the fault ends."""
    member = member or _another(act)
    is_done = await act.stage.administer(act.target, "remove", member)
    act.see(f"{member} was removed", is_done)
    yield
    await act.stage.administer(act.target, "add", member)


@fault(36, is_brief=True, is_lonely=True, servers_min=2)
async def add(act: Act, *, member: str = "") -> AsyncIterator[None]:
    """Have the target add a member to the cluster.

    If no `member` is named, another server is first removed and its disk wiped, and is then added.
    """
    stage = act.stage
    if not member:
        member = _another(act)
        await stage.administer(act.target, "remove", member)
        with stage.excused(member):
            await stage.wipe(member)
    act.see(f"{member} was added", await stage.administer(act.target, "add", member))
    yield


@fault(36, is_brief=True, servers_min=2)
async def transfer(act: Act, *, to: str = "") -> AsyncIterator[None]:
    """Have the target transfer leadership, to `to` or to a server of its choice."""
    is_done = await act.stage.administer(act.target, "transfer", to)
    act.see("leadership was handed over", is_done)
    yield


@fault(36, is_brief=True)
async def save_snapshot(act: Act) -> AsyncIterator[None]:
    """Have the target write a snapshot now."""
    for name in act.targets:
        act.see(f"{name} wrote one", await act.stage.administer(name, "save_snapshot"))
    yield


@fault(38, is_brief=True)
async def flood(act: Act, *, count: int = 200) -> AsyncIterator[None]:
    """Propose many commands at once."""
    stage = act.stage
    requests = [
        Request(f"op-{act.name}-{number}", Verb.REGISTER, node)
        for number, node in enumerate(stage.rng.choices(FLOODED_NODES, k=count))
    ]
    answers = await asyncio.gather(
        *(stage.clients.ask(one, [act.target], "flood") for one in requests)
    )
    act.see("a write was done", answers.count(Answer.DONE))
    yield


@fault(40)
async def park_watchers(act: Act, *, count: int = 200) -> AsyncIterator[None]:
    """Park many blocking queries, and drop them all at the end."""
    send = act.stage.clients.sender.send
    for _ in range(count):
        act.callback(asyncio.create_task(send(act.target, PARKED)).cancel)
    yield
    waiting = await act.stage.waiter_count(act.target)
    act.see(f"{waiting} queries waited", waiting > count // 2)
