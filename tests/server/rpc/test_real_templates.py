"""One job with templates gives the same files and events on Nomad's agent and on our own."""

import json
import subprocess
import sys

import pytest

from cluster.bench.nomad import ENVIRONMENT
from nodestate.local.processes import take_free_ports
from nodestate.testing import running_cluster
from tests.server.rpc.box import Agent, nomad, play_in_box, with_tls
from tests.waiting import until

JOB = r"""
job "web" {
  type = "system"
  group "web" {
    network {
      port "http" {}
    }
    service {
      name     = "web"
      provider = "nomad"
      port     = "http"
      tags     = ["blue"]
    }
    task "app" {
      driver = "raw_exec"
      identity { env = true }
      template {
        destination = "secrets/env"
        env         = true
        splay       = "0s"
        data        = <<-END
          # a comment
          WORD = {{ with nomadVar "nomad/jobs/web" }}{{ .word.Value | toJSON }}{{ end }} 'a#' b#c
        END
      }
      template {
        destination = "/etc/${NOMAD_TASK_NAME}/seen"
        perms       = "640"
        change_mode = "script"
        splay       = "0s"
        change_script {
          command = "/bin/sh"
          args    = ["-c", "echo $NOMAD_TASK_NAME >local/ran"]
          timeout = "1m"
        }
        # One input only: Nomad's agent runs the script once for each input that a write changes.
        data = "{{ nomadVarExists `nomad/jobs` }}"
      }
      template {
        destination = "local/listed"
        change_mode = "noop"
        data        = "{{ range nomadVarList `` }}{{ .Path }} {{ end }}"
      }
      template {
        destination = "${NOMAD_ALLOC_DIR}/services"
        change_mode = "noop"
        data        = <<-END
          {{ range nomadServices }}{{ .Name }} {{ .Tags }} {{ end -}}
          {{ nomadService "blue.web" | len }} {{ nomadService "red.web" | len }} {{ nomadService 1 "key" "web" | len }}
        END
      }
      config {
        command = "/bin/sh"
        args    = ["-c", "test -n \"$NOMAD_TOKEN\" && echo \"$WORD\" >>local/said; exec sleep 600"]
      }
    }
  }
}
"""
EVENTS = [
    "Template: Missing: nomad.var.block(nomad/jobs/web@default.global)",
    "Started: Task started by client",
    "Restart Signaled: Template with change_mode restart re-rendered",
    "Restarting: Task restarting in 0s",
    "Started: Task started by client",
    (
        "Task hook message: Template successfully ran script /bin/sh with arguments: "
        "[-c echo $NOMAD_TASK_NAME >local/ran]. Exit code: 0"
    ),
]


def both_agents_render_alike(directory):
    settings, tls = with_tls(directory)
    address = f"127.0.0.1:{take_free_ports(1)[0]}"
    settings |= {"acl_enabled": True, "heartbeat_grace_s": 600.0, "rpc": address}
    with running_cluster(settings=settings) as cluster:
        root = cluster.client.acl.bootstrap().secret_id

        def ask(*words, **more):
            return nomad(cluster.url, *words, token=root, **more)

        def events():
            listed = json.loads(ask("job", "allocs", "-json", "web"))
            told = [
                [
                    f"{event['Type']}: {event['DisplayMessage']}"
                    for event in one["TaskStates"]["app"]["Events"]
                    if event["Type"] not in ("Received", "Task Setup", "Terminated")
                ]
                for one in listed
                if one["TaskStates"]
            ]
            # A read that takes 3 s is named as missing too.
            return [
                [x for x in one if x == EVENTS[0] or "Missing: " not in x]
                for one in told
            ]

        def both_have(name, text):
            def found():
                return [one.read_text() for one in directory.glob(f"*/alloc/*/{name}")]

            until(lambda: found() == [text] * 2 or print(found()))  # noqa: T201  shown on a failure

        Agent(directory, 1, address, more=f"{tls}\nacl {{ enabled = true }}")
        # With a management token, which would open every variable to a template.
        line = "-m nodestate node agent -raw-exec -network-interface lo -data-dir"
        with (directory / "own.log").open("wb") as log:
            subprocess.Popen(
                [sys.executable, *line.split(), directory / "own"],
                env=ENVIRONMENT | {"NOMAD_ADDR": cluster.url, "NOMAD_TOKEN": root},
                stderr=log,
            )
        ask("var", "put", "closed", "a=b")
        ask("job", "run", "-detach", "-", typed=JOB)
        until(lambda: events() == [EVENTS[:1]] * 2)

        ask("var", "put", "nomad/jobs/web", "word=<first>")
        both_have("app/local/said", "<first> a# b\n")
        both_have("app/etc/app/seen", "false")
        both_have("app/local/listed", "nomad/jobs/web ")
        both_have("alloc/services", "web [blue] 2 0 1\n")

        ask("var", "put", "-force", "nomad/jobs/web", "word=second")
        both_have("app/local/said", "<first> a# b\nsecond a# b\n")
        until(lambda: events() == [EVENTS[:-1]] * 2)

        ask("var", "put", "nomad/jobs", "a=b")
        both_have("app/etc/app/seen", "true")
        both_have("app/local/listed", "nomad/jobs nomad/jobs/web ")
        both_have("app/local/ran", "app\n")
        until(lambda: events() == [EVENTS] * 2)
        assert [x.stat().st_mode & 0o777 for x in directory.glob("*/alloc/*/app/etc/*/*")] == [0o640] * 2  # fmt: skip


@pytest.mark.release
def test_both_agents_render_alike(tmp_path):
    play_in_box(both_agents_render_alike, tmp_path)
