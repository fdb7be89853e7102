"""Node rules: written by operators, and carried out by the leader one step at a time.

The leader evaluates filters, measures time and looks for room, and then proposes a step. Here
each step is checked again when its entry is applied, so that neither a race nor a former leader
can exceed a budget. A rule closes a node by placing a hold on it, and a case (`RuleCase`)
records what one rule has done to one node.
"""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from nodestate.fsm.allocations import is_unfinished
from nodestate.fsm.children import decide_dispatch_job
from nodestate.fsm.drains import work_to_drain
from nodestate.fsm.holds import decide_set_hold, decide_without_hold
from nodestate.fsm.registry import decides, evolves
from nodestate.fsm.repairs import is_repair_placed
from nodestate.fsm.rule_cases import (
    Spending,
    ailment_of,
    cases_of,
    cause_of,
    census_of,
    fleet_size,
    is_held,
    is_left_for_dead,
    needs_census,
    reading_of,
)
from nodestate.fsm.state import State
from nodestate.model.batch import DISPATCH_INFIX
from nodestate.model.command import (
    SERVER,
    DeleteNodeRule,
    DispatchJob,
    ReleaseHold,
    SetHold,
    SetOverallBudget,
    SetRuleStanding,
    TakeRuleStep,
    UpsertNodeRule,
)
from nodestate.model.event import (
    Event,
    NodeRuleDeleted,
    NodeRuleUpserted,
    OverallBudgetSet,
    RuleCaseRemoved,
    RuleCaseUpserted,
)
from nodestate.model.holds import hold_of
from nodestate.model.job import JobKey
from nodestate.model.node import DrainStrategy, Node, NodeKey, NodeStatus
from nodestate.model.node_rule import (
    NODE_RULES_MAX,
    OVERALL,
    Action,
    NodeRule,
    OverallBudget,
    RuleCase,
    Standing,
    Step,
    case_key,
)
from nodestate.model.outcome import RefusalCode, Refused
from nodestate.model.text import NANOSECONDS, Timestamp
from nodestate.model.versions import (
    BUSY_NODES_VERSION,
    HARMLESS_RETURNS_VERSION,
    LATE_DECISIONS_VERSION,
    LIVE_BUDGETS_VERSION,
    REPAIRS_VERSION,
    SILENT_REPAIRS_VERSION,
)

GONE: Final = "down for a day"
"""The reason that the leader gives when it releases a node that is not expected back."""
NOT_FOUND: Final = Refused(RefusalCode.NOT_FOUND, "node rule not found")
CHANGED: Final = Refused(RefusalCode.CONFLICT, "the node rule has changed")
OUTDATED: Final = Refused(RefusalCode.CONFLICT, "the step is no longer due")
TOO_MANY: Final = Refused(
    RefusalCode.CONFLICT, f"there are {NODE_RULES_MAX} node rules (NODE_RULES_MAX)"
)


@decides(UpsertNodeRule)
def decide_upsert_node_rule(
    state: State, command: UpsertNodeRule, index: int
) -> list[Event] | Refused:
    """Create or replace a rule.

    A suspended rule stays suspended. A rule with the standing `RESUMED` becomes `ACTIVE` if the
    command changes it. Refused if `cas_index` is given and is not the rule's `modify_index` (0 for
    a new rule), or if a new rule would exceed `NODE_RULES_MAX`.
    """
    known = state.node_rules.get(command.rule.name)
    if command.cas_index not in (None, known.modify_index if known else 0):
        return CHANGED
    if known is None and len(state.node_rules) >= NODE_RULES_MAX:
        return TOO_MANY
    kept = known or NodeRule(create_index=index)
    rule = replace(
        command.rule,
        standing=kept.standing,
        standing_description=kept.standing_description,
        create_index=kept.create_index,
        modify_index=kept.modify_index,
    )
    if rule == known:
        return []
    # A person resumed the rule as it was. That does not carry over to the changed rule.
    if rule.standing is Standing.RESUMED:
        rule = replace(rule, standing=Standing.ACTIVE, standing_description="")
    return [NodeRuleUpserted(replace(rule, modify_index=index))]


@decides(DeleteNodeRule)
def decide_delete_node_rule(
    state: State, command: DeleteNodeRule, index: int
) -> list[Event] | Refused:
    """Remove a rule with its cases and its holds."""
    rule = state.node_rules.get(command.name)
    if rule is None:
        return NOT_FOUND
    if command.cas_index not in (None, rule.modify_index):
        return CHANGED
    events: list[Event] = [NodeRuleDeleted(rule)]
    for case in cases_of(state, rule.name):
        if is_held(state, case):
            release = _release(command, rule, case, "the rule was deleted")
            events += decide_without_hold(state, release, index)
        events.append(RuleCaseRemoved(case))
    return events


