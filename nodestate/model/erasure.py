"""The erasure of a job's past from the history."""

import re
from typing import Final

from nodestate.model.batch import DISPATCH_INFIX, PERIODIC_INFIX
from nodestate.model.job import JobKey
from nodestate.model.node import Record

_INFIX: Final = re.compile(f"{DISPATCH_INFIX}|{PERIODIC_INFIX}")


class Erasure(Record, frozen=True, kw_only=True):
    """An order to all servers to erase a job's and its children's history before `modify_index`."""

    namespace: str
    job_id: str
    create_index: int
    modify_index: int

    @property
    def key(self) -> JobKey:
        return JobKey((self.namespace, self.job_id))


def lineage(job_id: str) -> list[str]:
    """Return a job's id, followed by the ids of its ancestors, as the id itself implies them."""
    return [job_id, *(job_id[: found.start()] for found in _INFIX.finditer(job_id))]
