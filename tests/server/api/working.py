"""Jobs over HTTP, with a scheduler that runs whenever a test says so."""

import hashlib

from nodestate.fsm.namespaces import all_namespaces
from nodestate.model.allocation import ReportedAllocation
from nodestate.model.command import (
    SERVER,
    AgentReport,
    ReportAllocations,
    UpdateEvaluations,
    UpsertNamespace,
)
from nodestate.model.evaluation import EVAL_PENDING
from nodestate.model.namespace import Namespace
from nodestate.model.outcome import Accepted
from nodestate.planning.scheduling import Scheduling
from tests.build import job_body
from tests.fakes import settle
from tests.server.api.conftest import NODE_ID, SECRET
from tests.steps import finish

ROOM = {
    "Cpu": {"CpuShares": 4000},
    "Memory": {"MemoryMB": 4000},
    "Disk": {"DiskMB": 10_000},
}
DRIVERS = {"raw_exec": {"Detected": True, "Healthy": True}}


def add_namespaces(api, *names):
    """Create those of the namespaces that do not exist."""
    for name in names:
        if name not in all_namespaces(api.replica.state()):
            at_ns = api.clock.now_ns()
            api.replica.apply(
                UpsertNamespace(at_ns=at_ns, namespace=Namespace(name=name))
            )


async def submit(api, id_="web", **fields):
    """Register a job, with its namespace if that is new, and assert that it was accepted."""
    add_namespaces(api, fields.get("Namespace") or "default")
    answer = await api.put("/v1/jobs", {"Job": job_body(id_, **fields)})
    assert answer.status == 200, answer.text
    return answer


async def add_node(api, node_id=NODE_ID, **fields):
    """Register a node on which jobs can run."""
    await api.register(node_id, NodeResources=ROOM, Drivers=DRIVERS, **fields)


def evaluations(api, job_id="web"):
    """Return a job's evaluations, the newest last."""
    found = api.replica.state().evaluations.values()
    mine = [one for one in found if one.job_id == job_id]
    return sorted(mine, key=lambda one: one.create_index)


def schedule(api):
    """Schedule every pending evaluation that is due, oldest first, as the leader would."""
    while True:
        found = api.replica.state().evaluations.values()
        pending = [
            one
            for one in found
            if one.status == EVAL_PENDING and one.wait_until.ns <= api.clock.now_ns()
        ]
        if not pending:
            return
        _look_at(api, min(pending, key=lambda one: one.create_index))


def _look_at(api, evaluation):
    replica, now_ns = api.replica, api.clock.now_ns()
    scheduling = Scheduling(evaluation)
    while scheduling.is_open:
        view = replica.state().shallow_copy()
        command = finish(scheduling.plan(view, replica.applied_index(), now_ns))
        if command is not None:
            scheduling.take(_carry_out(api, command))
    result = scheduling.end(replica.state(), now_ns)
    replica.apply(
        UpdateEvaluations(at_ns=now_ns, asked_by=SERVER, changes=result.changes)
    )


def _carry_out(api, command):
    outcome = api.replica.apply(command)
    assert isinstance(outcome, Accepted), outcome
    return outcome.plan


def report(api, status):
    """Report this client status for every allocation that has not ended on its node."""
    state = api.replica.state()
    reports = tuple(
        AgentReport(
            one.node_key,
            hashlib.sha256(SECRET.encode()).digest(),
            (ReportedAllocation(id=one.id, client_status=status),),
        )
        for one in state.allocations.values()
        if not one.is_client_terminal
    )
    command = ReportAllocations(
        at_ns=api.clock.now_ns(), reports=reports, seed=api.ids.new_seed()
    )
    outcome = api.replica.apply(command)
    assert isinstance(outcome, Accepted), outcome
    assert not outcome.refused_reports


async def still_waits(api):
    """Let all woken tasks run, and assert that one blocking query still waits."""
    await settle()
    assert api.gauge("nodestate_api_waiters") == 1


async def register_services(api, *instances, node_id=NODE_ID, secret=SECRET, **more):
    body = {"SecretID": secret, "Services": instances, **more}
    return await api.put(f"/v1/node/{node_id}/services", body)


async def run_job(api, id_="web", **fields):
    """Register a node and a job, and place the job."""
    await add_node(api)
    await submit(api, id_, **fields)
    schedule(api)


def placed(api):
    return sorted(api.replica.state().allocations)
