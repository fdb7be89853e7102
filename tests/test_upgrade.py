"""Three servers of each earlier release are replaced one by one, while they take writes."""

import json
import subprocess
import urllib.request
from pathlib import Path

import pytest

from nodestate.client import SyncClient
from nodestate.model.versions import LATEST_VERSION
from nodestate.testing import QUICK
from nodestate.testing.cluster import Cluster
from nodestate.testing.processes import ServerProcess, lay_out
from tests.api.working import DRIVERS, ROOM
from tests.build import group_body, job_body
from tests.cluster.running import STEADY, kill_all
from tests.rpc.box import until

ROOT = Path(__file__).parents[1]
RELEASES = ("ed888dc",)
SETTINGS = {
    **QUICK,
    **STEADY,
    # A server that was away needs a snapshot, and states are compared all the time.
    "snapshot_entries": 10,
    "snapshot_tail_entries": 1,
    "digest_entries": 10,
}


@pytest.fixture(params=RELEASES)
def released(request, tmp_path):
    """The environment in which a server runs that release."""
    command = f"git archive {request.param} nodestate | tar -x -C $0"
    (tmp_path / "old").mkdir()
    if subprocess.run(
        ["sh", "-c", command, tmp_path / "old"], cwd=ROOT, check=False
    ).returncode:
        pytest.skip(f"needs a clone that has commit {request.param}")
    return {"PYTHONPATH": str(tmp_path / "old")}


@pytest.fixture
def cluster(released, tmp_path):
    cluster = Cluster(
        [ServerProcess(files) for files in lay_out(tmp_path, settings=SETTINGS)],
        tmp_path,
    )
    with cluster.client:
        try:
            for process in cluster.processes:
                process.start(released)
            cluster.start()
            yield cluster
        finally:
            kill_all(cluster.processes)
            cluster.stop()


@pytest.mark.slow
def test_a_rolling_upgrade_loses_nothing_and_ends_with_equal_replicas(
    cluster, released
):
    client, job_ids = cluster.client, []
    group = group_body(
        Update={"MaxParallel": 1}, Networks=[{"DynamicPorts": [{"Label": "http"}]}]
    )
    room = {
        **ROOM,
        "MinDynamicPort": 21_000,
        "Networks": [{"Device": "lo", "CIDR": "127.0.0.1/32", "MBits": 100}],
    }

    def work():
        for process in [one for one in cluster.processes if one.is_running]:
            node = cluster.add_node(NodeResources=room, Drivers=DRIVERS)
            job_ids.append(f"web{len(job_ids)}")
            with SyncClient(process.files.url) as one:
                one.jobs.register(job_body(job_ids[-1], TaskGroups=[group]))
                until(lambda: client.jobs.allocations(job_ids[-1]))
                one.nodes.set_eligibility(node.id, "ineligible", reason="why")

    work()
    for process in cluster.processes:
        process.stop()
        work()
        cluster.start()
        until(
            lambda name=process.files.name: (
                client.operator.transfer_leadership(server_id=name) or True
            )
        )
        if process is cluster.processes[0]:
            # An old follower installs the snapshot of a new leader.
            cluster.processes[2].stop()
            work()
            work()
            cluster.processes[2].start(released)
            cluster.start()
        work()

    until(
        lambda: any(
            f'"version":{LATEST_VERSION}' in one.log_text() for one in cluster.processes
        )
    )
    work()
    assert until(client.deployments.list)
    assert {job.id for job in client.jobs.list()} == set(job_ids)

    def digests():
        found = set()
        for url in cluster.urls:
            with urllib.request.urlopen(f"{url}/v1/agent/self") as answer:
                raft = json.load(answer)["stats"]["raft"]
            found.add(raft["digest"])
        return found

    until(lambda: len(found := digests()) == 1 and "" not in found)
    assert "snapshot installed" in cluster.processes[2].log_text()
