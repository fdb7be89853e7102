"""Draws the scenario family `silence`: real agents with the default TTLs, and links that hang.

There are four kinds of fleet: plain, a single node, with a remote datacenter, and with retired
machines. The incidents are:

- Nodes are cut off briefly, or die.
- Servers freeze, and the links to single servers silently drop data.
- All nodes, most nodes, or a datacenter are cut off, and return one by one, sometimes around an
  election.
- All servers lose power, sometimes along with machines that then boot late.

The jobs are simple, and operators send at most two requests for each incident. So the checkers can
attribute most stopped allocations to a node's silence; `cluster.checkers.liveness` lists what they
check.

Most seeds add one complication while a node is silent, along with a job that it may harm: an update
of a service with a sticky disk, a scale-down without spare capacity, a snapshot restore, or a
machine's new address.
"""

import itertools
import random
from collections.abc import Iterator, Sequence
from typing import Any, Final

from msgspec.structs import replace

from cluster.scenario import Environment, Scenario, Step
from cluster.scenarios.hosts import GAPS_MS
from cluster.stage import LEADER, names_of
from cluster.workload import operations as ops
from cluster.workload.jobs import DATACENTER, GROUP as GROUP_SERVICE

SERVER_COUNTS: Final = (1, 1, 3, 3, 3, 3, 5)
SETTINGS: Final = {
    "raft_heartbeat_s": 0.5,
    "election_timeout_s_min": 1.2,
    "services_healthy_only": True,
}
"""The servers' settings. Slow timers leave most of a run's processor time to the agents."""
DOUBTS_S: Final = (0.0, 10.0, 600.0, 600.0, 600.0, 600.0)
BEGINNING_MS: Final = 3000
RETIREMENT_MS: Final = 4500
FIRST_INCIDENT_MS: Final = 7000
DOWN_MS: Final = 26_000
"""The length of silence after which a node with a short TTL has been marked `down`."""
BRIEF_MS: Final = (5000, 7000, 12_000, 18_000)
"""Lengths of silence that make the servers suspect a node, but not mark it `down`."""
LONG_MS: Final = (24_000, 27_000, 30_000, 40_000)
STAGGERS_MS: Final = (0, 0, 300, 2000, 8000, 15_000, 40_000)
REMOTE: Final = "remote"
INCIDENTS: Final = {
    "plain": ("blip", "death", "hang", "hang", "cut", "cut", "outage"),
    "single": ("blip", "cut", "cut", "cut", "outage"),
    "remote": ("blip", "death", "cut", "cut_remote", "cut_remote", "cut_remote"),
    "retired": ("death", "death", "cut"),
}
"""The incidents that can happen to each kind of fleet; each is a method of `_Draw`."""
FLEETS: Final = ("plain",) * 4 + ("remote", "remote", "single", "retired")
OTHER_JOBS: Final[dict[str, dict[str, Any]]] = {
    "batch": {"kind": "batch", "count": 2},
    "system": {"kind": "system"},
    "sticky": {"is_sticky": True},
    "single": {"stops_first": True},
    "patient": {"max_disconnect_ms": 600_000},
    "hasty": {"max_disconnect_ms": 4000},
    "fenced": {"stop_after_disconnect_ms": 3000},
}
ORDERS: Final = ("stop", "change", "scale", "drain", "give_up", "collect", "new_job")
COMPLICATIONS: Final = ("", "update", "update", "scale_down", "restore", "new_address")
DISCONNECTS: Final = (
    {},
    {},
    {},
    *(OTHER_JOBS[x] for x in ("patient", "hasty", "fenced")),
)

_Drawn = Iterator[Step | ops.Operation]
_Absence = ops.Partition | ops.EndAgent
_Fault = Step | _Absence


