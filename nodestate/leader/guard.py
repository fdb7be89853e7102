"""What goes wrong in one of the leader's services: records set aside, and failed passes.

A record that raises is left out of the service's passes. `StatusWriter` makes it due when it
changes or its back-off is over. The next pass tries it, and it is released unless it raises
again.
"""

from collections.abc import Awaitable, Callable, KeysView, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from msgspec.structs import replace
from structlog.typing import FilteringBoundLogger
from typing_extensions import override

from nodestate.clock import Clock
from nodestate.errors import NodestateError, NoLeaderError, OutcomeUnknownError
from nodestate.fsm.state import JOBS, NODES
from nodestate.model.job import Job
from nodestate.model.node import Node
from nodestate.model.node_id import hyphenated
from nodestate.model.outcome import Trouble
from nodestate.planning.guard import Guard, Subject
from nodestate.ports import Counter, StateView

T = TypeVar("T")

SERVICE_FAILED: Final = "leader service failed"
NO_PROGRESS: Final = "its writes fail, or have no effect"

RETRY_S_MIN: Final = 1.0
RETRY_S_MAX: Final = 60.0
REASON_LENGTH_MAX: Final = 256
ERRORS_MAX: Final = 3
STALLS_MAX: Final = 10
"""A service counts as failing after so many passes in a row that raised, or achieved nothing."""


@dataclass(slots=True)
class _SetAside:
    """Why a record is left out, and until when; `seen` is the record as it was then."""

    reason: str
    seen: object
    pause_s: float
    due_s: float


