"""Tests that real Traefik and Prometheus can use our agent in place of Consul."""

import json
import re
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress

import pytest
import yaml

from cluster.bench.consul import CONSUL, running_consul
from cluster.bench.nomad import ENVIRONMENT, ROOT
from nodestate.local.processes import take_free_ports
from tests.server.rpc.box import nomad, play_in_box
from tests.server.rpc.docker import IMAGE, Docker
from tests.server.rpc.test_real_site import TRAEFIK, visit, visiting
from tests.server.rpc.test_real_stories import SECOND, ask, job, running_site, task
from tests.server.rpc.traefik import write_default_certificate
from tests.waiting import read_until, until

PROMETHEUS = ROOT / ".data/prometheus/bin/prometheus"
ATTEMPTS_MAX = 5

DB = """
job "db" {
  datacenters = ["dc1"]
  group "db" {
    network {
      port "db" { static = 5432 }
    }
    service {
      name = "db"
      port = "db"
      check {
        type     = "tcp"
        interval = "1s"
        timeout  = "30s"
      }
    }
    task "db" {
      driver = "docker"
      config {
        image = "IMAGE"
        ports = ["db"]
        args  = ["sh", "-c", "echo rows >/local/index.html; exec httpd -f -p 5432 -h /local"]
      }
    }
  }
}
""".replace("IMAGE", IMAGE)
WEB = """
variable "release" {}

job "web" {
  datacenters = ["dc1"]
  group "web" {
    count = 2
    network {
      port "http" { to = 8080 }
    }
    update { min_healthy_time = "1s" }
    service {
      name = "web"
      port = "http"
      tags = ["traefik.enable=true", "traefik.http.routers.web.rule=Path(`/`)"]
      check {
        type     = "http"
        path     = "/health"
        interval = "1s"
        timeout  = "30s"
      }
    }
    task "web" {
      driver = "docker"
      env { DB = "http://db.service.consul:5432" }
      config {
        image = "IMAGE"
        init  = true
        ports = ["http"]
        args = ["sh", "-c", <<-END
          until sleep 0.5; rows=$(wget -qO- $DB); do :; done
          echo $rows ${var.release} $NOMAD_ALLOC_INDEX >/local/index.html
          touch /local/health
          exec httpd -f -p 8080 -h /local
          END
        ]
      }
    }
  }
}
""".replace("IMAGE", IMAGE)


def free_address():
    return f"127.0.0.1:{take_free_ports(1)[0]}"


def start(directory, name, *words, env=ENVIRONMENT):
    """The process ends with the box."""
    with (directory / f"{name}.log").open("wb") as log:
        subprocess.Popen(words, env=env, stdout=log, stderr=log)


def start_agent(site, name, *flags, **more):
    """Return the address of its Consul API."""
    address = free_address()
    words = [sys.executable, "-m", "nodestate", "node", "agent", f"-name={name}"]
    words += [f"-data-dir={site.directory / name}", f"-address={site.url}", "-cpu=4000"]
    words += [f"-consul-api={address}", *flags]
    start(site.directory, name, *words, **more)
    return address


def start_traefik(directory, name, consul):
    """Start Traefik with the manual's settings and a default certificate.

    Return the URLs of its routes and its API.
    """
    manual = (ROOT / "docs/jobs/services.md").read_text()
    (text,) = re.findall(r"( +providers:\n.*?) +END\n", manual, re.DOTALL)
    web, api = free_address(), free_address()
    settings = yaml.safe_load(text.replace("127.0.0.1:8500", consul)) | {
        "global": {"checkNewVersion": False},
        "entryPoints": {"web": {"address": web}, "traefik": {"address": api}},
        "api": {"insecure": True},
    }
    tls_file = write_default_certificate(directory, name)
    settings["providers"]["file"] = {"filename": tls_file, "watch": False}
    path = directory / f"{name}.yml"
    path.write_text(yaml.safe_dump(settings))
    until(lambda: read(f"http://{consul}", "/v1/agent/self"))
    start(directory, name, TRAEFIK, f"--configfile={path}")
    return f"http://{web}/", f"http://{api}"


def read(url, path):
    """Return the JSON, which is empty while the program starts."""
    with suppress(OSError):
        status, body = ask(url, path)
        if status == 200:
            return json.loads(body)
    return {}


def skip_without(*programs):
    for one in programs:
        if not one.exists():
            pytest.skip(f"needs {one.name}, which .ci/programs installs")


def seconds_until_unvisited(client, traefik, allocation, health_file):
    """Fail an instance's check, and return how long after that it got its last request."""
    both = {"rows v2 0", "rows v2 1"}

    def pages():
        return {visit(traefik) for _ in range(4)}

    health_file.touch()
    read_until(pages, both.__eq__)
    health_file.unlink()
    until(
        lambda: (
            [one.status for one in client.tasks.checks(allocation.id).values()]
            == ["failure"]
        )
    )
    failed_s = time.monotonic()
    read_until(pages, {"rows v2 1"}.__eq__)
    return time.monotonic() - failed_s


