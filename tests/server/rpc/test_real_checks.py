"""The same checks give the same results and health on Nomad's agent and on nodestate's.

With both agents at hand, the story also opens a shell on each, by both command lines.
"""

import json
import os
import subprocess
import sys
import termios

import pytest

from cluster.bench.nomad import ENVIRONMENT, NOMAD
from nodestate.agents.host.health.checks import check_id
from nodestate.jobspec.blocks import ServiceCheck
from nodestate.testing import running_cluster
from tests.server.rpc.box import (
    Agent,
    nomad,
    open_agents_ports,
    play_in_box,
    watch_terminal,
)
from tests.server.rpc.test_real_stories import ask
from tests.waiting import until

OURS = (sys.executable, "-m", "nodestate")
NODES = ("client1", "ours")
SERVER = """
import http.server, os, signal, socketserver
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(int(self.path[1:]))
        self.end_headers()
        self.wfile.write(b"so it is")
signal.signal(signal.SIGINT, signal.SIG_DFL)
socketserver.TCPServer.allow_reuse_address = True
socketserver.ThreadingTCPServer(("127.0.0.1", int(os.environ["NOMAD_PORT_http"])), Handler).serve_forever()
"""
SECOND = 1_000_000_000
TIMES = {"Interval": SECOND, "Timeout": 20 * SECOND}
GOOD = [
    {"Name": "answers", "Type": "http", "Path": "/200"},
    {"Name": "accepts", "Type": "tcp"},
    {"Name": "ready", "Type": "http", "Path": "/503", "OnUpdate": "ignore"},
    {"Name": "closed", "Type": "tcp", "PortLabel": "unused", "OnUpdate": "ignore"},
]
BAD = {"Name": "answers", "Type": "http", "Path": "/500"}


def job(kind, node, checks, *, deadline_s=50):
    """The checks of the kind `good` are the group's, and the others the task's."""
    service = {"Name": kind, "Provider": "nomad", "PortLabel": "http"}
    services = {"Services": [service | {"Checks": [TIMES | one for one in checks]}]}
    task = {
        "Name": "web",
        "Driver": "raw_exec",
        "Config": {"command": sys.executable, "args": ["-S", "-c", SERVER]},
        "Resources": {"CPU": 50, "MemoryMB": 32},
    }
    group = {
        "Name": "app",
        "Networks": [{"DynamicPorts": [{"Label": "http"}, {"Label": "unused"}]}],
        "Update": {"MinHealthyTime": SECOND, "HealthyDeadline": deadline_s * SECOND},
        "RestartPolicy": {"Attempts": 1, "Delay": 1, "Mode": "fail"},
        "ReschedulePolicy": {"Attempts": 0, "Unlimited": False},
        "EphemeralDisk": {"SizeMB": 150},
        "Tasks": [task if kind == "good" else task | services],
    }
    return {
        "ID": f"{kind}-{node}",
        "Constraints": [
            {"LTarget": "${node.unique.name}", "RTarget": node, "Operand": "="}
        ],
        "TaskGroups": [group | services if kind == "good" else group],
    }


def use_a_shell(url, program, job_id):
    own, terminal = os.openpty()
    termios.tcsetwinsize(terminal, (40, 100))
    modes = termios.tcgetattr(terminal)
    process = subprocess.Popen(
        [*program, "alloc", "exec", "-job", job_id, "/bin/sh"],
        env=ENVIRONMENT | {"NOMAD_ADDR": url},
        stdin=terminal,
        stdout=terminal,
    )
    shows = watch_terminal(own)

    until(lambda: shows(b"# "))
    os.write(own, b"echo $NOMAD_TASK_NAME $(stty size); exit 7\r")
    until(lambda: shows(b"web 40 100\r\n"))
    assert (process.wait(60), termios.tcgetattr(terminal)) == (7, modes)


def story(directory):
    with running_cluster() as cluster, (directory / "ours.log").open("w") as log:
        (address,), url, client = (
            open_agents_ports(cluster),
            cluster.url,
            cluster.client,
        )
        Agent(directory, 1, address)
        flags = f"-address {url} -data-dir {directory}/ours -name ours -network-interface lo"
        command = [*OURS, "node", "agent", "-raw-exec", *flags.split()]
        subprocess.Popen(command, env=ENVIRONMENT, stdout=log, stderr=log)
        until(lambda: [one.status for one in client.nodes.list()] == ["ready"] * 2)
        restarts = BAD | {"CheckRestart": {"Limit": 1, "Grace": SECOND}}
        for node in NODES:
            client.jobs.register(job("good", node, GOOD))
            client.jobs.register(job("restarted", node, [restarts]))

        def judged(job_id, status):
            until(
                lambda: (one := client.jobs.deployment(job_id)) and one.status == status
            )
            (listed,) = client.jobs.allocations(job_id)
            return client.allocations.read(listed.id)

        def results(node):
            found = judged(f"good-{node}", "successful")
            route = f"/v1/client/allocation/{found.id}/checks"
            until(lambda: b"so it is" in ask(url, route)[1])
            text = ask(url, route)[1].decode().replace(node, "NODE")
            for port in found.allocated_resources.shared.ports:
                text = text.replace(f":{port.value}:", f":{port.label}:")
            by_name = {one["Check"]: one for one in json.loads(text).values()}
            accepts = ServiceCheck(
                name="accepts",
                type="tcp",
                on_update="require_healthy",
                interval=SECOND,
                timeout=20 * SECOND,
            )
            assert by_name["accepts"]["ID"] == check_id(found.id, "app", accepts)
            assert "Status of 4 Nomad Service" in nomad(
                url, "alloc", "checks", found.id
            )
            assert "Nomad Service Checks:" in nomad(url, "alloc", "status", found.id)
            return {
                name: one | {"ID": "", "Timestamp": 0} for name, one in by_name.items()
            }

        def events(job_id):
            kinds = ("Started", "Restart Signaled", "Restarting", "Not Restarting")
            found = judged(job_id, "failed").task_states["web"].events
            return [
                (
                    one.type,
                    one.display_message.partition(";")[0]
                    * ("Restarting" not in one.type),
                )
                for one in found
                if one.type in (*kinds, "Alloc Unhealthy")
            ]

        theirs, ours = map(results, NODES)
        assert ours == theirs, (ours, theirs)
        for node in NODES:
            for program in ((NOMAD,), OURS):
                use_a_shell(url, program, f"good-{node}")
        # In place, so that the short deadline does not depend on how fast a task starts.
        for node in NODES:
            client.jobs.register(job("good", node, [BAD], deadline_s=3))
        for kind in ("restarted", "good"):
            theirs, ours = (events(f"{kind}-{node}") for node in NODES)
            assert ours[-1][0] == "Alloc Unhealthy"
            # Nomad's agent may end a failed allocation before it has added that event.
            assert theirs == ours or (kind, theirs) == ("restarted", ours[:-1]), theirs


@pytest.mark.release
def test_checks_decide_health_alike_on_both_agents(tmp_path):
    play_in_box(story, tmp_path)
