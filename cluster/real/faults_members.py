"""Faults that have to do with who leads, who is a member, and who is too far behind."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

import aiohttp

from cluster.fleet import make_node, node_id, secret_id
from cluster.real.act import SERVING_S, Act, Doing, bad_links
from cluster.real.faults_disks import replace_disk
from cluster.real.faults_links import between
from cluster.real.faults_processes import in_background
from cluster.real.site import Member
from nodestate.testing.relay import Link

SENT_S: Final = 10.0
SAVES_MAX: Final = 5
FLOODED_NODE: Final = 900_000
"""The number of a node that no other client writes to."""
RAFT: Final = "/v1/operator/raft"


@asynccontextmanager
async def chase_leader(act: Act) -> AsyncIterator[None]:
    """Isolate whoever leads, and then whoever leads instead."""
    deposed: list[str] = []

    async def loop() -> None:
        while True:
            leader = act.watcher.leader()
            if leader is None:
                await asyncio.sleep(0.05)
                continue
            links = between(act, [leader])
            async with bad_links(act, links, Link.hold):
                if await _is_deposed(act, leader):
                    deposed.append(leader.name)
            await asyncio.sleep(act.step.value("every_ms") / 1000)

    async with in_background(loop()):
        yield
    act.observed.clear()
    if deposed:
        act.see(f"deposed: {', '.join(deposed)}")


async def _is_deposed(act: Act, leader: Member) -> bool:
    return await act.watcher.wait_until(
        lambda: act.watcher.leader() is not leader, within_s=SENT_S
    )


@asynccontextmanager
async def starve(act: Act) -> AsyncIterator[None]:
    """Isolate a follower for so long that only a snapshot can help it."""
    async with _until_snapshot(act):
        yield


@asynccontextmanager
async def cut_snapshot(act: Act) -> AsyncIterator[None]:
    """Do that, and break the connection in the middle of the snapshot."""
    async with _until_snapshot(act, cut_at=act.step.value("pieces")):
        yield


@asynccontextmanager
async def _until_snapshot(act: Act, *, cut_at: int = 0) -> AsyncIterator[None]:
    target, links = act.target, between(act, [act.target])
    incoming = [link for link in links if link.receiver == target.name]
    async with bad_links(act, links, Link.hold):
        yield
        is_behind = await act.watcher.wait_until(
            lambda: needs_snapshot(act, target), within_s=SERVING_S
        )
        # What is still on its way could make up for the log that is gone.
        for link in links:
            link.break_connections()
    act.observed.clear()
    before = sum(link.chunk_count for link in incoming)
    for link in incoming:
        link.cut_at_chunk = cut_at
    if is_behind and await act.watcher.wait_until(
        lambda: sum(link.chunk_count for link in incoming) > before, within_s=SENT_S
    ):
        act.see(f"{target.name} was sent a snapshot")
    if cut_at:
        await act.wait_until_whole()
        act.observed.clear()
        if not all(link.cut_at_chunk for link in incoming):
            act.see("a piece of a snapshot was cut in half")
        for link in incoming:
            link.heal()


def needs_snapshot(act: Act, member: Member) -> bool:
    """Say whether the others have dropped log that a server lacks."""
    leader = act.watcher.leader()
    if leader is None or leader is member:
        return False
    first_index = act.standing(leader).first_index
    return first_index > act.standing(member).last_index + 1


@asynccontextmanager
async def remove(act: Act) -> AsyncIterator[None]:
    """Take a member out, and take it in again later."""
    member = _member(act)
    if await _ask(act, "DELETE", f"/peer?id={member.name}"):
        act.see(f"{member.name} was no member any more")
    yield
    await _join(act, member)
    await act.wait_until_whole()


@asynccontextmanager
async def add(act: Act) -> AsyncIterator[None]:
    """Take in a server that is new: one is removed first, and comes with an empty disk."""
    member = _member(act)
    act.excuse(member)
    await _ask(act, "DELETE", f"/peer?id={member.name}")
    member.keep_log()
    await replace_disk(act, member)
    await _join(act, member)
    yield
    if await act.wait_until_whole():
        act.see(f"{member.name} got a vote")


def _member(act: Act) -> Member:
    """Return whom the step names, or a server that is not asked to do it."""
    named = act.step.value("member")
    if named:
        return act.site.member(named)
    return next(one for one in act.site.members if one is not act.target)


async def _join(act: Act, member: Member) -> None:
    files = member.files
    path = f"/peer?id={member.name}&address={files.peer}&http={files.http}"
    for _ in range(int(SERVING_S)):
        if await _ask(act, "PUT", path):
            return
        await asyncio.sleep(1.0)


async def _ask(act: Act, method: str, path: str) -> bool:
    """Ask the leader, or the target, and say whether it was done."""
    asked = act.watcher.leader() or act.target
    with suppress(aiohttp.ClientError, TimeoutError):
        url = f"{asked.url}{RAFT}{path}"
        async with act.scene.session.request(method, url) as answer:
            await answer.read()
            return answer.status == 200
    return False


@asynccontextmanager
async def transfer(act: Act) -> AsyncIterator[None]:
    """Have leadership handed over."""
    to, leader = act.step.value("to"), act.watcher.leader()
    if await _ask(act, "PUT", f"/transfer-leadership{f'?id={to}' if to else ''}"):
        act.see(f"{leader.name if leader else 'nobody'} led before")
    yield


@asynccontextmanager
async def save_snapshot(act: Act) -> AsyncIterator[None]:
    """Have the whole state written down."""
    url = f"{act.target.url}/v1/operator/snapshot?stale"
    for _ in range(SAVES_MAX):
        with suppress(aiohttp.ClientError, TimeoutError):
            async with act.scene.session.get(url) as answer:
                size = len(await answer.read())
                if answer.status == 200:
                    act.see(f"{act.target.name} wrote {size:,} bytes")
                    break
        await asyncio.sleep(1.0)
    yield


@asynccontextmanager
async def flood(act: Act) -> AsyncIterator[None]:
    """Propose many commands at once."""
    node = make_node(FLOODED_NODE)
    await _post(act, "/v1/nodes", {"Node": node})
    path = f"/v1/node/{node_id(FLOODED_NODE)}/events"
    secret = secret_id(FLOODED_NODE)
    bodies = (
        {
            "SecretID": secret,
            "NodeEvents": [{"Message": f"{number}", "Subsystem": "Lab"}],
        }
        for number in range(act.step.value("count"))
    )
    done = await asyncio.gather(*(_post(act, path, body) for body in bodies))
    if sum(done):
        act.see(f"{sum(done)} of {len(done)} were done")
    yield


async def _post(act: Act, path: str, body: object) -> bool:
    with suppress(aiohttp.ClientError, TimeoutError):
        url = f"{act.target.url}{path}"
        async with act.scene.session.post(url, json=body) as answer:
            await answer.read()
            return answer.status == 200
    return False


MEMBER_FAULTS: Final[dict[str, Doing]] = {
    "chase_leader": chase_leader,
    "starve": starve,
    "cut_snapshot": cut_snapshot,
    "remove": remove,
    "add": add,
    "transfer": transfer,
    "save_snapshot": save_snapshot,
    "flood": flood,
}
