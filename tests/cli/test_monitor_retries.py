"""Tests that the monitors of drains and jobs go on after a failed read, even with only
one server address.
"""

import asyncio
import json

import pytest

from nodestate.cli import watching
from tests.cli.conftest import StoppedClock
from tests.scripted_server import NODE_ID, Answer, node
from tests.scripted_work import EVAL_ID, drain_view, evaluation, group_drain, job

NODE = f"/v1/node/{NODE_ID}"
NO_LEADER = Answer("No cluster leader", 503)


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(StoppedClock, "sleep", lambda *_: asyncio.sleep(0))


def fail_read(scripted, path, *, after):
    """Put a 503 among a path's answers."""
    answers = scripted.script(path)
    scripted.on(path, *answers[:after], NO_LEADER, *(answers[after:] or answers[-1:]))


@pytest.fixture
def draining(scripted):
    """A drain that is over while work stops that the token may not read."""
    hidden = group_drain(Namespace="", JobID="", TaskGroup="", Moving=[""])
    scripted.add_nodes(node())
    scripted.on(
        f"{NODE}/drain",
        Answer({"Index": 50}),
        Answer(drain_view(hidden, Draining=False), index=51),
        Answer(drain_view(Draining=False), index=52),
    )
    return scripted


@pytest.mark.parametrize(
    ("path", "after"), [("", 1), ("/allocations", 0), ("/drain", 1)]
)
async def test_a_drain_is_awaited_after_a_failed_read(draining, run, path, after):
    fail_read(draining, NODE + path, after=after)

    ran = await run("node drain -enable", NODE_ID)

    assert (ran.code, ran.err, ran.out.endswith("have stopped\n")) == (0, "", True)
    assert draining.queries(f"{NODE}/drain")[-1]["index"] == "51"


@pytest.mark.parametrize(("status", "code"), [(503, 1), (405, 0)])
async def test_failing_drain_progress_reads_fail_the_monitor_unless_they_are_405(
    draining, run, status, code
):
    draining.on(f"{NODE}/drain", Answer({"Index": 50}), Answer("no", status))

    ran = await run("node drain -enable", NODE_ID)

    assert (ran.code, "have stopped" in ran.out) == (code, not code)
    assert ("Error monitoring drain" in ran.err) is bool(code)
    read_count = len(draining.queries(f"{NODE}/drain")) - 1
    assert read_count == (watching.ATTEMPTS_MAX if code else 1)


@pytest.mark.parametrize(
    "path",
    [
        f"/v1/evaluation/{EVAL_ID}",
        f"/v1/evaluation/{EVAL_ID}/allocations",
        "/v1/deployment/abcd",
        "/v1/job/web",
    ],
)
async def test_a_job_is_followed_after_a_failed_read(scripted, run, path):
    done = {
        "ID": "abcd",
        "JobID": "web",
        "Status": "successful",
        "JobSpecModifyIndex": 7,
    }
    scripted.on("/v1/jobs", Answer({"EvalID": EVAL_ID, "JobModifyIndex": 7}))
    scripted.on(f"/v1/evaluation/{EVAL_ID}", Answer(evaluation(DeploymentID="abcd")))
    scripted.on(f"/v1/evaluation/{EVAL_ID}/allocations", Answer([]))
    scripted.on("/v1/deployment/abcd", Answer(done))
    scripted.on("/v1/deployment/progress/abcd", Answer({"Deployment": done}))
    scripted.on("/v1/job/web", Answer(job()))
    fail_read(scripted, path, after=0)

    ran = await run("job run -wait -", typed=json.dumps({"Job": {"ID": "web"}}))

    assert (ran.code, 'Deployment "abcd" successful' in ran.out) == (0, True), ran
