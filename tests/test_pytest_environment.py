"""Tests our pytest fixtures beside another cluster and behind a company's HTTP proxy,
and how they fail on Windows."""

import os
from urllib.request import proxy_bypass_environment

import pytest

from nodestate import pytest_plugin
from nodestate.client import SyncClient
from nodestate.system import portable
from nodestate.system.tool_environment import bypassing_proxies, leading_to
from nodestate.testing import (
    given_faults,
    running_cluster,
    schedules,
    simulated_cluster,
)
from tests import other_project

pytest_plugins = ["pytester"]

NAMES = ("no_proxy", "NO_PROXY")


@pytest.fixture(autouse=True)
def plain_environment(monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    for name in NAMES:
        # Set first, so that the end of the test restores its absence too.
        monkeypatch.setenv(name, "")
        monkeypatch.delenv(name)


def run(pytester, tests):
    pytester.makepyfile(tests)
    quick = ("-p", "no:unraisableexception", "--assert=plain")
    return pytester.runpytest_inprocess(*quick, plugins=[pytest_plugin])


@pytest.mark.parametrize(
    ("before", "during"),
    [
        ((None, None), ("127.0.0.1,127.0.0.1",) * 2),
        (("a", None), ("a,127.0.0.1", "a,127.0.0.1")),
        (("", "b"), ("b,127.0.0.1", "b,127.0.0.1")),
        (("a", "b"), ("a,127.0.0.1", "b,127.0.0.1")),
        ((None, "*"), ("*", "*")),
        (("*", "b"), ("*", "b,127.0.0.1")),
        (("127.0.0.1,a", "127.0.0.10"), ("127.0.0.1,a", "127.0.0.10,127.0.0.1")),
    ],
)
def test_both_spellings_of_no_proxy_keep_their_hosts_and_gain_loopback(
    monkeypatch, before, during
):
    for name, value in zip(NAMES, before, strict=True):
        if value is not None:
            monkeypatch.setenv(name, value)

    with bypassing_proxies():
        assert tuple(map(os.getenv, NAMES)) == during

    assert tuple(map(os.getenv, NAMES)) == before


def test_a_no_proxy_value_set_during_a_test_is_kept_afterwards():
    with bypassing_proxies():
        os.environ["no_proxy"] = "a"

    assert tuple(map(os.getenv, NAMES)) == ("a", None)


def test_a_cluster_within_a_test_keeps_the_tests_own_namespace(monkeypatch):
    monkeypatch.setenv("NOMAD_NAMESPACE", "prod")

    with leading_to(["http://127.0.0.1:1"]), monkeypatch.context() as own:
        assert "NOMAD_NAMESPACE" not in os.environ
        own.setenv("NOMAD_NAMESPACE", "shop")
        with leading_to(["http://127.0.0.1:2"]):
            assert os.environ["NOMAD_NAMESPACE"] == "shop"


def test_fault_schedules_bypass_http_proxies(monkeypatch):
    def start(*_, **__):
        raise LookupError(proxy_bypass_environment("127.0.0.1"))

    monkeypatch.setattr(schedules, "running_cluster", start)

    with pytest.raises(LookupError, match="True"):
        given_faults()(lambda cluster, faults: (cluster, faults))()


def test_a_simulated_cluster_bypasses_http_proxies():
    with simulated_cluster(1):
        assert proxy_bypass_environment("127.0.0.1")


def test_session_fixtures_bypass_proxies_but_tests_without_our_fixtures_do_not(
    pytester,
):
    tests = """
        import os, pytest

        @pytest.fixture(scope="session")
        def seen():
            return os.environ["no_proxy"].split(",")[0]

        @pytest.fixture(scope="session")
        def company():
            os.environ["no_proxy"] = "a"
            os.environ["NO_PROXY"] = "127.0.0.1"

        def test_early(seen, company, nodestate_proxy):
            assert (seen, os.getenv("no_proxy")) == ("127.0.0.1", "a,127.0.0.1")

        def test_late(request):
            assert (os.getenv("no_proxy"), os.getenv("NO_PROXY")) == ("a", "127.0.0.1")
            request.getfixturevalue("nodestate_proxy")
            assert os.getenv("no_proxy") == "a,127.0.0.1"
    """

    run(pytester, tests).assert_outcomes(passed=2)


@pytest.fixture
def shell(monkeypatch):
    """Export the variables of a user's own cluster, which is also at the default address."""
    with running_cluster() as own:
        own.add_node(Name="production")
        monkeypatch.setattr("nodestate.client.environment.DEFAULT_ADDRESS", own.url)
        exported = {"ADDR": own.url, "TOKEN": "secret", "NAMESPACE": "prod"}
        variables = {
            f"{prefix}_{name}": value
            for prefix in ("NOMAD", "NODESTATE")
            for name, value in exported.items()
        }
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        yield
        assert [one.name for one in own.client.nodes.list()] == ["production"]
        assert {name: os.getenv(name) for name in variables} == variables
        assert "NODESTATE_TEST_DIR" not in os.environ


def purge_all(client):
    with client:
        names = [one.name for one in client.nodes.list()]
        for one in client.nodes.list():
            client.nodes.purge(one.id)
    return names


@pytest.mark.slow
@pytest.mark.usefixtures("shell")
def test_a_test_with_a_fixture_reaches_only_the_fixtures_servers(pytester):
    tests = """
        import os, subprocess, sys, pytest
        from nodestate.client import ONCE, SyncClient
        from nodestate.errors import NodestateError
        from tests.test_pytest_environment import purge_all

        @pytest.fixture(scope="module")
        def early():
            return SyncClient.from_environment(retries=ONCE)

        @pytest.fixture
        def tidy(monkeypatch):
            monkeypatch.setenv("NOMAD_REGION", "global")
            yield
            purge_all(SyncClient.from_environment())

        @pytest.mark.parametrize("make", [SyncClient, SyncClient.from_environment])
        def test_clients(tidy, monkeypatch, nodestate_server, make):
            monkeypatch.setenv("NOMAD_ADDR", nodestate_server.url)
            nodestate_server.add_node(Name="web1")
            assert purge_all(make()) == ["web1"]
            assert not {"NOMAD_TOKEN", "NODESTATE_NAMESPACE"} & {*os.environ}
            assert os.environ["NOMAD_REGION"] == "global"

        def test_a_child(request):
            request.getfixturevalue("nodestate_server").add_node(Name="web1")
            words = [sys.executable, "-m", "nodestate", "node", "status"]
            assert b"web1" in subprocess.check_output(words)
            assert "NOMAD_TOKEN" not in os.environ

        def test_an_earlier_fixture(early, nodestate_server):
            with pytest.raises(NodestateError):
                purge_all(early)
    """

    run(pytester, tests).assert_outcomes(passed=4)


@pytest.mark.slow
@pytest.mark.usefixtures("shell")
def test_a_wider_fixture_carries_none_of_our_variables_to_other_tests(pytester):
    tests = """
        import os, pytest
        from unittest import mock

        def variables():
            names = [one for one in os.environ if one.startswith(("NOMAD", "NODESTATE"))]
            return {name: os.environ[name] for name in names}

        SHELL = variables()

        @pytest.fixture(scope="class", autouse=True)
        def without_token():
            with mock.patch.dict(os.environ):
                os.environ.pop("NOMAD_TOKEN", None)
                yield

        class TestEndsWithOurs:
            def test_ours(self, nodestate_server): pass

        class TestEndsWithAnother:
            def test_ours(self, nodestate_server): pass
            def test_other(self):
                assert SHELL.keys() ^ variables().keys() == {"NOMAD_TOKEN"}

        def test_later():
            assert {**variables(), "NOMAD_TOKEN": "secret"} == SHELL
    """

    run(pytester, tests).assert_outcomes(passed=4)


@pytest.mark.slow
@pytest.mark.usefixtures("shell")
@pytest.mark.parametrize("virtual_time", [False, True])
def test_a_test_with_fault_schedules_reaches_only_its_own_servers(virtual_time):
    @given_faults(servers=1, replay=[], virtual_time=virtual_time)
    def test(cluster, faults):
        cluster.add_node(Name="web1")
        with faults:
            assert purge_all(SyncClient()) == ["web1"]

    test()


def test_on_windows_only_the_fixtures_fail_and_name_wsl(pytester, monkeypatch):
    monkeypatch.setattr(portable, "IS_WINDOWS", True)
    tests = """
        def test_other(): pass
        def test_server(nodestate_server): pass
        def test_cluster(nodestate_cluster): pass
        def test_proxy(nodestate_proxy): pass
    """

    ran = run(pytester, tests)

    ran.assert_outcomes(passed=1, errors=3)
    assert ran.outlines.count(portable.NEEDS_WSL) == 3


@pytest.mark.release
@pytest.mark.usefixtures("shell")
@pytest.mark.parametrize("method", [None, "forkserver"])
@pytest.mark.parametrize("order", [("shell", "fixture"), ("fixture", "shell")])
def test_a_process_pool_has_the_variables_of_its_own_test(pytester, method, order):
    """The fork server keeps the environment of the test that first needs it."""
    tests = f"""
        import multiprocessing, os, pytest
        from concurrent.futures import ProcessPoolExecutor

        NAMES = "NOMAD_ADDR", "NODESTATE_ADDR", "NOMAD_TOKEN", "NODESTATE_TOKEN", "no_proxy"

        @pytest.mark.parametrize("cluster", {[*order, *order]})
        def test_it(request, cluster):
            if cluster == "fixture":
                request.getfixturevalue("nodestate_server")
            with ProcessPoolExecutor(1, multiprocessing.get_context({method!r})) as pool:
                assert [*pool.map(os.getenv, NAMES)] == [*map(os.getenv, NAMES)]
    """

    ran = other_project.run(pytester, tests, "-p", other_project.PLUGIN)

    ran.assert_outcomes(passed=4)
