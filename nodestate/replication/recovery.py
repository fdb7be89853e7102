"""Decides when a restarted server may answer stale reads, so that its index never goes back.

The file `applied` holds a mark: the last entry that the server may have shown to a client. If the
mark is exact, the server may answer once it has applied that entry again, from its own log or
from a leader's. Without an exact mark, as after a power cut, the server cannot know what it has
shown. It then waits until it has applied everything that was committed when it started.
"""

import structlog

from nodestate.interfaces import Recovery
from nodestate.raft.core import Engine
from nodestate.storage.applied import AppliedFile
from nodestate.storage.journal import Journal
from nodestate.storage.records import LogBase

log = structlog.get_logger(__name__)


class RecoveryTracker:
    """Tracks the recovery after one start of a server; `stage` ends at `Recovery.DONE`.

    `marked_index` is the index of the mark that was found, or 0. `commit_index` is the same index
    if the log still has the marked entry, which is then known to be committed; otherwise it is 0.
    """

    def __init__(self, file: AppliedFile, journal: Journal) -> None:
        self._file = file
        self._journal = journal
        self.marked_index = 0
        self._marked_term = 0
        self.commit_index = 0
        self.is_done = False
        self.stage = Recovery.NO_MARK
        mark = file.found
        if mark is None:
            return
        # The marked entry may have been applied before it was synced here. Then the log ends
        # earlier, or has an uncommitted entry of another term at that index (F19).
        if journal.holds(LogBase(mark.at_index, mark.term)):
            self.commit_index = mark.at_index
        self.marked_index = mark.at_index
        self._marked_term = mark.term
        self.stage = Recovery.BEHIND_MARK if mark.is_exact else Recovery.POWER_LOST

    def advance(self, engine: Engine, index: int, *, is_caught_up: bool) -> None:
        """Finish the recovery if possible; once finished, save the applied `index` as the mark.

        The recovery ends when `index` has reached `marked_index`. Without an exact mark, the server
        must also be caught up and know the age of its state. Call whenever the applied index moves,
        before any read can see it. Until `is_done`, call at every tick too.
        """
        term = self._journal.term_at(index)
        if index < self.marked_index and term > self._marked_term:
            # Terms never fall along a log, so the marked entry will never come. This happens if the
            # servers run on copies of their directories, and the copying tool, such as `tar`, read
            # the mark later than the journals.
            log.warning(
                "the cluster has lost writes that this server had served",
                served_index=self.marked_index,
                index=index,
            )
            self.marked_index = 0
            self.stage = Recovery.NO_MARK
        if not self.is_done:
            # A deposed leader can make a follower seem caught up. The state's age is known
            # only from a leader that a majority has answered lately.
            is_current = is_caught_up and engine.state_age_s() is not None
            is_mark_exact = self.stage is Recovery.BEHIND_MARK
            if index < self.marked_index or not (is_mark_exact or is_current):
                return
            self.is_done = True
            self.stage = Recovery.DONE
        self._file.record(index, term)

    def close(self) -> None:
        self._file.close()
