"""Tests real agents and three servers with default settings, while links and servers hang.

A caller asks the nodes' DNS servers in turn, then calls the instance, and never retries.
"""

import itertools
import math
import os
import sys
import time
from collections import Counter
from contextlib import contextmanager
from types import SimpleNamespace

import psutil
import pytest

from cluster.bench.cluster import BenchCluster, stopped_at_end
from cluster.real import relay
from nodestate.client import SyncClient
from nodestate.client.loop_thread import LoopThread
from nodestate.local.processes import ServerProcess, lay_out, take_free_ports
from nodestate.wire.nodes import DrainSpec
from tests.server.rpc.box import play_in_box
from tests.server.rpc.test_dns_stories import own_resolver
from tests.server.rpc.test_real_stories import SECOND, job, task
from tests.server.rpc.test_unnoticed_roll import requesting, urls_of, visit_by_name
from tests.server.rpc.test_without_consul import free_address, start_agent
from tests.waiting import read_until, until

pytestmark = pytest.mark.release

NODES = ("client1", "client2", "client3")
CUT_S = 120
ALONE_S = 5
"""How long the first node that returns is the only one."""
LIST = '{{ range service "web" }}{{ .Port }} {{ end }}'
SERVE = (
    f'echo $NODE >index.html; exec {sys.executable} -Sm http.server "$NOMAD_PORT_http"'
)


@contextmanager
def three_servers(directory):
    processes = [ServerProcess(one, os.environ) for one in lay_out(directory)]
    with own_resolver(directory), stopped_at_end(processes):
        cluster = BenchCluster(processes)
        cluster.start()
        with SyncClient(urls_of(cluster)) as client:
            yield cluster, client
    for path in directory.glob("client*.log"):
        assert "Traceback" not in path.read_text()


def join(directory, client, urls_by_node, *flags):
    """Start the agents; return each node's id, and the ports of their DNS."""
    dns_ports = take_free_ports(len(NODES), for_udp=True)
    for number, name in enumerate(NODES):
        # All agents share one address here, so each has ports of its own.
        own = [f"-min-dynamic-port=61{number}00", f"-max-dynamic-port=61{number}99"]
        own += ["-network-interface=lo", f"-dns=127.0.0.1:{dns_ports[number]}"]
        site = SimpleNamespace(directory=directory, url=urls_by_node[name])
        start_agent(site, name, "-raw-exec", *own, *flags)
    until(lambda: statuses(client) == dict.fromkeys(NODES, "ready"))
    return {one.name: one.id for one in client.nodes.list()}, dns_ports


def statuses(client):
    return {one.name: one.status for one in client.nodes.list()}


def noted(directory, script, **fields):
    """Return a task that adds a line to the file `starts` whenever it starts."""
    script = f"echo $NOMAD_ALLOC_NAME >>{directory}/starts; {script}"
    return task(
        0,
        Config={"command": "/bin/sh", "args": ["-c", script]},
        Env={"NODE": "${node.unique.name}"},
        **fields,
    )


def web(directory, **group):
    check = {"Type": "tcp", "Interval": SECOND, "Timeout": 30 * SECOND}
    return job(
        "web",
        noted(directory, SERVE),
        Networks=[{"DynamicPorts": [{"Label": "http"}]}],
        Services=[{"Name": "web", "PortLabel": "http", "Checks": [check]}],
        Update={"MinHealthyTime": SECOND},
        Migrate={"MinHealthyTime": SECOND},
        **group,
    )


def run_web(client, wanted, dns_ports):
    """Run the service until all nodes name it; return a function that sends one request."""
    client.jobs.register(wanted)
    until(lambda: [x.status for x in client.jobs.deployments("web")] == ["successful"])
    read_until(lambda: set(map(visit_by_name, dns_ports)), set(NODES).issuperset)
    turns = itertools.cycle(dns_ports)
    return lambda: visit_by_name(next(turns))


