"""Adds deadlines to a scenario with jobs, and steps of the cluster's time that fall amid them.

Each deadline is one that will pass: a drain whose work has nowhere to go, a deployment that cannot
succeed, an unknown allocation whose node stays away, a hold, a token, and the ages of garbage. They
have nodes and jobs of their own. `cluster.checkers.clock_steps` judges them.

The time steps by a sleep, by a majority of the clocks, or by an outage. A single server that is
paused for as long makes no step.
"""

import random
from collections.abc import Iterator, Sequence
from itertools import count
from typing import Any, Final

from msgspec.structs import replace

from cluster.faults.catalogue import CATALOGUE
from cluster.scenario import Scenario, Step
from cluster.stage import FOLLOWER, LEADER, names_of
from cluster.workload import operations as ops

MINUTE_MS: Final = 60_000
HOUR_MS: Final = 60 * MINUTE_MS
JUMPS_MS: Final = (MINUTE_MS, HOUR_MS, 24 * HOUR_MS, 365 * 24 * HOUR_MS)
JUMP_LASTS_MS: Final = (0, 0, 0, 1500, 3000, 8000)
"""The choices for how long the clocks stay wrong; 0 is for good."""
SLEEPS_MS: Final = (HOUR_MS, 8 * HOUR_MS, 72 * HOUR_MS)
AWAY_MS: Final = (35_000, 45_000)
OUTAGES: Final = (
    ("kill", "all"),
    ("power_loss", "all"),
    ("pause", "all"),
    ("kill", "majority"),
)
WAITS_MS: Final = (9000, 12_000, 15_000)
LASTS_MS: Final = (5000, 12_000, HOUR_MS // 2)
"""The choices for how long a hold or a token lasts."""
BEGINS_MS: Final = range(6000, 10_000)
"""When a deadline is set. The jobs run by then."""
NEAR_MS: Final = range(-1200, 300)
"""How far a step may be from a write and still race with it: servers read clocks once a second."""
LAST_STEP_MS: Final = 16_000
DURATION_MS: Final = 42_000
"""Long enough for a deadline that was put off to be late."""
FIRST_OP: Final = 40_000
HEAVY_CPU: Final = 10_000
APART: Final = "apart"
"""The datacenter of the added machines."""


def with_clock_steps(rng: random.Random, scenario: Scenario) -> Scenario:
    draw = _Draw(rng, names_of(scenario.servers))
    added = list(draw.on_machines() if scenario.has_hosts else draw.on_nodes())
    settings = scenario.settings
    if settings.get("acl_enabled"):
        added.append(draw.token())
    if rng.random() < 0.6:
        age_s = rng.choice(WAITS_MS) / 1000
        kinds = ("evaluations", "batch_evaluations", "jobs", "nodes")
        ages = {f"gc_{one}_after_s": age_s for one in kinds}
        settings = {**settings, **ages, "gc_interval_s": 2.0}
    steps = (_ended_by(one, scenario.duration_ms) for one in scenario.steps)
    scenario = replace(
        scenario,
        settings=settings,
        duration_ms=max(scenario.duration_ms, DURATION_MS),
        operations=(*scenario.operations, *added),
        steps=(*steps, *draw.steps()),
    )
    # The operator who replaces members gives up sooner than an absence ends.
    if rng.random() < 0.4 and all(one.fault != "replace" for one in scenario.steps):
        scenario = _with_absence(scenario, draw.absence())
    return replace(
        scenario,
        steps=tuple(sorted(scenario.steps, key=lambda one: one.at_ms)),
        operations=tuple(sorted(scenario.operations, key=lambda one: one.at_ms)),
    )


def _ended_by(step: Step, end_ms: int) -> Step:
    """Keep a fault without an end from lasting through the time that is added to its scenario."""
    is_endless = not (step.for_ms or step.until or CATALOGUE[step.fault].is_brief)
    if not is_endless or step.fault == "jump_clock":
        return step
    return replace(step, for_ms=max(end_ms - step.at_ms, 1))


def _with_absence(scenario: Scenario, absence: Step) -> Scenario:
    """Add a long fault, and put off what follows it, which would otherwise find no server."""

    def put_off[T: Step | ops.Operation](one: T) -> T:
        is_later = one.at_ms > absence.at_ms
        return replace(one, at_ms=one.at_ms + absence.for_ms) if is_later else one

    return replace(
        scenario,
        duration_ms=scenario.duration_ms + absence.for_ms,
        steps=(*map(put_off, scenario.steps), absence),
        operations=tuple(map(put_off, scenario.operations)),
    )


class _Draw:
    """Draws the deadlines first, and then the faults, which are aimed at the deadlines."""

    def __init__(self, rng: random.Random, servers: Sequence[str]) -> None:
        self._rng = rng
        self._servers = servers
        self._ops = count(FIRST_OP)
        self._begins_ms: list[int] = []

    def on_nodes(self) -> Iterator[ops.Operation]:
        """Draw the work of simulated agents. Only the added nodes have room for the job `heavy`."""
        rng, nodes = self._rng, ("big1", "big2", "big3")
        for node in nodes:
            yield ops.Enlist(at_ms=100, node=node, cpu=3 * HEAVY_CPU - 1000)
        heavy = ops.RunJob(
            **self._request(3500),
            job="heavy",
            kind="service",
            count=2 * len(nodes),
            max_parallel=1,
            cpu=HEAVY_CPU,
            max_disconnect_ms=rng.choice(WAITS_MS),
        )
        yield heavy
        yield from map(self._drain, nodes[:2])
        yield ops.Perish(at_ms=self._begin_ms() - 3000, node=nodes[2])
        yield replace(
            heavy,
            **self._request(self._begin_ms()),
            job="doomed",
            count=1,
            cpu=50,
            is_broken=True,
            update_parallel=1,
            progress_deadline_ms=rng.choice(WAITS_MS),
            max_disconnect_ms=0,
        )

    def on_machines(self) -> Iterator[ops.Operation]:
        """Draw the work of one more real agent, which meets one kind of deadline."""
        rng, node = self._rng, "m9"
        yield ops.AddMachine(at_ms=0, node=node, datacenter=APART)
        job = ops.RunTasks(
            **self._request(3000),
            job="pinned",
            count=2,
            has_update=True,
            datacenters=(APART,),
            max_disconnect_ms=rng.choice(WAITS_MS),
            progress_deadline_ms=rng.choice(WAITS_MS),
            tasks=(ops.TaskPlan(name="main"),),
        )
        yield job
        match rng.choice(("drain", "deployment", "unknown")):
            case "drain":
                yield self._drain(node)
            case "deployment":
                # Room for one of two: the first is updated, and the second never is.
                large = (ops.TaskPlan(name="main", cpu=3000),)
                yield replace(job, **self._request(self._begin_ms()), tasks=large)
            case _:
                at_ms = self._begin_ms() - 2000
                yield ops.Partition(at_ms=at_ms, node=node, for_ms=2 * DURATION_MS)

    def token(self) -> ops.Operation:
        ttl_ms = self._rng.choice(LASTS_MS)
        return ops.CreateToken(**self._request(self._begin_ms()), ttl_ms=ttl_ms)

    def _drain(self, node: str) -> ops.Operation:
        rng, request = self._rng, self._request(self._begin_ms())
        deadline_ms = rng.choice(WAITS_MS)
        if rng.random() < 0.5:
            return ops.DrainNode(**request, node=node, deadline_ms=deadline_ms)
        for_ms = rng.choice(LASTS_MS)
        return ops.HoldNode(
            **request, node=node, for_ms=for_ms, deadline_ms=deadline_ms
        )

    def steps(self) -> Iterator[Step]:
        """Draw sleeps and set clocks. Some meet a restart before the step can be logged."""
        rng = self._rng
        for _ in range(rng.choice((1, 1, 2, 3))):
            at_ms = self._amid_ms()
            if rng.random() < 0.4:
                told = {"by_ms": rng.choice(SLEEPS_MS), "callbacks": rng.randrange(60)}
                yield Step(at_ms=at_ms, fault="sleep", for_ms=100, parameters={**told})
            else:
                yield Step(
                    at_ms=at_ms,
                    fault="jump_clock",
                    target=rng.choice(("majority", "all")),
                    for_ms=rng.choice(JUMP_LASTS_MS),
                    parameters={"by_ms": rng.choice(JUMPS_MS) * rng.choice((1, -1))},
                )
            if rng.random() < 0.25:
                target = rng.choice((LEADER, "all"))
                yield Step(
                    at_ms=at_ms + rng.randrange(1500), fault="restart", target=target
                )

    def absence(self) -> Step:
        """Draw an outage, or the pause of one server, that is longer than a step's 30 s."""
        rng = self._rng
        fault, target = rng.choice(OUTAGES)
        if len(self._servers) > 1 and rng.random() < 0.35:
            fault, target = "pause", rng.choice((LEADER, LEADER, FOLLOWER))
        for_ms = rng.choice(AWAY_MS)
        return Step(at_ms=self._amid_ms(), fault=fault, target=target, for_ms=for_ms)

    def _amid_ms(self) -> int:
        """Return a time at which a deadline runs, or is just being set."""
        rng = self._rng
        begin_ms = rng.choice(self._begins_ms)
        if rng.random() < 0.4:
            return begin_ms + rng.choice(NEAR_MS)
        return rng.randrange(begin_ms, LAST_STEP_MS)

    def _begin_ms(self) -> int:
        self._begins_ms.append(self._rng.choice(BEGINS_MS))
        return self._begins_ms[-1]

    def _request(self, at_ms: int) -> dict[str, Any]:
        server = self._rng.choice((LEADER, *self._servers))
        return {"at_ms": at_ms, "op": next(self._ops), "server": server}
