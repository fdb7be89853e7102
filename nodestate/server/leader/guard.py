"""Error handling for the leader's services: records that are set aside, and failed passes.

A record (a job or a node, say) that makes a service raise is set aside: the service's passes
skip it. `StatusWriter` makes the record due for a retry when the record changes or its back-off
is over. The next pass then tries the record, and releases it unless it raises again.
"""

from collections.abc import Awaitable, Callable, KeysView, Sequence
from dataclasses import dataclass
from typing import Any, Final, override

from msgspec.structs import replace
from structlog.typing import FilteringBoundLogger

from nodestate.clock import Clock
from nodestate.errors import NodestateError, NoLeaderError, OutcomeUnknownError
from nodestate.fsm.state import JOBS, NODES
from nodestate.interfaces import StateView
from nodestate.model.job import Job
from nodestate.model.node import Node
from nodestate.model.node_id import hyphenated
from nodestate.model.outcome import Trouble
from nodestate.planning.guard import Guard, Subject
from nodestate.ports import Counter

SERVICE_FAILED: Final = "leader service failed"
NO_PROGRESS: Final = "its writes fail, or have no effect"

RETRY_S_MIN: Final = 1.0
RETRY_S_MAX: Final = 60.0
REASON_LENGTH_MAX: Final = 256
ERRORS_MAX: Final = 3
"""A service counts as failing after this many passes in a row have raised."""
STALLS_MAX: Final = 10
"""A service also counts as failing after this many passes in a row have made no progress."""


@dataclass(slots=True)
class _SetAside:
    """Why a record is skipped, its fingerprint when it was set aside, and its back-off."""

    reason: str
    fingerprint: object
    pause_s: float
    due_s: float


