"""Tests the manual's production guides by following them word for word on machines
with a real systemd.

The test runs the blocks of the setup guide, and the blocks of later guides that say
`not run: needs machines`. A block runs on the machines that its first line names, or else in the
reader's one shell, on a machine of its own. Between blocks the test waits for what the text says to
wait for, and checks the cluster. It fills in only a join token, and the servers' names after a
replacement. The machines have the program already, and `pip` is the only stand-in.
"""

import json
import re
import shlex
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from nodestate.agents.host.local import OPEN_FILES
from nodestate.config.settings import environment_name
from tests.cluster.running import STEADY
from tests.machines.network import ROOT, private_network
from tests.waiting import DEADLINE_S, read_until, until

GUIDES = ROOT / "docs/operate"
TOKEN = "nsjoin1.…"
SETTINGS = {**STEADY, "heartbeat_ttl_s_min": 2.0, "heartbeat_grace_s": 120.0}
"""On a starved machine no leader and no node may be lost; agents soon notice new servers."""
STORY_S_MAX = 1800
PROGRAMS = ("curl", "pgrep")
NEXT_VERSION = "99.0.0"
PIP = f"""#!/bin/sh -e
cd /opt/nodestate/lib/*/site-packages
cp -a nodestate new
sed -i 's/^__version__ = .*/__version__ = "{NEXT_VERSION}"/' new/__init__.py
rm -r nodestate
mv new nodestate
"""
FLUSHING_JOB = """nodestate job run -detach - <<'EOF'
job "%s" {
  type = "%s"
  constraint {
    attribute = "${node.unique.name}"
    regexp    = "%s"
  }
  task "flush" {
    driver       = "raw_exec"
    kill_signal  = "SIGUSR1"
    kill_timeout = "30s"
    config {
      command = "/bin/sh"
      args    = ["-c", <<-END
        echo $NOMAD_JOB_ID > secrets/job
        trap 'sleep 1 && cat secrets/job >> ~/flushed; exit' USR1
        sleep infinity & wait
        END
      ]
    }
  }
}
EOF"""
COUNTING_JOB = """nodestate job run -detach - <<'EOF'
job "%s" {
  type = "%s"
  group "count" {
    ephemeral_disk { sticky = %s }
    task "count" {
      driver = "raw_exec"
      config {
        command = "/bin/sh"
        args    = ["-c", <<-END
          echo start >> $NOMAD_ALLOC_DIR/data/n
          trap 'exit 0' INT
          until [ -e ~/finish ]; do sleep 1; done
          END
        ]
      }
    }
  }
}
EOF"""
NODE_FILE = "/var/lib/nodestate-node/node.json"
_BLOCK = re.compile(r"(?<!-->\n)```sh\n(.*?)```", re.DOTALL)
_MARKED_BLOCK = re.compile(r"needs machines -->\n```sh\n(.*?)```", re.DOTALL)
_DONE = "-- done --"


