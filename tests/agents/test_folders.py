"""Tests the directories of allocations: their modes, secrets kept in memory, and sticky disks."""

import errno
import os
import subprocess
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from nodestate.agents.host import mounts
from nodestate.agents.host.folders import LocalFolders
from nodestate.agents.host.launch import Payload
from nodestate.agents.host.supervisor import RotatedLog
from tests.agents.mounting import mount, need_memory

__all__ = ["mount"]

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root has other users")


@pytest.fixture
def folders(tmp_path):
    root = tmp_path / "a b\\é"  # the mount table escapes such names
    root.mkdir()
    return LocalFolders(root)


async def make(folders, name="one/web", *, user=None, payload=""):
    launch = {"directory": str(folders.root / name), "user": user, "group": user}
    await folders.make(launch, Payload(Path(payload), b"in") if payload else None)
    return folders.root / name


def shell(text, directory, user=None):
    subprocess.run(["sh", "-ec", text], cwd=directory, user=user, check=True)


def texts(path):
    return sorted(one.read_text() for one in path.rglob("*") if one.is_file())


def test_only_folders_named_by_a_uuid_are_listed_as_allocations(folders):
    id_ = "01234567-89ab-cdef-0123-456789abcdef"
    for name in (id_, "lost+found", "-" * 36):
        (folders.root / name).mkdir()

    assert folders.ids() == [id_]


@pytest.mark.parametrize(
    ("free", "inodes", "free_inodes", "is_short"),
    [(20, 100, 30, False), (19, 100, 30, True), (20, 100, 29, True), (20, 0, 0, False)],
)
def test_a_disk_is_short_of_room_if_space_or_inodes_run_low(
    folders, monkeypatch, free, inodes, free_inodes, is_short
):
    disk = SimpleNamespace(f_blocks=105, f_bfree=free + 5, f_bavail=free)
    disk.f_files, disk.f_ffree, disk.f_frsize = inodes, free_inodes, 1 << 20
    monkeypatch.setattr(os, "statvfs", lambda _: disk)

    assert folders.is_short_of_room(free) is is_short
    assert folders.is_short_of_room(free + 1)


@pytest.mark.parametrize("work", ["head -c 2000000 /dev/urandom >f", "touch $(seq 50)"])
async def test_a_directory_is_worth_removing_for_its_space_or_its_inodes(
    folders, monkeypatch, work
):
    disk = SimpleNamespace(f_blocks=1_000_000, f_frsize=4096, f_files=200_000)
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    await make(folders)
    assert not await folders.is_worth_removing("one")

    shell(work, await make(folders))

    assert await folders.is_worth_removing("one")


@pytest.mark.slow
async def test_a_very_deep_payload_path_works_up_to_the_depth_limit(folders):
    path = "local/" + "d/" * 1200 + "f"
    try:
        own = await make(folders, payload=path, user=None if os.geteuid() else 12)
        shell(f"test -s {path}", own)
        with pytest.raises(OSError, match="MADE_DEPTH_MAX"):
            await make(folders, "one/other", payload="d/" * 3000)
    finally:
        await folders.remove("one")


@pytest.mark.slow
@as_root
async def test_any_user_writes_logs_and_removes_data_but_cannot_move_the_logs(folders):
    own = await make(folders, user=12)
    shell("touch data/f tmp/f logs/web.stdout.0", own.parent / "alloc")

    shell("touch f local/f secrets/f tmp/f", own, 12)
    shell("echo x >logs/app.log; rm -f data/f tmp/f", own.parent / "alloc", 12)
    shell("! mv logs x && ! rm -f logs/web.stdout.0", own.parent / "alloc", 12)


@pytest.mark.parametrize("plant", [os.symlink, os.link, lambda _, at: os.mkfifo(at)])
def test_a_log_is_not_written_through_what_a_task_has_planted(tmp_path, plant):
    (tmp_path / "theirs").touch()
    log = RotatedLog(tmp_path / "out", 3, 2)
    plant(tmp_path / "theirs", tmp_path / "out.1")

    log.write(b"abc")

    assert texts(tmp_path) == ["", "ab", "c"]


