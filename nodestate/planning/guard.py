"""How a pass over many records goes on when one of them raises."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from nodestate.fsm.state import JOBS, NODES, State
from nodestate.model.job import JobKey
from nodestate.model.node import NodeKey

Subject = tuple[str, Any]
"""What an error is blamed on: a table's name, and a key in it. Allocations, evaluations and
deployments count for their job."""


def of_job(key: JobKey) -> Subject:
    return JOBS, key


def of_node(key: NodeKey) -> Subject:
    return NODES, key


def of_owner(state: State, table: str, id_: str) -> Subject:
    """Return the job of an allocation, evaluation or deployment; if that is gone, itself."""
    record = getattr(state, table).get(id_)
    return (table, id_) if record is None else of_job(record.job_key)


class Guard:
    """Says which records to leave out, and takes their errors.

    This one leaves nothing out and raises every error, as previews and dry runs want. The
    leader's services have one that sets records aside.
    """

    def skips(self, subject: Subject) -> bool:
        del subject
        return False

    def blame(self, subject: Subject | None, error: Exception) -> None:
        """Take an error; `subject` is `None` if no one record caused it."""
        del subject
        raise error

    @contextmanager
    def around(self, subject: Subject | None) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001  whatever it is, the others must go on
            self.blame(subject, error)


UNGUARDED: Final = Guard()
