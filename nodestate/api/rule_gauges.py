"""Gauges of each node rule, read from the state when somebody asks the leader."""

from contextlib import suppress
from typing import Final

from nodestate.api.gauges import GaugeTable, gauge_table
from nodestate.calls.rule_filters import RuleFilter
from nodestate.errors import RequestError
from nodestate.fsm.cases import ailment_of, cases_of, is_held
from nodestate.fsm.state import State
from nodestate.model.node import NodeKey
from nodestate.model.node_rule import Action, NodeRule, Standing, case_key
from nodestate.planning.node_rules import pinned
from nodestate.planning.steps import Steps, filtered

RULE_GAUGES: Final = {
    "nodestate_rule_nodes_closed": "Nodes that a rule holds.",
    "nodestate_rule_nodes_needing_room": "Held nodes whose drain waits for room.",
    "nodestate_rule_nodes_waiting": "Nodes that a rule should close, but has not.",
    "nodestate_rule_suspended": "1 if a rule is suspended.",
}


def rule_gauges(state: State, now_ns: int) -> Steps[GaugeTable]:
    """Return the gauges; filters are tried only on unhealthy nodes."""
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
        if condition is None or condition.since.ns + rule.for_ > now_ns:
            return False
        return not is_held(state, case) and wanted.matches(node)

    return filtered(is_waiting, list(state.unhealthy_keys))