def draw_silence(seed: int, server_count: int | None) -> Scenario:
    rng = random.Random(f"silence {seed}")  # noqa: S311  it has to be repeatable
    drawn_count = rng.choice(SERVER_COUNTS)
    fleet = rng.choice(FLEETS)
    incidents = rng.choices(INCIDENTS[fleet], k=rng.choice((1, 1, 1, 2)))
    draw = _Draw(rng, names_of(server_count or drawn_count), fleet)
    drawn = [*draw.machines(), *draw.jobs(incidents)]
    at_ms = FIRST_INCIDENT_MS
    if fleet == "retired":
        at_ms += rng.choice((3000, 3000, 12_000, 28_000))
    end_ms = 0
    for name in incidents:
        at_ms += rng.randrange(1000)
        faults: list[_Fault] = list(getattr(draw, name)(at_ms))
        drawn += [*faults, *draw.orders(faults)]
        end_ms = max(end_ms, *(one.at_ms + one.for_ms for one in faults))
        at_ms = rng.choice((rng.randrange(at_ms, end_ms), end_ms, end_ms + 12_000))
    absences = _absences(drawn)
    drawn += draw.retirements(end_ms)
    settings: dict[str, Any] = {
        **SETTINGS,
        "network_doubt_s": rng.choice(DOUBTS_S),
        "short_heartbeat_ttls": rng.random() < 0.9,
    }
    environment = Environment(delay_ms_max=rng.choice((1.0, 4.0, 30.0)))
    if absences and (name := rng.choice(COMPLICATIONS)):
        drawn += getattr(draw, name)(max(absences, key=lambda one: one.for_ms))
    drawn.sort(key=lambda one: one.at_ms)
    return Scenario(
        name=f"silence {seed}",
        seed=seed,
        servers=len(draw.servers),
        duration_ms=max(end_ms, drawn[-1].at_ms),
        has_jobs=True,
        settings=settings,
        environment=environment,
        steps=tuple(one for one in drawn if isinstance(one, Step)),
        operations=tuple(one for one in drawn if not isinstance(one, Step)),
    )


def _absences(drawn: Sequence[Step | ops.Operation]) -> list[_Absence]:
    """Return the faults in which no server hears a node."""
    return [
        one
        for one in drawn
        if isinstance(one, _Absence) and not getattr(one, "servers", ())
    ]


