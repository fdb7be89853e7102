"""Draws the scenario family `agents`: real agents on simulated machines, with jobs and faults.

Each seed has a few kinds of incident. Incidents come in bursts, since most bugs of an agent show
only if a second event arrives while the first is still being handled.

The agents run with and without `-keep-tasks`, ACLs and join tokens. Their jobs have lifecycle
hooks, sidecars, services, restart policies and time limits. Agents crash around their writes,
machines reboot and lose power, disks fail, files are damaged, and servers vanish or forget state.

Half of the seeds are about moving allocations instead: work that is slow to stop, or has state,
meets drains, reboots and hangs, often without spare capacity. In half of those, the disks
migrate. Every twentieth seed restarts an agent while it stops tasks for `stop_on_client_after`.

The checkers `hosts`, `instances`, `fences` and `names` in `cluster.checkers` judge these scenarios.
The scheduler is judged in the other families.
"""

import random
from collections.abc import Iterator, Mapping, Sequence
from itertools import count
from typing import Any, Final, override

from msgspec.structs import replace

from cluster.scenario import Environment, Scenario, Step
from cluster.stage import LEADER, names_of
from cluster.workload import operations as ops
from cluster.workload.jobs import GROUP as GROUP_SERVICE

DURATION_MS: Final = 28_000
BEGINNING_MS: Final = 3000
SERVER_COUNTS: Final = (1, 1, 1, 1, 3)
SETTINGS: Final = {
    "raft_heartbeat_s": 0.5,
    "election_timeout_s_min": 1.2,
    "election_timeout_s_max": 2.0,
    "heartbeat_ttl_s_min": 2.0,
    "heartbeat_grace_s": 2.0,
    "failover_heartbeat_ttl_s": 6.0,
    "propose_timeout_s": 3.0,
}
"""The servers' settings. Few servers with slow timers leave most of a run's processor time to the
agents."""
DOUBTS_S: Final = (0.0, 0.0, 3.0, 600.0)
"""The choices for `network_doubt_s`, mostly zero or short. In fleets this small, the servers would
often suspect the network and wait for silent nodes, but the scenarios need allocations to be
lost."""
GAPS_MS: Final = (0, 5, 50, 250, 600, 1500, 3000)
LASTS_MS: Final = (100, 1000, 3000, 9000)
HANGS_MS: Final = (1000, 3000, 9000, 15_000) * 5 + (75_000, 130_000)
"""The choices for how long a hang lasts. Few are long, since a scenario lasts until its hangs
end."""

