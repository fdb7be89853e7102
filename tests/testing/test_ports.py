"""Tests that a long suite of clusters and proxies does not run out of descriptors."""

import psutil
import pytest

from nodestate.errors import SnapshotError
from nodestate.local import processes
from nodestate.local.processes import FREE_PORTS, release_ports, take_free_ports
from nodestate.testing import FaultProxy, running_cluster


def reserved_ports():
    """A port is reserved by a UDP socket with its number."""
    sockets = psutil.Process().net_connections("udp")
    return {one.laddr.port for one in sockets if one.laddr.port in FREE_PORTS}


def test_a_proxy_holds_its_port_only_until_its_block_ends():
    before = reserved_ports()

    with FaultProxy("127.0.0.1:1") as proxy:
        (port,) = reserved_ports() - before

    assert proxy.url == f"http://127.0.0.1:{port}"
    assert reserved_ports() == before


def test_a_released_port_can_be_taken_again(monkeypatch):
    (port,) = take_free_ports(1)
    monkeypatch.setattr(processes, "FREE_PORTS", range(port, port + 1))
    # Another process of this run may take the port between the two calls.
    monkeypatch.setattr(processes, "_claim_port", lambda port, for_udp: True)

    release_ports([port])

    assert take_free_ports(1) == [port]


@pytest.mark.slow
def test_a_cluster_holds_its_ports_only_until_its_block_ends():
    before = reserved_ports()

    with running_cluster():
        assert len(reserved_ports() - before) == 3

    assert reserved_ports() == before


def test_a_cluster_that_cannot_be_laid_out_holds_no_port(tmp_path):
    before = reserved_ports()
    (tmp_path / "bad.snap").write_text("no snapshot")

    with pytest.raises(SnapshotError), running_cluster(snapshot=tmp_path / "bad.snap"):
        pass

    assert reserved_ports() == before
