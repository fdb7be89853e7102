"""Tests the guide's projection into SQLite, as a program of its own beside real servers."""

import os
import re
import sqlite3
import subprocess
import sys
from contextlib import closing, contextmanager, suppress

import pytest

from nodestate.local.processes import tied_group
from nodestate.testing import running_cluster
from nodestate.testing.runs import Tool
from nodestate.testing.search import Search
from nodestate.testing.testbed import running_testbed
from nodestate.testing.trials import Trial
from tests.manual.test_documentation import text_of
from tests.waiting import until

pytestmark = pytest.mark.slow

GUIDE = "docs/start/follow-a-write.md"


def recipe():
    (source,) = re.findall(r"(?ms)^```python\n(.*?)^```", text_of(GUIDE))
    return source


class Projection:
    def __init__(self, cluster, folder):
        self._cluster, self._folder = cluster, folder

    @contextmanager
    def running(self):
        """Run the program, and kill it afterwards."""
        environment = os.environ | {"NODESTATE_ADDR": ",".join(self._cluster.urls)}
        with subprocess.Popen(
            [sys.executable, "-c", recipe()],
            cwd=self._folder,
            env=environment,
            stdout=subprocess.DEVNULL,
            process_group=tied_group(),
        ) as process:
            try:
                yield
                assert process.poll() is None
            finally:
                process.kill()

    def rows(self):
        with (
            closing(sqlite3.connect(self._folder / "nodes.db")) as db,
            suppress(sqlite3.OperationalError),  # the table is yet to be made
        ):
            return sorted(db.execute("SELECT * FROM nodes"))

    def await_cluster(self):
        nodes = self._cluster.client.nodes.list()
        wanted = sorted((x.id, x.name, x.scheduling_eligibility) for x in nodes)
        until(lambda: self.rows() == wanted)


@pytest.mark.release
def test_the_projection_outlasts_kills_restores_and_a_new_cluster(tmp_path):
    with running_cluster(3) as cluster:
        projection, nodes = Projection(cluster, tmp_path), cluster.client.nodes
        first = cluster.add_node(Name="old0")
        cluster.checkpoint()
        with projection.running():
            projection.await_cluster()
            with cluster.kill("leader"):
                cluster.add_node(Name="old1")
                projection.await_cluster()
            cluster.rewind()
            projection.await_cluster()

        nodes.purge(first.id)
        cluster.add_node(Name="old2")
        with projection.running():
            projection.await_cluster()

        cluster.rewind()
        with projection.running():
            projection.await_cluster()

        old_index = cluster.client.events.last_index()
        cluster.start_over()
        for number in range(old_index):
            cluster.add_node(Name=f"new{number}")
        with projection.running():
            projection.await_cluster()
            cluster.start_over()
            cluster.add_node(Name="last")
            projection.await_cluster()


@pytest.mark.release
def test_the_projection_goes_on_while_another_program_reads_it(tmp_path):
    with running_cluster(1) as cluster:
        projection = Projection(cluster, tmp_path)
        cluster.add_node(Name="first")
        with projection.running():
            projection.await_cluster()
            with closing(sqlite3.connect(tmp_path / "nodes.db")) as reader:
                reader.execute("BEGIN")
                reader.execute("SELECT * FROM nodes").fetchall()
                cluster.add_node(Name="second")
                projection.await_cluster()


IN_TEST_DIR = "import os; os.chdir(os.environ['NODESTATE_TEST_DIR'])\n"
CHECK = """
import sqlite3
from nodestate.client import SyncClient
kept = {id_ for id_, in sqlite3.connect("nodes.db").execute("SELECT id FROM nodes")}
assert kept == {one.id for one in SyncClient().nodes.list()}
"""


@pytest.mark.release
def test_the_projection_passes_the_fault_new_cluster():
    tool = Tool(
        [sys.executable, "-c", IN_TEST_DIR + recipe()],
        check=[sys.executable, "-c", IN_TEST_DIR + CHECK],
        timeout_s=8,
        daemon=True,
    )
    with running_testbed(2, None, os.environ, acl=True) as testbed:
        testbed.set_up((), 'node { policy = "read" }')
        search = Search(testbed, tool)
        search.learn()
        result = search.play(Trial("new_cluster", 1))

    assert result.verdict == "passed", result
