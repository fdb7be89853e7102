"""Tests the options of Nomad's own command line that affect a real agent or the scheduler."""

import pytest

from nodestate.testing import running_cluster
from tests.rpc.box import Agent, nomad, open_agents_ports, play_in_box
from tests.waiting import until

JOB = """
job "slow" {
  group "app" {
    shutdown_delay = "1h"
    service {
      name     = "app"
      provider = "nomad"
    }
    task "app" {
      driver         = "raw_exec"
      shutdown_delay = "1h"
      config {
        command = "/bin/sleep"
        args    = ["600"]
      }
    }
  }
}
"""


def stops_and_deletions(directory):
    with running_cluster() as cluster:
        (address,), (url,) = open_agents_ports(cluster), cluster.urls
        client = cluster.client

        def with_status(status):
            found = client.jobs.allocations("slow")
            return [one.id for one in found if one.client_status == status]

        Agent(directory, 1, address)
        nomad(url, "job", "run", "-detach", "-", typed=JOB)
        (first,) = until(lambda: with_status("running"))

        client.allocations.stop(first, no_shutdown_delay=True)
        until(lambda: with_status("complete") and with_status("running"))
        nomad(url, "job", "stop", "-detach", "-no-shutdown-delay", "slow")
        until(lambda: len(with_status("complete")) == 2)

        nomad(url, "operator", "scheduler", "set-config", "-pause-eval-broker=true")
        ids = [client.jobs.evaluate("slow").eval_id for _ in range(3)]
        assert "deleted 1 evaluation" in nomad(url, "eval", "delete", ids[0])
        pending = ("-filter", 'Status == "pending"')
        assert "deleted" in nomad(url, "eval", "delete", "-yes", *pending)
        assert not {one.id for one in client.evaluations.list()} & set(ids)

        nomad(url, "operator", "scheduler", "set-config", "-pause-eval-broker=false")
        nomad(url, "job", "run", "-detach", "-", typed=JOB)
        until(lambda: with_status("running"))


@pytest.mark.release
def test_stops_skip_the_shutdown_delay_and_evaluations_are_deleted(tmp_path):
    play_in_box(stops_and_deletions, tmp_path)
