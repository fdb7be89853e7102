"""Writes what a release stores into `releases/COMMIT`, with that release's own code.

To pin a release that has a new state version or a new format of files, first add stories of what
is new to `stories.py`, and its lists to `answers.py`. Then run this, which takes a few minutes, and
commit the folder:

    .venv/bin/python -m tests.stored.write COMMIT

Never write a folder anew to make a test pass: users have such data. A folder holds:

    server.tar.xz    the data directory of a killed server, with entries after its snapshot
    answers.json.xz  what that server answered before it was killed
    backup.snap      the backup that it saved after its next start
    backup.keyring   the keys of the backup's variables, from state version 5 on
    agent.tar.xz     the data directories of an agent and of its server after a power cut, from
                     state version 4 on. A batch job has finished, and only the agent knows.

The keys and tokens in a folder belong to a cluster that is gone. The program needs git's history,
and Linux with `unshare` and `ip`: the release runs in namespaces of its own, so that it stores no
path, name or boot id of this machine.
"""

import json
import lzma
import os
import re
import shutil
import socket
import subprocess
import sys
import tarfile
import time
from pathlib import Path

from tests.agents.hosts import kill_all_in
from tests.real_server import write_config
from tests.releases import unpack
from tests.stored.answers import HISTORY_VERSION, read_history, read_records
from tests.stored.stories import STORIES
from tests.stored.user import NO_CHECKS, QUIET, ROOT_TOKEN, SECOND_NS, User, id_of, job
from tests.waiting import until

RELEASES = Path(__file__).parent / "releases"
PLACE = Path("/run/stored")
CODE = PLACE / "code"
HTTP = "127.0.0.1:14646"
SNAPSHOT = "/v1/operator/snapshot?keyring=true"
UNSHARE = "unshare --map-root-user --mount --uts --net --pid --kill-child --mount-proc"
HASTY = {
    "heartbeat_ttl_s_min": 1,
    "failover_heartbeat_ttl_s": 1,
    "heartbeat_grace_s": 2,
}
REST_S = 2
AGENT_VERSION = 4
VARIABLES_VERSION = 5
KEPT_TASKS_VERSION = 6


def start(*words, **environment):
    """Start a command of the release."""
    return subprocess.Popen(
        [sys.executable, "-m", "nodestate", *map(str, words)],
        cwd=CODE,
        env={"PATH": "/usr/bin:/bin", **environment},
    )


class OldServer(User):
    """A server of the release, and its user."""

    def __init__(self, data, version):
        super().__init__(HTTP)
        self.data = data
        self.version = version
        self._start()
        self.bootstrap()
        self.wait_for_version(version)
        self.rest()

    def _start(self, **changes):
        settings = {**QUIET, **changes, "log_level": "warning"}
        if self.version < HISTORY_VERSION:
            settings = {k: v for k, v in settings.items() if "history" not in k}
        places = {"data_dir": str(self.data), "http": HTTP, "peer": "127.64.0.1:14647"}
        config = PLACE / "server.toml"
        config.write_text(write_config({**settings, **places}))
        self._process = start("agent", "-config", config)
        until(self._is_listening)

    def _is_listening(self):
        assert self._process.poll() is None, "the server has ended"
        try:
            return self.ask("GET", "/v1/status/leader")
        except OSError:
            return False

    def kill(self):
        self._process.kill()
        self._process.wait()

    def restart(self, **changes):
        self.kill()
        self._start(**changes)
        self.wait_for_version(self.version)

    def fall_silent(self, name, status):
        """Let one node miss its heartbeat, under a server that is impatient for once."""
        living = [
            one["Name"]
            for one in self.get("/v1/nodes")
            if one["Name"] != name and one["ID"] == id_of(one["Name"])
        ]
        self.restart(**HASTY)

        def is_silent():
            for one in living:
                self.as_node(one, "heartbeat", Status="ready")
            return self.get(f"/v1/node/{id_of(name)}")["Status"] == status

        until(is_silent)
        self.restart()

    def rest(self):
        """Wait until the leader has nothing more to write."""
        before = None
        while True:
            index = self.get("/v1/agent/self")["stats"]["raft"]["last_log_index"]
            if index == before:
                return
            before = index
            time.sleep(REST_S)  # only a quiet period shows that no timer is pending

    def save(self, path):
        answer = self.ask("GET", path)
        assert answer.status == 200, answer.text
        return answer.body


def pack(folder, target):
    """Archive a folder's content, without its owner and without FIFOs."""

    def anonymous(member):
        member.uname = member.gname = ""
        return None if member.isfifo() else member

    with tarfile.open(target, "w:xz") as archive:
        for one in sorted(folder.iterdir()):
            archive.add(one, one.name, filter=anonymous)