@decides(SetRuleStanding)
def decide_set_rule_standing(
    state: State, command: SetRuleStanding, index: int
) -> list[Event] | Refused:
    """Suspend or resume a rule.

    Nothing changes, and nothing is refused, if the command resumes a rule that is not suspended, or
    suspends a suspended rule. Refused if the rule is unknown, or `cas_index` is not its
    `modify_index`.
    """
    rule = state.node_rules.get(command.name)
    if rule is None:
        return NOT_FOUND
    if command.cas_index not in (None, rule.modify_index):
        return CHANGED
    resumes_active_rule = (
        rule.standing == Standing.ACTIVE and command.standing == Standing.RESUMED
    )
    if resumes_active_rule or rule.standing is command.standing:
        return []
    changed = replace(
        rule,
        standing=command.standing,
        standing_description=command.description,
        modify_index=index,
    )
    return [NodeRuleUpserted(changed)]


@decides(SetOverallBudget)
def decide_set_overall_budget(
    state: State, command: SetOverallBudget, index: int
) -> list[Event]:
    known = state.rule_budgets.get(OVERALL)
    if known is not None and known.budget == command.budget:
        return []
    return [OverallBudgetSet(OverallBudget(budget=command.budget, modify_index=index))]


@decides(TakeRuleStep)
def decide_take_rule_step(
    state: State, command: TakeRuleStep, index: int
) -> list[Event] | Refused:
    """Take a rule's step on a node; refuse it if the facts that the leader used have changed.

    Those facts are the rule, the status and `since` of the node's condition, and what the rule's
    filter has read on the node. Other changes of the node are ignored: a steady stream of changes
    would keep the step from ever being taken.

    `CLOSE` is refused if the rule holds the node already, and the later steps if it does not. A
    suspended rule may only release and forget. `FORGET` removes the case of a node that the
    rule no longer holds, even if the node is gone. `DISPATCH` ignores the condition.
    """
    rule = state.node_rules.get(command.rule)
    if rule is None or rule.modify_index != command.rule_index:
        return CHANGED
    case = state.rule_cases.get(case_key(rule.name, command.key))
    node = state.ordinary_nodes.get(command.key)
    is_closed = is_held(state, case)
    if command.step is Step.FORGET:
        return OUTDATED if case is None or is_closed else [RuleCaseRemoved(case)]
    is_barred = rule.standing is Standing.SUSPENDED and command.step is not Step.RELEASE
    needs_hold = command.step is not Step.CLOSE
    if node is None or is_barred or is_closed != needs_hold:
        return OUTDATED
    if _may_have_left_filter(state, command, rule, node):
        return OUTDATED
    # A dispatch is due whatever the condition says: the drain may have cured the node.
    if command.step is not Step.DISPATCH and command.cause != cause_of(rule, node):
        return OUTDATED
    if command.step is Step.CLOSE:
        return _close(state, command, rule, node, case, index)
    assert case is not None
    if command.step in (Step.DRAIN, Step.POSTPONE):
        return _drain(state, command, rule, node, case, index)
    if command.step is Step.DISPATCH:
        return _dispatch(state, command, rule, node, case, index)
    return _open(state, command, rule, node, case, index)


def _may_have_left_filter(
    state: State, command: TakeRuleStep, rule: NodeRule, node: Node
) -> bool:
    reading = command.reading
    if reading is not None and state.version >= BUSY_NODES_VERSION:
        return reading != reading_of(state, node, reading.inputs)
    goes_by_class = bool(rule.filter) or state.version < LATE_DECISIONS_VERSION
    return goes_by_class and command.computed_class != node.computed_class


def _open(
    state: State,
    command: TakeRuleStep,
    rule: NodeRule,
    node: Node,
    case: RuleCase,
    index: int,
) -> list[Event] | Refused:
    """Release the rule's hold on the node, and mark the case as open.

    Refused if the case has changed since the leader read it. From `REPAIRS_VERSION` on, also
    refused while an allocation of the repair job is on its node, or if the reason is `GONE` and
    the node is no longer down. A repair job that has no allocation yet prevents nothing.
    """
    if command.case_index != case.modify_index:
        return OUTDATED
    is_back = command.reason == GONE and node.status is not NodeStatus.DOWN
    if state.version >= REPAIRS_VERSION and (is_back or is_repair_placed(state, case)):
        return OUTDATED
    release = _release(command, rule, case, command.reason)
    opened = replace(case, is_closed=False, modify_index=index)
    return [*decide_without_hold(state, release, index), RuleCaseUpserted(opened)]


