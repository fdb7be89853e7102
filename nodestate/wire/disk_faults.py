"""Why a page of a disk is missing: the codes in `DiskPage.code`, on which the asking agent acts.

A server or an agent of 0.14.0 sends and compares only the texts, so their wording must stay for as
long as that release may run beside this one.
"""

from enum import StrEnum
from typing import Final, Self

from nodestate.wire.nodes import DiskPage

SILENCE_S_MAX: Final = 120.0
"""How long the old node may be silent before its disk is given up, as while it reboots."""


class DiskFault(StrEnum):
    """A fault's code, with the text that users read."""

    text: str

    def __new__(cls, code: str, text: str = "") -> Self:
        fault = str.__new__(cls, code)
        fault._value_ = code
        fault.text = text
        return fault

    NONE_HAS_RUN = "none_has_run", "no earlier allocation is known to have run"
    NODE_GONE = "node_gone", "the node is gone"
    LONG_SILENT = "long_silent", "the node has been silent for two minutes"
    CANNOT_SEND = "cannot_send", "the node's agent is Nomad's, or older than 0.13.0"
    REMOVED = "removed", "its data has been removed"
    REMOVED_IN_PART = "removed_in_part", "its data has been removed in part"
    NOT_STOPPED = "not_stopped", "it has not stopped"
    """Without `may_pass`, the allocation runs on until its replacement is healthy."""
    SILENT = "silent", "the node does not answer"
    LATE = "late", "the node is alive, but its agent has sent no page in time"
    NOT_KNOWN = "not_known", "the agent does not know it"
    NOT_AWAITED = "not_awaited", "the allocation waits for no disk"
    HANDED_OVER = "handed_over"
    """The disk went to `taker_id`, and a restore has made the servers forget that."""
    OTHER = "other"
    """A failure that leaves the data where it is, such as an unreadable file."""

    def page(self, text: str = "", *, may_pass: bool = False) -> DiskPage:
        """Return an answer with this fault; `text` is for a fault that has none of its own."""
        return DiskPage(fault=self.text or text, code=self.value, may_pass=may_pass)


NO_DATA: Final = (
    DiskFault.NONE_HAS_RUN,
    DiskFault.NODE_GONE,
    DiskFault.LONG_SILENT,
    DiskFault.CANNOT_SEND,
    DiskFault.REMOVED,
    DiskFault.REMOVED_IN_PART,
    DiskFault.NOT_STOPPED,
)
"""Without `may_pass`, these say that the data cannot come, so the replacement starts empty."""
DELAYS: Final = (
    DiskFault.NOT_STOPPED,
    DiskFault.SILENT,
    DiskFault.LATE,
    DiskFault.NOT_KNOWN,
    DiskFault.NOT_AWAITED,
)
"""These say nothing against the part that is copied already, so the same page is asked for again."""


def fault_of(answer: DiskPage) -> DiskFault | None:
    """Return why an answer has no page, if it has none. A later release's code counts as `OTHER`."""
    if answer.code:
        return DiskFault(answer.code) if answer.code in DiskFault else DiskFault.OTHER
    if not answer.fault:
        return None
    text = answer.fault.rpartition(": ")[2]  # a server names the holder before the text
    return next((one for one in DiskFault if one.text == text), DiskFault.OTHER)
