"""Faults of disks: those that a server meets while it runs, and damage that it finds."""

from collections.abc import Sequence
from errno import EIO, EROFS
from typing import Final

from cluster.scenario import Step
from cluster.simulation.scene import Effect, Scene
from cluster.simulation.servers import SimulatedServer
from nodestate.testing.simulated.disk import MemoryDisk

BYTES_LEFT: Final = 100
BLOCK_BYTES: Final = 512
CHANGES: Final = ("write", "sync", "create", "remove")

Servers = Sequence[SimulatedServer]


def _harm(scene: Scene, servers: Servers) -> Effect:
    """Return the effect of disks that fail until their servers are started again."""
    disks = [scene.cluster.disks[server.server_id] for server in servers]
    before = sum(disk.failure_count for disk in disks)
    scene.supervisor.harmed.update(server.server_id for server in servers)
    return Effect(
        is_observed=lambda: sum(disk.failure_count for disk in disks) > before
    )


def fill_disk(scene: Scene, step: Step, servers: Servers) -> Effect:
    """Leave no room."""
    del step
    for server in servers:
        scene.cluster.disks[server.server_id].bytes_free = BYTES_LEFT
    return _harm(scene, servers)


def fail_disk(scene: Scene, step: Step, servers: Servers) -> Effect:
    """Let one kind of action fail, or all that change anything."""
    is_read_only = step.fault == "read_only"
    actions = CHANGES if is_read_only else (step.value("action"),)
    for server in servers:
        for action in actions:
            disk = scene.cluster.disks[server.server_id]
            disk.failing[action] = EROFS if is_read_only else EIO
    return _harm(scene, servers)


def slow_disk(scene: Scene, step: Step, servers: Servers) -> Effect:
    """Let syncs take longer."""
    delays = [scene.cluster.delays[server.server_id] for server in servers]
    before = sum(delay.slow_count for delay in delays)
    for delay in delays:
        delay.extra_s = step.value("by_ms") / 1000

    def hurry() -> None:
        for delay in delays:
            delay.extra_s = 0.0

    return Effect(hurry, lambda: sum(delay.slow_count for delay in delays) > before)


def wipe(scene: Scene, step: Step, servers: Servers) -> Effect | None:
    """Empty directories, of servers that are down, too."""
    names = [server.server_id for server in servers] or [step.target]
    known = [name for name in names if name in scene.cluster.configs]
    wiped = [name for name in known if scene.supervisor.wipe(name)]
    if not wiped:
        return None
    return Effect(undo=lambda: scene.supervisor.start_soon(wiped))


def damage(scene: Scene, step: Step, servers: Servers) -> Effect | None:
    """Harm one file of each server while that is down."""
    harm, place = _HARMS[step.fault], step.value("place")
    names = [server.server_id for server in servers]
    harmed = [name for name in names if scene.supervisor.damage(name, harm, place)]
    return Effect() if harmed else None


def _flip_bit(disk: MemoryDisk, name: str, place: int) -> None:
    disk.flip_bit(name, place % (8 * disk.used_bytes(name)))


def _cut_file(disk: MemoryDisk, name: str, place: int) -> None:
    kept = place % disk.used_bytes(name)
    disk.put_file(name, (disk.read_file(name) or b"")[:kept])


def _lose_file(disk: MemoryDisk, name: str, place: int) -> None:
    del place
    disk.remove_file(name)


def _misdirect(disk: MemoryDisk, name: str, place: int) -> None:
    """Put what belongs into one block into the next one, too, the newest included."""
    content = bytearray(disk.read_file(name) or b"")
    blocks = disk.used_bytes(name) // BLOCK_BYTES
    if blocks < 1:
        return
    start = place % blocks * BLOCK_BYTES
    following = start + BLOCK_BYTES
    block = content[start : start + min(BLOCK_BYTES, len(content) - following)]
    content[following : following + len(block)] = block
    disk.put_file(name, bytes(content))


_HARMS: Final = {
    "flip_bit": _flip_bit,
    "cut_file": _cut_file,
    "lose_file": _lose_file,
    "misdirect": _misdirect,
}
