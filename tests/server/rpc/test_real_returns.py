"""Tests that a real agent, ours or Nomad's, keeps its tasks when its node is marked
down and returns.

The agent is the only one in its fleet.
"""

import signal
import subprocess
import sys

import pytest

from nodestate.testing import running_cluster
from tests.server.rpc.box import Agent, nomad, open_agents_ports, play_in_box
from tests.waiting import until

pytestmark = pytest.mark.release

SETTINGS = {
    "heartbeat_ttl_s_min": 1.0,
    "heartbeat_grace_s": 5.0,
    "network_doubt_nomad_agents": True,
}
JOB = """
job "KIND" {
  type = "KIND"
  group "g" {
    ephemeral_disk { sticky = true }
    network {
      port "http" {}
    }
    service {
      name     = "KIND"
      provider = "nomad"
      port     = "http"
    }
    task "app" {
      driver = "raw_exec"
      config {
        command = "/bin/sh"
        args    = ["-c", "echo KIND >>STARTS; exec sleep 600"]
      }
    }
  }
}
"""
KINDS = ["batch", "service", "system"]


def outlasts_a_silence(directory, cluster, process):
    client, (url,), starts = cluster.client, cluster.urls, directory / "starts"

    def statuses():
        return [(x.desired_status, x.client_status) for x in client.allocations.list()]

    def listed():
        return [kind for kind in KINDS if client.services.read(kind)]

    until(lambda: [one.status for one in client.nodes.list()] == ["ready"])
    for kind in KINDS:
        text = JOB.replace("KIND", kind).replace("STARTS", str(starts))
        nomad(url, "job", "run", "-detach", "-", typed=text)
    until(lambda: statuses() == [("run", "running")] * 3 and listed() == KINDS)

    process.send_signal(signal.SIGSTOP)
    until(lambda: statuses() == [("stop", "lost")] * 3)
    assert ([one.status for one in client.nodes.list()], listed()) == (["down"], [])

    process.send_signal(signal.SIGCONT)
    until(lambda: statuses() == [("run", "running")] * 3 and listed() == KINDS)
    until(lambda: not any(x.status == "blocked" for x in client.evaluations.list()))
    assert sorted(starts.read_text().split()) == KINDS, "no task has started again"


def with_nomads_agent(directory):
    with running_cluster(settings=SETTINGS) as cluster:
        (address,) = open_agents_ports(cluster)
        outlasts_a_silence(directory, cluster, Agent(directory, 1, address).process)


def with_our_agent(directory):
    with running_cluster(settings=SETTINGS) as cluster:
        command = [sys.executable, "-m", "nodestate", "node", "agent", "-raw-exec"]
        command += [f"-address={cluster.urls[0]}", f"-data-dir={directory}/agent"]
        process = subprocess.Popen([*command, "-network-interface=lo"])
        outlasts_a_silence(directory, cluster, process)


@pytest.mark.parametrize("story", [with_our_agent, with_nomads_agent])
def test_a_node_that_was_down_goes_on_with_its_tasks(story, tmp_path):
    play_in_box(story, tmp_path)
