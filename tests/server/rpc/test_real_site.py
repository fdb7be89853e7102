"""Tests a whole site of three servers, two unmodified agents of Nomad 1.6.3, and a real Traefik."""

import subprocess
import sys
import threading
from contextlib import contextmanager

import pytest

from nodestate.local.processes import take_free_ports
from nodestate.testing import running_cluster
from nodestate.wire.nodes import DrainSpec
from tests.server.rpc.box import (
    ENVIRONMENT,
    ROOT,
    Agent,
    nomad,
    open_agents_ports,
    play_in_box,
)
from tests.server.rpc.traefik import write_default_certificate
from tests.urls import open_url
from tests.waiting import until

TRAEFIK = ROOT / ".data/traefik/bin/traefik"
INSTALL = "micromamba create -y -p .data/traefik -c conda-forge --override-channels traefik=3.7"
SETTINGS = {
    "heartbeat_ttl_s_min": 0.5,
    "heartbeat_grace_s": 600.0,
    "election_timeout_s_min": 1.0,
    "election_timeout_s_max": 2.0,
}
WEB = """
job "web" {
  group "web" {
    count          = 2
    shutdown_delay = "1s"
    migrate { min_healthy_time = "2s" }
    update { min_healthy_time = "1s" }
    reschedule { delay = "5s" }
    network {
      port "http" {}
    }
    service {
      name     = "web"
      provider = "nomad"
      port     = "http"
      tags = [
        "traefik.enable=true",
        "traefik.http.routers.web.rule=Path(`/`)",
        "traefik.http.routers.web.middlewares=again",
        "traefik.http.middlewares.again.retry.attempts=3",
      ]
      check {
        type     = "tcp"
        interval = "1s"
        timeout  = "1s"
      }
    }
    task "web" {
      driver      = "raw_exec"
      kill_signal = "SIGTERM"
      config {
        command = "/bin/sh"
        args = [
          "-c",
          "echo ${node.unique.name} >index.html; exec PYTHON -S -m http.server $NOMAD_PORT_http",
        ]
      }
    }
  }
}
"""
READER = """
job "reader" {
  constraint {
    attribute = "${node.unique.name}"
    value     = "client2"
  }
  task "reader" {
    driver = "raw_exec"
    template {
      destination = "local/seen"
      change_mode = "noop"
      data        = <<-END
        {{ range nomadServices }}{{ .Name }} {{ end }}
        {{ range nomadService "web" }}{{ .Address }}:{{ .Port }} {{ end }}
        {{ with nomadVar "nomad/jobs/reader" }}{{ .word }}{{ end }}
        {{ range nomadVarList "nomad" }}{{ .Path }}{{ end }}
      END
      wait {
        min = "100ms"
        max = "1s"
      }
    }
    config {
      command = "/bin/sleep"
      args    = ["600"]
    }
  }
}
"""
BATCH = """
job "NAME" {
  SETTINGS
  task "note" {
    driver = "raw_exec"
    dispatch_payload { file = "payload" }
    config {
      command = "/bin/sh"
      args    = ["-c", "echo ${node.unique.name} $(cat local/payload) >>DIRECTORY/NAME"]
    }
  }
}
"""
KINDS = {
    "sysbatch": 'type = "sysbatch"',
    "dispatched": 'type = "batch"\n parameterized { payload = "required" }',
    "periodic": 'type = "batch"\n periodic { cron = "*/3 * * * * * *" }',
}


def start_traefik(directory, server_url):
    """Return its URL; it ends with the box."""
    (port,) = take_free_ports(1)
    flags = (
        "global.checknewversion=false",
        f"entrypoints.web.address=127.0.0.1:{port}",
        f"providers.file.filename={write_default_certificate(directory, 'traefik')}",
        "providers.file.watch=false",
        "providers.providersthrottleduration=100ms",
        f"providers.nomad.endpoint.address={server_url}",
        "providers.nomad.exposedbydefault=false",
        "providers.nomad.stale=true",
        "providers.nomad.watch=true",
    )
    with (directory / "traefik.log").open("wb") as log:
        words = [TRAEFIK, *(f"--{flag}" for flag in flags)]
        subprocess.Popen(words, env=ENVIRONMENT, stdout=log, stderr=log)
    return f"http://127.0.0.1:{port}/"


