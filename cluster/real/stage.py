"""Plays a scenario on real servers, and writes the history that it is judged by.

Faults come at their times and may overlap, but for those that a cluster withstands only
while it is whole: they wait until it is, and nothing else happens meanwhile. In the end
everything is healed, clients go on for a moment, and all servers must show the same.
"""

import asyncio
import os
import platform
import time
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

import aiohttp
from msgspec.structs import replace

from cluster.faults.catalogue import CATALOGUE, LEADER
from cluster.history import (
    AnyRecord,
    Fault,
    HistoryWriter,
    Remark,
    Run,
    ServerState,
)
from cluster.inside.orders import FLAW_VARIABLE
from cluster.logs import LogError, read_logs
from cluster.probe import ask_all, open_session
from cluster.real.act import SERVING_S, Act, Doing, Scene
from cluster.real.clients import Clients, Target, node_number
from cluster.real.draw import LONELY, NOT_ALONE
from cluster.real.faults_disks import DISK_FAULTS
from cluster.real.faults_links import LINK_FAULTS
from cluster.real.faults_members import MEMBER_FAULTS, needs_snapshot
from cluster.real.faults_processes import PROCESS_FAULTS
from cluster.real.packets import Packets
from cluster.real.site import Member, Site
from cluster.real.watcher import Watcher
from cluster.real.work import Work
from cluster.scenario import Scenario, Step, Workload
from nodestate import __version__
from nodestate.processes import Setting

DOING: Final[dict[str, Doing]] = {
    **PROCESS_FAULTS,
    **LINK_FAULTS,
    **DISK_FAULTS,
    **MEMBER_FAULTS,
}
"""What real servers can suffer, by the name in the catalogue."""
AT_ONCE: Final = frozenset(
    {
        *(
            "restart",
            "rolling_restart",
            "shift_boot_clock",
            "break",
            "linger",
            "garble",
        ),
        *("flip_bit", "cut_file", "lose_file", "misdirect", "wipe"),
        *("starve", "cut_snapshot", "add", "transfer", "save_snapshot", "flood"),
    }
)
"""What has an end of its own; all else lasts as long as a step says, or to the end."""
HISTORY_NAME: Final = "history.jsonl"
AGAIN_MS: Final = 3000
"""How long a fault lasts at least that is done again, since nothing showed it."""
ALL_DONE: Final = "faults are done as said"
ALONE: Final = "a server that is alone has nobody to recover from"
NOBODY: Final = "so few servers have no such part"
CALM_S: Final = 1.0
"""How long clients go on at least once all is healed."""
GUARD_S: Final = 0.1
UNTIL_S: Final = 30.0
NO_END: Final = "servers go on"
NOBODY_WAITS: Final = "who has gone is waited for no more"
LEVEL_S: Final = 10.0
"""How long nodes may go on changing once nobody writes any more."""
LET_GO_S: Final = 10.0
"""How long a server may take to notice that the last watcher has hung up."""
WAITERS: Final = "nodestate_api_waiters"
NO_WORK: Final = Workload(clients=0, watchers=0)
"""What clients draw where a scenario lists what they do, and says no more."""
ONE_LOG: Final = "servers have one log"
ONE_STATE: Final = "servers end up level"
# Elections within a second or so; no agent sends heartbeats, and no node goes down by
# itself; snapshots and comparisons of states every few hundred entries.
SETTINGS: Final[dict[str, Setting]] = {
    "election_timeout_s_min": 0.5,
    "election_timeout_s_max": 1.0,
    "propose_timeout_s": 2.0,
    "heartbeat_ttl_s_min": 86_400.0,
    "failover_heartbeat_ttl_s": 86_400.0,
    "snapshot_entries": 400,
    "snapshot_tail_entries": 100,
    "segment_bytes": 64 << 10,
    "digest_entries": 100,
    "log_format": "json",
}


async def waiters(
    session: aiohttp.ClientSession, members: Sequence[Member]
) -> dict[str, float]:
    """Return the servers that have blocking reads parked, and how many."""
    left = {}
    for member in members:
        async with session.get(f"{member.url}/v1/metrics") as reply:
            gauges = (await reply.json())["Gauges"]
        (count,) = (one["Value"] for one in gauges if one["Name"] == WAITERS)
        if count:
            left[member.name] = count
    return left


