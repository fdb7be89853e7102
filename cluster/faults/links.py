"""Faults of the network links between servers, and between clients and servers.

The parameter `other` names the server at the other end of the target's links. If it is empty, the
fault hits the links to all other servers.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from itertools import product
from typing import Any, Final, Literal

from cluster.faults.catalogue import Act, fault
from cluster.real.relay import CLIENTS
from nodestate.testing.simulated.network import Direction, Hindrance

NOISE_BYTES: Final = 100
GIANT_BYTES: Final = 0xFFFFFFFF
ELECTION_S: Final = 10.0
AFFECTED: Final = "something on its way was affected"


def outward(act: Act, other: str = "", side: Sequence[str] = ()) -> list[Direction]:
    """Return the (sender, receiver) pairs from the targets, or from `side`, to `other`.

    An empty `other` stands for all servers.
    """
    pairs = product(side or act.targets, act.stage.find(other))
    return [(sender, receiver) for sender, receiver in pairs if sender != receiver]


def both_ways(directions: Sequence[Direction]) -> list[Direction]:
    return sorted({*directions, *((other, one) for one, other in directions)})


def _leaving(act: Act, side: Sequence[str]) -> list[Direction]:
    return [one for one in outward(act, side=side) if one[1] not in side]


def _hinder(act: Act, directions: Sequence[Direction], **how: Any) -> None:
    act.keep(act.stage.hindered(Hindrance(directions, **how)), AFFECTED)


@contextmanager
def isolated(act: Act, side: Sequence[str], what: str = AFFECTED) -> Iterator[None]:
    hindrance = Hindrance(both_ways(_leaving(act, side)), is_cut=True)
    with act.stage.hindered(hindrance) as count:
        try:
            yield
        finally:
            act.see(what, count())


def reset(act: Act, other: str = "") -> int:
    return sum(act.stage.reset(*direction) for direction in outward(act, other))


@fault(0, is_brief=True)
async def heal(act: Act) -> AsyncIterator[None]:
    """Heal all links."""
    act.stage.heal_links()
    yield


@fault(11, servers_min=2)
async def isolate(act: Act, *, is_one_way: bool = False) -> AsyncIterator[None]:
    """Block traffic between the targets and the other servers."""
    leaving = _leaving(act, act.targets)
    _hinder(act, leaving if is_one_way else both_ways(leaving), is_cut=True)
    yield


@fault(11, is_lonely=True, servers_min=2)
async def strand(act: Act) -> AsyncIterator[None]:
    """Isolate a leader until it has to step down, with no other fault active."""
    with isolated(act, act.targets):
        yield


@fault(12, servers_min=3)
async def bridge(act: Act) -> AsyncIterator[None]:
    """Let two halves see each other only through the target."""
    others = [name for name in act.stage.names if name != act.target]
    half = len(others) // 2
    _hinder(act, both_ways(list(product(others[:half], others[half:]))), is_cut=True)
    yield


@fault(12, servers_min=5)
async def ring(act: Act) -> AsyncIterator[None]:
    """Let each of five servers see its neighbours only."""
    names = act.stage.names
    apart = [(name, names[at - 2]) for at, name in enumerate(names)]
    _hinder(act, both_ways(apart), is_cut=True)
    yield


@fault(13, servers_min=2)
async def cut(
    act: Act, *, other: str = "", is_both_ways: bool = False
) -> AsyncIterator[None]:
    """Block what the target sends to another server."""
    directions = outward(act, other)
    _hinder(act, both_ways(directions) if is_both_ways else directions, is_cut=True)
    yield


@fault(14)
async def cut_clients(act: Act) -> AsyncIterator[None]:
    """Block traffic between a server and its clients, but not its peers."""
    _hinder(act, both_ways([(name, CLIENTS) for name in act.targets]), is_cut=True)
    yield


@fault(15, is_brief=True, servers_min=2)
async def break_(act: Act, *, other: str = "") -> AsyncIterator[None]:
    """Reset the connections between two servers."""
    # A server that has just started has no connections yet.
    was_reset = await act.stage.allow(lambda: reset(act, other), ELECTION_S)
    act.see("connections were reset", was_reset)
    yield


@fault(15, servers_min=2)
async def refuse(act: Act, *, other: str = "") -> AsyncIterator[None]:
    """Reset the connections between two servers, and refuse new ones."""
    _hinder(act, both_ways(outward(act, other)), is_refusing=True)
    reset(act, other)
    yield


@fault(16, servers_min=2)
async def slow(
    act: Act, *, other: str = "", by_ms: int = 100, jitter_ms: int = 0
) -> AsyncIterator[None]:
    """Delay what the target sends."""
    _hinder(act, outward(act, other), extra_s=by_ms / 1000, jitter_s=jitter_ms / 1000)
    yield


@fault(17, rung=2, servers_min=2)
async def lose(act: Act, *, other: str = "", percent: int = 10) -> AsyncIterator[None]:
    """Lose packets; TCP sends them again, later."""
    _hinder(act, both_ways(outward(act, other)), loss=percent / 100)
    yield


@fault(18, servers_min=2)
async def limit_bandwidth(
    act: Act, *, other: str = "", bytes_per_s: int = 20_000
) -> AsyncIterator[None]:
    """Limit the bandwidth, in each direction."""
    _hinder(act, both_ways(outward(act, other)), bytes_per_s=bytes_per_s)
    yield


@fault(19, servers_min=2)
async def flap(act: Act, *, every_ms: int = 200) -> AsyncIterator[None]:
    """Isolate the target and heal it, again and again."""

    async def turn() -> None:
        with isolated(act, act.targets):
            await asyncio.sleep(every_ms / 1000)
        await asyncio.sleep(every_ms / 1000)

    act.repeat(turn)
    yield


@fault(20, is_brief=True, servers_min=2)
async def linger(
    act: Act, *, other: str = "", lag_ms: int = 100
) -> AsyncIterator[None]:
    """Reset the target's outgoing connections; bytes in flight still arrive, late."""
    for sender, receiver in outward(act, other):
        act.see(AFFECTED, await act.stage.linger(sender, receiver, lag_ms / 1000))
    yield


