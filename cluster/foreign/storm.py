"""`scripts/lab foreign`: clients use another system's registers while faults hit it."""

import argparse
import asyncio
import itertools
import os
import random
import secrets
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final

import aiohttp
import msgspec

from cluster.arguments import above_zero
from cluster.checkers.registers import ENGINE, SWAPPED_TO, VALUES
from cluster.checkers.servers import LEADER, PROGRESS
from cluster.ending import EXIT_FAILED, ClusterError, interrupted_at_end
from cluster.foreign.faults import FAULTS
from cluster.foreign.site import ForeignServer, ForeignSite
from cluster.foreign.system import load_adapter, read_system
from cluster.history import (
    ABSENT,
    NEVER,
    Answer,
    Fault,
    History,
    Operation,
    Remark,
    Run,
    ServerState,
    Verb,
    write_history,
)
from cluster.real.doctor import NAMESPACES, examine
from cluster.report import report
from cluster.verdicts import Result, overall

CHECKOUT: Final = Path(__file__).parents[2]
RUNS: Final = Path(".data/lab")
CLIENT_COUNT: Final = 6
OPERATIONS_PER_KEY: Final = 100
UNKNOWN_WEIGHT: Final = 15
"""A write of unknown outcome counts as so many: each may double the search for its key."""
THINK_S_MAX: Final = 0.04
ANSWER_S_MAX: Final = 1.0
RECOVERY_S_MAX: Final = 60.0
LATE_S_MAX: Final = 3.0
"""If our own event loop was later than that in all, a slow recovery may be our fault."""
LOOK_S: Final = 0.2
LAST_READS_MAX: Final = 10
STAYS_UP: Final = "no server ends by itself"
_NO_ANSWER: Final = (OSError, aiohttp.ClientError)


class Plan(msgspec.Struct, frozen=True):
    """What the command was asked for."""

    file: str
    seconds: float
    fault_seconds: float
    seed: int
    faults: list[str]
    options: dict[str, str]
    directory: str

    def command_line(self) -> str:
        words = ["scripts/lab", "foreign", self.file, f"--seed={self.seed}"]
        words += [
            f"--seconds={self.seconds:g}",
            f"--fault-seconds={self.fault_seconds:g}",
        ]
        words += [f"--fault={name}" for name in self.faults]
        words += [f"--option={name}={value}" for name, value in self.options.items()]
        return shlex.join(words)


def add_foreign_arguments(command: argparse.ArgumentParser) -> None:
    add = command.add_argument
    add("file", type=Path, help="how to start them: see cluster/foreign/etcd.toml")
    add("--seconds", type=above_zero, default=120.0, help="how long (default: 120)")
    add("--fault-seconds", type=above_zero, default=4.0, help="each fault (default: 4)")
    add("--seed", type=int, help="for faults and operations (default: any)")
    add(
        "--fault",
        action="append",
        choices=FAULTS,
        help="only this one; may be repeated",
    )
    add("--option", action="append", metavar="NAME=VALUE", help="for the adapter")
    add("--out", type=Path, default=RUNS, help=f"where runs are kept (default: {RUNS})")


def run_foreign(options: argparse.Namespace) -> int:
    """Become the storm, in a network namespace from which nothing can reach outside."""
    read_system(options.file)
    if not all("=" in one for one in options.option or ()):
        raise ClusterError("--option: must be NAME=VALUE")
    if reason := examine().reason_against(2):
        raise ClusterError(f"other systems only run in a network namespace: {reason}")
    try:
        options.out.mkdir(parents=True, exist_ok=True)
        directory = tempfile.mkdtemp(prefix=f"{options.file.stem}-", dir=options.out)
    except OSError as error:
        raise ClusterError(f"--out: {error}") from error
    plan = Plan(
        str(options.file),
        options.seconds,
        options.fault_seconds,
        secrets.randbelow(1_000_000) if options.seed is None else options.seed,
        options.fault or [],
        dict(one.split("=", 1) for one in options.option or ()),
        directory,
    )
    code = f"import sys; sys.path.insert(0, {str(CHECKOUT)!r}); import {__name__} as m; sys.exit(m._in_namespace())"
    command = [
        *NAMESPACES,
        sys.executable,
        "-c",
        code,
        msgspec.json.encode(plan).decode(),
    ]
    os.execvp(command[0], command)  # noqa: S606


