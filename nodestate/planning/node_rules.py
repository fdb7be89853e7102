"""Decides what a node rule does next about each of its nodes.

A node rule closes unhealthy nodes by placing a hold on them, may drain them and dispatch a repair
job, and releases them when they recover. A "case" records what a rule has done to one node. The
leader acts on the result; the API uses it for a rule's status, and to try a rule on past events.
"""

from collections import Counter
from collections.abc import Collection
from copy import copy
from enum import StrEnum
from operator import itemgetter
from typing import Final, NamedTuple

from nodestate.fsm.children import decide_dispatch_job
from nodestate.fsm.node_rules import (
    GONE,
    awaits_drain,
    dispatch_for,
    is_emptied_in_silence,
)
from nodestate.fsm.repairs import is_repair_placed, repair_jobs
from nodestate.fsm.rule_cases import (
    Spending,
    ailment_of,
    cases_of,
    cause_of,
    census_of,
    is_held,
    is_left_for_dead,
    needs_census,
)
from nodestate.fsm.state import State
from nodestate.fsm.waits import overdue_after_ns
from nodestate.model.command import SERVER, Census, SetRuleStanding, TakeRuleStep
from nodestate.model.holds import HOLDS_MAX, hold_of, placed_holds
from nodestate.model.job import JobKey
from nodestate.model.node import Condition, ConditionStatus, Node, NodeKey, NodeStatus
from nodestate.model.node_rule import (
    Action,
    NodeRule,
    RuleCase,
    Standing,
    Step,
    case_key,
)
from nodestate.model.outcome import Refused
from nodestate.model.steps import STEP_RECORDS, Steps, filtered, mapped, ordered
from nodestate.model.text import NANOSECONDS
from nodestate.planning.disks import disks_on
from nodestate.planning.guard import UNGUARDED, Guard, Subject

LOOKING_FOR_ROOM: Final = "looking for room for its work"
DOWN_S_MAX: Final = 3600
"""How long a held node may be down, for example during a repair, before it needs a person."""
GONE_S: Final = 24 * 3600
"""How long a held node must be down before the rule releases it. A release frees the rule's budget,
and the budget is all that stops a repair job that kills every node, so this must not be short."""
REPAIR_LOOK_NS: Final = NANOSECONDS
"""How often a dispatch or release that waits for tasks is judged again. This needs polling, because
a change of an allocation does not wake the rules."""
REPAIR_WAIT_NS_MAX: Final = 3600 * NANOSECONDS
"""How long after its dispatch a repair may delay a release, before the node needs a person."""


CANNOT_DISPATCH: Final = "cannot dispatch"
"""The start of the description of a refused dispatch. The rest of the text may name the job."""


class Phase(StrEnum):
    """Where a node stands with a rule."""

    PENDING = "pending"
    """The node is unhealthy, but not yet for long enough, or it is down."""
    WAITING = "waiting"
    """The node is due to be closed, but a budget is used up or the rule is suspended."""
    EXCUSED = "excused"
    """The node is unhealthy, but a person has released its hold."""
    HELD = "held"
    NEEDS_ROOM = "needs_room"
    """The node is held, but not drained: the leader has not found room for all its work."""
    DRAINING = "draining"
    RECOVERING = "recovering"
    NEEDS_PERSON = "needs_person"
    """The node is held until a person releases the hold, or mends what the description names."""


class Finding(NamedTuple):
    """The result of judging one node under a rule.

    `step` is the action that is due now, if any, and `due_ns` is when to judge the node again.
    """

    key: NodeKey
    phase: Phase | None
    """`None` if the rule neither holds the node nor has any reason to close it."""
    description: str = ""
    step: Step | None = None
    """`DRAIN` is to be taken only if the caller finds room for the node's work."""
    due_ns: int | None = None
    matching_count: int = 0
    census: Census | None = None


class RulePlan(NamedTuple):
    """The result of `judge_rule`: the standing that a rule should have, and a finding per node.

    If `standing` differs from the stored rule's, that change comes first, and no finding has a
    step.
    """

    rule: NodeRule
    standing: Standing
    unhealthy_count: int
    matching_count: int
    findings: list[Finding]
    suspicion: str
    """Why the health check itself is suspected to be broken, or `""` if it is not."""
    due_ns: int | None
    """The earliest time at which the plan may change without a change of the state."""


