"""Mounts in a test's own directory."""

import shutil
import subprocess

import pytest


@pytest.fixture
def mount():
    """Take the arguments of mount(8), the target last; skip the test where that is refused."""

    def make(*words):
        if not shutil.which("mount"):
            pytest.skip("needs the program mount")
        if subprocess.run(["mount", *words], check=False).returncode:
            pytest.skip("this user may not mount")
        targets.append(words[-1])

    targets = []
    yield make
    for target in reversed(targets):
        subprocess.run(["umount", "--lazy", target], check=True)


def need_memory(secrets):
    """Skip the test where the agent has to leave secrets on the disk."""
    words = ["findmnt", "-no", "FSROOT,PROPAGATION", "-T", secrets]
    if not (shutil.which("unshare") and shutil.which("findmnt")):
        pytest.skip("needs the programs unshare and findmnt")
    if subprocess.call(["unshare", "--mount", "true"]):
        pytest.skip("this user may not mount")
    part, propagation = subprocess.check_output(words, text=True).split()[-2:]
    if part != "/" or "slave" in propagation:
        pytest.skip("the tests run in a sandbox's view of the mounts")
    assert secrets.is_mount()
