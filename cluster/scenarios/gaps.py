"""Draws the scenario family `gaps`: races between a decision of the leader and its log entry.

A few real agents run up to five jobs. Each incident, such as a drain, makes the leader decide
something. Aims (`cluster.simulation.aims`) hold the resulting entries back, and meanwhile change a
node or a job. No faults are injected into the servers, so that a run spends its time on the races.
"""

import random
from collections.abc import Iterator, Mapping, Sequence
from itertools import count
from typing import Any, Final, get_args

from msgspec.structs import replace

from cluster.scenario import Scenario
from cluster.scenarios.hosts import DISCONNECTS, DOUBTS_S, MAIN_CPU, SETTINGS
from cluster.stage import LEADER
from cluster.workload import operations as ops
from cluster.workload.jobs import changed_job

SERVER_COUNTS: Final = (1,) * 9 + (3,)
BEGINNING_MS: Final = 3000
PAUSES_MS: Final = (300, 1500, 2500, 4000)
"""The choices for the pause between two incidents."""
SILENCE_MS: Final = 8000
"""How long a node is cut off: longer than the heartbeat TTL plus its grace period."""
HOLDS_MS: Final = (30, 30, 300, 900)
"""The choices for how long an entry is held back: long enough for an operator's write, for an
agent's report, or for a restart of the agent."""
STOPS: Final = ("stop_s=0.1", "stop_s=1", "stop_s=2", "stop_s=2 stop_code=0")

_EITHER: Final = (False, True)
_SELDOM: Final = (False, False, False, True)
ENTRIES: Final[Mapping[str, Sequence[ops.Decision]]] = {
    "move": ("plan",),
    "drain": ("plan", "plan", "drain", "drain", "drain_end"),
    "replace": ("plan", "deployment"),
    "change": ("plan", "plan", "evaluation"),
    "rerun": ("plan", "plan", "evaluation"),
    "exit": ("plan", "evaluation"),
    "illness": ("rule", "rule", "drain", "drain_end"),
    "shutdown": ("plan", "drain", "drain_end"),
    "silence": ("verdict", "verdict", "suspicion", "plan", "plan"),
    "collect": ("collection",),
}
"""The incidents, each with the kinds of log entry that it makes the leader propose."""
INCIDENTS: Final = (*ENTRIES, "move", "move", "move", "replace", "drain")
ANY_CHANGE: Final[Sequence[str]] = (
    *get_args(ops.NodeChange),
    *get_args(ops.JobChange),
    *get_args(ops.MachineChange),
)
CONTRARY: Final[Mapping[ops.Decision, Sequence[str]]] = {
    "plan": (
        *("close", "close", "drain") * 3,  # the node then refuses its part of the plan
        *("undrain", "reconnect", "finish_task"),
        *("stop_allocation", "replace", "scale_down", "purge_job rerun"),
    ),
    "evaluation": ("open", "undrain", "scale_up", "finish_task", "purge_job rerun"),
    "drain": ("undrain", "undrain drain", "fail_task", "scale_down", "replace"),
    "drain_end": ("undrain", "undrain drain", "undrain scale_up", "purge_node"),
    "deployment": ("fail_task", "replace", "force_drain", "stop_allocation"),
    "rule": ("recover", "fall_ill", "release", "recover fall_ill", "drain", "undrain"),
    "suspicion": ("reconnect", "cut_off", "purge_node"),
    "verdict": ("reconnect", "reconnect kill_agent", "purge_node reconnect", "drain"),
    "collection": ("rerun", "replace", "scale_up", "reconnect", "purge_job rerun"),
}
"""For each kind of entry, the changes that are most likely to make the entry outdated. A string
with several words stands for several changes in a row."""


def draw_gaps(seed: int, server_count: int | None) -> Scenario:
    rng = random.Random(f"gaps {seed}")  # noqa: S311  it has to be repeatable
    drawn_count = rng.choice(SERVER_COUNTS)
    operations = sorted(_Draw(rng).everything(), key=lambda one: one.at_ms)
    return Scenario(
        name=f"gaps {seed}",
        seed=seed,
        servers=server_count or drawn_count,
        duration_ms=operations[-1].at_ms,
        has_jobs=True,
        settings={**SETTINGS, "network_doubt_s": rng.choice(DOUBTS_S)},
        operations=tuple(operations),
    )


