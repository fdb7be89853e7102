"""Tests restarting, reverting and draining a web service in containers, with real
dockerd and Traefik.

The same scenarios are played on our agent and on Nomad's, and each node drains to the other.
"""

from collections import Counter

import pytest

from tests.server.rpc.box import nomad
from tests.server.rpc.docker import IMAGE, Docker
from tests.server.rpc.test_docker_on_both_agents import NOMADS, OURS, start_ours
from tests.server.rpc.test_real_site import (
    INSTALL,
    TRAEFIK,
    start_traefik,
    visit,
    visiting,
)
from tests.server.rpc.test_real_stories import running_site
from tests.waiting import until

JOB = """
variable "page" { default = "index.html" }
variable "healthy_deadline" { default = "5m" }

job "web" {
  group "web" {
    count = 2
    network {
      port "http" { to = 8080 }
    }
    update {
      auto_revert      = true
      min_healthy_time = "1s"
      healthy_deadline = var.healthy_deadline
      # The first allocation that is unhealthy ends the deployment.
      progress_deadline = "0s"
    }
    # Both times are Traefik's, to hear of an instance that has come or is about to go.
    migrate { min_healthy_time = "2s" }
    shutdown_delay = "2s"
    service {
      name     = "web"
      provider = "nomad"
      port     = "http"
      # An instance is listed before it listens, and Docker's proxy accepts even then.
      tags = [
        "traefik.enable=true",
        "traefik.http.routers.web.rule=Path(`/`)",
        "traefik.http.routers.web.middlewares=again",
        "traefik.http.middlewares.again.retry.attempts=4",
        "traefik.http.middlewares.again.retry.status=500-599",
      ]
      check {
        type     = "http"
        path     = "/index.html"
        interval = "1s"
        timeout  = "30s"
      }
    }
    task "httpd" {
      driver = "docker"
      config {
        image = "IMAGE"
        init  = true
        ports = ["http"]
        args = [
          "sh", "-c",
          "echo $WORD on ${node.unique.name} >/local/${var.page}; exec httpd -f -p 8080 -h /local",
        ]
      }
      template {
        data        = "WORD={{ with nomadVar `nomad/jobs/web` }}{{ .word }}{{ end }}"
        destination = "secrets/env"
        env         = true
        splay       = "1ms"
        wait {
          min = "10ms"
          max = "1s"
        }
      }
      resources {
        cpu    = 10
        memory = 32
      }
    }
  }
}
""".replace("IMAGE", IMAGE)


class Web:
    """The job, as its operator sees it."""

    def __init__(self, site, docker):
        self.site, self.client, self.docker = site, site.client, docker
        self.traefik = start_traefik(site.directory, site.url)

    def set_word(self, word):
        self.word = word
        nomad(self.site.url, "var", "put", "-force", "nomad/jobs/web", f"word={word}")

    def submit(self, *flags):
        nomad(self.site.url, "job", "run", "-detach", *flags, "-", typed=JOB)

    def deployment(self, version):
        """Return a version's deployment, once it has ended."""

        def ended():
            return [
                one
                for one in self.client.jobs.deployments("web")
                if one.job_version == version and one.status != "running"
            ]

        return until(ended)[0]

    def serving(self, node):
        """Return the two allocations by id, once they are healthy and serve the word."""
        client, page = self.client, f"{self.word} on {node}"

        def agreed():
            listed = client.services.read("web")
            running = {
                one.id: one
                for one in client.jobs.allocations("web")
                if one.client_status == "running"
            }
            ids = sorted(one.alloc_id for one in listed)
            return (
                ids == sorted(running) == self.docker.running_allocations()
                and [visit(f"http://{one.address}:{one.port}") for one in listed]
                == [page, page]
                and all(self._is_healthy(one) for one in running.values())
                and running
            )

        found = until(agreed)
        until(lambda: visit(self.traefik) == page)
        return found

    def _is_healthy(self, one):
        checks = self.client.tasks.checks(one.id).values()
        is_passing = [check.status for check in checks] == ["success"]
        return is_passing and one.deployment_status and one.deployment_status.healthy

    def events(self, id_):
        state = self.client.allocations.read(id_).task_states["httpd"]
        return [(one.type, one.display_message) for one in state.events]


def a_changed_variable_restarts_it(web, node):
    before = web.serving(node)

    web.set_word(f"after-{web.word}")

    assert web.serving(node).keys() == before.keys()
    restart = ("Restart Signaled", "Template with change_mode restart re-rendered")
    until(lambda: all(restart in web.events(id_) for id_ in before))


def a_version_whose_check_fails_is_reverted(web, node):
    before, good = web.serving(node), web.client.jobs.read("web").version

    web.submit("-var=page=misspelt.html", "-var=healthy_deadline=3s")

    failed = web.deployment(good + 1)
    assert failed.status == "failed"
    assert failed.status_description.endswith(f"rolling back to job version {good}")
    assert web.deployment(good + 2).status == "successful"
    assert len(web.serving(node).keys() & before.keys()) == 1
    (bad,) = (
        one for one in web.client.jobs.allocations("web") if one.job_version == good + 1
    )
    assert bad.deployment_status.healthy is False


def a_drain_moves_it_without_a_failed_request(web, node, other):
    nodes = web.client.nodes
    ids = {one.name: one.id for one in nodes.list()}
    nodes.set_eligibility(ids[other], "eligible")
    web.serving(node)

    with visiting(web.traefik) as answers:
        until(lambda: answers)
        nomad(web.site.url, "node", "drain", "-enable", "-yes", "-detach", ids[node])
        web.serving(other)
        until(lambda: not nodes.read(ids[node]).drain)
        until(lambda: answers[-1].endswith(other))

    pages = {f"{web.word} on {one}" for one in (node, other)}
    assert set(answers) == pages, Counter(answers)
    assert nodes.read(ids[node]).last_drain.status == "complete"


def the_life_of_a_web_service(directory):
    docker = Docker(directory)
    with running_site(directory) as site:
        start_ours(site, docker)
        web, client = Web(site, docker), site.client
        nomads = site.join(**docker.for_agent)
        client.nodes.set_eligibility(nomads.node_id, "ineligible")
        web.set_word("first")
        web.submit()
        assert web.deployment(0).status == "successful"

        for node, other in ((OURS, NOMADS), (NOMADS, OURS)):
            a_changed_variable_restarts_it(web, node)
            a_version_whose_check_fails_is_reverted(web, node)
            a_drain_moves_it_without_a_failed_request(web, node, other)

        nomad(site.url, "job", "stop", "-detach", "-no-shutdown-delay", "web")
        until(lambda: not docker.running_allocations())
        until(lambda: not client.services.read("web"))
    assert "Traceback" not in (directory / "ours.log").read_text()


@pytest.mark.release
def test_a_web_service_is_restarted_reverted_and_drained(play_with_docker):
    if not TRAEFIK.exists():
        pytest.skip(f"needs Traefik: {INSTALL}")
    play_with_docker(the_life_of_a_web_service)