def _close(
    state: State,
    command: TakeRuleStep,
    rule: NodeRule,
    node: Node,
    known: RuleCase | None,
    index: int,
) -> list[Event] | Refused:
    """Place the rule's hold on an unhealthy node if the budgets allow it, and write its case.

    Refused if a budget is used up, with the reason. Refused as outdated if the condition no
    longer calls for a hold (`ailment_of`), the node is in another budget group than the leader
    saw, or it is down or in doubt and must be left alone (`is_left_for_dead`). A refusal of the
    hold itself is passed on.
    """
    condition = ailment_of(rule, node, known)
    if condition is None or command.group != rule.budget.group_of(node):
        return OUTDATED
    if state.version >= LIVE_BUDGETS_VERSION and is_left_for_dead(rule, node, known):
        return OUTDATED
    matching_count = fleet_size(state)
    if needs_census(rule):
        # Nodes may have left the filter or the group since the leader counted them. If the
        # checksum differs, count 0: the percentage then allows one node, until the leader has
        # counted again.
        seen = command.census
        if seen is not None and seen == census_of(state, seen.create_index_max):
            matching_count = command.matching_count
        else:
            matching_count = 0
    if reason := Spending(state, rule).spend(command.key, node, matching_count):
        return Refused(RefusalCode.CONFLICT, reason)
    relapses = rule.relapses
    earlier = known.closed_at if known else ()
    recent = (one for one in earlier if one.ns > command.at_ns - relapses.within)
    kept_count = max(relapses.count, 1)
    closed_at = (*recent, Timestamp(command.at_ns))[-kept_count:]
    case = RuleCase(
        rule=rule.name,
        node_key=command.key,
        condition=rule.condition,
        is_closed=True,
        closed_at=closed_at,
        has_relapsed=len(closed_at) == relapses.count,
        modify_index=index,
    )
    if state.version >= LIVE_BUDGETS_VERSION:
        case = replace(case, per=rule.budget.per, group=command.group)
    reason = condition.message or f"{condition.name} is unhealthy"
    return _with_case(case, decide_set_hold(state, _hold(command, rule, reason), index))


def _drain(
    state: State,
    command: TakeRuleStep,
    rule: NodeRule,
    node: Node,
    case: RuleCase,
    index: int,
) -> list[Event] | Refused:
    """Start the rule's drain of the node, by adding it to the hold that the rule has there.

    The step is `POSTPONE` if the leader found too little room for the node's work. Then no
    drain starts, and only the reason is written into the case, if it is new. Both steps are
    refused if the rule's hold is gone, or the rule has begun a drain since it closed the node.
    """
    hold = hold_of(node, rule.owner)
    if case.is_drained or hold is None:
        return OUTDATED
    if command.step is Step.POSTPONE:
        noted = replace(case, postponed=command.reason, modify_index=index)
        return [] if case.postponed == command.reason else [RuleCaseUpserted(noted)]
    asked = replace(_hold(command, rule, hold.reason), drain=strategy_of(rule))
    case = replace(case, is_drained=True, postponed="", modify_index=index)
    return _with_case(case, decide_set_hold(state, asked, index))


def strategy_of(rule: NodeRule) -> DrainStrategy:
    return DrainStrategy(
        deadline=rule.drain.deadline,
        ignore_system_jobs=rule.drain.ignore_system_jobs,
        start_first=rule.drain.start_first,
    )


def _dispatch(
    state: State,
    command: TakeRuleStep,
    rule: NodeRule,
    node: Node,
    case: RuleCase,
    index: int,
) -> list[Event] | Refused:
    """Dispatch the rule's repair job for the node, and write the new job's id into the case.

    Refused if the rule has no repair job, or has dispatched it since it closed the node. If the
    repair has to follow a drain (`awaits_drain`), also refused until that drain has begun and
    ended, or `is_emptied_in_silence`. A refusal of the dispatch itself is passed on.
    """
    is_drain_over = case.is_drained and (
        not node.is_draining or is_emptied_in_silence(state, command.key, node)
    )
    is_early = awaits_drain(state, rule, node, case) and not is_drain_over
    if case.dispatched_job_id or rule.dispatch is None or is_early:
        return OUTDATED
    asked = dispatch_for(state, rule, node, command.at_ns, command.seed)
    case = replace(case, dispatched_job_id=asked.child_id, modify_index=index)
    decided = decide_dispatch_job(state, asked, index)
    return decided if isinstance(decided, Refused) else _with_case(case, decided.events)


