"""Tests that unmodified agents of Nomad 1.6.3 run real processes for three of our servers."""

import json
import socket
import sys
import threading
import time
import urllib.request
from contextlib import contextmanager, suppress

import pytest

from nodestate.client import SyncClient
from nodestate.local.processes import take_free_ports
from nodestate.testing import running_cluster
from tests.cli.conftest import run_command
from tests.server.api.conftest import node_body
from tests.server.rpc.box import (
    Agent,
    ask,
    nomad,
    open_agents_ports,
    play_in_box,
    start_nomad,
    with_tls,
)
from tests.waiting import until

SETTINGS = {
    "election_timeout_s_min": 0.5,
    "election_timeout_s_max": 1.0,
    "heartbeat_ttl_s_min": 0.5,
    "heartbeat_grace_s": 6.0,
    "log_level": "debug",
}
JOB = """
job "web" {
  group "app" {
    count = COUNT
    network {
      port "http" {}
    }
    migrate {
      max_parallel     = 1
      min_healthy_time = "1s"
    }
    UPDATE
    service {
      provider = "nomad"
      port     = "http"
      check {
        type     = "tcp"
        interval = "1s"
        timeout  = "1s"
      }
    }
    task "app" {
      driver = "raw_exec"
      config {
        command = "PYTHON"
        args    = ["-uS", "local/serve.py", "${NOMAD_PORT_http}", "VERSION"]
      }
      template {
        destination = "local/serve.py"
        data        = <<END
import os, signal, socket, sys
signal.signal(signal.SIGUSR1, lambda *_: print("signalled"))
server = socket.create_server(("127.0.0.1", int(sys.argv[1])))
open(f"port.{sys.argv[1]}", "w").close()
print("serving")
while True:
    with server.accept()[0] as client:
        client.send(f"{sys.argv[2]} {os.getpid()}".encode())
END
      }
      resources {
        cpu    = 50
        memory = 32
      }
    }
  }
}
""".replace("PYTHON", sys.executable)
ROLLING = 'update {\n max_parallel = 1\n min_healthy_time = "1s"\n}'


class Site:
    """The cluster, its agents, and the service's ports as a load balancer sees them."""

    def __init__(self, cluster, directory):
        self.cluster, self.client = cluster, cluster.client
        addresses = open_agents_ports(cluster)
        began = time.monotonic()
        self.agents = {
            one.name: one for one in (Agent(directory, n, addresses[0]) for n in (1, 2))
        }
        until(lambda: len(self.ready()) == 2)
        sys.stdout.write(f"joined after {time.monotonic() - began:.1f} s\n")
        self._directory = directory

    def ready(self):
        return {
            one.name: one.id
            for one in self.client.nodes.list()
            if one.status == "ready"
        }

    def nomad(self, *words, **more):
        url = next(one.files.url for one in self.cluster.processes if one.is_running)
        return nomad(url, *words, **more)

    def run(self, version, update=""):
        self.nomad("job", "run", "-detach", "-", typed=job_text(4, version, update))

    def running(self):
        listed = self.client.jobs.allocations("web")
        return [
            one
            for one in listed
            if (one.desired_status, one.client_status) == ("run", "running")
        ]

    def answers(self):
        """Return the version and process id of each instance that answers."""
        found = set()
        for path in self._directory.glob("client?/alloc/*/app/port.*"):
            port = int(path.suffix[1:])
            with (
                suppress(OSError),
                socket.create_connection(("127.0.0.1", port), 10) as asked,
            ):
                found.add(asked.recv(64).decode())
        return found - {""}

    def serves(self, version, count=4):
        versions = [answer.split()[0] for answer in self.answers()]
        return len(self.running()) == count and versions == [version] * count

    def is_all_on(self, node_id):
        return [one.node_id for one in self.running()] == [node_id] * 4

    def drain_a_busy_node(self):
        """Return the names of the drained node and of the other one."""
        nodes, busy = self.ready(), self.running()[0].node_name
        (other,) = nodes.keys() - {busy}
        self.nomad("node", "drain", "-enable", "-yes", "-detach", nodes[busy])
        until(lambda: self.is_all_on(nodes[other]))
        until(lambda: not self.client.nodes.read(nodes[busy]).drain)
        return busy, other

    @contextmanager
    def answering(self, at_least):
        """Ask all instances 50 times a second."""
        done, counts = threading.Event(), []

        def ask():
            while not done.wait(0.02):
                counts.append(len(self.answers()))

        thread = threading.Thread(target=ask, daemon=True)
        thread.start()
        yield
        done.set()
        thread.join()
        assert min(counts) >= at_least, f"only {min(counts)} answered"

    def wait_for_both_agents(self):
        """Return once each has had a list of allocations, and has acted on it."""
        task = {"Name": "t", "Driver": "raw_exec", "Config": {"command": "/bin/true"}}
        for node_id in self.ready().values():
            job_id = f"probe-{time.time_ns()}"
            self.client.jobs.register(
                {
                    "ID": job_id,
                    "Type": "batch",
                    "TaskGroups": [{"Name": "g", "Tasks": [task]}],
                    "Constraints": [
                        {
                            "LTarget": "${node.unique.id}",
                            "Operand": "=",
                            "RTarget": node_id,
                        }
                    ],
                }
            )
            until(
                lambda id_=job_id: (
                    [one.client_status for one in self.client.jobs.allocations(id_)]
                    == ["complete"]
                )
            )


