"""Tests single runs of the agent's checks of its machine, such as disk space,
memory and commands.
"""

import asyncio
import errno
import os
import threading
from types import SimpleNamespace

import pytest

from nodestate.agents.host.health import node_checks
from nodestate.agents.host.health.node_checks import (
    HEALTHY,
    MIB,
    Reserve,
    Thresholds,
    built_in_checks,
    command_check,
)
from tests.agents.hosts import WITH_A_CHILD, take_pids
from tests.fakes import settle
from tests.local.running import is_alive

PATH = {"PATH": os.environ["PATH"]}


def run(name, path, **thresholds):
    return built_in_checks(path, Thresholds(**thresholds))[name].run()


@pytest.mark.parametrize(
    ("reserve", "total", "free", "healthy"),
    [
        (Thresholds().disk, 100_000, 320, True),
        (Thresholds().disk, 100_000, 319, None),
        (Thresholds().disk, 100_000, 256, None),
        (Thresholds().disk, 100_000, 255, False),
        (Thresholds().disk, 100, 7, True),
        (Thresholds().disk, 100, 4, False),
        (Reserve(percent=10), 100_000, 9999, False),
        (Reserve(percent=90), 100, 95, True),
        (Reserve(amount=200), 100, 100, False),
        (Reserve(), 100, 0, True),
    ],
)
async def test_the_disk_check_is_undecided_between_its_two_thresholds(
    monkeypatch, tmp_path, reserve, total, free, healthy
):
    usage = SimpleNamespace(total=total * MIB, free=free * MIB)
    monkeypatch.setattr(node_checks.psutil, "disk_usage", lambda _: usage)

    assert (await run("disk", tmp_path, disk=reserve)).healthy is healthy


@pytest.mark.parametrize(
    ("total", "free", "verdict"),
    [
        (10**6, 500_000, (None, "")),
        (
            10**6,
            499_999,
            (False, "less than 500000 inodes free for the data directory"),
        ),
        (10**6, 700_000, HEALTHY),
        (0, 0, HEALTHY),
    ],
)
async def test_inodes_are_checked_only_where_their_number_is_fixed(
    monkeypatch, tmp_path, total, free, verdict
):
    disk = SimpleNamespace(f_files=total, f_favail=free)
    monkeypatch.setattr(node_checks.os, "statvfs", lambda _: disk)

    assert await run("inodes", tmp_path, inodes=Reserve(500_000)) == verdict


async def test_the_read_only_check_passes_and_leaves_no_file_in_a_writable_directory(
    tmp_path,
):
    assert await run("read-only", tmp_path) == HEALTHY
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("number", "healthy"),
    [
        (errno.EROFS, False),
        (errno.EIO, False),
        (errno.ENOSPC, True),
        (errno.EMFILE, None),
    ],
)
async def test_a_full_disk_is_not_read_only(monkeypatch, tmp_path, number, healthy):
    def refuse(**_):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(node_checks.tempfile, "TemporaryFile", refuse)

    assert (await run("read-only", tmp_path)).healthy is healthy


@pytest.mark.parametrize(
    ("available", "pressure", "limit", "healthy"),
    [
        (4000, 99, 25, True),
        (300, 99, 25, None),
        (100, 25, 25, False),
        (100, 13, 25, None),
        (100, 12, 25, True),
        (100, 0, 0, False),
        (100, None, 25, False),
    ],
)
async def test_memory_is_unhealthy_when_it_is_short_and_work_waits_for_it(
    monkeypatch, tmp_path, available, pressure, limit, healthy
):
    memory = SimpleNamespace(total=8000 * MIB, available=available * MIB)
    monkeypatch.setattr(node_checks.psutil, "virtual_memory", lambda: memory)
    monkeypatch.setattr(node_checks, "PRESSURE_FILE", tmp_path / "memory")
    if pressure is not None:
        (tmp_path / "memory").write_text(
            "some avg10=99.00 avg60=99.00 avg300=99.00 total=9\n"
            f"full avg10=99.00 avg60={pressure}.00 avg300=0.00 total=9\n"
        )

    assert (await run("memory", tmp_path, pressure_percent=limit)).healthy is healthy


async def test_a_hung_disk_check_runs_in_a_daemon_thread(monkeypatch, tmp_path):
    returned, threads = threading.Event(), []

    def hang(_):
        threads.append(threading.current_thread())
        returned.wait(60)
        raise OSError(errno.EIO, "gone")

    monkeypatch.setattr(node_checks.psutil, "disk_usage", hang)
    running = asyncio.create_task(run("disk", tmp_path))
    await settle()
    running.cancel()
    await settle()
    assert not running.done()

    returned.set()
    await asyncio.wait([running])
    assert [one.daemon for one in threads] == [True]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "verdict"),
    [
        ("cat; echo fine", HEALTHY),
        ("echo warm; exit 1", (False, "warm")),
        ("echo oh >&2; printf 'a\\033\\377 | t=9\\nb'; exit 2", (False, "a \ufffd")),
        ("exit 3", (False, "the check ended with exit code 3")),
        ("echo oh >&2; exit 127", (False, "oh")),
        ("kill -9 $$", (False, "the check ended with signal 9")),
        ("head -c 999999 /dev/zero | tr '\\0' x; exit 2", (False, "x" * 256)),
        ("sleep 300 &", HEALTHY),
    ],
)
async def test_a_check_commands_result_is_read_like_a_nagios_plugins(command, verdict):
    assert await command_check(command, PATH).run() == verdict


@pytest.mark.slow
async def test_nothing_is_left_of_a_command_that_is_stopped(tmp_path):
    check = command_check(f"cd {tmp_path}; {WITH_A_CHILD}", PATH)
    running = asyncio.create_task(check.run())
    processes = await take_pids(tmp_path / "pids")

    running.cancel()
    await asyncio.wait([running])

    assert not any(map(is_alive, processes))


def test_only_the_read_only_check_fails_by_timing_out(tmp_path):
    checks = built_in_checks(tmp_path, Thresholds())

    assert [name for name in checks if checks[name].fails_when_late] == ["read-only"]
