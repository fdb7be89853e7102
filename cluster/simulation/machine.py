"""A simulated machine for the real agent: files, directories, processes and a clock, in memory.

The machine outlives the agents that run on it. To start an agent:

    machine = SimulatedMachine()
    agent = HostAgent(links, machine.for_agent(), clock=machine.clock, ids=ids)
    machine.process.spawn(agent.run(told_to_stop))

A run is one process of a task; a kept run outlives its agent (`-keep-tasks`). `Behaviour` says how
a task's `args` decide what its processes do.
"""

import asyncio
import errno
import math
import os
import random
import shutil
import signal
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from contextvars import Context
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple, Self, override

from msgspec.structs import replace

from cluster.workload.operations import CHECK
from nodestate.agents.environment import addresses_of
from nodestate.agents.host.drivers.interface import (
    Command,
    Exit,
    Fingerprint,
    Run,
    StartRequest,
    TemporaryLaunchError,
)
from nodestate.agents.host.facts import HostSpec
from nodestate.agents.host.launch import LaunchError, Payload
from nodestate.agents.host.machine import Machine
from nodestate.agents.host.supervisor import Launch
from nodestate.agents.identities import NOMAD_VERSION, FleetSpec, identities
from nodestate.clock import Clock
from nodestate.jobspec import features
from nodestate.model.deployment import SYSTEM_HEALTH
from nodestate.model.liveness import SIGNS_OF_LIFE
from nodestate.model.node import OWN_BUILD
from nodestate.testing.simulated.loop import Process, VirtualTimeLoop
from nodestate.testing.simulated.stand_ins import SimulatedClock
from nodestate.wire.agent_proxy import ResourceUsage

WRITE_BACK_S: Final = 30.0
"""The time after which a change is on the disk even without a sync, as on Linux."""
ANSWER_S_MAX: Final = 10.0
"""How long opening a hanging driver waits before it gives up, as Docker's driver does."""
MISSING: Final = "missing"
"""The command that cannot be started."""
WRITER: Final = "main"
"""The task that writes rows, on a machine that copies disks."""
NO_ROOT: Final = Path("/nonexistent/allocations")
_FEATURES: Final = (
    *features.later_features(),
    SIGNS_OF_LIFE,
    SYSTEM_HEALTH,
    features.ARTIFACTS,
    features.CHECKS,
    features.IDENTITY,
    features.TEMPLATES,
)

Cause = Literal["task", "agent", "release", "supervisor", "machine"]
"""Who caused an event of a process. `release` is the driver clearing away a leftover process;
`supervisor` is the task's supervisor process, which acts for a dead agent."""


class Behaviour(NamedTuple):
    """The behaviour of a simulated process, parsed from words such as `run_s=5` and `code=1,1,0`.

    A comma-separated list has one value for each attempt to start the task; the last value also
    applies to all later attempts.
    """

    run_s: float = math.inf
    code: float = 0
    stop_s: float = 0.0
    """The time from the kill signal to the exit; with `inf` the process ignores the signal."""
    stop_code: float | None = None
    """The exit code after the kill signal; with `None` the process dies of the signal."""
    start_s: float = 0.0
    """How long the driver takes before the process exists."""
    busy: float = 0
    """If 1, the start fails with a `TemporaryLaunchError`."""

    @classmethod
    def of(cls, words: Sequence[str], attempt: int = 0) -> Self:
        pairs = (word.partition("=") for word in words)
        return cls(
            **{
                name: float(values.split(",")[: attempt + 1][-1])
                for name, _, values in pairs
                if name in cls._fields
            }
        )


class Happening(NamedTuple):
    """One event in the life of a simulated process, as recorded in the machine's `trace`.

    Of the kinds, `stop` is the task's configured kill signal, `kill` is SIGKILL, and `signal` is
    any other signal.
    """

    at_s: float
    kind: Literal["start", "stop", "signal", "kill", "command", "end"]
    run: SimulatedRun
    detail: Any
    """The signal's number, the command's words, or the exit code."""
    cause: Cause


