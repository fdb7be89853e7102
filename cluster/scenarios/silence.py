"""Draws the scenarios `silence`: real agents with the default TTLs, and links that hang.

Nodes are cut off briefly or die, servers freeze, and links to single servers swallow bytes.
All nodes, or most, are cut off and return one by one, also around an election. The jobs are
plain and stay as they are, so that `cluster.checkers.liveness` can blame each stop on silence.
"""

import random
from collections.abc import Iterator, Sequence
from typing import Any, Final

from cluster.scenario import Environment, Scenario, Step
from cluster.scenarios.hosts import GAPS_MS
from cluster.stage import LEADER, names_of
from cluster.workload import operations as ops
from cluster.workload.jobs import GROUP as GROUP_SERVICE

SERVER_COUNTS: Final = (1, 3, 3, 3, 5)
SETTINGS: Final = {"raft_heartbeat_s": 0.5, "election_timeout_s_min": 1.2}
"""Slow servers leave most of a seed's processor time to the agents."""
DOUBTS_S: Final = (0.0, 10.0, 600.0, 600.0, 600.0, 600.0)
BEGINNING_MS: Final = 3000
FIRST_INCIDENT_MS: Final = 7000
BRIEF_MS: Final = (5000, 7000, 12_000, 18_000)
"""Long enough for a suspicion, and too short for `down`."""
LONG_MS: Final = (24_000, 27_000, 30_000, 40_000)
STAGGERS_MS: Final = (0, 0, 300, 2000, 8000, 15_000, 40_000)
INCIDENTS: Final = ("blip", "death", "hang", "hang", "cut", "cut")
OTHER_JOBS: Final[dict[str, dict[str, Any]]] = {
    "batch": {"kind": "batch", "count": 2},
    "system": {"kind": "system"},
    "sticky": {"is_sticky": True},
    "single": {"stops_first": True},
    "patient": {"max_disconnect_ms": 600_000},
    "hasty": {"max_disconnect_ms": 4000},
    "fenced": {"stop_after_disconnect_ms": 3000},
}

_Drawn = Iterator[Step | ops.Operation]


def draw_silence(seed: int, server_count: int | None) -> Scenario:
    rng = random.Random(f"silence {seed}")  # noqa: S311  it has to be repeatable
    drawn_count = rng.choice(SERVER_COUNTS)
    draw = _Draw(rng, names_of(server_count or drawn_count))
    drawn, at_ms, end_ms = list(draw.fleet()), FIRST_INCIDENT_MS, 0
    for name in rng.choices(INCIDENTS, k=rng.choice((1, 1, 2))):
        at_ms += rng.randrange(1000)
        faults = list(getattr(draw, name)(at_ms))
        drawn += faults
        end_ms = max(end_ms, *(one.at_ms + one.for_ms for one in faults))
        at_ms = rng.choice((rng.randrange(at_ms, end_ms), end_ms, end_ms + 12_000))
    drawn.sort(key=lambda one: one.at_ms)
    return Scenario(
        name=f"silence {seed}",
        seed=seed,
        servers=len(draw.servers),
        duration_ms=end_ms,
        has_jobs=True,
        settings={
            **SETTINGS,
            "network_doubt_s": rng.choice(DOUBTS_S),
            "short_heartbeat_ttls": rng.random() < 0.9,
        },
        environment=Environment(delay_ms_max=rng.choice((1.0, 4.0, 30.0))),
        steps=tuple(one for one in drawn if isinstance(one, Step)),
        operations=tuple(one for one in drawn if not isinstance(one, Step)),
    )


