"""Three servers and both agents run from the folders that `cluster` writes."""

import os
import subprocess
import sys

import pytest

from cluster.bench.nomad import AGENT_CONFIGURATION, ENVIRONMENT, FIRST_TASK_PORT, NOMAD
from tests.rpc.box import play_in_box
from tests.waiting import until


@pytest.mark.story
def test_nomads_agent_and_command_line_work_with_the_folders(tmp_path):
    play_in_box(story, tmp_path)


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

    servers = " ".join(f"-server s{n}=127.0.0.{n + 1}" for n in (1, 2, 3))
    cluster(f"init -out prod {servers}")
    cluster("nomad-agent -dir prod -name node1")
    cluster("renew -dir prod")
    for name in ("s1", "s2", "s3"):
        start(name, *ours, "agent", "-config", f"prod/{name}/server.toml")
    until(lambda: "management" in as_admin(NOMAD, "acl", "token", "self"))
    until(lambda: as_admin(*ours, "server", "members").count("alive") == 3)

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