def visit(url):
    """Return the name of the node that answers, or the error."""
    try:
        with open_url(url, timeout=30) as answer:
            return answer.read().decode().strip()
    except OSError as error:
        return repr(error)


@contextmanager
def visiting(url):
    """Visit again and again; yield the growing list of answers."""
    answers, is_over = [], threading.Event()

    def keep_visiting():
        while not is_over.wait(0.05):
            answers.append(visit(url))

    thread = threading.Thread(target=keep_visiting)
    thread.start()
    try:
        yield answers
    finally:
        is_over.set()
        thread.join()


def a_site(directory):
    with running_cluster(3, settings=SETTINGS) as cluster:
        client = cluster.client
        addresses = dict(zip(cluster.urls, open_agents_ports(cluster), strict=True))
        leader = cluster.leader()
        # Traefik takes one address. The agents begin at the server that will be killed.
        url = next(one for one in cluster.urls if one != leader)
        traefik = start_traefik(directory, url)

        def join(number):
            name = Agent(directory, number, addresses[leader]).name
            wanted = f'Name == "{name}" and Status == "ready"'
            return until(lambda: client.nodes.list(filter=wanted))[0].id

        def run(text):
            nomad(url, "job", "run", "-detach", "-", typed=text)

        def serving_nodes():
            return [one.node_id for one in client.services.read("web")]

        def is_rendered(word):
            places = [
                f"{one.address}:{one.port}" for one in client.services.read("web")
            ]
            seen = directory.glob("client2/alloc/*/reader/local/seen")
            return [one.read_text().split() for one in seen] == [
                ["web", *places, word, "nomad/jobs/reader"]
            ]

        def is_led_as_at_first():
            """On a busy machine an election may have chosen Traefik's server."""
            if cluster.leader() == leader:
                return True
            (name,) = (
                one.files.name for one in cluster.processes if one.files.url == leader
            )
            client.operator.transfer_leadership(server_id=name)
            return False

        first = join(1)
        run(WEB.replace("PYTHON", sys.executable))
        until(lambda: serving_nodes() == [first, first])
        second = join(2)
        run(READER)
        nomad(url, "var", "put", "nomad/jobs/reader", "word=first")
        until(lambda: client.jobs.deployment("web").status == "successful")
        until(lambda: visit(traefik) == "client1")
        until(lambda: is_rendered("first"))

        with visiting(traefik) as answers:
            until(is_led_as_at_first)
            client.nodes.drain(first, DrainSpec())
            until(lambda: second in serving_nodes())
            cluster.kill_leader()
            until(lambda: not client.nodes.read(first).drain)
            until(lambda: serving_nodes() == [second, second])
            until(lambda: answers[-10:] == ["client2"] * 10)
        assert set(answers) == {"client1", "client2"}, set(answers)
        nomad(url, "var", "put", "-force", "nomad/jobs/reader", "word=second")
        until(lambda: is_rendered("second"))
        assert nomad(url, "service", "info", "web").count(second[:8]) == 2

        def notes(name):
            path = directory / name
            return path.read_text().splitlines() if path.exists() else []

        for name, settings in KINDS.items():
            text = BATCH.replace("SETTINGS", settings).replace("NAME", name)
            run(text.replace("DIRECTORY", str(directory)))
        client.jobs.dispatch("dispatched", payload=b"hello")
        until(lambda: notes("dispatched") == ["client2 hello"])
        until(lambda: notes("sysbatch") == ["client2"])
        until(lambda: notes("periodic")[:2] == ["client2", "client2"])


@pytest.mark.release
def test_traefik_templates_and_batch_jobs_outlast_a_drain_and_the_leader(tmp_path):
    if not TRAEFIK.exists():
        pytest.skip(f"needs Traefik: {INSTALL}")
    play_in_box(a_site, tmp_path)
