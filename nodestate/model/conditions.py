"""The limits of what is reported about a node's conditions."""

import re
from typing import Final

from nodestate.model.text import NANOSECONDS, short_digest

SUBSYSTEM: Final = "Condition"
"""The `subsystem` of node events about conditions."""
SERVERS_SOURCE: Final = "nodestate-servers"
UNREACHABLE: Final = "unreachable"
READ_ONLY: Final = "read-only"
DUPLICATE_AGENT: Final = "duplicate-agent"
NOT_HEARD: Final = "no server hears the node's agent"
NODE_UNREACHABLE: Final = "node is unreachable"
NODE_READ_ONLY: Final = "node is read-only"
NODE_INITIALIZING: Final = "node is initializing"
PASSING_REASONS: Final = (NODE_UNREACHABLE, NODE_READ_ONLY, NODE_INITIALIZING)
"""The temporary reasons why a node gets no new work.

The node's work stays, and new work that needs this very node waits.
"""
RESERVED_NAME: Final = (
    f'the servers replace the condition "{UNREACHABLE}" with their own verdict:'
    " choose another name"
)
OVERRULED: Final = f"the write has no effect while {NOT_HEARD}"
CHECKS_ATTRIBUTE: Final = "nodestate.checks"
"""The names of an agent's checks, with commas between them."""
NAME_CHARACTERS_MAX: Final = 64
NAME_RULE: Final = (
    f"1 to {NAME_CHARACTERS_MAX} letters, digits, '-', '_', '.' and ':', not only dots"
)
MESSAGE_CHARACTERS_MAX: Final = 512
"""The limit of a hold's reason too, because a node rule uses the message as that reason."""
SOURCE_CHARACTERS_MAX: Final = 64
TTL_NS_MIN: Final = NANOSECONDS
TTL_NS_MAX: Final = 30 * 24 * 3600 * NANOSECONDS
ALERTS_MAX: Final = 32
"""The most firing alerts that one condition keeps."""
ALERT_HEARD_NS: Final = 25 * 3600 * NANOSECONDS
"""How long an alert counts as heard of after a notification. Alertmanager repeats a notification
after `repeat_interval`, which is 4 hours by default, and rarely over a day."""
_NAME: Final = re.compile(rf"[a-zA-Z0-9_.:-]{{1,{NAME_CHARACTERS_MAX}}}")
_NOT_IN_NAME: Final = re.compile(r"[^a-zA-Z0-9_.:-]")


def as_condition_name(text: str) -> str:
    """Return the condition's name for an alert's name, with `_` for each space.

    A name that loses any other character ends in a digest. Otherwise `load>5` and `load<5` would
    be one condition, as would any two Chinese names of one length.
    """
    name = text.replace(" ", "_")
    if not name or _NAME.fullmatch(name):
        return name
    end = f"_{short_digest(text)}"
    return _NOT_IN_NAME.sub("_", name[: NAME_CHARACTERS_MAX - len(end)]) + end


def is_condition_name(text: str) -> bool:
    # HTTP clients take `.` and `..` out of a path.
    return bool(_NAME.fullmatch(text) and text.strip("."))