class Hang:
    """A switch that makes a part of a machine hang; waiting calls go on when the hang ends."""

    def __init__(self, machine: SimulatedMachine) -> None:
        self.over_s = -math.inf
        """When the latest hang ended; infinite while a hang lasts."""
        self._loop = machine.loop
        self._is_over = asyncio.Event()
        self._held: list[Callable[[], None]] = []

    @property
    def is_on(self) -> bool:
        return self.over_s == math.inf

    def set(self, *, is_on: bool) -> None:
        if is_on and not self.is_on:
            self.over_s, self._is_over = math.inf, asyncio.Event()
        elif self.is_on and not is_on:
            self.over_s, held, self._held = self._loop.time(), self._held, []
            self._is_over.set()
            for call in held:
                call()

    def after(self, call: Callable[[], None]) -> None:
        if self.is_on:
            self._held.append(call)
        else:
            call()

    async def wait(self, limit_s: float | None = None) -> None:
        if self.is_on:
            with suppress(TimeoutError):
                async with asyncio.timeout(limit_s):
                    await self._is_over.wait()


class SimulatedMachine:
    """A machine in memory, on which real agents run one after the other.

    `runs` holds every task process that was started, and `trace` everything that happened to those
    processes. `struck` counts the faults that took effect. `process` is the simulated process of
    the latest agent. A reboot replaces `clock`.
    """

    def __init__(
        self,
        name: str = "machine",
        *,
        seed: float = 0,
        spec: HostSpec | None = None,
        root: Path = NO_ROOT,
        cpu_mhz: int = 4000,
        copies_disks: bool = False,
    ) -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualTimeLoop)
        self.loop = loop
        self.name = name
        self.rng = random.Random(f"{name} {seed}")  # noqa: S311  it has to be repeatable
        self.spec = spec or HostSpec(name=name, has_raw_exec=True)
        self._fleet = FleetSpec(node_count=1, seed=name, drivers=(), cpu_mhz=cpu_mhz)
        (self._identity,) = identities(self._fleet)
        self.node_id, self.secret_id = self._identity.node_id, self._identity.secret_id
        self.clock = SimulatedClock()
        self.boot_count = 0
        self._former_addresses: set[str] = set()
        self.process = Process(loop, name)
        self.runs: list[SimulatedRun] = []
        self.store = MemoryStore(self)
        self.folders = (RowFolders if copies_disks else MemoryFolders)(self, root)
        self._features = _FEATURES + (features.DISK_MIGRATION,) * copies_disks
        self.driver = MemoryDriver(self)
        self.stops = Hang(self)
        """A switch that makes stops hang. While it is on, no signal ends a process, as when a
        network disk is gone."""
        self.trace: list[Happening] = []
        self.on_happening: Callable[[Happening], None] = lambda _: None
        self.check_codes: dict[str, int] = {}
        """The exit code of the command `CHECK`, by allocation id; the default is 0."""
        self.on_finding: Callable[..., None] = lambda *_, **__: None
        """Called whenever an agent learns whether a check passes or a process runs."""
        self.struck: Counter[str] = Counter()
        self._trap: tuple[int, Callable[[], None]] | None = None

    def for_agent(self, *, keeps_tasks: bool = False) -> Machine:
        """Return the machine for a new agent, which must be spawned in `process`."""
        self.kill_agent()
        self.process = Process(self.loop, self.name)
        self.driver.keeps_tasks = keeps_tasks
        return Machine(
            spec=self.spec,
            node_id=self.node_id,
            secret_id=self.secret_id,
            boot_id=f"boot-{self.boot_count}",
            keeps_tasks=keeps_tasks,
            store=self.store,
            folders=self.folders,
            drivers={"raw_exec": self.driver},
            read_facts=self._read_facts,
            has_address=lambda address: address not in self._former_addresses,
        )

    def alive(self, task: str = "") -> list[SimulatedRun]:
        """Return the running processes of the tasks named `task`, or by default of all tasks."""
        return [one for one in self.runs if one.exit is None and task in ("", one.task)]

    def kill_agent(self) -> None:
        """Kill the agent as SIGKILL does; supervisors then stop the tasks that are not kept."""
        self.process.kill()
        for run in self.alive():
            if not run.is_kept:
                run.wind_down("supervisor")

    def reboot(self, *, has_power_loss: bool = False) -> None:
        """End the agent and all tasks; a power loss may undo what was not synced."""
        self.process.kill()
        for run in self.alive():
            run.end(-signal.SIGKILL, "machine")
        self.store.settle(has_power_loss=has_power_loss)
        self.driver.settle(has_power_loss=has_power_loss)
        self.boot_count += 1
        self.clock = SimulatedClock(
            offset_ns=self.clock.offset_ns,
            boot_s=self.rng.uniform(5, 50) - self.loop.time(),
        )

    @property
    def address(self) -> str:
        return str(self._identity.node["Attributes"]["unique.network.ip-address"])

    def change_address(self) -> None:
        self._former_addresses.add(self.address)
        self._fleet = replace(self._fleet, first_address=self._fleet.first_address + 1)
        (self._identity,) = identities(self._fleet)
        self.struck["addresses changed"] += 1

    def has_dead_ports(self, run: SimulatedRun) -> bool:
        """Say whether a run's ports are on an address that the machine no longer has."""
        addresses = addresses_of(run.assignment).values()
        return not self._former_addresses.isdisjoint(addresses)

    def step_clock(self, by_s: float) -> None:
        self.clock.offset_ns += round(by_s * 1e9)

    def crash_at(
        self, point: int | None, crash: Callable[[], None] | None = None
    ) -> None:
        """Arrange to kill the agent, or to call `crash`, at a later crash point.

        `point` is the number of crash points to pass first, so 0 is the next; `None` cancels the
        crash. Crash points lie before, in and after each write, and around each start of a task.
        """
        self._trap = None if point is None else (point, crash or self.kill_agent)

    async def crash_point(self, tear: Callable[[], None] = lambda: None) -> None:
        if self._trap is None:
            return
        point, crash = self._trap
        self._trap = (point - 1, crash) if point else None
        if point == 0:
            self.struck["crashes at a write"] += 1
            tear()
            crash()
            await self.loop.create_future()

    def later(self, seconds: float, callback: Callable[..., None], *args: Any) -> None:
        """Set a timer that outlives the agent."""
        if seconds < math.inf:
            self.loop.call_later(seconds, callback, *args, context=Context())

    def loses_change(self, at_s: float) -> bool:
        """Decide at random whether a power loss undoes an unsynced change made at `at_s`."""
        return self.loop.time() - at_s < WRITE_BACK_S and self.rng.random() < 0.7

    def _read_facts(
        self, drivers: Mapping[str, Fingerprint], *_: object
    ) -> dict[str, Any]:
        node = {key: one for key, one in self._identity.node.items() if key != "ID"}
        address = {"Family": "ipv4", "Alias": "default", "Address": self.address}
        network = {"Mode": "host", "Device": "eth0", "Addresses": [address]}
        return node | {
            "NodeResources": {**node["NodeResources"], "NodeNetworks": [network]},
            "Name": self.spec.name or self.name,
            "Datacenter": self.spec.datacenter,
            "NodeClass": self.spec.node_class,
            "NodePool": self.spec.node_pool,
            "Meta": self.spec.meta,
            "Drivers": {
                name: {"Detected": True, "Healthy": not one.fault}
                for name, one in drivers.items()
            },
            "Attributes": {
                **node["Attributes"],
                "nomad.version": NOMAD_VERSION + OWN_BUILD,
                features.FEATURES: ",".join(sorted(self._features)),
                **{f"driver.{name}": "1" for name in drivers},
            },
        }


