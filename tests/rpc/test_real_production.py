"""The manual's production page, played word for word on five machines.

A block runs on the machines that its first line names, or else in the reader's one shell. Between
the blocks the story waits for what the text says to wait for, and looks at the cluster.
"""

import os
import re
import shutil
import ssl
import subprocess

import psutil
import pytest

from cluster.bench.nomad import ROOT
from nodestate.client import SyncClient
from nodestate.config.settings import environment_name
from tests.cluster.running import STEADY
from tests.rpc.box import play_in_box
from tests.rpc.machines import Network, missing_for_machines
from tests.waiting import until

PAGE = ROOT / "docs/operate/production.md"
SERVERS = ("10.0.0.1", "10.0.0.2", "10.0.0.3")
OUR_NODE, NOMADS_NODE = "10.0.0.4", "10.0.0.5"
RPC_PORT = 4648
START = "Start each server"
TOKEN = "nsjoin1.…"
EVERYWHERE = """nodestate job run -detach - <<'EOF'
job "%s" {
  type = "system"
  task "wait" {
    driver = "raw_exec"
    config {
      command = "/bin/sleep"
      args    = ["infinity"]
    }
  }
}
EOF"""
SETTINGS = {**STEADY, "heartbeat_ttl_s_min": 2.0, "heartbeat_grace_s": 120.0}
"""On a starved machine no leader and no node may be lost; agents soon notice the new servers."""
RETURN_S_MAX = 150
"""Nomad's agent may pause for a minute after a call has failed."""
_DONE = "-- done --"


@pytest.mark.story
def test_the_production_page_works_and_no_task_restarts_in_the_recovery(tmp_path):
    if missing := missing_for_machines():
        pytest.skip(missing)
    if not shutil.which("age-keygen"):
        pytest.skip("needs age")
    play_in_box(story, tmp_path)


class Reader:
    """Types the page's blocks; `unplayed` has those that are left."""

    def __init__(self, network, directory):
        self._network = network
        self.sections = {
            text.partition("\n")[0]: re.findall(r"```\w*\n(.*?)```", text, re.DOTALL)
            for text in PAGE.read_text(encoding="utf-8").split("\n## ")
        }
        self.unplayed = {one for blocks in self.sections.values() for one in blocks}
        self._token = TOKEN
        with (directory / "reader.log").open("ab") as log:
            self._shell = subprocess.Popen(
                ["bash", "-e", "-o", "pipefail"],
                env=network.environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                encoding="utf-8",
            )

    def play(self, *blocks):
        for block in blocks:
            self.unplayed.discard(block)
            where = re.match(r"# on (each server|[0-9.]+)(, until Ctrl-C)?\n", block)
            if where is None:
                printed = self.type(block)
                if said := re.search(r"# prints (.+)\n\Z", block):
                    assert printed.rstrip().endswith(said[1]), printed
                if token := re.search(r"nsjoin1\.\S+", printed):
                    self._token = token[0]
            elif where[2]:
                self._network.start(where[1], block.replace(TOKEN, self._token))
            else:
                for host in SERVERS if where[1] == "each server" else [where[1]]:
                    self._network.run(host, block)

    def type(self, commands):
        """Run commands in the reader's shell, and return what they printed."""
        script = f"{{\n{commands}\n}} </dev/null\nprintf '\\n%s\\n' '{_DONE}'"
        print(script, file=self._shell.stdin, flush=True)
        printed = ""
        while (line := self._shell.stdout.readline()) != f"{_DONE}\n":
            assert line, f"failed:\n{commands}\n{printed}"
            printed += line
        return printed


def task_processes():
    """Return the tasks' processes on all machines."""
    return {
        one.pid
        for one in psutil.process_iter(["cmdline"])
        if one.info["cmdline"] and one.info["cmdline"][-1] == "infinity"
    }


def story(directory):
    os.chdir(directory)
    settings = {environment_name(name): str(value) for name, value in SETTINGS.items()}
    network = Network(directory, settings)
    for host in (*SERVERS, OUR_NODE):
        network.boot(host)
    network.boot_for_nomad(NOMADS_NODE, SERVERS, RPC_PORT)
    reader = Reader(network, directory)
    page = reader.sections

    reader.play(*page["Write the cluster's folder"], *page[START])
    addresses, token = reader.type("echo $NODESTATE_ADDR $NODESTATE_TOKEN").split()
    tls = ssl.create_default_context(cafile="prod/nodestate-ca.pem")
    client = SyncClient(addresses.split(","), token=token, tls=tls)

    def has_three_voters():
        return [one.voter for one in client.operator.raft_configuration().servers] == [
            True
        ] * 3

    def running():
        """Return the node and the restarts of each running allocation."""
        return {
            one.id: (one.node_id, [task.restarts for task in one.task_states.values()])
            for one in client.allocations.list()
            if (one.desired_status, one.client_status) == ("run", "running")
        }

    until(has_three_voters)
    until(lambda: reader.type("nodestate server members || true").count("alive") == 3)
    reader.play(*page["Add nodes"])
    until(lambda: [one.status for one in client.nodes.list()] == ["ready"] * 2)
    reader.play(*page["Run a job that reads a secret"])
    # The page's job is on either node, and both agents are to read the secret.
    reader.type("nodestate job scale hello 2")
    until(lambda: len({node_id for node_id, _ in running().values()}) == 2)
    reader.type(EVERYWHERE % "before")
    until(lambda: len(running()) == len(task_processes()) == 4)
    allocations, processes = running(), task_processes()
    (first_key,) = client.variables.root_keys()

    reader.play(*page["Rotate the key, and back up"])
    for host in SERVERS:
        backups = network.path(host, "/var/lib/nodestate/backups")
        scheduled = until(lambda: list(backups.glob("*.snap")))  # noqa: B023  called at once
        reader.type(
            f"nodestate operator snapshot verify -identity backup.key {scheduled[0]}"
        )

    network.destroy(*SERVERS)
    importing, last = page["Recover from the loss of all servers"]
    reader.play(importing)
    for host in SERVERS:
        network.boot(host)
    reader.play(*page[START])
    until(has_three_voters)
    reader.play(last)

    assert reader.unplayed == set()
    keys = client.variables.root_keys()
    assert [
        one.state == "active" for one in keys if one.key_id == first_key.key_id
    ] == [False]
    # An agent that starts new work has heard from the new servers what it should run.
    reader.type(EVERYWHERE % "after")
    until(lambda: len(running()) == len(task_processes()) == 6, RETURN_S_MAX)
    assert running().items() > allocations.items()
    assert len(client.allocations.list()) == 6
    assert task_processes() > processes

    # The tasks' tokens still work: their templates follow the variable, by a restart.
    reader.type("nodestate var put -force nomad/jobs/hello password=changed")
    until(
        lambda: sum(restarts == [1] for _, restarts in running().values()) == 2,
        RETURN_S_MAX,
    )
    until(lambda: "changed" in reader.type("nodestate alloc logs -job hello || true"))
