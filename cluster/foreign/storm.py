"""`scripts/lab foreign`: tests another system's keys for linearizability, under faults.

Clients read and write the keys as registers while faults hit the servers. Such a run is called a
storm.
"""

import argparse
import asyncio
import itertools
import random
import secrets
import shlex
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import aiohttp
from msgspec.structs import replace

from cluster.checkers.registers import ENGINE, SWAPPED_TO, VALUES
from cluster.checkers.servers import PROGRESS
from cluster.checkers.verdicts import Result, overall
from cluster.commands.arguments import above_zero, caller_path
from cluster.commands.report import report
from cluster.faults.catalogue import Value
from cluster.foreign.stage import NO_ANSWER, ForeignServer, ForeignStage
from cluster.foreign.system import System, addresses, load_adapter, read_system
from cluster.history import (
    ABSENT,
    LAB_WORKS,
    NEVER,
    Answer,
    Operation,
    Run,
    Verb,
    read_history,
)
from cluster.play import Player
from cluster.real.doctor import enter_own_network, examine
from cluster.real.run import recording
from cluster.scenario import Scenario, Step
from nodestate.local.ending import (
    EXIT_FAILED,
    EXIT_OK,
    ClusterError,
    interrupted_at_end,
)

RUNS: Final = Path(".data/lab")
CLIENT_COUNT: Final = 6
OPERATIONS_PER_KEY: Final = 100
UNKNOWN_WEIGHT: Final = 15
"""How much a write of unknown outcome counts towards a key's `OPERATIONS_PER_KEY`. It counts more
than others, because each such write may double the checker's search for that key."""
THINK_S_MAX: Final = 0.04
ANSWER_S_MAX: Final = 1.0
RECOVERY_S_MAX: Final = 60.0
LATE_S_MAX: Final = 3.0
"""The limit on the total lag of the lab's own event loop. Beyond it, a slow recovery may be the
lab's fault."""
LOOK_S: Final = 0.2
LAST_READS_MAX: Final = 10
KILL_ALL: Final = "kill_all"
DISK_FAULTS: Final = ("slow_disk", "fail_disk", "fill_disk")
FAULTS: Final = (
    *("kill", KILL_ALL, "pause", "slow_process"),
    *("isolate", "bridge", "cut", "flap", "refuse", "slow", "limit_bandwidth"),
    *("lose", "double", "overtake", *DISK_FAULTS),
)
"""The faults of the catalogue that need no help from inside a server."""
PARAMETERS: Final[dict[str, dict[str, Value]]] = {
    "slow": {"jitter_ms": 300},
    "limit_bandwidth": {"bytes_per_s": 4096},
    "slow_disk": {"by_ms": 500},
    **{kind: {"percent": 20} for kind in ("lose", "double", "overtake")},
}


def add_foreign_arguments(command: argparse.ArgumentParser) -> None:
    add = command.add_argument
    add(
        "file",
        type=caller_path,
        help="how to start them: see cluster/foreign/etcd.toml",
    )
    add("--seconds", type=above_zero, default=120.0, help="how long (default: 120)")
    add("--fault-seconds", type=above_zero, default=4.0, help="each fault (default: 4)")
    add("--seed", type=int, help="for faults and operations (default: any)")
    add("--fault", action="append", choices=FAULTS, help="only this; may be repeated")
    add("--option", action="append", metavar="NAME=VALUE", help="for the adapter")
    add(
        "--out",
        type=caller_path,
        default=RUNS,
        help=f"where runs are kept (default: {RUNS})",
    )


