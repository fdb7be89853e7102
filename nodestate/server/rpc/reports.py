"""Batches many agents' allocation reports into one log entry, as Nomad's servers do.

When a job starts on a whole fleet, all agents report at once. Reports over HTTP are not batched,
since each may have an idempotency key.
"""

import asyncio
from typing import Final

from nodestate.errors import NodestateError, OutcomeUnknownError
from nodestate.model.command import AgentReport, ReportAllocations
from nodestate.model.node import NodeKey
from nodestate.model.outcome import Accepted
from nodestate.server.calls.caller import Caller
from nodestate.server.calls.problems import refused
from nodestate.wire.problems import OUTCOME_UNKNOWN

BATCH_S: Final = 0.05
"""How long the first report of a batch waits for others."""
BATCH_BYTES_MAX: Final = 64 << 10
"""The size limit of a batch: about 40 usual reports, which are applied in a few ms.

A larger report gets a batch of its own.
"""


class _Batch:
    def __init__(self) -> None:
        self.reports: dict[NodeKey, AgentReport] = {}
        self.byte_count = 0
        self.ended = asyncio.Event()
        self.outcome: Accepted | NodestateError = OutcomeUnknownError(OUTCOME_UNKNOWN)


class ReportBatcher:
    """Collects the allocation reports that arrive within `BATCH_S`, and proposes them together.

    The call that opens a batch proposes it; the other calls wait for the outcome.
    """

    def __init__(self) -> None:
        self._open: _Batch | None = None

    async def submit(self, call: Caller, report: AgentReport, byte_count: int) -> int:
        """Add a report to a batch, and return the log index at which the batch was applied.

        Raises if this report is refused, or if proposing the batch fails.
        """
        batch = self._open
        if (
            batch is None
            or report.key in batch.reports
            or batch.byte_count + byte_count > BATCH_BYTES_MAX
        ):
            batch = self._open = _Batch()
        number = len(batch.reports)
        batch.reports[report.key] = report
        batch.byte_count += byte_count
        if number == 0:
            await self._propose(call, batch)
        await batch.ended.wait()
        if isinstance(batch.outcome, NodestateError):
            raise batch.outcome
        for refusal in batch.outcome.refused_reports:
            if refusal.number == number:
                raise refused(refusal.refused)
        return batch.outcome.index

    async def _propose(self, call: Caller, batch: _Batch) -> None:
        backend = call.backend
        try:
            try:
                if batch.byte_count < BATCH_BYTES_MAX:
                    await asyncio.sleep(BATCH_S)
            finally:
                if self._open is batch:
                    self._open = None
            batch.outcome = await call.propose(
                ReportAllocations(
                    reports=tuple(batch.reports.values()),
                    at_ns=backend.clock.now_ns(),
                    seed=backend.ids.new_seed(),
                )
            )
        except NodestateError as error:
            batch.outcome = error
        finally:
            batch.ended.set()