def _os_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


class MemoryStore:
    """The agent's files, on a disk in memory that can be slow, full or failing.

    A full disk refuses writes that need room; a failing disk refuses all changes. `refused` holds
    the last component of each path whose change was refused. `behind` holds the names of the files
    that have not been written since such a refusal.
    """

    def __init__(self, machine: SimulatedMachine) -> None:
        self.files: dict[str, bytes] = {}
        self.delay_s_max = 0.0
        self.is_full = False
        self.is_failing = False
        self.hang = Hang(machine)
        self.refused: set[str] = set()
        self.behind: set[str] = set()
        self._machine = machine
        self._removed: dict[str, tuple[float, bytes]] = {}

    def names(self, folder: str) -> list[str]:
        start = f"{folder}/" if folder else ""
        inside = (one[len(start) :] for one in self.files if one.startswith(start))
        return sorted({one.partition("/")[0] for one in inside})

    def read(self, name: str) -> bytes | None:
        return self.files.get(name)

    async def replace(self, name: str, content: bytes) -> None:
        await self.wait()
        self.check(name, needs_room=True)
        self.files[name] = content
        self.behind.discard(name)
        self._removed.pop(name, None)
        await self.wait()

    async def overwrite(self, name: str, offset: int, content: bytes) -> None:
        def put(part: bytes) -> None:
            old = self.files[name].ljust(offset, b"\0")
            self.files[name] = old[:offset] + part + old[offset + len(part) :]

        def tear() -> None:
            self._machine.struck["torn writes"] += 1
            put(content[: self._machine.rng.randint(0, len(content.rstrip(b"\0 ")))])

        await self.wait()
        if name not in self.files:
            raise _os_error(errno.ENOENT)
        self.check(name, needs_room=offset + len(content) > len(self.files[name]))
        await self._machine.crash_point(tear)
        put(content)
        self.behind.discard(name)
        await self.wait()

    def remove(self, name: str) -> None:
        if name in self.files:
            self.check(name, needs_room=False)
            self._removed[name] = self._machine.loop.time(), self.files.pop(name)

    def damage(
        self, name: str, how: Literal["flip", "cut", "empty", "noise", "remove"]
    ) -> None:
        content, rng = bytearray(self.files.pop(name)), self._machine.rng
        used = [at for at, byte in enumerate(content) if byte not in b"\0 "]
        if how == "flip" and used:
            content[rng.choice(used)] ^= 1 << rng.randrange(8)
        elif how == "cut" and used:
            del content[rng.choice(used) :]
        elif how == "noise":
            content[:] = rng.randbytes(len(content))
        else:
            content.clear()
        if how != "remove":
            self.files[name] = bytes(content)

    def settle(self, *, has_power_loss: bool) -> None:
        for name, (at_s, content) in self._removed.items():
            if has_power_loss and self._machine.loses_change(at_s):
                self._machine.struck["removed files brought back"] += 1
                self.files[name] = content
        self._removed.clear()

    async def wait(self) -> None:
        """Sleep for as long as a write takes, then pass a crash point."""
        await asyncio.sleep(self._machine.rng.random() * self.delay_s_max)
        await self.hang.wait()
        await self._machine.crash_point()

    def check(self, name: str, *, needs_room: bool) -> None:
        if self.is_failing or (self.is_full and needs_room):
            self.refused.add(name.rpartition("/")[2])
            self.behind.add(name)
        if self.is_failing:
            self._machine.struck["failed writes"] += 1
            raise _os_error(errno.EIO)
        if self.is_full and needs_room:
            self._machine.struck["writes without room"] += 1
            raise _os_error(errno.ENOSPC)