def job_text(count, version, update=""):
    return (
        JOB.replace("COUNT", str(count))
        .replace("VERSION", version)
        .replace("UPDATE", update)
    )


def agents_connected(url):
    with urllib.request.urlopen(f"{url}/v1/metrics") as answer:
        gauges = json.load(answer)["Gauges"]
    return next(
        one["Value"] for one in gauges if one["Name"] == "nodestate_rpc_connections"
    )


def reach(url, allocation):
    id_, node_id = allocation.id, allocation.node_id
    with start_nomad(url, "alloc", "logs", "-f", "-stdout", id_) as following:
        try:
            assert following.stdout.readline() == "serving\n"
            nomad(url, "alloc", "signal", "-s", "SIGUSR1", id_)
            assert following.stdout.readline() == "signalled\n"
        finally:
            following.kill()
    script = "cat; seq 200000 > $NOMAD_TASK_DIR/numbers; exit 3"
    echoed = nomad(url, "alloc", "exec", id_, "sh", "-c", script, typed="hi", exits=3)
    assert echoed == "hi", echoed
    assert "serve.py" in nomad(url, "alloc", "fs", id_, "app/local")
    numbers = nomad(url, "alloc", "fs", id_, "app/local/numbers").split()
    assert numbers == [str(n + 1) for n in range(200_000)]
    assert "CPU Stats" in nomad(url, "node", "status", "-stats", node_id)
    assert "Memory Stats" in nomad(url, "alloc", "status", "-stats", id_)
    until(lambda: "success" in nomad(url, "alloc", "checks", id_))
    for verb in ("checks", "status"):
        assert "success" in run_command(["alloc", verb, f"-address={url}", id_]).out
    nomad(url, "node", "meta", "apply", "-node-id", node_id, "rack=r7")
    assert "r7" in nomad(url, "node", "meta", "read", "-node-id", node_id)


def a_fleet_outlives_its_servers(directory):
    with running_cluster(3, settings=SETTINGS) as cluster:
        site = Site(cluster, directory)
        site.run("one")
        until(lambda: site.serves("one"))
        processes = site.answers()

        # An agent that has moved on keeps its old connection: this server has had none.
        cluster.processes[2].kill()
        site.wait_for_both_agents()
        cluster.start()
        assert agents_connected(cluster.urls[2]) == 0
        reach(cluster.urls[2], site.running()[0])

        with site.answering(at_least=4):
            cluster.kill_leader()
            site.wait_for_both_agents()
            for process in cluster.processes:
                process.kill()
            cluster.start()
            site.wait_for_both_agents()
        assert site.answers() == processes

        with site.answering(at_least=3):
            drained, other = site.drain_a_busy_node()

        before = site.client.nodes.read(site.ready()[drained])
        site.client.nodes.purge(before.id)
        until(
            lambda: site.client.nodes.read(before.id).create_index > before.create_index
        )
        site.nomad("node", "eligibility", "-enable", before.id)

        site.agents[other].kill()
        until(lambda: site.is_all_on(before.id))
        site.agents[other].start()
        # Back, it stops what has moved meanwhile.
        until(lambda: len(site.ready()) == 2 and site.serves("one"))

        logged = "".join(process.log_text() for process in cluster.processes)
        assert "Traceback" not in logged, logged[logged.index("Traceback") :][:3000]
        for name in site.agents:
            assert (directory / name / "client/secret-id").read_text() not in logged


def a_service_is_changed_without_an_outage(directory):
    with running_cluster(
        3, settings={**SETTINGS, "heartbeat_grace_s": 60.0}
    ) as cluster:
        site = Site(cluster, directory)

        def is_deployed(version, count=4):
            latest = max(
                site.client.deployments.list(),
                key=lambda one: one.create_index,
                default=None,
            )
            return site.serves(version, count) and latest.status == "successful"

        site.run("one", ROLLING)
        until(lambda: is_deployed("one"))
        with site.answering(at_least=3):
            site.run("two", ROLLING)
            until(lambda: any(one.job_version == 1 for one in site.running()))
            cluster.kill_leader()
            until(lambda: is_deployed("two"))
            # A drain and a deployment at once share what may be away.
            site.nomad("job", "revert", "-detach", "web", "0")
            site.drain_a_busy_node()
            until(lambda: is_deployed("one"))
            for count in (5, 4):
                site.nomad("job", "scale", "-detach", "web", str(count))
                until(lambda count=count: is_deployed("one", count))


