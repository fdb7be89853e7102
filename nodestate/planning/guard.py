"""Lets a pass over many records go on when handling one record raises an exception."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from nodestate.fsm.state import JOBS, NODES, State
from nodestate.model.job import JobKey
from nodestate.model.node import NodeKey

Subject = tuple[str, Any]
"""The record that an error is blamed on, as a table's name and a key in that table. An error of an
allocation, evaluation or deployment is blamed on its job."""


def of_job(key: JobKey) -> Subject:
    return JOBS, key


def of_node(key: NodeKey) -> Subject:
    return NODES, key


def of_owner(state: State, table: str, id_: str) -> Subject:
    """Return the subject for an allocation, evaluation or deployment, which is the record's job.

    If the record is gone, the subject is the record's own table and id.
    """
    record = getattr(state, table).get(id_)
    return (table, id_) if record is None else of_job(record.job_key)


class Guard:
    """Receives the errors of a pass, and says which records the pass has to skip.

    This base class skips nothing and raises every error, as previews and dry runs need. The
    leader's services use a subclass that sets the failing records aside.
    """

    def skips(self, subject: Subject) -> bool:
        del subject
        return False

    def blame(self, subject: Subject | None, error: Exception) -> None:
        """Handle an error; `subject` is `None` if no single record caused it."""
        del subject
        raise error

    @contextmanager
    def around(self, subject: Subject | None) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001  whatever it is, the others must go on
            self.blame(subject, error)


UNGUARDED: Final = Guard()
