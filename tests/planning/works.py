"""Builds the reconciler's input for tests, a job and its allocations, and reads its result."""

from dataclasses import dataclass, field

from msgspec.structs import replace

from nodestate.model.allocation import (
    Allocation,
    DesiredTransition,
    RescheduleEvent,
    RescheduleTracker,
    TaskState,
)
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import (
    EphemeralDisk,
    Job,
    JobType,
    JobVersionKey,
    MigrateStrategy,
    ReschedulePolicy,
    Resources,
    Task,
    TaskGroup,
    version_key,
)
from nodestate.model.node import DrainStrategy, Node, NodeKey, NodeStatus
from nodestate.model.text import Timestamp
from nodestate.model.versions import LATEST_VERSION
from nodestate.planning.reconcile import reconcile_generic
from nodestate.planning.reconciled import Reconciled, ReconcilerInput
from tests.build import SECOND_NS, key as key_of
from tests.steps import finish

NOW_NS = 1_700_000_000_000_000_000
NEVER = ReschedulePolicy(attempts=0, interval=86_400 * SECOND_NS)
ALWAYS = ReschedulePolicy(
    unlimited=True, delay=5 * SECOND_NS, delay_function="constant"
)
MARK = DesiredTransition(migrate=True)


def node(number, **fields):
    ready = Node(
        id=f"{number:08x}-0000-4000-8000-000000000000",
        name=f"node-{number}",
        datacenter="dc1",
        status=NodeStatus.READY,
    )
    return replace(ready, **fields)


def draining(number, **strategy):
    return node(
        number,
        drain=True,
        drain_strategy=DrainStrategy(**strategy),
        scheduling_eligibility="ineligible",
    )


def group(name="web", count=10, **fields):
    made = TaskGroup(
        name=name,
        count=count,
        tasks=(
            Task(
                name="app",
                driver="exec",
                config={"command": "/bin/sleep"},
                resources=Resources(cpu=100, memory_mb=100),
            ),
        ),
        migrate=MigrateStrategy(max_parallel=1),
        reschedule_policy=ALWAYS,
        ephemeral_disk=EphemeralDisk(size_mb=10),
    )
    return replace(made, **fields)


def job(*groups, kind=JobType.SERVICE, version=0, **fields):
    made = Job(
        id="job",
        name="job",
        type=kind,
        datacenters=("dc1",),
        task_groups=groups or (group(),),
        create_index=100,
        modify_index=100 + version,
        job_modify_index=100 + version,
        version=version,
    )
    return replace(made, **fields)


def with_count(wanted, count):
    groups = tuple(replace(one, count=count) for one in wanted.task_groups)
    return replace(wanted, task_groups=groups)


def changed(wanted, **fields):
    """The next version of a job."""
    index = wanted.job_modify_index + 1
    return replace(
        wanted,
        version=wanted.version + 1,
        modify_index=index,
        job_modify_index=index,
        **fields,
    )


def with_command(wanted, command="/bin/true"):
    """The next version of a job, with another command in each task."""
    groups = tuple(
        replace(
            one,
            tasks=tuple(
                replace(task, config={"command": command}) for task in one.tasks
            ),
        )
        for one in wanted.task_groups
    )
    return changed(wanted, task_groups=groups)


CHANGES = (changed, with_command)


