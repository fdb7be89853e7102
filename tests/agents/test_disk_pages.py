"""Tests that a disk's pages make a whole copy or none, and reach nothing outside the disk."""

import errno
import os
import stat

import msgspec
import pytest

from nodestate.agents.host import disk_pages
from nodestate.agents.host.disk_pages import DiskReader, DiskWriter, Page, Piece
from nodestate.agents.host.folders import LocalFolders
from tests.agents.assigned import ALLOCATION_ID
from tests.agents.mounting import mount  # noqa: F401  a fixture

TASKS = ["web"]
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="gives files away")


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(disk_pages, "PAGE_BYTES", 4096)
    monkeypatch.setattr(disk_pages, "sync_all", lambda _: None)


@pytest.fixture
def old(tmp_path):
    root = tmp_path / "old"
    for folder in ("alloc/data", "alloc/logs", "web/local", "web/secrets", "web/tmp"):
        (root / folder).mkdir(parents=True)
        (root / folder / "file").write_text(folder)
    (root / "alloc/data/large").write_bytes(os.urandom(10_000))
    return root


def copy(*olds):
    new = olds[0].with_name("new")
    reader, writer = DiskReader(olds, TASKS), DiskWriter(new, TASKS)
    while not writer.write(reader.page(writer.page_count)):
        assert not new.exists()
    return new, writer


def described(root):
    def describe(path):
        status = path.lstat()
        if path.is_symlink():
            return str(path.readlink()), status.st_uid
        content = path.is_file() and path.read_bytes()
        return content, status.st_mode, status.st_uid, status.st_gid, status.st_mtime_ns

    return {str(x.relative_to(root)): describe(x) for x in root.glob("*/*/**/*")}


def test_a_copy_has_the_shared_data_and_each_local_as_they_were_and_nothing_else(old):
    local = old / "web/local"
    (local / "closed/empty").mkdir(parents=True)
    (local / "closed/nothing").touch(0o400)
    (local / "closed").chmod(0o2550)
    (local / os.fsdecode(b"caf\xe9")).write_bytes(bytes(9000))
    (local / "link").symlink_to("../secrets/file")
    (local / "twin").hardlink_to(old / "alloc/data/file")

    new, writer = copy(old)

    kept = ("alloc/data/", "web/local/")
    assert described(new) == {
        x: y for x, y in described(old).items() if x.startswith(kept)
    }
    assert sorted(x.name for x in new.glob("*/*")) == ["data", "local"]
    assert (writer.left_out_count, new.with_suffix(".new").exists()) == (0, False)


@needs_root
def test_a_copy_keeps_owners_but_no_setuid(old):
    os.chown(old / "web/local/file", 70, 71)
    (old / "web/local/file").chmod(0o6755)

    status = (copy(old)[0] / "web/local/file").stat()

    assert (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)) == (
        70,
        71,
        0o755,
    )


def test_what_leads_out_of_the_disk_is_left_out_and_counted(old):
    os.mkfifo(old / "alloc/data/pipe")
    (old / "web/local").rename(old / "web/was")
    (old / "web/local").symlink_to("secrets")

    new, writer = copy(old)

    assert sorted(described(new)) == ["alloc/data/file", "alloc/data/large"]
    assert (writer.left_out_count, writer.first_left_out) == (2, "alloc/data/pipe")


@needs_root
@pytest.mark.parametrize(
    ("other_name", "mode", "user", "is_copied"),
    [
        ("web/tmp/file", 0o644, 71, True),
        ("web/tmp/file", 0o600, 70, True),
        ("alloc/data/file", 0o600, 71, True),
        ("web/tmp/file", 0o660, 71, False),
    ],
)
def test_a_file_with_a_hard_link_is_copied_unless_it_may_be_somebody_elses_secret(
    old, other_name, mode, user, is_copied
):
    os.chown(old / "web/local", 70, 70)
    os.chown(old / other_name, user, user)
    (old / other_name).chmod(mode)
    (old / "web/local/hard").hardlink_to(old / other_name)

    if is_copied:
        assert "web/local/hard" in described(copy(old)[0])
    else:
        with pytest.raises(OSError, match="'web/local/hard': it has a hard link"):
            copy(old)