def _in_namespace() -> int:
    plan = msgspec.json.decode(sys.argv[1], type=Plan)
    directory = Path(plan.directory)
    try:
        with interrupted_at_end():
            history = _storm(plan)
    except ClusterError as error:
        print(f"cluster: {error}", file=sys.stderr)
        return EXIT_FAILED
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    write_history(directory / "history.jsonl", history.records())
    return 0 if overall(report(history, directory)) is Result.HELD else EXIT_FAILED


def _storm(plan: Plan) -> History:
    path, directory = Path(plan.file).resolve(), Path(plan.directory).resolve()
    system = read_system(path)
    adapter = load_adapter(path.parent / system.adapter)
    versions = {}
    if system.version:
        said = subprocess.run(
            system.version,
            capture_output=True,
            text=True,
            timeout=RECOVERY_S_MAX,
            check=False,
        )
        versions[path.stem] = said.stdout.partition("\n")[0]

    async def play() -> History:
        async with aiohttp.ClientSession() as http:
            connect = partial(adapter, http, **plan.options)
            try:
                servers = [
                    ForeignServer(system, number + 1, path.parent, directory, connect)
                    for number in range(system.servers)
                ]
            except (TypeError, ValueError) as error:
                raise ClusterError(f"{system.adapter}: {error}") from error
            site = ForeignSite(servers, plan.seed)
            async with site.running():
                return await ForeignStorm(site, plan).play(versions)

    try:
        return asyncio.run(play())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