class MemoryFolders:
    """The directories of a machine's allocations, in memory.

    `made` maps each allocation to its tasks and their payloads. `room` is how many allocation
    directories fit on the disk. `written` maps each allocation to the runs (task processes) whose
    data its directory holds. `evicted` holds the runs whose data was removed while the disk was
    short of room. If `root` exists, each task also gets a real directory there, for its templates.
    """

    def __init__(self, machine: SimulatedMachine, root: Path) -> None:
        self.root = root
        self.room: float = math.inf
        self.made: dict[str, dict[str, Payload | None]] = {}
        self.inherited: dict[str, str] = {}
        self.written: dict[str, list[SimulatedRun]] = {}
        self.evicted: set[SimulatedRun] = set()
        self.closed: set[str] = set()
        self.small: set[str] = set()
        self._store = machine.store
        self._runs = machine.runs
        self._is_on_disk = root.exists()

    def ids(self) -> list[str]:
        return sorted(self.made)

    def write(self, run: SimulatedRun) -> list[str]:
        """Note that a process writes to its allocation's disk; return the rows that it finds."""
        self.written.setdefault(run.allocation_id, []).append(run)
        return []

    def has_data_of(self, run: SimulatedRun) -> bool:
        return any(run in runs for runs in self.written.values())

    def is_short_of_room(self, _needed_mb: int = 0, /) -> bool:
        return self._store.is_full or len(self.made) > self.room

    async def is_worth_removing(self, id_: str) -> bool:
        return id_ not in self.small

    async def make(self, launch: Launch, payload: Payload | None) -> None:
        *_, id_, task = launch["directory"].split("/")
        await self._store.wait()
        if task not in self.made.get(id_, ()):
            self._store.check(id_, needs_room=True)
            self.made.setdefault(id_, {})[task] = payload
        self.closed.discard(id_)
        if self._is_on_disk:
            Path(launch["directory"]).mkdir(parents=True, exist_ok=True)  # noqa: ASYNC240  no time passes here

    async def inherit(self, id_: str, previous_id: str, tasks: Sequence[str]) -> None:
        del tasks
        await self._store.wait()
        if previous_id in self.made and id_ not in self.made:
            self._store.check(id_, needs_room=True)
            self.made[id_] = {}
            self.inherited[id_] = previous_id
        if previous_id in self.written and not self.written.get(id_):
            self.written[id_] = self.written.pop(previous_id)

    def is_empty(self, id_: str) -> bool:
        return id_ not in self.made

    async def close(self, id_: str) -> None:
        await self._store.wait()
        self.closed.add(id_)

    async def remove(self, id_: str) -> None:
        await self._store.wait()
        if id_ in self.made:
            self._store.check(id_, needs_room=False)
            lost = self.written.pop(id_, ())
            self.evicted.update(lost if self.is_short_of_room() else ())
            del self.made[id_]


