"""Tests that the history stops growing, and loses nothing, when the disk is nearly full."""

import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from nodestate.history import file, recorder

MIB = 1 << 20
OWN_MOUNTS = ["unshare", "--user", "--map-root-user", "--mount"]


@pytest.mark.release
@pytest.mark.parametrize("megabytes", [16, 24])
def test_history_leaves_the_journal_its_room_on_a_small_disk(tmp_path, megabytes):
    if not shutil.which("unshare") or subprocess.call([*OWN_MOUNTS, "true"]):
        pytest.skip("needs a mount namespace")
    program = [sys.executable, "-m", "tests.history.short_disk"]

    done = subprocess.run(
        [*OWN_MOUNTS, *program, tmp_path, str(megabytes)],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 0, done.stderr[-3000:]


@pytest.fixture
def disk(monkeypatch, tmp_path):
    """The file sees a disk of `size` bytes, with nothing else on it."""
    disk = SimpleNamespace(size=1 << 40)

    def usage(_):
        used = sum(one.stat().st_size for one in (tmp_path / "a").iterdir())
        return SimpleNamespace(free=max(disk.size - used, 0))

    monkeypatch.setattr(file.shutil, "disk_usage", usage)
    return disk


@pytest.mark.slow
async def test_history_on_a_short_disk_stays_near_its_minimum_size_during_writes(start):
    kept = start(history_free_bytes_min=1 << 50)
    add, sizes = kept.history.file.add, []

    async def measured(*arguments):
        await add(*arguments)
        sizes.append(kept.disk_bytes())

    kept.history.file.add = measured
    for _ in range(40):
        kept.change(3, byte_count=30_000)
        kept.history._close_batch(kept.index)
    await kept.write()

    assert max(sizes) < file.KEPT_BYTES_MIN + MIB
    await kept.check_from((await kept.page()).begins.index + 1)


@pytest.mark.slow
async def test_a_quiet_history_stays_whole_when_its_disk_fills_up(start, disk):
    kept = start()
    await kept.write(20, byte_count=40_000)
    begins = (await kept.page()).begins

    disk.size = kept.disk_bytes()
    await kept.rest(recorder.UPKEEP_S)

    assert kept.gauge("disk_short")
    assert (await kept.page()).begins == begins
    await kept.check_from(begins.index + 1)


async def test_history_stops_writing_before_the_disk_is_completely_full(kept, disk):
    await kept.write()
    disk.size = kept.disk_bytes() + 100_000

    await kept.write(byte_count=40_000)

    assert kept.disk_bytes() < disk.size
    assert "disk is full" in (await kept.page()).problem
