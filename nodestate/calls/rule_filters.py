"""Which nodes a node rule is about: for the leader, a rule's status, and a trial on the past."""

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
    """A rule's filter; `RequestError` if it does not compile.

    `error` is the last one that a node has caused.
    """

    def __init__(self, rule: NodeRule) -> None:
        self._owner = rule.owner
        self._filter = compile_filter(rule.filter) if rule.filter else None
        self.error: Exception | None = None

    def matches(self, node: Node) -> bool:
        """Say whether the rule is about the node.

        A node that the rule holds is also tried as if it were open and ready. Otherwise a
        filter on eligibility would close and open it for ever, and one on the status would
        open it when its repair reboots it.
        """
        wanted = self._filter
        if wanted is None:
            return True
        is_held = bool(node.holds) and hold_of(node, self._owner) is not None
        try:
            return wanted.matches(node) or (is_held and wanted.matches(_opened(node)))
        except Exception as error:  # noqa: BLE001  it must neither close nor open the node
            self.error = error
            return is_held


def _opened(node: Node) -> Node:
    return replace(
        node,
        status=NodeStatus.READY,
        scheduling_eligibility=ELIGIBLE,
        drain=False,
        drain_strategy=None,
        holds=UNSET,
    )


def matching_keys(state: State, rule: NodeRule) -> Steps[Collection[NodeKey]]:
    """Return the nodes that pass a rule's filter, as they are at the first step."""
    nodes, wanted = state.nodes.copy(), RuleFilter(rule)
    if not rule.filter:
        return nodes.keys()
    keys = yield from filtered(
        lambda key: wanted.matches(nodes[key]),
        list(nodes),
        records_per_step(rule.filter),
    )
    return set(keys)


def current_plan(state: State, rule: NodeRule, now_ns: int) -> Steps[RulePlan]:
    """Judge a rule in a `pinned` state."""
    matching = yield from matching_keys(state, rule)
    return (yield from judge_rule(state, rule, matching, now_ns))
