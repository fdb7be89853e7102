"""Tests that only "no such file" makes a file count as missing."""

import errno
import os
import re
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from nodestate.agents.host.directory import open_directory
from nodestate.agents.host.local import LocalStore
from nodestate.client.files import add_to_keyring
from nodestate.clock import SystemIdSource
from nodestate.errors import ConfigError, TextError
from nodestate.local.access import write_token
from nodestate.system import portable

PACKAGE = Path(portable.__file__).parents[1]
FORGIVING = re.compile(
    r"\.(exists|is_file|is_dir|is_fifo)\(\)|Path\.(exists|is_file|is_dir)\b(?!`)"
    r"|os\.path\.(l?exists|isfile|isdir)\b"
)
HARMLESS = {
    # They look at /proc, /sys or /run.
    "agents/host/drivers/cgroups.py": 2, "agents/host/local.py": 1, "agents/host/mounts.py": 1,
    "cli/access/lock_guard.py": 1, "cli/install/service.py": 1, "cli/node/own_node.py": 1,
    # A wrong no ends in a refusal, or in a call that meets the file and replaces nothing.
    "agents/host/drivers/docker/plan.py": 1, "agents/host/drivers/sessions.py": 2,
    "cli/cluster/tls.py": 1, "cli/node/joining.py": 3, "client_tls.py": 1,
    "storage/disk.py": 1, "takeover/keystore.py": 2,
    # A wrong no leaves a file that was to be removed.
    "agents/host/drivers/kept_process.py": 1, "agents/host/folders.py": 1, "storage/backups.py": 1,
    # Only a message depends on the answer.
    "cli/cluster/agent.py": 1, "cli/cluster/snapshots.py": 1, "local/keeper.py": 2,
    "local/processes.py": 1, "local/stopping.py": 1, "replication/rescue_advice.py": 2,
    # The user's word may be no path at all.
    "cli/access/namespaces.py": 1, "cli/job/job_files.py": 2, "system/log_buffer.py": 1,
    # The switches and requests of a local cluster, and a test that errs on the safe side.
    "local/cluster.py": 1, "local/fault_list.py": 2, "local/simulated.py": 2,
    "local/switched.py": 2, "agents/host/disk_pages.py": 1,
}  # fmt: skip
"""How often each file may use a test that answers `False` after any error."""


@contextmanager
def failing_once(path):
    """Let the next `stat` of a path fail, as on a shaky disk."""
    failures = [OSError(errno.EIO, os.strerror(errno.EIO))]
    real = os.stat

    def stat(asked, **flags):
        if str(asked) == str(path) and failures:
            raise failures.pop()
        return real(asked, **flags)

    with mock.patch("os.stat", stat):
        yield


def test_a_failed_stat_does_not_replace_a_nodes_identity(tmp_path):
    with open_directory(tmp_path, SystemIdSource()):
        before = (tmp_path / "node.json").read_bytes()

    with (
        failing_once(tmp_path / "node.json"),
        pytest.raises(ConfigError, match="Input/output error"),
        open_directory(tmp_path, SystemIdSource()),
    ):
        pass

    assert (tmp_path / "node.json").read_bytes() == before


@pytest.mark.parametrize(
    "act",
    [
        lambda path: add_to_keyring(path, b"B" * 43 + b"="),
        lambda path: write_token(SimpleNamespace(token_path=path)),
        lambda path: LocalStore(path.parent).read(path.name),
        lambda path: LocalStore(path.parent).names(path.name),
    ],
    ids=["keyring", "token", "record", "records"],
)
def test_a_failed_stat_neither_replaces_nor_hides_a_file(tmp_path, act):
    path, content = tmp_path / "file", b"A" * 43 + b"=\n"
    path.write_bytes(content)

    with failing_once(path), pytest.raises((OSError, TextError), match="Input/output"):
        act(path)

    assert path.read_bytes() == content


def test_a_file_is_missing_only_if_the_system_says_so(tmp_path):
    file, link = tmp_path / "file", tmp_path / "link"
    file.touch()
    link.symlink_to("gone")

    for missing in (tmp_path / "gone", file / "below", tmp_path / (300 * "x"), link):
        assert not portable.may_exist(missing)
        assert portable.entries(missing) == []
    assert portable.exists(link, follow_symlinks=False)
    with failing_once(link):
        assert portable.may_exist(link)


@pytest.mark.slow
def test_no_further_code_takes_every_error_for_a_missing_file():
    """Use `exists`, `is_file` and `is_dir` of `nodestate.system.portable` instead."""
    counts = {
        path.relative_to(PACKAGE).as_posix(): len(FORGIVING.findall(path.read_text()))
        for path in PACKAGE.rglob("*.py")
    }

    assert {name: n for name, n in counts.items() if n > HARMLESS.get(name, 0)} == {}
