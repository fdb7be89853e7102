"""Selects the nodes that a node rule applies to.

The leader, a rule's status and a rule's trial on past states all use this module.
"""

from collections.abc import Collection, Iterator
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from nodestate.fsm.rule_cases import reading_of
from nodestate.fsm.state import State
from nodestate.languages.query.filters import (
    ValueKind,
    compile_filter,
    find_selector,
    records_per_step,
)
from nodestate.languages.query.tree import (
    Each,
    Expression,
    FieldMatch,
    MatchOperator,
    Negated,
)
from nodestate.model.command import FilterInput, TakeRuleStep
from nodestate.model.holds import hold_of
from nodestate.model.node import ELIGIBLE, Node, NodeKey, NodeStatus
from nodestate.model.node_rule import NodeRule, Step
from nodestate.model.steps import Steps, filtered
from nodestate.planning.node_rules import RulePlan, judge_rule
from nodestate.wire.node_shapes import FilteredNode

_HIDDEN_BY_HOLD: Final = frozenset(
    {"Status", "SchedulingEligibility", "Drain", "DrainStrategy", "Holds"}
)
"""The fields that `_opened` replaces."""


class RuleFilter:
    """A rule's compiled filter; the constructor raises `RequestError` if the filter is invalid.

    `error` is the last exception that the filter raised on a node.
    """

    def __init__(self, rule: NodeRule) -> None:
        self._owner = rule.owner
        self._filter = (
            compile_filter(rule.filter, FilteredNode) if rule.filter else None
        )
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

    def with_reading(self, state: State, command: TakeRuleStep) -> TakeRuleStep:
        """Return the step with what the filter reads on its node in the judged `state`.

        The state machine refuses the step if that has changed. A hold depends on no value that
        the filter does more than compare, since such a value may change with every write: the next
        pass releases a node that has left the filter. But if the hold itself could make the node
        match again, it depends on all values, as a drain and a repair do.
        """
        wanted = self._filter
        if wanted is None or command.step is Step.FORGET:
            return command
        inputs = list(dict.fromkeys(_inputs(wanted.expression)))
        if command.step is Step.RELEASE:
            inputs = []  # the next pass holds a node that has joined the filter
        elif command.step is Step.CLOSE and not wanted.fields & _HIDDEN_BY_HOLD:
            inputs = [one for one in inputs if one.compared_with is not None]
        reading = reading_of(state, state.nodes[command.key], tuple(inputs))
        return replace(command, reading=reading)


def _inputs(
    expression: Expression, bound: tuple[str, ...] = ()
) -> Iterator[FilterInput]:
    """Yield the values of a node that an expression reads.

    `bound` has the names that enclosing `any` and `all` give to parts of their collections.
    """
    if isinstance(expression, FieldMatch):
        if expression.path[0] not in bound:
            yield from _sources_of(expression.path) or [_input_of(expression)]
    elif isinstance(expression, Negated):
        yield from _inputs(expression.part, bound)
    elif isinstance(expression, Each):
        if expression.path[0] not in bound:
            yield from _sources_of(expression.path) or [FilterInput(expression.path)]
        yield from _inputs(expression.part, (*bound, *expression.names))
    else:
        for part in expression.parts:
            yield from _inputs(part, bound)


def _sources_of(path: tuple[str, ...]) -> list[FilterInput]:
    """Return the stored values from which a field is computed; none for a stored field."""
    return [FilterInput(one) for one in FilteredNode.sources.get(path[0], ())]


def _input_of(test: FieldMatch) -> FilterInput:
    kind = find_selector(test.path, FilteredNode).kind
    if test.operator is MatchOperator.IN and kind is ValueKind.MAP:
        return FilterInput((*test.path, test.value), compared_with="")
    if test.operator in (MatchOperator.EQUAL, MatchOperator.EMPTY, MatchOperator.NULL):
        return FilterInput(test.path, compared_with=test.value)
    return FilterInput(test.path)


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
