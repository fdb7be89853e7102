"""Tests sysbatch, periodic and parameterized jobs, with Nomad's command line and agent."""

import pytest

from nodestate.testing import running_cluster
from tests.server.rpc.box import Agent, nomad, open_agents_ports, play_in_box
from tests.waiting import until

JOB = """
job "%s" {
  %s
  task "note" {
    driver = "raw_exec"
    dispatch_payload { file = "in/put" }
    config {
      command = "/bin/sh"
      args    = ["-c", "echo $NOMAD_JOB_PARENT_ID $NOMAD_META_page $(wc -c <local/in/put)"]
    }
  }
}
"""
KINDS = {
    "tidy": 'type = "sysbatch"',
    "clock": 'type = "batch"\n periodic {\n crons = ["@yearly"]\n time_zone = "UTC"\n }',
    "print": 'type = "batch"\n parameterized { meta_optional = ["page"] }',
}


def batch_jobs(directory):
    with running_cluster() as cluster:
        (address,), (url,) = open_agents_ports(cluster), cluster.urls
        client = cluster.client

        def output_of(prefix):
            def ended():
                found = client.allocations.list()
                mine = [one for one in found if one.job_id.startswith(prefix)]
                return [one.id for one in mine if one.client_status == "complete"]

            return nomad(url, "alloc", "logs", *until(ended)).split()

        Agent(directory, 1, address)
        until(lambda: [one for one in client.nodes.list() if one.status == "ready"])
        said = {
            name: nomad(url, "job", "run", "-", typed=JOB % (name, settings))
            for name, settings in KINDS.items()
        }
        assert "Approximate next launch time" in said["clock"]
        nomad(url, "job", "periodic", "force", "clock")
        dispatch = ("job", "dispatch", "-id-prefix-template")
        nomad(
            url, *dispatch, "full", "-meta", "page=7", "print", "-", typed="x" * 16384
        )
        nomad(url, *dispatch, "empty", "print")

        assert output_of("tidy") == []
        assert output_of("clock/") == ["clock"]
        assert output_of("print/dispatch-full") == ["print", "7", "16384"]
        assert output_of("print/dispatch-empty") == ["print", "0"]
        assert "clock/periodic-" in nomad(url, "job", "status", "clock")
        assert "print/dispatch-full" in nomad(url, "job", "status", "print")
        again = JOB % ("clock", KINDS["clock"])
        assert "periodic launch" in nomad(url, "job", "plan", "-", typed=again)
        nomad(url, "job", "stop", "clock")


@pytest.mark.release
def test_each_kind_of_batch_job_runs_on_a_real_agent(tmp_path):
    play_in_box(batch_jobs, tmp_path)
