"""Tests that no task restarts when an agent of 0.3.0 is upgraded, and it and its
servers are killed.

The tasks are processes, containers, and containers on a bridge network, with templates and checks.
Set `STORM_KILLS=100` for a longer run, or `STORM_SEED` for a different one.
"""

import itertools
import os
import random
import subprocess
import sys
import time
from pathlib import Path

import pytest

import nodestate
from nodestate.client import SyncClient
from nodestate.local.processes import ServerProcess, lay_out
from tests.agents.hosts import processes_in, script
from tests.releases import unpack_release
from tests.server.rpc.box import WAIT_S_MAX
from tests.server.rpc.docker import INFRA_IMAGE, PROGRAMS, Docker
from tests.server.rpc.test_docker_on_both_agents import container
from tests.server.rpc.test_real_site import visit
from tests.server.rpc.test_real_stories import SECOND, job
from tests.waiting import DEADLINE_S, until

KILLS = int(os.environ.get("STORM_KILLS", "6"))
SEED = int(os.environ.get("STORM_SEED", "1"))
SERVER_COUNT = 3 if KILLS > 6 else 1
KINDS = ("process", "container", "bridged")
RELEASE = "b7e7e3b"
OLD_VERSION = "0.3.0+released"
# Each run of a task leaves a line in a host volume, which outlasts the allocation's files.
BEGINNING = "echo $NOMAD_ALLOC_ID >>$NOTES/runs; "
SERVING = """
busybox httpd -f -p $NOMAD_PORT_http -h $NOMAD_TASK_DIR &
n=0; while :; do echo $n; n=$((n + 1)); sleep 0.5; done
"""
AWAITING = (
    "echo before; until [ -e $NOTES/end ]; do sleep 0.1; done; echo after; exit 7"
)
FAILING_TWICE = """
[ -e $NOMAD_TASK_DIR/ran ] || { touch $NOMAD_TASK_DIR/ran; exit 5; }
echo again; until [ -e $NOTES/fail ]; do sleep 0.1; done; exit 6
"""
WAIT = {"Min": SECOND // 100, "Max": SECOND}
TEMPLATES = [
    {
        "EmbeddedTmpl": 'FIXED={{ (nomadVar "nomad/jobs").fixed }}',
        "DestPath": "secrets/env",
        "Envvars": True,
        "ChangeMode": "restart",
        "Splay": 1,
        "Wait": WAIT,
    },
    {
        "EmbeddedTmpl": '{{ (nomadVar "nomad/jobs").page }}',
        "DestPath": "local/index.html",
        "ChangeMode": "noop",
        "Wait": WAIT,
    },
]
CHECK = {"Type": "http", "Path": "/", "Interval": SECOND, "Timeout": 30 * SECOND}
SERVICE = {"Name": "web", "Provider": "nomad", "PortLabel": "http", "Checks": [CHECK]}


class Machine:
    """One node, the agents that follow each other on it, and its servers."""

    def __init__(self, directory):
        self.directory, self.docker = directory, Docker(directory)
        self.data, self.notes = directory / "node", directory / "notes"
        self.log = directory / "agent.log"
        self.notes.mkdir()
        self.docker.import_infra_image()
        # However slow this machine is, the node is never away for too long.
        settings = {"heartbeat_grace_s": 3600}
        files = lay_out(directory, count=SERVER_COUNT, settings=settings)
        self.servers = [ServerProcess(one) for one in files]
        for server in self.servers:
            server.start()
        self.addresses = ",".join(one.url for one in files)
        self.client = SyncClient(self.addresses)

    def start_agent(self, **environment):
        command = [sys.executable, "-m", "nodestate", "node", "agent", "-keep-tasks"]
        command += ["-raw-exec", "-docker", f"-docker-infra-image={INFRA_IMAGE}"]
        command += [f"-data-dir={self.data}", f"-host-volume=notes={self.notes}"]
        command += [f"-address={self.addresses}", "-network-interface=lo", "-cpu=4000"]
        environment |= {
            "DOCKER_HOST": self.docker.endpoint,
            "PATH": f"{PROGRAMS}/bin:{os.defpath}",
        }
        with self.log.open("ab") as log:
            self._log_start = log.tell()
            self.agent = subprocess.Popen(
                command, cwd=self.directory, env=environment, stdout=log, stderr=log
            )

    def is_registered(self):
        assert self.agent.poll() is None
        return b"node registered" in self.log.read_bytes()[self._log_start :]

    def submit(self, id_, kind, text, job_type="batch", *, has_history=False):
        group = {"RestartPolicy": {"Attempts": 0, "Mode": "fail"}, "Networks": [{}]}
        if kind == "process":
            task = script(BEGINNING + text) | {"Env": {"NOTES": str(self.notes)}}
            task |= {key: container("", "")[key] for key in ("Resources", "LogConfig")}
        else:
            task = container("web", BEGINNING + text, init=True)
            task["Env"] = {"NOTES": "/notes"}
            task["Resources"]["MemoryMB"] = 32
            task["VolumeMounts"] = [{"Volume": "v", "Destination": "/notes"}]
            group["Volumes"] = {"v": {"Name": "v", "Type": "host", "Source": "notes"}}
        (network,) = group["Networks"]
        if kind == "bridged":
            network["Mode"] = "bridge"
        if job_type == "batch":
            group["ReschedulePolicy"] = {"Attempts": 0, "Unlimited": False}
        else:
            network["DynamicPorts"] = [{"Label": "http"}]
            group["Services"] = [SERVICE]
            if kind == "container":
                task["Config"]["ports"] = ["http"]
        tasks = [task | {"Templates": TEMPLATES}]
        if has_history:
            group["RestartPolicy"] |= {"Attempts": 1, "Delay": 10**6}
            first = {"Name": "first", "Lifecycle": {"Hook": "prestart"}}
            first["Config"] = task["Config"] | {"args": ["-c", BEGINNING]}
            tasks.append(task | first)
        described = job(id_, *tasks, kind=job_type, **group)
        until(lambda: self.client.jobs.register(described))

    def allocations(self, prefix, status, count):
        """Return those of the jobs that begin so, once all have this status."""

        def found():
            listed = self.client.allocations.list()
            listed = [one for one in listed if one.job_id.startswith(prefix)]
            return [one.client_status for one in listed] == [status] * count and listed

        return until(found, DEADLINE_S + count)

    def output(self, one):
        path = self.data / "alloc" / one.id / "alloc/logs/web.stdout.0"
        lines = path.read_text().split() if path.exists() else []
        # An agent that is killed while it copies a container's lines may repeat them.
        return lines if one.job_id.endswith("process") else list(dict.fromkeys(lines))

    def check_services(self, page):
        """Wait until templates, checks and logs are seen to go on."""
        client, items = self.client, {"fixed": "always", "page": page}
        until(lambda: client.variables.put("nomad/jobs", items))
        running = self.allocations("web", "running", len(KINDS))
        line_counts = [len(self.output(one)) for one in running]

        def pages():
            listed = client.services.read("web")
            return [visit(f"http://{one.address}:{one.port}") for one in listed]

        def goes_on(one, line_count):
            checks = [each.status for each in client.tasks.checks(one.id).values()]
            return checks == ["success"] and len(self.output(one)) > line_count

        until(lambda: pages() == [page] * len(KINDS))
        until(lambda: all(map(goes_on, running, line_counts, strict=False)))


def exit_codes(allocation):
    return {
        name: [one.exit_code for one in state.events if one.type == "Terminated"]
        for name, state in allocation.task_states.items()
    }


def upgrade(machine, old):
    """Remove the running agent's installation, as pip does, and start the next agent."""
    client = machine.client
    for kind in KINDS:
        machine.submit(f"ending-{kind}", kind, AWAITING)
        machine.submit(f"worn-{kind}", kind, FAILING_TWICE, has_history=True)
    worn = machine.allocations("worn", "running", len(KINDS))
    until(lambda: all(machine.output(one) == ["again"] for one in worn))
    ending = machine.allocations("ending", "running", len(KINDS))
    until(lambda: all(machine.output(one) == ["before"] for one in ending))
    node_id = ending[0].node_id
    assert client.nodes.read(node_id).attributes["nodestate.version"] == OLD_VERSION

    old.rename(old.with_name("removed"))
    machine.agent.terminate()
    assert machine.agent.wait(WAIT_S_MAX) == 0
    (machine.notes / "end").touch()
    until(
        lambda: not any(processes_in(machine.data / "alloc" / one.id) for one in ending)
    )
    names = ("ps", "--format", "{{.Names}}")
    until(
        lambda: not any(f"web-{one.id}" in machine.docker.run(*names) for one in ending)
    )
    machine.start_agent()

    for one in machine.allocations("ending", "failed", len(KINDS)):
        assert exit_codes(one) == {"web": [7]}
        assert machine.output(one) == ["before", "after"]
    version = client.nodes.read(node_id).attributes["nodestate.version"]
    assert version == nodestate.__version__

    (machine.notes / "fail").touch()  # the one restart was used up under the old agent
    for one in machine.allocations("worn", "failed", len(KINDS)):
        assert exit_codes(one) == {"first": [0], "web": [5, 6]}


def storm(machine):
    chance = random.Random(SEED)
    for number, kind in zip(range(KILLS), itertools.cycle(KINDS)):
        if chance.random() < 0.75:  # the other kills fall into the agent's own start
            until(machine.is_registered)
        # Kills fall into the starts of these, and their ends between agents.
        machine.submit(f"once{number}-{kind}", kind, "echo $FIXED; sleep 1")
        time.sleep(chance.uniform(0, 2))
        if number % 4 == 1:
            server = chance.choice(machine.servers)
            server.kill()
            server.start()
        else:
            assert machine.agent.poll() is None
            machine.agent.kill()
            machine.agent.wait()
            machine.start_agent()
    for one in machine.allocations("once", "complete", KILLS):
        if (machine.data / "alloc" / one.id).exists():  # the agent keeps only so many
            assert machine.output(one) == ["always"], one.job_id


def no_task_restarts(directory):
    machine, old = Machine(directory), Path(os.environ["OLD_CODE"])
    client = machine.client
    with (old / "nodestate/__init__.py").open("a") as file:
        file.write(f"__version__ = {OLD_VERSION!r}\n")
    machine.start_agent(PYTHONPATH=str(old))
    for kind, job_type in zip(KINDS, ("system", "service", "service"), strict=True):
        machine.submit(f"web-{kind}", kind, SERVING, job_type)
    machine.check_services("first")

    upgrade(machine, old)
    machine.check_services("upgraded")
    storm(machine)
    machine.check_services("stormed")

    listed = client.allocations.list()
    worn = [one for one in listed if one.job_id.startswith("worn")]
    for one in listed:
        restarts = int(one in worn)
        state = one.task_states["web"]
        events = [event.type for event in state.events]
        assert (events.count("Started"), state.restarts) == (1 + restarts, restarts), (
            one.job_id,
            events,
        )
    runs = (machine.notes / "runs").read_text().split()
    assert sorted(runs) == sorted(one.id for one in (*listed, *worn, *worn))
    for one in machine.allocations("web", "running", len(KINDS)):
        lines = machine.output(one)
        assert lines == [str(number) for number in range(len(lines))], one.job_id

    for kind in KINDS:
        until(lambda kind=kind: client.jobs.stop(f"web-{kind}"))
    machine.allocations("web", "complete", len(KINDS))
    later = (machine.notes / "runs").read_text().split()[len(runs) :]
    assert not {*later} & {*runs}
    until(lambda: not list(machine.data.glob("kept/*/*")))
    until(lambda: not machine.docker.run("ps", "--all", "--quiet"))
    until(lambda: not processes_in(machine.data))
    assert "Traceback" not in machine.log.read_text()


@pytest.mark.release
def test_no_task_restarts_in_an_upgrade_and_a_storm_of_kills(
    play_with_docker, tmp_path, monkeypatch
):
    unpack_release(RELEASE, tmp_path / "old")  # outside the box, since it may skip
    monkeypatch.setenv("OLD_CODE", str(tmp_path / "old"))
    play_with_docker(no_task_restarts, wait_s_max=600 + 10 * KILLS)
