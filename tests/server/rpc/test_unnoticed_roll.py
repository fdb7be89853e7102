"""Tests that no request to a service of one container fails while all three nodes are
drained in turn.

The test plays the roll that starts each replacement first.
`python -m tests.server.rpc.test_unnoticed_roll` also plays the two control runs, and prints the figures of
docs/internals/performance.md.

Traefik has the manual's settings and a default certificate, and the nodes are asked in turn for the
SRV record. No agent is restarted, and heartbeat TTLs are a day.

- All runs have the same job file, on three servers and three agents, which share one Docker daemon.
  The leader is killed in the second move, once the replacement is placed.
- The container listens 2 s after its start. Its check's `interval` and its `min_healthy_time` are
  1 s. The job sets no `shutdown_delay`, so Nomad's agent does not wait before it stops a task. With
  `-start-first`, nodestate's agent waits 3 s. A plain roll skips that wait for an only instance.
- Ten requests a second go through Traefik, and ten more use the first target of the SRV record. No
  request is retried, and at most two of each kind are under way.
- Nomad has no roll, so each node is drained, and made eligible when the replacement is healthy.
  Each node has an agent of Consul 1.7.3, whose server is not killed.

The command needs root, cgroups of version 1, and the programs that `.ci/programs` installs.
"""

import asyncio
import itertools
import json
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from types import SimpleNamespace

import pytest
from dns import message, query, rcode

from cluster.bench.cluster import laid_out_cluster
from cluster.bench.consul import CONSUL, running_consul
from cluster.bench.nomad import IN_BOX, laid_out_nomad
from nodestate.client import SyncClient
from nodestate.local.processes import take_free_ports
from nodestate.wire.nodes import DrainSpec
from tests.server.rpc.box import WAIT_S_MAX, Agent, nomad, play_in_box
from tests.server.rpc.docker import IMAGE, Docker, box_with_cgroups
from tests.server.rpc.test_dns_stories import own_resolver
from tests.server.rpc.test_real_site import TRAEFIK, visit
from tests.server.rpc.test_without_consul import (
    read,
    skip_without,
    start,
    start_agent,
    start_traefik,
)
from tests.waiting import read_until, until

NODES = ("client1", "client2", "client3")
HOMES = [*NODES, "client2"]
"""Where the service runs in turn: by its affinities, each of the drains moves it."""
REQUEST_EVERY_S = 0.1
REQUESTS_AT_ONCE_MAX = 2
"""On a starved machine more would overflow the listen queue of busybox's web server."""
LOOK_EVERY_S = 0.25
ROLL_S_MAX = 400
WEB = """
job "web" {
  group "web" {
    affinity {
      attribute = "${node.unique.name}"
      value     = "client2"
      weight    = 100
    }
    affinity {
      attribute = "${node.unique.name}"
      value     = "client3"
      weight    = 50
    }
    network {
      port "http" { to = 8080 }
    }
    update { min_healthy_time = "1s" }
    migrate { min_healthy_time = "1s" }
    service {
      name = "web"
      port = "http"
      tags = ["traefik.enable=true", "traefik.http.routers.web.rule=Path(`/`)"]
      check {
        type     = "http"
        path     = "/"
        interval = "1s"
        timeout  = "30s"
      }
    }
    task "web" {
      driver = "docker"
      env { NODE = "${node.unique.name}" }
      config {
        image = "IMAGE"
        init  = true
        ports = ["http"]
        args  = ["sh", "-c", "echo $NODE >/local/index.html; sleep 2; exec httpd -f -p 8080 -h /local"]
      }
    }
  }
}
""".replace("IMAGE", IMAGE)


def visit_by_name(dns_port):
    """Return the name of the node that answers, or the error; nothing is tried twice."""
    question = message.make_query("web.service.consul", "SRV")
    answer = query.udp(question, "127.0.0.1", WAIT_S_MAX, dns_port)
    if not answer.answer:
        return rcode.to_text(answer.rcode())
    first = answer.answer[0][0]
    addresses = answer.find_rrset(answer.additional, first.target, "IN", "A")
    return visit(f"http://{addresses[0]}:{first.port}/")


@contextmanager
def requesting(request):
    """Request at a fixed rate; yield a list that has the answers after the block."""
    answers, sent, is_over = [], [], threading.Event()
    free = threading.Semaphore(REQUESTS_AT_ONCE_MAX)

    def keep_sending():
        for due_s in itertools.count(time.monotonic(), REQUEST_EVERY_S):
            if is_over.wait(due_s - time.monotonic()):
                return
            if free.acquire(blocking=False):
                sent.append(pool.submit(request))
                sent[-1].add_done_callback(lambda _: free.release())

    with ThreadPoolExecutor(REQUESTS_AT_ONCE_MAX + 1) as pool:
        sending = pool.submit(keep_sending)
        try:
            yield answers
        finally:
            is_over.set()
            sending.result()
    answers.extend(one.result() for one in sent)


def urls_of(cluster):
    return ",".join(one.url for one in cluster.servers)


def placed(client):
    return sorted(client.jobs.allocations("web"), key=lambda one: one.create_index)


def is_settled(client):
    *old, new = placed(client)
    is_healthy = new.deployment_status and new.deployment_status.healthy
    return is_healthy and all(one.client_status == "complete" for one in old)