class _Draw:
    """Draws the machines, jobs, incidents and complications of one scenario."""

    def __init__(self, rng: random.Random, servers: Sequence[str], fleet: str) -> None:
        self.servers = servers
        self._rng = rng
        self._op_numbers = itertools.count(1)
        self._jobs: list[ops.RunTasks] = []
        counts = {"single": (1,), "retired": (2,)}.get(fleet, (2, 3, 3, 3, 4))
        self._nodes = ("m1", "m2", "m3", "m4")[: rng.choice(counts)]
        """The nodes that run jobs. The fleet's retired nodes are not among them."""
        self._remote: Sequence[str] = ()
        if fleet == "remote":
            self._remote = self._nodes[-(len(self._nodes) // 2) :]
        self._retired: Sequence[str] = ()
        if fleet == "retired":
            self._retired = ("old1", "old2", "old3")[: rng.choice((2, 3))]

    # The fleet

    def machines(self) -> _Drawn:
        for node in (*self._nodes, *self._retired):
            yield ops.AddMachine(
                at_ms=0,
                node=node,
                keeps_tasks=True,
                knows_one_server=self._rng.random() < 0.3,
                asks=(GROUP_SERVICE,) if node == "m1" else (),
                datacenter=REMOTE if node in self._remote else "",
                renders_templates=True,
            )

    def jobs(self, incidents: Sequence[str]) -> list[ops.RunTasks]:
        rng = self._rng
        everywhere = (DATACENTER, REMOTE)
        jobs = {name: OTHER_JOBS[name] for name in rng.sample(sorted(OTHER_JOBS), 2)}
        if "outage" in incidents:  # the machine that boots late needs a sticky disk
            jobs["sticky"] = {"is_sticky": True, "count": len(self._nodes)}
        for name, fields in jobs.items():
            life = f" run_s={rng.choice((20, 45))}" if name == "batch" else ""
            bound = rng.choice(((REMOTE,), (REMOTE,), everywhere))
            datacenters = bound if self._remote else everywhere
            task = ops.TaskPlan(name="main", command=f"task{life}")
            self._add_job(name, task, datacenters=datacenters, **fields)
        task = ops.TaskPlan(name="main")
        count = rng.choice((2, 3))
        self._add_job(
            "web", task, count=count, has_service=True, datacenters=everywhere
        )
        if rng.random() < 0.4:  # the service's only instance with this tag
            self._add_job(
                "primary", task, has_service=True, tag=1, datacenters=everywhere
            )
        if rng.random() < 0.4:
            function: Any = rng.choice(("service", "nomadService"))
            self._add_job("reader", replace(task, lists_by=function))
        return self._jobs

    def _add_job(self, name: str, task: ops.TaskPlan, **fields: Any) -> None:
        sent = self._sent_at(BEGINNING_MS)
        self._jobs.append(ops.RunTasks(**sent, job=name, tasks=(task,), **fields))

    def _sent_at(self, at_ms: int) -> dict[str, Any]:
        """Return the fields that every request of an operator has."""
        return {"at_ms": at_ms, "op": next(self._op_numbers), "server": LEADER}

    def retirements(self, end_ms: int) -> _Drawn:
        """Drain the retired nodes, and in most scenarios switch them off until the faults end."""
        stay_on = self._rng.random() < 0.3
        for node in self._retired:
            yield ops.DrainNode(
                **self._sent_at(RETIREMENT_MS), node=node, deadline_ms=-1
            )
            if not stay_on:
                how: Any = self._rng.choice(("power_cut", "stop"))
                at_ms = FIRST_INCIDENT_MS + self._rng.choice(GAPS_MS[:5])
                yield ops.EndAgent(
                    at_ms=at_ms, node=node, how=how, for_ms=end_ms - at_ms
                )

    # Incidents

    def blip(self, at_ms: int) -> _Drawn:
        rng = self._rng
        for node in rng.sample(self._nodes, rng.randint(1, len(self._nodes))):
            yield self._partition(node, at_ms, rng.choice(BRIEF_MS))
        if rng.random() < 0.3:
            yield self._election(at_ms + rng.randrange(-2000, 8000))

    def death(self, at_ms: int) -> _Drawn:
        rng = self._rng
        for_ms = rng.choice((*BRIEF_MS[2:], 27_000, 30_000, 34_000, 34_000))
        node = rng.choice(self._nodes[1:])
        if how := rng.choice(("", "power_cut", "kill", "stop")):
            ending: dict[str, Any] = {"how": how, "for_ms": for_ms}
            yield ops.EndAgent(at_ms=at_ms, node=node, **ending)
        else:
            yield self._partition(node, at_ms, for_ms)
        if len(self.servers) > 1 and rng.random() < 0.3:
            yield Step(at_ms=at_ms, fault="pause", target=LEADER, for_ms=for_ms)

    def hang(self, at_ms: int) -> _Drawn:
        """Pause or isolate at most a minority of the servers, and make some nodes' links hang.

        The hanging links lead to other servers than those. If there are several servers, at least
        one stays within the nodes' reach.
        """
        rng = self._rng
        for_ms = rng.choice(LONG_MS[1:])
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
        """Cut all nodes off, or all but one."""
        count = len(self._nodes)
        if count > 2 and self._rng.random() < 0.3:
            count -= 1
        return self._cut_off(self._rng.sample(self._nodes, count), at_ms)

    def cut_remote(self, at_ms: int) -> _Drawn:
        return self._cut_off(self._remote, at_ms)

    def _cut_off(self, nodes: Sequence[str], at_ms: int) -> _Drawn:
        rng = self._rng
        for_ms = rng.choice(LONG_MS + BRIEF_MS[1:])
        for turn, node in enumerate(nodes):
            later_ms = at_ms + rng.choice(GAPS_MS[:5])
            own_ms = for_ms + rng.choice(STAGGERS_MS)
            if turn == 0:  # one node stays away long enough to go `down`
                own_ms = max(own_ms, LONG_MS[2])
            yield self._partition(node, later_ms, own_ms)
        if rng.random() < 0.35:
            yield self._election(at_ms + rng.randrange(-2000, for_ms + 8000))

    def outage(self, at_ms: int) -> _Drawn:
        """Switch all servers off, and keep one machine away until long after they are back.

        The other machines may lose power too.
        """
        rng = self._rng
        for_ms = rng.choice(BRIEF_MS)
        fault = rng.choice(("power_loss", "kill"))
        yield Step(at_ms=at_ms, fault=fault, target="all", for_ms=for_ms)
        late, *others = rng.sample(self._nodes, len(self._nodes))
        late_ms = for_ms + rng.choice((33_000, 45_000))
        if rng.random() < 0.3:
            yield self._partition(late, at_ms, late_ms)
            return
        yield ops.EndAgent(at_ms=at_ms, node=late, how="power_cut", for_ms=late_ms)
        for node in others if rng.random() < 0.7 else ():
            own_ms = for_ms + rng.choice(STAGGERS_MS[:5])
            yield ops.EndAgent(at_ms=at_ms, node=node, how="power_cut", for_ms=own_ms)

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

    # Complications

    def update(self, absence: _Absence) -> _Drawn:
        job = self._job_at_risk(is_sticky=True, **self._rng.choice(DISCONNECTS))
        yield job
        yield replace(job, **self._sent_at(self._moment_in(absence)), version=1)

    def scale_down(self, absence: _Absence) -> _Drawn:
        count = max(len(self._nodes), 2)
        job = self._job_at_risk(count=count, has_distinct_hosts=len(self._nodes) > 1)
        yield job
        sent = self._sent_at(self._moment_in(absence))
        yield replace(job, **sent, count=self._rng.randrange(1, count))

    def restore(self, absence: _Absence) -> _Drawn:
        """Restore a snapshot that undoes one or two job updates; the absent node may know them."""
        rng = self._rng
        job = self._job_at_risk(is_sticky=True)
        yield job
        at_ms = rng.choice((absence.at_ms - 2000,) * 2 + (self._moment_in(absence),))
        yield ops.SaveState(**self._sent_at(at_ms))
        for version in range(1, rng.choice((2, 2, 3))):
            at_ms += rng.choice(GAPS_MS[2:6])
            yield replace(job, **self._sent_at(at_ms), version=version)
        back_ms = absence.at_ms + absence.for_ms
        restore_ms = rng.choice((self._moment_in(absence), back_ms + 4000))
        yield ops.RestoreState(**self._sent_at(max(restore_ms, at_ms + 1000)))

    def new_address(self, absence: _Absence) -> _Drawn:
        """Give the absent machine a new address, just before the servers hear from it again.

        For that, the machine loses power, or only its agent is killed.
        """
        rng = self._rng
        fields: dict[str, Any] = {"has_distinct_hosts": rng.random() < 0.7}
        if rng.random() < 0.5:
            run_s = absence.at_ms // 1000 + rng.choice((2, 2, 30))
            task = ops.TaskPlan(name="main", command=f"task run_s={run_s}")
            fields |= {"kind": "batch", "tasks": (task,)}
        yield self._job_at_risk(has_port=True, **fields)
        yield ops.EndAgent(
            at_ms=absence.at_ms + absence.for_ms - 2000,
            node=absence.node,
            how="power_cut" if rng.random() < 0.7 else "kill",
            for_ms=rng.choice((500, 2000)),
            changes_address=True,
        )

    def _job_at_risk(self, **fields: Any) -> ops.RunTasks:
        job = ops.RunTasks(
            **self._sent_at(BEGINNING_MS),
            job="risk",
            count=len(self._nodes),
            datacenters=(DATACENTER, REMOTE),
            tasks=(ops.TaskPlan(name="main"),),
        )
        return replace(job, **fields)

    def _moment_in(self, absence: _Absence) -> int:
        """Return a random time during a node's absence, usually after the node is marked down."""
        is_late = absence.for_ms > DOWN_MS and self._rng.random() < 0.75
        earliest_ms = DOWN_MS if is_late else 0
        return absence.at_ms + self._rng.randrange(earliest_ms, absence.for_ms)

    # Operators

    def orders(self, faults: Sequence[_Fault]) -> _Drawn:
        """Draw up to two operator requests during a node's absence, usually once it is down."""
        rng = self._rng
        absences = [one for one in _absences(faults) if one.for_ms > DOWN_MS]
        for _ in range(rng.choice((0, 0, 1, 1, 2)) if absences else 0):
            absence = rng.choice(absences)
            earliest_ms = rng.choice((0, DOWN_MS, DOWN_MS, DOWN_MS))
            at_ms = absence.at_ms + rng.randrange(earliest_ms, absence.for_ms)
            kind = rng.choice(ORDERS)
            if kind == "new_job":  # for the first node that is back
                at_ms = min(one.at_ms + one.for_ms for one in absences) + 4000
            yield self._order(kind, absence.node, self._sent_at(at_ms))

    def _order(self, kind: str, node: str, sent: dict[str, Any]) -> ops.Operation:
        rng = self._rng
        job = rng.choice(self._jobs)
        match kind:
            case "stop":
                return ops.StopJob(**sent, job=job.job, is_purge=rng.random() < 0.3)
            case "change":
                return replace(job, **sent, version=sent["op"])
            case "scale":
                job = rng.choice([one for one in self._jobs if one.kind != "system"])
                return replace(job, **sent, count=job.count + rng.choice((-1, 1)))
            case "drain":
                return ops.DrainNode(
                    **sent, node=node, deadline_ms=rng.choice((-1, 4000))
                )
            case "give_up":
                return ops.GiveUpNodes(**sent)
            case "collect":
                return ops.ForceCollection(**sent)
            case _:
                tasks = (ops.TaskPlan(name="main"),)
                return ops.RunTasks(**sent, job=f"new{sent['op']}", tasks=tasks)
