"""Tests that the agent relies on no file whose directory entry may not be durable
after a failed sync.
"""

import errno

import pytest

from nodestate.agents.host.directory import open_directory
from nodestate.agents.host.local import LocalStore
from nodestate.clock import SystemIdSource
from nodestate.errors import ConfigError
from tests.systems import failing_directory_syncs, replace_syncs

NAME = "records/one"


def test_the_data_directory_does_not_open_while_directory_syncs_fail(tmp_path):
    for _ in range(2):
        with failing_directory_syncs(), pytest.raises(ConfigError, match="output"):
            open_directory(tmp_path, SystemIdSource()).__enter__()

    with open_directory(tmp_path, SystemIdSource()) as directory:
        assert directory.node_id


async def test_no_file_is_saved_while_the_sync_of_its_folders_parent_fails(tmp_path):
    store = LocalStore(tmp_path)

    for _ in range(2):
        with failing_directory_syncs(tmp_path), pytest.raises(OSError, match="output"):
            await store.replace(NAME, b"old")

    await store.replace(NAME, b"old")


async def test_a_file_is_not_overwritten_after_its_directory_sync_has_failed(
    tmp_path,
):
    store = LocalStore(tmp_path)
    await store.replace(NAME, b"old")

    with failing_directory_syncs():
        with pytest.raises(OSError, match="output"):
            await store.replace(NAME, b"longer")
        with pytest.raises(OSError, match="output"):
            await LocalStore(tmp_path).overwrite(NAME, 0, b"the next agent's")
    with pytest.raises(OSError, match="not durable"):
        await store.overwrite(NAME, 0, b"new")

    await store.replace(NAME, b"longer")
    await store.overwrite(NAME, 0, b"new")


async def test_a_file_can_be_overwritten_after_a_full_disk_has_refused_a_new_one(
    tmp_path, monkeypatch
):
    def refuse(_):
        raise OSError(errno.ENOSPC, "full")

    store = LocalStore(tmp_path)
    await store.replace(NAME, b"old")
    with monkeypatch.context() as patch:
        replace_syncs(patch, refuse)
        with pytest.raises(OSError, match="full"):
            await store.replace(NAME, b"longer")

    await store.overwrite(NAME, 0, b"new")


async def test_a_new_agent_syncs_a_files_folder_before_it_overwrites_the_file(tmp_path):
    await LocalStore(tmp_path).replace(NAME, b"old")

    folder = (tmp_path / NAME).parent
    with failing_directory_syncs(folder), pytest.raises(OSError, match="output"):
        await LocalStore(tmp_path).overwrite(NAME, 0, b"new")

    assert (tmp_path / NAME).read_bytes() == b"old"