_Choices = Mapping[str, Sequence[Any]]
_EITHER: Final = (False, True)
_SELDOM: Final = (False, False, False, True)
_PLACES: Final = range(12)
MACHINE: Final[_Choices] = {
    "keeps_tasks": (False, True, True),
    "sync_ms": (0, 2, 20),
    "drain_ms": (0, 0, 1000, 8000),
    "join_uses": (1, 1, 5),
    "knows_one_server": _EITHER,
    "room": (2, 100),
}
TIMES: Final[_Choices] = {
    "shutdown_delay_ms": (0, 0, 300, 1500),
    "kill_timeout_ms": (500, 2000),
}
GROUP: Final[_Choices] = {
    "has_service": _EITHER,
    "has_update": _EITHER,
    "is_sticky": _SELDOM,
    "shutdown_delay_ms": (0, 0, 1000),
    "restart_attempts": (0, 1, 2, 2),
    "restart_delay_ms": (100, 500, 2000),
    "restart_mode": ("fail", "delay"),
}
DISCONNECTS: Final[Sequence[Mapping[str, Any]]] = (
    {},
    {},
    {"max_disconnect_ms": 600_000},
    {"max_disconnect_ms": 600_000},
    {"max_disconnect_ms": 4000},
    {"stop_after_disconnect_ms": 3000},
)
ENDLESS: Final = ("",) * 5 + ("run_s=0.5,inf code=3", "run_s=4,2,inf code=4,0")
FINITE: Final = ("run_s=0", "run_s=0.3", "run_s=2", "run_s=1 code=5,0")
LONG: Final = ("run_s=3", "run_s=6", "run_s=12", "run_s=5 code=6,0")
MAX_RUNS_MS: Final = (0, 1000, 2500, 5000, 10_000)
STOPS: Final = ("", "", "stop_s=0.3", "stop_s=0.3 stop_code=0", "stop_s=inf")
STARTS: Final = ("",) * 6 + ("start_s=0.2", "start_s=1.5", "busy=1,0")
COMPANIONS: Final[Mapping[str, Mapping[str, Any]]] = {
    "second": {},
    "init": {"hook": "prestart"},
    "proxy": {"hook": "prestart", "is_sidecar": True},
    "notify": {"hook": "poststart"},
    "shipper": {"hook": "poststart", "is_sidecar": True},
    "cleanup": {"hook": "poststop"},
}
_END: Final[_Choices] = {
    "for_ms": (100, *LASTS_MS),
    "switches_keeping": (False,) * 7 + (True,),
}
MACHINE_FAULTS: Final[Mapping[str, tuple[type[ops.MachineStep], _Choices]]] = {
    "end": (ops.EndAgent, {**_END, "how": ("stop", "kill")}),
    "reboot": (ops.EndAgent, {**_END, "how": ("reboot", "power_cut", "power_cut")}),
    "shutdown": (ops.EndAgent, {**_END, "how": ("shutdown",)}),
    "crash": (
        ops.EndAgent,
        {**_END, "how": ("kill", "kill", "power_cut"), "at_write": range(30)},
    ),
    "disk": (
        ops.BreakDisk,
        {"how": ("full", "full", "failing", "slow"), "for_ms": LASTS_MS[1:]},
    ),
    "damage": (
        ops.DamageFile,
        {
            "how": ("flip", "cut", "empty", "noise", "remove", "remove_run"),
            "place": _PLACES,
        },
    ),
    "clock": (
        ops.StepClock,
        {"by_ms": (-86_400_000, -3_600_000, -5000, 5000, 3_600_000)},
    ),
    "partition": (
        ops.Partition,
        {"how": ("silent", "refused", "unanswered"), "for_ms": (1000, 4000, 12_000)},
    ),
    "hang": (ops.Hang, {"how": ("driver", "driver", "stops"), "for_ms": HANGS_MS}),
    "restart": (ops.RestartTask, {"place": _PLACES, "all_tasks": _EITHER}),
    "exit": (ops.EndProcess, {"place": _PLACES, "code": (0, 0, 7)}),
}
CHANGES: Final = ("update", "replace", "stop", "restart", "exit", "drain")
FAULTS: Final = (
    *("end", "reboot", "crash", "crash", "disk", "damage", "clock", "partition"),
    *("purge", "restore", "collect", "servers", "shutdown"),
    "end|partition|replace|drain shutdown reboot|restore|exit|drain",
    "disk|disk|crash exit|restart|stop partition end|reboot|damage",
    "partition disk|crash exit|exit|restart end|reboot|damage",
    "disk exit|exit|restart|update exit end|reboot",
    "partition|end purge|purge|stop|restore exit|collect|damage",
    "exit|restart|replace|stop clock update|end|reboot",
    "crash exit|restart|replace|update crash",
    "stop|replace|restart end|end|reboot|damage|restore",
)
"""The incidents that inject faults. The words of one string are incidents that follow each other
closely; of words joined by `|`, one is chosen."""
MOVES: Final = (
    *(
        "evacuate",
        "evacuate",
        "shutdown",
        "shutdown",
        "move",
        "scale",
        "rerun",
        "replace",
    ),
    "evacuate|move|replace move|replace|scale|rerun",
    "move|replace move|replace move|evacuate",
    "evacuate|move|replace shutdown|end|reboot|partition|purge",
    "shutdown evacuate|move|replace|collect",
    "hang evacuate|move|replace|rerun|shutdown",
    "hang exit|end|end|reboot",
    "hang end move|exit|evacuate",
)
SLOW_STOPS: Final = (
    "stop_s=2",
    "stop_s=5",
    "stop_s=3 stop_code=0",
    "stop_s=1 stop_code=1",
)
SLOW_KILL_TIMEOUT_MS: Final = 6000
MAIN_CPU: Final = 1000
"""The CPU of a group's main task. The other tasks need so much less that a machine's capacity can
be counted in main tasks."""
NAMES: Final = (GROUP_SERVICE, "main", "second", "proxy", "notify", "shipper")
ONLOOKER: Final = "m0"
"""A machine that runs no tasks, and so learns of service instances only from the servers."""
LAGS: Final = ("lag", "lag servers", "lag partition", "lag end") * 2
NAME_FAULTS: Final = (
    *("servers", "restore", "damage"),
    *("partition end|reboot|crash", "disk partition end", "partition damage"),
)
MIGRATE_SEEDS_EVERY: Final = 4
FENCE_SEEDS_EVERY: Final = 20
FENCE_GRACE_S: Final = 10.0
"""The default of `heartbeat_grace_s`. An agent that stops a task for `stop_on_client_after` first
waits for the service registry, and that wait has to fit into the grace period."""


