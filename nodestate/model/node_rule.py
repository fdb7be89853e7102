"""Node rules: what the servers do about a node whose condition is unhealthy.

A rule closes a node with a hold of the owner `rule:NAME`. What else the rule must remember
of the node, also after the hold, is the node's case. Durations are nanoseconds.
"""

from enum import StrEnum
from typing import Annotated, Final

from msgspec import UNSET, UnsetType

from nodestate.model.node import Node, NodeKey, Record
from nodestate.model.text import NANOSECONDS, NO_TIME, Timestamp
from nodestate.model.versions import LIVE_BUDGETS_VERSION, Since

NODE_RULES_MAX: Final = 256
OWNER_PREFIX: Final = "rule:"
OVERALL: Final = "overall"
"""The key of the budget over all rules."""
_HOUR_NS: Final = 3600 * NANOSECONDS
_NODE_FIELDS: Final = {
    "Datacenter": "datacenter",
    "NodeClass": "node_class",
    "NodePool": "node_pool",
}


class Budget(Record, frozen=True, kw_only=True):
    """How many nodes may be closed at once; of a number and a share, the lower counts.

    With `per`, such as `Meta.rack`, each value of that key has a budget of its own.
    """

    nodes: int = 0
    percent: int = 0
    per: str = ""

    def allowed(self, node_count: int) -> int:
        """Return how many of `node_count` nodes may be closed; 0 for an empty budget.

        A percentage is rounded down, but allows at least one node.
        """
        share = max(1, node_count * self.percent // 100) if self.percent else 0
        return min((one for one in (self.nodes, share) if one), default=0)

    def group_of(self, node: Node) -> str:
        """Return the node's value of `per`. Nodes without one share a budget."""
        if self.per in _NODE_FIELDS:
            return str(getattr(node, _NODE_FIELDS[self.per]))
        field, _, key = self.per.partition(".")
        texts = {"Meta": node.meta, "Attributes": node.attributes}.get(field)
        return (texts or {}).get(key, "")


def is_budget_key(text: str) -> bool:
    field, _, key = text.partition(".")
    return text in _NODE_FIELDS or (field in ("Meta", "Attributes") and bool(key))


class OverallBudget(Record, frozen=True, kw_only=True):
    """The budget of all rules together; it has no `per`."""

    budget: Budget
    modify_index: int = 0


class Action(StrEnum):
    """What a rule does to a node."""

    HOLD = "hold"
    DRAIN = "drain"


class Standing(StrEnum):
    """Whether a rule acts."""

    ACTIVE = "active"
    SUSPENDED = "suspended"
    """The rule only opens nodes: most of its nodes were unhealthy, so the check may be at fault."""
    RESUMED = "resumed"
    """An operator has resumed the rule. It is `active` again once most nodes are not unhealthy."""


class RuleDrain(Record, frozen=True, kw_only=True):
    """The drain of a rule, with the meanings of `DrainStrategy`."""

    deadline: int = _HOUR_NS
    ignore_system_jobs: bool = False
    start_first: Annotated[bool | UnsetType, Since(7)] = UNSET


class Repair(Record, frozen=True, kw_only=True):
    """The parameterized job that a rule dispatches, once each time it closes a node."""

    job_id: str = ""
    namespace: str = "default"


class Relapses(Record, frozen=True, kw_only=True):
    """A limit on closings: a node that is closed `count` times in the span `within` stays held.

    A `count` of 0 is no limit.
    """

    count: int = 3
    within: int = 24 * _HOUR_NS


class NodeRule(Record, frozen=True, kw_only=True):
    """A node rule. The servers set `standing` and the fields after it."""

    name: str = ""
    description: str = ""
    condition: str = ""
    for_: int = 0
    filter: str = ""
    action: Action = Action.HOLD
    drain: RuleDrain = RuleDrain()
    dispatch: Repair | None = None
    budget: Budget = Budget(percent=10)
    recover_after: int = 0
    release_by_hand: bool = False
    relapses: Relapses = Relapses()
    standing: Standing = Standing.ACTIVE
    standing_description: str = ""
    create_index: int = 0
    modify_index: int = 0

    @property
    def owner(self) -> str:
        return OWNER_PREFIX + self.name


class Step(StrEnum):
    """What a rule does next about one node."""

    CLOSE = "close"
    DRAIN = "drain"
    POSTPONE = "postpone"
    """In place of `DRAIN`: write down why the drain has to wait."""
    DISPATCH = "dispatch"
    RELEASE = "release"
    FORGET = "forget"


class RuleCase(Record, frozen=True, kw_only=True):
    """What one rule has done to one node."""

    rule: str
    node_key: NodeKey
    condition: str = ""
    is_closed: bool = False
    closed_at: tuple[Timestamp, ...] = ()
    """The last closings, as far as they count towards `Relapses`."""
    has_relapsed: bool = False
    is_drained: bool = False
    """Whether the rule has begun a drain since the last closing."""
    postponed: str = ""
    """Why the drain waits, if the leader has looked for room and found too little."""
    dispatched_job_id: str = ""
    excused_since: Timestamp = NO_TIME
    """The condition's `since` when an operator opened the node; the rule excuses that episode."""
    modify_index: int = 0
    per: Annotated[str, Since(LIVE_BUDGETS_VERSION)] = ""
    group: Annotated[str, Since(LIVE_BUDGETS_VERSION)] = ""
    """The node's value of the budget's `per` when the rule closed the node.

    The hold keeps counting against that group's budget, because a reinstalled node may register
    without its rack for a while.
    """

    @property
    def key(self) -> str:
        return case_key(self.rule, self.node_key)


def case_key(rule: str, node_key: NodeKey) -> str:
    return f"{rule}/{node_key}"