@pytest.mark.skipif(os.geteuid() != 0, reason="gives files to other users")
@pytest.mark.parametrize(("user", "is_copied"), [(70, True), (0, False)])
def test_a_link_in_the_shared_folder_takes_no_secret_of_the_agent_along(
    old, user, is_copied
):
    os.chown(old / "web/local", 70, 70)
    (old / "alloc/data").chmod(0o777)
    private = old / "private"
    private.touch(0o600)
    os.chown(private, user, user)
    (old / "alloc/data/hard").hardlink_to(private)

    if is_copied:
        assert "alloc/data/hard" in described(copy(old)[0])
    else:
        with pytest.raises(OSError, match="it has a hard link"):
            copy(old)


def test_a_folder_that_cannot_be_looked_up_is_not_taken_for_removed(old, monkeypatch):
    def lstat(path, **options):
        if str(path).endswith("web/local"):
            raise PermissionError(errno.EACCES, "")
        return os.stat(path, follow_symlinks=False, **options)  # noqa: PTH116  takes `dir_fd`

    monkeypatch.setattr(os, "lstat", lstat)

    with pytest.raises(OSError, match="'web/local': Permission denied"):
        copy(old)


@pytest.mark.parametrize("size", [1 << 20, 300_004])
def test_a_sparse_file_costs_what_it_holds(old, size):
    with (old / "web/local/sparse").open("wb") as file:
        for offset in (100_000, 300_000):
            file.seek(offset)
            file.write(b"data")
        file.truncate(size)
    with (old / "web/local/void").open("wb") as file:
        file.truncate(size)
    if (old / "web/local/void").stat().st_blocks:
        pytest.skip("needs a file system with holes")

    new, writer = copy(old)

    assert described(new).items() <= described(old).items()
    assert {"web/local/sparse", "web/local/void"} <= described(new).keys()
    assert writer.byte_count < 150_000


def rewrite(path):
    modified_ns = path.stat().st_mtime_ns
    with path.open("r+b") as file:
        file.write(os.urandom(10_000))
    os.utime(path, ns=(0, modified_ns + 10**9))


@pytest.mark.parametrize(
    "change", [rewrite, lambda path: (path.parents[1] / "link").hardlink_to(path)]
)
def test_a_file_that_changes_in_mid_copy_is_sent_only_in_a_new_copy(old, change):
    reader = DiskReader([old], TASKS)
    reader.page(0)
    change(old / "alloc/data/large")

    for _ in range(2):
        with pytest.raises(OSError, match="'alloc/data/large': the data has changed"):
            reader.page(1)
    writer = DiskWriter(old.with_name("new"), TASKS)
    while not writer.write(reader.page(writer.page_count)):
        pass
    assert described(old.with_name("new")).items() <= described(old).items()


def test_a_file_that_was_rewritten_while_the_sender_restarted_is_noticed(old):
    writer = DiskWriter(old.with_name("new"), TASKS)
    writer.write(DiskReader([old], TASKS).page(0))
    rewrite(old / "alloc/data/large")

    with pytest.raises(ValueError, match="has changed"):
        writer.write(DiskReader([old], TASKS).page(1))


def test_a_copy_that_failed_in_its_first_page_looks_at_the_files_again(old):
    reader = DiskReader([old], TASKS)
    reader.page(0)
    rewrite(old / "alloc/data/large")

    with pytest.raises(OSError, match="has changed"):
        reader.page(0)
    assert reader.page(0) == DiskReader([old], TASKS).page(0)


def test_a_disk_has_ended_only_with_the_last_slice_of_its_last_page(old):
    last = copy(old)[1].page_count - 1
    reader = DiskReader([old], TASKS)

    first = reader.slice(last, 0, 10)
    assert not reader.has_ended
    rest = reader.slice(last, 10, first.size - 10)

    assert reader.has_ended
    assert first.content + rest.content == reader.page(last)


@pytest.mark.slow
def test_a_mount_is_left_out(old, mount):  # noqa: F811  the fixture
    (old / "web/local/volume").mkdir()
    mount("--bind", old / "web/secrets", old / "web/local/volume")

    new, writer = copy(old)

    assert [one.name for one in (new / "web/local").iterdir()] == ["file"]
    assert writer.first_left_out == "web/local/volume"


@pytest.mark.slow
def test_a_mounted_file_is_left_out(old, mount):  # noqa: F811  the fixture
    os.truncate(old / "web/secrets/file", 1 << 20)
    mount("--bind", old / "web/secrets/file", old / "web/local/file")

    new, writer = copy(old)

    assert not list((new / "web/local").iterdir())
    assert (writer.left_out_count, writer.first_left_out) == (1, "web/local/file")


def test_a_folder_is_found_in_a_successor_that_never_started(old):
    (old.with_name("next") / "alloc").mkdir(parents=True)
    (old / "alloc/data").rename(old.with_name("next") / "alloc/data")

    new, _ = copy(old.with_name("next"), old)

    assert len(described(new)) == 3