@dataclass
class Work:
    """The reconciler's input: a job, its allocations, and their nodes, one ready node for each."""

    job: Job | None
    nodes: dict[NodeKey, Node] = field(default_factory=dict)
    allocations: list[Allocation] = field(default_factory=list)
    versions: dict[JobVersionKey, Job] = field(default_factory=dict)
    evaluation: Evaluation = field(
        default_factory=lambda: Evaluation(
            id="eval", job_id="job", triggered_by="job-register"
        )
    )
    evaluations: dict[str, Evaluation] = field(default_factory=dict)
    now_ns: int = NOW_NS
    version: int = LATEST_VERSION

    def in_present(self, at_ns, _now_ns):
        return at_ns

    def node(self, key):
        return self.nodes.get(key)

    def job_of(self, allocation):
        return self.versions.get(allocation.version_key)

    def versions_of(self, _key):
        return [self.versions[key] for key in sorted(self.versions, reverse=True)]

    def runs(self, numbers, of=None, *, group_name="web", **fields):
        """Add running allocations with these numbers, of the job or of its older version `of`."""
        version = of or self.job
        assert version is not None
        self.versions[version_key(version)] = version
        for number in numbers:
            self.nodes.setdefault(key_of(number), node(number))
            made = Allocation(
                id=f"a{len(self.allocations):03}",
                job_id="job",
                job_type=version.type,
                node_key=key_of(number),
                name=f"job.{group_name}[{number}]",
                node_id=self.nodes[key_of(number)].id,
                task_group=group_name,
                job_create_index=version.create_index,
                job_version=version.version,
                job_modify_index=version.job_modify_index,
                client_status="running",
                create_index=200 + len(self.allocations),
            )
            self.allocations.append(replace(made, **fields))
        return self

    def change(self, number, **fields):
        """Change the allocations with that number."""
        self.allocations = [
            replace(one, **fields) if one.index == number else one
            for one in self.allocations
        ]
        return self

    def set_nodes(self, *numbers, **fields):
        for number in numbers:
            self.nodes[key_of(number)] = replace(self.nodes[key_of(number)], **fields)
        return self

    def set_down(self, *numbers):
        return self.set_nodes(*numbers, status=NodeStatus.DOWN)

    def inputs(self):
        return ReconcilerInput(
            evaluation=self.evaluation,
            job=self.job,
            allocations=tuple(self.allocations),
            view=self,
            now_ns=self.now_ns,
        )

    def reconcile(self):
        return Found(self, finish(reconcile_generic(self.inputs())))


@dataclass
class Found:
    """The reconciler's result, with allocations given by the numbers in their names."""

    work: Work
    found: Reconciled

    def _number(self, id_):
        return next(one.index for one in self.work.allocations if one.id == id_)

    @property
    def placed(self):
        return [number_of(wanted.name) for wanted in self.found.placements]

    @property
    def replaced(self):
        return [number_of(wanted.name) for wanted in self.found.replacements]

    @property
    def updated(self):
        return [update.allocation.index for update in self.found.updates]

    @property
    def stopped(self):
        return sorted(self._number(stop.id) for stop in self.found.stops)

    @property
    def stopped_ids(self):
        return sorted(stop.id for stop in self.found.stops)

    @property
    def lost(self):
        stops = self.found.stops
        return sorted(self._number(stop.id) for stop in stops if stop.is_lost)

    @property
    def texts(self):
        return {stop.description for stop in self.found.stops}

    @property
    def later(self):
        return [
            (follow_up.due_at_ns, [one.index for one in follow_up.allocations])
            for follow_up in finish(self.found.follow_ups())
        ]

    def is_nothing(self):
        found = self.found
        return not (
            found.stops
            or found.placements
            or found.replacements
            or found.updates
            or self.later
        )


def number_of(name):
    return Allocation(name=name).index


def failed(ago_s=0.0):
    """Return the fields of an allocation whose only task failed `ago_s` seconds ago."""
    finished = Timestamp(NOW_NS - round(ago_s * SECOND_NS))
    return {
        "client_status": "failed",
        "modify_time": max(NOW_NS, finished.ns),
        "task_states": {
            "app": TaskState(state="dead", failed=True, finished_at=finished)
        },
    }


def complete():
    """The fields of an allocation whose only task has done its work."""
    return {
        "client_status": "complete",
        "task_states": {"app": TaskState(state="dead")},
    }


def tracker(*events):
    """Return a `RescheduleTracker`; each event is `(seconds ago, delay in seconds)`."""
    return RescheduleTracker(
        events=tuple(
            RescheduleEvent(
                reschedule_time=NOW_NS - round(ago_s * SECOND_NS),
                delay=delay_s * SECOND_NS,
            )
            for ago_s, delay_s in events
        )
    )
