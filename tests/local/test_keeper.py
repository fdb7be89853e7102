"""Tests what `nodestate up` tells its user at the start."""

import pytest

from nodestate.local import keeper
from nodestate.local.cluster import LocalCluster, write_configs
from nodestate.local.ending import ClusterError
from nodestate.local.faults import ServerFault
from nodestate.local.processes import program_off_path
from tests.fakes import FakeClock


def test_a_symlink_on_path_counts_as_nodestate_being_on_path(tmp_path, monkeypatch):
    program, link = tmp_path / "venv/nodestate", tmp_path / "bin/nodestate"
    for path in (program, link):
        path.parent.mkdir()
    program.touch(0o755)
    monkeypatch.setattr("sys.executable", str(program.with_name("python")))
    monkeypatch.setenv("PATH", str(link.parent))
    assert program_off_path() == program

    link.symlink_to(program)

    assert program_off_path() is None


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (None, "cannot be read: No such file or directory"),
        ("name", "Expected '=' after a key in a key/value pair (at end of document)"),
        ('name = "a"', "'servers' is missing"),
        ('name = "a"\nservers = []', "'servers' has no entry with this server's name"),
    ],
)
def test_an_unusable_settings_file_is_named_with_its_fault(tmp_path, text, said):
    path = tmp_path / "mine.toml"
    if text:
        path.write_text(text)

    with pytest.raises(ClusterError) as raised:
        LocalCluster([path], tmp_path, print)

    assert str(raised.value) == f"cannot read the servers' settings: {path}: {said}"


@pytest.mark.parametrize(("left_s", "wait_count"), [(None, 1), (3600.0, 3)])
async def test_the_time_limit_of_the_start_waits_for_a_timed_fault(
    tmp_path, monkeypatch, left_s, wait_count
):
    configs = write_configs(tmp_path, 1, 4646, has_rpc=False)
    cluster, clock, waits = LocalCluster(configs, tmp_path, print), FakeClock(), []
    end_s = left_s and clock.monotonic_s() + left_s
    cluster.faults_path.parent.mkdir()
    cluster.injected.put([ServerFault("kill", "server1", ends_at_s=end_s)])

    async def time_out(*_, check, **__):
        waits.append(check())
        clock.pause(2000)
        raise TimeoutError("not ready")

    monkeypatch.setattr(keeper, "SystemClock", lambda: clock)
    monkeypatch.setattr(keeper, "wait_for_leader", time_out)

    with pytest.raises(ClusterError, match="not ready; server1 is down"):
        await keeper.Keeper(cluster, [])._wait_until_serving(None)

    assert len(waits) == wait_count
