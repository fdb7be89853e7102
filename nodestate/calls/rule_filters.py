"""Selects the nodes that a node rule applies to.

The leader, a rule's status and a rule's trial on past states all use this module.
"""

from collections.abc import Collection

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm.state import State
from nodestate.model.holds import hold_of
from nodestate.model.node import ELIGIBLE, Node, NodeKey, NodeStatus
from nodestate.model.node_rule import NodeRule
from nodestate.planning.node_rules import RulePlan, judge_rule
from nodestate.planning.steps import Steps, filtered
from nodestate.query.filters import compile_filter, records_per_step


class RuleFilter:
    """A rule's compiled filter; the constructor raises `RequestError` if the filter is invalid.

    `error` is the last exception that the filter raised on a node.
    """

    def __init__(self, rule: NodeRule) -> None:
        self._owner = rule.owner
        self._filter = compile_filter(rule.filter) if rule.filter else None
        self.error: Exception | None = None

    def matches(self, node: Node) -> bool:
        """Say whether the rule applies to the node.

        A node on which the rule has a hold also matches if it would match when ready, eligible
        and not draining. Otherwise a filter on eligibility would set and release the hold for
        ever, and a filter on the status would release the hold when the repair reboots the
        node.

        If the filter raises, a held node matches and any other node does not, so no hold
        changes.
        """
        wanted = self._filter
        if wanted is None:
            return True
        is_held = bool(node.holds) and hold_of(node, self._owner) is not None
        try:
            return wanted.matches(node) or (is_held and wanted.matches(_opened(node)))
        except Exception as error:  # noqa: BLE001  an error must change no hold
            self.error = error
            return is_held


def _opened(node: Node) -> Node:
    """Return a copy of the node that is ready, eligible, not draining and without holds."""
    return replace(
        node,
        status=NodeStatus.READY,
        scheduling_eligibility=ELIGIBLE,
        drain=False,
        drain_strategy=None,
        holds=UNSET,
    )


def matching_keys(state: State, rule: NodeRule) -> Steps[Collection[NodeKey]]:
    """Return the keys of the nodes that a rule applies to, working in steps.

    These are the ordinary nodes that `RuleFilter.matches` accepts, and never an external one.
    An invalid filter raises `RequestError`. The first step copies the table of nodes, so later
    changes do not affect the result.
    """
    nodes = state.ordinary_nodes.copy()
    wanted = RuleFilter(rule)
    if not rule.filter:
        return nodes.keys()
    keys = yield from filtered(
        lambda key: wanted.matches(nodes[key]),
        list(nodes),
        records_per_step(rule.filter),
    )
    return set(keys)


def current_plan(state: State, rule: NodeRule, now_ns: int) -> Steps[RulePlan]:
    """Return what a rule would do now; `state` must come from `planning.node_rules.pinned`."""
    matching = yield from matching_keys(state, rule)
    return (yield from judge_rule(state, rule, matching, now_ns))