class RowFolders(MemoryFolders):
    """Directories whose `alloc/data` is a real folder, so that the agent's real code can copy it.

    Each process of the task `WRITER` appends one row, its `row`, to a file in that folder.
    """

    @override
    def write(self, run: SimulatedRun) -> list[str]:
        file = self._data(run.allocation_id) / "rows"
        rows = file.read_text().split() if file.exists() else []
        if not self.written.get(run.allocation_id):
            # A disk that was copied away and back holds the data of earlier runs on this machine.
            ids = {one.allocation_id for one in self._runs if one.row in rows}
            earlier = [one for one in self._runs if one.allocation_id in ids]
            self.written[run.allocation_id] = earlier
        super().write(run)
        if run.task != WRITER:
            return []
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("\n".join([*rows, run.row]))
        return rows

    def _data(self, id_: str) -> Path:
        return self.root / id_ / "alloc" / "data"

    def _note_copies(self) -> None:
        """Take in the directories that the agent has made by copying a disk."""
        for path in sorted(self.root.iterdir()):
            if not path.suffix:
                self.made.setdefault(path.name, {})

    @override
    def ids(self) -> list[str]:
        self._note_copies()
        return super().ids()

    @override
    def is_empty(self, id_: str) -> bool:
        return not self._data(id_).exists() and not self.made.get(id_)

    @override
    async def make(self, launch: Launch, payload: Payload | None) -> None:
        await super().make(launch, payload)
        *_, id_, _ = launch["directory"].split("/")
        self._data(id_).mkdir(parents=True, exist_ok=True)

    @override
    async def inherit(self, id_: str, previous_id: str, tasks: Sequence[str]) -> None:
        self._note_copies()
        await super().inherit(id_, previous_id, tasks)
        old, new = self._data(previous_id), self._data(id_)
        if old.exists() and not any(new.glob("*")):
            new.parent.mkdir(parents=True, exist_ok=True)
            old.replace(new)

    @override
    async def remove(self, id_: str) -> None:
        self._note_copies()
        await super().remove(id_)
        shutil.rmtree(self.root / id_, ignore_errors=True)


