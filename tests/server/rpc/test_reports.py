"""Reports of many agents share log entries, and each agent gets its own answer."""

import asyncio
from types import SimpleNamespace

from nodestate.clock import SystemClock, SystemIdSource
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.fsm.nodes import WRONG_SECRET
from nodestate.model.command import AgentReport
from nodestate.model.outcome import Accepted, RefusedReport
from nodestate.server.rpc.reports import BATCH_BYTES_MAX, ReportBatcher
from nodestate.testing.simulated import loop


def submit(keys, *, byte_count=1, error=None):
    """Return each agent's answer, and the nodes of each entry; node `x` is refused."""
    entries = []

    async def propose(command):
        if error is not None:
            raise error
        entry = "".join(one.key for one in command.reports)
        entries.append(entry)
        refused = (
            (RefusedReport(entry.index("x"), WRONG_SECRET),) if "x" in entry else ()
        )
        return Accepted(index=len(entries), refused_reports=refused)

    async def main():
        backend = SimpleNamespace(clock=SystemClock(), ids=SystemIdSource())
        call, batcher = (
            SimpleNamespace(backend=backend, propose=propose),
            ReportBatcher(),
        )
        reports = [
            AgentReport(key=key, secret_sha256=b"", allocations=()) for key in keys
        ]
        calls = [batcher.submit(call, one, byte_count) for one in reports]
        return await asyncio.gather(*calls, return_exceptions=True)

    return loop.run(main()), entries


def test_a_refusal_goes_to_its_own_agent_only():
    (first, refused, last), entries = submit("axb")

    assert (first, last, entries) == (1, 1, ["axb"])
    assert refused.problem.status == 403


def test_a_nodes_second_report_is_in_a_later_entry():
    assert submit("abac") == ([1, 1, 2, 2], ["ab", "ac"])


def test_a_batch_is_limited_in_bytes():
    assert submit("abc", byte_count=BATCH_BYTES_MAX // 2)[1] == ["ab", "c"]
    assert submit("ab", byte_count=BATCH_BYTES_MAX + 1)[1] == ["a", "b"]


def test_all_agents_of_a_batch_are_told_that_it_failed():
    error = NoLeaderError("none")

    assert submit("ab", error=error)[0] == [error, error]


def test_a_cancelled_proposal_gives_the_rest_of_its_batch_an_unknown_outcome():
    (_, other), _ = submit("ab", error=asyncio.CancelledError())

    assert isinstance(other, OutcomeUnknownError)