class _Draw:
    def __init__(self, rng: random.Random, servers: Sequence[str]) -> None:
        self.servers = servers
        self._rng = rng
        self._nodes = ("m1", "m2", "m3", "m4")[: rng.choice((2, 3, 3, 3, 4))]

    def fleet(self) -> _Drawn:
        rng = self._rng
        for node in self._nodes:
            yield ops.AddMachine(
                at_ms=0,
                node=node,
                keeps_tasks=True,
                knows_one_server=rng.random() < 0.3,
                asks=(GROUP_SERVICE,) * (node == "m1"),
            )
        jobs = {name: OTHER_JOBS[name] for name in rng.sample(sorted(OTHER_JOBS), 2)}
        jobs["web"] = {"count": rng.choice((2, 3)), "has_service": True}
        for op, (name, fields) in enumerate(jobs.items(), 1):
            life = f" run_s={rng.choice((20, 45))}" * (name == "batch")
            yield ops.RunTasks(
                at_ms=BEGINNING_MS,
                op=op,
                server=LEADER,
                job=name,
                tasks=(ops.TaskPlan(name="main", command=f"task{life}"),),
                **fields,
            )

    def blip(self, at_ms: int) -> _Drawn:
        rng = self._rng
        for node in rng.sample(self._nodes, rng.randint(1, len(self._nodes))):
            yield self._partition(node, at_ms, rng.choice(BRIEF_MS))
        if rng.random() < 0.3:
            yield self._election(at_ms + rng.randrange(-2000, 8000))

    def death(self, at_ms: int) -> _Drawn:
        rng, for_ms = self._rng, self._rng.choice(BRIEF_MS[2:] + LONG_MS[:3])
        node = rng.choice(self._nodes[1:])
        if how := rng.choice(("", "power_cut", "kill", "stop")):
            ending: dict[str, Any] = {"how": how, "for_ms": for_ms}
            yield ops.EndAgent(at_ms=at_ms, node=node, **ending)
        else:
            yield self._partition(node, at_ms, for_ms)
        if len(self.servers) > 1 and rng.random() < 0.5:
            yield Step(at_ms=at_ms, fault="pause", target=LEADER, for_ms=for_ms)

    def hang(self, at_ms: int) -> _Drawn:
        """Let up to a minority of the servers hang, and some links to all but one of the rest."""
        rng, for_ms = self._rng, self._rng.choice(LONG_MS[1:])
        servers = rng.sample(self.servers, len(self.servers))
        hung_count = rng.choice((0, 1, 2, 2)) * (len(servers) // 2) // 2
        for name in servers[:hung_count]:
            fault = rng.choice(("pause", "pause", "isolate"))
            later_ms = at_ms + rng.choice(GAPS_MS)
            yield Step(at_ms=later_ms, fault=fault, target=name, for_ms=for_ms)
        swallowing = tuple(servers[hung_count : max(min(2, len(servers) - 1), 1)])
        for node in rng.sample(self._nodes, rng.randint(1, 2)) if swallowing else ():
            yield ops.Partition(
                at_ms=at_ms, node=node, how="silent", servers=swallowing, for_ms=for_ms
            )

    def cut(self, at_ms: int) -> _Drawn:
        rng, for_ms = self._rng, self._rng.choice(LONG_MS + BRIEF_MS[1:])
        count = len(self._nodes) - (len(self._nodes) > 2 and rng.random() < 0.3)
        for turn, node in enumerate(rng.sample(self._nodes, count)):
            later_ms = at_ms + rng.choice(GAPS_MS[:5])
            own_ms = for_ms + rng.choice(STAGGERS_MS)
            # At least one stays away until it would be down.
            yield self._partition(
                node, later_ms, own_ms if turn else max(own_ms, LONG_MS[2])
            )
        if rng.random() < 0.5:
            yield self._election(at_ms + rng.randrange(-2000, for_ms + 8000))

    def _partition(self, node: str, at_ms: int, for_ms: int) -> ops.Partition:
        how: Any = self._rng.choice(("silent", "silent", "refused"))
        return ops.Partition(at_ms=at_ms, node=node, how=how, for_ms=for_ms)

    def _election(self, at_ms: int) -> Step:
        faults = ("kill", "pause", "isolate")[: 3 if len(self.servers) > 1 else 2]
        return Step(
            at_ms=at_ms,
            fault=self._rng.choice(faults),
            target=LEADER,
            for_ms=self._rng.choice((3000, 9000)),
        )
