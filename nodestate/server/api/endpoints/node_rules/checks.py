"""Decodes and validates the node rule or the budget in a request's body."""

import difflib
import re
from collections.abc import Iterator
from heapq import nsmallest
from typing import Final

import msgspec
from msgspec.structs import replace

from nodestate.errors import RequestError
from nodestate.fsm.state import State
from nodestate.languages.query.filters import compile_filter
from nodestate.model import conditions
from nodestate.model.job import DEFAULT_NAMESPACE, JobKey
from nodestate.model.node import Node
from nodestate.model.node_rule import Budget, NodeRule, Repair, is_budget_key
from nodestate.model.text import IN_NANOSECONDS, NANOSECONDS, excerpt, lacks_unit
from nodestate.planning.symptoms import DEVICE, DRIVER, FAILING_STARTS, FLAPPING
from nodestate.server.api.call import HttpCall
from nodestate.server.api.request import check_namespace
from nodestate.wire.node_shapes import FilteredNode

NAME_RULE: Final = (
    "1 to 59 letters, digits, '-', '_' and '.', the first a letter or digit"
)
TEXT_CHARACTERS_MAX: Final = 256
DURATION_DAYS_MAX: Final = 365
BUDGET_NODES_MAX: Final = 1_000_000
RELAPSES_MAX: Final = 100
"""The highest `Relapses.Count`. For each rule and node, the state keeps the times of up to `Count`
closings, or of the last closing if `Count` is 0."""
BUILT_IN_CONDITIONS: Final = frozenset(
    {"disk", "inodes", "memory", conditions.READ_ONLY, conditions.DUPLICATE_AGENT}
    | {DEVICE, DRIVER, FAILING_STARTS, FLAPPING, conditions.UNREACHABLE}
)
"""The conditions that agents and servers set by themselves. A node has such a condition only after
its first fault."""
CHECKS_CHARACTERS_MAX: Final = 2048
SUGGESTED_NAMES_MAX: Final = 256

_NAME: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,58}")
"""Matches a rule's name. `rule:NAME` is the owner of a hold, and an owner has at most 64
characters."""
_CHANGED_BY_RULES: Final = frozenset({"Events", "LastDrain", "ModifyIndex"})
"""The fields of a node that a rule's filter must not read, because the rule itself changes them. A
filter can be run as if the rule's hold were not there, but these changes cannot be undone."""
_NODE_KEYS: Final = {
    "datacenter": "Datacenter",
    "node.datacenter": "Datacenter",
    "nodeclass": "NodeClass",
    "node.class": "NodeClass",
    "nodepool": "NodePool",
    "node.pool": "NodePool",
}
_MAPS: Final = {"meta": "Meta", "attr": "Attributes", "attributes": "Attributes"}
_META_KEYS: Final = frozenset({"condition", "message", "node_id", "node_name", "rule"})


def is_rule_name(text: str) -> bool:
    return _NAME.fullmatch(text) is not None


def parse_rule(call: HttpCall) -> NodeRule:
    """Return the request's rule in the form in which it is stored, or raise `RequestError`."""
    name = call.id_text
    if not is_rule_name(name):
        raise RequestError(f"invalid node rule name {excerpt(name)}: use {NAME_RULE}")
    rule = _decoded(call, NodeRule)
    if rule.name not in {"", name}:
        raise RequestError("Name is not the name in the request's path")
    if not conditions.is_condition_name(rule.condition):
        raise RequestError(f"Condition must be a name of {conditions.NAME_RULE}")
    _check_length("Description", rule.description)
    _check_filter(rule.filter)
    _check_duration("For", rule.for_)
    _check_duration("RecoverAfter", rule.recover_after)
    _check_duration("Relapses.Within", rule.relapses.within)
    if rule.drain.deadline != -1:  # as in a node's drain, -1 stops all work at once
        _check_duration("Drain.Deadline", rule.drain.deadline, is_deadline=True)
    elif rule.drain.start_first:
        raise RequestError("Drain.StartFirst needs time: Deadline -1 stops all at once")
    if rule.relapses.count == 1 or not 0 <= rule.relapses.count <= RELAPSES_MAX:
        raise RequestError(
            f"Relapses.Count must be from 2 to {RELAPSES_MAX}, or 0 for no limit;"
            " ReleaseByHand keeps a node held from the first time"
        )
    if rule.relapses.count and not rule.relapses.within:
        raise RequestError("Relapses.Within must not be 0; a Count of 0 is no limit")
    budget = _checked_budget(rule.budget, "Budget.")
    if not (budget.nodes or budget.percent):
        budget = replace(NodeRule().budget, per=budget.per)
    dispatch = rule.dispatch and _checked_dispatch(rule.dispatch)
    drain = replace(rule.drain, start_first=rule.drain.start_first or msgspec.UNSET)
    return replace(rule, name=name, budget=budget, dispatch=dispatch, drain=drain)