def has_work(state: State, rule: NodeRule) -> Steps[bool]:
    """Say whether `judge_rule` may find anything to do, without evaluating the rule's filter.

    The state may change between steps.
    """
    if rule.standing is Standing.RESUMED or state.cases_by_rule.count(rule.name):
        return True
    for number, key in enumerate(list(state.unhealthy_keys), 1):
        node = state.node(key)
        if node is not None and _is_unhealthy(rule, node):
            return True
        if number % STEP_RECORDS == 0:
            yield
    return False


def of_case(rule: NodeRule, key: NodeKey) -> Subject:
    """Return the subject to blame when judging a node under a rule raises an exception.

    The subject is the pair of rule and node, so that other rules can still judge the node.
    """
    return State.rule_cases.name, case_key(rule.name, key)


def pinned(state: State) -> State:
    """Return a state for `judge_rule` whose nodes and rule cases stay as they are now.

    The result has no external nodes, since no rule applies to them. All other tables stay live:
    trying a dispatch reads the jobs, which are too many to copy in each pass.
    """
    view = copy(state)
    view.nodes = view.ordinary_nodes = state.ordinary_nodes.copy()
    view.unhealthy_keys = state.unhealthy_keys.copy()
    view.budget_counts = state.budget_counts.copy()
    view.rule_cases = state.rule_cases.copy()
    view.cases_by_rule = State.cases_by_rule.copy(state.cases_by_rule)
    return view


def since_ns(state: State, condition: Condition, now_ns: int) -> int:
    """Return the time from which a rule's `For` and `RecoverAfter` count."""
    return state.in_present(condition.since.ns, now_ns)


def judge_rule(
    state: State,
    rule: NodeRule,
    matching: Collection[NodeKey],
    now_ns: int,
    guard: Guard = UNGUARDED,
) -> Steps[RulePlan]:
    """Judge a rule's nodes in a `pinned` state; `matching` are the nodes that pass its filter.

    Nodes that are up are closed before nodes that are down or disconnected. Within each kind, the
    node that has waited longest is first.
    """
    nodes = state.nodes
    unhealthy = yield from filtered(
        lambda key: key in matching and _is_unhealthy(rule, nodes[key]),
        list(state.unhealthy_keys),
    )
    suspicion = yield from _suspicion(state, rule, unhealthy, matching, now_ns)
    standing = rule.standing
    if standing is Standing.ACTIVE and suspicion:
        standing = Standing.SUSPENDED
    elif standing is Standing.RESUMED and not suspicion:
        standing = Standing.ACTIVE
    findings, ailing = [], dict.fromkeys(unhealthy)
    for case in cases_of(state, rule.name):
        yield
        key, subject = case.node_key, of_case(rule, case.node_key)
        if is_held(state, case) or guard.skips(subject):
            ailing.pop(key, None)
        if key in ailing or guard.skips(subject):
            continue
        with guard.around(subject):
            findings.append(
                _held(state, rule, case, now_ns, is_matching=key in matching)
                if is_held(state, case)
                else _opened(state, rule, case, now_ns)
            )
    due = []
    for key in (yield from ordered(list(ailing), str)):
        yield
        if guard.skips(of_case(rule, key)):
            continue
        known = state.rule_cases.get(case_key(rule.name, key))
        if (condition := ailment_of(rule, nodes[key], known)) is None:
            findings.append(Finding(key, Phase.EXCUSED, "opened by hand"))
        elif is_left_for_dead(rule, nodes[key], known):
            findings.append(Finding(key, Phase.PENDING, "the node is down"))
        elif (due_ns := since_ns(state, condition, now_ns) + rule.for_) > now_ns:
            findings.append(Finding(key, Phase.PENDING, due_ns=due_ns))
        else:
            due.append((nodes[key].is_silent, due_ns, key))
    if due:
        due = yield from ordered(due, tuple)
        keys = yield from mapped(itemgetter(-1), due)
        findings += yield from _closings(state, rule, keys, matching)
    if standing is not rule.standing:
        findings = yield from mapped(lambda one: one._replace(step=None), findings)
    times_ns = yield from mapped(lambda one: one.due_ns, findings)
    return RulePlan(
        rule=rule,
        standing=standing,
        unhealthy_count=len(unhealthy),
        matching_count=len(matching),
        findings=findings,
        suspicion=suspicion,
        due_ns=min(filter(None, times_ns), default=None),
    )