class Cables:
    """Each node's way to the servers. Bytes wait while a cable is pulled, and nothing closes."""

    def __init__(self, cluster):
        relay.UNACKED_S_MAX = math.inf  # the story has a process of its own
        self._loop, self._links = LoopThread(), relay.Links()
        self._loop.start()
        self.urls = {
            name: ",".join(self._lay(name, one.http) for one in cluster.servers)
            for name in NODES
        }

    def _lay(self, name, server):
        front = free_address()
        laid = relay.Relay(
            self._links,
            "servers",
            front=front,
            via=lambda _: (server, None),
            has_messages=False,
            sender_at=lambda _: name,
        )
        self._loop.run(laid.start())
        return f"http://{front}"

    def set(self, names, *, is_pulled):
        async def change():
            for name in names:
                for ends in ((name, "servers"), ("servers", name)):
                    link = self._links.link(*ends)
                    link.hold() if is_pulled else link.heal()

        self._loop.run(change())


def all_nodes_are_cut_off(directory):
    def allocations():
        return {
            x.id: (x.desired_status, x.client_status) for x in client.allocations.list()
        }

    def starts():
        return sorted((directory / "starts").read_text().split())

    def tasks():
        found = psutil.process_iter(["cmdline"])
        return {x.pid for x in found if {"http.server", "999"} & set(x.info["cmdline"])}

    with three_servers(directory) as (cluster, client):
        cables = Cables(cluster)
        _, dns_ports = join(directory, client, cables.urls, "-only-given-servers")
        sleep = noted(directory, "exec sleep 999")
        for kind in ("batch", "system"):
            client.jobs.register(job(kind, sleep, kind=kind))
        client.jobs.register(job("db", sleep, EphemeralDisk={"Sticky": True}))
        request = run_web(client, web(directory, Count=3), dns_ports)
        listing = {"EmbeddedTmpl": LIST, "DestPath": "local/web", "Splay": 0}
        reader = noted(directory, "exec sleep 999", Templates=[listing])
        client.jobs.register(job("reader", reader, kind="system"))
        until(lambda: list(allocations().values()) == [("run", "running")] * 11)
        until(lambda: len(tasks()) == 11)
        before = allocations(), starts(), tasks()

        with requesting(request) as answers:
            cables.set(NODES, is_pulled=True)
            time.sleep(CUT_S)
            assert "ready" not in statuses(client).values()
            cables.set(NODES[:1], is_pulled=False)
            until(lambda: statuses(client)[NODES[0]] == "ready")
            time.sleep(ALONE_S)
            cables.set(NODES[1:], is_pulled=False)
            until(lambda: set(statuses(client).values()) == {"ready"})
            until(lambda: "unknown" not in {x for _, x in allocations().values()})
            until(
                lambda: "pending" not in {x.status for x in client.evaluations.list()}
            )
            time.sleep(ALONE_S)

        assert (allocations(), starts(), tasks()) == before, (before, allocations())
        assert set(answers) <= set(NODES), Counter(answers)


def test_two_minutes_without_servers_restart_no_task_and_fail_no_request(tmp_path):
    play_in_box(all_nodes_are_cut_off, tmp_path)


def a_follower_is_frozen_before_a_drain(directory):
    old, new, caller = NODES
    with three_servers(directory) as (cluster, client):
        frozen = cluster.followers[0]
        others = ",".join(x.files.url for x in cluster.processes if x is not frozen)
        # An agent prefers the servers that it is given, and learns the rest.
        urls = {old: others, new: others, caller: frozen.files.url}
        ids, dns_ports = join(directory, client, urls)
        for name in (new, caller):
            client.nodes.set_eligibility(ids[name], "ineligible")
        request = run_web(client, web(directory, ShutdownDelay=5 * SECOND), dns_ports)
        client.nodes.set_eligibility(ids[new], "eligible")

        with SyncClient(others) as operator, requesting(request) as answers:
            frozen.freeze()
            operator.nodes.drain(ids[old], DrainSpec(start_first=True))
            until(lambda: not operator.nodes.read(ids[old]).drain)
            time.sleep(1)  # the old copy has ended, and must be in no answer

            assert set(statuses(operator).values()) == {"ready"}
        frozen.thaw()
        assert set(answers) == {old, new}, Counter(answers)


def test_no_request_fails_in_a_start_first_drain_beside_a_frozen_follower(tmp_path):
    play_in_box(a_follower_is_frozen_before_a_drain, tmp_path)
