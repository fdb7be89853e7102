"""Runs test machines with a real systemd, ssh and this checkout's nodestate, in 10.0.0.0/24.

Each machine is a container of systemd-nspawn with a disk in memory. A bridge joins them, in
namespaces that have no route out and that end with this process. Their cgroups have no controllers,
so no limit is enforced.
"""

import shlex
import shutil
import subprocess
import sys
import sysconfig
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from tests.waiting import WORK_DEADLINE_S, until

ROOT = Path(__file__).parents[2]
PACKAGES = ROOT / ".data/systemd"
_STEPS = Path(__file__).with_suffix(".sh")
_ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
_TRIAL = """
test -w "$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)"
ip link add switch type bridge
ip link add near type veth peer name far
mount -t tmpfs run /run
mknod /run/null c 1 3
mkdir /run/upper /run/work
mount -t overlay -o lowerdir=/usr,upperdir=/run/upper,workdir=/run/work usr /usr
"""
# A service cannot write bytecode, and would compile its dependencies at each start.
_COMPILE = """
import importlib, pkgutil, nodestate
for module in pkgutil.walk_packages(nodestate.__path__, "nodestate."):
    if not module.name.endswith("__main__"):
        importlib.import_module(module.name)
"""


def missing_for_machines():
    """Say why machines cannot be made here; empty if they can."""
    if not (PACKAGES.exists() and shutil.which("unshare")):
        return "needs Debian, and its packages of systemd and ssh: run .ci/programs"
    trial = ["unshare", "--net", "--mount", "--cgroup", "sh", "-ec", _TRIAL]
    ran = subprocess.run(trial, env=_ENVIRONMENT, capture_output=True, check=False)
    if ran.returncode:
        return f"needs root, ip, bridges, overlays and cgroup v2: {ran.stderr.decode()}"
    return ""


@contextmanager
def private_network():
    """Yield an empty network, or skip the test. A failure prints the machines' journals."""
    if missing := missing_for_machines():
        pytest.skip(missing)
    subprocess.run([sys.executable, "-E", "-c", _COMPILE], cwd=ROOT, check=True)
    with subprocess.Popen(
        [
            *(_STEPS, "keep", PACKAGES, ROOT / "nodestate", sys.base_prefix),
            f"python{sysconfig.get_python_version()}",
            sysconfig.get_path("purelib"),
        ],
        env=_ENVIRONMENT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        # The script cleans up after this process, so a signal to our group must not reach it.
        start_new_session=True,
    ) as keeper:
        assert keeper.stdout.readline() == "up\n"
        network = Network(keeper)
        try:
            yield network
        except Exception:
            for machine in network.machines.values():
                sys.stdout.write(f"--- {machine.name}\n{machine.last_lines()}\n")
            raise


class Network:
    """The bridge, and the machines on it by their addresses."""

    def __init__(self, keeper):
        self._keeper = keeper
        (unshare,) = psutil.Process(keeper.pid).children()
        (first,) = unshare.children()
        self.inside = ("nsenter", f"--target={first.pid}", "--net", "--mount", "--pid")
        self.folder = Path(f"/proc/{first.pid}/root/run")
        self.machines = {}

    def boot(self, **addresses):
        """Boot a new machine for each host name, in place of any that has the address."""
        self.destroy(*self.machines.keys() & addresses.values())
        for name, address in addresses.items():
            (self.folder / f"{address}.log").write_text("")
            print(name, address, file=self._keeper.stdin, flush=True)
            self.machines[address] = Machine(self, name, address)
        booted = [self.machines[address] for address in addresses.values()]
        for machine in booted:
            machine.wait_for_boot()
        return booted

    def destroy(self, *addresses):
        """Cut the machines' cables and power."""
        for address in addresses:
            command = [*self.inside, _STEPS, "destroy", address]
            subprocess.run(command, env=_ENVIRONMENT, check=True)
        for address in addresses:
            until(self.machines.pop(address).is_off)


class Machine:
    def __init__(self, network, name, address):
        self._network = network
        self._boot_id = ""
        self.name = name
        self.address = address

    def command(self, script):
        """Return the ssh command line that runs a script as root; the script stops at a failure."""
        return [
            *(*self._network.inside, "/run/usr/bin/ssh"),
            *("-F", "/run/image/etc/ssh/ssh_config", "-o", "IdentityAgent=none"),
            *("-i", "/run/image/root/.ssh/id_ed25519", f"root@{self.address}"),
            shlex.join(["exec", "bash", "-e", "-o", "pipefail", "-c", script]),
        ]

    def run(self, script, *, exits=0):
        """Return what a script prints, with its errors. With `exits=None`, any code will do."""
        ran = subprocess.run(
            self.command(script),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            errors="replace",
            timeout=WORK_DEADLINE_S,
            check=False,
        )
        assert exits in {None, ran.returncode}, (
            f"{self.name}: {script}\nexits with {ran.returncode}:\n{ran.stdout}"
        )
        return ran.stdout

    def path(self, path):
        """Return the path at which this process sees a file on the machine's disk.

        The disk holds neither /run nor /tmp. An absolute symlink on it leads to the host's file.
        """
        return self._network.folder / self.address / path.lstrip("/")

    def reboot(self):
        self.run("reboot", exits=None)
        self.wait_for_boot()

    def wait_for_boot(self):
        """Wait until ssh answers in a later boot than at the last call."""

        def new_boot_id():
            assert not self.is_off(), self._console()
            said = self.run("echo boot $(</proc/sys/kernel/random/boot_id)", exits=None)
            return said.startswith("boot ") and said != self._boot_id and said

        self._boot_id = until(new_boot_id)

    def is_off(self):
        return "switched off: " in self._console()

    def last_lines(self):
        journal = self.run("journalctl -n 2000 | grep -v sshd | tail -40", exits=None)
        return self._console()[-2000:] if journal.startswith("ssh:") else journal

    def _console(self):
        log = self._network.folder / f"{self.address}.log"
        return log.read_text(encoding="utf-8", errors="replace")