def test_a_removed_disk_is_not_taken_for_an_empty_one(tmp_path):
    with pytest.raises(OSError, match="has been removed"):
        copy(tmp_path / "old")


@pytest.mark.parametrize("is_changed", [False, True])
def test_a_restarted_sender_goes_on_unless_it_finds_other_files(old, is_changed):
    writer = DiskWriter(old.with_name("new"), TASKS)
    writer.write(DiskReader([old], TASKS).page(0))
    if is_changed:
        (old / "alloc/data/file").unlink()
        with pytest.raises(ValueError, match="has changed"):
            writer.write(DiskReader([old], TASKS).page(1))
        return
    while not writer.write(DiskReader([old], TASKS).page(writer.page_count)):
        pass

    assert described(old.with_name("new")).items() <= described(old).items()
    assert writer.byte_count == 10_019


def test_a_page_is_the_same_when_it_is_asked_for_again(old):
    reader = DiskReader([old], TASKS)
    pages = [reader.page(number) for number in (0, 1, 1, 2, 0)]

    assert (pages[1], pages[0]) == (pages[2], pages[4])


async def test_an_unfinished_copy_is_no_disk_and_goes_with_its_allocation(old):
    folders = LocalFolders(old.parent)
    DiskWriter(old.with_name("new"), TASKS).write(DiskReader([old], TASKS).page(0))

    assert old.with_name("new.new").exists()
    assert not old.with_name("new").exists()
    await folders.close("new")
    assert not old.with_name("new.new").exists()


async def test_what_a_crash_leaves_of_a_removed_disk_is_no_disk(old, monkeypatch):
    def crash_within(path):
        if (file := path / "web/local/file").exists():
            file.unlink()
            raise InterruptedError

    old = old.rename(old.with_name(ALLOCATION_ID))
    with monkeypatch.context() as patch:
        patch.setattr("nodestate.agents.host.folders.remove_tree", crash_within)
        with pytest.raises(InterruptedError):
            await LocalFolders(old.parent).remove(ALLOCATION_ID)

    with pytest.raises(OSError, match="has been removed"):
        copy(old)
    restarted = LocalFolders(old.parent)
    assert restarted.ids() == [ALLOCATION_ID]
    assert await restarted.is_worth_removing(ALLOCATION_ID)
    await restarted.remove(ALLOCATION_ID)
    assert not list(old.parent.iterdir())


def test_a_new_copy_keeps_nothing_of_an_unfinished_one(old):
    (old.with_name("new.new") / "web/local/stale").mkdir(parents=True)

    assert "web/local/stale" not in described(copy(old)[0])


@pytest.mark.parametrize(
    "path",
    [
        "../x",
        "/x",
        "web/local/../../../x",
        "web/secrets/x",
        "web/local",
        "db/local/x",
        "web/local/link",
        "web/local/link/x",
    ],
)
@pytest.mark.parametrize("kind", ["file", "link"])
def test_a_page_writes_nothing_outside_the_disk(tmp_path, path, kind):
    (tmp_path / "outside").mkdir()
    pieces = [
        Piece(b"web/local/link", "link", content=bytes(tmp_path / "outside")),
        Piece(path.encode(), kind, size=1, content=b"x"),
    ]
    page = msgspec.msgpack.encode(Page(pieces, 0, 0, is_last=True))

    with pytest.raises((ValueError, OSError)):
        DiskWriter(tmp_path / "new", TASKS).write(page)

    assert [*tmp_path.rglob("x"), *tmp_path.glob("new")] == []


def test_each_file_is_synced_before_the_copy_gets_its_name(old, monkeypatch):
    new, synced = old.with_name("new"), set()

    def sync_all(descriptor):
        assert not new.exists()
        synced.add(os.fstat(descriptor).st_ino)

    monkeypatch.setattr(disk_pages, "sync_all", sync_all)
    monkeypatch.setattr(disk_pages, "PAGE_BYTES", 1 << 20)
    monkeypatch.setattr(disk_pages, "SYNCS_AT_ONCE_MAX", 2)
    for name in "abcde":
        (old / "web/local" / f"small-{name}").write_bytes(b"x")
    reader, writer = DiskReader([old], TASKS), DiskWriter(new, TASKS)
    while not writer.write(reader.page(writer.page_count)):
        pass

    entries = (one for one in new.glob("*/*/**") if not one.is_symlink())
    assert synced == {one.stat().st_ino for one in entries}
