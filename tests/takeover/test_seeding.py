"""Tests the data directory that an import writes, and the cluster that starts from it."""

import asyncio
import errno
import os
import stat
import tempfile
from contextlib import closing

import pytest
from msgspec.structs import replace

from nodestate.config.settings import ServerConfig
from nodestate.config.sources import load_config
from nodestate.errors import ConfigError, JournalError
from nodestate.fsm.state import State
from nodestate.local.processes import ServerProcess, lay_out, stop_all
from nodestate.raft.members import decode_image
from nodestate.storage import disk
from nodestate.storage.snapshots import SnapshotStore
from nodestate.takeover.seeding import seed_directory
from tests.fakes import FakeClock
from tests.real_server import HttpClient, attempts
from tests.takeover.snapshots import MANAGEMENT_SECRET, PASSWORD, recorded

SEGMENT_BYTES = 64 << 10


@pytest.fixture(scope="module")
def imported():
    return recorded()


def config_for(directory, **settings):
    return ServerConfig(
        data_dir=str(directory), segment_bytes=SEGMENT_BYTES, **settings
    )


def tree(directory):
    return sorted(str(one.relative_to(directory)) for one in directory.rglob("*"))


@pytest.mark.parametrize("is_there", [False, True])
async def test_the_imported_data_directory_is_readable_only_by_its_owner(
    tmp_path, imported, is_there
):
    directory = tmp_path / "var" / "data"
    if is_there:
        directory.mkdir(0o755, parents=True)

    await seed_directory(config_for(directory), imported)

    modes = {stat.S_IMODE(one.stat().st_mode) for one in directory.iterdir()}
    assert (stat.S_IMODE(directory.stat().st_mode), modes) == (0o700, {0o600})
    assert list(directory.parent.iterdir()) == [directory]


async def test_no_node_of_a_new_cluster_has_a_short_ttl(tmp_path):
    imported = recorded()
    key, node = next(iter(imported.state.nodes.items()))
    imported.state.put_at(State.nodes, key, replace(node, shows_life=True))

    await seed_directory(config_for(tmp_path), imported)

    assert imported.state.nodes[key] == node


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
async def test_files_belong_to_the_owner_of_a_prepared_volume(tmp_path, imported):
    (tmp_path / "lost+found").mkdir()
    os.chown(tmp_path, 1234, 1234)

    await seed_directory(config_for(tmp_path), imported)

    assert {one.stat().st_uid for one in tmp_path.iterdir() if one.is_file()} == {1234}


@pytest.mark.parametrize("name", ["identity", "notes.tmp", ".hidden"])
async def test_directory_with_data_is_not_touched(tmp_path, imported, name):
    (tmp_path / name).write_text("mine")

    with pytest.raises(ConfigError, match="is not empty"):
        await seed_directory(config_for(tmp_path), imported)

    assert tree(tmp_path) == [name]


async def test_file_in_the_directorys_place_is_not_touched(tmp_path, imported):
    (tmp_path / "data").write_text("mine")

    with pytest.raises(ConfigError, match="Not a directory"):
        await seed_directory(config_for(tmp_path / "data"), imported)


async def test_directory_that_cannot_be_made_leaves_no_parent(
    tmp_path, imported, monkeypatch
):
    def refuse(**_):
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(tempfile, "mkdtemp", refuse)

    with pytest.raises(JournalError, match="cannot write"):
        await seed_directory(config_for(tmp_path / "a/data"), imported)

    assert tree(tmp_path) == []


async def test_directory_of_a_running_server_is_not_touched(tmp_path, imported):
    running = disk.SystemDisk(tmp_path)
    running.lock()
    try:
        with pytest.raises(JournalError, match="in use by another server"):
            await seed_directory(config_for(tmp_path), imported)
    finally:
        running.close()

    assert tree(tmp_path) == ["lock"]


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("name", ["a/b/data", "."])
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_failure_at_any_write_leaves_nothing(
    tmp_path, imported, monkeypatch, name, is_cancelled
):
    write, loop = disk._write_all, asyncio.get_running_loop()
    for allowed in range(100):
        left = iter(range(allowed))
        task = loop.create_task(seed_directory(config_for(tmp_path / name), imported))

        def failing(*arguments, left=left, task=task):
            if next(left, None) is None:
                if not is_cancelled:
                    raise OSError(errno.ENOSPC, "full")
                loop.call_soon_threadsafe(task.cancel)
            write(*arguments)

        monkeypatch.setattr(disk, "_write_all", failing)
        await asyncio.wait([task])
        if not task.cancelled() and task.exception() is None:
            break
        assert is_cancelled or "No space left" in str(task.exception())
        assert tree(tmp_path) == []

    assert allowed > 5
    assert (tmp_path / name / "identity").exists()


async def test_any_listed_server_can_be_seeded_but_not_a_joining_server(
    tmp_path, imported
):
    second = lay_out(tmp_path)[1]
    config = load_config(second.config_path, {}, {"data_dir": str(second.data_dir)})

    await seed_directory(config, imported)

    assert (second.data_dir / "identity").exists()
    with pytest.raises(ConfigError, match="join is set"):
        await seed_directory(config_for(tmp_path / "data", join=True), imported)


async def test_the_founder_is_the_only_voter(tmp_path, imported):
    first = lay_out(tmp_path)[0]
    config = load_config(first.config_path, {}, {"data_dir": str(first.data_dir)})

    await seed_directory(config, imported)

    with closing(disk.SystemDisk(first.data_dir)) as seeded:
        seeded.lock_to_read()
        image = decode_image(SnapshotStore(seeded, FakeClock()).newest().configuration)
    members = image.configuration.members
    assert [one.is_voter for one in members] == [True, False, False]
    assert [bool(one.incarnation) for one in members] == [True, False, False]


def answer_of(files, path, is_wanted=lambda answer: answer.status == 200):
    for _ in attempts(60):
        try:
            answer = HttpClient(files.http).get(
                path, {"X-Nomad-Token": MANAGEMENT_SECRET}
            )
        except ConnectionError:
            continue
        if is_wanted(answer):
            return answer
    raise AssertionError(f"{files.name}: {path}\n{files.log_path.read_text()[-2000:]}")


@pytest.mark.slow
def test_empty_servers_started_before_the_seeded_server_wait_and_then_join(
    tmp_path, imported
):
    settings = {"acl_enabled": True, "segment_bytes": SEGMENT_BYTES}
    first, *others = laid_out = lay_out(tmp_path, settings=settings)
    config = load_config(first.config_path, {}, {"data_dir": str(first.data_dir)})
    asyncio.run(seed_directory(config, imported))
    processes = [ServerProcess(files) for files in laid_out]
    try:
        for process in processes[1:]:
            process.start()
        for files in others:
            answer_of(files, "/v1/status/leader", lambda _: True)
        assert not any(
            (one.data_dir / "journal-00000001.log").exists() for one in others
        )

        processes[0].start()
        answer_of(
            first,
            "/v1/operator/raft/configuration",
            lambda one: (
                one.status == 200
                and [server["Voter"] for server in one.json["Servers"]] == [True] * 3
            ),
        )
        for files in others:
            answer_of(files, "/v1/var/nomad/jobs/usesvar")
        processes[0].stop()

        for files in others:
            variable = answer_of(files, "/v1/var/nomad/jobs/usesvar?consistent")
            assert variable.json["Items"] == {"password": PASSWORD}
            assert len(answer_of(files, "/v1/allocations?namespace=*").json) == 11
    finally:
        stop_all(processes)