def parse_overall_budget(call: HttpCall) -> Budget:
    budget = _decoded(call, Budget)
    if budget.per:
        raise RequestError("the budget over all rules has no Per")
    return _checked_budget(budget, "")


def _decoded[T: msgspec.Struct](call: HttpCall, kind: type[T]) -> T:
    if call.sent is None:  # `null` would reset a budget
        raise RequestError("the request body must be a JSON object")
    return call.decoded(kind)


def _check_length(name: str, text: str) -> None:
    if len(text) > TEXT_CHARACTERS_MAX:
        raise RequestError(f"{name} has more than {TEXT_CHARACTERS_MAX} characters")


def _check_duration(name: str, ns: int, *, is_deadline: bool = False) -> None:
    """Refuse a duration in nanoseconds that is out of range; 0 is allowed.

    A value below 1 ms was surely meant as seconds: `"For": 60` would close a node at once.
    """
    ns_max = DURATION_DAYS_MAX * 86_400 * NANOSECONDS
    if lacks_unit(ns, is_deadline=is_deadline) or not 0 <= ns <= ns_max:
        least = "1 s" if is_deadline else "1 ms"
        raise RequestError(
            f"{name} must be 0, or from {least} to {DURATION_DAYS_MAX} days{IN_NANOSECONDS}"
        )


def _check_filter(text: str) -> None:
    if not text:
        return
    try:
        fields = compile_filter(text, FilteredNode).fields
    except RequestError as error:
        raise RequestError(f"invalid Filter: {error}") from None
    if changed := sorted(fields & _CHANGED_BY_RULES):
        raise RequestError(
            f"invalid Filter: the rule itself changes {changed[0]}, so it would close and"
            " open a node without end"
        )


def _checked_budget(budget: Budget, place: str) -> Budget:
    if not 0 <= budget.nodes <= BUDGET_NODES_MAX:
        raise RequestError(f"{place}Nodes must be from 0 to {BUDGET_NODES_MAX}")
    if not 0 <= budget.percent <= 100:
        raise RequestError(f"{place}Percent must be from 0 to 100")
    if not budget.per:
        return budget
    _check_length(f"{place}Per", budget.per)
    per = budget.per
    if per.startswith("${") and per.endswith("}"):
        per = per[2:-1]
    field, _, key = per.partition(".")
    per = _NODE_KEYS.get(per.lower()) or f"{_MAPS.get(field.lower())}.{key}"
    if not is_budget_key(per):
        raise RequestError(
            f"{place}Per is Datacenter, NodeClass, NodePool, Meta.KEY or Attributes.KEY,"
            f" not {excerpt(budget.per)}"
        )
    return replace(budget, per=per)


def _checked_dispatch(dispatch: Repair) -> Repair:
    if not dispatch.job_id:
        raise RequestError("Dispatch.JobID must name a parameterized job")
    _check_length("Dispatch.JobID", dispatch.job_id)
    namespace = dispatch.namespace or DEFAULT_NAMESPACE
    check_namespace(namespace)
    return replace(dispatch, namespace=namespace)


def condition_names(node: Node) -> list[str]:
    """Return the names of the node's conditions, and of those that its agent checks for."""
    checks = (node.attributes or {}).get(conditions.CHECKS_ATTRIBUTE, "")
    return [*(node.conditions or ()), *checks[:CHECKS_CHARACTERS_MAX].split(",")]


def condition_warning(state: State, name: str) -> str:
    """Return a warning if a condition is neither reported nor built in, else `""`."""
    names = BUILT_IN_CONDITIONS.union(
        *map(condition_names, state.ordinary_nodes.values())
    )
    if name in names:
        return ""
    text = f'no node reports the condition "{name}" so far'
    near = difflib.get_close_matches(name, nsmallest(SUGGESTED_NAMES_MAX, names), 1)
    return f'{text}; did you mean "{near[0]}"?' if near else text


def dispatch_warnings(state: State, dispatch: Repair) -> Iterator[str]:
    """Yield a warning for each reason why a rule could not use the job in `dispatch` now.

    These are not errors, because the job may still be registered or changed.
    """
    job = state.job(JobKey((dispatch.namespace, dispatch.job_id)))
    if job is None:
        yield "the job of Dispatch does not exist"
        return
    block = job.parameterized_job
    if block is None or job.dispatched:
        yield "the job of Dispatch is not parameterized"
        return
    required = set(block.meta_required or ())
    if job.stop:
        yield "the job of Dispatch is stopped"
    if not {"node_id", "node_name"} & required.union(block.meta_optional or ()):
        yield (
            "the job of Dispatch takes neither node_id nor node_name as a meta key, so it"
            " is not told the node"
        )
    if block.payload == "required" or required - _META_KEYS:
        yield (
            "the job of Dispatch requires a payload or a meta key that a rule does not"
            f" give; a rule gives {', '.join(sorted(_META_KEYS))}"
        )
