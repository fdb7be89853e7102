"""Tests our pytest fixtures beside other test tools, and after tests that do not clean up.

`docs/integrate/pytest.md` has a table of what these show.
"""

import runpy
from contextlib import closing

import pytest

from nodestate.testing.sharing import SharedCluster
from tests.local.fleets import OF_NOMAD
from tests.other_project import PLUGIN_PATH, run

pytest_plugins = ["pytester"]

FROZEN = """
    import freezegun
    import pytest
    import time_machine

    from nodestate.client import SyncClient
    from nodestate.wire.nodes import DrainSpec

    JOB = 'job "j" {\\n group "g" {\\n task "t" { driver = "exec" }\\n }\\n}'


    @pytest.fixture(autouse=True, params=["freezegun", "time-machine"])
    def frozen(request):
        if request.param == "freezegun":
            frozen = freezegun.freeze_time("2025-03-01")
        else:
            frozen = time_machine.travel("2025-03-01", tick=False)
        with frozen:
            yield


    def test_faults_end(nodestate_server):
        with nodestate_server.kill():
            pass
        with nodestate_server.slow(0.01), SyncClient(nodestate_server.url) as client:
            assert client.nodes.list() == []


    def test_simulated_work_runs_and_stops(nodestate_server):
        nodestate_server.run_agents(2, speed=1000)
        client = nodestate_server.client
        client.jobs.register(client.jobs.parse(JOB))
        for allocations in client.allocations.watch():
            if [one.client_status for one in allocations] == ["running"]:
                break
        with nodestate_server.slow_drain(0.05):
            client.nodes.drain(allocations[0].node_id, DrainSpec())
            for node in client.nodes.read.watch(allocations[0].node_id):
                if not node.drain:
                    break


    def test_a_frozen_server_is_killed_at_the_deadline(nodestate_server):
        (process,) = nodestate_server.processes
        process.freeze()
        assert process.stop(within_s=0.01) == -9
"""

ASYNCHRONOUS = """
    import freezegun
    import pytest

    from nodestate.client import Client


    @pytest.mark.asyncio
    async def test_a_client_on_the_tests_loop(nodestate_server):
        nodestate_server.add_node()
        with freezegun.freeze_time("2025-03-01", real_asyncio=True):
            with nodestate_server.lose_requests(times=1):
                async with Client(nodestate_server.url) as client:
                    assert len(await client.nodes.list()) == 1
"""

TOOLS = """
    import multiprocessing
    import os
    import socket
    import subprocess
    import sys
    import threading
    import urllib.request
    from concurrent.futures import ThreadPoolExecutor
    from contextlib import contextmanager
    from urllib.parse import urlsplit

    import pytest

    from nodestate.testing.forks import without_fork

    pytestmark = pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")


    def ask(url):
        with urllib.request.urlopen(url + "/v1/nodes") as answer:
            assert answer.read() == b"[]"


    def tool(url, started, ended):
        ask(url)
        started.set()
        ended.wait()


    @contextmanager
    def running(kind, url):
        if kind == "subprocess":
            code = "import sys, urllib.request as r; r.urlopen(sys.argv[1]); print(flush=True); sys.stdin.read()"
            words = [sys.executable, "-c", code, url + "/v1/nodes"]
            with subprocess.Popen(words, stdin=-1, stdout=-1) as process:
                assert process.stdout.readline()
                yield
            return
        context = multiprocessing.get_context("fork")
        started, ended = context.Event(), context.Event()
        runner = threading.Thread if kind == "thread" else context.Process
        one = runner(target=tool, args=(url, started, ended), daemon=True)
        one.start()
        started.wait()
        yield
        ended.set()
        one.join()


    def connected(url):
        parts = urlsplit(url)
        return socket.create_connection((parts.hostname, parts.port))


    @pytest.mark.parametrize("kind", ["thread", "subprocess", "fork"])
    def test_faults_are_the_same_beside_a_tool(nodestate_server, nodestate_proxy, kind):
        url = nodestate_server.url
        proxy = nodestate_proxy(url)
        with connected(proxy.url) as earlier:
            earlier.sendall(b"GET /v1/nodes HTTP/1.1\\r\\nHost: localhost\\r\\n\\r\\n")
            while not earlier.recv(4096).endswith(b"[]"):
                pass
            with running(kind, url):
                with proxy.lose_requests():
                    earlier.sendall(b"GET /v1/nodes HTTP/1.1\\r\\nHost: localhost\\r\\n\\r\\n")
                    assert earlier.recv(4096) == b""
                with nodestate_server.kill(), pytest.raises(ConnectionRefusedError):
                    connected(url)
                ask(url)
        ask(proxy.url)


    def test_a_fork_waits_for_the_start_of_a_server(nodestate_server, monkeypatch):
        (process,) = nodestate_server.processes
        start = process.start
        held = []

        def noting():
            with ThreadPoolExecutor() as other:
                held.append(not other.submit(without_fork.acquire, False).result())
            start()

        monkeypatch.setattr(process, "start", noting)
        with nodestate_server.kill():
            pass
        assert held == [True]
"""

