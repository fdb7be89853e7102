"""Tests that the requests, answers and table on the manual's page about the Nodes
API match the API.
"""

import json
import re
import shutil
import subprocess
from functools import partial
from uuid import uuid4

import pytest

from nodestate.model.node import NodeStatus
from nodestate.server.api.openapi import describe
from nodestate.server.api.routes import ROUTES
from nodestate.testing import running_cluster
from tests.cluster.running import STEADY
from tests.local.running import DONE_S
from tests.manual.test_documentation import commands_of, text_of

PAGE = "docs/integrate/nodes-api.md"


@pytest.mark.slow
def test_the_nodes_api_table_matches_each_routes_permission_and_blocking():
    rows = re.findall(r"(?m)^\| \[`(\w+) (\S+)`\S+ \| (.+) \| (\w+) \|", text_of(PAGE))
    paths = describe(ROUTES)["paths"]

    assert len(rows) == 9
    for method, path, need, blocks in rows:
        operation = paths[path][method.lower()]
        assert need.partition(";")[0] == operation["x-nodestate-need"]
        assert (blocks == "yes") == ("parameters/wait" in str(operation["parameters"]))


def test_the_diagram_has_every_status():
    diagram, _ = re.findall(r"(?s)```mermaid(.*?)```", text_of(PAGE))

    assert set(NodeStatus) <= set(diagram.split())


def assert_shows(shown, answer):
    """Indexes and TTLs differ between runs: only whether they are zero counts."""
    if isinstance(shown, dict):
        for key, value in shown.items():
            assert_shows(value, answer[key])
    elif isinstance(shown, list):
        for pair in zip(shown, answer, strict=True):
            assert_shows(*pair)
    elif type(shown) is int:
        assert (type(answer), bool(answer)) == (int, bool(shown))
    else:
        assert answer == shown


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl on PATH")
def test_the_nodes_api_page_shows_the_real_response_to_each_request(tmp_path):
    shown = re.findall(r"(?m)^([\[{].*)\n```", text_of(PAGE))
    script = "\necho\n".join(["set -e", *(one for one, _ in commands_of(PAGE))])

    with running_cluster(1, settings=STEADY) as cluster:
        script = script.replace("127.0.0.1:4646", cluster.processes[0].files.http)
        run = partial(subprocess.check_output, cwd=tmp_path, timeout=DONE_S)
        printed = run(["bash", "-c", script])
        assert cluster.client.nodes.list() == []

        # One round of the page's agent registers the node, and the next is a heartbeat.
        one_round = f"NODE_SECRET={uuid4()}; sleep() {{ exit; }}; . ./agent.sh"
        api = f"{cluster.processes[0].files.http}/v1"
        agent = ["sh", "-c", one_round, "agent", api, str(uuid4())]
        assert b"404" in run(agent, stderr=subprocess.STDOUT)
        assert run(agent, stderr=subprocess.STDOUT) == b""
        assert [one.status for one in cluster.client.nodes.list()] == ["ready"]

    answers = [json.loads(line) for line in printed.splitlines() if line]
    assert len(shown) == 10
    assert_shows(list(map(json.loads, shown)), answers)
