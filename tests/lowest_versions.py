"""The tests that `.ci/lowest` runs, with only the wheel and pytest installed."""

import subprocess
import sys

JOB = """
job "copy" {
  type = "batch"
  group "copy" {
    restart { attempts = 0 }
    task "copy" {
      driver = "raw_exec"
      config {
        command = "/bin/cp"
        args    = ["local/greeting", "%s"]
      }
      template {
        data        = "{{ env \\"NOMAD_JOB_ID\\" | regexReplaceAll \\"c.p\\" \\"happ\\" }}"
        destination = "local/greeting"
      }
    }
  }
}
"""


def test_a_server_takes_a_large_body(nodestate_server):
    client = nodestate_server.client
    node = nodestate_server.add_node(Name="web1")
    template = {"EmbeddedTmpl": "x" * 700_000, "DestPath": "local/large"}
    task = {"Name": "app", "Driver": "exec", "Config": {"command": "/bin/app"}}
    group = {"Name": "app", "Tasks": [{**task, "Templates": [template]}]}

    client.jobs.register({"ID": "large", "TaskGroups": [group]})

    assert client.nodes.read(node.id).name == "web1"
    assert client.jobs.read("large").task_groups[0].tasks[0].templates


def test_an_agent_runs_a_task(nodestate_server, tmp_path):
    client, copy = nodestate_server.client, tmp_path / "greeting"
    client.jobs.register(client.jobs.parse(JOB % copy))
    command = [sys.executable, "-m", "nodestate", "node", "agent", "-raw-exec"]
    command += ["-data-dir", tmp_path / "node", "-address", nodestate_server.url]

    with subprocess.Popen(command) as agent:
        try:
            for allocations in client.jobs.allocations.watch("copy"):
                statuses = {one.client_status for one in allocations}
                if statuses & {"complete", "failed"}:
                    break
        finally:
            agent.terminate()

    assert (statuses, agent.returncode) == ({"complete"}, 0)
    assert copy.read_text() == "happy"
