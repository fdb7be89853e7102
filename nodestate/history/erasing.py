"""Decides which changes and records an erasure covers; an erasure removes a job's past.

Nothing that an erasure covers is written to the history file or given to a reader. What the file
held already is removed chunk by chunk. The file is then replaced by a copy, which does not have the
old file's unused bytes.
"""

from typing import Any, Final

from nodestate.fsm.erasures import last_erasure_index
from nodestate.fsm.state import State
from nodestate.history.kinds import KINDS
from nodestate.model.erasure import lineage
from nodestate.model.job import JobKey

ERASED_GAUGE: Final = "nodestate_history_erased_index"
ERASED_DESCRIPTION: Final = "Index of the last erasure that this server finished; -1 if the history is off but its file exists."
FAILING_GAUGE: Final = "nodestate_history_failing"


class Erasures:
    """A copy of a state's erasures, each of which removes one job's past from the history.

    `index` is the log index of the newest erasure.
    """

    def __init__(self, state: State) -> None:
        self._erasures = state.erasures.copy()
        self.index = last_erasure_index(state)

    def index_of(self, namespace: str, job_id: str) -> int:
        """Return the log index before which a job's history is erased, or 0 if it never was."""
        found = (
            self._erasures.get(JobKey((namespace, one))) for one in lineage(job_id)
        )
        return max((one.modify_index for one in found if one), default=0)

    def covers(self, table: str, record: Any, index: int) -> bool:
        """Say whether a record, as it was at an index, is erased."""
        job_id_of = KINDS[table].job_id_of
        if index >= self.index or record is None or job_id_of is None:
            return False
        return index < self.index_of(record.namespace, job_id_of(record))
