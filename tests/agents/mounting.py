"""Mounts in a test's own directory."""

import subprocess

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
