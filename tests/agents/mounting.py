"""Mounts in a test's own directory."""

import subprocess
import sys

import pytest


@pytest.fixture
def mount():
    """Take the arguments of mount(8), the target last; skip the test where that is refused."""

    def make(*words):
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
    if sys.platform != "linux" or subprocess.call(["unshare", "--mount", "true"]):
        pytest.skip("this user may not mount")
    part, propagation = subprocess.check_output(words, text=True).split()[-2:]
    if part != "/" or "slave" in propagation:
        pytest.skip("the tests run in a sandbox's view of the mounts")
    assert secrets.is_mount()