def users_work_through_the_agent(agent, asking, root, weak):
    def node(line, token=root, exits=0):
        return nomad(agent.url, "node", *line.split(), token=token, exits=exits)

    def running():
        found = asking.jobs.allocations("web")
        return [one for one in found if one.client_status == "running"]

    (before,) = until(running)
    assert "403" in node(f"drain -enable -yes {before.node_id}", weak, exits=1)
    assert before.id[:8] in node("status -self")
    assert "ineligible" in node("eligibility -self -disable")
    assert "have stopped" in node("drain -self -enable -yes")
    assert not running()
    node("eligibility -self -enable")
    until(running)


def requests_at_the_agents_port_have_the_callers_rights(agent, url, root, weak):
    for path in ("/v1/status/leader", "/v1/status/peers"):
        status, body = ask(agent.url, path)
        assert (status, json.loads(body)) == (200, json.loads(ask(url, path)[1]))
    assert b"a server's HTTP address" in ask(agent.url, "/v1/event/stream", root)[1]

    other = node_body(Datacenter="elsewhere")
    assert ask(url, "/v1/nodes", root, {"Node": other}, "PUT")[0] == 200
    node = f"/v1/node/{other['ID']}"
    secret = (agent.directory / "client/secret-id").read_text()
    for path in (f"{node}/evaluate", f"{node}/purge"):
        for token, expected in (("", 403), (weak, 403), (secret, 403), (root, 200)):
            assert ask(agent.url, path, token, method="PUT")[0] == expected
    assert ask(url, node, root)[0] == 404


def an_agent_with_tls_and_acls_works_and_drains_itself(directory):
    settings, tls = with_tls(directory)
    address = f"127.0.0.1:{take_free_ports(1)[0]}"
    settings |= {"acl_enabled": True, "heartbeat_grace_s": 60.0, "rpc": address}
    with running_cluster(settings=settings) as cluster:
        agent = Agent(
            directory,
            1,
            address,
            client='drain_on_shutdown { deadline = "10s" }',
            more=f"""
            leave_on_terminate = true
            acl {{ enabled = true }}
            {tls}""",
        )
        url = cluster.url
        root = json.loads(nomad(url, "acl", "bootstrap", "-json"))["SecretID"]
        rules = 'namespace "default" { capabilities = ["read-job", "read-logs"] }'
        nomad(url, "acl", "policy", "apply", "logs", "-", typed=rules, token=root)
        nomad(url, "acl", "role", "create", "-name=logs", "-policy=logs", token=root)
        made = nomad(
            url,
            "acl",
            "token",
            "create",
            "-role-name=logs",
            "-ttl=1h",
            "-json",
            token=root,
        )
        reader = json.loads(made)["SecretID"]
        nomad(url, "job", "run", "-detach", "-", typed=job_text(1, "one"), token=root)
        with SyncClient(url, token=root) as asking:
            (running,) = until(
                lambda: [
                    one
                    for one in asking.jobs.allocations("web")
                    if one.client_status == "running"
                ]
            )
            until(
                lambda: (
                    nomad(url, "alloc", "logs", running.id, token=reader) == "serving\n"
                )
            )
            assert "denied" in nomad(
                url, "alloc", "fs", running.id, token=reader, exits=1
            )
            nomad(url, "alloc", "restart", running.id, token=root)
            until(
                lambda: (
                    nomad(url, "alloc", "logs", running.id, token=root)
                    == "serving\n" * 2
                )
            )
            users_work_through_the_agent(agent, asking, root, reader)
            requests_at_the_agents_port_have_the_callers_rights(
                agent, url, root, reader
            )
            agent.process.terminate()

            def is_drained():
                drain = asking.nodes.read(running.node_id).last_drain
                return drain.status == "complete"

            # Stopping a task may raise SIGPIPE in the agent, which takes it for a second
            # signal: it exits with 1, and the drain ends at its deadline.
            if agent.process.wait(60) == 1:
                until(is_drained)
            assert is_drained()
            assert "could not check node status" not in agent.log.read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    "story",
    [
        a_fleet_outlives_its_servers,
        a_service_is_changed_without_an_outage,
        an_agent_with_tls_and_acls_works_and_drains_itself,
    ],
)
def test_nomads_agents_run_work_for_our_servers(story, tmp_path_factory):
    # A short path: agents make Unix sockets below it.
    play_in_box(story, tmp_path_factory.mktemp("n"))