def draw_hosts(seed: int, server_count: int | None) -> Scenario:
    rng = random.Random(f"hosts {seed}")  # noqa: S311  it has to be repeatable
    drawn_count = rng.choice(SERVER_COUNTS)
    kind = _DrawMoves if seed % 2 else _Draw
    settings = SETTINGS
    if seed % FENCE_SEEDS_EVERY == 0:
        kind = _DrawFence
        settings = {**SETTINGS, "heartbeat_grace_s": FENCE_GRACE_S}
    draw = kind(rng, names_of(server_count or drawn_count))
    drawn, has_acls = list(draw.everything()), rng.choice(_EITHER)
    environment = Environment(delay_ms_max=rng.choice((1.0, 4.0, 30.0)))
    if rng.choice(_SELDOM if kind is _DrawMoves else _EITHER):
        drawn = list(draw.with_names(drawn))
    if rng.choice(_EITHER):
        drawn = [_with_limit(one, rng) for one in drawn]
    if isinstance(draw, _DrawMoves) and seed % MIGRATE_SEEDS_EVERY == 1:
        drawn = list(draw.with_migration(drawn))
    drawn.sort(key=lambda one: one.at_ms)
    hangs = (one for one in drawn if isinstance(one, ops.Hang))
    return Scenario(
        name=f"agents {seed}",
        seed=seed,
        servers=len(draw.servers),
        duration_ms=max([draw.duration_ms, *(x.at_ms + x.for_ms for x in hangs)]),
        has_jobs=True,
        settings={
            **settings,
            "acl_enabled": has_acls,
            "network_doubt_s": rng.choice(DOUBTS_S),
        },
        environment=environment,
        steps=tuple(one for one in drawn if isinstance(one, Step)),
        operations=tuple(one for one in drawn if not isinstance(one, Step)),
    )


def _with_limit(one: Step | ops.Operation, rng: random.Random) -> Step | ops.Operation:
    """Draw a `max_run_duration` for a batch job's version, so updates set, change and remove it."""
    if isinstance(one, ops.RunTasks) and one.kind == "batch":
        return replace(one, max_run_ms=rng.choice(MAX_RUNS_MS))
    return one