def answers_during(roll, directory, cluster, consul_api, dns_ports):
    """Return the answers through Traefik, and those by name."""
    traefik, _ = start_traefik(directory, "traefik", consul_api)
    turns = itertools.cycle(dns_ports)
    with SyncClient(urls_of(cluster)) as client, ThreadPoolExecutor() as pool:
        ready = 'Status == "ready" and Drivers.docker.Healthy == true'
        until(lambda: len(client.nodes.list(filter=ready)) == len(NODES))
        others = [one.id for one in client.nodes.list() if one.name != NODES[0]]
        for id_ in others:
            client.nodes.set_eligibility(id_, "ineligible")
        nomad(cluster.leader.files.url, "job", "run", "-detach", "-", typed=WEB)
        until(
            lambda: [x.status for x in client.jobs.deployments("web")] == ["successful"]
        )
        for id_ in others:
            client.nodes.set_eligibility(id_, "eligible")

        def answering():
            return {visit(traefik), *map(visit_by_name, dns_ports)}

        read_until(answering, {HOMES[0]}.__eq__)
        with (
            requesting(lambda: visit(traefik)) as proxied,
            requesting(lambda: visit_by_name(next(turns))) as named,
        ):
            rolling = pool.submit(roll)
            # In the second move, whose news reaches Traefik only through the servers.
            until(lambda: wait([rolling], LOOK_EVERY_S).done or len(placed(client)) > 2)
            asyncio.run(cluster.find_leader())
            cluster.lose_leader()
            rolling.result()
            until(lambda: is_settled(client))
            read_until(answering, {HOMES[-1]}.__eq__)
        assert [one.node_name for one in placed(client)] == HOMES
    ways = {"through Traefik": proxied, "by name": named}
    (directory / "answers.json").write_text(json.dumps(ways))
    return proxied, named


def a_roll(directory, *flags):
    with own_resolver(directory), laid_out_cluster() as cluster:
        cluster.start()
        docker = Docker(directory)
        site = SimpleNamespace(directory=directory, url=urls_of(cluster))
        dns_ports, apis = take_free_ports(len(NODES), for_udp=True), []
        for number, name in enumerate(NODES):
            # All agents share one address here, so each has ports of its own.
            own = [f"-min-dynamic-port=61{number}00", f"-max-dynamic-port=61{number}99"]
            own += ["-network-interface=lo", f"-dns=127.0.0.1:{dns_ports[number]}"]
            env = {"DOCKER_HOST": docker.endpoint}
            apis.append(start_agent(site, name, "-docker", *own, env=env))

        def roll():
            words = (
                f"-m nodestate node roll -yes -no-restart -address={site.url}".split()
            )
            command = [sys.executable, *words, *flags, *NODES, "--", "true", "{}"]
            subprocess.run(command, check=True, timeout=ROLL_S_MAX, stdout=sys.stderr)

        answers = answers_during(roll, directory, cluster, apis[0], dns_ports)
        assert len(docker.running_allocations()) == 1
    for name in NODES:
        assert "Traceback" not in (directory / f"{name}.log").read_text()
    return answers


def a_roll_that_starts_first(directory):
    proxied, named = a_roll(directory, "-start-first")
    assert set(proxied) == set(named) == set(NODES), (Counter(proxied), Counter(named))


@pytest.mark.release
def test_no_request_fails_in_a_roll_that_starts_first(play_with_docker):
    skip_without(TRAEFIK)
    play_with_docker(a_roll_that_starts_first)


# The control with Nomad and Consul


def join_consul(directory, name, server):
    """Start a node's own Consul agent; return its HTTP address and its DNS port."""
    http, dns, serf = take_free_ports(3, for_udp=True)
    peer = server.ask("/v1/agent/self")["Member"]["Port"]
    flags = f"""-node={name} -data-dir={directory}/consul-{name} -bind=127.0.0.1
        -http-port={http} -dns-port={dns} -serf-lan-port={serf} -join=127.0.0.1:{peer}
        -hcl=disable_update_check=true"""
    start(directory, f"consul-{name}", CONSUL, "agent", *flags.split())
    until(lambda: read(f"http://127.0.0.1:{http}", "/v1/status/leader"))
    return f"127.0.0.1:{http}", dns


def drains_by_nomad(directory):
    with running_consul(directory) as consul, laid_out_nomad() as cluster:
        cluster.start()
        joined = [join_consul(directory, name, consul) for name in NODES]
        apis, dns_ports = zip(*joined, strict=True)
        docker = Docker(directory)
        servers = '", "'.join(one.peer for one in cluster.servers)
        for number, api in enumerate(apis, 1):
            Agent(directory, number, servers, consul=api, **docker.for_agent)

        def roll():
            """Nomad has no roll, so these are its steps."""
            with SyncClient(urls_of(cluster)) as client:
                ids = {one.name: one.id for one in client.nodes.list()}
                for id_ in map(ids.get, NODES):
                    client.nodes.drain(id_, DrainSpec())
                    until(lambda id_=id_: placed(client)[-1].node_id != id_)
                    until(lambda: is_settled(client))
                    client.nodes.drain(id_, None, mark_eligible=True)

        answers_during(roll, directory, cluster, apis[0], dns_ports)


def print_figures(*stories):
    for story in stories:
        with tempfile.TemporaryDirectory() as name, box_with_cgroups() as box:
            marked = (*box, "env", f"{IN_BOX}=1", f"TMPDIR={name}")
            with redirect_stdout(sys.stderr):  # the ends of the logs
                play_in_box(story, Path(name), marked)
            ways = json.loads(Path(name, "answers.json").read_text())
        for way, answers in ways.items():
            runs = itertools.groupby(answers, NODES.__contains__)
            gaps = [len(list(run)) for is_answered, run in runs if not is_answered]
            figure = f"{sum(gaps)} of {len(answers)} failed; in a row: {gaps}"
            sys.stdout.write(f"{story.__name__}, {way}: {figure}\n")


if __name__ == "__main__":
    # The box imports a story by the name of its module.
    from tests.server.rpc import test_unnoticed_roll as own

    print_figures(own.a_roll_that_starts_first, own.a_roll, own.drains_by_nomad)
