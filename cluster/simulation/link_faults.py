"""Faults of what is between servers, and between them and their clients."""

import asyncio
import itertools
from collections.abc import Iterable, Sequence
from typing import Any, Final

from cluster.scenario import Step
from cluster.simulation.scene import Effect, Scene
from cluster.simulation.servers import SimulatedServer
from nodestate.raft.messages import Message, SnapshotChunk
from nodestate.testing.simulated.network import Direction, Hindrance

RING_SIZE: Final = 5
STRANGER: Final = "stranger"
DIAL_S_MAX: Final = 1.0
NOISE_BYTES: Final = 200

Servers = Sequence[SimulatedServer]


def _between(some: Iterable[str], others: Iterable[str]) -> list[Direction]:
    """Return both directions of every link from one side to the other."""
    out = list(itertools.product(some, others))
    return out + [(other, one) for one, other in out]


def _hinder(scene: Scene, directions: Sequence[Direction], **what: Any) -> Effect:
    network = scene.cluster.network
    hindrance = Hindrance(directions, **what)
    network.hinder(hindrance)
    return Effect(lambda: network.relieve(hindrance), lambda: hindrance.count > 0)


def _links(scene: Scene, step: Step, servers: Servers) -> list[Direction]:
    """Return what the targets send to the other server that the step names."""
    return [
        (server.server_id, other)
        for server in servers
        for other in scene.named(step.value("other"), server.server_id)
    ]


def _both_ways(directions: Sequence[Direction]) -> list[Direction]:
    return [*directions, *((other, one) for one, other in directions)]


def isolate(scene: Scene, step: Step, servers: Servers) -> Effect:
    """Hold up all between some servers and the rest."""
    is_one_way = step.fault == "isolate" and step.value("is_one_way")
    return _isolate(scene, [one.server_id for one in servers], is_one_way=is_one_way)


def _isolate(scene: Scene, names: Sequence[str], *, is_one_way: bool = False) -> Effect:
    rest = [name for name in scene.names if name not in names]
    directions = (
        list(itertools.product(names, rest)) if is_one_way else _between(names, rest)
    )
    return _hinder(scene, directions, is_cut=True)


def bridge(scene: Scene, step: Step, servers: Servers) -> Effect | None:
    """Let only one server see everybody."""
    del step
    others = scene.others(servers[0].server_id)
    half = len(others) // 2
    if half == 0:
        return None
    return _hinder(scene, _between(others[:half], others[half:]), is_cut=True)


def ring(scene: Scene, step: Step, servers: Servers) -> Effect | None:
    """Let each server see the one before and the one after it: majorities that differ."""
    del step, servers
    names = scene.names
    if len(names) < RING_SIZE:
        return None
    apart = [
        (one, names[(number + 2) % len(names)]) for number, one in enumerate(names)
    ]
    return _hinder(scene, _both_ways(apart), is_cut=True)


def cut(scene: Scene, step: Step, servers: Servers) -> Effect:
    """Hold up what servers send to another."""
    directions = _links(scene, step, servers)
    if step.value("is_both_ways"):
        directions = _both_ways(directions)
    return _hinder(scene, directions, is_cut=True)


def break_connections(scene: Scene, step: Step, servers: Servers) -> Effect:
    """Reset connections."""
    broken_count = sum(
        scene.cluster.network.break_connections(one, other)
        for one, other in _links(scene, step, servers)
    )
    return Effect(is_observed=lambda: broken_count > 0)


def refuse(scene: Scene, step: Step, servers: Servers) -> Effect:
    """Reset connections and let no new ones be made."""
    effect = _hinder(scene, _both_ways(_links(scene, step, servers)), is_refusing=True)
    break_connections(scene, step, servers)
    return effect


def slow(scene: Scene, step: Step, servers: Servers) -> Effect:
    """Let what servers send take longer."""
    return _hinder(
        scene,
        _links(scene, step, servers),
        extra_s=step.value("by_ms") / 1000,
        jitter_s=step.value("jitter_ms") / 1000,
    )


def lose(scene: Scene, step: Step, servers: Servers) -> Effect:
    """Lose packets both ways, which TCP sends again."""
    directions = _both_ways(_links(scene, step, servers))
    return _hinder(scene, directions, loss=step.value("percent") / 100)


def limit_bandwidth(scene: Scene, step: Step, servers: Servers) -> Effect:
    """Let links be thin."""
    directions = _both_ways(_links(scene, step, servers))
    return _hinder(scene, directions, bytes_per_s=float(step.value("bytes_per_s")))


