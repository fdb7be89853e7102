"""A grace period in which a node that was cut off waits for other nodes to return as well."""

from typing import Final

FOLLOW_S: Final = 30.0
"""The grace period after this node regains contact with the servers. During it, the node ignores
that other nodes became suspected while it was cut off, since those nodes may return too."""


class Sparing:
    """Says which suspicions of other nodes to ignore, as they arose while this node was cut off.

    The servers suspect a node that they have stopped hearing from. After all nodes were cut off,
    the first node that is back finds all others suspected. It would drop their service instances,
    though those still serve and their nodes are heard a moment later. So it *spares* the instances
    for `FOLLOW_S`.

    A cut shows as a rise of `leave_count`: how often the agent has left a server that did not
    answer.
    """

    def __init__(self) -> None:
        self._leave_count = 0
        """The `leave_count` at the last answer."""
        self._left_index = 0
        """The index of the last answer before the cut."""
        self._back: tuple[int, float] | None = None
        """While sparing: the index of the first answer after the cut, and when sparing ends."""

    def spares(self, modify_index: int) -> bool:
        """Say whether to ignore a suspicion that the servers wrote at this index."""
        if self._back is None:
            return False
        back_index, _ = self._back
        return self._left_index < modify_index <= back_index

    def wait_s(self, usual_s: float, leave_count: int, now_s: float) -> float:
        """Return how long a query may block, so that its answer can begin or end the sparing."""
        if leave_count != self._leave_count:
            return 0.0
        if self._back is None:
            return usual_s
        _, until_s = self._back
        return min(usual_s, max(until_s - now_s, 0.0))

    def note_answer(
        self,
        index: int,
        now_s: float,
        *,
        asked_leave_count: int,
        leave_count: int,
        is_long_back: bool,
        may_end: bool,
    ) -> bool:
        """Note an answer of the servers, and return whether the sparing has ended with it.

        The first answer after a cut begins or prolongs the sparing: for `FOLLOW_S`, suspicions are
        ignored if they were written between the last answer before the cut and this answer. The
        first answer after that time which has `may_end` ends the sparing.

        `asked_leave_count` is from when the query was sent, and `leave_count` from now.
        `is_long_back` says that the agent has had a server for a good while.
        """
        if is_long_back:
            # A query that has outlasted a short cut may bring news from long after the cut. So
            # only a cut from before the query counts.
            is_first_after_cut = asked_leave_count != self._leave_count
            self._leave_count = leave_count
        else:
            is_first_after_cut = leave_count != self._leave_count
            # A cut during this query counts for the next answer again.
            self._leave_count = asked_leave_count
        if is_first_after_cut:
            self._back = index, now_s + FOLLOW_S
            return False
        if self._back is None:
            self._left_index = index
            return False
        _, until_s = self._back
        if now_s < until_s or not may_end:
            return False
        self._back = None
        self._left_index = index
        return True
