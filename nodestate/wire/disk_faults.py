"""The texts in `DiskPage.fault` on which a replacement's agent acts.

Only a text can say why a page is missing: a server of an earlier release passes on no field that it
does not know. Any other text stands for a failure that leaves the data where it is.
"""

from typing import Final

SILENCE_S_MAX: Final = 120.0
"""How long the old node may be silent before its disk is given up, as while it reboots."""

NONE_HAS_RUN: Final = "no earlier allocation is known to have run"
NODE_GONE: Final = "the node is gone"
LONG_SILENT: Final = "the node has been silent for two minutes"
CANNOT_SEND: Final = "the node's agent is Nomad's, or older than 0.13.0"
REMOVED: Final = "its data has been removed"
REMOVED_IN_PART: Final = "its data has been removed in part"
NOT_STOPPED: Final = "it has not stopped"
"""Without `may_pass`, the allocation runs on until its replacement is healthy."""
SILENT: Final = "the node does not answer"
LATE: Final = "the node is alive, but its agent has sent no page in time"
NOT_KNOWN: Final = "the agent does not know it"
NOT_AWAITED: Final = "the allocation waits for no disk"

NO_DATA: Final = (
    NONE_HAS_RUN,
    NODE_GONE,
    LONG_SILENT,
    CANNOT_SEND,
    REMOVED,
    REMOVED_IN_PART,
    NOT_STOPPED,
)
"""Without `may_pass`, these say that the data cannot come, so the replacement starts empty."""
DELAYS: Final = (NOT_STOPPED, SILENT, LATE, NOT_KNOWN, NOT_AWAITED)
"""These say nothing against the part that is copied already, so the same page is asked for again."""


def is_among(fault: str, *texts: str) -> bool:
    """Say whether a fault is one of these texts, before which a server may have named the holder."""
    return fault.rpartition(": ")[2] in texts
