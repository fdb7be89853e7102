"""Answers about node rules: what a rule is doing now, and what it would have done in the past."""

from nodestate.model.node import Record
from nodestate.model.node_rule import NodeRule
from nodestate.model.text import NO_TIME, Timestamp


class RuleNode(Record, frozen=True, kw_only=True):
    """A node in a rule's status: it is unhealthy, or the rule keeps it ineligible with a hold.

    `Phase` is `pending`, `waiting`, `excused`, `held`, `needs_room`, `draining`, `recovering` or
    `needs_person`, and `Description` says why. `Message` and `Since` come from the node's
    condition.
    """

    id: str
    name: str
    phase: str
    description: str = ""
    message: str = ""
    since: Timestamp = NO_TIME
    dispatched_job_id: str = ""


class RuleStatus(Record, frozen=True, kw_only=True):
    """A rule, with how many nodes pass its filter, are unhealthy, and are held by it.

    `IsUnreported` says that none of the nodes that pass the filter has the rule's condition, or
    a check for that condition.
    """

    rule: NodeRule
    matching_count: int = 0
    unhealthy_count: int = 0
    closed_count: int = 0
    nodes: tuple[RuleNode, ...] = ()
    is_unreported: bool = False


class TrialSpan(Record, frozen=True, kw_only=True):
    """A period in which a rule would have kept a node ineligible, or would have waited to do so.

    `Ended` is `null` if the period lasts to the end of the trial. `Description` says why the node
    waits, or why it was made eligible again or is still ineligible. `Message` is the message of the
    node's condition when the period began.
    """

    node_id: str
    node_name: str
    began: Timestamp
    ended: Timestamp = NO_TIME
    message: str = ""
    description: str = ""


class RuleTrial(Record, frozen=True, kw_only=True):
    """The result of a trial: what a node rule would have done from `Since` to `Until`.

    `Closings` and `Waits` list the oldest first, and may be incomplete; the counts include what
    they leave out. `MostClosedCount` is the highest number of nodes that the rule kept ineligible
    at once. `Caveats` says what the trial cannot know.
    """

    since: Timestamp
    until: Timestamp
    matching_count: int = 0
    closing_count: int = 0
    wait_count: int = 0
    most_closed_count: int = 0
    closings: tuple[TrialSpan, ...] = ()
    waits: tuple[TrialSpan, ...] = ()
    suspended_at: Timestamp = NO_TIME
    suspended_description: str = ""
    caveats: tuple[str, ...] = ()