def is_emptied_in_silence(state: State, key: NodeKey, node: Node) -> bool:
    """Say whether the node is silent, and its drain waits for no allocation any more.

    The drain may still wait for a disk, which only the repair could bring back.
    """
    if state.version < SILENT_REPAIRS_VERSION or not node.is_silent:
        return False
    return not any(map(is_unfinished, work_to_drain(state, key)))


def awaits_drain(state: State, rule: NodeRule, node: Node, case: RuleCase) -> bool:
    """Say whether the rule's repair job must wait until the node has been drained.

    It must if the rule's action is `DRAIN`, with one exception. A dead node whose allocations find
    no room elsewhere is not drained, so that it can take them back when it returns. The repair of
    such a node cannot wait, because only the repair may bring the node and its work back.
    """
    is_dead_without_room = (
        state.version >= HARMLESS_RETURNS_VERSION
        and bool(case.postponed)
        and node.status is NodeStatus.DOWN
        and not node.doubted_until
        and ailment_of(rule, node, case) is not None
    )
    return rule.action is Action.DRAIN and not is_dead_without_room


def dispatch_for(
    state: State, rule: NodeRule, node: Node, at_ns: int, seed: bytes
) -> DispatchJob:
    """Return the command that dispatches the rule's repair job for a node.

    Its meta describes the node and the condition, but only with keys that the job declares.
    """
    assert rule.dispatch is not None
    key = JobKey((rule.dispatch.namespace, rule.dispatch.job_id))
    job = state.job(key)
    hold = hold_of(node, rule.owner)
    block = job.parameterized_job if job else None
    declared_keys: tuple[str, ...] = ()
    if block:
        declared_keys = (*(block.meta_required or ()), *(block.meta_optional or ()))
    meta = {
        "condition": rule.condition,
        "message": "" if hold is None else hold.reason,
        "node_id": node.id,
        "node_name": node.name,
        "rule": rule.name,
    }
    suffix = f"{at_ns // NANOSECONDS}-{seed[-4:].hex()}"
    return DispatchJob(
        at_ns=at_ns,
        asked_by=SERVER,
        key=key,
        child_id=f"{rule.dispatch.job_id}{DISPATCH_INFIX}{suffix}",
        payload=b"",
        meta={name: text for name, text in meta.items() if name in declared_keys},
        seed=seed,
    )


def _hold(command: TakeRuleStep, rule: NodeRule, reason: str) -> SetHold:
    return SetHold(
        at_ns=command.at_ns,
        asked_by=command.asked_by,
        key=command.key,
        owner=rule.owner,
        reason=reason,
        seed=command.seed,
    )


def _release(
    command: TakeRuleStep | DeleteNodeRule, rule: NodeRule, case: RuleCase, reason: str
) -> ReleaseHold:
    return ReleaseHold(
        at_ns=command.at_ns,
        asked_by=command.asked_by,
        key=case.node_key,
        owner=rule.owner,
        reason=reason,
        seed=command.seed,
    )


def _with_case(
    case: RuleCase, decided: Sequence[Event] | Refused
) -> list[Event] | Refused:
    """Return the events followed by the write of the case; a refusal is passed on."""
    if isinstance(decided, Refused):
        return decided
    return [*decided, RuleCaseUpserted(case)]


@evolves(NodeRuleUpserted)
def evolve_node_rule_upserted(state: State, event: NodeRuleUpserted) -> None:
    state.put(State.node_rules, event.rule)


@evolves(NodeRuleDeleted)
def evolve_node_rule_deleted(state: State, event: NodeRuleDeleted) -> None:
    state.remove(State.node_rules, event.rule.name)


@evolves(RuleCaseUpserted)
def evolve_rule_case_upserted(state: State, event: RuleCaseUpserted) -> None:
    state.put(State.rule_cases, event.case)


@evolves(RuleCaseRemoved)
def evolve_rule_case_removed(state: State, event: RuleCaseRemoved) -> None:
    state.remove(State.rule_cases, event.case.key)


@evolves(OverallBudgetSet)
def evolve_overall_budget_set(state: State, event: OverallBudgetSet) -> None:
    state.put(State.rule_budgets, event.overall)