@pytest.mark.release
@pytest.mark.timeout(STORY_S_MAX + DEADLINE_S)
def test_the_production_guides_work_and_only_a_reboot_stops_tasks():
    if not all(shutil.which(one, path="/usr/bin") for one in PROGRAMS):
        pytest.skip(f"needs {', '.join(PROGRAMS)} in /usr/bin")
    with private_network() as network:
        (own,) = network.boot(reader="10.0.0.100")
        with subprocess.Popen(
            own.command(f"exec timeout {STORY_S_MAX} bash -e -o pipefail"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            encoding="utf-8",
        ) as shell:
            reader = Reader(network, shell)
            try:
                for chapter in CHAPTERS:
                    chapter(reader)
            finally:
                shell.kill()

    assert not any(reader.unplayed.values())


def test_the_production_story_names_each_guide_heading_that_has_code_blocks():
    """The story itself finds a forgotten block only at its end, in the tests of a release."""
    story = Path(__file__).read_text(encoding="utf-8")

    assert [one for one in blocks_by_heading() if f'"{one}"' not in story] == []


def blocks_by_heading():
    found = {}
    for page in sorted(GUIDES.glob("*.md")):
        block = _BLOCK if page.stem == "production" else _MARKED_BLOCK
        for text in re.split(r"\n##+ ", page.read_text(encoding="utf-8")):
            if blocks := block.findall(text):
                heading = text.partition("\n")[0]
                assert heading not in found
                found[heading] = blocks
    return found


class Reader:
    """Types the guides' blocks; `unplayed` has those that are left, by heading."""

    def __init__(self, network, shell):
        self.network = network
        self.unplayed = blocks_by_heading()
        self._shell = shell

    def each(self, kind):
        machines = self.network.machines.values()
        return [one for one in machines if one.name.startswith(kind)]

    def put_in(self, heading, example, own):
        """Replace an example in the blocks that are left under a heading."""
        blocks = self.unplayed[heading]
        assert any(example in one for one in blocks)
        blocks[:] = (one.replace(example, own) for one in blocks)

    def play(self, heading, *, exits=0):
        """Play the next block under a heading, and return what it printed."""
        block = self.unplayed[heading].pop(0)
        if where := re.match(r"# on (?:each (\w+)|([0-9.]+))", block):
            kind, address = where.groups()
            machines = self.each(kind) if kind else [self.network.machines[address]]
            with ThreadPoolExecutor() as pool:
                return "".join(pool.map(lambda x: x.run(block, exits=exits), machines))
        printed = self.type(block)
        if said := re.search(r"# prints (.+)\n\Z", block):
            assert printed.rstrip().endswith(said[1]), printed
        return printed

    def type(self, commands):
        """Run commands in the reader's shell, and return what they printed."""
        script = f"{{\n{commands}\n}} </dev/null\nprintf '\\n%s\\n' '{_DONE}'"
        print(script, file=self._shell.stdin, flush=True)
        printed = ""
        while (line := self._shell.stdout.readline()) != f"{_DONE}\n":
            assert line, f"failed:\n{commands}\n{printed}"
            printed += line
        return printed

    def get(self, path):
        """Read from the API as soon as it answers; curl starts much faster than nodestate."""
        curl = 'curl -sf --cacert "$NOMAD_CACERT" -H "X-Nomad-Token: $NOMAD_TOKEN"'
        command = f'{curl} "$NOMAD_ADDR/v1/{path}" || true'
        return json.loads(until(lambda: self.type(command).strip()))

    def node(self, name):
        (listed,) = (one for one in self.get("nodes") if one["Name"] == name)
        return self.get(f"node/{listed['ID']}")

    def boot_servers(self, *numbers):
        lines = [f"Environment={environment_name(k)}={v}" for k, v in SETTINGS.items()]
        for one in self.network.boot(**{f"server{n}": f"10.0.0.{n}" for n in numbers}):
            folder = one.path("/etc/systemd/system/nodestate.service.d")
            folder.mkdir()
            (folder / "steady.conf").write_text("\n".join(["[Service]", *lines, ""]))

    def wait_for_voters(self, *numbers):
        read_until(
            lambda: self.get("operator/raft/configuration")["Servers"],
            lambda servers: (
                {one["ID"]: one["Voter"] for one in servers}
                == {f"server{n}": True for n in numbers}
            ),
        )

    def wait_for_health(self):
        until(lambda: self.get("operator/autopilot/health")["Healthy"])

    def running(self):
        """Return how often the task of each running allocation has restarted."""
        return {
            one["ID"]: sum(task["Restarts"] for task in one["TaskStates"].values())
            for one in self.get("allocations")
            if (one["DesiredStatus"], one["ClientStatus"]) == ("run", "running")
        }

    def processes(self):
        return {
            (node.name, pid)
            for node in self.each("node")
            for pid in node.run("pgrep -fx 'sleep infinity' || [ $? = 1 ]").split()
        }

    def tasks(self, count):
        """Wait for that many tasks, and return their allocations, restarts and processes."""
        running = read_until(self.running, lambda found: len(found) == count)
        processes = read_until(self.processes, lambda found: len(found) == count)
        return running.items() | processes


def start_servers(reader):
    reader.boot_servers(1, 2, 3)
    printed = reader.play("Write the cluster's folder")
    assert "  nodestate server install server1\n" in printed
    assert "If server1 is a copy, delete it" in reader.play("Start each server")
    reader.wait_for_voters(1, 2, 3)

    first, _, last = reader.each("server")
    security = first.run("systemd-analyze security nodestate")
    assert float(re.search(r"exposure level .*: ([0-9.]+)", security)[1]) < 3

    last.run("systemctl restart nodestate; systemctl reload nodestate")
    until(lambda: "certificates reloaded" in last.run("journalctl -u nodestate"))
    state = last.run("systemctl show -p ActiveState,NRestarts nodestate")
    assert set(state.split()) == {"ActiveState=active", "NRestarts=0"}
    until(lambda: reader.type("nodestate server members || true").count("alive") == 3)


def join(reader, heading):
    """Create a token, and install nodes by the line that comes with it. Return the token."""
    printed = reader.play(heading)
    token = re.search(r"nsjoin1\.\S+", printed)[0]
    reader.put_in(heading, TOKEN, token)
    (block,) = reader.unplayed[heading]
    assert " ".join(shlex.split(block.replace("\\\n", ""), comments=True)) in printed
    reader.play(heading)
    return token


def add_nodes(reader):
    nodes = reader.network.boot(node1="10.0.0.11", node2="10.0.0.12")

    token = join(reader, "Add nodes")

    assert [one["Status"] for one in reader.get("nodes")] == ["ready"] * 2
    secret = token.split(".")[-1]
    for node in nodes:
        places = "/etc /root /run /tmp /var"
        assert not node.run(f"grep -rlsF -e {secret} {places}", exits=None)
        assert secret not in node.run("journalctl -o export")


def add_and_uninstall_a_node(reader):
    (node,) = reader.network.boot(node3="10.0.0.13")

    join(reader, "nodestate's agent")

    assert reader.node("node3")["Status"] == "ready"
    node.run("nodestate node uninstall")
    assert node.path(NODE_FILE).exists()
    reader.type("nodestate node purge -yes node3")
    reader.network.destroy(node.address)


def run_jobs(reader):
    reader.play("Run a job that reads a secret")
    reader.type(FLUSHING_JOB % ("everywhere", "system", "node"))
    reader.type(FLUSHING_JOB % ("pinned", "service", "node1"))
    reader.tasks(4)

    node, _ = reader.each("node")
    assert set(node.run("ps -o user:20= -C sleep").split()) == {"nodestate-task"}
    assert "nsjoin1" not in node.run("ps eww -C sleep")
    limits = node.run("systemctl show -p LimitNOFILE,TasksMax nodestate-node")
    assert set(limits.split()) == {f"LimitNOFILE={OPEN_FILES}", "TasksMax=infinity"}
    assert "secret" in node.run(f"cat {NODE_FILE}").lower()
    for path in (NODE_FILE, "/etc/nodestate/node.toml"):
        said = reader.type(f"nodestate alloc exec -job pinned cat {path} 2>&1 || true")
        assert f"{path}: Permission denied" in said
    assert "pinned" in node.run("journalctl -u nodestate-node")


def use_self(reader):
    """On a node, `-self` needs no address, and root reads without a token."""
    _, node = reader.each("node")
    token = reader.type("echo $NODESTATE_TOKEN").strip()
    as_admin = f"NODESTATE_TOKEN={token} nodestate node"

    assert "403" in node.run("! nodestate node eligibility -self -disable")
    assert "node2" in node.run("nodestate node status -self")
    assert "as root" in node.run("! runuser -u nobody -- nodestate node status -self")
    node.run(f"{as_admin} eligibility -self -disable")
    assert reader.node("node2")["SchedulingEligibility"] == "ineligible"
    node.run(f"{as_admin} drain -self -disable")
    assert reader.node("node2")["SchedulingEligibility"] == "eligible"


def restart_and_upgrade(reader):
    tasks = reader.tasks(4)

    reader.play("Change or restart an agent")
    assert reader.node("node1")["Meta"]["rack"] == "r1"
    assert reader.tasks(4) == tasks

    for machine in (reader.each("server")[0], *reader.each("node")):
        machine.path("/opt/nodestate/bin/pip").write_text(PIP)
        machine.path("/opt/nodestate/bin/pip").chmod(0o755)
    reader.wait_for_health()
    reader.play("Upgrade servers")
    reader.play("Upgrade servers")
    until(lambda: NEXT_VERSION in reader.type("nodestate server members || true"))
    reader.wait_for_health()

    reader.play("Upgrade agents")
    upgraded = reader.node("node1")
    assert upgraded["Attributes"]["nodestate.version"] == NEXT_VERSION
    assert upgraded["Meta"]["rack"] == "r1"
    until(
        lambda: "up" in reader.type("nodestate alloc exec -job pinned echo up || true")
    )
    assert reader.tasks(4) == tasks
    for node in reader.each("node"):
        assert "left-over process" not in node.run("journalctl -u nodestate-node")


def reboot(reader, node):
    reader.play("Reboot a node", exits=None)  # the connection may be cut
    node.wait_for_boot()
    until(lambda: reader.node("node1")["SchedulingEligibility"] == "eligible")


def starts(reader, job):
    """Return how often a counting job has started in the directory that it has now."""
    said = reader.type(f"nodestate alloc exec -job {job} cat ../alloc/data/n || true")
    return said.split().count("start")


def reboot_without_a_spare_node(reader):
    node, _ = reader.each("node")
    rebooting, starting_first = reader.unplayed["Reboot a node"]
    reader.unplayed["Reboot a node"] = [rebooting, starting_first, rebooting]
    reader.type("nodestate node eligibility -disable node2")
    reader.type(COUNTING_JOB % ("ledger", "service", "true"))
    reader.type(COUNTING_JOB % ("report", "batch", "false"))
    running = read_until(reader.running, lambda found: len(found) == 6)
    until(lambda: starts(reader, "ledger") == starts(reader, "report") == 1)

    reboot(reader, node)

    assert node.run("cat ~nodestate-task/flushed") == "pinned\neverywhere\n"
    until(lambda: starts(reader, "ledger") == starts(reader, "report") == 2)
    read_until(reader.running, lambda found: found.keys() == running.keys())
    assert {one["ID"] for one in reader.get("allocations")} == running.keys()


def reboot_beside_a_spare_node(reader):
    node, spare = reader.each("node")
    reader.type("nodestate node eligibility -enable node2")
    reader.play("Reboot a node")
    assert "start_first = true" in node.run("cat /etc/nodestate/node.toml")
    node.run("nodestate node install -drain-on-shutdown 3s -reboot-wait 30m")

    reboot(reader, node)

    until(lambda: starts(reader, "ledger") == 3)
    (ledger,) = reader.get("job/ledger/allocations")
    assert ledger["NodeName"] == "node1"
    spare.run("touch ~nodestate-task/finish")
    until(lambda: reader.get("job/report")["Status"] == "dead")
    ends = {
        one["NodeName"]: one["ClientStatus"]
        for one in reader.get("job/report/allocations")
    }
    assert ends["node1"] != ends["node2"] == "complete"
    reader.type(
        "for job in ledger report; do nodestate job stop -detach -purge $job; done"
    )
    reader.tasks(4)


def change_settings(reader):
    reader.type("""sed -i '1i datacenter = "fra1"' prod/server2/server.toml""")

    reader.play("Change a server's settings")

    members = "nodestate server members -address https://10.0.0.2:4646 || true"
    until(lambda: "fra1" in reader.type(members))
    reader.wait_for_health()


def replace_certificates(reader):
    tasks = reader.tasks(4)
    old = reader.type("cat prod/nodestate-ca.pem").strip()

    reader.play("Renew a certificate")
    for _ in range(3):
        reader.play("Replace the CA")
        reader.wait_for_health()

    assert old not in reader.type("cat prod/nodestate-ca.pem")
    until(lambda: "hunter2" in reader.type("nodestate alloc logs -job hello || true"))
    assert reader.tasks(4) == tasks


def keep_an_audit_log(reader):
    page = (GUIDES / "security.md").read_text(encoding="utf-8")
    (line,) = re.findall(r"```toml\n(.*)", page)
    reader.type(f"sed -i '1i {line}' prod/server1/server.toml")

    reader.play("Audit log")
    reader.wait_for_health()

    reader.type(
        "nodestate var list -address https://10.0.0.1:4646 -token audited || true"
    )
    file = reader.each("server")[0].path(line.split('"')[1])
    until(lambda: '"who":"unknown"' in file.read_text())


def give_a_server_its_addresses_again(reader):
    """No copy has taken the server's place here, so the command must only do no harm."""
    reader.play("Try out a copy of a server")

    reader.wait_for_voters(1, 2, 3)
    reader.wait_for_health()


def replace_a_server(reader):
    old, tasks = reader.each("server")[0], reader.tasks(4)
    reader.boot_servers(4)

    reader.play("Add a server")
    reader.play("Add a server")
    reader.wait_for_voters(1, 2, 3, 4)
    reader.play("Remove a server")
    reader.play("Remove a server")

    reader.wait_for_voters(2, 3, 4)
    assert not old.run("find /etc /root /var -name server-key.pem")
    assert reader.tasks(4) == tasks
    reader.network.destroy(old.address)


def back_up_and_restore(reader):
    tasks = reader.tasks(4)
    backups = reader.each("server")[0].path("/var/lib/nodestate/backups")
    name = until(lambda: list(backups.glob("*.snap")))[0].name
    reader.play("Back up")
    reader.type(
        f"nodestate operator snapshot verify -identity prod/backup.key backups/{name}"
    )
    reader.type("nodestate operator root keyring rotate -full")
    reader.play("Back up")
    reader.type("nodestate var put later key=value")

    reader.play("Restore a backup")

    until(lambda: [one["Path"] for one in reader.get("vars")] == ["nomad/jobs/hello"])
    assert reader.tasks(4) == tasks


def recover(reader):
    """server2 survives, and the backup is imported for the server that was added later."""
    heading, tasks = "Recover a cluster", reader.tasks(4)
    reader.put_in(heading, "server1", "server4")
    reader.put_in(heading, "1 2 3", "2 3 4")
    reader.network.destroy("10.0.0.3", "10.0.0.4")

    reader.play(heading)
    reader.boot_servers(3, 4)
    assert "nodestate server install" in reader.play(heading)
    reader.wait_for_voters(2, 3, 4)
    reader.play(heading)

    assert "hunter2" in reader.type("nodestate var get -item password nomad/jobs/hello")
    # An agent that starts new work has heard from the new servers what it should run.
    reader.type(FLUSHING_JOB % ("after", "system", "node"))
    assert reader.tasks(6) > tasks
    # The task's token still works: its template follows the variable, by a restart.
    reader.type("nodestate var put -force nomad/jobs/hello password=changed")
    until(lambda: 1 in reader.running().values())
    until(lambda: "changed" in reader.type("nodestate alloc logs -job hello || true"))


def read_warnings(reader):
    """In the recovery, agents and the first server have missed the other servers."""
    node, _ = reader.each("node")
    for machine in (node, reader.each("server")[0]):
        lines = "journalctl -q -t nodestate -t nodestate-node"
        assert 0 < len(machine.run(f"{lines} -p warning")) < len(machine.run(lines))


def make_the_servers_nodes(reader):
    reader.put_in("Three machines", "1 2 3", "2 3 4")

    reader.play("Three machines")

    assert [one["Status"] for one in reader.get("nodes")] == ["ready"] * 5
    reader.wait_for_health()
    for server in reader.each("server"):
        server.run("nodestate node uninstall -delete-data")


def use_one_machine(reader):
    (machine,) = reader.network.boot(alone="10.0.0.21")

    assert "ready" in reader.play("One machine")

    (job,) = blocks_by_heading()["Run a job that reads a secret"]
    assert machine.run(f". prod/admin.env\n{job}").rstrip().endswith("hunter2")


def uninstall(reader):
    reader.play("Uninstall a node")
    reader.play("Uninstall a server")

    assert not reader.processes()
    for node in reader.each("node"):
        assert "after" in node.run("cat ~nodestate-task/flushed")
        assert not node.path("/var/lib/nodestate-node").exists()
    for server in reader.each("server"):
        assert server.path("/var/lib/nodestate/data").exists()
    for machine in reader.network.machines.values():
        machine.run("pgrep -af '/opt/[n]odestate'", exits=1)
        machine.run("systemctl list-unit-files 'nodestate*.service'", exits=1)


CHAPTERS = (
    *(start_servers, add_nodes, add_and_uninstall_a_node, run_jobs, use_self),
    *(restart_and_upgrade, reboot_without_a_spare_node, reboot_beside_a_spare_node),
    *(change_settings, replace_certificates, keep_an_audit_log),
    *(give_a_server_its_addresses_again, replace_a_server),
    *(back_up_and_restore, recover, read_warnings, make_the_servers_nodes, uninstall),
    use_one_machine,
)