class _Draw:
    """Draws the machines, jobs and incidents of one scenario."""

    duration_ms = DURATION_MS

    def __init__(self, rng: random.Random, servers: Sequence[str]) -> None:
        self.servers = servers
        self._rng = rng
        self._nodes = ("m1", "m2")[: rng.choice((1, 1, 1, 2))]
        self._ops = count(1)
        self._jobs: dict[str, ops.RunTasks] = {}

    def everything(self) -> Iterator[Step | ops.Operation]:
        rng = self._rng
        for node in self._nodes:
            yield ops.AddMachine(at_ms=0, node=node, **self._fields(MACHINE))
        kinds = rng.sample(
            ("service", "batch") * 2 + ("system",), rng.choice((1, 2, 2))
        )
        for number, kind in enumerate(kinds):
            job = self._job(f"{kind}{number}", kind)
            self._jobs[job.job] = job
            yield job
        if len(self.servers) > 1 and rng.random() < 0.5:
            at_ms = rng.randrange(BEGINNING_MS, DURATION_MS // 2)
            yield Step(
                at_ms=at_ms,
                fault="replace",
                target=rng.choice(("all", self.servers[0])),
            )
        incidents = rng.sample(CHANGES, 3) + rng.sample(FAULTS, rng.randint(2, 6))
        moments = rng.sample(range(BEGINNING_MS, DURATION_MS - 5000), rng.randint(1, 3))
        *_, last = self._jobs.values()
        for moment_ms in (last.at_ms + rng.choice(GAPS_MS), *sorted(moments)):
            node, at_ms = rng.choice(self._nodes), moment_ms
            for name in rng.choices(incidents, k=rng.randint(1, 4)):
                yield from self._incident(name, node, at_ms)
                at_ms += rng.choice(GAPS_MS)

    def with_names(
        self, drawn: Sequence[Step | ops.Operation]
    ) -> Iterator[Step | ops.Operation]:
        """Yield the steps in `drawn`, extended to test the lookup of services by name.

        Services get checks that fail, flap and recover, and faults strike while the checks' results
        are spreading.
        """
        rng = self._rng
        checked = {name for name in self._jobs if rng.random() < 0.8}
        for one in drawn:
            if isinstance(one, ops.AddMachine):
                yield replace(one, asks=NAMES)
            elif isinstance(one, ops.RunTasks) and one.job in checked:
                yield replace(one, has_service=True, has_checks=True)
            else:
                yield one
        yield ops.AddMachine(
            at_ms=0,
            node=ONLOOKER,
            asks=NAMES,
            takes_work=False,
            **self._fields(MACHINE),
        )
        for at_ms in rng.sample(range(2 * BEGINNING_MS, DURATION_MS - 8000), 2):
            node, place = rng.choice(self._nodes), rng.choice(_PLACES)
            codes = rng.choice(((2,), (1,), (2, 0), (1, 2, 0), (2, 0) * 4))
            for turn, code in enumerate(codes):
                due_ms = at_ms + turn * 8000 // len(codes)
                yield ops.SetChecks(at_ms=due_ms, node=node, place=place, code=code)
            yield from self._incident(
                rng.choice(NAME_FAULTS + LAGS * (len(self.servers) > 1)),
                rng.choice((node, ONLOOKER)),
                at_ms + rng.choice(GAPS_MS),
            )

    def _incident(
        self, name: str, node: str, at_ms: int
    ) -> Iterator[Step | ops.Operation]:
        rng, request = self._rng, self._request(at_ms)
        job = rng.choice(list(self._jobs.values()))
        match name:
            case "update":
                tasks = tuple(replace(one, **self._fields(TIMES)) for one in job.tasks)
                self._jobs[job.job] = replace(
                    job, **request, tag=job.tag + 1, tasks=tasks
                )
                yield self._jobs[job.job]
            case "replace":
                self._jobs[job.job] = replace(job, **request, version=job.version + 1)
                yield self._jobs[job.job]
            case "stop":
                yield ops.StopJob(**request, job=job.job, is_purge=rng.choice(_EITHER))
                if rng.random() < 0.6:
                    yield replace(job, **self._request(at_ms + rng.choice(LASTS_MS)))
            case "drain":
                yield ops.DrainNode(
                    **request, node=node, deadline_ms=rng.choice((-1, 2000))
                )
                later = self._request(at_ms + rng.choice(LASTS_MS[:-1]))
                yield ops.UndrainNode(**later, node=node, mark_eligible=True)
            case "purge":
                yield ops.PurgeNode(**request, node=node)
            case "restore":
                yield ops.SaveState(
                    **self._request(max(at_ms - rng.choice(LASTS_MS), 2500))
                )
                yield ops.RestoreState(**request)
            case "collect":
                yield ops.ForceCollection(**request)
            case _ if " " in name:
                for joined in name.split():
                    yield from self._incident(
                        rng.choice(joined.split("|")), node, at_ms
                    )
                    at_ms += rng.choice(GAPS_MS[1:-2])
            case "lag":
                yield Step(
                    at_ms=at_ms - rng.choice(GAPS_MS),
                    fault=rng.choice(("isolate", "isolate", "slow", "slow_apply")),
                    target=rng.choice(self.servers),
                    for_ms=rng.choice(LASTS_MS[2:]),
                )
            case "servers":
                faults = ("kill", "power_loss", "pause", "isolate")
                yield Step(
                    at_ms=at_ms,
                    fault=rng.choice(faults if len(self.servers) > 1 else faults[:-1]),
                    target=rng.choice(self.servers),
                    for_ms=rng.choice(LASTS_MS),
                )
            case _:
                kind, choices = MACHINE_FAULTS[name]
                if name == "damage":  # an agent reads its files only at its start
                    yield from self._incident(
                        rng.choice(("end", "end", "reboot")), node, at_ms
                    )
                    at_ms += rng.choice((50, 50, 50, -500))
                # Step the clock repeatedly: a single step seldom hits a delay or a timeout.
                for later_ms in range(0, 4000, 400) if name == "clock" else (0,):
                    yield kind(
                        at_ms=at_ms + later_ms, node=node, **self._fields(choices)
                    )

    def _job(self, name: str, kind: str) -> ops.RunTasks:
        rng = self._rng
        names = rng.sample(sorted(COMPANIONS), rng.choice((0, 1, 1, 2, 3)))
        plans = [ops.TaskPlan(name="main", is_leader=rng.choice(_SELDOM))]
        plans += (ops.TaskPlan(name=one, **COMPANIONS[one]) for one in names)
        return ops.RunTasks(
            **self._request(BEGINNING_MS + rng.choice(GAPS_MS)),
            **self._fields(GROUP),
            **rng.choice(DISCONNECTS[:-1] if kind == "system" else DISCONNECTS),
            job=name,
            kind=kind,
            count=1 if kind == "system" else rng.choice((1, 1, 1, 2)),
            tasks=tuple(self._task(one, is_batch=kind == "batch") for one in plans),
        )

    def _task(self, plan: ops.TaskPlan, *, is_batch: bool) -> ops.TaskPlan:
        rng = self._rng
        lives: Sequence[str] = ENDLESS
        if not plan.is_sidecar and (plan.hook or is_batch):
            lives = FINITE if plan.hook else FINITE + LONG * 2
        words = ["task", *(rng.choice(one) for one in (lives, STOPS, STARTS))]
        return replace(
            plan,
            **self._fields(TIMES),
            command="missing" if rng.random() < 0.02 else " ".join(filter(None, words)),
            has_service=plan.hook != "poststop" and rng.random() < 0.4,
        )

    def _fields(self, choices: _Choices) -> dict[str, Any]:
        return {name: self._rng.choice(values) for name, values in choices.items()}

    def _request(self, at_ms: int) -> dict[str, Any]:
        return {"at_ms": at_ms, "op": next(self._ops), "server": LEADER}


class _DrawMoves(_Draw):
    """Draws a scenario about allocations that move from one machine to another.

    Compared with `_Draw`, it has fewer tasks, and fewer faults that concern only one machine.
    """

    @override
    def everything(self) -> Iterator[Step | ops.Operation]:
        rng = self._rng
        self._nodes = ("m1", "m2", "m3")[: rng.choice((1, 2, 2, 2, 2, 3))]
        kinds = rng.sample(
            ("service", "batch") * 3 + ("system",), rng.choice((1, 1, 2))
        )
        for number, kind in enumerate(kinds):
            self._jobs[f"{kind}{number}"] = self._job(f"{kind}{number}", kind)
        yield from self._jobs.values()
        yield from self._machines(is_full=rng.choice(_EITHER))
        incidents = rng.sample(MOVES, 4) + rng.sample(FAULTS, rng.choice((0, 1, 2)))
        first_ms = max(one.at_ms for one in self._jobs.values()) + rng.choice(
            GAPS_MS[3:]
        )
        later = rng.sample(range(first_ms, DURATION_MS - 8000), rng.randint(1, 2))
        for moment_ms in (first_ms, *sorted(later)):
            at_ms = moment_ms
            for name in rng.choices(incidents, k=rng.randint(1, 2)):
                yield from self._incident(name, rng.choice(self._nodes), at_ms)
                at_ms += rng.choice(GAPS_MS)

    def with_migration(
        self, drawn: Sequence[Step | ops.Operation]
    ) -> Iterator[Step | ops.Operation]:
        """Yield the steps in `drawn`, with sticky disks that migrate.

        One more such job is small enough to fit anywhere. The nodes are drained in turn, so that
        this job moves and may move back, and a restore may undo those moves.
        """
        rng = self._rng
        for one in drawn:
            if isinstance(one, ops.AddMachine):
                yield replace(one, copies_disks=True)
            elif isinstance(one, ops.RunTasks) and one.kind != "system":
                yield replace(one, migrates=one.is_sticky)
            else:
                yield one
        writer = ops.TaskPlan(name="main", command=f"task {rng.choice(STOPS)}".strip())
        request = self._request(BEGINNING_MS)
        yield ops.RunTasks(
            **request, job="db", is_sticky=True, migrates=True, tasks=(writer,)
        )
        at_ms = 2 * BEGINNING_MS + rng.choice(GAPS_MS)
        if rng.choice(_EITHER):
            yield ops.SaveState(**self._request(at_ms - 500))
            yield ops.RestoreState(**self._request(at_ms + rng.randrange(2000, 18_000)))
        for turn, node in enumerate(self._nodes):
            yield from self._incident("evacuate", node, at_ms + turn * 7000)

    def _machines(self, *, is_full: bool) -> Iterator[ops.AddMachine]:
        """Yield the machines; with `is_full` they have just enough CPU for the drawn jobs."""
        jobs = self._jobs.values()
        everywhere = sum(one.kind == "system" for one in jobs)
        total = sum(one.count for one in jobs) - everywhere
        for number, node in enumerate(self._nodes):
            share = everywhere + len(range(number, total, len(self._nodes)))
            cpu = MAIN_CPU * (share if is_full else 8) + MAIN_CPU // 2
            fields = self._fields({**MACHINE, "room": (2, 100, 100, 100)})
            yield ops.AddMachine(at_ms=0, node=node, cpu=cpu, **fields)

    @override
    def _incident(
        self, name: str, node: str, at_ms: int
    ) -> Iterator[Step | ops.Operation]:
        rng, request = self._rng, self._request(at_ms)
        job = rng.choice(list(self._jobs.values()))
        soon = self._request(at_ms + rng.choice(GAPS_MS[2:]))
        match name:
            case "evacuate":
                yield ops.DrainNode(
                    **request,
                    node=node,
                    deadline_ms=rng.choice((-1, 500, 2000, 0)),
                    start_first=rng.choice(_SELDOM),
                )
                later = self._request(at_ms + rng.choice((3000, 5000, 7000)))
                yield ops.UndrainNode(**later, node=node, mark_eligible=True)
            case "move":
                yield ops.StopAllocation(
                    **request, job=job.job, place=rng.choice(_PLACES)
                )
            case "scale" if job.kind != "system":
                yield replace(job, **request, count=job.count - 1)
                yield replace(job, **soon)
            case "rerun" | "scale":
                yield ops.StopJob(**request, job=job.job, is_purge=rng.choice(_EITHER))
                yield replace(job, **soon)
            case _:
                yield from super()._incident(name, node, at_ms)

    @override
    def _job(self, name: str, kind: str) -> ops.RunTasks:
        rng, job = self._rng, super()._job(name, kind)
        life = rng.choice(("run_s=4", "run_s=8", "run_s=8", "run_s=12"))
        words = ("task", life * (kind == "batch"), rng.choice(SLOW_STOPS + STOPS[1:]))
        main = replace(
            job.tasks[0],
            command=" ".join(filter(None, words)),
            kill_timeout_ms=SLOW_KILL_TIMEOUT_MS,
            cpu=MAIN_CPU,
        )
        return replace(
            job,
            tasks=(main, *job.tasks[1 : rng.choice((1, 2))]),
            count=1 if kind == "system" else rng.choice((1, 2)),
            is_sticky=rng.choice(_EITHER),
            stops_first=rng.choice(_EITHER),
            has_canary=kind == "service" and job.has_update and rng.choice(_SELDOM),
            may_reschedule=not rng.choice(_SELDOM),
        )


class _DrawFence(_Draw):
    """Draws a scenario about `stop_on_client_after`, for a task that must never run twice at once.

    The task is slow to stop. Its machine is cut off, and the agent restarts during the stop.
    """

    duration_ms = 38_000

    @override
    def everything(self) -> Iterator[Step | ops.Operation]:
        rng = self._rng
        after_ms = rng.choice((1000, 3000))
        main = ops.TaskPlan(
            name="main",
            command=f"task stop_s={rng.choice(('5', 'inf', 'inf'))}",
            kill_timeout_ms=SLOW_KILL_TIMEOUT_MS,
        )
        self._jobs["writer"] = ops.RunTasks(
            **self._request(BEGINNING_MS),
            **self._fields({**GROUP, "has_service": (True,)}),
            job="writer",
            stop_after_disconnect_ms=after_ms,
            tasks=(main,),
        )
        yield self._jobs["writer"]
        keeping = {**MACHINE, "keeps_tasks": (True,)}
        yield ops.AddMachine(at_ms=0, node="m1", **self._fields(keeping))
        cut_ms = 2 * BEGINNING_MS + rng.choice(GAPS_MS)
        yield ops.AddMachine(at_ms=cut_ms, node="m2", **self._fields(MACHINE))
        yield ops.Partition(
            at_ms=cut_ms,
            node="m1",
            for_ms=self.duration_ms - cut_ms,
            **self._fields({"how": ("silent", "refused")}),
        )
        # The TTL ends within 4 s of the cut, and the stop then waits 5 s for the registry.
        at_ms = cut_ms + after_ms + rng.randrange(4000, 8000)
        for _ in range(rng.choice((1, 1, 2))):
            ending = {"how": ("stop", "kill"), "for_ms": (100, 3000, 4000, 5000)}
            end = ops.EndAgent(at_ms=at_ms, node="m1", **self._fields(ending))
            yield end
            at_ms += end.for_ms + rng.choice(GAPS_MS[3:])
