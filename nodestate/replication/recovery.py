"""When a server that has started may answer stale reads: its index never goes back.

With an exact mark of what it had applied, the server may answer once it has applied that
entry again, from its own log or from a leader's. Without one it cannot know what it has shown.
It then waits until it has everything that was committed when it started.
"""

from nodestate.ports import Recovery
from nodestate.raft.core import Engine
from nodestate.storage.applied import AppliedFile
from nodestate.storage.journal import Journal
from nodestate.storage.records import LogBase


class RecoveryTracker:
    """Follows one start of a server; `stage` becomes `Recovery.DONE` and stays so.

    `marked_index` is the mark that was found, and `commit_index` how much of the log it
    shows to be committed; both are 0 if there is none.
    """

    def __init__(self, file: AppliedFile, journal: Journal) -> None:
        self._file = file
        self._journal = journal
        self.marked_index = self.commit_index = 0
        self.is_done, self.stage = False, Recovery.NO_MARK
        mark = file.found
        if mark is None:
            return
        # The marked entry may have been applied before it was synced here. Then the log ends
        # earlier, or has an uncommitted entry of another term at that index (F19).
        if journal.holds(LogBase(mark.at_index, mark.term)):
            self.commit_index = mark.at_index
        self.marked_index = mark.at_index
        self.stage = Recovery.BEHIND_MARK if mark.is_exact else Recovery.POWER_LOST

    def advance(self, engine: Engine, index: int, *, is_caught_up: bool) -> None:
        """Call with the applied index, before any read can see it, and until `is_done`."""
        if not self.is_done:
            # A deposed leader can make a follower seem caught up. The state's age is known
            # only from a leader that a majority has answered lately.
            is_current = is_caught_up and engine.state_age_s() is not None
            is_enough = is_current or self.stage is Recovery.BEHIND_MARK
            if index < self.marked_index or not is_enough:
                return
            self.is_done, self.stage = True, Recovery.DONE
        self._file.record(index, self._journal.term_at(index))

    def close(self) -> None:
        self._file.close()