def tell_stories(server, telling):
    for since, story in STORIES:
        if since <= server.version:
            story(server, f"{story.__name__}{telling}")
    server.rest()


def write_server(folder, version):
    server = OldServer(PLACE / "cluster/server/data", version)
    tell_stories(server, 1)
    server.save(SNAPSHOT)  # which the server keeps as its own snapshot
    tell_stories(server, 2)
    # Otherwise the release that opens the data would schedule before it is asked for its answers.
    server.set_scheduler(is_paused=True)
    server.rest()
    answers = {
        "version": version,
        "records": read_records(server, version),
        "history": read_history(server) if version >= HISTORY_VERSION else [],
    }
    (folder / "answers.json.xz").write_bytes(
        lzma.compress(json.dumps(answers).encode())
    )
    server.kill()
    pack(PLACE / "cluster", folder / "server.tar.xz")
    # Only now: the backup's snapshot would leave no entry to replay.
    server.restart()
    (folder / "backup.snap").write_bytes(server.save(SNAPSHOT))
    if version >= VARIABLES_VERSION:
        shutil.copyfile(server.data / "keyring", folder / "backup.keyring")
    server.kill()


def run_script(server, kind, rest):
    """Run a job that notes each of its starts on its disk; return the allocation's id."""
    script = f"echo started >>../alloc/data/starts; echo started; {rest}"
    config = {"command": "/bin/sh", "args": ["-c", script]}
    task = {"Driver": "raw_exec", "Config": config}
    group = {"RestartPolicy": {"Attempts": 2, "Delay": SECOND_NS}}
    server.put("/v1/jobs", {"Job": job(kind, "dc1", kind, group=group, task=task)})
    until(lambda: [x["ClientStatus"] for x in server.allocations(kind)] == ["running"])
    return server.allocations(kind)[0]["ID"]


def write_agent(folder, version):
    server = OldServer(PLACE / "machine/server/data", version)
    data = PLACE / "machine/node"
    flags = ["-data-dir", data, "-raw-exec", "-network-interface", "lo"]
    flags += ["-cpu", 1000, "-memory", 1000]
    if version >= KEPT_TASKS_VERSION:
        flags += ["-keep-tasks", *NO_CHECKS]
    agent = start(
        "node", "agent", *flags, NOMAD_ADDR=f"http://{HTTP}", NOMAD_TOKEN=ROOT_TOKEN
    )
    until(lambda: server.get("/v1/nodes"))
    # The service fails once, so that the agent has a restart to remember.
    once = "mkdir local/failed 2>/dev/null && exit 1"
    run_script(server, "service", f"{once}; touch local/up; exec sleep 3600")
    until(lambda: list(data.glob("alloc/*/main/local/up")))
    batch = run_script(server, "batch", "until [ -e local/go ]; do sleep 0.1; done")
    server.rest()
    server.kill()
    (data / "alloc" / batch / "main/local/go").touch()
    notes = [data / "records" / batch, data / "alloc" / batch / ".tasks.json"]
    until(lambda: any(b'"dead"' in one.read_bytes() for one in notes if one.exists()))
    time.sleep(REST_S)  # for the agent's other files
    agent.kill()
    agent.wait()
    kill_all_in(data)
    pack(PLACE / "machine", folder / "agent.tar.xz")


def hide_machine(commit):
    """Give the new namespaces a loopback, a host name, a boot id and a folder of their own."""
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    socket.sethostname("stored")
    subprocess.run(["mount", "-t", "tmpfs", "stored", PLACE.parent], check=True)
    PLACE.mkdir()
    boot_id = PLACE / "boot_id"
    boot_id.write_text(id_of(commit) + "\n")
    real = "/proc/sys/kernel/random/boot_id"
    subprocess.run(["mount", "--bind", boot_id, real], check=True)


def main(commit):
    if os.getpid() != 1:  # not in the namespaces yet
        command = [*UNSHARE.split(), sys.executable, "-m", __spec__.name, commit]
        sys.exit(subprocess.call(command))
    if (RELEASES / commit).exists():
        sys.exit(f"{commit} is written already")
    hide_machine(commit)
    if not unpack(commit, CODE):
        sys.exit(f"git does not have the commit {commit}")
    source = "".join(one.read_text() for one in CODE.glob("nodestate/model/*.py"))
    version = int(re.search(r"LATEST_VERSION: Final = (\d+)", source)[1])
    folder = PLACE / commit
    folder.mkdir()
    write_server(folder, version)
    if version >= AGENT_VERSION:
        write_agent(folder, version)
    shutil.copytree(folder, RELEASES / commit)


if __name__ == "__main__":
    main(*sys.argv[1:])