def jobs_written_for_consul(directory):
    # The box's own mount: the agent and Docker must not see this machine's resolvers.
    resolvers = directory / "resolv.conf"
    resolvers.write_text("nameserver 127.0.0.99\n")
    subprocess.run(["mount", "--bind", resolvers, "/etc/resolv.conf"], check=True)
    docker = Docker(directory)
    # Containers cannot reach a port on the node's loopback.
    for words in (
        "link add lan0 up type veth peer name lan1",
        "link set lan1 up",
        "address add 192.0.2.1/24 dev lan0",
    ):
        subprocess.run(["ip", *words.split()], check=True)
    with running_site(directory) as site:
        client, lan = site.client, "-network-interface=lan0"
        flags = ("-docker", "-dns=127.0.0.1:8600", lan)
        start_agent(site, "worker", *flags, env={"DOCKER_HOST": docker.endpoint})
        # Traefik asks another node, so all news comes through the server.
        edge = start_agent(site, "edge", lan)
        traefik, _ = start_traefik(directory, "traefik", edge)

        def deploy(release):
            flags = ("-detach", f"-var=release={release}")
            nomad(site.url, "job", "run", *flags, "-", typed=WEB)
            done = (client.jobs.read("web").version, "successful")
            until(
                lambda: (
                    done
                    in [
                        (x.job_version, x.status)
                        for x in client.jobs.deployments("web")
                    ]
                )
            )

        nomad(site.url, "job", "run", "-detach", "-", typed=DB)
        deploy("v1")
        read_until(lambda: visit(traefik), "rows v1 0".__eq__)

        old, new = {"rows v1 0", "rows v1 1"}, {"rows v2 0", "rows v2 1"}
        with visiting(traefik) as answers:
            until(lambda: old <= set(answers))
            deploy("v2")
            until(lambda: new <= set(answers))
        assert set(answers) == old | new, Counter(answers)

        (first,) = (
            x
            for x in client.jobs.allocations("web")
            if (x.job_version, x.name) == (1, "web.web[0]")
        )
        health_file = directory / "worker/alloc" / first.id / "web/local/health"
        spans_s = []
        # A busy machine can hold up one attempt; a slow product would fail them all.
        while not spans_s or spans_s[-1] >= 2:
            assert len(spans_s) < ATTEMPTS_MAX, spans_s
            spans_s.append(seconds_until_unvisited(client, traefik, first, health_file))
        sys.stdout.write(f"{len(answers)} requests; out of Traefik after {spans_s} s\n")
    for name in ("worker", "edge"):
        assert "Traceback" not in (directory / f"{name}.log").read_text()


@pytest.mark.release
def test_jobs_written_for_consul_are_updated_without_a_failed_request(play_with_docker):
    skip_without(TRAEFIK)
    play_with_docker(jobs_written_for_consul)


# The comparison with a real Consul

ROUTED = ["traefik.enable=true", "traefik.http.routers.web.rule=Path(`/`)"]
OFFERED = {
    8001: ("web", "passing", [*ROUTED, "metrics"]),
    8002: ("web", "passing", ROUTED),
    8003: ("web", "warning", ROUTED),
    8004: ("web", "critical", [*ROUTED, "metrics"]),
    8005: ("db", "passing", []),
}
META = {"metrics_path": "/m"}
DISCOVERIES = {
    "all": {},
    "named": {"services": ["db", "missing"], "datacenter": "dc1"},
    "tagged": {"tags": ["metrics", "traefik.enable=true"], "allow_stale": False},
}
ONLY_CONSULS = ("__meta_consul_tagged_address_", "__meta_consul_metadata_")


def offering(id_, datacenter, offered):
    """Return a job with one service for each port, whose check ends as `offered` says."""
    services = []
    for port, (name, status, tags) in offered.items():
        code = ["passing", "warning", "critical"].index(status)
        check = {
            "Name": f"c{port}",
            "Type": "script",
            "Command": "/bin/sh",
            "Args": ["-c", f"exit {code}"],
        }
        check |= {"Interval": 2 * SECOND, "Timeout": 60 * SECOND}
        service = {"Name": name, "PortLabel": f"p{port}", "Tags": tags, "Meta": META}
        services.append(service | {"Checks": [check]})
    ports = [{"Label": f"p{port}", "Value": port} for port in offered]
    described = job(
        id_, task(1000, Services=services), Networks=[{"ReservedPorts": ports}]
    )
    return described | {"Datacenters": [datacenter]}


