"""Tests that stopping a local cluster waits for a server that is saving its state, but not
for one that hangs.
"""

import asyncio
import signal
import sys
from functools import partial
from itertools import count
from types import SimpleNamespace

import pytest

from nodestate.local import stopping
from nodestate.local.cluster import LocalCluster, write_configs
from nodestate.local.keeper import Keeper
from nodestate.local.processes import STOP_S
from nodestate.replication import rescue
from nodestate.wire.doctor import JOURNAL_LOST, SAVING_AT_STOP
from tests.waiting import until

SAVES_UNTIL_SIGUSR1 = f"""
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM, signal.SIGUSR1])
print({SAVING_AT_STOP!r}, flush=True)
signal.sigwait([signal.SIGUSR1])
"""


@pytest.mark.parametrize(
    ("lines", "is_saving"),
    [
        ([], False),
        (["server started", JOURNAL_LOST], False),
        (["server started", rescue.SAVED, SAVING_AT_STOP, "peer disconnected"], True),
        ([SAVING_AT_STOP, JOURNAL_LOST], True),
        ([SAVING_AT_STOP, rescue.SAVED], False),
        ([SAVING_AT_STOP, rescue.NOT_SAVED], False),
        ([SAVING_AT_STOP, "server started"], False),
    ],
)
def test_a_server_counts_as_saving_until_its_log_shows_an_end_or_a_restart(
    tmp_path, lines, is_saving
):
    path = tmp_path / "log"
    path.write_text("\n".join(lines))
    with path.open("rb") as log:
        assert stopping.shows_saving(log) == is_saving


@pytest.mark.parametrize(
    ("saves_s", "waits_s"),
    [(0, STOP_S), (60, 60 + STOP_S), (9999, rescue.SAVE_S_MAX + STOP_S)],
)
def test_a_hung_server_gets_more_time_only_while_it_saves(
    monkeypatch, saves_s, waits_s
):
    seconds, said = [], []
    clock = SimpleNamespace(monotonic_s=lambda: len(seconds))
    monkeypatch.setattr(stopping, "SystemClock", lambda: clock)
    monkeypatch.setattr(stopping, "time", SimpleNamespace(sleep=seconds.append))
    monkeypatch.setattr(stopping, "os", SimpleNamespace(kill=lambda *_: None))

    has_stopped = stopping.wait_for_stop(
        lambda: False,
        lambda: {"server1": 7} if len(seconds) < saves_s else {},
        said.append,
    )

    assert not has_stopped
    assert len(seconds) == pytest.approx(waits_s, abs=1)
    assert len(said) == bool(saves_s)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["up", "down"])
def test_shutdown_waits_for_a_saving_server_even_if_paused_and_its_log_is_deleted(
    tmp_path, monkeypatch, command
):
    if command == "down" and sys.platform != "linux":
        pytest.skip("only Linux lets another process read a deleted log")
    said = []
    configs = write_configs(tmp_path, 1, 0, has_rpc=False)
    cluster = LocalCluster(configs, tmp_path, said.append)
    keeper = Keeper(cluster, [])
    (server,) = keeper._processes
    program = [sys.executable, "-c", SAVES_UNTIL_SIGUSR1, "agent", str(configs[0])]
    monkeypatch.setattr(server, "start", partial(server.start, command=program))
    seconds = count(step=STOP_S)

    def monotonic_s():
        now_s = next(seconds)
        if now_s == 2 * STOP_S:
            server.freeze()
        elif now_s == 5 * STOP_S:
            server._process.send_signal(signal.SIGUSR1)
            until(lambda: not server.is_running)
        return now_s

    async def keep():
        keeper._start_and_follow(server)
        until(server.log_text)
        server.files.log_path.unlink()
        if command == "down":
            cluster.down()

    clock = SimpleNamespace(monotonic_s=monotonic_s)
    monkeypatch.setattr(stopping, "SystemClock", lambda: clock)
    monkeypatch.setattr(keeper, "_keep", keep)

    asyncio.run(keeper._run())

    assert server.exit_code == 0
    assert sum("server1 is saving its state" in line for line in said) == 1
