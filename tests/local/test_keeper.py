"""What `nodestate up` tells its user to type."""

from nodestate.local.keeper import _program_off_path


def test_a_link_on_the_path_counts_as_the_program(tmp_path, monkeypatch):
    program, link = tmp_path / "venv/nodestate", tmp_path / "bin/nodestate"
    for path in (program, link):
        path.parent.mkdir()
    program.touch(0o755)
    monkeypatch.setattr("sys.executable", str(program.with_name("python")))
    monkeypatch.setenv("PATH", str(link.parent))
    assert _program_off_path() == program

    link.symlink_to(program)

    assert _program_off_path() is None