MESSES = """
    import json
    import shutil
    import time
    import urllib.request

    import pytest

    KNOWN = {}


    def register(name):
        body = json.dumps({"Node": {"Name": name, "External": True}}).encode()
        urllib.request.urlopen(KNOWN["url"] + "/v1/nodes", body).close()


    def names(cluster):
        return [node.name for node in cluster.client.nodes.list()]


    @pytest.fixture
    def writes_at_its_end():
        yield
        register("late")


    @pytest.fixture
    def writes_first():
        register("early")


    @pytest.fixture
    def server(nodestate_server):
        assert KNOWN.setdefault("url", nodestate_server.url) == nodestate_server.url
        assert names(nodestate_server) == []
        nodestate_server.add_node()
        return nodestate_server


    def test_a_late_write(writes_at_its_end, server):
        pass


    def test_an_earlier_fixture_keeps_its_write(writes_first, nodestate_server, writes_at_its_end):
        assert names(nodestate_server) == ["early"]


    def test_another_late_write(writes_at_its_end, server):
        pass


    def test_a_fixture_on_demand(request):
        request.getfixturevalue("server")


    def test_a_closed_client(server):
        server.run_agents(1)
        with server.client as client:
            client.asynchronous.namespace = "other"


    def test_a_stopped_cluster(server):
        assert server.client.asynchronous.namespace == ""
        server.stop()


    def test_a_frozen_process(server):
        server.processes[0].freeze()


    def test_a_ruined_directory(server):
        server.kill_leader()
        for path in server.processes[0].files.data_dir.glob("journal-*"):
            path.unlink()


    @pytest.mark.timeout(0.1, func_only=True)
    @pytest.mark.xfail(strict=True)
    def test_a_time_limit_within_a_fault(server):
        with server.cut():
            time.sleep(60)


    def test_a_tidy_one(server):
        KNOWN["index"] = server.add_node().create_index


    def test_costs_one_restore(server):
        restores = server.client.history.list(kind="restore", after_index=KNOWN["index"])
        assert len(list(restores.entries)) == 1
        register("through the proxy")
"""

RUINED = """
    import pytest

    URLS = set()


    @pytest.mark.parametrize("turn", [1, 2])
    def test_a_removed_server(nodestate_cluster, turn):
        URLS.add(nodestate_cluster.urls)
        client = nodestate_cluster.client
        assert (len(client.status.peers()), client.nodes.list(), len(URLS)) == (3, [], 1)
        nodestate_cluster.add_node()
        if turn == 1:
            servers = client.operator.health().servers
            follower = next(one.id for one in servers if not one.leader)
            client.operator.remove_peer(server_id=follower)


    @pytest.mark.nodestate_from("a.snap")
    @pytest.mark.parametrize("turn", [1, 2, 3])
    def test_a_snapshot_stays(nodestate_server, turn):
        assert [node.name for node in nodestate_server.client.nodes.list()] == ["a1"]
        nodestate_server.add_node()
        if turn == 1:
            nodestate_server.client.close()
        if turn == 2:
            nodestate_server.kill_leader()
            (nodestate_server.processes[0].files.data_dir / "identity").unlink()
"""

SHUFFLED = """
    import pytest


    @pytest.mark.parametrize("name", "abcdef")
    def test_it(nodestate_server, name):
        nodestate_server.add_node(Name=name)
        assert [node.name for node in nodestate_server.client.nodes.list()] == [name]
"""
LIMIT = "--timeout=120"


@pytest.mark.release
def test_the_fixtures_work_beside_frozen_clocks_tools_and_untidy_tests(pytester):
    """One run for all: what takes time is to start. The first server starts in frozen time."""
    files = {
        "test_1": FROZEN,
        "test_2": ASYNCHRONOUS,
        "test_3": TOOLS,
        "test_4": MESSES,
    }

    ran = run(
        pytester,
        files,
        LIMIT,
        "-o",
        "asyncio_default_fixture_loop_scope=function",
        plugins=["asyncio"],
    )

    ran.assert_outcomes(passed=21, xfailed=1)


@pytest.mark.release
def test_a_fixture_cluster_that_cannot_be_restored_is_rebuilt_at_the_same_urls(
    pytester,
):
    (pytester.path / "a.snap").symlink_to(OF_NOMAD)

    run(pytester, RUINED, LIMIT).assert_outcomes(passed=5)


@pytest.mark.release
def test_the_fixtures_work_in_several_processes_and_in_random_order(pytester):
    ran = run(
        pytester,
        SHUFFLED,
        LIMIT,
        "-n2",
        "--random-order",
        plugins=["xdist", "random_order"],
    )

    ran.assert_outcomes(passed=6)


def test_the_plugin_loads_without_the_classes_of_pytest_7(monkeypatch):
    for name in ("Config", "FixtureRequest"):
        monkeypatch.delattr(pytest, name)

    assert "nodestate_server" in runpy.run_path(PLUGIN_PATH)


@pytest.mark.slow
def test_a_test_that_overrides_our_fixture_still_has_its_failure_reported(pytester):
    tests = """
        import pytest

        @pytest.fixture
        def nodestate_server():
            return "http://127.0.0.1:1"

        def test_it(nodestate_server):
            assert False
    """

    run(pytester, tests).assert_outcomes(failed=1)


@pytest.mark.slow
def test_an_interrupted_rewind_of_the_shared_cluster_is_repeated(monkeypatch):
    def interrupt(**_):
        raise KeyboardInterrupt

    with closing(SharedCluster(1, None)) as shared:
        shared.cluster.add_node()
        with monkeypatch.context() as interrupted:
            interrupted.setattr(shared.cluster, "rewind", interrupt)
            with pytest.raises(KeyboardInterrupt):
                shared.tidy()

        shared.tidy()

        assert shared.cluster.client.nodes.list() == []