def run_foreign(options: argparse.Namespace) -> int:
    """Run and check a storm, in a network namespace with no route outside."""
    system = read_system(options.file)
    if not all("=" in one for one in options.option or ()):
        raise ClusterError("--option: must be NAME=VALUE")
    health = examine()
    if reason := health.reason_against(2):
        raise ClusterError(f"other systems only run in a network namespace: {reason}")
    enter_own_network()
    try:
        options.out.mkdir(parents=True, exist_ok=True)
        made = tempfile.mkdtemp(prefix=f"{options.file.stem}-", dir=options.out)
    except OSError as error:
        raise ClusterError(f"--out: {error}") from error
    directory = Path(made).resolve()
    words = ["scripts/lab", *sys.argv[1:]]
    if options.seed is None:
        options.seed = secrets.randbelow(1_000_000)
        words.append(f"--seed={options.seed}")
    run = Run(
        engine=ENGINE,
        seed=options.seed,
        scenario=options.file.stem,
        replay=shlex.join(words),
        versions={options.file.stem: system.read_version()},
        began_at=datetime.now(UTC).isoformat(timespec="seconds"),
    )
    no_strace = health.reason_against(1)
    skipped = {kind: no_strace for kind in DISK_FAULTS if no_strace}

    async def storm() -> Path:
        async with aiohttp.ClientSession() as http:
            servers = _servers(system, options, directory, http)
            stage = ForeignStage(list(servers), options.seed)
            async with stage.running():
                return await _Storm(stage, options).play(run, skipped)

    with interrupted_at_end():
        path = asyncio.run(storm())
    verdicts = report(read_history(path), path.parent)
    return EXIT_OK if overall(verdicts) is Result.HELD else EXIT_FAILED


def _servers(
    system: System, options: argparse.Namespace, directory: Path, http: object
) -> Iterator[ForeignServer]:
    here = options.file.resolve().parent
    adapter_class = load_adapter(here / system.adapter)
    adapter_options = dict(one.split("=", 1) for one in options.option or ())
    for number in range(1, system.servers + 1):
        own = addresses(number)
        try:
            adapter = adapter_class(http, own["client"], **adapter_options)
        except (TypeError, ValueError) as error:
            raise ClusterError(f"{system.adapter}: {error}") from error
        data_dir = directory / own["name"]
        command = system.command_of(number, here=here, data=data_dir)
        yield ForeignServer(number, data_dir, command, adapter)


