"""Tests that the programs in the guide "Write a controller" survive the faults that
the guide names.
"""

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

from nodestate.local.processes import tied_group
from nodestate.testing import running_cluster
from tests.manual.test_docs_for_python import examples
from tests.waiting import until

pytestmark = pytest.mark.slow

PAGE = "integrate/controller.md"
LOCK = '"controllers/firmware"'


@pytest.fixture(scope="module")
def cluster():
    with running_cluster(3) as cluster:
        cluster.checkpoint()
        yield cluster


@contextmanager
def running(command, **options):
    with subprocess.Popen(command, process_group=tied_group(), **options) as process:
        try:
            yield process
        finally:
            process.kill()


def test_the_guides_controller_survives_losing_a_server_and_its_leading_copy(
    cluster, tmp_path
):
    (program,) = examples(PAGE)
    assert LOCK in program
    program = program.replace(LOCK, f"{LOCK}, ttl_s=1, delay_s=0")  # not 45 s
    environment = {**os.environ, "NODESTATE_ADDR": ",".join(cluster.urls)}
    outputs = [tmp_path / "first", tmp_path / "second"]
    nodes = cluster.client.nodes

    def held():
        return sorted(one.name for one in nodes.list() if one.holds)

    def leader():
        """Return the copy whose last line says that it leads."""
        is_leading = [one.read_text().endswith("leading\n") for one in outputs]
        return is_leading.count(True) == 1 and copies[is_leading.index(True)]

    cluster.rewind()
    cluster.add_node(Name="good", Meta={"firmware": "2.0"})
    secret = "11111111-1111-4111-8111-111111111111"
    first = cluster.add_node(Name="first", Meta={"firmware": "1.0"}, SecretID=secret)
    with ExitStack() as stack:
        copies = [
            stack.enter_context(
                running(
                    [sys.executable, "-c", program],
                    env=environment,
                    stdout=stack.enter_context(output.open("w")),
                )
            )
            for output in outputs
        ]
        until(lambda: held() == ["first"])

        cluster.kill_leader()
        cluster.add_node(Name="second", Meta={"firmware": "1.0"})
        until(lambda: held() == ["first", "second"])

        until(leader).kill()
        cluster.add_node(ID=first.id, Name="first", SecretID=secret)
        until(lambda: held() == ["second"])

    assert all("leading" in one.read_text() for one in outputs)


@pytest.mark.skipif(not shutil.which("jq"), reason="needs jq: .ci/programs installs it")
def test_the_guides_shell_script_tracks_nodes_through_failures_and_a_restore(
    cluster, tmp_path
):
    (block,) = examples(PAGE, "sh")
    script = block.partition("<<'END'\n")[2].partition("END\n")[0]
    cache = tmp_path / "nodes.json"

    def names():
        nodes = json.loads(cache.read_text()) if cache.exists() else {}
        return sorted(one["Name"] for one in nodes.values())

    cluster.rewind()
    cluster.add_node(Name="purged")
    with running(["sh", "-c", script, "follow.sh", *cluster.urls], cwd=tmp_path):
        until(lambda: names() == ["purged"])

        with cluster.kill(cluster.urls[0]), cluster.answer_with(503, times=2):
            cluster.add_node(Name="undone")
            cluster.client.nodes.purge("purged")
            until(lambda: names() == ["undone"])

        cluster.rewind()
        cluster.add_node(Name="last")
        until(lambda: names() == ["last"])