class _Draw:
    """Draws the machines, jobs, incidents and aims of one scenario."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._nodes = ("m1", "m2", "m3")[: rng.choice((1, 2, 2, 2, 2, 3, 3))]
        self._ops = count(1)
        self._jobs: dict[str, ops.RunTasks] = {}

    def everything(self) -> Iterator[ops.Operation]:
        rng = self._rng
        kinds = ("service", "service", "service", "batch", "batch", "system")
        for number in range(rng.choice((1, 1, 1, 2, 2, 3, 5))):
            job = self._job(number, rng.choice(kinds))
            self._jobs[job.job] = job
            yield job
        yield from self._machines()
        yield ops.PutRule(
            **self._request(BEGINNING_MS),
            rule=ops.RULE,
            condition=ops.RULE,
            for_ms=rng.choice((0, 500)),
            recover_ms=rng.choice((0, 500)),
            drains=not rng.choice(_SELDOM),
            nodes=rng.choice((1, 2)),
        )
        if rng.choice(_SELDOM):
            yield from self._aims("plan", BEGINNING_MS)
        at_ms = BEGINNING_MS + 1000
        for incident in rng.choices(INCIDENTS, k=rng.randint(3, 6)):
            at_ms += rng.choice(PAUSES_MS)
            if rng.choice(_EITHER):
                yield from self._reopening(at_ms - 100)
            for entry in rng.choices(ENTRIES[incident], k=rng.choice((1, 1, 2))):
                yield from self._aims(entry, at_ms)
            yield from self._incident(incident, at_ms)
            if incident == "silence":
                at_ms += SILENCE_MS // 2
        # Once all nodes are eligible again, the leader has to redo every decision that was dropped.
        yield from self._reopening(at_ms + max(PAUSES_MS))

    def _reopening(self, at_ms: int) -> Iterator[ops.Operation]:
        for node in self._nodes:
            yield self._report(at_ms, node, "healthy")
            yield ops.UndrainNode(**self._request(at_ms), node=node, mark_eligible=True)

    def _machines(self) -> Iterator[ops.AddMachine]:
        """Yield the machines. If one joins late, the first allocations crowd onto the others."""
        rng = self._rng
        for number, node in enumerate(self._nodes):
            is_late = number > 0 and rng.choice(_EITHER)
            yield ops.AddMachine(
                at_ms=BEGINNING_MS + 500 if is_late else 0,
                node=node,
                cpu=MAIN_CPU * rng.choice((2, 4, 9, 9, 9)) + MAIN_CPU // 2,
                keeps_tasks=not rng.choice(_SELDOM),
                drain_ms=rng.choice((0, 0, 3000)),
            )

    def _job(self, number: int, kind: str) -> ops.RunTasks:
        rng = self._rng
        words = ["task", rng.choice(STOPS)]
        if kind == "batch":
            words.append(f"run_s={rng.choice((2, 5, 9))}")
        main = ops.TaskPlan(
            name="main", command=" ".join(words), kill_timeout_ms=3000, cpu=MAIN_CPU
        )
        init = ops.TaskPlan(name="init", command="task run_s=1", hook="prestart")
        has_update = not rng.choice(_SELDOM)
        disconnects = DISCONNECTS[:-1] if kind == "system" else DISCONNECTS
        return ops.RunTasks(
            **self._request(BEGINNING_MS),
            **(rng.choice(disconnects) if rng.choice(_EITHER) else {}),
            job=f"{kind}{number}",
            kind=kind,
            count=1 if kind == "system" else rng.choice((1, 2, 2, 3, 3, 4)),
            has_update=has_update,
            has_canary=kind == "service" and has_update and rng.choice(_SELDOM),
            has_port=rng.choice(_SELDOM),
            is_sticky=rng.choice(_SELDOM),
            stops_first=not rng.choice(_SELDOM),
            restart_attempts=rng.choice((0, 0, 1)),
            tasks=(main, init) if rng.choice(_SELDOM) else (main,),
        )

    def _aims(self, entry: ops.Decision, at_ms: int) -> Iterator[ops.Aim]:
        """Yield aims that hold back the same entry of the kind `entry`, and make random changes."""
        rng = self._rng
        skip = rng.choice((0, 0, 0, 1))
        for _ in range(rng.choice((1, 1, 2))):
            place = rng.randrange(6)
            choices = rng.choice((CONTRARY[entry], CONTRARY[entry], ANY_CHANGE))
            changes: Any = rng.choice(choices).split()
            for change in changes:
                yield ops.Aim(
                    at_ms=at_ms,
                    op=next(self._ops),
                    entry=entry,
                    change=change,
                    place=place,
                    skip=skip,
                    hold_ms=rng.choice(HOLDS_MS),
                )

    def _incident(self, name: str, at_ms: int) -> Iterator[ops.Operation]:
        rng = self._rng
        node = rng.choice(self._nodes)
        job = rng.choice(list(self._jobs.values()))
        request = self._request(at_ms)
        later_ms = at_ms + rng.choice(PAUSES_MS)
        match name:
            case "move":
                # While this write is being synced, the stops below queue up, so that one plan
                # handles them all.
                yield ops.OpenNode(**request, node=node, is_open=True)
                for place in range(1 if rng.choice(_SELDOM) else job.count):
                    yield ops.StopAllocation(
                        **self._request(at_ms), job=job.job, place=place
                    )
            case "drain":
                yield ops.DrainNode(
                    **request,
                    node=node,
                    deadline_ms=rng.choice((-1, 500, 2000, 0)),
                    start_first=rng.choice(_EITHER),
                )
            case "replace" | "change":
                others = ("update", "scale_up", "scale_down")
                change = name if name == "replace" else rng.choice(others)
                self._jobs[job.job] = changed_job(replace(job, **request), change)
                yield self._jobs[job.job]
            case "rerun":
                yield ops.StopJob(**request, job=job.job, is_purge=rng.choice(_EITHER))
                yield replace(job, **self._request(later_ms))
            case "exit":
                yield ops.EndProcess(
                    at_ms=at_ms,
                    node=node,
                    place=rng.randrange(6),
                    code=rng.randrange(2),
                )
            case "illness":
                yield self._report(at_ms, node, "unhealthy")
                yield self._report(later_ms, node, "healthy")
            case "shutdown":
                yield ops.EndAgent(at_ms=at_ms, node=node, how="shutdown", for_ms=1000)
            case "silence":
                for one in self._nodes if rng.choice(_SELDOM) else [node]:
                    yield ops.Partition(
                        at_ms=at_ms, node=one, how="silent", for_ms=SILENCE_MS
                    )
            case _:
                if rng.choice(_EITHER):
                    yield ops.StopJob(**request, job=job.job)
                yield ops.ForceCollection(**self._request(later_ms))

    def _report(self, at_ms: int, node: str, status: str) -> ops.ReportCondition:
        return ops.ReportCondition(
            **self._request(at_ms), node=node, condition=ops.RULE, status=status
        )

    def _request(self, at_ms: int) -> dict[str, Any]:
        return {"at_ms": at_ms, "op": next(self._ops), "server": LEADER}
