"""Builds commands about jobs, plans and agents' reports, and applies them as a scheduler would."""

from msgspec.structs import replace

from nodestate.model.allocation import (
    AllocMetric,
    DeploymentStatus,
    DesiredTransition,
    ReportedAllocation,
    TaskState,
)
from nodestate.model.command import (
    AgentReport,
    ApplyPlan,
    CollectGarbage,
    DeregisterJob,
    EvaluateJob,
    EvaluationChange,
    MarkAllocations,
    RegisterJob,
    ReportAllocations,
    UpdateEvaluations,
    UpdateServices,
)
from nodestate.model.evaluation import Placement, Plan, Stop
from nodestate.model.job import JobKey, ReschedulePolicy, version_key
from nodestate.model.outcome import Accepted
from nodestate.model.service import ServiceInstance, id_prefix
from nodestate.model.versions import LATEST_VERSION
from tests.build import SECOND_NS, allocated, group, job, key, node_resources
from tests.fsm.entries import (
    N1,
    N2,
    SECRET,
    SEED,
    START_NS,
    Log,
    register,
    registration,
)

WEB = JobKey(("default", "web"))
LIMITED = ReschedulePolicy(attempts=1, interval=60 * SECOND_NS, delay=SECOND_NS)
ROOM = node_resources((1000, 1000, 1000))


def register_job(sent=None, **fields):
    return RegisterJob(at_ns=START_NS, job=sent or job(), seed=SEED, **fields)


def stop_job(of=WEB, *, is_purge=False):
    return DeregisterJob(at_ns=START_NS, key=of, seed=SEED, is_purge=is_purge)


def evaluate_job(of=WEB, *, is_forced=False):
    return EvaluateJob(at_ns=START_NS, key=of, seed=SEED, force_reschedule=is_forced)


def resources(cpu=100, **fields):
    return allocated((cpu, 64, 10), **fields)


def placement(id_, node_key=N1, **fields):
    known = Placement(
        id=id_,
        name=f"web.g[{id_[-1]}]",
        task_group="g",
        node_key=node_key,
        resources=resources(),
    )
    return replace(known, **fields)


def stop(id_, node_key=N1, **fields):
    return replace(Stop(id=id_, node_key=node_key, description="enough"), **fields)


def reported(id_, client_status="running", **fields):
    return ReportedAllocation(id=id_, client_status=client_status, **fields)


def report(*items, node_key=N1, secret=SECRET, at_ns=START_NS):
    reports = (AgentReport(node_key, secret, items),)
    return ReportAllocations(at_ns=at_ns, reports=reports, seed=SEED)


def healthy(id_, node_key=N1):
    status = DeploymentStatus(healthy=True)
    return report(reported(id_, deployment_status=status), node_key=node_key)


def instance(allocation_id, name="http", **fields):
    id_ = id_prefix(allocation_id) + name
    made = ServiceInstance(id=id_, alloc_id=allocation_id, service_name=name, port=80)
    return replace(made, **fields)


def update_services(*instances, node_key=N1, secret=SECRET, removed=()):
    return UpdateServices(
        at_ns=START_NS,
        key=node_key,
        secret_sha256=secret,
        instances=instances,
        removed_ids=tuple(one.id for one in removed),
    )


def mark(*ids, **fields):
    return replace(
        MarkAllocations(
            at_ns=START_NS,
            ids=ids,
            seed=SEED,
            transition=DesiredTransition(migrate=True),
        ),
        **fields,
    )


def collect(*ids, evaluations=(), jobs=(), nodes=()):
    return CollectGarbage(
        at_ns=START_NS,
        jobs=jobs,
        allocation_ids=ids,
        evaluation_ids=evaluations,
        nodes=nodes,
    )


class Working(Log):
    """A `Log` with shortcuts for a scheduler's writes: plans, and the ends of evaluations."""

    def job(self, of=WEB):
        return self.state.jobs[of]

    def alloc(self, id_):
        return self.state.allocations[id_]

    def summary(self, of=WEB):
        return self.state.job_summaries[of]

    def evaluation(self, of=WEB):
        """Return the job's newest evaluation that is not over."""
        found = [item for item in self.state.evaluations_of(of) if not item.is_terminal]
        return max(found, key=lambda item: (item.create_index, item.id))

    def plan(self, *parts, of=WEB, **fields):
        """Return a plan of the job's newest evaluation, for its newest version."""
        evaluation = self.evaluation(of)
        found = self.state.job(of)
        plan = Plan(
            eval_id=evaluation.id,
            eval_modify_index=evaluation.modify_index,
            job_key=of,
            version=None if found is None else version_key(found),
            stops=tuple(part for part in parts if isinstance(part, Stop)),
            placements=tuple(part for part in parts if isinstance(part, Placement)),
        )
        return ApplyPlan(at_ns=START_NS, plan=replace(plan, **fields))

    def carry_out(self, *parts, of=WEB, **fields):
        """Apply the plan that `plan` returns, and return its result."""
        outcome = self.accept(self.plan(*parts, of=of, **fields))
        assert outcome.plan is not None
        return outcome.plan

    def end(self, *, of=WEB, **fields):
        """End the job's newest open evaluation."""
        return self.accept(self.ending(of=of, **fields))

    def ending(self, *, of=WEB, **fields):
        evaluation = self.evaluation(of)
        ended = replace(evaluation, **{"status": "complete", **fields})
        change = EvaluationChange(ended, evaluation.modify_index)
        return UpdateEvaluations(at_ns=START_NS, changes=(change,))

    def place(self, *placements, of=WEB):
        """Apply a plan with these placements, and end its evaluation."""
        result = self.carry_out(*placements, of=of)
        assert not result.dropped, result
        self.end(of=of)

    def followed(self, command):
        """Apply a command that must be accepted, and return the tags of its events."""
        applied = self.apply(command)
        assert isinstance(applied.outcome, Accepted), applied.outcome
        return [str(event.__struct_config__.tag) for event in applied.events]


class WorkLog(Working):
    """A `Working` log that starts with two nodes that have room for allocations."""

    def __init__(self, *commands, version=LATEST_VERSION):
        super().__init__(
            register(
                registration(N1, node_resources=ROOM),
                registration(N2, node_resources=ROOM),
            ),
            version=version,
        )
        for command in commands:
            self.accept(command)


W1, W2 = key(11), key(12)
FAILED_TASK = {"t": TaskState(state="dead", failed=True)}


def work(log):
    """Yield the basic commands about jobs, evaluations, plans and allocations.

    The caller must apply each command to `log` before it takes the next.
    """
    yield register(
        registration(W1, node_resources=ROOM), registration(W2, node_resources=ROOM)
    )
    yield register_job()
    yield register_job(is_index_enforced=True)
    yield log.plan(placement("a-1", W1), placement("a-2", W2), placement("a-3", W2))
    yield log.ending()
    yield healthy("a-1", W1)
    yield healthy("a-2", W2)
    yield report(reported("a-3", "failed", task_states=FAILED_TASK), node_key=W2)
    yield log.ending(failed_tg_allocs={"g": AllocMetric(nodes_evaluated=2)})
    yield evaluate_job(is_forced=True)
    yield mark("a-1")
    yield log.plan(stop("a-1", W1), placement("a-4", W2, previous_allocation="a-1"))
    yield report(reported("a-1", "complete"), node_key=W1)
    yield register_job(job("web", group(count=3)))
    yield collect("a-1")
    yield stop_job(JobKey(("default", "other")))
    yield register_job(job("off"))
    yield stop_job(JobKey(("default", "off")))