@fault(21, is_brief=True)
async def garble(
    act: Act, *, kind: Literal["noise", "half", "giant"] = "noise", place: int = 0
) -> AsyncIterator[None]:
    """Connect to the target's peer port and send an invalid frame."""
    claimed_bytes = {
        "noise": NOISE_BYTES,
        "half": 2 * NOISE_BYTES,
        "giant": GIANT_BYTES - place % 1000,
    }[kind]
    sent = claimed_bytes.to_bytes(4, "big") + act.stage.rng.randbytes(NOISE_BYTES)
    for name in act.targets:
        act.see(f"{name} hung up on a stranger", await act.stage.dial(name, sent))
    yield


@fault(33, servers_min=2)
async def chase_leader(act: Act, *, every_ms: int = 200) -> AsyncIterator[None]:
    """Isolate each new leader in turn."""

    async def turn() -> None:
        leader = act.stage.leader()
        if leader is None:
            await asyncio.sleep(every_ms / 1000)
            return
        with isolated(act, [leader], f"{leader} was held up"):
            await asyncio.sleep(every_ms / 1000)
            await act.stage.allow(lambda: act.stage.leader() != leader, ELECTION_S)

    act.repeat(turn)
    yield


@fault(39)
async def lose_answers(act: Act) -> AsyncIterator[None]:
    """Drop answers to clients, which retry elsewhere with the same idempotency key."""
    _hinder(act, [(name, CLIENTS) for name in act.targets], is_cut=True)
    yield
    for name in act.targets:
        act.stage.reset(name, CLIENTS)
