"""Starts Docker and Compose in the box (`box.py`), with a stand-in for our base image.

No image can be pulled in the box. The stand-in has what the Dockerfile may count on: `sh`, and a
Python 3.15 whose pip finds the pinned wheels.
"""

import io
import re
import subprocess
import sysconfig
import tarfile
from pathlib import Path

import pytest

from tests.server.rpc.docker import PATH, ROOT, Docker, busybox_archive

PYTHON = ROOT / ".data/python"
WHEELS = ROOT / ".data/wheels"
COMPOSE = ROOT / ".data/docker-compose/bin/docker-compose"
IPTABLES = ROOT / ".data/iptables/usr"
ARCHITECTURE = sysconfig.get_config_var("MULTIARCH")
LIBRARIES = "c.so.6 dl.so.2 m.so.6 pthread.so.0 resolv.so.2 rt.so.1 util.so.1 gcc_s.so.1 stdc++.so.6"
SETTINGS = (
    "ENV PATH=/usr/local/bin:/bin",
    "ENV LANG=C.UTF-8",
    "ENV PIP_NO_INDEX=1",
    "ENV PIP_FIND_LINKS=/wheels",
)
# Docker's name server needs iptables inside each container, even if the daemon is told to use none.
IPTABLES_PROGRAM = f"""#!/bin/sh
export LD_LIBRARY_PATH={IPTABLES}/lib/{ARCHITECTURE}
export XTABLES_LIBDIR=$LD_LIBRARY_PATH/xtables
exec {IPTABLES}/sbin/xtables-legacy-multi iptables "$@"
"""


def skip_without_programs():
    for path in (PYTHON, WHEELS / "fetched", COMPOSE, IPTABLES):
        if not path.exists():
            pytest.skip(f"needs {path.relative_to(ROOT)}, which .ci/programs fetches")


def docker_with_base_image(directory):
    """Start Docker, and return the environment of a shell that uses it."""
    programs = directory / "bin"
    programs.mkdir()
    (programs / "iptables").write_text(IPTABLES_PROGRAM)
    (programs / "iptables").chmod(0o755)
    plugins = directory / ".docker/cli-plugins"
    plugins.mkdir(parents=True)
    (plugins / COMPOSE.name).symlink_to(COMPOSE)
    path = f"{programs}:{PATH}"
    # Without overlays, each step of a build and each container would copy all of Python.
    has_overlays = "overlay" in Path("/proc/filesystems").read_text().split()
    driver = "overlay2" if has_overlays else "vfs"
    docker = Docker(directory, path=path, storage_driver=driver)
    (name,) = re.findall(r"(?m)^FROM (\S+)", (ROOT / "Dockerfile").read_text())
    changes = [word for one in SETTINGS for word in ("-c", one)]
    docker.run("import", *changes, "-", name, typed=_stand_in())
    return {
        "PATH": path,
        "HOME": str(directory),
        "DOCKER_HOST": docker.endpoint,
        "DOCKER_BUILDKIT": "0",
    }


def _stand_in():
    packed = io.BytesIO(busybox_archive())
    linked = subprocess.check_output(["ldd", PYTHON / "bin/python"], text=True)
    (loader,) = re.findall(r"(?m)^\s*(/\S+) \(", linked)
    with tarfile.open(fileobj=packed, mode="a") as archive:
        # Docker makes a missing folder so that only root may enter.
        for folder in ("etc", "lib", "lib64", "tmp", "usr", "usr/local", "var"):
            entry = tarfile.TarInfo(folder)
            entry.type = tarfile.DIRTYPE
            entry.mode = 0o1777 if folder == "tmp" else 0o755
            archive.addfile(entry)
        for folder in ("bin", "lib"):
            archive.add(PYTHON / folder, f"usr/local/{folder}")
        archive.add(WHEELS, "wheels")
        archive.add(Path(loader).resolve(), loader.lstrip("/"))
        for name in LIBRARIES.split():
            library = Path("/lib", ARCHITECTURE, f"lib{name}")
            archive.add(library.resolve(), f"lib/{library.name}")
    return packed.getvalue()