class Shown(NamedTuple):
    """What a server answers who asks for all nodes."""

    status: int
    version: str
    body: bytes


def is_changing(shown: Iterable[Shown]) -> bool:
    """Say whether answers differ since something changed from one to the next.

    Servers end drains by themselves, also when all clients have gone.
    """
    different = set(shown)
    return 1 < len(different) == len({one.version for one in different})


class Stage:
    """One run of one scenario."""

    def __init__(
        self,
        scenario: Scenario,
        directory: Path,
        *,
        packets: Packets | None = None,
        tell: Callable[[Fault], None] = lambda _: None,
    ) -> None:
        """Prepare it; `directory` is there and empty, and has all that comes of it.

        `tell` hears of each fault that is over.
        """
        self._tell = tell
        self._scenario = scenario
        self._directory = directory
        self._packets = packets
        self._site = Site(
            directory,
            count=scenario.servers,
            settings={**SETTINGS, **scenario.settings},
            seed=scenario.seed,
            packets=packets,
        )
        self._history = HistoryWriter(directory / HISTORY_NAME)
        self._began_ns = 0
        self._healed_ns = 0
        self._shown: set[str] = set()
        self._unseen: dict[str, Step] = {}
        self.stop = asyncio.Event()
        """Set it to end early: everything is healed and judged all the same."""

    async def play(self) -> Path:
        """Play it, and return the file with the history; no server is left running."""
        try:
            if self._packets is not None:
                self._packets.start()
            await self._site.start()
            async with open_session() as session:
                await self._run(session)
            await self._site.stop()
            self._write_log()
        finally:
            await self._site.stop()
            if self._packets is not None:
                self._packets.close()
            self._history.close()
        return self._directory / HISTORY_NAME

    def pids(self) -> list[int]:
        """Return the latest process of each server, running or not."""
        return [member.process.pid for member in self._site.members]

    def now(self) -> int:
        """Return the nanoseconds since servers were ready, 0 before."""
        return time.monotonic_ns() - self._began_ns if self._began_ns else 0

    async def _run(self, session: aiohttp.ClientSession) -> None:
        watcher = Watcher(self._site, note=self._note_state, now=self.now)
        listed = self._scenario.client_steps()
        workload = self._scenario.workload or (NO_WORK if listed else Workload())
        count = max([workload.nodes, *(node_number(one.node) + 1 for one in listed)])
        clients = Clients(
            [Target(files.name, files.url) for files in self._site.files],
            replace(workload, nodes=count),
            seed=self._scenario.seed,
            note=self._history.write,
            now=self.now,
        )
        work = Work([files.url for files in self._site.files], seed=self._scenario.seed)
        scene = Scene(self._site, watcher, session, self._scenario.seed)
        clients.list_steps(listed, lambda name: scene.find(name)[0].name)
        watching = asyncio.create_task(watcher.run(session))
        guarding = asyncio.create_task(self._guard())
        try:
            if not await watcher.wait_until(watcher.is_whole, within_s=SERVING_S):
                raise TimeoutError(f"no cluster formed within {SERVING_S:g} s")
            self._began_ns = time.monotonic_ns()
            self._write_run()
            done = asyncio.Event()
            async with asyncio.TaskGroup() as group:
                group.create_task(clients.run(done))
                if self._scenario.has_jobs:
                    group.create_task(work.run(done))
                await self._play_steps(scene)
                await self._calm(scene)
                if self._scenario.has_jobs:
                    await work.come_to_rest()
                done.set()
            await self._compare(session)
            await self._count_waiters(session)
            self._write_run()
        finally:
            for task in (watching, guarding):
                task.cancel()
            await asyncio.gather(watching, guarding, return_exceptions=True)

    # Faults

    async def _play_steps(self, scene: Scene) -> None:
        """Do all steps in their order, each at its time or later."""
        running: set[asyncio.Task[None]] = set()
        late_s = 0.0
        end_s = self._scenario.duration_ms / 1000
        for step in sorted(self._scenario.steps, key=lambda step: step.at_ms):
            at_s = step.at_ms / 1000 + late_s
            if await self._is_over(at_s) or self.now() / 1e9 > end_s:
                break
            if step.fault in LONELY and not _is_open(step):
                await self._end_all(running)
                await scene.watcher.wait_until(
                    scene.watcher.is_whole, within_s=SERVING_S
                )
                await self._end_all({asyncio.create_task(self._perform(scene, step))})
                # What was to come meanwhile comes later, and not all at once.
                planned_s = (step.at_ms + step.for_ms) / 1000
                late_s = max(late_s, self.now() / 1e9 - planned_s)
            else:
                running.add(asyncio.create_task(self._perform(scene, step)))
        await self._is_over(end_s)
        await self._end_all(running)
        await self._repeat_unseen(scene)

    async def _end_all(self, running: set[asyncio.Task[None]]) -> None:
        """Wait until all faults are over; one that the lab failed to do is a verdict, too."""
        for outcome in await asyncio.gather(*running, return_exceptions=True):
            if isinstance(outcome, BaseException):
                self._remark(ALL_DONE, f"{outcome!r}")
        running.clear()

    async def _repeat_unseen(self, scene: Scene) -> None:
        """Do once more, and alone, what other faults had left nothing to do."""
        for step in tuple(self._unseen.values()):
            if self.stop.is_set():
                return
            await scene.watcher.wait_until(scene.watcher.is_whole, within_s=SERVING_S)
            lasts_ms = max(step.for_ms, AGAIN_MS)
            again = self._perform(scene, replace(step, for_ms=lasts_ms))
            await self._end_all({asyncio.create_task(again)})

    async def _is_over(self, at_s: float) -> bool:
        """Wait for a moment of the scenario, and say whether it was ended before."""
        try:
            async with asyncio.timeout(max(0.0, at_s - self.now() / 1e9)):
                await self.stop.wait()
        except TimeoutError:
            return False
        return True

    async def _perform(self, scene: Scene, step: Step) -> None:
        """Do one fault, take it back, and write down what showed that it was there."""
        if not CATALOGUE[step.fault].number:
            self._remedy(step)
            return
        doing = DOING.get(step.fault)
        reason = "" if doing else CATALOGUE[step.fault].absent
        if self._scenario.servers == 1 and step.fault in NOT_ALONE:
            reason = ALONE
        if doing is None or reason:
            self._skip(step, reason)
            return
        if step.target == LEADER:
            await scene.watcher.wait_until(
                lambda: scene.watcher.leader() is not None, within_s=SERVING_S
            )
        act = Act(scene, step)
        if not act.targets:
            self._skip(step, NOBODY)
            return
        # Another fault may have it down: nothing can be done to what is not there.
        await scene.watcher.wait_until(
            lambda: any(member.process.is_running for member in act.targets),
            within_s=SERVING_S,
        )
        began_ns = self.now()
        async with doing(act):
            await self._last(act)
        fault = Fault(
            kind=step.fault,
            targets=tuple(member.name for member in act.targets),
            began_ns=began_ns,
            ended_ns=self.now(),
            details=step.describe_parameters(),
            observed=act.evidence(),
        )
        self._note(fault)
        self._tell(fault)
        if fault.observed:
            self._shown.add(step.fault)
            self._unseen.pop(step.fault, None)
        elif step.fault not in self._shown:
            self._unseen[step.fault] = step

    def _remedy(self, step: Step) -> None:
        """Take back what others do, while they go on."""
        began_ns = self.now()
        if step.fault == "heal":
            names = [
                f"{link.sender}>{link.receiver}" for link in self._site.links.held()
            ]
            self._site.heal_links()
        else:
            names = list(self._site.start_all())
        fault = Fault(
            kind=step.fault,
            began_ns=began_ns,
            ended_ns=self.now(),
            observed=f"for {', '.join(names)}" if names else "",
        )
        self._note(fault)
        self._tell(fault)

    def _skip(self, step: Step, reason: str) -> None:
        self._note(Fault(kind=step.fault, began_ns=self.now(), skipped=reason))

    async def _last(self, act: Act) -> None:
        """Return when a fault has lasted for long enough."""
        if _is_open(act.step):
            await self._is_over(self._scenario.duration_ms / 1000)
            return
        if not act.step.until:
            await self._is_over(self.now() / 1e9 + act.seconds)
            return
        conditions = {
            "leader_changed": lambda: act.watcher.leader() not in {None, act.leader},
            "caught_up": lambda: (
                act.standing(act.target).applied_index >= act.watcher.commit_index()
            ),
            "snapshot_needed": lambda: needs_snapshot(act, act.target),
        }
        await act.watcher.wait_until(
            conditions[act.step.until], within_s=act.seconds or UNTIL_S
        )

    # The end

    async def _calm(self, scene: Scene) -> None:
        """Heal everything, wait until all is well, and let clients see that it is."""
        self._site.heal()
        if not await scene.watcher.wait_until(
            scene.watcher.is_whole, within_s=SERVING_S
        ):
            text = f"not whole {SERVING_S:g} s after all was healed: "
            self._remark(ONE_STATE, text + repr(scene.watcher.standings))
        self._healed_ns = self.now()
        await asyncio.sleep(max(CALM_S, self._scenario.quiet_ms / 1000))

    async def _compare(self, session: aiohttp.ClientSession) -> None:
        """Read everything on every server: the same bytes at the same index."""
        answers = await ask_all(session, self._site.files)
        for member, answer in zip(self._site.members, answers, strict=True):
            if not answer.is_serving:
                self._remark(ONE_STATE, f"{member.name} {answer.problem}")
        until_s = time.monotonic() + LEVEL_S
        shown = await self._lists(session)
        while is_changing(shown.values()) and time.monotonic() < until_s:
            await asyncio.sleep(GUARD_S)
            shown = await self._lists(session)
        if len(set(shown.values())) > 1:
            facts = {name: (one.status, one.version) for name, one in shown.items()}
            self._remark(ONE_STATE, f"servers show different nodes: {facts}")

    async def _lists(self, session: aiohttp.ClientSession) -> dict[str, Shown]:
        """Return what each server shows, one asked after the other."""
        shown = {}
        for member in self._site.members:
            url = f"{member.url}/v1/nodes?consistent"
            async with session.get(url) as reply:
                index = reply.headers.get("X-Nomad-Index", "")
                shown[member.name] = Shown(reply.status, index, await reply.read())
        return shown

    async def _count_waiters(self, session: aiohttp.ClientSession) -> None:
        """Have all servers let go of their watchers, who are gone by now."""
        until_s = time.monotonic() + LET_GO_S
        while left := await waiters(session, self._site.members):
            if time.monotonic() > until_s:
                self._remark(NOBODY_WAITS, f"still counted as waiting: {left}")
                return
            await asyncio.sleep(GUARD_S)

    async def _guard(self) -> None:
        """Start servers that end by themselves, and say so: nothing was done to them."""
        while True:
            await asyncio.sleep(GUARD_S)
            for member in self._site.members:
                if not member.excuses and not member.process.is_running:
                    self._remark(NO_END, _obituary(member))
                    member.start()

    # Writing

    def _note_state(self, state: ServerState) -> None:
        """Write down how a server stands, once there is a cluster."""
        if self._began_ns:
            self._note(state)

    def _note(self, record: AnyRecord) -> None:
        self._history.write(record)

    def _remark(self, promise: str, text: str) -> None:
        self._note(Remark(at_ns=self.now(), promise=promise, text=text))

    def _write_log(self) -> None:
        """Add what servers have in their logs, which is what really happened."""
        try:
            entries = read_logs(self._site.logs())
        except LogError as error:
            self._remark(ONE_LOG, str(error))
            return
        for entry in entries:
            self._note(entry)

    def _write_run(self) -> None:
        name = self._scenario.name
        replay = f"scripts/lab storm --scenario {self._directory}/scenario.toml"
        flaw = os.environ.get(FLAW_VARIABLE)
        if flaw:
            name, replay = f"{name}, broken by {flaw}", f"{replay} --flaw {flaw}"
        self._note(
            Run(
                engine="real",
                seed=self._scenario.seed,
                scenario=name,
                servers=self._site.names,
                replay=replay,
                versions={
                    "nodestate": __version__,
                    "python": platform.python_version(),
                    "system": platform.release(),
                },
                began_at=datetime.now(UTC).isoformat(timespec="seconds"),
                duration_ns=self.now(),
                healed_ns=self._healed_ns,
            )
        )


def _is_open(step: Step) -> bool:
    """Say whether a fault lasts until the scenario ends."""
    return not (step.for_ms or step.until or step.fault in AT_ONCE)


def _obituary(member: Member) -> str:
    code = member.process.exit_code
    return f"{member.name} ended by itself with {code}:\n{member.process.log_tail()}"
