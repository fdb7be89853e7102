"""Checks that the servers blame a node for failing starts only if a start has failed there.

The leader counts any early end of a task as a failed start, with some exceptions. This check works
the other way round, so that it finds an exception that the leader lacks: a node may get the
condition `failing-starts` only if its agent has reported a failed start.
"""

from collections.abc import Mapping
from typing import Final

from cluster.checkers.raft import Violation
from cluster.checkers.verdicts import Verdict, Wrong, judge
from nodestate.model.allocation import ReportedAllocation
from nodestate.model.command import ConditionReport, ReportAllocations, SetConditions
from nodestate.model.conditions import SERVERS_SOURCE
from nodestate.model.node import NodeKey
from nodestate.planning.symptoms import FAILING_STARTS
from nodestate.raft.entries import Body, Envelope

BLAMELESS: Final = "a node on which no start has failed never gets failing-starts"
START_FAILURES: Final = frozenset(
    {
        "Disk Stalled",
        "Driver Failure",
        "Failed Artifact Download",
        "Failed Validation",
        "Setup Failure",
    }
)
"""The types of the task events with which agents report a failed start."""
TEMPLATE_FAILURE: Final = "Template failed:"
"""The start of the event's message if a template makes a start fail. That event has no type of its
own."""


def check_blame(bodies: Mapping[int, Body]) -> list[Verdict]:
    """Check that each node with `failing-starts` in a log has reported a failed start before.

    There is no verdict if no agent has reported any allocation and no node has the condition.
    """
    failed_on: set[NodeKey] = set()
    found = []
    report_count = 0
    for index, body in sorted(bodies.items()):
        command = body.command if isinstance(body, Envelope) else None
        if isinstance(command, ReportAllocations):
            for report in command.reports:
                report_count += len(report.allocations)
                if any(map(_has_failed_start, report.allocations)):
                    failed_on.add(report.key)
        elif isinstance(command, SetConditions):
            is_blamed = any(map(_blames, command.reports))
            if is_blamed and command.key not in failed_on:
                what = f"{index}: {command.key} is blamed, and has reported no failed start"
                found.append(Wrong(what=what, op=f"entry {index}"))
    if not (report_count or found):
        return []
    return [judge(BLAMELESS, found, report_count, "reports")]


def wrongly_blamed(bodies: Mapping[int, Body]) -> list[Violation]:
    """Return the first violation that `check_blame` finds in a simulation's log.

    A simulation needs this function because its history does not have the log's commands.
    """
    return [Violation(BLAMELESS, x.first.what) for x in check_blame(bodies) if x.first]


def _has_failed_start(allocation: ReportedAllocation) -> bool:
    return any(
        event.type in START_FAILURES or event.message.startswith(TEMPLATE_FAILURE)
        for task in (allocation.task_states or {}).values()
        for event in task.events or ()
    )


def _blames(report: ConditionReport) -> bool:
    is_of_servers = report.source == SERVERS_SOURCE
    return is_of_servers and report.name == FAILING_STARTS and report.healthy is False
