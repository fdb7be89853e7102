"""Fixtures for tests of whatever talks to Nomad or to nodestate.

    def test_it_drains(nodestate_server):
        node = nodestate_server.add_node(Name="web1")
        my_tool(nodestate_server.url)
        assert nodestate_server.client.nodes.read(node.id).drain

pytest loads this plugin in every run, wherever nodestate is installed. So the code that a server
needs is imported only by the first test that wants a server. The run may use any release of pytest,
so annotations that name pytest's classes are quoted.
"""

import os
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Final

import pytest

if TYPE_CHECKING:
    from nodestate.testing.cluster import Cluster
    from nodestate.testing.faults import FaultProxy
    from nodestate.testing.sharing import SharedClusters

MARKER: Final = "nodestate_from"
ACL_MARKER: Final = "nodestate_acl"
_FIXTURES: Final = ("nodestate_server", "nodestate_cluster")
_running: "dict[pytest.Item, tuple[ExitStack, dict[str, str]]]" = {}
"""For each running test: what is undone after its last fixture, and the environment before it."""
_undo_nowhere: "dict[pytest.Config, Callable[[], None]]" = {}
"""For each run, what follows every test. A fixture of wider scope may have saved the environment of
an earlier test, and brings that back when it ends, as `mock.patch.dict(os.environ)` does."""


def pytest_configure(config: "pytest.Config") -> None:
    config.addinivalue_line(
        "markers",
        f"{MARKER}(file): nodestate's fixtures begin with the state of this snapshot",
    )
    config.addinivalue_line("markers", f"{ACL_MARKER}: nodestate's fixtures have ACLs")


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, Any]:
    """Set the environment before a test's first fixture, and restore it after the last.

    Some clients read `no_proxy` only once. And a fixture that runs before the servers' fixture must
    not find the user's own cluster.
    """
    with ExitStack() as stack:
        _running[item] = stack, os.environ.copy()
        stack.callback(_running.pop, item)
        names = getattr(item, "fixturenames", ())
        if "_nodestate_environment" in names:
            from nodestate.system import tool_environment  # noqa: PLC0415  see above

            stack.enter_context(tool_environment.bypassing_proxies())
            if any(one in names for one in _FIXTURES):
                _undo_nowhere[item.config] = tool_environment.lead_nowhere()
        if undo := _undo_nowhere.get(item.config):
            stack.callback(undo)
        yield


@pytest.fixture
def _nodestate_environment() -> Iterator[None]:
    from nodestate.system.portable import IS_WINDOWS, NEEDS_WSL  # noqa: PLC0415  see above
    from nodestate.system.tool_environment import bypassing_proxies  # noqa: PLC0415  see above

    if IS_WINDOWS:
        pytest.fail(NEEDS_WSL, pytrace=False)
    # Bypass proxies again: an earlier fixture may have replaced `no_proxy`, and the hook above does
    # not see a call of `getfixturevalue`.
    with bypassing_proxies():
        yield


@pytest.fixture(scope="session")
def _nodestate_clusters(request: "pytest.FixtureRequest") -> "Iterator[SharedClusters]":
    from nodestate.testing.sharing import SharedClusters  # noqa: PLC0415  see above

    clusters = SharedClusters()
    request.config.pluginmanager.register(clusters)
    yield clusters
    request.config.pluginmanager.unregister(clusters)
    clusters.close()


def _for_one_test(
    request: "pytest.FixtureRequest", fixture: str
) -> "Iterator[Cluster]":
    from nodestate.system.tool_environment import leading_to  # noqa: PLC0415  see above

    clusters: SharedClusters = request.getfixturevalue("_nodestate_clusters")
    marker = request.node.get_closest_marker(MARKER)
    if marker and (len(marker.args) != 1 or marker.kwargs):
        raise TypeError(f'write @pytest.mark.{MARKER}("backup.snap")')
    acl = request.node.get_closest_marker(ACL_MARKER)
    if acl and (acl.args or acl.kwargs):
        raise TypeError(f"@pytest.mark.{ACL_MARKER} takes no arguments")
    if marker or acl:
        snapshot = request.path.parent / marker.args[0] if marker else None
        shared = clusters.marked(fixture, snapshot, acl=acl is not None)
    else:
        shared = clusters.empty(fixture)
    cluster = shared.take()
    until_end, shell = _running[request.node]
    until_end.enter_context(leading_to(cluster.urls, cluster.token, shell))
    yield cluster
    if marker is None:
        shared.tidy()


@pytest.fixture
def nodestate_server(
    request: "pytest.FixtureRequest", _nodestate_environment: None
) -> "Iterator[Cluster]":
    """Give a real server with nothing on it: `url`, `client`, `add_node`, `run_agents`."""
    yield from _for_one_test(request, "nodestate_server")


@pytest.fixture
def nodestate_cluster(
    request: "pytest.FixtureRequest", _nodestate_environment: None
) -> "Iterator[Cluster]":
    """Give three real servers with nothing on them, and faults to break them with."""
    yield from _for_one_test(request, "nodestate_cluster")


@pytest.fixture
def nodestate_proxy(
    _nodestate_environment: None,
) -> "Iterator[Callable[[str], FaultProxy]]":
    """Give a function that puts a proxy with faults in front of any HTTP address."""
    from nodestate.testing.faults import FaultProxy  # noqa: PLC0415  see above

    with ExitStack() as proxies:
        yield lambda address: proxies.enter_context(FaultProxy(address))


# This uses the older kind of hook wrapper, because the plugin is also loaded by runs that need no
# server, and those may have any release of pluggy.
@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any]:
    """Add the requests of the tool under test to the report of a failed test.

    The servers' logs are added if there were no requests, or if a server is not running.
    """
    made = yield
    report = made.get_result()
    if report.failed:
        fixtures: dict[str, Any] = getattr(item, "funcargs", None) or {}
        for name in _FIXTURES:
            cluster: Any = fixtures.get(name)
            if not hasattr(
                cluster, "exchanges"
            ):  # the user may have a fixture of the same name
                continue
            text = "\n".join(one.text() for one in tuple(cluster.exchanges))
            if text:
                report.sections.append((f"Requests to {name}", text))
            if not (text and all(one.is_running for one in cluster.processes)):
                report.sections.append((f"Log of {name}", cluster.log_tail()))
