"""Computes the gauges of jobs, nodes, services and node rules, as Prometheus text or JSON.

The gauges are read from the state at each scrape. Only the leader shows them, as in Nomad, so a sum
over all servers counts each job once. Each task group of a job has seven series. So the labels of a
`GaugeTable` are encoded once for all its gauges, and the encoding is done in steps.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cache
from itertools import product
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import astuple

from nodestate.acl.permissions import Permissions
from nodestate.acl.policies import LIST_JOBS
from nodestate.errors import RequestError
from nodestate.fsm.rule_cases import ailment_of, cases_of, is_held, is_left_for_dead
from nodestate.fsm.state import State
from nodestate.jobspec.blocks import blocks_of
from nodestate.model.allocation import AllocMetric
from nodestate.model.evaluation import Evaluation
from nodestate.model.job import GroupSummary, JobKey, JobStatus, JobType
from nodestate.model.node import INELIGIBLE, ConditionStatus, NodeKey, NodeStatus
from nodestate.model.node_rule import Action, NodeRule, Standing, case_key
from nodestate.model.service import FAILING, PASSING
from nodestate.model.steps import STEP_RECORDS, Steps, filtered, mapped
from nodestate.planning.node_rules import pinned, since_ns
from nodestate.server.api.shapes import encode
from nodestate.server.calls.rule_filters import RuleFilter
from nodestate.system.metrics import prometheus_labels


class GaugeTable(NamedTuple):
    """Several gauges that share the same label sets, with one row for each label set.

    `values[i]` has the value of each gauge in `names` for the label set `labels[i]`.
    """

    names: Sequence[str]
    labels: list[dict[str, str]]
    values: list[Sequence[int]]

    def add(self, values: Sequence[int], **labels: str) -> None:
        self.labels.append(labels)
        self.values.append(values)


def gauge_table(*names: str) -> GaugeTable:
    return GaugeTable(names, [], [])


def prometheus_parts(tables: Sequence[GaugeTable]) -> Steps[list[bytes]]:
    """Return the pieces of Prometheus' text format; a gauge without series is left out."""
    parts = []
    for table in (one for one in tables if one.labels):
        texts = yield from mapped(prometheus_labels, table.labels)
        for column, dotted in enumerate(table.names):
            name = dotted.replace(".", "_")
            heading = f"# HELP {name} {describe_gauge(dotted)}\n# TYPE {name} gauge\n"
            parts.append(heading.encode())
            for start in range(0, len(texts), STEP_RECORDS):
                yield
                piece = slice(start, start + STEP_RECORDS)
                rows = zip(texts[piece], table.values[piece], strict=True)
                lines = [f"{name}{text} {values[column]}\n" for text, values in rows]
                parts.append("".join(lines).encode())
    return parts


def json_parts(tables: Sequence[GaugeTable]) -> Steps[list[msgspec.Raw]]:
    """Return the gauges as JSON items for a list of `GaugeSummary`, several items per part."""
    parts = []
    for table in tables:
        texts = yield from mapped(encode, table.labels)
        for column, name in enumerate(table.names):
            form = b'{"Name":' + encode(name) + b',"Value":%d.0,"Labels":%b}'
            for start in range(0, len(texts), STEP_RECORDS):
                yield
                piece = slice(start, start + STEP_RECORDS)
                rows = zip(texts[piece], table.values[piece], strict=True)
                items = [form % (values[column], text) for text, values in rows]
                parts.append(msgspec.Raw(b",".join(items)))
    return parts


# Jobs and blocked evaluations, under Nomad's names: scaling policies query them.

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
    if not name.startswith(PREFIX):
        own = {CONDITIONS_GAUGE: CONDITIONS_DESCRIPTION} | SERVICE_GAUGES | RULE_GAUGES
        return (own | NODE_GAUGES | MISSING_GAUGES)[name]
    name = name.removeprefix(PREFIX)
    family, _, member = name.rpartition(".")
    return _DESCRIPTIONS.get(name) or _DESCRIPTIONS[family].format(member)


