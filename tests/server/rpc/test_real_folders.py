"""Tests that three servers and both agents run from the folders that `cluster`
writes, and recover.
"""

import os
import shutil
import subprocess
import sys

import psutil
import pyrage
import pytest

from cluster.bench.nomad import AGENT_CONFIGURATION, ENVIRONMENT, FIRST_TASK_PORT, NOMAD
from nodestate.config.settings import environment_name
from tests.cluster.running import STEADY
from tests.server.rpc.box import play_in_box
from tests.waiting import until

JOB = """
job "%s" {
  task "wait" {
    driver = "raw_exec"
    config {
      command = "/bin/sh"
      args    = ["-c", "exec sleep infinity $(cat secrets/number)"]
    }
    template {
      destination = "secrets/number"
      data        = "{{ with nomadVar `nomad/jobs` }}{{ .number }}{{ end }}"
    }
  }
}
"""
SETTINGS = {**STEADY, "heartbeat_ttl_s_min": 2.0, "heartbeat_grace_s": 120.0}
RETURN_S_MAX = 150
"""Nomad's agent may pause for a minute after a call has failed."""


@pytest.mark.release
def test_nomads_agent_and_command_line_work_with_the_folders(tmp_path):
    play_in_box(story, tmp_path)


def tasks_with(number):
    """Return the processes of the tasks that have read this number from the variable."""
    return {
        one.pid
        for one in psutil.process_iter(["cmdline"])
        if one.info["cmdline"] == ["sleep", "infinity", str(number)]
    }


def story(directory):
    """The box has all ports and loopback addresses to itself, and ends every process."""
    ours = (sys.executable, "-m", "nodestate")
    os.chdir(directory)

    def start(name, *words):
        with (directory / f"{name}.log").open("ab") as log:
            return subprocess.Popen(words, env=ENVIRONMENT, stdout=log, stderr=log)

    def cluster(words):
        subprocess.run([*ours, "cluster", *words.split()], check=True)

    def as_admin(*words):
        script = '. prod/admin.env; exec "$@"'
        return subprocess.run(
            ["/bin/sh", "-c", script, "sh", *words],
            env=ENVIRONMENT,
            stdout=subprocess.PIPE,
            text=True,
            check=False,
        ).stdout

    def start_servers():
        settings = [f"{environment_name(k)}={v}" for k, v in SETTINGS.items()]
        agent = ("env", *settings, *ours, "agent", "-config")
        started = [start(f"s{n}", *agent, f"prod/s{n}/server.toml") for n in (1, 2, 3)]
        until(lambda: as_admin(*ours, "server", "members").count("alive") == 3)
        return started

    def run_job(name):
        (directory / "job.hcl").write_text(JOB % name)
        assert as_admin(NOMAD, "job", "run", "-detach", "job.hcl")

    servers = " ".join(f"-server s{n}=127.0.0.{n + 1}" for n in (1, 2, 3))
    cluster(f"init -out prod {servers}")
    cluster("nomad-agent -dir prod -name node1 -raw-exec")
    cluster("renew -dir prod")
    processes = start_servers()
    until(lambda: "management" in as_admin(NOMAD, "acl", "token", "self"))

    written = directory / "prod/node1/client.hcl"
    written.write_text(written.read_text().replace("/etc/nomad.d", str(written.parent)))
    # Only what keeps the agent in its box; the servers and TLS are the folder's.
    boxed = AGENT_CONFIGURATION.replace('servers = ["{server}"]', "").format(
        name="node1",
        directory=directory / "node1",
        port=4700,
        first_port=FIRST_TASK_PORT,
        last_port=FIRST_TASK_PORT + 499,
        **dict.fromkeys(("client", "more", "denied"), ""),
        drivers="raw_exec",
    )
    (directory / "box.hcl").write_text(boxed)
    start("node1", NOMAD, "agent", f"-config={written}", "-config=box.hcl")

    until(lambda: "ready" in as_admin(NOMAD, "node", "status"))

    token = as_admin(*ours, "node", "join-token", "create", "-quiet").strip()
    flags = "-address=https://127.0.0.3:4646 -data-dir=node2 -network-interface=lo"
    start("node2", *ours, "node", "agent", *flags.split(), f"-join={token}")

    until(lambda: as_admin(*ours, "node", "status").count("ready") == 2)

    # Only Nomad's agent has a driver. Its task outlives the loss of all servers.
    as_admin(NOMAD, "var", "put", "nomad/jobs", "number=1")
    run_job("before")
    before = until(lambda: tasks_with(1))
    key = pyrage.x25519.Identity.generate()
    (directory / "key").write_text(str(key))
    operator = (*ours, "operator")
    as_admin(*operator, "snapshot", "save", f"-public-key={key.to_public()}", "snap")
    for number, process in enumerate(processes, 1):
        process.kill()
        process.wait()
        shutil.rmtree(f"prod/s{number}/data")
    as_admin(
        *operator, "import", "-config=prod/s1/server.toml", "-identity=key", "snap"
    )
    start_servers()
    run_job("after")
    until(lambda: tasks_with(1) > before, RETURN_S_MAX)

    # The task's token still works: its template follows the variable, by a restart.
    as_admin(NOMAD, "var", "put", "-force", "nomad/jobs", "number=2")
    until(lambda: len(tasks_with(2)) == 2, RETURN_S_MAX)
