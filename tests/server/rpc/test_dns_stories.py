"""Tests a real agent's DNS server: that it answers like a real Consul, and serves
real containers.
"""

import subprocess

import psutil
import pytest
from dns import message, query

from cluster.bench.consul import CONSUL, NEEDS_CONSUL, running_consul
from tests.agents.hosts import agent
from tests.agents.resolver import ADDRESS, resolving
from tests.server.rpc.box import WAIT_S_MAX, play_in_box
from tests.server.rpc.docker import Docker
from tests.server.rpc.test_docker_on_both_agents import container, start_ours
from tests.server.rpc.test_real_stories import job, running_site, task
from tests.waiting import until

pytestmark = pytest.mark.release

INSTANCES = [
    ("web", "10.0.0.1", ["v1.2", "Main"]),
    ("web", "10.0.0.2", []),
    ("web", "fd00::1", ["six", "_sip._udp"]),
    ("named", "db.test", []),
]
NAMES = """
web.service WEB.service.dc1 main.web.service v1.2.web.service.dc1 six.web.service
no.web.service _web._tcp.service _web._main.service.dc1 _web._udp.service
_sip._udp.web.service _sip._udp.web.service.dc1 _web._six.service _udp.web.service
named.service other.service service web
"""


def own_resolver(directory):
    (directory / "resolv.conf").write_text(
        "nameserver 127.0.0.7\nsearch corp.test\noptions ndots:2\n"
    )
    mount = ["mount", "--bind", directory / "resolv.conf", "/etc/resolv.conf"]
    subprocess.run(mount, check=True)  # only the box sees this
    return resolving("127.0.0.7")


def dig(name, kind, port=53):
    question = message.make_query(f"{name}.consul", kind)
    answer = query.udp(question, "127.0.0.1", WAIT_S_MAX, port)
    lines = "\n".join(map(str, answer.answer + answer.additional)).lower().splitlines()
    # Consul adds the node's metadata, and has no resolver here.
    lines = [one for one in lines if " txt " not in one and ADDRESS not in one]
    return answer.rcode(), sorted(lines), [one.rdtype for one in answer.authority]


def consul_answers_alike(directory):
    with (
        own_resolver(directory),
        running_site(directory) as site,
        agent(directory / "node", f"-address={site.url}", "-dns=127.0.0.1"),
        running_consul(directory) as consul,
    ):
        tasks = []
        for number, (name, address, tags) in enumerate(INSTANCES):
            consul.register(name, address, 80, Tags=tags)
            service = {"Name": name, "Address": address, "Tags": tags}
            service |= {"PortLabel": "http", "Provider": "nomad"}
            tasks.append(task(999, f"t{number}", Services=[service]))
        network = {"ReservedPorts": [{"Label": "http", "Value": 80}]}
        site.client.jobs.register(job("all", *tasks, Networks=[network]))
        until(lambda: site.statuses("all") == ["running"])
        for port in (53, consul.dns_port):
            until(lambda port=port: len(dig("web.service", "ANY", port)[1]) == 3)
            until(lambda port=port: dig("named.service", "A", port)[1])

        questions = [(x, kind) for x in NAMES.split() for kind in ("A", "AAAA", "SRV")]
        questions += [("0a000001.addr.dc1", "A"), ("web.service", "MX")]
        questions += [("_web._tcp", "SRV")]
        pairs = {one: (dig(*one), dig(*one, consul.dns_port)) for one in questions}
        different = {one: pair for one, pair in pairs.items() if pair[0] != pair[1]}
        assert not different, different


@pytest.mark.skipif(not CONSUL.exists(), reason=NEEDS_CONSUL)
def test_our_dns_server_answers_like_a_real_consul(tmp_path):
    play_in_box(consul_answers_alike, tmp_path)


def stand_ins():
    found = psutil.process_iter(["cmdline"])
    return {one.pid for one in found if "names.forwarding" in str(one.info["cmdline"])}


def containers_find_names(directory):
    def run(inside, *words):
        id_ = docker.run("ps", "-qf", f"name=^{inside}-").strip()
        return docker.run("exec", id_, *words)

    def look_up(name, inside):
        return run(inside, "nslookup", "-type=a", f"{name}.")

    with own_resolver(directory) as forwarded, running_site(directory) as site:
        docker = Docker(directory)
        docker.import_infra_image()
        flags = ("-dns=127.0.0.1:8600", "-keep-tasks", "-docker-allow-privileged")
        flags += ("-consul-api=0.0.0.0",)
        ours = start_ours(site, docker, *flags)
        modes = {"shared": "", "alone": "bridge", "host": "host"}
        tasks = [container(x, "sleep 999", network_mode=modes[x]) for x in modes]
        db = {"Name": "db", "Address": "10.0.0.1", "Provider": "nomad"}
        group = {"Networks": [{"Mode": "bridge"}], "Services": [db]}
        site.client.jobs.register(job("all", *tasks, **group))
        until(lambda: len(docker.running_allocations()) == 4)
        until(lambda: dig("db.service", "A", 8600)[1])
        containers, first = docker.run("ps", "-q"), stand_ins()
        for inside in modes:
            assert "10.0.0.1" in look_up("db.service.consul", inside)
            assert ADDRESS in look_up("other.test", inside)
            lines = set(run(inside, "cat", "/etc/resolv.conf").splitlines())
            assert {"search corp.test", "options ndots:2"} <= lines
        url = "http://consul.service.consul.:8500/v1/catalog/services"
        assert '"db"' in run("alone", "wget", "-qO-", url)

        ours.kill()
        ours.wait()
        assert ADDRESS in look_up("other.test", "alone")
        ours = start_ours(site, docker, *flags)
        until(lambda: stand_ins() - first)
        assert "10.0.0.1" in look_up("db.service.consul", "alone")
        until(lambda: not stand_ins() & first)
        ours.terminate()
        assert ours.wait(WAIT_S_MAX) == 0
        assert ADDRESS in look_up("other.test", "alone")

        assert docker.run("ps", "-q") == containers
        assert set(forwarded) == {"other.test."}


def test_real_containers_resolve_names_through_the_agents_dns_server(play_with_docker):
    play_with_docker(containers_find_names)