def linger(scene: Scene, step: Step, servers: Servers) -> Effect:
    """Break what was dialled, and let the other side hear the rest late."""
    lag_s = step.value("lag_ms") / 1000
    count = sum(
        scene.cluster.network.linger(one, other, lag_s)
        for one, other in _links(scene, step, servers)
    )
    return Effect(is_observed=lambda: count > 0)


def flap(scene: Scene, step: Step, servers: Servers) -> Effect:
    """Isolate a server, the target or whoever leads then, and heal it, over and over."""
    turn_s = step.value("every_ms") / 1000
    effects: list[Effect] = []

    async def go_on() -> None:
        while True:
            names = [server.server_id for server in servers]
            if step.fault == "chase_leader":
                names = [one.server_id for one in scene.targets("leader")]
            effects.append(_isolate(scene, names))
            await asyncio.sleep(turn_s)
            effects[-1].undo()
            if step.fault == "flap":
                await asyncio.sleep(turn_s)

    def heal() -> None:
        for effect in effects:
            effect.undo()

    return Effect(
        scene.repeat(go_on(), heal), lambda: any(one.is_observed() for one in effects)
    )


def cut_snapshot(scene: Scene, step: Step, servers: Servers) -> Effect:
    """Break the connection over which a target gets a snapshot, after some pieces."""
    names = {server.server_id for server in servers}
    judge, network = scene.cluster.judge, scene.cluster.network
    left = step.value("pieces")
    was_told = judge.on_message

    def count(sender: str, receiver: str, message: Message) -> None:
        nonlocal left
        was_told(sender, receiver, message)
        if isinstance(message, SnapshotChunk) and receiver in names and left > 0:
            left -= 1
            if left == 0:
                scene.cluster.loop.call_soon(
                    network.break_connections,
                    sender,
                    receiver,
                    context=scene.cluster.context,
                )

    judge.on_message = count
    return Effect(is_observed=lambda: left == 0)


def garble(scene: Scene, step: Step, servers: Servers) -> Effect:
    """Dial the peer ports of servers as a stranger, and send what is no message."""
    size, place = NOISE_BYTES, step.value("place")
    noise = scene.rng.randbytes(size)
    sent = {
        "noise": noise,
        "half": (size * 2).to_bytes(4, "big") + noise,
        "giant": (0xFFFFFFFF - place % 1000).to_bytes(4, "big") + noise,
    }[step.value("kind")]
    strangers = [_Stranger(sent) for _ in servers]

    async def dial() -> None:
        view = scene.cluster.network.view(STRANGER)
        for server, stranger in zip(servers, strangers, strict=True):
            port = int(server.config.peer.rpartition(":")[2])
            try:
                await view.connect("", port, stranger, deadline_s=DIAL_S_MAX)
            except OSError:
                continue

    return Effect(
        scene.repeat(dial()), lambda: any(stranger.is_lost for stranger in strangers)
    )


class _Stranger:
    """Says one thing, and notes whether it is shown the door."""

    def __init__(self, sent: bytes) -> None:
        self.is_lost = False
        self._sent = sent

    def on_made(self, connection: Any) -> None:
        connection.write(self._sent)

    def on_bytes(self, data: bytes) -> None:
        pass

    def on_lost(self) -> None:
        self.is_lost = True


# Clients


def cut_clients(scene: Scene, step: Step, servers: Servers) -> Effect:
    """Let no client reach servers, or none hear their answers."""
    names = [server.server_id for server in servers]
    clients = scene.workload
    unheard = clients.unreachable if step.fault == "cut_clients" else clients.unheard
    before = clients.cut_off_count
    for name in names:
        unheard[name] = unheard.get(name, 0) + 1

    def heal() -> None:
        for name in names:
            unheard[name] -= 1

    return Effect(heal, lambda: clients.cut_off_count > before)


def flood(scene: Scene, step: Step, servers: Servers) -> Effect:
    """Have many clients write at once."""
    for server in servers:
        scene.workload.flood(server.server_id, step.value("count"))
    return Effect()


def park_watchers(scene: Scene, step: Step, servers: Servers) -> Effect:
    """Have many clients watch, who all go away at the same time."""
    watchers = [scene.workload.park(server, step.value("count")) for server in servers]

    def leave() -> None:
        for tasks in watchers:
            for task in tasks:
                task.cancel()

    return Effect(
        leave, lambda: any(server.services.waiting_count for server in servers)
    )
