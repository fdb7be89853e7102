"""Tests the stored index of the last applied entry: exact after a kill or stop, a lower
bound after a reboot.
"""

import errno
import random
import signal
import subprocess
import sys

import pytest

from nodestate.errors import JournalError
from nodestate.storage.applied import APPLIED_FILE, AppliedFile, AppliedMark
from nodestate.storage.disk import SystemDisk
from nodestate.testing.simulated.disk import MemoryDisk


def marked(*indexes):
    disk = MemoryDisk()
    file = AppliedFile(disk, "i1")
    for index in indexes:
        file.record(index, 2)
    return disk, file


def found(disk):
    return AppliedFile(disk, "i1").found


def test_a_directory_without_the_applied_file_has_no_applied_mark_on_any_start():
    disk, file = marked()
    file.close()

    assert (file.found, found(disk), found(disk)) == (None, None, None)


def test_the_applied_mark_needs_no_sync_and_is_exact_after_a_kill():
    disk, _ = marked(7, 8, 9)
    disk.kill()

    assert disk.sync_count == 0
    assert found(disk) == found(disk) == AppliedMark(9, 2, is_exact=True)


@pytest.mark.parametrize("seed", range(8))
def test_after_a_power_cut_the_applied_mark_stays_inexact_over_restarts(seed):
    disk, _ = marked(7, 8, 9)
    disk.crash(random.Random(seed))

    file = AppliedFile(disk, "i1")
    file.close()

    assert file.found is None or not file.found.is_exact
    assert found(disk) == file.found


def test_after_a_clean_stop_the_applied_mark_is_exact_despite_a_reboot():
    disk, file = marked(9)
    file.close()
    disk.crash(random.Random(1))

    assert found(disk) == AppliedMark(9, 2, is_exact=True)


@pytest.mark.parametrize("seed", range(8))
def test_an_earlier_clean_stop_does_not_make_the_mark_exact_after_a_power_cut(seed):
    disk, file = marked(9)
    file.close()
    AppliedFile(disk, "i1").record(10, 2)
    disk.crash(random.Random(seed))

    assert not found(disk).is_exact


def test_a_damaged_applied_mark_is_ignored():
    content = marked(9)[0].read_file(APPLIED_FILE)
    for bit in range(8 * len(content)):
        disk, _ = marked(9)
        disk.flip_bit(APPLIED_FILE, bit)
        assert found(disk) is None
    for damaged in (b"", content[:-1], content + b"\0"):
        disk.put_file(APPLIED_FILE, damaged)
        AppliedFile(disk, "i1").record(3, 1)
        assert found(disk) == AppliedMark(3, 1, is_exact=True)


def test_the_applied_mark_of_another_data_directory_is_ignored():
    disk, _ = marked(9)

    assert AppliedFile(disk, "i2").found is None


def test_a_full_disk_at_a_stop_keeps_the_last_recorded_applied_mark():
    disk, file = marked(9)
    disk.failing["create"] = errno.ENOSPC

    file.close()

    assert found(disk) == AppliedMark(9, 2, is_exact=True)


def test_without_mmap_only_a_clean_stop_leaves_an_applied_mark():
    def refuse(name):
        raise JournalError(f"cannot map {name}")

    disk, _ = marked(9)
    disk.map_file = refuse
    AppliedFile(disk, "i1").record(10, 2)
    file = AppliedFile(disk, "i1")
    assert file.found is None

    file.record(11, 2)
    file.close()
    assert found(disk) == AppliedMark(11, 2, is_exact=True)


@pytest.mark.slow
def test_the_applied_mark_on_a_real_disk_survives_sigkill(tmp_path):
    program = (
        "import os, pathlib, sys\n"
        "from nodestate.storage.applied import AppliedFile\n"
        "from nodestate.storage.disk import SystemDisk\n"
        "disk = SystemDisk(pathlib.Path(sys.argv[1]))\n"
        "disk.lock()\n"
        "file = AppliedFile(disk, 'i1')\n"
        "file.record(9, 2)\n"
        "os.kill(os.getpid(), 9)\n"
    )
    ended = subprocess.run([sys.executable, "-c", program, tmp_path], check=False)
    assert ended.returncode == -signal.SIGKILL

    disk = SystemDisk(tmp_path)
    disk.lock()
    file = AppliedFile(disk, "i1")
    file.close()
    disk.close()
    assert file.found == AppliedMark(9, 2, is_exact=True)