async def test_secrets_are_in_memory_until_their_allocation_is_closed(folders):
    other = await make(folders, "one2/web")
    for _ in range(2):
        own = await make(folders, payload="secrets/in")
        need_memory(own / "secrets")
        shell("printf true >x; chmod +x x; ./x", own / "secrets")
        await make(folders, payload="secrets/in")
        assert texts(own) == ["in", "true"]

        with (own / "secrets/x").open():
            await folders.close("one")
        assert texts(own) == []

    assert (other / "secrets").is_mount()
    await folders.remove("one2")
    shell("rm -r one; test ! -e one2", folders.root)


async def test_no_tmpfs_is_mounted_on_secrets_in_an_earlier_releases_allocation(
    folders,
):
    shell("mkdir -p one/alloc/logs one/web/secrets", folders.root)

    for name in ("one/later", "one/web"):
        assert not (await make(folders, name) / "secrets").is_mount()


async def test_an_agent_that_may_not_mount_says_so_once(folders, monkeypatch):
    with monkeypatch.context() as patch, capture_logs() as logged:
        patch.setattr(mounts, "_libc", SimpleNamespace(mount=lambda *_: -1))
        for name in ("one/web", "one/other", "two/web"):
            await make(folders, name)

    assert [one["event"] for one in logged] == ["secrets are kept on the disk"]
    assert not (await make(LocalFolders(folders.root)) / "secrets").is_mount()


async def test_secrets_get_no_tmpfs_under_a_private_mount_that_docker_would_not_see(
    folders, mount
):
    mount("--bind", "--make-private", folders.root, folders.root)

    assert not (await make(folders) / "secrets").is_mount()


@pytest.mark.parametrize("place", ["secrets", "secrets/share", "local/share"])
async def test_a_tasks_own_mount_is_not_unmounted(folders, mount, place):
    share = await make(folders) / place
    share.mkdir(exist_ok=True)
    mount("-t", "tmpfs", "theirs", share)
    (share / "f").write_text("theirs")

    with pytest.raises(OSError, match="mount points"):
        await folders.remove("one")

    assert texts(share) == ["theirs"]


async def test_folders_that_were_removed_by_hand_are_made_again(folders):
    own = await make(folders)
    shell("rm -rf one || true", folders.root)

    await make(folders)

    shell("ls local tmp secrets ../alloc/logs ../alloc/data", own)


@pytest.mark.sweep
@pytest.mark.parametrize("renames", range(3))
async def test_an_interrupted_sticky_disk_move_is_completed_by_a_retry(
    folders, monkeypatch, renames
):
    def rename_or_fail(*names, **more):
        if next(steps) == renames:
            raise OSError(errno.EIO, "cut off")
        rename(*names, **more)

    rename, steps = os.rename, iter(range(9))
    places = "local tmp secrets ../alloc/data ../alloc/tmp"
    shell(f"for x in {places}; do printf $x >$x/f; done", await make(folders))
    with monkeypatch.context() as patch, suppress(OSError):
        patch.setattr(os, "rename", rename_or_fail)
        await folders.inherit("two", "one", ["new", "web"])

    for _ in range(2):
        await folders.inherit("two", "one", ["new", "web"])
        own = await make(folders, "two/web")
        assert texts(own.parent) == ["../alloc/data", "local"]
        await make(folders)


@pytest.mark.slow
@as_root
async def test_a_sticky_disk_is_inherited_across_an_unstarted_allocation_by_a_new_user(
    folders,
):
    shell("echo 1 >local/f", await make(folders, user=12), 12)

    await folders.inherit("two", "one", ["web"])
    await folders.inherit("three", "two", ["web"])

    own = await make(folders, "three/web", user=34)
    shell("cp local/f local/g; rm -f local/f", own, 34)


@pytest.mark.sweep
@pytest.mark.parametrize("trap", ["link", "file", "mount", "gone"])
async def test_a_sticky_disk_inherits_nothing_from_a_link_file_mount_or_missing_folder(
    folders, tmp_path, mount, trap
):
    old = await make(folders)
    shell("mkdir outside; echo 1 >outside/f", tmp_path)
    if trap == "mount":
        mount("--bind", tmp_path / "outside", old / "local")
    elif trap == "gone":
        await folders.remove("one")
    else:
        command = f"ln -s {tmp_path}/outside" if trap == "link" else "touch"
        shell(f"rmdir local; {command} local", old)

    await folders.inherit("two", "one", ["web", "..", "a/b", "x" * 300])

    assert texts(await make(folders, "two/web") / "local") == []
