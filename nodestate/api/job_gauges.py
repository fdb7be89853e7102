"""Gauges of jobs and of blocked evaluations, under Nomad's names: scaling policies query them.

They are read from the state when somebody asks. Only the leader shows them, as in Nomad, so a
sum over all servers counts each job once.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable
from functools import cache
from itertools import product
from typing import Final

from msgspec.structs import astuple

from nodestate.acl.permissions import Permissions
from nodestate.acl.policies import LIST_JOBS
from nodestate.api.gauges import GaugeTable, gauge_table
from nodestate.fsm.state import State
from nodestate.model.allocation import AllocMetric
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import GroupSummary, JobKey, JobStatus
from nodestate.planning.steps import STEP_RECORDS, Steps

PREFIX: Final = "nomad.nomad."
AUTOPILOT_HEALTHY: Final = PREFIX + "autopilot.healthy"
_RESOURCES: Final = ("cpu", "memory")
_DESCRIPTIONS: Final = {
    "autopilot.healthy": "1 if all servers are healthy, and the leader's services work.",
    "job_status": "Jobs that are {}.",
    "job_summary": "A task group's allocations that are {}.",
    "blocked_evals": "The {} that blocked evaluations lack (cpu in MHz, memory in MiB).",
    "blocked_evals.job": "The {} that a job's blocked evaluation lacks (cpu in MHz, memory in MiB).",
    "blocked_evals.total_blocked": "Evaluations that wait for room.",
}


def describe_gauge(name: str) -> str:
    """Return the text of a gauge's `HELP` line."""
    name = name.removeprefix(PREFIX)
    family, _, member = name.rpartition(".")
    return _DESCRIPTIONS.get(name) or _DESCRIPTIONS[family].format(member)


def job_gauges(
    state: State, permissions: Permissions, *, has_dead_children: bool
) -> Steps[list[GaugeTable]]:
    """Return the gauges; the state may change whenever this yields.

    A series that names a job needs `list-jobs`, and one that names a datacenter `node:read`.
    """
    jobs, summaries = state.jobs.copy(), state.job_summaries.copy()
    blocked = _blocked_gauges(state, list(state.blocked_ids), permissions)
    may_list = cache(lambda name: permissions.allows_namespace(name, LIST_JOBS))
    counts = dict.fromkeys(JobStatus, 0)
    groups = _table("job_summary", GroupSummary.__struct_fields__)
    for number, (key, job) in enumerate(jobs.items(), 1):
        if number % STEP_RECORDS == 0:
            yield
        counts[job.status] += 1
        if not has_dead_children and job.parent_id and job.status is JobStatus.DEAD:
            continue
        if (summary := summaries.get(key)) is not None and may_list(job.namespace):
            for name, group in summary.summary.items():
                values = astuple(group)
                groups.add(values, job=job.id, namespace=job.namespace, task_group=name)
    statuses = _table("job_status", JobStatus)
    statuses.add([*counts.values()])
    total, *lacking = yield from blocked
    return [statuses, total, groups, *lacking]


def _blocked_gauges(
    state: State, ids: list[str], permissions: Permissions
) -> Steps[list[GaugeTable]]:
    by_job: dict[JobKey, Counter[str]] = defaultdict(Counter)
    by_place: dict[tuple[str, str], Counter[str]] = defaultdict(Counter)
    for id_ in ids:
        yield
        if (evaluation := state.evaluations.get(id_)) is None:
            continue
        failures = _failures_of(state, evaluation)
        lacking = _lacking(failures)
        datacenters = {name for one in failures for name in one.nodes_available or ()}
        classes = {name for one in failures for name in one.class_exhausted or ("",)}
        if permissions.allows_namespace(evaluation.namespace, LIST_JOBS):
            by_job[evaluation.job_key].update(lacking)
        if permissions.allows_node_read:
            for place in product(sorted(datacenters), sorted(classes)):
                by_place[place].update(lacking)
    total = _table("blocked_evals", ["total_blocked"])
    total.add([len(ids)])
    jobs = _table("blocked_evals.job", _RESOURCES)
    for (namespace, job_id), amounts in by_job.items():
        yield
        jobs.add([amounts[one] for one in _RESOURCES], job=job_id, namespace=namespace)
    places = _table("blocked_evals", _RESOURCES)
    for (datacenter, node_class), amounts in by_place.items():
        places.add(
            [amounts[one] for one in _RESOURCES],
            datacenter=datacenter,
            node_class=node_class,
        )
    return [total, jobs, places]


def _table(family: str, members: Iterable[str]) -> GaugeTable:
    return gauge_table(*(f"{PREFIX}{family}.{member}" for member in members))


def _failures_of(state: State, blocked: Evaluation) -> list[AllocMetric]:
    """Return why each group found no place; a new blocked evaluation's predecessor says so."""
    previous = state.evaluations.get(blocked.previous_eval, blocked)
    return list((blocked.failed_tg_allocs or previous.failed_tg_allocs or {}).values())


def _lacking(failures: list[AllocMetric]) -> dict[str, int]:
    tasks = [
        task for one in failures for task in (one.resources_exhausted or {}).values()
    ]
    return {
        "cpu": sum(task.cpu for task in tasks),
        "memory": sum(task.memory_mb for task in tasks),
    }
