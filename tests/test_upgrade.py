"""Tests a rolling upgrade of three servers from the previous release, while they take writes.

Older releases upgrade with all servers stopped; `tests/stored` has their data.
"""

import json
import shutil
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import product

import pytest

from nodestate import __version__
from nodestate.client import SyncClient
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.local.processes import ServerProcess, lay_out, take_free_ports
from nodestate.model.versions import (
    LATEST_VERSION,
    OLDEST_LIVE_VERSION,
)
from nodestate.testing import QUICK
from nodestate.testing.cluster import Cluster
from tests.build import group_body, job_body
from tests.cli.conftest import run_command
from tests.cluster.running import STEADY, kill_all
from tests.releases import RELEASES, unpack_release
from tests.server.api.working import DRIVERS, ROOM
from tests.waiting import until

HISTORY_NEWS = {"history begins anew", "history copied"}
SETTINGS = {
    **QUICK,
    **STEADY,
    # A server that was away needs a snapshot, and states are compared all the time.
    "snapshot_entries": 10,
    "snapshot_tail_entries": 1,
    "digest_entries": 10,
}
GROUP = group_body(
    Update={"MaxParallel": 1}, Networks=[{"DynamicPorts": [{"Label": "http"}]}]
)
RESOURCES = {
    **ROOM,
    "MinDynamicPort": 21_000,
    "Networks": [{"Device": "lo", "CIDR": "127.0.0.1/32", "MBits": 100}],
}
WRITE_EVERY_S = 0.05


def get(process, path):
    with urllib.request.urlopen(process.files.url + path) as answer:
        return json.load(answer)


def raft_stats(process):
    return get(process, "/v1/agent/self")["stats"]["raft"]


class Upgrade:
    """A cluster of an earlier release, and the writes that it has acknowledged."""

    def __init__(self, release, cluster, environment):
        self.release = release
        self.cluster = cluster
        self.client = cluster.client
        self.old_environment = environment
        self.old = list(cluster.processes)
        self.job_ids = set()
        self.node_ids = set()
        self.paths = []

    def running(self):
        return [one for one in self.cluster.processes if one.is_running]

    def add_node(self):
        node = self.cluster.add_node(NodeResources=RESOURCES, Drivers=DRIVERS)
        self.node_ids.add(node.id)
        return node

    def work(self):
        """Have a job placed and a node closed through each server; then compare states."""
        for process in self.running():
            node, job_id = self.add_node(), f"web{len(self.job_ids)}"
            with SyncClient(process.files.url) as one:
                one.jobs.register(job_body(job_id, TaskGroups=[GROUP]))
                self.job_ids.add(job_id)
                until(lambda job_id=job_id: self.client.jobs.allocations(job_id))
                one.nodes.set_eligibility(node.id, "ineligible", reason="why")
        self.pass_variables_round()
        digests = until(self._digests_of_one_index)
        assert len(set(digests.values())) == 1, digests

    def pass_variables_round(self):
        """Write a variable through each server, and read it and the first one through all."""
        for process in self.running():
            path = f"app/{len(self.paths)}"
            with SyncClient(process.files.url) as one:
                one.variables.put(path, {"own": path})
            self.paths.append(path)
            for other, known in product(self.running(), {self.paths[0], path}):
                read = get(other, f"/v1/var/{known}?consistent")
                assert read["Items"] == {"own": known}

    def _digests_of_one_index(self):
        stats = {one: raft_stats(one) for one in self.running()}
        indexes = {one["digest_index"] for one in stats.values()}
        if len(indexes) == 1 and indexes != {"0"}:
            return {process: one["digest"] for process, one in stats.items()}
        self.add_node()  # a server that has just started has no digest before the next
        return None

    @contextmanager
    def writing(self):
        """Register nodes from another thread meanwhile."""
        is_over = threading.Event()

        def write():
            while not is_over.wait(WRITE_EVERY_S):
                with suppress(NoLeaderError, OutcomeUnknownError):
                    self.add_node()

        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(write)
            try:
                yield
            finally:
                is_over.set()
            writer.result()

    def replace(self, process):
        """Restart a server on today's code, and make it the leader."""
        with self.writing():
            process.stop()
        self.work()
        self.old.remove(process)
        with self.writing():
            self.cluster.start()
            transfer = self.client.operator.transfer_leadership
            until(lambda: transfer(server_id=process.files.name) or True)
        self.work()

    def take_back(self, process):
        """Restart an upgraded server on the old release."""
        with self.writing():
            process.stop()
            process.start(self.old_environment)
            self.cluster.start()
        self.old.append(process)
        self.work()

    def change_members(self):
        """Have the leader add a server that never comes, and remove it again."""
        peer, http = (f"127.0.0.1:{port}" for port in take_free_ports(2))
        self.client.operator.add_peer("guest", address=peer, http=http)
        self.client.operator.remove_peer(server_id="guest")

    def send_snapshot_to(self, process):
        """Keep an old server away until the leader's log no longer reaches back to it."""
        last_index = int(raft_stats(process)["last_log_index"])
        installs = process.log_text().count("snapshot installed")
        process.stop()
        leader = next(one for one in self.running() if one not in self.old)
        while int(raft_stats(leader)["first_log_index"]) <= last_index + 10:
            self.work()
        assert raft_stats(leader)["state"] == "Leader"
        with self.writing():
            process.start(self.old_environment)
            self.cluster.start()
        until(lambda: process.log_text().count("snapshot installed") > installs)
        self.work()

    def put_back_old_copy(self, process, leader):
        """Restart an old follower on a data directory that lacks what it has acknowledged."""
        data_dir = process.files.data_dir
        process.stop()
        copy = shutil.copytree(data_dir, data_dir.with_name("copy"))
        process.start(self.old_environment)
        self.cluster.start()
        self.work()
        term = raft_stats(leader)["term"]
        process.stop()
        shutil.rmtree(data_dir)
        copy.rename(data_dir)
        process.start(self.old_environment)
        self.cluster.start()
        self.work()
        assert raft_stats(leader)["term"] == term


