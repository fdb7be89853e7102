"""Tests that the agent's file operations never leave a directory, however a task
changes its contents.
"""

import asyncio
import os
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from nodestate.agents.host import mounts
from nodestate.agents.host.disk_pages import partial_directory
from nodestate.agents.host.files import AllocationFiles
from nodestate.agents.host.folders import LocalFolders
from nodestate.agents.host.launch import Payload
from nodestate.agents.host.templates.files import TaskFile
from nodestate.agents.host.tree import Access, bytes_below, remove_tree
from nodestate.agents.host.unpacking import Folder
from nodestate.errors import NodestateError
from tests.agents.mounting import mount
from tests.agents.open_files import few_open_files

__all__ = ["mount"]

FILE = "web/local/d/file"


@pytest.fixture
def outside(tmp_path):
    def state():
        found = {one.name: one.stat() for one in (path, *path.iterdir())}
        return {name: (x.st_mode, x.st_uid, x.st_mtime_ns) for name, x in found.items()}

    path = tmp_path / "outside"
    path.mkdir()
    (path / "file").write_text("theirs")
    before = state()
    yield path
    assert state() == before
    assert (path / "file").read_text() == "theirs"


@pytest.fixture
def root(tmp_path):
    (tmp_path / "one/web/local/d").mkdir(parents=True)
    (tmp_path / "one" / FILE).touch()
    return tmp_path / "one"


def remove(root):
    asyncio.run(LocalFolders(root.parent).remove(root.name))


def write_artifact(root):
    with Folder(root).file(Path(FILE).parts) as file:
        file.write(b"ours")


def write_payload(root):
    launch = {"directory": str(root / "web"), "user": None, "group": None}
    payload = Payload(Path("local/d/file"), b"ours")
    asyncio.run(LocalFolders(root.parent).make(launch, payload))


def task_file(root, path="local/d/file"):
    return TaskFile(root / "web", path, "destination")


USERS = {
    "cat": lambda root: AllocationFiles(root).read(FILE, 0, 99),
    "source": lambda root: task_file(root).read(99),
    "destination": lambda root: task_file(root).write(b"ours", Access(0o600)),
    "command": lambda root: task_file(root).make_executable(),
    "artifact": write_artifact,
    "payload": write_payload,
    "removal": remove,
}


@pytest.mark.sweep
@pytest.mark.parametrize("user", USERS)
@pytest.mark.parametrize(
    "trap",
    [
        *("link file", "hard file", "fifo file", "bind file", "swap file"),
        *("link d", "fifo d", "bind d", "swap d"),
    ],
)
def test_no_link_mount_or_fifo_gives_access_outside_the_allocation(
    root, outside, mount, monkeypatch, user, trap
):
    def put(make):
        place.rename(root / "web/moved")
        make(target, place)

    def swap_and_open(opened, *arguments, **more):
        if opened == name and not place.is_symlink():
            put(os.symlink)
        return real_open(opened, *arguments, **more)

    (kind, name), real_open = trap.split(), os.open
    place, target = root / FILE, outside / "file"
    if name == "d":
        place, target = place.parent, outside
    if kind == "bind":
        mount("--bind", target, place)
    elif kind == "swap":
        monkeypatch.setattr(os, "open", swap_and_open)
    else:
        put({"link": os.symlink, "hard": os.link}.get(kind, lambda _, x: os.mkfifo(x)))

    with suppress(OSError, NodestateError):
        assert "theirs" not in str(USERS[user](root))


@pytest.mark.parametrize("place", [FILE, "web/local/d", "web", ""])
def test_removal_skips_and_names_a_mount_point_and_deletes_the_rest(
    root, outside, mount, place
):
    for name in "az":
        (root / name / "full").mkdir(parents=True)
    mount("--bind", outside / "file" if place == FILE else outside, root / place)

    with pytest.raises(OSError, match=f"{root / place}' is left: mount points"):
        remove(root)

    assert [one.name for one in root.iterdir()] == ["web" if place else "file"]


def test_without_a_mount_table_devices_tell_mounts_apart(root, mount, monkeypatch):
    monkeypatch.setattr(mounts, "_HAS_TABLE", False)
    USERS["destination"](root)
    mount("-t", "tmpfs", "other", root / "web/local")

    with pytest.raises(NodestateError, match="mount points"):
        USERS["destination"](root)


def test_the_alloc_directory_may_be_a_symlink_to_a_mount(tmp_path, mount):
    (tmp_path / "disk").mkdir()
    mount("-t", "tmpfs", "disk", tmp_path / "disk")
    (tmp_path / "alloc").symlink_to("disk")

    write_payload(tmp_path / "alloc/one")
    for use in USERS.values():
        use(tmp_path / "alloc/one")

    assert not any((tmp_path / "disk").iterdir())


@pytest.mark.slow
def test_a_deep_tree_takes_few_descriptors(root):
    path = "local/" + "deep/" * 1200 + "f"
    try:
        with few_open_files():
            task_file(root, path).write(b"1", Access(0o600))
            assert AllocationFiles(root).read(f"web/{path}", 0, 9) == (b"1", 1)
            remove(root)
        assert not root.exists()
    finally:
        subprocess.run(["rm", "-rf", root], check=True)  # pytest would recurse


def test_removal_does_not_follow_a_directory_that_is_moved_out(root, monkeypatch):
    def move_and_unlink(name, **more):
        if name == "file":
            (partial_directory(root) / "web/local/d").rename(root.parent / "d")
        unlink(name, **more)

    unlink = os.unlink
    monkeypatch.setattr(os, "unlink", move_and_unlink)

    with pytest.raises(OSError, match="was changed"):
        remove(root)

    assert (root.parent / "d").exists()


def test_a_non_root_user_removes_own_directories_that_lack_permissions(
    root, monkeypatch
):
    user = os.geteuid()
    monkeypatch.chdir(root)
    for path in (root, *root.rglob("*")):
        os.chown(path, user or 12, -1)
    (root / "web/local/d").chmod(0o500)
    (root / "web/local").chmod(0)
    os.seteuid(user or 12)
    try:
        remove_tree(Path("web"))
    finally:
        os.seteuid(user)

    assert not any(root.iterdir())


def test_a_size_counts_a_file_once_and_no_mount(root, tmp_path, mount):
    for path in (root / "web/big", tmp_path / "big"):
        path.write_bytes(os.urandom(1 << 20))
    (root / "web/again").hardlink_to(root / "web/big")
    (root / "web/link").symlink_to(tmp_path)
    (tmp_path / "share").mkdir()
    (tmp_path / "big").rename(tmp_path / "share/big")
    mount("--bind", tmp_path / "share", root / "web/local/d")

    assert bytes_below(root) >> 20 == 1


def test_a_foreign_mount_in_the_place_of_secrets_is_not_entered(root, outside, mount):
    (root / "web/secrets").mkdir(exist_ok=True)
    mount("--bind", outside, root / "web/secrets")

    with pytest.raises(NodestateError, match="mount points"):
        TaskFile(root / "web", "secrets/file", "source").read(100)
