"""Tests the blocks of a job file, and a disconnect, on unmodified agents of Nomad 1.6.3."""

import json
import signal
import urllib.request

import pytest

from cluster.bench.nomad import FIRST_TASK_PORT
from nodestate.testing import running_cluster
from tests.server.rpc.box import Agent, nomad, open_agents_ports, play_in_box
from tests.waiting import until

SETTINGS = {"heartbeat_ttl_s_min": 0.5, "heartbeat_grace_s": 3.0}
SECOND_NETWORK = 'host_network "six" { cidr = "::1/128" }'
JOB = """
job "edge" {
  group "app" {
    max_client_disconnect = "1h"
    reschedule { delay = "5s" }
    network {
      port "http" {}
      port "admin" {
        static       = 9000
        host_network = "six"
      }
    }
    task "setup" {
      driver = "raw_exec"
      lifecycle { hook = "prestart" }
      artifact {
        source = "URL/v1/regions"
        mode   = "file"
      }
      config {
        command = "/bin/cp"
        args    = ["local/regions", "${NOMAD_ALLOC_DIR}"]
      }
    }
    task "app" {
      driver = "raw_exec"
      identity { env = true }
      template {
        destination = "local/env"
        env         = true
        data        = "ADMIN={{ env `NOMAD_IP_admin` }}/{{ env `NOMAD_PORT_admin` }}"
      }
      config {
        command = "/bin/sh"
        args = ["-c", "echo $NOMAD_ADDR_http $ADMIN $(cat ../alloc/regions); exec sleep 600"]
      }
    }
  }
}
"""


def blocks_and_disconnect(directory):
    with running_cluster(settings=SETTINGS) as cluster:
        (address,), (url,) = open_agents_ports(cluster), cluster.urls

        def statuses():
            found = cluster.client.jobs.allocations("edge")
            return {one.node_name: one.client_status for one in found}

        def nodes():
            return {one.name: one.status for one in cluster.client.nodes.list()}

        first = Agent(directory, 1, address, client=SECOND_NETWORK)
        until(lambda: nodes() == {"client1": "ready"})
        text, run = JOB.replace("URL", url), ("job", "run", "-detach", "-")
        refused = nomad(url, *run, typed=text.replace("{{ env", "{{ secret"), exits=1)
        assert "a template calls secret" in " ".join(refused.split())

        nomad(url, *run, typed=text)
        (original,) = until(lambda: cluster.client.jobs.allocations("edge"))
        Agent(directory, 2, address, client=SECOND_NETWORK)
        log = directory / f"client1/alloc/{original.id}/alloc/logs/app.stdout.0"
        said = until(lambda: log.exists() and log.read_text())
        with urllib.request.urlopen(f"{url}/v1/allocation/{original.id}") as answer:
            _, http = json.load(answer)["AllocatedResources"]["Shared"]["Ports"]
        assert said == f'127.0.0.1:{http["Value"]} ::1/9000 ["global"]\n'
        assert 500 <= http["Value"] - FIRST_TASK_PORT < 1000
        until(lambda: statuses() == {"client1": "running"})

        first.process.send_signal(signal.SIGSTOP)
        until(lambda: statuses() == {"client1": "unknown", "client2": "running"})
        assert nodes()["client1"] == "disconnected"

        first.process.send_signal(signal.SIGCONT)
        until(lambda: statuses() == {"client1": "running", "client2": "complete"})
        assert log.read_text() == said, "the task was never restarted"


@pytest.mark.release
def test_a_job_file_runs_as_written_and_outlasts_a_disconnect(tmp_path):
    play_in_box(blocks_and_disconnect, tmp_path)
