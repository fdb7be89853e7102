"""Does a scenario's faults to simulated servers, and takes back what can be taken back."""

import asyncio
import itertools
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from cluster import history
from cluster.faults.catalogue import LEADER
from cluster.scenario import Step
from cluster.simulation import disk_faults, link_faults, server_faults
from cluster.simulation.history import to_ns
from cluster.simulation.scene import Effect, Scene
from cluster.simulation.servers import SimulatedServer

LOOK_S: Final = 0.02
"""How often a condition is looked at."""

Fault = Callable[[Scene, Step, Sequence[SimulatedServer]], Effect | None]


def _administer(scene: Scene, step: Step, servers: Sequence[SimulatedServer]) -> Effect:
    """Have an operator ask for it; it is observed if it was done."""
    done: list[bool] = []
    for server in servers:
        scene.workload.administer(step, server, done)
    return Effect(is_observed=lambda: any(done))


FAULTS: Final[dict[str, Fault]] = {
    "kill": server_faults.kill,
    "power_loss": server_faults.kill,
    "kill_when": server_faults.kill_when,
    "tear_write": server_faults.tear_write,
    "restart": server_faults.restart,
    "rolling_restart": server_faults.restart_again,
    "crash_loop": server_faults.restart_again,
    "pause": server_faults.pause,
    "slow_process": server_faults.slow_process,
    "jump_clock": server_faults.jump_clock,
    "drift_clock": server_faults.drift_clock,
    "shift_boot_clock": server_faults.restart,
    "isolate": link_faults.isolate,
    "starve": link_faults.isolate,
    "bridge": link_faults.bridge,
    "ring": link_faults.ring,
    "cut": link_faults.cut,
    "break": link_faults.break_connections,
    "refuse": link_faults.refuse,
    "slow": link_faults.slow,
    "lose": link_faults.lose,
    "limit_bandwidth": link_faults.limit_bandwidth,
    "linger": link_faults.linger,
    "flap": link_faults.flap,
    "chase_leader": link_faults.flap,
    "cut_snapshot": link_faults.cut_snapshot,
    "garble": link_faults.garble,
    "cut_clients": link_faults.cut_clients,
    "lose_answers": link_faults.cut_clients,
    "flood": link_faults.flood,
    "park_watchers": link_faults.park_watchers,
    "fill_disk": disk_faults.fill_disk,
    "fail_disk": disk_faults.fail_disk,
    "read_only": disk_faults.fail_disk,
    "slow_disk": disk_faults.slow_disk,
    "wipe": disk_faults.wipe,
    "flip_bit": disk_faults.damage,
    "cut_file": disk_faults.damage,
    "lose_file": disk_faults.damage,
    "misdirect": disk_faults.damage,
    "remove": _administer,
    "add": _administer,
    "transfer": _administer,
    "save_snapshot": _administer,
}
"""Who does what; `start` and `heal` are the injector's own."""


class Done(msgspec.Struct, gc=False):
    """A fault that was done, when, to whom, and whether anything showed it."""

    fault: str
    targets: tuple[str, ...]
    began_s: float
    ended_s: float = float("inf")
    details: str = ""
    is_observed: bool = False


class Injector:
    """Does one step after the other, and counts what was done and what was noticed."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self._count = scene.cluster.judge.count
        self._ends: list[asyncio.Task[None]] = []
        self._numbers = itertools.count()
        self._effects: dict[int, tuple[str, Effect]] = {}
        self.ledger: dict[int, Done] = {}
        """What was done, by its number."""

    async def inject(self, step: Step) -> None:
        """Do one step."""
        if step.fault == "heal":
            self._scene.cluster.network.heal()
            now_s = self._scene.cluster.loop.time()
            self.ledger[next(self._numbers)] = Done(step.fault, (), now_s, now_s)
            return
        if step.fault == "start":
            await self._scene.supervisor.start_all()
            return
        servers = self._scene.targets(step.target)
        if not servers and step.fault != "wipe":
            return
        effect = FAULTS[step.fault](self._scene, step, servers)
        if effect is None:
            return
        self._count(f"fault {step.fault}")
        number = next(self._numbers)
        self._effects[number] = (step.fault, effect)
        names = tuple(server.server_id for server in servers)
        began_s = self._scene.cluster.loop.time()
        self.ledger[number] = Done(
            step.fault, names, began_s, details=step.describe_parameters()
        )
        until = step.until or ("snapshot_needed" if step.fault == "starve" else "")
        if step.for_ms or until:
            end = self._end_later(number, step.for_ms / 1000, until, servers)
            self._ends.append(asyncio.get_running_loop().create_task(end))

    async def _end_later(
        self,
        number: int,
        for_s: float,
        until: str,
        servers: Sequence[SimulatedServer],
    ) -> None:
        loop = asyncio.get_running_loop()
        end_s = loop.time() + (for_s or float("inf"))
        led_by = self._leader()
        while not (until and self._is_true(until, servers, led_by)):
            remaining_s = end_s - loop.time()
            if remaining_s <= 0:
                break
            await asyncio.sleep(min(remaining_s, LOOK_S) if until else remaining_s)
        self._end(number)

    def _leader(self) -> str:
        leader = self._scene.workload.find(LEADER)
        return "" if leader is None else leader.server_id

    def _is_true(
        self, until: str, servers: Sequence[SimulatedServer], led_by: str
    ) -> bool:
        leader = self._scene.cluster.leader()
        if leader is None:
            return False
        if until == "leader_changed":
            return leader.server_id != led_by
        if until == "caught_up":
            index = leader.replica.applied_index()
            return all(one.replica.applied_index() >= index for one in servers)
        first_index, _ = leader.replica.log_range()
        return all(one.replica.log_range()[1] + 1 < first_index for one in servers)

    def _end(self, number: int) -> None:
        fault, effect = self._effects.pop(number)
        done = self.ledger[number]
        done.ended_s = self._scene.cluster.loop.time()
        done.is_observed = effect.is_observed()
        if done.is_observed:
            self._count(f"observed {fault}")
        effect.undo()

    def faults(self) -> list[history.Fault]:
        """Return what was done, as histories have it."""
        return [
            history.Fault(
                kind=done.fault,
                targets=done.targets,
                began_ns=to_ns(done.began_s),
                ended_ns=to_ns(done.ended_s),
                details=done.details,
                observed="the simulation noticed" if done.is_observed else "",
            )
            for done in self.ledger.values()
        ]

    def end_all(self) -> None:
        """Take back whatever still lasts."""
        for task in self._ends:
            task.cancel()
        for number in sorted(self._effects):
            self._end(number)
