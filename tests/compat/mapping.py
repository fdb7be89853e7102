"""Maps the indexes in a recording to those that our server gave in their place.

Absolute values differ from run to run. But a recorded index must always stand for the same index of
ours, the order must be the same, and two writes must never share an index.
"""


class IndexMap:
    """The pairs of a recorded index and our index that the answers so far have shown."""

    def __init__(self):
        self._ours = {}
        self._writes = set()

    def bind(self, recorded, ours, *, is_write=False):
        """Add a pair; return how it contradicts the earlier pairs, or `None`."""
        known = self._ours.setdefault(recorded, ours)
        if known != ours:
            return f"recorded index {recorded} was {known} before and is {ours} now"
        if is_write:
            self._writes.add(recorded)
        for other_recorded, other_ours in self._ours.items():
            if not self._keeps_order(recorded, ours, other_recorded, other_ours):
                return (
                    f"recorded {recorded} is {ours}, but recorded {other_recorded} "
                    f"is {other_ours}: not in the recorded order"
                )
        return None

    def translate(self, recorded):
        """Return our index for a recorded one; an index that no answer had is returned as it is.

        An index one below a known one means "anything older than that", and becomes one below ours.
        """
        if recorded in self._ours:
            return self._ours[recorded]
        if recorded + 1 in self._ours:
            return self._ours[recorded + 1] - 1
        return recorded

    def _keeps_order(self, recorded, ours, other_recorded, other_ours):
        if recorded > other_recorded:
            recorded, ours, other_recorded, other_ours = (
                other_recorded,
                other_ours,
                recorded,
                ours,
            )
        if recorded == other_recorded:
            return True
        if recorded in self._writes and other_recorded in self._writes:
            return ours < other_ours
        return ours <= other_ours
