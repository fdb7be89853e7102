"""`job restart` waits for real tasks and checks, on Nomad's agent and on nodestate's."""

import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster.bench.nomad import ENVIRONMENT
from nodestate.testing import running_cluster
from tests.server.rpc.box import Agent, open_agents_ports, play_in_box
from tests.server.rpc.test_real_checks import NODES, OURS, SECOND
from tests.waiting import until

SERVER = """
import os, signal, socket, sys, time
signal.signal(signal.SIGINT, signal.SIG_DFL)
if os.path.exists(sys.argv[1]):
    sys.exit(7)
time.sleep(1)  # a slow start, during which the check's last result is still a success
listener = socket.create_server(("127.0.0.1", int(os.environ["NOMAD_PORT_http"])))
while True:
    listener.accept()[0].close()
"""


def job(node, broken):
    task = {"Driver": "raw_exec", "Resources": {"CPU": 50, "MemoryMB": 32}}
    server = {"command": sys.executable, "args": ["-S", "-c", SERVER, str(broken)]}
    check = {"Type": "tcp", "Interval": SECOND, "Timeout": 20 * SECOND}
    service = {"Name": "web", "Provider": "nomad", "PortLabel": "http"}
    before = {"Config": {"command": "/bin/true"}, "Lifecycle": {"Hook": "prestart"}}
    group = {
        "Name": "app",
        "Count": 2,
        "Networks": [{"DynamicPorts": [{"Label": "http"}]}],
        "Update": {"MinHealthyTime": 1, "MaxParallel": 2},
        "RestartPolicy": {"Attempts": 0, "Mode": "fail"},
        "ReschedulePolicy": {"Attempts": 0, "Unlimited": False},
        "EphemeralDisk": {"SizeMB": 300},
        "Services": [service | {"Checks": [check]}],
        "Tasks": [
            task | {"Name": "web", "Config": server},
            task | {"Name": "init", **before},
        ],
    }
    rule = {"LTarget": "${node.unique.name}", "Operand": "=", "RTarget": node}
    return {"ID": node, "Constraints": [rule], "TaskGroups": [group]}


def play_on(node, cluster, directory):
    client, broken = cluster.client, directory / f"{node}-broken"
    client.jobs.register(job(node, broken))
    until(lambda: (one := client.jobs.deployment(node)) and one.status == "successful")

    def restart(*flags):
        """Return the run, and how often each allocation that listens now was restarted."""
        words = [*OURS, "job", "restart", f"-address={cluster.url}", *flags, node]
        ran = subprocess.run(words, capture_output=True, check=False, text=True)
        sys.stderr.write(ran.stdout + ran.stderr)
        counts = []
        for stub in client.jobs.allocations(node):
            if (stub.desired_status, stub.client_status) == ("run", "running"):
                (port,) = client.allocations.read(
                    stub.id
                ).allocated_resources.shared.ports
                socket.create_connection(("127.0.0.1", port.value)).close()
                counts.append(stub.task_states["web"].restarts)
        return ran.returncode, counts

    assert restart() == (0, [1, 1])
    assert restart("-all-tasks", "-batch-size=2") == (0, [2, 2])
    assert restart("-reschedule", "-batch-size=100%") == (0, [0, 0])
    broken.touch()
    assert restart("-yes") == (1, [0])


def story(directory):
    with running_cluster() as cluster, (directory / "ours.log").open("w") as log:
        (address,) = open_agents_ports(cluster)
        Agent(directory, 1, address)
        flags = f"-address {cluster.url} -data-dir {directory}/ours -name ours"
        command = [*OURS, "node", "agent", "-raw-exec", "-network-interface=lo"]
        subprocess.Popen(
            [*command, *flags.split()], env=ENVIRONMENT, stdout=log, stderr=log
        )
        until(
            lambda: [one.status for one in cluster.client.nodes.list()] == ["ready"] * 2
        )
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda node: play_on(node, cluster, directory), NODES))


@pytest.mark.release
def test_a_restart_waits_for_health_on_both_agents(tmp_path):
    play_in_box(story, tmp_path)
