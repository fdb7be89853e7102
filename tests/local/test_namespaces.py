"""Tests that a cluster in another Linux namespace is left alone, even with the same
address and files.
"""

import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodestate.local.cluster import LocalCluster, find_running, write_configs
from nodestate.local.ending import ClusterError
from nodestate.local.processes import tied_group

pytestmark = pytest.mark.slow

UNSHARE = ("unshare", "--user", "--map-root-user")
KEEPER = """
import pathlib, sys
from nodestate.local.cluster import LocalCluster
config = pathlib.Path(sys.argv[-1])
LocalCluster.check_ports = lambda _: None
with LocalCluster([config], config.parent, print).kept(fresh=False):
    print("kept", flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def cluster(tmp_path):
    return LocalCluster(write_configs(tmp_path, 1, 0, has_rpc=False), tmp_path, print)


@contextmanager
def kept(cluster, *box):
    """Run one process in `box` that passes for both the cluster's keeper and its server."""
    if box and (not shutil.which(box[0]) or subprocess.call([*box, "true"])):
        pytest.skip("needs unshare, and user namespaces")
    config = cluster.servers[0].config_path
    with subprocess.Popen(
        [*box, sys.executable, "-c", KEEPER, "up", "agent", config],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        process_group=tied_group(),
    ) as process:
        assert process.stdout.readline() == b"kept\n"
        yield process


def test_a_cluster_in_another_network_namespace_is_not_found(cluster):
    (files,) = cluster.servers
    with kept(cluster, *UNSHARE, "--net"):
        assert find_running([files.http], print) is None
        assert cluster.pids() == {}
        with pytest.raises(ClusterError, match="another net namespace"):
            LocalCluster([files.config_path], files.directory, print)


def test_down_sends_no_signal_to_a_pid_of_another_namespace(cluster, monkeypatch):
    with kept(cluster, *UNSHARE, "--pid", "--fork"), monkeypatch.context() as patch:
        patch.setattr("os.kill", Mock(side_effect=AssertionError))
        with pytest.raises(ClusterError, match="another pid namespace"):
            cluster.down()


def test_a_cluster_is_found_on_a_system_without_namespaces(cluster, monkeypatch):
    with kept(cluster) as process:
        monkeypatch.setattr(Path, "readlink", Mock(side_effect=FileNotFoundError))

        found = find_running([cluster.servers[0].http], print)

        assert found.pids() == {"server1": process.pid}


def test_no_process_is_woken_for_a_keeper_in_another_pid_namespace(
    cluster, monkeypatch
):
    process = Mock()
    monkeypatch.setattr("psutil.Process", process)

    with kept(cluster, *UNSHARE, "--pid", "--fork"):
        cluster.wake_keeper()

    process.assert_not_called()
