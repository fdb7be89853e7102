"""Serves the endpoints for node rules, their status, and the budget over all rules.

A rule may name a job to dispatch. `node:read` alone does not permit seeing that name: see
`_may_see_job`.
"""

from functools import partial
from typing import Final

from msgspec.structs import replace

from nodestate.acl.policies import DISPATCH_JOB, READ_JOB
from nodestate.clock import in_slices
from nodestate.errors import PermissionDeniedError
from nodestate.fsm.node_rules import NOT_FOUND
from nodestate.fsm.rule_cases import cases_of, is_held
from nodestate.fsm.state import JOBS, NODES, State
from nodestate.model.batch import DISPATCH_INFIX
from nodestate.model.command import (
    DeleteNodeRule,
    SetOverallBudget,
    SetRuleStanding,
    UpsertNodeRule,
)
from nodestate.model.node import Condition
from nodestate.model.node_rule import (
    OVERALL,
    Budget,
    NodeRule,
    Repair,
    Standing,
    case_key,
)
from nodestate.model.steps import mapped
from nodestate.planning.node_rules import CANNOT_DISPATCH, Finding, judge_rule, pinned
from nodestate.server.api.call import HttpCall, begin_read, read, text_reply, written
from nodestate.server.api.endpoints.jobs.writes import check_open
from nodestate.server.api.endpoints.node_rules.checks import (
    condition_names,
    condition_warning,
    dispatch_warnings,
    is_rule_name,
    parse_overall_budget,
    parse_rule,
)
from nodestate.server.api.endpoints.node_rules.trial import try_rule
from nodestate.server.api.past import TIME, open_history, parse_time
from nodestate.server.api.replies import Reply
from nodestate.server.api.request import read_cas
from nodestate.server.api.route import (
    DELETES,
    NOTHING,
    READING,
    READS,
    WITH_BODY,
    WRITES,
    Operation,
    Parameter,
    Route,
    integer,
    read_of,
    write_of,
)
from nodestate.server.calls.audit import Audit
from nodestate.server.calls.authorization import authorize_if
from nodestate.server.calls.permissions import NODE_READ, NODE_WRITE, need_name
from nodestate.server.calls.problems import refused
from nodestate.server.calls.rule_filters import matching_keys
from nodestate.watches.watch import record_key, table_key
from nodestate.wire.node_rules import RuleNode, RuleStatus, RuleTrial

_RULES: Final = State.node_rules.name
_BUDGETS: Final = State.rule_budgets.name
_OF_STATUS: Final = (NODES, JOBS, _RULES, _BUDGETS, State.rule_cases.name)

# Reads


async def list_rules(call: HttpCall) -> Reply:
    """Answer `GET /v1/node-rules` with the rules, sorted by name."""
    options = await begin_read(call)
    state, headers = await read(
        call, options, lambda now: now.table_index(_RULES), table_key(_RULES)
    )
    rules = [_shown(call, state.node_rules[name]) for name in sorted(state.node_rules)]
    return call.json(rules, headers=headers)


async def read_rule(call: HttpCall) -> Reply:
    """Answer `GET /v1/node-rule/:name`."""
    name, options = call.id_text, await begin_read(call)
    state, headers = await read(
        call,
        options,
        lambda now: now.record_index(_RULES, now.node_rules.get(name)),
        record_key(_RULES, name),
    )
    if name not in state.node_rules:
        return text_reply(404, NOT_FOUND.reason, headers)
    return call.json(_shown(call, state.node_rules[name]), headers=headers)