class SimulatedRun:
    """One simulated process of a task; `cause` says who ended it, or first told it to stop."""

    def __init__(
        self, machine: SimulatedMachine, start: StartRequest, behaviour: Behaviour
    ) -> None:
        self.id = f"run-{len(machine.runs)}"
        self.assignment, self.launch = start.assignment, start.launch
        self.allocation_id, self.task = start.assignment.id, start.task.name
        self.key = (self.allocation_id, self.task)
        self.row = f"{machine.name}/{self.id}"
        self.is_kept = machine.driver.keeps_tasks
        self.is_stopping = self.has_ended = self._is_asked = False
        self._held: list[Callable[[], None]] = []
        """The effects of the signals that wait for a hanging driver."""
        self.exit: Exit | None = None
        self.cause: Cause | None = None
        self.started_s, self.ended_s = machine.loop.time(), math.inf
        self.seen_s = math.inf
        """The time from which the driver could report that the process has ended."""
        self._machine = machine
        self._behaviour = behaviour
        self.ended = asyncio.Event()
        machine.runs.append(self)
        self.found_rows = machine.folders.write(self)
        """The rows that were on the disk when the process started; see `RowFolders`."""
        self._note("start", None, "agent")
        machine.on_finding((*self.key, "process"), is_good=True)
        machine.later(behaviour.run_s, self.end, int(behaviour.code))

    def end(self, code: int = 0, cause: Cause = "task") -> None:
        if self.exit is None:
            self.exit = Exit(code, at_ns=self._machine.clock.now_ns())
            self.cause = cause if cause == "machine" else self.cause or cause
            self.ended_s = self._machine.loop.time()
            self._note("end", code, self.cause)
            self.ended.set()
            self._machine.driver.hang.after(self._see_end)

    def _see_end(self) -> None:
        self.seen_s = self._machine.loop.time()

    def wind_down(self, cause: Cause) -> None:
        """Stop the process as its supervisor would: send the kill signal, and later SIGKILL."""
        if not self.is_stopping:
            self.is_stopping = True
            self.ask_to_stop(self.launch["kill_signal"], cause)
            self._machine.later(self.launch["kill_timeout_s"], self.kill, cause)

    def send_signal(self, number: int) -> None:
        if number == signal.SIGKILL:
            self.kill()
        elif self.exit is None:
            self._note("signal", number, "agent")

    def ask_to_stop(self, number: int | None, cause: Cause = "agent") -> None:
        self._is_asked = True
        if self.exit is None:
            number = number or signal.SIGINT
            self._note("stop", number, cause)
            if cause == "agent":
                self._machine.on_finding((*self.key, "process"), is_good=False)
            code = self._behaviour.stop_code
            code = -number if code is None else int(code)
            stop_s = self._behaviour.stop_s
            self._deliver(cause, partial(self._machine.later, stop_s, self.end, code))

    def withdraw_stop(self) -> bool:
        if self.cause not in (None, "task") or not self._held:
            return False
        self._held.clear()
        return True

    def kill(self, cause: Cause = "agent") -> None:
        if self.exit is None:
            self._note("kill", signal.SIGKILL, cause)
            self._deliver(cause, partial(self.end, -signal.SIGKILL, cause))

    def _deliver(self, cause: Cause, effect: Callable[[], None]) -> None:
        """Deliver a signal: call `effect`, once no hang holds the signal up.

        A signal that waits for a hanging driver is lost if the agent that sent it dies meanwhile.
        """
        machine, sender = self._machine, self._machine.process
        # A supervisor sends its signals without the driver, so a hanging driver does not delay
        # them.
        is_held = machine.driver.hang.is_on and not self.is_stopping
        machine.struck["signals held up by a hang"] += is_held or machine.stops.is_on

        def pass_on() -> None:
            if self.exit is None:
                self.cause = self.cause or cause
                machine.stops.after(effect)

        def release() -> None:
            if effect in self._held:
                self._held.remove(effect)
                if not sender.is_dead:
                    pass_on()

        if is_held:
            self._held.append(effect)
            machine.driver.hang.after(release)
        else:
            pass_on()

    async def wait(self) -> Exit:
        machine = self._machine
        await self.ended.wait()
        machine.struck["ends hidden by a hang"] += machine.driver.hang.is_on
        await machine.driver.hang.wait()
        assert self.exit is not None
        machine.on_finding((*self.key, "process"), is_good=False)
        is_early = self._is_asked and self.cause == "task"
        return self.exit._replace(is_before_signal=is_early)

    async def outwait_silence(self) -> bool:
        is_silent = self._machine.driver.hang.is_on
        await self._machine.driver.hang.wait()
        return is_silent

    async def network_variables(self) -> dict[str, str]:
        return {}

    async def measure(self, core_mhz: int, clock: Clock) -> ResourceUsage:
        del core_mhz, clock
        return ResourceUsage()

    @asynccontextmanager
    async def executing(
        self, words: Sequence[str], _: Launch, /, *, has_tty: bool
    ) -> AsyncIterator[Command]:
        del has_tty
        await self._machine.driver.hang.wait()
        if words[0] == CHECK:
            code = self._machine.check_codes.get(self.allocation_id, 0)
            yield _SilentCommand(self._machine, Behaviour(run_s=0.05, code=code))
            key = (self.allocation_id, words[1], "check")
            self._machine.on_finding(key, is_good=not code)
            return
        self._note("command", tuple(words), "agent")
        yield _SilentCommand(self._machine, Behaviour.of(["run_s=0", *words]))

    def _note(self, kind: Any, detail: object, cause: Cause) -> None:
        happening = Happening(self._machine.loop.time(), kind, self, detail, cause)
        self._machine.trace.append(happening)
        self._machine.on_happening(happening)


