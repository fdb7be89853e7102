"""Tests our pytest plugin and its fixtures as another project's tests would use them."""

import runpy

import pytest

from tests.local.fleets import OF_NOMAD
from tests.other_project import PLUGIN, PLUGIN_PATH, ROOT, run

pytest_plugins = ["pytester"]
pytestmark = pytest.mark.slow


def test_the_installed_package_has_the_plugin():
    assert f'nodestate = "{PLUGIN}"' in (ROOT / "pyproject.toml").read_text()


def test_the_plugin_loads_with_the_oldest_supported_pluggy(monkeypatch):
    def hookimpl(*, hookwrapper=False, tryfirst=False, trylast=False):
        return lambda function: function

    monkeypatch.setattr(pytest, "hookimpl", hookimpl)

    assert "nodestate_server" in runpy.run_path(PLUGIN_PATH)


def test_each_test_gets_servers_with_a_fresh_state(pytester):
    """One run for all: what takes time is to start the servers."""
    (pytester.path / "a.snap").symlink_to(OF_NOMAD)
    ran = run(
        pytester,
        """
        import urllib.request

        import pytest

        @pytest.mark.nodestate_from("a.snap")
        @pytest.mark.parametrize("turn", [1, 2])
        def test_or_with_a_snapshot(nodestate_server, turn):
            client = nodestate_server.client
            assert [node.name for node in client.nodes.list()] == ["a1"]
            client.jobs.scale("web", "g", 4)
            for summary in client.jobs.summary.watch("web"):
                if summary.summary["g"].running == 4:
                    break
            nodestate_server.add_node()

        def test_first(nodestate_server):
            node = nodestate_server.add_node(Name="web1", Datacenter="dc2")
            assert (node.name, node.datacenter, node.status) == ("web1", "dc2", "ready")
            nodestate_server.set_status(node.id, "down")
            assert nodestate_server.client.nodes.read(node.id).status == "down"

        def test_second(nodestate_server):
            assert nodestate_server.client.nodes.list() == []
            with urllib.request.urlopen(nodestate_server.url + "/v1/nodes") as answer:
                assert answer.read() == b"[]"

        def test_agents_work(nodestate_server):
            agents = nodestate_server.run_agents(2, speed=100)
            task = {"Name": "app", "Driver": "exec", "Config": {"command": "/bin/a"}}
            group = {"Name": "grp", "Count": 2, "Tasks": [task]}
            job = {"ID": "web", "Type": "service", "Datacenters": ["dc1"]}
            nodestate_server.client.jobs.register({**job, "TaskGroups": [group]})
            for allocations in nodestate_server.client.allocations.watch():
                if [one.client_status for one in allocations] == ["running"] * 2:
                    break
            assert {one.node_id for one in allocations} <= set(agents.node_ids)
            agents.stop()
            nodes = nodestate_server.client.nodes.list()
            assert [node.status for node in nodes] == ["down"] * 2

        async def hear(server):
            return len(server.client.nodes.list())

        def test_a_loop_of_ones_own_is_no_hindrance(nodestate_server):
            import asyncio

            assert asyncio.run(hear(nodestate_server)) == 0

        def test_that_fails(nodestate_server):
            assert False

        def test_a_leader_can_be_killed(nodestate_cluster):
            node = nodestate_cluster.add_node()
            assert nodestate_cluster.kill_leader() in nodestate_cluster.urls
            assert nodestate_cluster.client.nodes.read(node.id).status == "ready"

        def test_and_is_back_for_the_next_test(nodestate_cluster):
            assert all(one.is_running for one in nodestate_cluster.processes)
            assert nodestate_cluster.client.nodes.list() == []
            assert len(nodestate_cluster.client.status.peers()) == 3
        """,
    )

    ran.assert_outcomes(passed=8, failed=1)
    ran.stdout.fnmatch_lines(["*test_that_fails*", "*Log of nodestate_server*"])


def test_a_test_without_our_fixtures_imports_no_server_code(pytester):
    ran = run(
        pytester,
        """
        import sys

        def test_it():
            loaded = {name for name in sys.modules if name.startswith("nodestate")}
            assert loaded == {"nodestate", "nodestate.pytest_plugin"}
            assert "aiohttp" not in sys.modules
        """,
    )

    ran.assert_outcomes(passed=1)