async def read_status(call: HttpCall) -> Reply:
    """Answer `GET /v1/node-rule/:name/status`."""
    options = await begin_read(call)
    state, headers = await read(
        call,
        options,
        lambda now: max(map(now.table_index, _OF_STATUS)),
        *map(table_key, _OF_STATUS),
    )
    rule = state.node_rules.get(call.id_text)
    if rule is None:
        return text_reply(404, NOT_FOUND.reason, headers)
    state, clock = pinned(state), call.backend.clock
    matching = await in_slices(matching_keys(state, rule), clock)
    plan = await in_slices(judge_rule(state, rule, matching, clock.now_ns()), clock)
    names = (condition_names(state.nodes[key]) for key in matching)
    call.permit_again()
    shown = partial(_node_shown, state, rule, may_see_job=_may_see_job(call, rule))
    findings = [one for one in plan.findings if one.phase]
    nodes = await in_slices(mapped(shown, findings), clock)
    status = RuleStatus(
        rule=_shown(call, rule),
        matching_count=plan.matching_count,
        unhealthy_count=plan.unhealthy_count,
        closed_count=sum(is_held(state, one) for one in cases_of(state, rule.name)),
        nodes=tuple(sorted(nodes, key=lambda one: (one.name, one.id))),
        is_unreported=not any(rule.condition in one for one in names),
    )
    return call.json(status, headers=headers)


def _node_shown(
    state: State, rule: NodeRule, finding: Finding, *, may_see_job: bool
) -> RuleNode:
    node = state.nodes[finding.key]
    condition = node.condition(rule.condition) or Condition()
    case = state.rule_cases.get(case_key(rule.name, finding.key))
    job_id = case.dispatched_job_id if case and case.is_closed else ""
    description = finding.description
    if not may_see_job and description.startswith(CANNOT_DISPATCH):
        description = CANNOT_DISPATCH
    # When the job was dispatched, the rule may have named another job. That job's namespace is no
    # longer known, so the caller's permission for it cannot be checked.
    is_present = rule.dispatch and job_id.startswith(
        rule.dispatch.job_id + DISPATCH_INFIX
    )
    return RuleNode(
        id=node.id,
        name=node.name,
        phase=str(finding.phase),
        description=description,
        message=condition.message,
        since=condition.since,
        dispatched_job_id=job_id if is_present and may_see_job else "",
    )


def _may_see_job(call: HttpCall, rule: NodeRule) -> bool:
    return rule.dispatch is None or call.may(READ_JOB, rule.dispatch.namespace)


def _shown(call: HttpCall, rule: NodeRule) -> NodeRule:
    """Return the rule, with a blank `Dispatch` if the caller may not read that job.

    A rule with a blank `Dispatch` is refused if the caller writes it back.
    """
    if _may_see_job(call, rule):
        return rule
    return replace(rule, dispatch=Repair(job_id="", namespace=""))


async def read_budget(call: HttpCall) -> Reply:
    """Answer `GET /v1/node-rules/budget`."""
    options = await begin_read(call)
    state, headers = await read(
        call, options, lambda now: now.table_index(_BUDGETS), table_key(_BUDGETS)
    )
    return call.json(_overall_budget(state), headers=headers)


def _overall_budget(state: State) -> Budget:
    overall = state.rule_budgets.get(OVERALL)
    return overall.budget if overall else Budget()


