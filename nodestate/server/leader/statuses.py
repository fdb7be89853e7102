"""Shows in the status descriptions of jobs and nodes why a leader's service has set them aside.

A service sets a record aside when handling it raises an exception (`server/leader/guard.py`).
"""

from collections.abc import Mapping
from functools import partial
from typing import Any, Final, override

from nodestate.clock import Pace, in_slices
from nodestate.fsm.state import JOBS, NODES, SETTINGS
from nodestate.model.command import SERVER, ExplainStatus
from nodestate.model.job import Job
from nodestate.model.node import Node
from nodestate.model.outcome import Accepted
from nodestate.model.set_aside import SET_ASIDE, described, reasons_in
from nodestate.model.steps import filtered
from nodestate.planning.guard import Subject
from nodestate.server.leader.guard import ServiceGuard
from nodestate.server.leader.term import IDLE_S_MAX, STATUSES, LeaderService, LeaderTerm

REST_S: Final = 0.5
"""The pause after a pass, while anything is set aside."""
WRITES_PER_PASS_MAX: Final = 64


class StatusWriter(LeaderService):
    """Writes into a record's status why it is set aside, and clears that reason afterwards.

    It also tells each service when to try a record again.
    """

    name = STATUSES
    tables: tuple[str, ...] = (SETTINGS,)  # a restore wakes every waiter

    def __init__(self, term: LeaderTerm) -> None:
        super().__init__(term)
        self._scanned_generation: int | None = None
        # The records whose status description may have a reason in it.
        self._described: dict[Subject, None] = {}

    @override
    async def look(self) -> float | None:
        term = self._term
        pace = Pace(term.clock)
        if term.view.state().generation != self._scanned_generation:
            await self._adopt()
        guards: dict[Subject, list[ServiceGuard]] = {one: [] for one in self._described}
        for guard in list(term.guards.values()):
            for subject in list(guard.subjects):
                # The record may have been released during a pause.
                if subject in guard.subjects:
                    guard.check_due(subject)
                    guards.setdefault(subject, []).append(guard)
                await pace.pause_if_due()
        write_count = 0
        for subject, its_guards in guards.items():
            await pace.pause_if_due()
            command = self._command(subject, its_guards)
            if command is None or self._guard.skips(subject):
                continue
            if write_count == WRITES_PER_PASS_MAX:
                break
            write_count += 1
            self._described[subject] = None
            with self._guard.around(subject):
                outcome = await self.try_to_propose(command, "status not written")
                if not isinstance(outcome, Accepted):
                    return None
        else:  # no record is left over for the next pass
            self._guard.end_retries()
        if not guards:
            return IDLE_S_MAX
        await term.clock.sleep(REST_S)
        return 0.0

    async def _adopt(self) -> None:
        """Find the records whose status says that they are set aside, and tell their services.

        An earlier leader wrote these reasons, or a restore has brought them.
        """
        term = self._term
        state = term.view.state()
        generation = state.generation
        for table, keys in (JOBS, state.jobs), (NODES, state.described_keys):
            records = getattr(state, table)
            work = filtered(partial(_is_described, records), list(keys))
            for key in await in_slices(work, term.clock):
                record = records.get(key)
                if record is None:
                    continue
                self._described[table, key] = None
                for name, reason in reasons_in(record.status_description).items():
                    if name in term.guards:
                        term.guards[name].adopt((table, key), reason)
        self._scanned_generation = generation

    def _command(
        self, subject: Subject, guards: list[ServiceGuard]
    ) -> ExplainStatus | None:
        """Return the command that brings the reasons in a record's status up to date.

        The result is `None` if the status is right already, or the record is no existing job or
        node. A record that needs no more writes is forgotten.
        """
        state = self._term.view.state()
        table, key = subject
        record = getattr(state, table).get(key) if table in (JOBS, NODES) else None
        if record is None:
            self._described.pop(subject, None)
            return None
        shown = reasons_in(record.status_description)
        reasons = {
            guard.name: guard.reason_of(subject)
            for guard in guards
            if guard is not self._guard
            and subject in guard.subjects
            # Write no reason anew for a record that is about to be tried again: a new version
            # of a job has no description, and may work.
            and (guard.name in shown or not guard.is_open(subject))
        }
        if described(record.status_description, reasons) == record.status_description:
            if not reasons:
                self._described.pop(subject, None)
            return None
        return ExplainStatus(
            at_ns=self._term.clock.now_ns(),
            asked_by=SERVER,
            job_key=key if table == JOBS else None,
            node_key=key if table == NODES else None,
            reasons=reasons,
        )


def _is_described(records: Mapping[Any, Job | Node], key: object) -> bool:
    """Say whether the record still exists, and its status says that it is set aside."""
    record = records.get(key)
    return record is not None and SET_ASIDE in record.status_description
