"""Fixtures with real servers: one that all tests share, and special ones for a few tests.

What requests mean is tested in process, in `tests/server/api`. This folder tests what needs the whole
server (its log, timers, drainer and scheduler), and a sample of the rest. Tests on the shared
server use nodes of their own, with fresh ids, and never count nodes.
"""

import pytest

from nodestate.local.processes import take_free_ports
from tests.real_server import RealServer, running_server


@pytest.fixture(scope="session")
def server(tmp_path_factory):
    """Run one server that leads, with ACLs off."""
    directory = tmp_path_factory.mktemp("server")
    with running_server(directory) as server:
        yield server


@pytest.fixture
def empty_server(tmp_path):
    """Run a server on which nothing has happened yet."""
    with running_server(tmp_path) as server:
        yield server


@pytest.fixture(scope="module")
def restless_server(tmp_path_factory):
    """Run a server whose nodes are down a second after their last heartbeat."""
    with running_server(
        tmp_path_factory.mktemp("restless"),
        heartbeat_ttl_s_min=0.2,
        heartbeat_grace_s=0.3,
        failover_heartbeat_ttl_s=0.5,
    ) as server:
        yield server


@pytest.fixture(scope="module")
def leaderless_server(tmp_path_factory):
    """Run one server of a cluster of three; the other two never start, so there is no leader."""
    addresses = (f"127.0.0.1:{port}" for port in take_free_ports(6))
    servers = [
        {"name": f"server{number}", "peer": next(addresses), "http": next(addresses)}
        for number in (1, 2, 3)
    ]
    with RealServer(
        tmp_path_factory.mktemp("leaderless"),
        servers=servers,
        peer=servers[0]["peer"],
        propose_timeout_s=0.1,
        read_staleness_max_s=0.5,
    ) as server:
        yield server