class _Storm:
    """One run against another system: drives the clients, and injects one fault at a time.

    After each fault, every server has to serve requests again.
    """

    def __init__(self, stage: ForeignStage, options: argparse.Namespace) -> None:
        self._stage = stage
        self._options = options
        self._keys: set[str] = set()
        self._numbers = itertools.count(1)
        self._weight = 0
        self._is_over = False

    async def play(self, run: Run, skipped: Mapping[str, str]) -> Path:
        """Run the storm, and return the history's path."""
        stage, servers = self._stage, self._stage.servers
        if not await self._is_serving():
            raise ClusterError(stage.problems[0])
        with recording(stage) as path:
            stage.note(run := replace(run, servers=tuple(stage.names)))
            async with asyncio.TaskGroup() as group:
                for number in range(max(CLIENT_COUNT, len(servers))):
                    server = servers[number % len(servers)]
                    group.create_task(self._use(f"c{number + 1}", server))
                await self._break(skipped)
                self._is_over = True
            if not stage.problems:
                run = replace(run, healed_ns=stage.now())
                # A write may get lost long after the clients have left its key.
                for key in sorted(self._keys):
                    await asyncio.gather(*(self._read_last(s, key) for s in servers))
            stage.note(replace(run, duration_ns=stage.now()))
        return path

    async def _break(self, skipped: Mapping[str, str]) -> None:
        stage, options = self._stage, self._options
        kinds = list(options.fault or FAULTS)
        stage.rng.shuffle(kinds)
        for number, kind in enumerate(itertools.cycle(kinds)):
            await asyncio.sleep(options.fault_seconds / 2)
            is_late = number and stage.now() >= options.seconds * 1e9
            if not await self._is_serving() or is_late:
                return
            anyone = stage.rng.choice(stage.names)
            target = stage.rng.choice([anyone, stage.leader() or anyone])
            # This key is written only once, so no later write can hide its loss.
            server = stage.servers[stage.names.index(target)]
            await self._ask("before", server, Verb.WRITE, f"once{number}", new="1")
            step = Step(
                at_ms=0, fault=kind, target=target, parameters=PARAMETERS.get(kind, {})
            )
            if kind == KILL_ALL:
                step = replace(step, fault="kill", target="all")
            for_ms = round(options.fault_seconds * 1000)
            scenario = Scenario(name=kind, steps=(step,), duration_ms=for_ms)
            await Player(stage, scenario, skipped).play(())

    async def _is_serving(self) -> bool:
        """Wait until each server answers a write and a read; return whether all is well.

        The result is false once the stage has recorded any problem, such as a server that does not
        recover.
        """
        stage, waiting = self._stage, list(self._stage.servers)
        end_s, late_s = time.monotonic() + RECOVERY_S_MAX, 0.0
        while waiting and not stage.problems:
            server = waiting[-1]
            try:
                async with asyncio.timeout(ANSWER_S_MAX):
                    await server.adapter.write("probe", VALUES[0])
                    await server.adapter.read("probe")
                waiting.pop()
            except NO_ANSWER as error:
                due_s = time.monotonic() + LOOK_S
                await asyncio.sleep(LOOK_S)
                late_s += time.monotonic() - due_s
                if due_s > end_s and late_s > LATE_S_MAX:
                    stage.remark(LAB_WORKS, "this machine is too busy for the relays")
                elif due_s > end_s:
                    text = f"{server.name} did not serve for {RECOVERY_S_MAX:g} s"
                    reason = str(error) or "timeout"
                    stage.remark(
                        PROGRESS, f"{text} ({reason})\n{server.process.log_tail()}"
                    )
        return not stage.problems

    async def _use(self, client: str, server: ForeignServer) -> None:
        draw = random.Random(f"{self._options.seed}/{client}")  # noqa: S311  no secrets
        change = Verb.SWAP if hasattr(server.adapter, "swap") else Verb.WRITE
        while not self._is_over:
            key = f"key{self._weight // OPERATIONS_PER_KEY}"
            verb = draw.choice((Verb.READ, Verb.READ, Verb.WRITE, change))
            is_answered = await self._ask(
                client, server, verb, key, *draw.sample(VALUES, 2)
            )
            self._weight += 1 if is_answered or verb is Verb.READ else UNKNOWN_WEIGHT
            await asyncio.sleep(draw.random() * THINK_S_MAX if is_answered else LOOK_S)

    async def _read_last(self, server: ForeignServer, key: str) -> None:
        for _ in range(LAST_READS_MAX):
            if await self._ask(f"end {server.name}", server, Verb.READ, key):
                return
            await asyncio.sleep(LOOK_S)

    async def _ask(
        self,
        client: str,
        server: ForeignServer,
        verb: Verb,
        key: str,
        old: str = "",
        new: str = "",
    ) -> bool:
        """Carry out one operation, record it in the history, and return whether it was answered."""
        self._keys.add(key)
        op, called_ns = f"op{next(self._numbers)}", self._stage.now()
        answer, seen = Answer.DONE, ""
        try:
            async with asyncio.timeout(ANSWER_S_MAX):
                if verb is Verb.READ:
                    value = await server.adapter.read(key)
                    seen = ABSENT if value is None else str(value)
                elif verb is Verb.WRITE:
                    seen = new
                    await server.adapter.write(key, new)
                else:
                    seen = f"{old}{SWAPPED_TO}{new}"
                    if not await server.adapter.swap(key, old, new):
                        answer = Answer.REFUSED
        except NO_ANSWER:
            # Even a refused connection is unknown: it may have been a library's second attempt.
            answer = Answer.UNKNOWN
        self._stage.note(
            Operation(
                op=op,
                client=client,
                verb=verb,
                node=key,
                called_ns=called_ns,
                returned_ns=NEVER if answer is Answer.UNKNOWN else self._stage.now(),
                answer=answer,
                seen=seen,
                server=server.name,
            )
        )
        return answer is not Answer.UNKNOWN
