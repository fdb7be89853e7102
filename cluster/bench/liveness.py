"""The benchmark `liveness`: how soon a dead machine is noticed, and what noticing it costs.

It also counts the living nodes that are wrongly suspected or marked down. nodestate and Nomad both
have their default settings. The steps:

- `rest`: counts the log entries and processor time of the largest fleet. This is the only step that
  another checkout (`--against`) runs.
- `frozen`: the victims, each a single node in its own process, get SIGSTOP one after the other.
  Their sockets stay open. A measured time ends when the last living server shows the change.
- `frozen_leader`: the same, but all victims are frozen together with the leader, which holds the
  WebSockets of a third of them. Nomad runs this step only with the smallest fleet: the five minutes
  that it needs do not depend on the size.
- `busy`: busy loops run, and for a third of each minute the leader is frozen or killed, in turn. A
  service counts as having no instance when any server gives an empty answer for it.

Each fleet has the machine to itself, except that larger fleets may run beside Nomad's smallest,
which only waits. In `busy` the compared systems run together, which makes it harder for both. The
benchmark needs Linux.
"""

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Collection, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from datetime import UTC, datetime
from statistics import median
from typing import Any, Final, NamedTuple

import aiohttp
import uvloop

from cluster.bench.agents import TASK
from cluster.bench.cluster import (
    AGAINST,
    SERVING_S,
    THIS,
    BenchCluster,
    Sides,
    put,
    running_python,
)
from cluster.bench.comparisons import NOMAD
from cluster.bench.report import Report
from cluster.bench.rounds import Measured, add_median, report_rounds
from cluster.bench.simulators import (
    Simulator,
    Simulators,
    answers,
    find_verdicts,
    when_all_say,
    within,
)
from nodestate.agents.heartbeat_schedule import BEAT_PART
from nodestate.local.ending import ClusterError
from nodestate.local.probe import DOWN, ask_standing, open_session, wait_for_leader
from nodestate.local.processes import ServerProcess

STEPS: Final = {
    "rest": "at rest",
    "frozen": "frozen machines",
    "frozen_leader": "machines frozen with the leader",
    "busy": "busy machine and elections",
}
LIVING: Final = "living"
VICTIMS: Final = "victims"
"""The datacenter of the nodes that are frozen. The nodes that stay alive are in `LIVING`."""
SERVICE: Final = "web"
PHASES_S: Final = 2.5
"""The period over which the step `frozen` spreads its freezes. It is longer than the interval
between two pings."""
NOMAD_WAIT_S: Final = 310.0
"""How long Nomad may wait for heartbeats after an election. It is added to a step's time limit if
the agents give no signs of life."""
BUSY_LOOP: Final = ("-c", "while True: pass")


class Sizes(NamedTuple):
    """The fleet sizes and the durations of the benchmark; the defaults are those of a full run.

    `settle_s` is the pause before a step is measured, and before wrongly suspected or down nodes
    are counted.
    """

    nodes: Sequence[int] = (20, 5000)
    victims: int = 6
    settle_s: float = 5.0
    rest_s: float = 125.0
    """The duration of the step `rest`: long enough for each blocking query to end twice."""
    busy_nodes: int = 1000
    busy_loops: int = 4
    busy_s: float = 600.0
    election_every_s: float = 60.0
    services: int = 12


FULL: Final = Sizes()
QUICK: Final = Sizes(nodes=(20,), rest_s=10.0, busy_nodes=20, busy_s=60.0)


class Plan(NamedTuple):
    """The steps and sizes to measure, and the number of rounds; `limit_s` bounds each wait."""

    steps: Collection[str]
    sizes: Sizes
    limit_s: float
    starts: int = 1


def measure_liveness(report: Report, sides: Sides, plan: Plan) -> None:
    # With fewer nodes, the victims would be at least half of the fleet. When most nodes fall silent
    # together, the servers suspect the network, and wait before they give up the nodes' work.
    if min(plan.sizes.nodes) < (least := 2 * plan.sizes.victims + 1):
        raise ClusterError(f"the part liveness needs at least {least} nodes")
    played: dict[str, list[dict[str, Measured]]] = {side: [] for side in sides}
    try:
        for _ in range(plan.starts):
            one_round = _Round(report, sides, plan)
            for side, figures in one_round.figures.items():
                played[side].append(figures)
            uvloop.run(one_round.play())
    finally:
        report_rounds(report, played)
        name = f"liveness_rest_{max(plan.sizes.nodes)}_cpu"
        more = [
            own[name]._replace(value=own[name].value - other[name].value)
            for own, other in zip(played[THIS], played.get(AGAINST, ()), strict=False)
            if name in own and name in other
        ]
        add_median(report, f"{name}_more", f"{THIS} - {AGAINST}", more)