def _is_unhealthy(rule: NodeRule, node: Node) -> bool:
    condition = node.condition(rule.condition)
    return condition is not None and condition.status is ConditionStatus.UNHEALTHY


def _suspicion(
    state: State,
    rule: NodeRule,
    unhealthy: Collection[NodeKey],
    matching: Collection[NodeKey],
    now_ns: int,
) -> Steps[str]:
    """Return why the health check itself seems to be broken, or `""` if it does not.

    The check is suspected if it fails on most nodes, and on more than the rule's budget allows.
    Nodes that are down count only if they are held, or may be rebooting under a resumed rule: where
    machines come and go, down nodes outnumber the others until garbage collection. A budget per
    rack counts only once, because the budgets of all racks together may allow every node.
    """
    nodes, suspects = state.nodes, set(unhealthy)
    rebooting: set[NodeKey] = set()
    if rule.standing is Standing.RESUMED:
        # A reboot is no recovery: the rule would become active, and then be suspended again.
        recent = yield from filtered(
            lambda key: _down_s(nodes[key], now_ns) < DOWN_S_MAX, list(unhealthy)
        )
        rebooting = set(recent)
        for case in cases_of(state, rule.name):
            yield
            if is_held(state, case) and case.node_key in matching:
                condition = nodes[case.node_key].condition(rule.condition)
                if condition and condition.status is ConditionStatus.UNKNOWN:
                    suspects.add(case.node_key)

    def counts(key: NodeKey) -> bool:
        if key in rebooting or (key in nodes and not nodes[key].is_silent):
            return True
        return is_held(state, state.rule_cases.get(case_key(rule.name, key)))

    count = len((yield from filtered(counts, list(suspects))))
    total = 0
    for number, key in enumerate(matching, 1):
        if total == 2 * count:
            break  # more would not matter
        if counts(key):
            total += 1
        if number % STEP_RECORDS == 0:
            yield
    is_suspect = 2 * count > total and count > rule.budget.allowed(total)
    return f"{count} of {total} nodes were unhealthy" if is_suspect else ""


def _down_s(node: Node, now_ns: int) -> int:
    is_down = node.status is NodeStatus.DOWN
    return now_ns // NANOSECONDS - node.status_updated_at if is_down else 0


def _closings(
    state: State, rule: NodeRule, keys: list[NodeKey], matching: Collection[NodeKey]
) -> Steps[list[Finding]]:
    """Return, for each node that is due to be closed, whether it is closed now or has to wait.

    The nodes use up the rule's budget in the order of `keys`.
    """
    if rule.standing is Standing.SUSPENDED:
        text = "the rule is suspended"
        return (yield from mapped(lambda key: Finding(key, Phase.WAITING, text), keys))
    nodes, group_of = state.nodes, rule.budget.group_of
    sizes = Counter({"": len(state.budget_counts.alive)})
    if rule.budget.percent and (rule.budget.per or len(matching) != len(nodes)):
        sizes = Counter()
        for number, key in enumerate(matching, 1):
            node = nodes.get(key)
            if node is not None and not node.is_silent:
                sizes[group_of(node)] += 1
            if number % STEP_RECORDS == 0:
                yield
    spending = Spending(state, rule)
    census = census_of(state) if needs_census(rule) else None

    def judged(key: NodeKey) -> Finding:
        node = nodes[key]
        is_full = len(placed_holds(node.holds or ())) >= HOLDS_MAX
        # A node that cannot take another hold must not use up the budget.
        if is_full and hold_of(node, rule.owner) is None:
            return Finding(key, Phase.WAITING, f"the node has {HOLDS_MAX} holds")
        size = sizes[group_of(node)]
        if reason := spending.spend(key, node, size):
            return Finding(key, Phase.WAITING, reason)
        return Finding(key, Phase.PENDING, "", Step.CLOSE, None, size, census)

    return (yield from mapped(judged, keys))


