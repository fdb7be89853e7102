"""Tests that templates write whole files inside their allocation, and how `env`
lines are parsed.
"""

import errno
import os

import pytest
from hypothesis import given, strategies as st

from nodestate.agents.environment import escaped, interpolate
from nodestate.agents.host import tree
from nodestate.agents.host.templates.env_files import EnvFileError, parse_env_file
from nodestate.agents.host.templates.files import TaskFile, TemplateFileError
from nodestate.agents.host.tree import Access

PLAIN = Access(0o644)


@pytest.fixture
def own(tmp_path):
    for name in ("one/web/local", "one/alloc/logs", "outside"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "outside/file").write_text("theirs")
    yield tmp_path / "one/web"
    assert {x.name: x.read_text() for x in (tmp_path / "outside").iterdir()} == {
        "file": "theirs"
    }


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("local/a/b", "web/local/a/b"),
        ("/etc/a", "web/etc/a"),
        ("../alloc/a", "alloc/a"),
        ("{own}/local/a", "web/local/a"),
    ],
)
def test_a_destination_is_written_with_its_folders(own, path, name):
    file = TaskFile(own, path.format(own=own), "destination")

    assert file.write(b"one", Access(0o640))
    assert not file.write(b"one", Access(0o600))

    assert (own.parent / name).read_bytes() == file.read(3) == b"one"
    assert (own.parent / name).stat().st_mode & 0o7777 == 0o600
    with pytest.raises(TemplateFileError, match="over 2 bytes"):
        file.read(2)


@pytest.mark.parametrize("role", ["source", "destination"])
@pytest.mark.parametrize(
    "path",
    ["../../outside/file", "/../../outside/file", "../.tasks.json", "../.x/y", ""],
)
def test_a_path_outside_the_allocation_or_to_the_agents_files_is_refused(
    own, path, role
):
    with pytest.raises(TemplateFileError, match=f"{role} path escapes"):
        TaskFile(own, path, role)


def test_host_sources_and_destinations_in_logs_or_unmade_tasks_are_refused(own):
    with pytest.raises(TemplateFileError, match="escapes"):
        TaskFile(own, str(own.parent.parent / "outside/file"), "source")
    with pytest.raises(TemplateFileError, match="escapes"):
        TaskFile(own, "../alloc/logs/web.stdout.0", "destination")
    with pytest.raises(TemplateFileError, match="cannot write later/a"):
        TaskFile(own, "../later/a", "destination").write(b"", PLAIN)
    with pytest.raises(TemplateFileError, match="not valid"):
        TaskFile(own, "a\0b", "destination").write(b"", PLAIN)


@pytest.mark.parametrize("make", [os.symlink, os.link, lambda _, at: os.mkfifo(at)])
def test_a_link_is_not_read_and_is_replaced_not_written_through(own, make):
    make(own.parent.parent / "outside/file", own / "local/a")
    file = TaskFile(own, "local/a", "destination")

    with pytest.raises(TemplateFileError, match="a link, or no regular file"):
        file.read(100)
    with pytest.raises(TemplateFileError, match="a link, or no regular file"):
        file.make_executable()
    assert file.write(b"theirs", PLAIN)
    assert file.write(b"ours", PLAIN)


@pytest.mark.parametrize("after", ["web", "local"])
def test_a_folder_that_is_swapped_for_a_link_leads_nowhere(own, monkeypatch, after):
    real = os.open

    def swap_after(name, *arguments, **more):
        descriptor = real(name, *arguments, **more)
        if name == after and not (own / "moved").exists():
            (own / "local").rename(own / "moved")
            (own / "local").symlink_to(own.parent.parent / "outside")
        return descriptor

    monkeypatch.setattr(os, "open", swap_after)
    file = TaskFile(own, "local/file", "destination")
    with pytest.raises(TemplateFileError, match="cannot write"):
        file.write(b"ours", PLAIN)


def test_a_write_that_fails_leaves_the_old_file_and_no_other(own, monkeypatch):
    def full(_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    file = TaskFile(own, "local/a", "destination")
    file.write(b"old", PLAIN)
    monkeypatch.setattr(tree, "sync_all", full)

    with pytest.raises(TemplateFileError, match=r"(?i)web/local/a: no space left"):
        file.write(b"new", PLAIN)

    assert [one.read_text() for one in (own / "local").iterdir()] == ["old"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
def test_a_rendered_file_gets_the_given_uid_and_gid(own):
    TaskFile(own, "a", "destination").write(b"", Access(0o600, 12, 34))

    assert ((own / "a").stat().st_uid, (own / "a").stat().st_gid) == (12, 34)


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("A=", ""),
        (" export A = b c  # d\r", "b c"),
        ("A=b#c", "b"),
        ("A=b=c\\n", "b=c\\n"),
        (r"""A=b 'c\' "\"d #" # e""", 'b c\\ "d #'),
        (r'A="\n\u0026\ud83d\udd25"', "\n&\U0001f525"),
    ],
)
def test_a_line_of_environment_is_read_as_nomad_does(line, value):
    assert parse_env_file(f"# a=b\n\n{line}\n") == {"A": value}


@pytest.mark.parametrize(
    "line",
    [
        *("secret", "1secret=a", "a secret=b", 'A="secret', "A='secret"),
        *(r'A="secret\q"', r'A="secret\u0000"', "A=secret\x01", "A=secret\udcff"),
    ],
)
def test_the_error_for_a_bad_env_file_line_has_its_number_but_not_its_content(line):
    with pytest.raises(EnvFileError, match="line 2") as raised:
        parse_env_file(f"B=c\n{line}")

    assert "secret" not in str(raised.value)


@given(st.lists(st.sampled_from(["$", "${a}", "${b}", "{", "}", "a"])).map("".join))
def test_a_rendered_value_is_not_interpolated(text):
    assert interpolate(escaped(text), {"a": "other"}) == text
