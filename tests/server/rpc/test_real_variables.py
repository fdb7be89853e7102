"""Tests `nomad var`, templates and `identity` with ACLs on, on an unmodified
agent of Nomad 1.6.3.
"""

import json

import pytest

from nodestate.local.processes import take_free_ports
from nodestate.testing import running_cluster
from tests.server.rpc.box import Agent, nomad, play_in_box, with_tls
from tests.waiting import until

JOB = """
job "web" {
  task "app" {
    driver = "raw_exec"
    identity {
      env  = true
      file = true
    }
    template {
      destination = "secrets/env"
      env         = true
      change_mode = "noop"
      data        = <<-END
        OWN={{ with nomadVar "nomad/jobs/web" }}{{ .word }}{{ end }}
        SHARED={{ if nomadVarExists "shared" }}yes{{ else }}no{{ end }}
      END
      wait {
        min = "100ms"
        max = "1s"
      }
    }
    config {
      command = "/bin/sh"
      args    = ["-c", "echo $OWN $SHARED $NOMAD_TOKEN >DIRECTORY/said; exec sleep 600"]
    }
  }
}
"""
RULES = """
namespace "default" {
  capabilities = ["read-job", "read-logs"]
  variables {
    path "shared" { capabilities = ["read"] }
  }
}
"""
POSTSTOP = """
job "db" {
  group "db" {
    task "main" {
      driver = "raw_exec"
      config {
        command = "/bin/sh"
        args    = ["-c", "touch DIRECTORY/VERSION; exec sleep 600"]
      }
    }
    task "after" {
      driver = "raw_exec"
      lifecycle { hook = "poststop" }
      template {
        destination = "local/word"
        data        = "{{ with nomadVar \\"nomad/jobs/db\\" }}{{ .word }}{{ end }}"
      }
      config {
        command = "/bin/cp"
        args    = ["local/word", "DIRECTORY/after"]
      }
    }
  }
}
"""


def a_task_reads_variables(directory):
    settings, tls = with_tls(directory)
    address = f"127.0.0.1:{take_free_ports(1)[0]}"
    settings |= {"acl_enabled": True, "heartbeat_grace_s": 600.0, "rpc": address}
    with running_cluster(settings=settings) as cluster:
        url = cluster.url
        agent = Agent(directory, 1, address, more=f"{tls}\nacl {{ enabled = true }}")
        root = json.loads(nomad(url, "acl", "bootstrap", "-json"))["SecretID"]

        def ask(line, token=root, **more):
            return nomad(url, *line.split(), token=token, **more)

        def said():
            path = directory / "said"
            return path.read_text().split() if path.exists() else []

        ask("acl policy apply -namespace default -job web tasks -", typed=RULES)
        assert "Associated Workload" in ask("acl policy info tasks")
        ask("job run -detach -", typed=JOB.replace("DIRECTORY", str(directory)))
        ask("var put nomad/jobs/web word=first")
        until(lambda: said()[:2] == ["first", "no"])
        token = said()[2]
        (path,) = directory.glob("client1/alloc/*/app/secrets/nomad_token")
        assert path.read_text() == token

        assert "conflict" in ask("var put nomad/jobs/web word=other", exits=1).lower()
        ask("var put -force nomad/jobs/web word=second")
        ask("var put shared a=b")
        ask("var put closed a=b")
        rendered = path.with_name("env")
        until(lambda: rendered.read_text().split() == ["OWN=second", "SHARED=yes"])

        assert ask("var get -item word nomad/jobs/web", token) == "second"
        assert ask("var list -out terse", token).split() == ["nomad/jobs/web", "shared"]
        ask("var get closed", token, exits=1)
        # The agent checks this itself, by the policies of the task.
        ask(f"alloc logs {path.parents[2].name}", token)
        assert "active" in ask("operator root keyring list")
        assert "active" in ask("operator root keyring rotate -full")
        until(lambda: "inactive" in ask("operator root keyring list"))
        rows = ask("operator root keyring list -verbose").splitlines()
        ids = {row.split()[1]: row.split()[0] for row in rows}
        remove = "operator root keyring remove"
        assert "rotate first" in ask(f"{remove} {ids['active']}", exits=1)
        assert "Removed" in ask(f"{remove} {ids['inactive']}")
        assert ask("var get -item word nomad/jobs/web", token) == "second"

        ask("job stop -detach web")
        until(lambda: "complete" in ask("job allocs web"))
        assert "403" in ask("var list", token, exits=1)
        ask("var purge shared")
        assert "not found" in ask("var get shared", exits=1).lower()

        ask("var put nomad/jobs/db word=bye")
        for version in ("first", "second"):
            job = POSTSTOP.replace("DIRECTORY", str(directory))
            ask("job run -detach -", typed=job.replace("VERSION", version))
            until((directory / version).exists)
        assert (directory / "after").read_text() == "bye"
        assert "Unknown rpc method" not in agent.log.read_text()


@pytest.mark.release
def test_a_task_reads_variables_with_its_own_token(tmp_path_factory):
    # A short path: agents make Unix sockets below it.
    play_in_box(a_task_reads_variables, tmp_path_factory.mktemp("n"))