def steps_of(side: str, nodes: int, plan: Plan) -> list[str]:
    """Return the steps that a compared system runs on its cluster of `nodes` nodes."""
    is_played = {
        "rest": nodes == max(plan.sizes.nodes),
        "frozen": side != AGAINST,
        "frozen_leader": side == THIS
        or (side != AGAINST and nodes == min(plan.sizes.nodes)),
    }
    return [name for name, is_so in is_played.items() if is_so and name in plan.steps]


def median_and_worst(times: Sequence[Measured]) -> tuple[Measured, Measured]:
    times = sorted(times, key=lambda one: one.value)
    middle = times[len(times) // 2]._replace(value=median(x.value for x in times))
    return middle, times[-1]


class _Round:
    """Runs every step once on each compared system, and collects the `figures` of each."""

    def __init__(self, report: Report, sides: Sides, plan: Plan) -> None:
        self.report = report
        self.sides = sides
        self.plan = plan
        self.figures: dict[str, dict[str, Measured]] = {side: {} for side in sides}

    async def play(self) -> None:
        plan, sizes = self.plan, self.plan.sizes
        async with asyncio.TaskGroup() as group:
            for nodes, side in itertools.product(sorted({*sizes.nodes}), self.sides):
                steps = steps_of(side, nodes, plan)
                playing = group.create_task(self.play_on_cluster(side, nodes, steps))
                if side != NOMAD or nodes > min(sizes.nodes) or "rest" in steps:
                    await playing
        if "busy" in plan.steps:
            sides = [side for side in self.sides if side != AGAINST]
            await self.play_busy(sides)

    async def play_on_cluster(
        self, side: str, nodes: int, steps: Sequence[str]
    ) -> None:
        if steps:
            async with (
                self.noting_failure(side, nodes),
                self.trial(side, nodes) as trial,
            ):
                await trial.play(steps)

    async def play_busy(self, sides: Sequence[str]) -> None:
        """Run the step `busy`: the fleets join on a quiet machine, and then all begin together."""
        sizes, joined = self.plan.sizes, {side: asyncio.Event() for side in sides}

        async def play(side: str) -> None:
            async with (
                self.noting_failure(side, sizes.busy_nodes),
                self.trial(side, sizes.busy_nodes) as trial,
            ):
                await trial.place_services()
                joined[side].set()
                await looping.wait()
                await trial.busy()
            joined[side].set()

        looping = asyncio.Event()
        with ExitStack() as loops:
            async with asyncio.TaskGroup() as group:
                for side in sides:
                    group.create_task(play(side))
                    await joined[side].wait()
                for _ in range(sizes.busy_loops):
                    loops.enter_context(running_python(*BUSY_LOOP))
                looping.set()

    @asynccontextmanager
    async def trial(self, side: str, nodes: int) -> AsyncIterator[Trial]:
        with self.sides[side]() as cluster:
            cluster.use_default_ttls()
            cluster.start_processes()
            await cluster.find_leader()
            simulators = Simulators(cluster)
            async with open_session() as session, simulators.running():
                figures = _Figures(self.figures[side], side, nodes)
                yield Trial(cluster, simulators, session, self.plan, figures)

    @asynccontextmanager
    async def noting_failure(self, side: str, nodes: int) -> AsyncIterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001  the other figures are still wanted
            self.report.fail(f"{nodes:,} nodes [{side}]: failed: {error!r:.1000}")


class _Figures(NamedTuple):
    """Records and prints the figures of one cluster, labelled with its side and its size."""

    by_name: dict[str, Measured]
    side: str
    nodes: int

    def add(self, step: str, name: str, one: Measured) -> None:
        title = f"{self.nodes:,} nodes, {STEPS.get(step, step)}: {one.title}"
        self.by_name[f"liveness_{step}_{self.nodes}_{name}"] = one._replace(title=title)
        text = f"{one.bound} {one.value:.4g} {one.unit}".strip()
        print(f"    {title} [{self.side}]: {text}", flush=True)


class Trial:
    """Runs the benchmark's steps on one started cluster, and records their figures."""

    def __init__(
        self,
        cluster: BenchCluster,
        simulators: Simulators,
        session: aiohttp.ClientSession,
        plan: Plan,
        figures: _Figures,
    ) -> None:
        self.cluster = cluster
        self.simulators = simulators
        self.session = session
        self.sizes = plan.sizes
        self.figures = figures
        self.limit_s = plan.limit_s + (0 if simulators.shows_life else NOMAD_WAIT_S)
        self.living: list[str] = []
        self.victims: list[Simulator] = []
        self._victims_started_s = 0.0
        self._counted_at = datetime.now(UTC)

    async def play(self, steps: Sequence[str]) -> None:
        count = self.figures.nodes - self.sizes.victims
        self.living = await self.simulators.join(count, LIVING, self.limit_s)
        # A service keeps its instances if all their nodes are suspected, so one must stay alive.
        await self.register("living", SERVICE, LIVING, count=1)
        await self.register("victims", SERVICE, VICTIMS)
        await self.start_victims()
        await self.count_verdicts("joining", self.cluster.processes)
        if "rest" in steps:
            await self.rest()
        if "frozen" in steps:
            await self.freeze("frozen")
        if "frozen_leader" in steps:
            if not self.victims:
                await self.start_victims()
            await self.freeze("frozen_leader")

    async def register(
        self, name: str, service: str, datacenter: str, count: int = 0
    ) -> None:
        """Register a job that offers a service; without `count`, on every node."""
        task = {"Name": TASK, "Driver": "exec", "Config": {"command": "/bin/sleep"}}
        group: dict[str, Any] = {"Name": "app", "Tasks": [task]}
        group["Services"] = [{"Name": service, "Provider": "nomad"}]
        if count:
            group |= {"Count": count, "Update": {"MaxParallel": 0}}
        job = {"ID": name, "Name": name, "Type": "service" if count else "system"}
        whole = job | {"Datacenters": [datacenter], "TaskGroups": [group]}
        await asyncio.to_thread(self.cluster.send, put("/v1/jobs", Job=whole))

    async def until_listed(self, service: str, count: int) -> None:
        async with within(self.limit_s, f"the start of the service {service}"):
            await when_all_say(
                self.session,
                self.cluster.processes,
                f"/v1/service/{service}",
                lambda found: len(found or ()) >= count,
                healthy="true",
            )

    async def start_victims(self) -> None:
        """Start the nodes that will be frozen, and wait until each runs a service instance.

        Their agents connect to the servers in turn.
        """
        self.victims = [
            self.simulators.start(1, VICTIMS, number % len(self.cluster.processes))
            for number in range(self.sizes.victims)
        ]
        await self.until_listed(SERVICE, 1 + len(self.victims))
        self._victims_started_s = time.monotonic()

    async def count_verdicts(self, step: str, servers: Sequence[ServerProcess]) -> None:
        """Record how many living nodes were marked down or suspected since the last count."""
        await asyncio.sleep(self.sizes.settle_s)
        leader = await wait_for_leader(
            self.session, [one.files for one in servers], within_s=SERVING_S
        )
        since, self._counted_at = self._counted_at, datetime.now(UTC)
        found = await find_verdicts(leader.http, self.living, since)
        self.figures.add(
            step, "living_down", Measured("living nodes down", found.down, "")
        )
        if self.simulators.shows_life:
            suspected = Measured("living nodes suspected", found.suspected, "")
            self.figures.add(step, "living_suspected", suspected)

    async def rest(self) -> None:
        await asyncio.sleep(self.sizes.settle_s)
        await self.cluster.find_leader()
        first_index, began_s = await self.last_index(), time.monotonic()
        before_s = self.cluster.cpu_s(), self.simulators.cpu_s()
        await asyncio.sleep(self.sizes.rest_s)
        after_s = self.cluster.cpu_s(), self.simulators.cpu_s()
        seconds = time.monotonic() - began_s
        entries = await self.last_index() - first_index
        self.figures.add("rest", "entries", Measured("log entries", entries, ""))
        for name, whose, then, now in zip(
            ("cpu", "agents_cpu"), ("servers", "agents"), before_s, after_s, strict=True
        ):
            title = f"processor time of all {whose}"
            share = Measured(title, (now - then) / seconds, "cores")
            self.figures.add("rest", name, share)
        await self.count_verdicts("rest", self.cluster.processes)

    async def last_index(self) -> int:
        standing = await ask_standing(self.session, self.cluster.leader.files.url)
        if standing.role == DOWN:
            raise ClusterError("the leader does not tell its last index")
        return standing.last_index

    async def freeze(self, step: str) -> None:
        """Freeze the victims, in `frozen_leader` also the leader, and time the reaction."""
        with_leader = step == "frozen_leader"
        # Do this before the pause: among ten thousand sockets, it takes a core for seconds.
        connected = [
            self.simulators.servers_of(one.process)
            for one in self.victims
            if with_leader
        ]
        mixing_s = self._victims_started_s + self.mixing_s() - time.monotonic()
        await asyncio.sleep(max(mixing_s, self.sizes.settle_s if with_leader else 0))
        await self.cluster.find_leader()
        leader = self.cluster.leader
        servers = self.cluster.followers if with_leader else self.cluster.processes
        is_on_leader = [leader in one for one in connected]
        pause_s = 0 if with_leader else PHASES_S / len(self.victims)
        if with_leader:
            leader.freeze()
        times = await asyncio.gather(
            *(
                self.time_victim(victim, servers, number * pause_s)
                for number, victim in enumerate(self.victims)
            )
        )
        left, down = zip(*times, strict=True)
        self.add_times(step, "left", "out of the healthy answers", left)
        if with_leader:
            for name, is_so in (("leader", True), ("follower", False)):
                found = [
                    s for s, x in zip(left, is_on_leader, strict=True) if x == is_so
                ]
                title = f"out of the healthy answers, if connected to a {name}"
                self.add_times(step, f"left_on_{name}", title, found)
        self.add_times(step, "down", "down", down)
        while self.victims:
            self.simulators.end(self.victims.pop())
        await self.count_verdicts(step, servers)

    def mixing_s(self) -> float:
        """Return how long to wait before freezing nodes, so that their heartbeats are out of step.

        For agents that keep no socket open for pings, that is the mean time between two heartbeats.
        If they were frozen sooner, all of them would still have most of their TTL left.
        """
        if self.simulators.shows_life:
            return self.sizes.settle_s
        return BEAT_PART * 1.5 * max(10, self.figures.nodes / 50)

    async def time_victim(
        self, victim: Simulator, servers: Sequence[ServerProcess], after_s: float
    ) -> list[Measured]:
        """Freeze a victim; return the times until its instance is unlisted and its node is down."""
        await asyncio.sleep(after_s)
        (node_id,) = victim.node_ids
        victim.process.freeze()
        frozen_s = time.monotonic()

        async def seconds(said: Awaitable[float]) -> Measured:
            try:
                async with asyncio.timeout(self.limit_s):
                    return Measured("", await said - frozen_s, "s")
            except TimeoutError:
                return Measured("", self.limit_s, "s", "over")

        left = when_all_say(
            self.session,
            servers,
            f"/v1/service/{SERVICE}",
            lambda found: all(one["NodeID"] != node_id for one in found or ()),
            healthy="true",
        )
        down = when_all_say(
            self.session,
            servers,
            f"/v1/node/{node_id}",
            lambda found: found["Status"] == "down",
        )
        return list(await asyncio.gather(seconds(left), seconds(down)))

    def add_times(
        self, step: str, name: str, title: str, times: Sequence[Measured]
    ) -> None:
        if not times:
            return
        for word, one in zip(("median", "worst"), median_and_worst(times), strict=True):
            figure = one._replace(title=f"{title}, {word} of {len(times)}")
            self.figures.add(step, f"{name}_{word}", figure)

    async def place_services(self) -> None:
        """Let the whole fleet join, and give it services of one, two and three instances."""
        self.living = await self.simulators.join(
            self.figures.nodes, LIVING, self.limit_s
        )
        for name, count in self.services().items():
            await self.register(name, name, LIVING, count)
        for name, count in self.services().items():
            await self.until_listed(name, count)
        await asyncio.sleep(self.sizes.settle_s)

    def services(self) -> Mapping[str, int]:
        return {f"{SERVICE}-{n}": 1 + n % 3 for n in range(self.sizes.services)}

    async def busy(self) -> None:
        empty_count = 0

        async def watch(server: ServerProcess, service: str) -> None:
            nonlocal empty_count
            url, had_any = f"{server.files.url}/v1/service/{service}", True
            async for found in answers(self.session, url, healthy="true"):
                empty_count += had_any and not found
                had_any = bool(found)

        self._counted_at = datetime.now(UTC)
        async with asyncio.TaskGroup() as group:
            watched = itertools.product(self.cluster.processes, self.services())
            watches = [group.create_task(watch(*one)) for one in watched]
            election_count = await self.lose_leaders()
            await self.count_verdicts("busy", self.cluster.processes)
            for one in watches:
                one.cancel()
        title = "times that a server's answer for a service became empty"
        self.figures.add("busy", "empty", Measured(title, empty_count, ""))
        title = f"leaders lost beside {self.sizes.busy_loops} busy loops"
        self.figures.add("busy", "elections", Measured(title, election_count, ""))

    async def lose_leaders(self) -> int:
        """Freeze or kill the leader at the start of each period; return how often that was done."""
        period_s, began_s = self.sizes.election_every_s, time.monotonic()
        count = max(1, round(self.sizes.busy_s / period_s))
        for number in range(count):
            await self.cluster.find_leader()
            leader, is_killed = self.cluster.leader, number % 2
            if is_killed:
                leader.kill()
            else:
                leader.freeze()
            await asyncio.sleep(period_s / 3)
            others = [one.files for one in self.cluster.followers]
            await wait_for_leader(self.session, others, within_s=SERVING_S)
            if is_killed:
                self.cluster.start_process(leader)
            else:
                leader.thaw()
            await asyncio.sleep(began_s + (number + 1) * period_s - time.monotonic())
        return count
