"""Tests the fault `new_cluster` of `nodestate test`, with real servers."""

import os
import sys
from pathlib import Path

import pytest

from nodestate.client import SyncClient
from nodestate.testing.runs import Tool
from nodestate.testing.search import Search
from nodestate.testing.testbed import running_testbed
from nodestate.testing.trials import Trial
from tests.local.fleets import OF_NOMAD

pytestmark = pytest.mark.slow
PROJECTION = [sys.executable, str(Path(__file__).with_name("projection.py"))]
TRIAL = Trial("new_cluster", 1)


@pytest.fixture(scope="module")
def testbed():
    with (
        running_testbed(2, None, os.environ, acl=True) as running,
        running.stubbing(["announce"]),
    ):
        running.set_up((), 'node { policy = "read" }')
        yield running


@pytest.mark.release
@pytest.mark.parametrize(
    "kind", ["script", pytest.param("daemon", marks=pytest.mark.release)]
)
def test_a_stored_index_is_a_finding_and_a_new_list_is_none(testbed, tmp_path, kind):
    bug = tmp_path / "bug"
    bug.touch()
    tool = Tool(
        [*PROJECTION, kind, str(bug)],
        check=[*PROJECTION, "check", str(bug)],
        timeout_s=8 if kind == "daemon" else None,
        again=kind == "script",
        daemon=kind == "daemon",
    )
    search = Search(testbed, tool)
    search.learn()
    assert search.trials(["new_cluster"]) == [TRIAL]

    right = search.play(TRIAL)
    bug.write_text("trusts its index")
    buggy = search.play(TRIAL)

    assert (right.verdict, buggy.verdict) == ("passed", "finding"), (right, buggy)
    assert "call of announce simulated-00000 is missing" in buggy.text


def test_a_script_may_refuse_to_work_on_another_cluster(testbed):
    script = f'mkdir "$NODESTATE_TEST_DIR/seen" && {sys.executable} -m nodestate node status && announce'
    search = Search(testbed, Tool(["sh", "-c", script], again=True))
    search.learn()

    assert search.play(TRIAL).verdict == "failed"


@pytest.mark.release
@pytest.mark.parametrize("snapshot", [None, OF_NOMAD], ids=["plain", "snapshot"])
def test_the_earlier_cluster_differs_in_its_id_its_nodes_and_a_shorter_log(snapshot):
    def look():
        with SyncClient(cluster.urls[::-1], token=cluster.token) as client:
            answer = client.nodes.list.answer()
            assert client.variables.read("settings").items == {"a": "b"}
            return answer, {one.id for one in answer.value}, client.events.last_index()

    with running_testbed(1, snapshot, os.environ) as testbed:
        cluster = testbed.cluster
        testbed.set_up(())
        cluster.client.variables.put("settings", {"a": "b"})

        with testbed.earlier_cluster():
            earlier, earlier_ids, earlier_index = look()
        usual, usual_ids, usual_index = look()

    assert earlier.cluster_id != usual.cluster_id
    assert (len(earlier_ids), earlier_ids & usual_ids) == (3, set())
    # A stream from the earlier list's index shows neither a gap nor a change of a node.
    assert usual.index < earlier.index <= earlier_index < usual_index
