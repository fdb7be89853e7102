"""A cluster for the planner's tests: the real state machine, with a scripted leader and agents.

The scheduler runs only when a test says so, and the agents do as they are told.
"""

import hashlib
from dataclasses import dataclass, field

from msgspec.structs import replace

from nodestate.fsm import machine
from nodestate.fsm.state import NODES, State
from nodestate.model.allocation import (
    DISK_CANNOT_FOLLOW,
    DeploymentStatus,
    ReportedAllocation,
    TaskState,
)
from nodestate.model.command import (
    AgentReport,
    Command,
    DeregisterJob,
    MarkAllocations,
    PurgeNodes,
    RegisterJob,
    RegisterNodes,
    Registration,
    ReportAllocations,
    SetDrain,
    SetEligibility,
    UpdateEvaluations,
    UpdateNodeStatus,
)
from nodestate.model.job import JobKey, JobType
from nodestate.model.node import DrainStrategy, Driver, NodeStatus
from nodestate.model.node_id import key_of_id
from nodestate.model.outcome import Accepted
from nodestate.model.text import Timestamp
from nodestate.planning.drains import WaitingDrains, drain_commands, plan_drains
from nodestate.planning.roster import Rosters
from nodestate.planning.scheduling import Scheduling
from nodestate.planning.vacancies import find_vacancies
from nodestate.planning.views import JobViews
from tests.build import new_state, node_resources
from tests.fsm.invariants import as_stored
from tests.planning.works import NOW_NS, SECOND_NS, node
from tests.steps import finish

JOB = JobKey(("default", "job"))
SECRET = hashlib.sha256(b"secret").digest()


def roomy(number, cpu=1000, **fields):
    """Return a ready node with the `exec` driver, `cpu` MHz, and plenty of memory and disk."""
    resources = node_resources((cpu, 10_000, 10_000))
    drivers = {"exec": Driver(detected=True, healthy=True)}
    known = {"node_resources": resources, "drivers": drivers}
    return node(number, **(known | fields))