class ServiceGuard(Guard):
    """Tracks the records that one service has set aside in one term, and its failed passes.

    `wake` starts the service's next pass. `on_change` is called when a record is set aside or
    released, and wakes `StatusWriter`.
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
        # Ordered subsets of `_aside`: waiting for the next pass, and being retried now.
        self._due: dict[Subject, None] = {}
        self._tried: dict[Subject, None] = {}
        self._error_count = 0
        self._stall_count = 0
        self._error = ""

    # Records

    @property
    def subjects(self) -> KeysView[Subject]:
        """Return all records that are set aside, including those that are being retried."""
        return self._aside.keys()

    def reason_of(self, subject: Subject) -> str:
        return self._aside[subject].reason

    def is_open(self, subject: Subject) -> bool:
        """Say whether the record's retry is due or under way, so its reason may be outdated."""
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
        """Count and log an error, and set aside the record that caused it.

        A record that fails again for the same reason is not logged again. If `subject` is
        `None`, no record is set aside.
        """
        self.blame_count += 1
        self._failures.add(label=self.name)
        if subject is None:
            self._logger.exception(event, exc_info=error)  # noqa: LOG004  the caller handles it
            return
        # The reason is shown in the record's status. The text of a library's error may quote a
        # secret, and the text of our own may quote a job, so only a job shows our own text.
        table, _ = subject
        is_shown = isinstance(error, NodestateError) and table == JOBS
        reason = str(error) if is_shown else type(error).__name__
        reason = " ".join(reason.split())[:REASON_LENGTH_MAX]
        known = self._aside.get(subject)
        # A record that was adopted from an earlier leader is known, and may fail for the same
        # reason, but its error is only in that leader's log. So log it once here too. Such a record
        # is recognised by its `pause_s` of 0, since each failure here sets a back-off.
        is_new = known is None or known.reason != reason or not known.pause_s
        self._postpone(subject, reason)
        self._on_change()
        if is_new:
            details |= {"set_aside": True, **_names_of(subject)}
            self._logger.exception(event, exc_info=error, **details)  # noqa: LOG004  as above

    def adopt(self, subject: Subject, reason: str) -> None:
        """Take over a record that an earlier leader set aside; its retry has no back-off."""
        self._aside.setdefault(subject, _SetAside(reason, None, 0.0, 0.0))

    def keep(self, subject: Subject) -> None:
        """Keep a record set aside, with a longer back-off, when this pass could not retry it."""
        self._postpone(subject, self.reason_of(subject))

    def release(self, subject: Subject) -> None:
        self._due.pop(subject, None)
        self._tried.pop(subject, None)
        if self._aside.pop(subject, None) is not None:
            self._logger.info("record no longer set aside", **_names_of(subject))
            self._on_change()

    def check_due(self, subject: Subject) -> None:
        """Have the next pass retry the record, if it has changed or its back-off is over."""
        aside = self._aside[subject]
        if self.is_open(subject):
            return
        has_waited = aside.due_s <= self._clock.monotonic_s()
        if has_waited or aside.fingerprint != self._fingerprint(subject):
            self._due[subject] = None
            self.wake()

    def begin_retries(self) -> list[Subject]:
        """Stop skipping the records that are due; return all records now being retried."""
        self._tried |= self._due
        self._due = {}
        return list(self._tried)

    def end_retries(self) -> None:
        """Release the retried records that have not raised again.

        Call this only once the service has done all the work that was due.
        """
        for subject in list(self._tried):
            self.release(subject)

    def _postpone(self, subject: Subject, reason: str) -> None:
        """Set the record aside for twice its last back-off, from `RETRY_S_MIN` to `RETRY_S_MAX`."""
        last_s = self._aside[subject].pause_s if subject in self._aside else 0.0
        pause_s = min(max(2 * last_s, RETRY_S_MIN), RETRY_S_MAX)
        due_s = self._clock.monotonic_s() + pause_s
        fingerprint = self._fingerprint(subject)
        self._aside[subject] = _SetAside(reason, fingerprint, pause_s, due_s)
        self._due.pop(subject, None)
        self._tried.pop(subject, None)

    def _fingerprint(self, subject: Subject) -> object:
        """Return a fingerprint of the record, which differs once the record has changed.

        For a job it is the `job_modify_index`, and for a node all but the status description and
        `modify_index`. Otherwise writing the reason into the description would count as a change,
        and make the record due again.
        """
        table, key = subject
        record = getattr(self._view.state(), table).get(key)
        if isinstance(record, Job):
            return record.job_modify_index
        if isinstance(record, Node):
            return replace(record, status_description="", modify_index=0)
        return record

    # Batches

    async def each[T](
        self,
        items: Sequence[T],
        subject_of: Callable[[T], Subject],
        attempt: Callable[[Sequence[T]], Awaitable[bool]],
    ) -> bool:
        """Call `attempt` to propose a batch, and set aside the records that make it raise.

        A command is checked before it enters the log, and one record that raises there fails the
        whole command. The batch is therefore halved until the record is found, and the other
        parts are proposed without it.

        Return false if any call of `attempt` returned false, and otherwise true, even if every
        record was set aside and nothing was written. `NoLeaderError` and `OutcomeUnknownError`
        are no record's fault, and are raised.
        """
        blame_count = self.blame_count
        try:
            return await attempt(items)
        except NoLeaderError, OutcomeUnknownError:
            raise
        except Exception as error:  # noqa: BLE001  whatever it is, the others must go on
            groups: dict[Subject, list[T]] = {}
            for item in items:
                groups.setdefault(subject_of(item), []).append(item)
            if len(groups) == 1:
                self.blame(next(iter(groups)), error)
                return True
            batch_error = error
        subjects = list(groups)
        middle = len(subjects) // 2
        is_written = True
        for half in subjects[:middle], subjects[middle:]:
            # Let other tasks run: an attempt that raises has not yielded to the event loop.
            await self._clock.sleep(0)
            part = [item for subject in half for item in groups[subject]]
            if not await self.each(part, subject_of, attempt):
                is_written = False
        if self.blame_count == blame_count:
            # Neither half raised, so no single record is to blame. Only log the error.
            with self.around(None):
                raise batch_error
        return is_written

    # Whole passes

    @property
    def has_raised(self) -> bool:
        """Say whether the last pass ended in an error."""
        return self._error_count > 0

    def note_pass(self, *, is_stalled: bool = False) -> None:
        """Count a pass that has not raised; `is_stalled` says that it made no progress."""
        self._error_count = 0
        self._stall_count = self._stall_count + 1 if is_stalled else 0
        if self._stall_count == STALLS_MAX:
            self._logger.error("leader service makes no progress")

    def note_error(self, error: Exception) -> int:
        """Count and log a pass that has raised; return how many passes in a row have raised."""
        self._error_count += 1
        self._error = type(error).__name__
        self.blame(None, error)
        return self._error_count

    def trouble(self) -> Trouble | None:
        """Return the service's report for operators, `None` if there is nothing to report.

        There is a report if a record is set aside, if the last `ERRORS_MAX` passes have raised,
        or if the last `STALLS_MAX` passes that did not raise have made no progress.
        """
        failure = ""
        if self._error_count >= ERRORS_MAX:
            failure = self._error
        elif self._stall_count >= STALLS_MAX:
            failure = NO_PROGRESS
        if not (failure or self._aside):
            return None
        return Trouble(self.name, failure, len(self._aside))


def _names_of(subject: Subject) -> dict[str, Any]:
    """Return the fields that identify the record in a log line."""
    table, key = subject
    if table == JOBS:
        return {"namespace": key[0], "job_id": key[1]}
    return {"node_id": hyphenated(key)} if table == NODES else {"key": key}
