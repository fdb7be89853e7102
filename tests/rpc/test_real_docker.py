"""Containers on unmodified agents of Nomad 1.6.3, with a real dockerd."""

import pytest

from tests.rpc.box import nomad, until
from tests.rpc.docker import IMAGE, Docker
from tests.rpc.test_real_stories import ask, running_site

JOB = """
variable "version" {}

job "web" {
  group "web" {
    count = 2
    network {
      port "http" { to = 8080 }
    }
    update {
      min_healthy_time = "1s"
    }
    migrate {
      min_healthy_time = "1s"
    }
    service {
      name     = "web"
      provider = "nomad"
      port     = "http"
      check {
        type     = "http"
        path     = "/index.html"
        interval = "1s"
        timeout  = "1s"
      }
    }
    task "httpd" {
      driver = "docker"
      config {
        image = "IMAGE"
        init  = true
        args  = ["httpd", "-f", "-p", "8080", "-h", "/local"]
        ports = ["http"]
      }
      template {
        data        = "${var.version} on {{ env \\"node.unique.name\\" }}"
        destination = "local/index.html"
      }
      resources {
        cpu    = 10
        memory = 32
      }
    }
  }
}
""".replace("IMAGE", IMAGE)


def a_container_is_updated_and_drained(directory):
    docker = Docker(directory)
    with running_site(directory) as site:
        client = site.client

        def deploy(version):
            """Returns when the deployment is successful, for which checks must pass."""
            nomad(site.url, "job", "run", f"-var=version={version}", "-", typed=JOB)

        def serving(page):
            """Return the two allocations, once registry, Docker and servers agree."""

            def agreed():
                found = client.services.read("web")
                running = sorted(
                    one.id
                    for one in client.jobs.allocations("web")
                    if one.client_status == "running"
                )
                listed = sorted(one.alloc_id for one in found)
                is_agreed = listed == running == docker.running_allocations()
                return is_agreed and len(found) == 2 and found

            instances = until(agreed)
            for one in instances:
                assert ask(f"http://{one.address}:{one.port}", "/") == (200, page)
                (check,) = client.tasks.checks(one.alloc_id).values()
                assert check.status == "success"
            return {one.alloc_id for one in instances}

        first = site.join(1, **docker.for_agent)
        deploy("one")
        old = serving(b"one on client1")

        deploy("two")
        updated = serving(b"two on client1")
        assert updated.isdisjoint(old)

        site.join(2, **docker.for_agent)
        nomad(site.url, "node", "drain", "-enable", "-yes", first.node_id)
        until(lambda: is_healthy(client))
        assert serving(b"two on client2").isdisjoint(updated)
        assert client.nodes.read(first.node_id).last_drain.status == "complete"

        nomad(site.url, "job", "stop", "web")
        until(lambda: not docker.running_allocations())
        until(lambda: not client.services.read("web"))


def is_healthy(client):
    wanted = [
        one for one in client.jobs.allocations("web") if one.desired_status == "run"
    ]
    return all(
        one.deployment_status and one.deployment_status.healthy for one in wanted
    )


@pytest.mark.slow
@pytest.mark.story
def test_a_container_is_updated_and_drained(play_with_docker):
    play_with_docker(a_container_is_updated_and_drained)