class _SilentCommand:
    """A simulated command in a task, which reads no input and writes no output."""

    def __init__(self, machine: SimulatedMachine, behaviour: Behaviour) -> None:
        self._code = int(behaviour.code)
        self._ended = asyncio.Event()
        machine.later(behaviour.run_s, self._ended.set)

    async def write(self, data: bytes, /) -> None:
        pass

    def close_input(self) -> None:
        pass

    async def resize(self, height: int, width: int) -> None:
        pass

    async def output(self) -> AsyncIterator[tuple[int, bytes]]:
        await self._ended.wait()
        yield 1, b""

    def end(self) -> None:
        if not self._ended.is_set():
            self._code = 128 + signal.SIGKILL
            self._ended.set()

    async def exit_code(self) -> int:
        return self._code


class MemoryDriver:
    """A simulated `raw_exec` driver, which runs tasks as `SimulatedRun`s.

    It starts whatever it is told to, even a second copy of a running task. `kept` stands for the
    files that let the next agent take up a process (`-keep-tasks`), by allocation and task. While
    `hang` is on, the driver behaves as Docker's driver does without its daemon: processes keep
    running, and calls wait.
    """

    def __init__(self, machine: SimulatedMachine) -> None:
        self.keeps_tasks = False
        self.fault = ""
        self.hang = Hang(machine)
        self.refused: set[tuple[str, str]] = set()
        self.kept: dict[tuple[str, str], SimulatedRun] = {}
        self._machine = machine
        self._attempts: Counter[tuple[str, str]] = Counter()
        self._removed: list[tuple[float, SimulatedRun]] = []
        self._synced_s = -math.inf

    async def open(self) -> None:
        self._machine.struck["agents started in a hang"] += self.hang.is_on
        await self.hang.wait(ANSWER_S_MAX)
        for run in self._machine.alive():
            if not run.is_kept:
                await run.ended.wait()

    def fingerprint(self) -> Fingerprint | None:
        return Fingerprint("it does not answer" if self.hang.is_on else self.fault)

    async def watch(self) -> None:
        pass

    @asynccontextmanager
    async def running(self, start: StartRequest) -> AsyncIterator[Run]:
        machine, key = self._machine, (start.assignment.id, start.task.name)
        words = start.launch["command"]
        behaviour = Behaviour.of(words, self._attempts[key])
        self._attempts[key] += 1
        await asyncio.sleep(behaviour.start_s)
        await self.hang.wait()
        await machine.crash_point()
        if words[0] == MISSING or behaviour.busy:
            self.refused.add(key)
        if words[0] == MISSING:
            raise LaunchError(f'"{MISSING}" was not found')
        if behaviour.busy:
            raise TemporaryLaunchError("the driver is busy")
        machine.store.check(key[0], needs_room=self.keeps_tasks)
        run = SimulatedRun(machine, start, behaviour)
        if run.is_kept:
            self.kept[key] = run
        try:
            await machine.store.wait()
            yield run
        finally:
            if not run.is_kept:
                run.wind_down("supervisor" if self.hang.is_on else "agent")
                await run.ended.wait()
        await self._remove_if_ended(run)

    @asynccontextmanager
    async def taken_up(self, start: StartRequest, /) -> AsyncIterator[Run | None]:
        key = (start.assignment.id, start.task.name)
        await self._machine.store.wait()
        run = self.kept.get(key)
        # A hanging driver trusts the agent's record: the process may still be running, and then its
        # health checks have to run.
        is_presumed = self.hang.is_on and run is not None and run.id == start.run_id
        if not is_presumed:
            await self.hang.wait()
            run = self.kept.get(key)
        if run is None or run.cause == "machine":
            await self._clear(lambda one: one.key == key)
            self._machine.on_finding((*key, "process"), is_good=False)
            yield None
        else:
            run.has_ended = run.exit is not None and not is_presumed
            self._machine.struck["runs taken up"] += 1
            yield run
            await self._remove_if_ended(run)

    async def allocation_ids(self) -> set[str] | None:
        await asyncio.sleep(0)
        if self.hang.is_on:
            return None
        runs = (*self.kept.values(), *self._machine.alive())
        return {one.allocation_id for one in runs}

    async def is_idle(self) -> bool:
        return not (self.hang.is_on or self._machine.alive())

    async def release(
        self, allocation_id: str, /, *, keeps_exits: bool = False
    ) -> None:
        await self.hang.wait()
        await self._clear(
            lambda one: (
                one.allocation_id == allocation_id
                and not (keeps_exits and one.exit is not None)
            )
        )

    def settle(self, *, has_power_loss: bool) -> None:
        machine = self._machine
        if has_power_loss:
            for at_s, run in reversed(self._removed):
                if machine.loses_change(at_s):
                    machine.struck["removed runs brought back"] += 1
                    self.kept[run.key] = run
            for run in list(self.kept.values()):
                is_unsynced = run.cause != "machine" and run.ended_s > self._synced_s
                if is_unsynced and machine.loses_change(run.ended_s):
                    machine.struck["exit codes lost"] += 1
                    del self.kept[run.key]
        self._removed.clear()
        self._synced_s = machine.loop.time()

    async def _clear(self, is_meant: Callable[[SimulatedRun], bool]) -> None:
        runs = list(filter(is_meant, self._machine.runs))
        for run in runs:
            if run.exit is None:
                run.wind_down("release")
        for run in runs:
            await run.ended.wait()
            await self._remove_if_ended(run)

    async def _remove_if_ended(self, run: SimulatedRun) -> None:
        if run.exit is not None and self.kept.get(run.key) is run:
            self._removed.append((self._machine.loop.time(), self.kept.pop(run.key)))
            await self._machine.store.wait()