class ForeignStorm:
    """One fault after the other; after each, every server has to serve again."""

    def __init__(self, site: ForeignSite, plan: Plan) -> None:
        self._site = site
        self._plan = plan
        self._history = History()
        self._began_ns = time.monotonic_ns()
        self._operation_count = 0
        self._weight = 0
        self._is_over = False

    async def play(self, versions: dict[str, str]) -> History:
        servers, history = self._site.servers, self._history
        began_at = datetime.now(UTC).isoformat(timespec="seconds")
        if lacking := await self._until_serving():
            raise ClusterError(lacking.text)
        async with asyncio.TaskGroup() as group:
            for number in range(max(CLIENT_COUNT, len(servers))):
                group.create_task(
                    self._use(f"c{number + 1}", servers[number % len(servers)])
                )
            for server in servers:
                if hasattr(server.registers, "role"):
                    group.create_task(self._follow_role(server))
            await self._break()
            self._is_over = True
        healed_ns = 0 if history.remarks else self._now_ns()
        # A write may get lost long after the clients have moved on to other keys.
        for key in dict.fromkeys(one.node for one in history.operations):
            await asyncio.gather(
                *(self._read_last(one, key) for one in servers if healed_ns)
            )
        history.run = Run(
            engine=ENGINE,
            seed=self._plan.seed,
            scenario=Path(self._plan.file).stem,
            servers=tuple(one.name for one in servers),
            replay=self._plan.command_line(),
            versions=versions,
            began_at=began_at,
            duration_ns=self._now_ns(),
            healed_ns=healed_ns,
        )
        return history

    async def _break(self) -> None:
        plan, servers = self._plan, self._site.servers
        draw = random.Random(plan.seed)  # noqa: S311
        kinds = []
        for kind in plan.faults or FAULTS:
            if reason := FAULTS[kind].reason_against(len(servers)):
                self._history.add(Fault(kind=kind, began_ns=0, skipped=reason))
            else:
                kinds.append(kind)
        draw.shuffle(kinds)
        end_ns = self._now_ns() + plan.seconds * 1e9
        for number, kind in enumerate(itertools.cycle(kinds)):
            await asyncio.sleep(plan.fault_seconds / 2)
            if lacking := await self._until_serving():
                self._history.add(lacking)
            if lacking or (number and self._now_ns() >= end_ns):
                return
            server = draw.choice(servers)
            if draw.random() < 0.5:
                server = next((one for one in servers if one.role == LEADER), server)
            # Nobody writes this key again, so its loss cannot be covered up.
            await self._ask(
                "before", server, Verb.WRITE, f"once{number}", new=VALUES[0]
            )
            began_ns = self._now_ns()
            async with FAULTS[kind].during(self._site, server) as effects:
                before = effects()
                await asyncio.sleep(plan.fault_seconds)
                count = effects() - before
            fault = Fault(
                kind=kind,
                targets=() if kind == "kill_all" else (server.name,),
                began_ns=began_ns,
                ended_ns=self._now_ns(),
                observed=f"{count} {FAULTS[kind].effects}" if count else "",
            )
            self._history.add(fault)
            what = " ".join((kind, *fault.targets))
            print(
                f"{began_ns / 1e9:6.1f} s  {what}: {fault.observed or 'no effect'}",
                flush=True,
            )

    async def _until_serving(self) -> Remark | None:
        """Wait until each server writes and reads; say what is wrong if one does not."""
        end_s = time.monotonic() + RECOVERY_S_MAX
        late_s = 0.0
        waiting = list(self._site.servers)
        while waiting:
            for server in self._site.servers:
                if not server.process.is_running:
                    return self._remark(
                        STAYS_UP, server, f"ended with {server.process.exit_code}"
                    )
            try:
                async with asyncio.timeout(ANSWER_S_MAX):
                    await waiting[-1].registers.write("probe", VALUES[0])
                    await waiting[-1].registers.read("probe")
                waiting.pop()
            except _NO_ANSWER as error:
                if time.monotonic() > end_s:
                    if late_s > LATE_S_MAX:
                        raise ClusterError(
                            "no verdict: this machine is too busy for the relays"
                        ) from error
                    what = f"did not serve for {RECOVERY_S_MAX:g} s ({str(error) or 'timeout'})"
                    return self._remark(PROGRESS, waiting[-1], what)
                due_s = time.monotonic() + LOOK_S
                await asyncio.sleep(LOOK_S)
                late_s += time.monotonic() - due_s
        return None

    def _remark(self, promise: str, server: ForeignServer, what: str) -> Remark:
        text = f"{server.name} {what}\n{server.process.log_tail()}"
        return Remark(at_ns=self._now_ns(), promise=promise, text=text)

    async def _use(self, client: str, server: ForeignServer) -> None:
        draw = random.Random(f"{self._plan.seed}/{client}")  # noqa: S311
        change = Verb.SWAP if hasattr(server.registers, "swap") else Verb.WRITE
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
        """Carry out one operation, write it down, and say whether it was answered."""
        self._operation_count += 1
        op, called_ns = f"op{self._operation_count}", self._now_ns()
        registers: Any = server.registers
        answer, seen = Answer.DONE, ""
        try:
            async with asyncio.timeout(ANSWER_S_MAX):
                if verb is Verb.READ:
                    value = await registers.read(key)
                    seen = ABSENT if value is None else str(value)
                elif verb is Verb.WRITE:
                    seen = new
                    await registers.write(key, new)
                else:
                    seen = f"{old}{SWAPPED_TO}{new}"
                    if not await registers.swap(key, old, new):
                        answer = Answer.REFUSED
        except _NO_ANSWER:
            # Also for a refused connection: it may have been a library's second attempt.
            answer = Answer.UNKNOWN
            server.unanswered_count += 1
        self._history.add(
            Operation(
                op=op,
                client=client,
                verb=verb,
                node=key,
                called_ns=called_ns,
                returned_ns=NEVER if answer is Answer.UNKNOWN else self._now_ns(),
                answer=answer,
                seen=seen,
                server=server.name,
            )
        )
        return answer is not Answer.UNKNOWN

    async def _follow_role(self, server: ForeignServer) -> None:
        registers: Any = server.registers
        while not self._is_over:
            try:
                async with asyncio.timeout(ANSWER_S_MAX):
                    server.role, term = await registers.role()
            except _NO_ANSWER:
                server.role, term = "down", 0
            self._history.add(
                ServerState(
                    server=server.name,
                    at_ns=self._now_ns(),
                    role=server.role,
                    term=term,
                )
            )
            await asyncio.sleep(LOOK_S)

    def _now_ns(self) -> int:
        return time.monotonic_ns() - self._began_ns
