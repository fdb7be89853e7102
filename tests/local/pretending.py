"""A local cluster with sleeping processes in place of servers, for tests of `nodestate local`."""

import subprocess
import sys
from contextlib import ExitStack, contextmanager

import psutil

from nodestate.config.settings import SWITCHES_VARIABLE
from nodestate.local import cluster as local, healing
from nodestate.local.cluster import LocalCluster, start_request, write_configs
from nodestate.local.members import MemberReport
from nodestate.local.processes import tied_group
from tests.waiting import until

SLEEPS = "import time; time.sleep(600)"
"""In place of /bin/sleep, whose environment macOS hides."""
SOUND = MemberReport(votes=True, has_leader=True)


class Pretended(LocalCluster):
    """The first server that can lead leads, and servers serve as soon as they run."""

    def __init__(self, directory, stack, count, *, is_kept=True):
        self.said = []
        configs = write_configs(directory, count, 4646, has_rpc=False)
        super().__init__(configs, directory, self.said.append)
        self.faults_path.parent.mkdir()
        self.members = dict.fromkeys(self.names, SOUND)
        self.awaited = None
        self._stack = stack
        self._is_kept = is_kept
        self._children = {}
        for files in self.servers:
            self._spawn(files)

    @property
    def states(self):
        return [f"{one.server} is {one.state}" for one in self.faults()]

    def pids(self):
        return {
            name: one.pid for name, one in self._children.items() if one.poll() is None
        }

    def keeper_pid(self):
        return int(self._is_kept)

    async def ask_members(self):
        return self.members

    def wait_for_start(self, files, old):
        """Do what `up` does at a request."""
        assert start_request(files).exists()
        self._children[files.name].wait()
        self._spawn(files)
        super().wait_for_start(files, old)

    def _spawn(self, files):
        child = subprocess.Popen(
            [sys.executable, "-ISc", SLEEPS],
            env={SWITCHES_VARIABLE if self._is_kept else "OTHER": "set"},
            process_group=tied_group(),
        )
        self._stack.callback(self._stack.enter_context(child).kill)
        until(lambda: psutil.Process(child.pid).cmdline()[-1:] == [SLEEPS])
        self._children[files.name] = child


@contextmanager
def pretending(directory, monkeypatch):
    """Yield a function that makes a `Pretended`."""

    async def first(_, servers):
        return next(iter(servers), None)

    async def until_serving(cluster, chosen, sound):
        cluster.awaited = [one.name for one in sound]

    monkeypatch.setattr(local, "ask_leader", first)
    monkeypatch.setattr(local, "POLL_S", 0.001)
    monkeypatch.setattr(healing, "_until_serving", until_serving)
    monkeypatch.setattr(healing, "_wait_for_answer", lambda *_: None)
    with ExitStack() as stack:
        yield lambda count=3, **options: Pretended(directory, stack, count, **options)
