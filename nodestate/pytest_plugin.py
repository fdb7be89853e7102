"""Fixtures for tests of whatever talks to Nomad or to nodestate.

    def test_it_drains(nodestate_server):
        node = nodestate_server.add_node(Name="web1")
        my_tool(nodestate_server.url)
        assert nodestate_server.client.nodes.read(node.id).drain

pytest finds this by itself wherever nodestate is installed. Each run of its loads this
module, so that what a server needs is only loaded by the first test that wants one.
"""

from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, Final

import pytest

if TYPE_CHECKING:
    from nodestate.testing.cluster import Cluster
    from nodestate.testing.faults import FaultProxy

SERVERS: Final = 3
_FIXTURES: Final = ("nodestate_server", "nodestate_cluster")


@pytest.fixture(scope="session")
def _nodestate_server() -> "Iterator[Cluster]":
    yield from _running(1)


@pytest.fixture(scope="session")
def _nodestate_cluster() -> "Iterator[Cluster]":
    yield from _running(SERVERS)


def _running(count: int) -> "Iterator[Cluster]":
    from nodestate.testing import running_cluster  # noqa: PLC0415  see above

    with running_cluster(count) as cluster:
        cluster.checkpoint()
        yield cluster


@pytest.fixture
def nodestate_server(_nodestate_server: "Cluster") -> "Iterator[Cluster]":
    """Give a real server with nothing on it: `url`, `client`, `add_node`, `run_agents`."""
    _nodestate_server.exchanges.clear()
    yield _nodestate_server
    _nodestate_server.rewind(to_first=True)


@pytest.fixture
def nodestate_cluster(_nodestate_cluster: "Cluster") -> "Iterator[Cluster]":
    """Give three real servers with nothing on them, and faults to break them with."""
    _nodestate_cluster.exchanges.clear()
    yield _nodestate_cluster
    _nodestate_cluster.rewind(to_first=True)


@pytest.fixture
def nodestate_proxy() -> "Iterator[Callable[[str], FaultProxy]]":
    """Give a function that puts a proxy with faults in front of any HTTP address."""
    from nodestate.testing.faults import FaultProxy  # noqa: PLC0415  see above

    with ExitStack() as proxies:
        yield lambda address: proxies.enter_context(FaultProxy(address))


# The older kind of wrapper: a run of its own may have any pluggy, and needs no server.
@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, None]:
    """Show the tool's requests below a test that failed; without any, the servers' logs."""
    made = yield
    report = made.get_result()
    if report.failed:
        fixtures: dict[str, Any] = getattr(item, "funcargs", {})
        for name in _FIXTURES:
            if (cluster := fixtures.get(name)) is None:
                continue
            text = "\n".join(one.text() for one in tuple(cluster.exchanges))
            if text:
                report.sections.append((f"Requests to {name}", text))
            if not (text and all(one.is_running for one in cluster.processes)):
                report.sections.append((f"Log of {name}", cluster.log_tail()))
