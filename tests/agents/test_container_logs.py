"""Tests the rotation of the log files of a task that runs in a container."""

from nodestate.agents.host.drivers.docker.logs import ContainerLog
from nodestate.agents.host.tree import LOGS
from tests.systems import list_each_descriptor_once


def test_each_rotation_within_one_write_removes_the_oldest_file(tmp_path, monkeypatch):
    logs = tmp_path.joinpath(*LOGS)
    logs.mkdir(parents=True)
    launch = {
        "directory": str(tmp_path / "task"),
        "log_files_max": 2,
        "log_bytes_max": 4,
    }
    log = ContainerLog(launch, "container")
    list_each_descriptor_once(monkeypatch)

    log.write([(1, b"2026-01-01T00:00:00Z " + b"abc\n" * 6)], 0)

    names = sorted(one.name for one in logs.glob("task.stdout.*"))
    assert names == ["task.stdout.4", "task.stdout.5"]
