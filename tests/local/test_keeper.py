"""Tests what `nodestate up` tells its user at the start."""

import pytest

from nodestate.local.cluster import LocalCluster
from nodestate.local.ending import ClusterError
from nodestate.local.processes import program_off_path


def test_a_symlink_on_path_counts_as_nodestate_being_on_path(tmp_path, monkeypatch):
    program, link = tmp_path / "venv/nodestate", tmp_path / "bin/nodestate"
    for path in (program, link):
        path.parent.mkdir()
    program.touch(0o755)
    monkeypatch.setattr("sys.executable", str(program.with_name("python")))
    monkeypatch.setenv("PATH", str(link.parent))
    assert program_off_path() == program

    link.symlink_to(program)

    assert program_off_path() is None


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (None, "cannot be read: No such file or directory"),
        ("name", "Expected '=' after a key in a key/value pair (at end of document)"),
        ('name = "a"', "'servers' is missing"),
        ('name = "a"\nservers = []', "'servers' has no entry with this server's name"),
    ],
)
def test_an_unusable_settings_file_is_named_with_its_fault(tmp_path, text, said):
    path = tmp_path / "mine.toml"
    if text:
        path.write_text(text)

    with pytest.raises(ClusterError) as raised:
        LocalCluster([path], tmp_path, print)

    assert str(raised.value) == f"cannot read the servers' settings: {path}: {said}"