async def try_on_past(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node-rule/:name/test`; nothing is changed."""
    rule, backend = parse_rule(call), call.backend
    since_ns = parse_time(call.query, "since") or 0
    async with open_history(call) as timeline:
        overall = _overall_budget(backend.view.state())
        trial = await try_rule(timeline, backend.clock, rule, overall, since_ns)
    call.permit_again()
    return call.json(trial)


# Writes


async def write_rule(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node-rule/:name`."""
    rule = parse_rule(call)
    await call.prepare_write()
    await _permit_dispatch(call, rule)
    command = UpsertNodeRule(
        at_ns=call.backend.clock.now_ns(), rule=rule, cas_index=read_cas(call.query)
    )
    accepted = await call.propose(command)
    if rule.dispatch is not None:
        for text in dispatch_warnings(call.backend.view.state(), rule.dispatch):
            call.warn(text)
    if text := condition_warning(call.backend.view.state(), rule.condition):
        call.warn(text)
    return written(accepted.index)


async def resume_rule(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node-rule/:name/resume`."""
    await call.prepare_write()
    cas_index = read_cas(call.query)
    rule = call.backend.view.state().node_rules.get(call.id_text)
    if rule is None:
        raise refused(NOT_FOUND)
    await _permit_dispatch(call, rule)
    command = SetRuleStanding(
        at_ns=call.backend.clock.now_ns(),
        name=rule.name,
        standing=Standing.RESUMED,
        # Resume only the version of the rule whose job was checked above. If the caller's `cas`
        # names another version, 0 makes the command fail: no rule has the index 0.
        cas_index=rule.modify_index if cas_index in (None, rule.modify_index) else 0,
    )
    return written((await call.propose(command)).index)


async def _permit_dispatch(call: HttpCall, rule: NodeRule) -> None:
    """Require permission to dispatch the rule's job: the rule acts in the caller's name."""

    def check(asking: HttpCall) -> None:
        if rule.dispatch is None:
            return
        if not asking.may(DISPATCH_JOB, rule.dispatch.namespace):
            raise PermissionDeniedError(need_name(DISPATCH_JOB))
        check_open(asking)

    await authorize_if(call, check)


async def delete_rule(call: HttpCall) -> Reply:
    """Answer `DELETE /v1/node-rule/:name`."""
    await call.prepare_write()
    if not is_rule_name(call.id_text):
        raise refused(NOT_FOUND)
    command = DeleteNodeRule(
        at_ns=call.backend.clock.now_ns(),
        name=call.id_text,
        seed=call.backend.ids.new_seed(),
        cas_index=read_cas(call.query),
    )
    return written((await call.propose(command)).index)


async def write_budget(call: HttpCall) -> Reply:
    """Answer `PUT /v1/node-rules/budget`."""
    budget = parse_overall_budget(call)
    await call.prepare_write()
    command = SetOverallBudget(at_ns=call.backend.clock.now_ns(), budget=budget)
    return written((await call.propose(command)).index)


_CAS: Final = Parameter(
    "cas",
    "Only if the rule's `ModifyIndex` is this, or with 0 if there is no rule. Else 409.",
    integer(minimum=0),
)

ROUTES: Final = (
    Route(
        READS,
        "/v1/node-rules",
        "node_rules.list",
        list_rules,
        NODE_READ,
        read_of("List the node rules", list[NodeRule]),
    ),
    Route(
        READS,
        "/v1/node-rules/budget",
        "node_rules.budget",
        read_budget,
        NODE_READ,
        read_of("Read the budget over all node rules", Budget),
    ),
    Route(
        WRITES,
        "/v1/node-rules/budget",
        "node_rules.set_budget",
        write_budget,
        NODE_WRITE,
        write_of("Set the budget over all node rules", NOTHING, body=Budget),
    ),
    Route(
        READS,
        "/v1/node-rule/:id",
        "node_rule.read",
        read_rule,
        NODE_READ,
        read_of("Read a node rule", NodeRule),
        missing_id="missing node rule name",
    ),
    Route(
        WRITES,
        "/v1/node-rule/:id",
        "node_rule.write",
        write_rule,
        NODE_WRITE,
        write_of("Create or replace a node rule", NOTHING, _CAS, body=NodeRule),
    ),
    Route(
        DELETES,
        "/v1/node-rule/:id",
        "node_rule.delete",
        delete_rule,
        NODE_WRITE,
        write_of("Delete a node rule, and release its holds", NOTHING, _CAS),
    ),
    Route(
        READS,
        "/v1/node-rule/:id/status",
        "node_rule.status",
        read_status,
        NODE_READ,
        read_of("Say what a node rule is doing about each node", RuleStatus),
    ),
    Route(
        WRITES,
        "/v1/node-rule/:id/resume",
        "node_rule.resume",
        resume_rule,
        NODE_WRITE,
        write_of("Let a suspended node rule go on", NOTHING, _CAS),
    ),
    Route(
        WRITES,
        "/v1/node-rule/:id/test",
        "node_rule.test",
        try_on_past,
        NODE_READ,
        Operation(
            summary="Say from the history what a node rule would have done",
            parameters=(
                Parameter("since", "From this time on; else the whole history.", TIME),
                *READING,
            ),
            body=NodeRule,
            answer=RuleTrial,
            errors=(*WITH_BODY, 501, 503),
        ),
        audit=Audit.HARMLESS,
    ),
)