class ServiceGuard(Guard):
    """The guard of one service in one term.

    `wake` starts the service's next pass, and `on_change` that of `StatusWriter`.
    """

    def __init__(
        self,
        name: str,
        *,
        view: StateView,
        clock: Clock,
        logger: FilteringBoundLogger,
        failures: Counter,
        on_change: Callable[[], None],
    ) -> None:
        self.name = name
        self.wake: Callable[[], None] = lambda: None
        self.blame_count = 0
        self._view = view
        self._clock = clock
        self._logger = logger.bind(service=name)
        self._failures = failures
        self._on_change = on_change
        self._aside: dict[Subject, _SetAside] = {}
        self._due: dict[Subject, None] = {}
        self._tried: dict[Subject, None] = {}
        self._error_count = self._stall_count = 0
        self._error = ""

    # Records

    @property
    def subjects(self) -> KeysView[Subject]:
        """Return all that is set aside, also while it is tried again."""
        return self._aside.keys()

    def reason_of(self, subject: Subject) -> str:
        return self._aside[subject].reason

    def is_open(self, subject: Subject) -> bool:
        """Say whether it is due or being tried, so that its reason may be outdated."""
        return subject in self._due or subject in self._tried

    @override
    def skips(self, subject: Subject) -> bool:
        return subject in self._aside and subject not in self._tried

    @override
    def blame(
        self,
        subject: Subject | None,
        error: Exception,
        event: str = SERVICE_FAILED,
        **details: object,
    ) -> None:
        """Set a record aside; an error that comes again is not logged again."""
        self.blame_count += 1
        self._failures.add(label=self.name)
        if subject is None:
            self._logger.exception(event, exc_info=error)  # noqa: LOG004  the caller handles it
            return
        # A foreign error's text may quote a secret, and one of ours may quote a job.
        is_shown = isinstance(error, NodestateError) and subject[0] == JOBS
        reason = str(error) if is_shown else type(error).__name__
        reason = " ".join(reason.split())[:REASON_LENGTH_MAX]
        known = self._aside.get(subject)
        is_new = known is None or known.reason != reason or not known.pause_s
        self._postpone(subject, reason)
        self._on_change()
        if is_new:
            details |= {"set_aside": True, **_names_of(subject)}
            self._logger.exception(event, exc_info=error, **details)  # noqa: LOG004  as above

    def adopt(self, subject: Subject, reason: str) -> None:
        """Take over what an earlier leader has set aside; it is due at once."""
        self._aside.setdefault(subject, _SetAside(reason, None, 0.0, 0.0))

    def keep(self, subject: Subject) -> None:
        """Leave a record set aside that this pass could not try."""
        self._postpone(subject, self.reason_of(subject))

    def release(self, subject: Subject) -> None:
        self._due.pop(subject, None)
        self._tried.pop(subject, None)
        if self._aside.pop(subject, None) is not None:
            self._logger.info("record no longer set aside", **_names_of(subject))
            self._on_change()

    def check_due(self, subject: Subject) -> None:
        """Have the next pass try a record, if it has changed or its back-off is over."""
        one = self._aside[subject]
        if not self.is_open(subject) and (
            one.due_s <= self._clock.monotonic_s() or one.seen != self._seen(subject)
        ):
            self._due[subject] = None
            self.wake()

    def begin_retries(self) -> list[Subject]:
        """Stop skipping what is due; return all that is being tried."""
        self._tried |= self._due
        self._due = {}
        return list(self._tried)

    def end_retries(self) -> None:
        """Release what has not raised again; call when all work that was due is done."""
        for subject in list(self._tried):
            self.release(subject)

    def _postpone(self, subject: Subject, reason: str) -> None:
        last_s = self._aside[subject].pause_s if subject in self._aside else 0.0
        pause_s = min(max(2 * last_s, RETRY_S_MIN), RETRY_S_MAX)
        due_s = self._clock.monotonic_s() + pause_s
        self._aside[subject] = _SetAside(reason, self._seen(subject), pause_s, due_s)
        self._due.pop(subject, None)
        self._tried.pop(subject, None)

    def _seen(self, subject: Subject) -> object:
        """Return what counts as a change of a record: not the writing of its reason."""
        table, key = subject
        record = getattr(self._view.state(), table).get(key)
        if isinstance(record, Job):
            return record.job_modify_index
        if isinstance(record, Node):
            return replace(record, status_description="", modify_index=0)
        return record

    # Batches

    async def each(
        self,
        items: Sequence[T],
        subject_of: Callable[[T], Subject],
        attempt: Callable[[Sequence[T]], Awaitable[bool]],
    ) -> bool:
        """Propose a batch with `attempt`; say whether all that is not set aside was written.

        A command is decided before it enters the log, and one record that raises there
        fails the whole command. Halving the batch finds the record.
        """
        blame_count = self.blame_count
        try:
            return await attempt(items)
        except (NoLeaderError, OutcomeUnknownError):
            raise
        except Exception as error:  # noqa: BLE001  whatever it is, the others must go on
            groups: dict[Subject, list[T]] = {}
            for item in items:
                groups.setdefault(subject_of(item), []).append(item)
            if len(groups) == 1:
                self.blame(next(iter(groups)), error)
                return True
            of_whole = error
        subjects, is_written = list(groups), True
        for half in subjects[: len(subjects) // 2], subjects[len(subjects) // 2 :]:
            await self._clock.sleep(0)  # an attempt that raises has not waited
            part = [item for subject in half for item in groups[subject]]
            is_written &= await self.each(part, subject_of, attempt)
        if self.blame_count == blame_count:  # it takes several records to raise
            with self.around(None):
                raise of_whole
        return is_written

    # Whole passes

    @property
    def has_raised(self) -> bool:
        """Say whether the last pass ended in an error."""
        return self._error_count > 0

    def note_pass(self, *, is_stalled: bool = False) -> None:
        """Count a pass that has not raised."""
        self._error_count = 0
        self._stall_count = self._stall_count + 1 if is_stalled else 0
        if self._stall_count == STALLS_MAX:
            self._logger.error("leader service makes no progress")

    def note_error(self, error: Exception) -> int:
        """Count a pass that has raised; return how many did in a row."""
        self._error_count += 1
        self._error = type(error).__name__
        self.blame(None, error)
        return self._error_count

    def trouble(self) -> Trouble | None:
        """Return what operators are shown, `None` if all is well."""
        failure = NO_PROGRESS if self._stall_count >= STALLS_MAX else ""
        failure = self._error if self._error_count >= ERRORS_MAX else failure
        if not (failure or self._aside):
            return None
        return Trouble(self.name, failure, len(self._aside))


def _names_of(subject: Subject) -> dict[str, Any]:
    table, key = subject
    if table == JOBS:
        return {"namespace": key[0], "job_id": key[1]}
    return {"node_id": hyphenated(key)} if table == NODES else {"key": key}
