"""Tests to whom the history credits a log entry with allocation reports."""

import pytest

from nodestate.model.command import AgentReport, ReportAllocations
from nodestate.watches.event_buffer import attribution_of
from tests.build import id_of, key, new_state, node


@pytest.mark.parametrize(
    ("version", "report_count", "actor"),
    [(8, 1, f"client:{id_of(1)}"), (8, 2, "client:*"), (7, 1, "anonymous")],
)
def test_allocation_reports_are_attributed_to_agents_from_state_version_8(
    version, report_count, actor
):
    state = new_state(version=version)
    state.nodes[key(1)] = node(1)
    reports = (AgentReport(key(1), b"", ()),) * report_count
    command = ReportAllocations(at_ns=1, reports=reports, seed=b"")

    assert attribution_of(state, command).asked_by == actor