@contextmanager
def cluster_of(release, tmp_path):
    code = tmp_path / "old"
    unpack_release(release.commit, code)
    environment = {"PYTHONPATH": str(code)}
    cluster = Cluster(
        [ServerProcess(files) for files in lay_out(tmp_path, settings=SETTINGS)],
        tmp_path,
    )
    with cluster.client:
        try:
            for process in cluster.processes:
                process.start(environment)
            cluster.start()
            yield Upgrade(release, cluster, environment)
        finally:
            kill_all(cluster.processes)
            cluster.stop()


@pytest.fixture
def upgrade(tmp_path):
    with cluster_of(RELEASES[-1], tmp_path) as running:
        yield running


def check_while_mixed(upgrade, new_server):
    """Check what holds while an old server is left."""
    stats = raft_stats(new_server)
    assert stats["state_version"] == str(upgrade.release.state_version)
    assert stats["state_version_max"] == str(LATEST_VERSION)
    members = get(new_server, "/v1/agent/members")["Members"]
    assert [member["Tags"]["build"] for member in members] == [
        upgrade.release.name if one in upgrade.old else __version__
        for one in upgrade.cluster.processes
    ]
    with SyncClient(new_server.files.url) as new:
        new.namespaces.put("team")
        new.jobs.register(job_body("guest", Namespace="team"))
    for process in upgrade.cluster.processes:
        listed = get(process, "/v1/namespaces?consistent")
        assert [one["Name"] for one in listed] == ["default", "team"]


def check_history(upgrade):
    """Check that all servers have all the history that was kept, and none has complained."""
    for process in upgrade.cluster.processes:
        page = get(process, "/v1/history?kind=member,leader&per_page=200&consistent")
        assert page["Begins"]["Index"] == 0
        assert all(entry["Time"] for entry in page["Entries"][:1])
        lines = map(json.loads, process.log_text().splitlines())
        told = [line["event"] for line in lines if "history" in line["event"]]
        complaints = [one for one in told if one not in HISTORY_NEWS]
        # The first server was taken back once: the old release wrote to its file.
        was_written = process is upgrade.cluster.processes[0]
        assert complaints in ([], ["history index discarded"] * was_written)


def check_replay(process):
    """Check that the files of a running server of the old release can be replayed."""
    ran = run_command(["operator", "journal", "-events", str(process.files.data_dir)])
    assert ran.code == 0, ran.err
    lines = [json.loads(line) for line in ran.out.splitlines()]
    assert any(line.get("Events") for line in lines)


def check_when_upgraded(upgrade):
    """Check what holds once the state has the latest version."""
    assert until(upgrade.client.deployments.list)
    upgrade.client.namespaces.put("ops")
    names = [one.name for one in upgrade.client.namespaces.list()]
    assert names == ["default", "ops", "team"]
    upgrade.work()


@pytest.mark.slow
def test_a_rolling_upgrade_loses_nothing_and_keeps_the_replicas_equal(upgrade):
    first, second, third = servers = upgrade.cluster.processes
    for process in servers:
        assert get(process, "/v1/agent/self")["member"]["Tags"]["build"] == (
            upgrade.release.name
        )
    upgrade.work()
    check_replay(first)

    upgrade.replace(first)
    upgrade.change_members()
    upgrade.send_snapshot_to(third)
    upgrade.put_back_old_copy(third, leader=first)
    check_while_mixed(upgrade, first)
    upgrade.replace(second)
    check_while_mixed(upgrade, second)
    upgrade.take_back(first)
    upgrade.replace(first)
    upgrade.replace(third)

    latest = {str(LATEST_VERSION)}
    until(lambda: {raft_stats(one)["state_version"] for one in servers} == latest)
    upgrade.work()
    check_when_upgraded(upgrade)
    check_history(upgrade)
    assert upgrade.running() == list(servers)
    assert {job.id for job in upgrade.client.jobs.list()} == upgrade.job_ids
    assert {node.id for node in upgrade.client.nodes.list()} >= upgrade.node_ids


@pytest.mark.release
def test_a_server_of_an_older_release_is_refused_until_it_is_upgraded(tmp_path):
    release = [one for one in RELEASES if one.state_version < OLDEST_LIVE_VERSION][-1]
    with cluster_of(release, tmp_path) as upgrade:
        first, second, late = upgrade.cluster.processes
        upgrade.work()
        for process in first, second, late:
            process.stop()
        first.start()
        second.start()
        until(upgrade.add_node)

        late.start(upgrade.old_environment)
        until(lambda: "peer refused" in first.log_text())
        upgrade.add_node()
        assert raft_stats(late)["state_version"] == str(release.state_version)
        late.stop()
        upgrade.cluster.start()

        upgrade.work()
        assert raft_stats(late)["state_version"] != str(release.state_version)
        assert {node.id for node in upgrade.client.nodes.list()} >= upgrade.node_ids
