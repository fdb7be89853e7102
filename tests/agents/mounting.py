"""Helpers for tests that mount file systems in their own directory."""

import shutil
import subprocess

import pytest


@pytest.fixture
def mount():
    """Yield a function that runs mount(8) with its arguments, of which the target is the last.

    The test is skipped if mounting fails. All targets are unmounted afterwards.
    """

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
    """Assert that the folder `secrets` is a mount, and so is kept off the disk.

    Skips the test on a machine where the agent cannot mount the folder.
    """
    words = ["findmnt", "-no", "FSROOT,PROPAGATION", "-T", secrets]
    if not (shutil.which("unshare") and shutil.which("findmnt")):
        pytest.skip("needs the programs unshare and findmnt")
    if subprocess.call(["unshare", "--mount", "true"]):
        pytest.skip("this user may not mount")
    part, propagation = subprocess.check_output(words, text=True).split()[-2:]
    if part != "/" or "slave" in propagation:
        pytest.skip("the tests run in a sandbox's view of the mounts")
    assert secrets.is_mount()