def start_prometheus(directory, servers):
    """Return a function that gives the labels of the targets found at one of the servers."""
    jobs = [
        {
            "job_name": f"{server} {name}",
            "consul_sd_configs": [{"server": server, "refresh_interval": "1s", **more}],
        }
        for server in servers
        for name, more in DISCOVERIES.items()
    ]
    path, address = directory / "prometheus.yml", free_address()
    path.write_text(json.dumps({"scrape_configs": jobs}))
    flags = [f"--config.file={path}", f"--storage.tsdb.path={directory / 'tsdb'}"]
    start(
        directory, "prometheus", PROMETHEUS, *flags, f"--web.listen-address={address}"
    )

    def targets(server):
        found, answer = {}, read(f"http://{address}", "/api/v1/targets")
        for one in answer["data"]["activeTargets"] if answer else ():
            labels = one["discoveredLabels"]
            asked, name = labels.pop("job").split()
            if asked == server and labels["__meta_consul_service"] != "consul":
                found[name, int(labels["__meta_consul_service_port"])] = {
                    key: labels[key]
                    for key in labels
                    if not key.startswith(ONLY_CONSULS)
                }
        return found

    return targets


def routes(api, ports):
    """Return Traefik's routers and services, once it routes to just those ports."""
    wanted = {f"http://127.0.0.1:{port}": "UP" for port in ports}

    def has_them(found):
        web = found.get("services", {}).get("web@consulcatalog", {})
        return web.get("serverStatus") == wanted

    found = read_until(lambda: read(api, "/api/rawdata"), has_them)
    found["services"]["web@consulcatalog"]["loadBalancer"]["servers"].sort(key=str)
    return found


def beside_a_real_consul(directory):
    with running_consul(directory) as consul, running_site(directory) as site:
        client, theirs = site.client, consul.url.removeprefix("http://")
        flags = ("-raw-exec", "-network-interface=lo")
        ours = start_agent(site, "node1", *flags)
        start_agent(site, "node2", "-datacenter=dc2", *flags)
        client.jobs.register(offering("near", "dc1", OFFERED))
        client.jobs.register(offering("far", "dc2", {8006: ("db", "passing", [])}))
        _, our_traefik = start_traefik(directory, "traefik1", ours)
        _, their_traefik = start_traefik(directory, "traefik2", theirs)
        listed = read_until(
            lambda: [*client.services.read("web"), *client.services.read("db")],
            lambda found: len(found) == len(OFFERED) + 1,
        )
        meta = META | {"external-source": "nomad"}  # as Nomad's agent registers
        ids = {one.port: one.id for one in listed}
        for port, (name, status, tags) in OFFERED.items():
            consul.register(
                name, "127.0.0.1", port, status, ID=ids[port], Tags=tags, Meta=meta
            )
        targets = start_prometheus(directory, (ours, theirs))

        assert routes(our_traefik, (8001, 8002)) == routes(their_traefik, (8001, 8002))

        keys = {("all", port) for port in OFFERED}
        keys |= {("named", 8005), ("tagged", 8001), ("tagged", 8004)}
        wanted = read_until(lambda: targets(theirs), lambda found: set(found) == keys)
        # Without `datacenter`, Prometheus finds the other datacenter too.
        wanted["all", 8006] = until(lambda: targets(ours).get(("all", 8006)))
        read_until(lambda: targets(ours), wanted.__eq__)

        # Traefik 2 reads the catalog's list, and Prometheus 3 sends filters.
        path = "/v1/catalog/service/web?tag=METRICS&filter=ServicePort!=8004"
        (entry,), (real,) = read(f"http://{ours}", path), consul.ask(path)
        different = {x: (entry[x], real[x]) for x in entry if entry[x] != real[x]}
        assert different.keys() == {"ID"}, different
    assert "Traceback" not in (directory / "node1.log").read_text()


@pytest.mark.release
def test_traefik_and_prometheus_find_the_same_as_in_consul(tmp_path):
    skip_without(CONSUL, TRAEFIK, PROMETHEUS)
    play_in_box(beside_a_real_consul, tmp_path)


def load_the_manuals_scrape_config(directory):
    manual = (ROOT / "docs/jobs/services.md").read_text()
    (text,) = re.findall(r"```yaml\n(scrape_configs:.*?)```", manual, re.DOTALL)
    (directory / "prometheus.yml").write_text(text)
    command = [PROMETHEUS, "--web.listen-address=127.0.0.1:0"]

    with subprocess.Popen(
        command, cwd=directory, stderr=subprocess.PIPE, text=True
    ) as process:
        for line in process.stderr:
            if "Completed loading of configuration file" in line:
                process.kill()
                return
            sys.stderr.write(line)
    pytest.fail("Prometheus ended without loading the configuration")


@pytest.mark.release
def test_prometheus_loads_the_example_of_the_manual(tmp_path):
    skip_without(PROMETHEUS)
    # In the box, because Prometheus at once asks the example's fixed port.
    play_in_box(load_the_manuals_scrape_config, tmp_path, wait_s_max=60)
