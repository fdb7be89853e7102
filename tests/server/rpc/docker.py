"""Runs a private dockerd for tests, in a box (`box.py`) that also has cgroups of its own.

A test passes a function, its story, to the fixture `play_with_docker`, and the story starts
`Docker`. Docker's bridge exists only in the box and leads nowhere. There is no iptables: published
ports go through Docker's proxy, and Nomad's `bridge` mode does not work.
"""

import io
import json
import os
import shlex
import socket
import subprocess
import tarfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from cluster.bench.nomad import BOX, ROOT, missing_for_box
from tests.server.rpc.box import WAIT_S_MAX, play_in_box
from tests.waiting import until

PROGRAMS = ROOT / ".data/docker"
PATH = f"{PROGRAMS}/usr/sbin:{PROGRAMS}/usr/bin:{os.defpath}"
IMAGE = "box:1"
"""An image with nothing but busybox. With the tag `latest`, Nomad would try to pull it."""
INFRA_IMAGE = "pause:1"
CGROUPS = Path("/sys/fs/cgroup")
IN_BOX = "IS_IN_DOCKER_BOX"
# This script removes the box's cgroups when its input ends, which also happens when pytest is
# killed. It retries, because a cgroup is busy until the last process of the box has died.
REMOVE_CGROUPS = """
read -r _
for group; do
  for _ in $(seq 300); do
    [ -d "$group" ] || continue 2
    find "$group" -depth -type d -delete 2>/dev/null || sleep 0.1
  done
done
"""
PROBE = f"""
ip link add probe type bridge && ip link add probe0 type veth peer name probe1 &&
export PATH={shlex.quote(PATH)} && dockerd --version && runc --version
"""
# Without the disabled plugins, containerd writes nothing to /opt and /etc.
CONTAINERD = """
version = 2
root = "{directory}/containerd"
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
grpc.address = "{directory}/c.sock"
"""
PLUGIN = """
plugin "docker" {{
  config {{
    endpoint = "{endpoint}"
    # Agents share the daemon: none may remove the image, or another's containers.
    gc {{
      image = false
      dangling_containers {{ enabled = false }}
    }}
  }}
}}
"""


@pytest.fixture
def play_with_docker(tmp_path_factory):
    """Return a function that runs `story(directory)` where `Docker` can be started."""
    if missing := missing_for_box():
        pytest.skip(missing)
    if not (PROGRAMS / "usr/sbin/dockerd").exists():
        pytest.skip("needs Docker in .data/docker, where .ci/programs unpacks it")
    if not os.access(CGROUPS / "devices/cgroup.procs", os.W_OK):
        pytest.skip("needs cgroups of version 1 that can be written, for Docker")
    with box_with_cgroups() as box:
        tried = subprocess.run(
            [*box, "sh", "-c", PROBE], capture_output=True, text=True, check=False
        )
        if tried.returncode:
            pytest.skip(f"Docker cannot run here: {tried.stderr.strip()}")
        # The directory's name is short, because Unix sockets are made below it.
        yield lambda story, **more: play_in_box(
            story, tmp_path_factory.mktemp("d"), box, **more
        )


@contextmanager
def box_with_cgroups():
    """Yield the command of a box whose root cgroups are new children of this process's."""
    groups, enter = [], []
    mount = [f"mount -t tmpfs box {path}" for path in (CGROUPS, "/run", "/var/lib")]
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, own = line.split(":", 2)
        if not controllers:  # version 2, which the box does not see
            continue
        root = CGROUPS / controllers.removeprefix("name=")
        groups.append(root / own.lstrip("/") / f"nodestate-box-{os.getpid()}")
        enter += [f"mkdir -p {shlex.quote(str(groups[-1]))}"]
        enter += [f"cd {shlex.quote(str(groups[-1]))}"]
        if "cpuset" in controllers:
            enter += [f"cat ../cpuset.{one} >cpuset.{one}" for one in ("cpus", "mems")]
        enter += ["echo $$ >cgroup.procs"]
        options = controllers.replace("name=", "none,name=")
        mount += [f"mkdir {root}", f"mount -t cgroup -o {options} box {root}"]

    def after(steps):
        return "sh", "-ec", "\n".join([*steps, 'exec "$@"']), "box"

    with subprocess.Popen(
        ["sh", "-c", REMOVE_CGROUPS, "remove", *groups],
        stdin=subprocess.PIPE,
        start_new_session=True,
    ):
        yield (
            *after([*enter, f"cd {shlex.quote(str(ROOT))}"]),
            *(*BOX, "unshare", "--cgroup"),
            *after([*mount, f"export {IN_BOX}=1"]),
        )
    assert [group for group in groups if group.exists()] == []


class Docker:
    """A running Docker daemon that has the image `IMAGE`, and ends with the box."""

    def __init__(self, directory, *, path=PATH, storage_driver="vfs"):
        assert IN_BOX in os.environ, "only for a story of `play_with_docker`"
        assert [name for _, name in socket.if_nameindex()] == ["lo"]
        self.directory = directory
        self.endpoint = f"unix://{directory}/d.sock"
        self.for_agent = {
            "drivers": "docker",
            "more": PLUGIN.format(endpoint=self.endpoint),
        }
        self._environment = {"PATH": path, "HOME": str(directory)}
        settings = {
            "hosts": [self.endpoint],
            "containerd": f"{directory}/c.sock",
            "data-root": f"{directory}/docker",
            "deprecated-key-path": f"{directory}/key.json",
            "storage-driver": storage_driver,
            "iptables": False,
        }
        self._start("containerd", "--config", CONTAINERD.format(directory=directory))
        until((directory / "c.sock").exists)
        self._settings = settings
        self.start()
        self.run("import", "-", IMAGE, typed=busybox_archive())

    def start(self):
        self._daemon = self._start(
            "dockerd", "--config-file", json.dumps(self._settings)
        )
        until((self.directory / "d.sock").exists)

    def stop(self):
        self._daemon.terminate()
        self._daemon.wait(WAIT_S_MAX)

    def _start(self, program, flag, configuration):
        path = self.directory / f"{program}.conf"
        path.write_text(configuration)
        with (self.directory / f"{program}.log").open("ab") as log:
            return subprocess.Popen(
                [program, flag, path], env=self._environment, stdout=log, stderr=log
            )

    def import_infra_image(self):
        pause = 'ENTRYPOINT ["/bin/sleep", "9999"]'
        self.run("import", "-c", pause, "-", INFRA_IMAGE, typed=busybox_archive())

    def run(self, *words, typed=b""):
        """Run Docker's command line, and return what it printed."""
        return subprocess.check_output(
            [PROGRAMS / "usr/bin/docker", "--host", self.endpoint, *words],
            env=self._environment,
            input=typed,
            timeout=WAIT_S_MAX,
        ).decode()

    def running_allocations(self):
        """Return the allocation id of each running container."""
        label = '{{.Label "com.hashicorp.nomad.alloc_id"}}'
        return sorted(self.run("ps", "--format", label).split())


def busybox_archive():
    busybox = PROGRAMS / "bin/busybox"
    names = set(subprocess.check_output([busybox, "--list"], text=True).split())
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        archive.add(busybox.parent, "bin", recursive=False)  # else only root may enter
        archive.add(busybox, "bin/busybox")
        for name in sorted(names - {"busybox"}):
            link = tarfile.TarInfo(f"bin/{name}")
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            archive.addfile(link)
    return packed.getvalue()