@dataclass
class Cluster:
    """A state, with methods that stand in for a real cluster's log, leader and agents."""

    state: State = field(default_factory=new_state)
    index: int = 10
    now_ns: int = NOW_NS
    entries: list[Command] = field(default_factory=list)
    seen: dict[str, int] = field(default_factory=dict)
    waiting_drains: WaitingDrains = field(default_factory=WaitingDrains)
    rosters: Rosters = field(default_factory=Rosters)

    def apply(self, command):
        self.index += 1
        self.entries.append(command)
        machine.check(self.state, command)
        return machine.apply(self.state, self.index, command).outcome

    def _seed(self):
        # The prefix keeps these seeds apart from those of a leader that runs on the same state,
        # since evaluation ids are derived from seeds.
        return b"c" + self.index.to_bytes(15, "big")

    def accept(self, command):
        outcome = self.apply(command)
        assert isinstance(outcome, Accepted), outcome
        return outcome

    def do(self, kind, **fields):
        self.accept(kind(at_ns=self.now_ns, seed=self._seed(), **fields))
        return self

    # What operators and agents do

    def add(self, *nodes):
        sent = tuple(Registration(key_of_id(one.id), one, SECRET) for one in nodes)
        return self.do(RegisterNodes, registrations=sent)

    def register(self, job):
        bare = replace(
            job, create_index=0, modify_index=0, job_modify_index=0, version=0
        )
        return self.do(RegisterJob, job=bare)

    def deregister(self, key=JOB, *, is_purge=False):
        return self.do(DeregisterJob, key=key, is_purge=is_purge)

    def set_status(self, number, status):
        key = self.key(number)
        return self.do(UpdateNodeStatus, key=key, status=status, secret_sha256=SECRET)

    def set_eligibility(self, number, word):
        return self.do(SetEligibility, key=self.key(number), eligibility=word)

    def drain(self, number, deadline_s=3600, **fields):
        strategy = DrainStrategy(deadline=round(deadline_s * SECOND_NS), **fields)
        return self.do(SetDrain, key=self.key(number), strategy=strategy)

    def stop_drain(self, number, **fields):
        return self.do(SetDrain, key=self.key(number), strategy=None, **fields)

    def purge(self, *numbers):
        return self.do(PurgeNodes, keys=tuple(map(self.key, numbers)))

    def report(self, *allocations, **fields):
        for one in allocations:
            said = (ReportedAllocation(id=one.id, **fields),)
            reports = (AgentReport(one.node_key, SECRET, said),)
            self.apply(
                ReportAllocations(at_ns=self.now_ns, reports=reports, seed=self._seed())
            )
        return self

    def obey(self):
        """Report stopped allocations as complete and pending ones as healthy, on ready nodes."""
        for one in list(self.state.allocations.values()):
            home = self.state.node(one.node_key)
            if home is None or home.status is not NodeStatus.READY:
                continue
            if one.is_server_terminal and not one.is_client_terminal:
                self.report(one, client_status="complete")
            elif not one.is_terminal and one.client_status == "pending":
                healthy = DeploymentStatus(healthy=True)
                self.report(one, client_status="running", deployment_status=healthy)
        return self

    def mark(self, *allocations):
        """Have allocations moved off a node whose drain is forced."""
        ids = tuple(one.id for one in allocations)
        return self.do(MarkAllocations, ids=ids, is_drain=True)

    def fail(self, *allocations):
        state = TaskState(state="dead", failed=True, finished_at=Timestamp(self.now_ns))
        return self.report(
            *allocations, client_status="failed", task_states={"app": state}
        )

    # What the leader does

    def pending(self):
        """Return the pending evaluations that are due, the oldest first."""
        return sorted(
            (
                one
                for one in self.state.evaluations.values()
                if one.status == "pending" and one.wait_until.ns <= self.now_ns
            ),
            key=lambda one: (one.create_index, one.id),
        )

    def evaluate(self, evaluation):
        """Do what the leader's loop does with one evaluation."""
        scheduling = Scheduling(evaluation)
        while scheduling.is_open:
            command = self.plan(scheduling, evaluation)
            if command is not None:
                self.propose(scheduling, command)
        result = scheduling.end(self.state, self.now_ns)
        if result.changes:
            self.accept(
                UpdateEvaluations(
                    at_ns=self.now_ns, changes=result.changes, is_atomic=True
                )
            )
        return result

    def plan(self, scheduling, evaluation):
        roster = self.rosters.take(self.state, evaluation.job_key)
        with JobViews().open(self.state, evaluation.job_key) as view:
            return finish(scheduling.plan(view, self.index, self.now_ns, roster))

    def propose(self, scheduling, command):
        assert as_stored([command]) == [command]
        result = self.accept(command).plan
        assert result is not None
        scheduling.take(result)

    def settle(self, *, rounds_max=100):
        """Process the evaluations that are due, until none is left."""
        for _ in range(rounds_max):
            pending = self.pending()
            if not pending:
                return self
            self.evaluate(pending[0])
        raise AssertionError("evaluations make evaluations")

    def move(self):
        """Do what the drainer does in one pass; say whether there was anything to do."""
        plan = finish(plan_drains(self.state, self.now_ns, self.waiting_drains))
        assert plan == finish(plan_drains(self.state, self.now_ns))
        commands = list(drain_commands(plan, self.now_ns, self._seed))
        for command in commands:
            self.accept(command)
        return bool(commands)

    def unblock(self):
        """Retry the blocked evaluations for which room may have appeared; say if any was."""
        is_any = False
        for evaluation in self.evaluations("blocked"):
            seen = self.seen.get(evaluation.id, evaluation.snapshot_index)
            vacancies = finish(find_vacancies(self.state, seen))
            newest = vacancies.newest_index
            if evaluation.type is JobType.SYSTEM:
                newest = vacancies.by_node_id.get(evaluation.node_id, 0)
            failed = (evaluation.failed_tg_allocs or {}).values()
            if any(DISK_CANNOT_FOLLOW in (x.constraint_filtered or ()) for x in failed):
                newest = max(newest, self.state.table_index(NODES))
            stored = self.state.evaluations[evaluation.id]
            if newest > seen and not stored.is_terminal:
                result = self.evaluate(stored)
                is_any = True
                if result.blocked is not None:
                    self.seen[evaluation.id] = result.blocked.snapshot_index
        return is_any

    def lead(self, *, rounds_max=50):
        """Schedule, drain and retry blocked evaluations, until a leader has nothing left to do."""
        for _ in range(rounds_max):
            self.settle()
            if not (self.move() or self.unblock()):
                return self
        raise AssertionError("a leader never comes to rest")

    def rest(self, *, rounds_max=100):
        """Let leader and agents go on until nothing happens any more."""
        for _ in range(rounds_max):
            before = len(self.entries)
            self.lead().obey()
            if len(self.entries) == before:
                return self
        raise AssertionError("leader and agents never come to rest")

    # Reading the state

    def key(self, number):
        return key_of_id(node(number).id)

    def live(self, job_key=JOB):
        return [
            one for one in self.state.allocations_of(job_key) if not one.is_terminal
        ]

    def on(self, number):
        return self.state.allocations_on(self.key(number))

    def evaluations(self, status=None):
        return sorted(
            (
                one
                for one in self.state.evaluations.values()
                if status in {None, one.status}
            ),
            key=lambda one: (one.create_index, one.id),
        )