def _held(
    state: State,
    rule: NodeRule,
    case: RuleCase,
    now_ns: int,
    *,
    is_matching: bool,
) -> Finding:
    key, node = case.node_key, state.nodes[case.node_key]
    if not is_matching or case.condition != rule.condition:
        release = Finding(key, Phase.HELD, "the rule no longer applies", Step.RELEASE)
        return _after_repair(state, case, release, now_ns)
    dispatch = _dispatching(state, rule, case, now_ns)
    if dispatch is not None and dispatch.phase is not Phase.NEEDS_PERSON:
        # Dispatch before a release: the drain itself may have cured the node.
        return dispatch
    condition = node.condition(rule.condition)
    if condition is None or condition.status is ConditionStatus.HEALTHY:
        if rule.release_by_hand:
            return Finding(key, Phase.NEEDS_PERSON, "recovered; release it by hand")
        if case.has_relapsed:
            text = f"closed {len(case.closed_at)} times; release it by hand"
            return Finding(key, Phase.NEEDS_PERSON, text)
        if condition:
            due_ns = since_ns(state, condition, now_ns) + rule.recover_after
            if due_ns > now_ns:
                return Finding(key, Phase.RECOVERING, due_ns=due_ns)
        text = "recovered" if condition else "the condition was cleared"
        release = Finding(key, Phase.RECOVERING, text, Step.RELEASE)
        return _after_repair(state, case, release, now_ns)
    down_s = _down_s(node, now_ns)
    if down_s >= GONE_S and not (rule.release_by_hand or case.has_relapsed):
        release = Finding(key, Phase.HELD, GONE, Step.RELEASE)
        return _after_repair(state, case, release, now_ns)
    finding = _unrecovered(rule, case, node, dispatch)
    if node.status is NodeStatus.DOWN and down_s < GONE_S:
        finding = finding._replace(
            due_ns=(node.status_updated_at + GONE_S) * NANOSECONDS
        )
    if rule.dispatch and not case.dispatched_job_id and _strands_disk(state, case):
        finding = finding._replace(due_ns=now_ns + REPAIR_LOOK_NS)
    if down_s >= DOWN_S_MAX:
        text = "down for over an hour; purge it if it is gone for good"
        return finding._replace(phase=Phase.NEEDS_PERSON, description=text)
    return finding


def _unrecovered(
    rule: NodeRule, case: RuleCase, node: Node, dispatch: Finding | None
) -> Finding:
    key = case.node_key
    if not _is_unhealthy(rule, node):
        return Finding(key, Phase.NEEDS_PERSON, "the condition is unknown")
    if rule.action is Action.DRAIN and not case.is_drained:
        if rule.standing is Standing.SUSPENDED:
            return Finding(key, Phase.HELD, "the rule is suspended")
        if dispatch is not None:  # it says why a dead node's repair cannot begin
            return dispatch._replace(step=Step.DRAIN)
        phase = Phase.NEEDS_ROOM if case.postponed else Phase.HELD
        return Finding(key, phase, case.postponed or LOOKING_FOR_ROOM, Step.DRAIN)
    return dispatch or Finding(key, Phase.DRAINING if node.is_draining else Phase.HELD)


def _after_repair(
    state: State, case: RuleCase, release: Finding, now_ns: int
) -> Finding:
    """Return `release`, or a finding that delays the release while the repair job runs.

    Half a power cycle is worse than none. A repair that only waits for room, or to be rescheduled,
    delays nothing: the release stops it.
    """
    jobs = repair_jobs(state, case)
    opened = (one for job in jobs for one in state.open_evaluations_of(job.key))
    is_coming = any(not (one.is_blocked or one.wait_until.ns) for one in opened)
    if not (is_coming or is_repair_placed(state, case)):
        return release
    phase, text = release.phase, "waiting for the end of its repair"
    if now_ns - state.in_present(jobs[0].submit_time, now_ns) >= REPAIR_WAIT_NS_MAX:
        phase, text = (
            Phase.NEEDS_PERSON,
            "its repair has not ended in an hour; a release stops it",
        )
    return Finding(release.key, phase, text, due_ns=now_ns + REPAIR_LOOK_NS)


