"""What a node rule is doing now, and what it would have done in the past."""

from nodestate.model.node import Record
from nodestate.model.node_rule import NodeRule
from nodestate.model.text import NO_TIME, Timestamp


class RuleNode(Record, frozen=True, kw_only=True):
    """A node that is unhealthy, or that the rule holds.

    `Phase` is `pending`, `waiting`, `excused`, `held`, `needs_room`, `draining`, `recovering`
    or `needs_person`, and `Description` says why. `Message` and `Since` are the condition's.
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

    `IsUnreported` says that no node that passes the filter has or checks the rule's condition.
    """

    rule: NodeRule
    matching_count: int = 0
    unhealthy_count: int = 0
    closed_count: int = 0
    nodes: tuple[RuleNode, ...] = ()
    is_unreported: bool = False


class TrialSpan(Record, frozen=True, kw_only=True):
    """A time for which a node would have been closed, or would have waited for that.

    `Ended` is `null` if it lasts to the trial's end. `Description` says why a node waits, or
    why it was opened or is still closed; `Message` is the condition's when the time began.
    """

    node_id: str
    node_name: str
    began: Timestamp
    ended: Timestamp = NO_TIME
    message: str = ""
    description: str = ""


class RuleTrial(Record, frozen=True, kw_only=True):
    """What a rule would have done from `Since` to `Until`, the oldest first.

    The counts also have what the lists leave out. `MostClosedCount` is the most nodes that
    were closed at once. `Caveats` says what the trial cannot know.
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
