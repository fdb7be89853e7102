"""Lists the earlier releases, and unpacks their code from git."""

import compileall
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest


class Release(NamedTuple):
    commit: str
    name: str
    state_version: int


ROOT = Path(__file__).parents[1]
RELEASES = (
    Release("ed888dc", "0.1.0", 3),
    Release("1855ed5", "0.1.0", 4),
    Release("e2988a8", "0.2.0", 5),
    Release("b7e7e3b", "0.3.0", 6),
    Release("7e56301", "0.4.0", 7),
    Release("a66e279", "0.5.0", 8),
    Release("2a48d51", "0.6.0", 9),
    Release("93be210", "0.7.0", 10),
    Release("ccd4e69", "0.8.0", 10),
    Release("ee97fea", "0.9.0", 11),
    Release("3d2ea53", "0.9.1", 11),
    Release("cdb8d75", "0.10.0", 11),
    Release("9c527ba", "0.11.0", 11),
    Release("b2b676e", "0.12.0", 12),
    Release("925748f", "0.13.0", 13),
    Release("0894f7b", "0.14.0", 14),
)


def unpack(commit, code):
    """Write a commit's package into the new folder `code`; say whether git has the commit."""
    code.mkdir()
    command = f'git archive {commit} nodestate | tar -x -C "$0"'
    unpacking = subprocess.run(
        ["sh", "-c", command, code], cwd=ROOT, check=False, capture_output=True
    )
    return unpacking.returncode == 0 and (code / "nodestate").is_dir()


def unpack_release(commit, code):
    """Unpack a release for a test that runs its programs, or skip the test."""
    if not unpack(commit, code):
        pytest.skip(f"needs a clone that has commit {commit}")
    # Compile now, or all servers would do so at once, within the time that they have to start.
    compileall.compile_dir(code, quiet=1)
