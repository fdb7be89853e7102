"""Tests that the lab tells a justified node condition from one that blames a node wrongly."""

import pytest
from msgspec import Raw

from cluster.checkers.blame import BLAMELESS
from cluster.checkers.everything import check_history
from cluster.checkers.verdicts import Result
from cluster.commands.run import play_one
from cluster.flaws import is_shown
from cluster.flaws.museum import read_directed
from cluster.history import Entry, History
from cluster.scenario import decode_scenario
from nodestate.agents import tasks
from nodestate.model.allocation import FAILED, TASK_LOST, ReportedAllocation, TaskState
from nodestate.model.command import (
    AgentReport,
    ConditionReport,
    ReportAllocations,
    SetConditions,
)
from nodestate.model.conditions import SERVERS_SOURCE
from nodestate.model.encoding import encode_json
from nodestate.planning.symptoms import FAILING_STARTS

WATCHED = """
name = "a watcher of the list sees a rightful condition"
servers = 1
has_jobs = true
operations = [
  { at_ms = 100, do = "enlist", node = "n1", cpu = 1000 },
  { at_ms = 1500, do = "follow", op = 1, server = "leader", node = "", wait_ms = 1000 },
  { at_ms = 2000, do = "report_condition", op = 2, server = "leader", node = "n1", condition = "disk", status = "unhealthy" },
]
"""
NOT_STARTED = tasks.not_started(TaskState(), 1, "no such file")
LOST = tasks.noted(TaskState(), 1, "Lost", TASK_LOST, fails=True)


@pytest.mark.slow
def test_a_node_condition_shown_to_a_watcher_is_no_violation():
    assert play_one(decode_scenario(WATCHED)).violations == ()


@pytest.mark.slow
def test_blaming_a_node_for_work_stopped_by_a_drain_is_a_violation():
    name = "blames_a_node_for_stopped_work"
    scenario = read_directed()[name]

    assert play_one(scenario).violations == ()
    assert is_shown(name, scenario)


@pytest.mark.parametrize(
    ("node", "task", "result"),
    [
        ("n1", NOT_STARTED, Result.HELD),
        ("n2", NOT_STARTED, Result.VIOLATED),
        ("n1", LOST, Result.VIOLATED),
    ],
)
def test_real_servers_may_blame_only_the_node_of_a_failed_start(node, task, result):
    failed = ReportedAllocation(id="a", client_status=FAILED, task_states={"t": task})
    blame = ConditionReport(FAILING_STARTS, healthy=False, source=SERVERS_SOURCE)
    commands = [
        ReportAllocations(
            at_ns=1, reports=(AgentReport(node, b"", (failed,)),), seed=b""
        ),
        SetConditions(at_ns=2, key="n1", reports=(blame,)),
    ]
    entries = [Entry(index=x.at_ns, command=Raw(encode_json(x))) for x in commands]

    verdicts = check_history(History(entries=entries))

    assert [one.result for one in verdicts if one.promise == BLAMELESS] == [result]