def _dispatching(
    state: State, rule: NodeRule, case: RuleCase, now_ns: int
) -> Finding | None:
    """Return a finding that dispatches the repair job, or that says what blocks the dispatch.

    Return `None` if no dispatch is due.
    """
    key, node = case.node_key, state.nodes[case.node_key]
    is_suspended = rule.standing is Standing.SUSPENDED
    if rule.dispatch is None or case.dispatched_job_id or is_suspended:
        return None
    job = state.job(JobKey((rule.dispatch.namespace, rule.dispatch.job_id)))
    changed_index = max(rule.modify_index, job.submit_index if job else 0)
    if changed_index >= case.modify_index and not _is_unhealthy(rule, node):
        return None  # the repair may have been added long after the recovery
    is_over = _strands_disk(state, case) and is_emptied_in_silence(state, key, node)
    if awaits_drain(state, rule, node, case) and not is_over:
        if not case.is_drained or node.is_draining:
            return None
        if node.last_drain is None or node.last_drain.status != "complete":
            text = "the drain was cancelled, so nothing is dispatched"
            return Finding(key, Phase.NEEDS_PERSON, text)
        # A silent node reports no stop, and the repair may be what revives the node.
        waited_ns = now_ns - state.in_present(node.last_drain.updated_at.ns, now_ns)
        if not node.is_silent and _is_work_stopping(state, key, waited_ns):
            text = "waiting for its tasks to stop"
            return Finding(key, Phase.DRAINING, text, due_ns=now_ns + REPAIR_LOOK_NS)
    # Try the dispatch with an empty seed. The leader's real seed gives the child job another id,
    # which is just as unused.
    tried = decide_dispatch_job(state, dispatch_for(state, rule, node, now_ns, b""), 0)
    if isinstance(tried, Refused):
        return Finding(key, Phase.NEEDS_PERSON, f"{CANNOT_DISPATCH}: {tried.reason}")
    return Finding(key, Phase.HELD, step=Step.DISPATCH)


def _strands_disk(state: State, case: RuleCase) -> bool:
    """Say whether the rule's drain is under way on a silent node with a `migrate` disk."""
    node = state.nodes[case.node_key]
    is_stuck = case.is_drained and node.is_draining and node.is_silent
    return is_stuck and bool(disks_on(state, case.node_key))


def _is_work_stopping(state: State, key: NodeKey, waited_ns: int) -> bool:
    """Say whether tasks are still stopping on a node whose drain completed `waited_ns` ago.

    A drain waits neither for system jobs nor beyond its deadline. An overdue stop is ignored:
    a task that hangs on a broken disk may end only through the repair.
    """
    for one in state.allocations_on(key):
        if one.is_client_terminal or not (one.is_migrating or one.is_stopping):
            continue
        job = state.job_of(one)
        group = job.group(one.task_group) if job else None
        if group and waited_ns < overdue_after_ns(group):
            return True
    return False


def _opened(state: State, rule: NodeRule, case: RuleCase, now_ns: int) -> Finding:
    """Judge the case of a node that the rule no longer holds: forget the case, or keep it.

    The case is kept while its closings still count as relapses, or while the node is unhealthy but
    a person has released it.
    """
    key, last_ns = case.node_key, case.closed_at[-1].ns if case.closed_at else None
    node = state.node(key)
    if node and _is_unhealthy(rule, node) and ailment_of(rule, node, case) is None:
        return Finding(key, None)  # the node may match the filter again
    if last_ns is not None and node and rule.relapses.count:
        due_ns = last_ns + rule.relapses.within
        if due_ns > now_ns:
            return Finding(key, None, due_ns=due_ns)
    return Finding(key, None, step=Step.FORGET)


def standing_command(plan: RulePlan, at_ns: int) -> SetRuleStanding | None:
    """Return the command that suspends the rule or makes it active again, if one is due."""
    if plan.standing is plan.rule.standing:
        return None
    return SetRuleStanding(
        at_ns=at_ns,
        asked_by=SERVER,
        name=plan.rule.name,
        standing=plan.standing,
        description=plan.suspicion,
        cas_index=plan.rule.modify_index,
    )


def step_command(
    state: State, rule: NodeRule, finding: Finding, at_ns: int, seed: bytes
) -> TakeRuleStep:
    """Return the command for the finding's step; call this before the judged state changes."""
    assert finding.step is not None
    node = state.node(finding.key)
    case = state.rule_cases.get(case_key(rule.name, finding.key))
    return TakeRuleStep(
        at_ns=at_ns,
        asked_by=SERVER,
        rule=rule.name,
        rule_index=rule.modify_index,
        key=finding.key,
        step=finding.step,
        cause=None if node is None else cause_of(rule, node),
        reason=finding.description,
        group="" if node is None else rule.budget.group_of(node),
        case_index=0 if case is None else case.modify_index,
        computed_class="" if node is None else node.computed_class,
        matching_count=finding.matching_count,
        census=finding.census,
        seed=seed,
    )
