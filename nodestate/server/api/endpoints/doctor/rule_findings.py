"""Computes the findings of `doctor` about nodes, node rules, and work that does not run.

Anybody with `node:read` sees the findings about nodes, so these must quote no text that may name a
job.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from heapq import nsmallest
from typing import Final

from nodestate.acl.permissions import Permissions
from nodestate.acl.policies import LIST_JOBS
from nodestate.errors import RequestError
from nodestate.fsm.conditions import heard_until_ns
from nodestate.fsm.state import State
from nodestate.jobspec.features import skipped_checks
from nodestate.jobspec.later_fields import ignored_parts
from nodestate.jobspec.submission import strict_faults
from nodestate.model.conditions import DUPLICATE_AGENT, UNREACHABLE
from nodestate.model.holds import hold_of
from nodestate.model.job import Job, JobStatus
from nodestate.model.node import INELIGIBLE, ConditionStatus, Node, NodeKey
from nodestate.model.node_rule import NodeRule, Standing
from nodestate.model.steps import STEP_RECORDS, Steps
from nodestate.model.text import NANOSECONDS
from nodestate.planning.node_rules import Phase, RulePlan, has_work
from nodestate.server.api.endpoints.metrics.gauges import missing_gauges
from nodestate.server.calls.rule_filters import RuleFilter, current_plan
from nodestate.wire.doctor import NOTE, UNKNOWN, WARNING, Finding

NAMED_MAX: Final = 3
"""The maximum number of nodes, jobs or conditions that one finding names."""
CLOSED_S_MAX: Final = 3600
"""How long a down or disconnected node is still reported if it is also ineligible, as it is after a
drain or a shutdown."""
NO_MEMORY_LIMIT: Final = "no memory limit"
"""The text in the `HealthDescription` of a driver that is meant to limit memory, but cannot."""
NODES_NEED_TOKEN: Final = Finding(
    check="token",
    severity=UNKNOWN,
    title="Nodes and node rules were not checked",
    advice="That takes a token with node:read, which this server knows.",
    command="nodestate doctor -token SECRET",
)
JOBS_NEED_TOKEN: Final = Finding(
    check="token",
    severity=NOTE,  # like all findings about jobs
    title="Jobs were not checked in every namespace",
    advice="That takes a token with list-jobs in all namespaces, which this server knows.",
    command="nodestate doctor -token SECRET",
)
RULES_TOO_SLOW: Final = Finding(
    check="unchecked",
    severity=UNKNOWN,
    title="Node rules were not checked in time",
    advice="The server is busy, or the rules are many. For each rule:",
    command="nodestate node rule status NAME",
)


@dataclass(slots=True)
class _NodeList:
    """Summarizes any number of nodes for a finding: their count, lowest id and first few names."""

    count: int = 0
    first_id: str = ""
    first_names: list[str] = field(default_factory=list)

    def add(self, node: Node) -> None:
        self.count += 1
        self.first_id = min(self.first_id or node.id, node.id)
        self.first_names = sorted([*self.first_names, node.name])[:NAMED_MAX]

    @property
    def text(self) -> str:
        return _first_of(self.first_names, self.count)


def find_about_nodes(state: State, now_ns: int) -> Steps[list[Finding]]:
    """Return the findings about node rules and unhealthy nodes.

    `state` must come from `pinned`, so that its nodes do not change between the steps.
    """
    findings: list[Finding] = []
    rules = [state.node_rules[name] for name in sorted(state.node_rules)]
    filters = defaultdict[str, list[RuleFilter]](list)
    for rule in rules:
        yield
        try:
            filters[rule.condition].append(RuleFilter(rule))
        except RequestError as error:  # another release has accepted the filter
            findings.append(_of_invalid_filter(rule, error))
            continue
        if rule.standing is Standing.SUSPENDED or (yield from has_work(state, rule)):
            findings += _of_rule(state, (yield from current_plan(state, rule, now_ns)))
        findings += yield from _of_unheard_alerts(state, rule, now_ns)
    twins = _NodeList()
    uncovered = _NodeList()
    names: set[str] = set()
    for key in state.unhealthy_keys:
        yield
        node = state.nodes[key]
        is_uncovered = False
        for name, condition in (node.conditions or {}).items():
            is_ill = condition.status is ConditionStatus.UNHEALTHY
            # An unreachable node gets only a note, from `_dead_nodes`.
            is_ill &= not (name == UNREACHABLE and node.is_unreachable)
            if is_ill and name == DUPLICATE_AGENT:
                twins.add(node)
            elif is_ill and not any(one.matches(node) for one in filters[name]):
                is_uncovered = True
                names.add(name)
        if is_uncovered:
            uncovered.add(node)
    if twins.count:
        findings.append(
            Finding(
                check=DUPLICATE_AGENT,
                severity=WARNING,
                title=f"Work runs twice: two agents run as {twins.text}",
                advice="The agent's data directory was copied. On the copy, run:",
                command="nodestate node uninstall -delete-data",
            )
        )
    if uncovered.count:
        findings.append(
            Finding(
                check="unhealthy-nodes",
                # The servers set some conditions by themselves. In a cluster without node rules,
                # that must not alarm a monitor.
                severity=WARNING if rules else NOTE,
                title=f"No rule covers the unhealthy {_named([*names])} of"
                f" {uncovered.text}",
                advice="Nothing closes such a node. Mend it, hold it, or write a node rule."
                " To see what is wrong with one:",
                command=f"nodestate node condition list {uncovered.first_id}",
            )
        )
    return findings


def _of_invalid_filter(rule: NodeRule, error: RequestError) -> Finding:
    return Finding(
        check="rule-person",
        severity=WARNING,
        title=f"The node rule {rule.name} has an invalid filter: {error}",
        advice="The rule neither closes nor opens a node. Mend its filter, and apply the rule"
        " again. To see the rules:",
        command="nodestate node rule list -json",
    )


def _of_unheard_alerts(
    state: State, rule: NodeRule, now_ns: int
) -> Steps[list[Finding]]:
    """Return a finding if the rule holds nodes for an alert whose end may never be sent."""
    held = _NodeList()
    for number, key in enumerate(state.unhealthy_keys, 1):
        if number % STEP_RECORDS == 0:
            yield
        node = state.nodes[key]
        condition = node.condition(rule.condition)
        if condition and condition.alerts and hold_of(node, rule.owner):
            times_ns = (heard_until_ns(condition, one) for one in condition.alerts)
            if max(times_ns) <= now_ns:
                held.add(node)
    if not held.count:
        return []
    finding = Finding(
        check="alert-unheard",
        severity=WARNING,
        title=f"The node rule {rule.name} holds {held.text} for the alert {rule.condition},"
        " which Alertmanager no longer sends",
        advice="Alertmanager sends neither a silenced or inhibited alert, nor the end of one."
        " To open a node whose alert is over:",
        command=f"nodestate node condition clear {held.first_id} {rule.condition}",
    )
    return [finding]


def has_duplicate_agent(state: State) -> Steps[bool]:
    """Say whether two agents run as the same node; the state may change whenever this yields."""
    for key in list(state.unhealthy_keys):
        yield
        node = state.node(key)
        condition = (node.conditions or {}).get(DUPLICATE_AGENT) if node else None
        if condition and condition.status is ConditionStatus.UNHEALTHY:
            return True
    return False


def find_notes(state: State, allowed: Permissions, now_ns: int) -> Steps[list[Finding]]:
    """Return the findings of severity `NOTE` about the nodes and jobs that `allowed` may read."""
    notes: list[Finding] = []
    for namespace in list(state.namespace_names):
        yield
        if not allowed.allows_namespace(namespace, LIST_JOBS):
            notes.append(JOBS_NEED_TOKEN)
            break
    if allowed.allows_node_read:
        notes += yield from _dead_nodes(state, now_ns)
        notes += yield from _without_memory_limits(state)
    note = partial(Finding, severity=NOTE, advice="To see more:")
    missing, _ = yield from missing_gauges(state, allowed)
    if jobs := {one["job"] for one in missing.labels}:
        title = f"Jobs that run fewer allocations than they want: {_named([*jobs])}"
        command = "nodestate job status -namespace '*' JOB"
        notes.append(note(check="jobs-short", title=title, command=command))
    ignoring = set[str]()
    unfinished = [one for one in state.jobs.values() if one.status != JobStatus.DEAD]
    for job in (one for one in unfinished if not one.stop):
        yield
        if allowed.allows_namespace(job.namespace, LIST_JOBS) and _lacks_part(
            state, job
        ):
            ignoring.add(job.parent_id or job.id)
    if ignoring:
        title = f"Jobs that run without a part that they ask for: {_named([*ignoring])}"
        command = "nodestate job inspect -namespace '*' JOB | nodestate job plan -"
        notes.append(note(check="jobs-ignored", title=title, command=command))
    return notes


def _lacks_part(state: State, job: Job) -> bool:
    """Say whether a job runs without a part, mostly since it is older than `Job.strict`."""
    if any(part for group in job.task_groups for part in ignored_parts(job, group)):
        return True
    if job.strict:
        return False
    if any(strict_faults(job)):
        return True
    unchecked = {one.name for one in job.task_groups if any(skipped_checks(job, one))}
    return any(
        one.task_group in unchecked
        and not one.is_terminal
        and (node := state.node(one.node_key))
        and node.has_own_agent
        for one in (state.allocations_of(job.key) if unchecked else ())
    )


def _dead_nodes(state: State, now_ns: int) -> Steps[list[Finding]]:
    """Return one note for each group of nodes: down, disconnected, in doubt, and unreachable.

    The state may change whenever this yields.
    """
    dead = defaultdict[str, _NodeList](_NodeList)
    for number, node in enumerate(list(state.nodes.values()), 1):
        is_old = now_ns // NANOSECONDS - node.status_updated_at > CLOSED_S_MAX
        is_meant = is_old and node.scheduling_eligibility == INELIGIBLE
        if node.is_silent and not is_meant:
            dead["in doubt" if node.doubted_until else node.status].add(node)
        elif node.is_unreachable and not node.is_silent:
            dead[UNREACHABLE].add(node)
        if number % STEP_RECORDS == 0:
            yield
    return [
        Finding(
            check="dead-nodes",
            severity=NOTE,
            title=f"Nodes that are {how}: {dead[how].text}",
            advice="To see more:",
            command="nodestate node status"
            + (f" {dead[how].first_id}" if dead[how].count == 1 else ""),
        )
        for how in sorted(dead)
    ]


def _without_memory_limits(state: State) -> Steps[list[Finding]]:
    """Return a note for each driver that some live nodes run without memory limits."""
    by_driver = defaultdict[str, _NodeList](_NodeList)
    for number, node in enumerate(list(state.ordinary_nodes.values()), 1):
        for name, driver in (node.drivers or {}).items():
            if NO_MEMORY_LIMIT in driver.health_description and not node.is_silent:
                by_driver[name].add(node)
        if number % STEP_RECORDS == 0:
            yield
    # Agents choose the names of drivers, so there may be any number of them.
    return [
        Finding(
            check="memory-limits",
            severity=NOTE,
            title=f"Nodes whose {name} tasks get no memory limit: {by_driver[name].text}",
            advice="One task can take all of such a node's memory. Boot the machine with"
            " cgroup v2 and its memory controller. To see what one node's drivers report:",
            command=f"nodestate node status -verbose {by_driver[name].first_id}",
        )
        for name in nsmallest(NAMED_MAX, by_driver)
    ]


def _of_rule(state: State, plan: RulePlan) -> Iterator[Finding]:
    name, status = plan.rule.name, f"nodestate node rule status {plan.rule.name}"

    def in_phase(phase: Phase) -> list[NodeKey]:
        return [one.key for one in plan.findings if one.phase is phase]

    if plan.rule.standing is Standing.SUSPENDED:
        yield Finding(
            check="rule-suspended",
            severity=WARNING,
            title=f"The node rule {name} is suspended: {plan.rule.standing_description}",
            advice=f"The check is the suspect, so the rule closes no node. '{status}' shows"
            " what is reported. Once the check is mended, or if it is right:",
            command=f"nodestate node rule resume {name}",
        )
    elif keys := in_phase(Phase.WAITING):
        why = next(one.description for one in plan.findings if one.key == keys[0])
        yield Finding(
            check="rule-budget",
            severity=WARNING,
            title=f"The node rule {name} leaves {_nodes(state, keys)} open: {why}",
            advice="Unhealthy nodes that are open may still get work. Mend the closed nodes, or raise the"
            " budget. To see them all:",
            command=status,
        )
    if keys := in_phase(Phase.NEEDS_ROOM):
        yield Finding(
            check="rule-room",
            severity=WARNING,
            title=f"The node rule {name} finds no place for the work of {_nodes(state, keys)}",
            advice="The work stays on the unhealthy node until another node fits. Add nodes,"
            " or stop other work. To see what finds no place:",
            command=f"nodestate node drain -plan {state.nodes[keys[0]].id}",
        )
    if keys := in_phase(Phase.NEEDS_PERSON):
        yield Finding(
            check="rule-person",
            severity=WARNING,
            title=f"The node rule {name} needs a person for {_nodes(state, keys)}",
            advice=f"'{status}' says why. To open a node that is well:",
            command=f"nodestate node hold release -owner {plan.rule.owner}"
            f" {state.nodes[keys[0]].id}",
        )


def _nodes(state: State, keys: Sequence[NodeKey]) -> str:
    return _named([state.nodes[key].name for key in keys])


def _named(names: Sequence[str]) -> str:
    return _first_of(nsmallest(NAMED_MAX, names), len(names))


def _first_of(first_names: Sequence[str], count: int) -> str:
    more = f" and {count - NAMED_MAX} more" if count > NAMED_MAX else ""
    return ", ".join(first_names) + more