def job_gauges(
    state: State, permissions: Permissions, *, has_dead_children: bool
) -> Steps[list[GaugeTable]]:
    """Return the gauges of jobs and blocked evaluations; the state may change at each yield.

    A series that names a job needs `list-jobs`, and a series that names a datacenter needs
    `node:read`.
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
    """Return why the task groups of a blocked evaluation could not be placed.

    A new blocked evaluation has no failures of its own yet, so its predecessor's are used.
    """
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


MISSING_GAUGES: Final = {
    "nodestate_job_allocations_missing": "Allocations that a group wants, and that do not run."
}


def missing_gauges(
    state: State, permissions: Permissions
) -> Steps[tuple[GaugeTable, set[tuple[str, str]]]]:
    """Return the gauge of missing allocations by task group, and the unserved services.

    A service is unserved if its task group wants allocations and runs none. Each service is given
    as (namespace, name).
    """
    table, unserved = gauge_table(*MISSING_GAUGES), set[tuple[str, str]]()
    for key, summary in state.job_summaries.copy().items():
        yield
        job = state.jobs.get(key)
        if not job or not permissions.allows_namespace(job.namespace, LIST_JOBS):
            continue
        is_done = job.type.runs_to_completion and job.status is JobStatus.DEAD
        for group in () if job.stop or job.is_parent or is_done else job.task_groups:
            counts = summary.summary.get(group.name, GroupSummary())
            # A system job without a ready node has nothing queued, but still wants `count`.
            wanted = max(
                counts.running + counts.queued, job.type.is_daemon * group.count
            )
            wanted = group.count if job.type is JobType.SERVICE else wanted
            if counts.running < wanted:
                labels = {"job": job.id, "namespace": job.namespace}
                table.add([wanted - counts.running], **labels, task_group=group.name)
            # Only a group that runs nothing counts: a running group may have its services in a real
            # Consul. Names with `${…}` are left out, because only agents can fill them in.
            if wanted and not counts.running and not blocks_of(job).are_too_many:
                names = (one.name for one in blocks_of(job).services_in(group))
                unserved |= {(job.namespace, x) for x in names if "${" not in x}
    return table, unserved


# Nodes by status, and their conditions by name.

NODE_GAUGES: Final = {
    "nodestate_nodes": "Nodes with this status.",
    "nodestate_nodes_unreachable": "Nodes with this status that no server hears.",
    "nodestate_nodes_in_doubt": "Nodes with this status whose silence is blamed on the network.",
    "nodestate_nodes_ineligible": "Nodes with this status that are closed to new work.",
    "nodestate_external_nodes": "External nodes with this status; no other gauge counts them.",
}
CONDITIONS_GAUGE: Final = "nodestate_node_conditions"
NAMES_MAX: Final = 64
"""The maximum number of condition names with series of their own. Whoever reports a condition
chooses its name, and each name makes three series."""
OTHERS: Final = "(others)"
CONDITIONS_DESCRIPTION: Final = (
    f"Nodes by condition and status. Beyond {NAMES_MAX} names, "
    f"those with the fewest unhealthy nodes are summed as {OTHERS}."
)
STEP_NODES: Final = 256


def node_gauges(state: State) -> Steps[GaugeTable]:
    """Return the counts of nodes by status; the state may change whenever this yields."""
    total: Counter[NodeStatus] = Counter()
    unreachable: Counter[NodeStatus] = Counter()
    doubted: Counter[NodeStatus] = Counter()
    closed: Counter[NodeStatus] = Counter()
    for step, node in enumerate([*state.ordinary_nodes.values()], 1):
        total[node.status] += 1
        if node.is_unreachable:
            unreachable[node.status] += 1
        if node.doubted_until:
            doubted[node.status] += 1
        if node.scheduling_eligibility == INELIGIBLE:
            closed[node.status] += 1
        if step % STEP_NODES == 0:
            yield
    table = gauge_table(*NODE_GAUGES)
    for status in NodeStatus:
        values = total[status], unreachable[status], doubted[status], closed[status]
        table.add([*values, state.external_counts[status]], status=status.value)
    return table


def condition_gauges(state: State) -> Steps[GaugeTable]:
    """Return the counts of nodes by condition and status; the state may change at each yield."""
    counts: dict[str, Counter[ConditionStatus]] = defaultdict(Counter)
    for step, node in enumerate([*state.ordinary_nodes.values()], 1):
        for name, condition in (node.conditions or {}).items():
            counts[name][condition.status] += 1
        if step % STEP_NODES == 0:
            yield
    names = sorted(
        counts, key=lambda name: (-counts[name][ConditionStatus.UNHEALTHY], name)
    )
    for name in names[NAMES_MAX:]:
        counts[OTHERS].update(counts.pop(name))
    table = gauge_table(CONDITIONS_GAUGE)
    for name in sorted(counts):
        for status in ConditionStatus:
            table.add([counts[name][status]], condition=name, status=status.value)
    return table


# Services.

SERVICES_MAX: Final = 1_000
SERVICE_GAUGES: Final = {
    "nodestate_service_instances_healthy": "Instances that pass, or whose health nobody reports.",
    "nodestate_service_instances_failing": "Instances that fail a check, or whose node is not heard.",
}


def service_gauges(
    state: State, unserved: set[tuple[str, str]], permissions: Permissions
) -> Steps[GaugeTable]:
    """Return the counts of healthy and failing instances of each service that the caller may see.

    The services in `unserved` get a series even if they have no instance. Beyond `SERVICES_MAX`
    services, the healthiest are summed in one series, `OTHERS`.
    """
    is_seen = cache(permissions.allows_services)
    healthy = Counter({key: 0 for key in unserved if is_seen(key[0])})
    failing, counts = healthy.copy(), state.services_by_health.counts()
    for step, ((namespace, _, name, health), count) in enumerate(counts.items(), 1):
        if is_seen(namespace):
            healthy[namespace, name] += count * (not health or health == PASSING)
            failing[namespace, name] += count * (health in FAILING)
        if step % STEP_RECORDS == 0:
            yield
    ranked = sorted(healthy, key=lambda key: (healthy[key] > 0, -failing[key], key))
    for key in ranked[SERVICES_MAX:]:
        healthy[OTHERS, OTHERS] += healthy.pop(key)
        failing[OTHERS, OTHERS] += failing.pop(key)
    table = gauge_table(*SERVICE_GAUGES)
    for key in sorted(healthy):
        table.add([healthy[key], failing[key]], namespace=key[0], service=key[1])
    return table


# Node rules.

RULE_GAUGES: Final = {
    "nodestate_rule_nodes_closed": "Nodes that a rule holds.",
    "nodestate_rule_nodes_needing_room": "Held nodes whose drain waits for room.",
    "nodestate_rule_nodes_waiting": "Nodes that a rule should close, but has not.",
    "nodestate_rule_suspended": "1 if a rule is suspended.",
}


def rule_gauges(state: State, now_ns: int) -> Steps[GaugeTable]:
    """Return the gauges of each node rule; a rule's filter is run only on unhealthy nodes."""
    rules = [state.node_rules[name] for name in state.node_rule_names]
    view, table = pinned(state) if rules else state, gauge_table(*RULE_GAUGES)
    for rule in rules:
        yield
        held = [one for one in cases_of(view, rule.name) if is_held(view, one)]
        waiting = []
        with suppress(
            RequestError
        ):  # the leader reports a filter that does not compile
            waiting = yield from _waiting(view, rule, now_ns)
        postponed_count = (rule.action is Action.DRAIN) * sum(
            ailment_of(rule, view.nodes[one.node_key], one) is not None
            for one in held
            if one.postponed
        )
        is_suspended = rule.standing is Standing.SUSPENDED
        values = len(held), postponed_count, len(waiting), int(is_suspended)
        table.add(values, rule=rule.name)
    return table


def _waiting(state: State, rule: NodeRule, now_ns: int) -> Steps[list[NodeKey]]:
    wanted = RuleFilter(rule)

    def is_waiting(key: NodeKey) -> bool:
        node, case = state.nodes[key], state.rule_cases.get(case_key(rule.name, key))
        condition = ailment_of(rule, node, case)
        if condition is None or since_ns(state, condition, now_ns) + rule.for_ > now_ns:
            return False
        is_settled = is_held(state, case) or is_left_for_dead(rule, node, case)
        return not is_settled and wanted.matches(node)

    return filtered(is_waiting, list(state.unhealthy_keys))
