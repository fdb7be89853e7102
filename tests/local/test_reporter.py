"""Tests what `nodestate up` tells its user of each fault and election."""

import asyncio
from errno import ENOSPC
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from nodestate.local import reporter
from nodestate.local.cluster import LocalCluster, write_configs
from nodestate.local.faults import ServerFault
from nodestate.local.probe import ServerAnswer
from nodestate.local.switches import FAULTS_NAME, FaultsSeen
from nodestate.model.text import NANOSECONDS

PAUSED, ISOLATED, DOWN = {"kind": "pause"}, {"kind": "isolate"}, {"kind": "kill"}
SLOW = {"kind": "slow_disk", "by_s": 0.2}
CUT = {"kind": "partition", "other": "server1"}


@pytest.fixture
def watched(tmp_path, monkeypatch):
    """A reporter on three servers, of which the first leads; the test sets time and faults."""
    seen = SimpleNamespace(said=[], faults=[], now_s=0)
    configs = write_configs(tmp_path, 3, 4646, has_rpc=False)
    cluster = LocalCluster(configs, tmp_path, seen.said.append)
    cluster.faults_path.parent.mkdir()
    clock = SimpleNamespace(
        monotonic_s=lambda: seen.now_s,
        now_ns=lambda: int(seen.now_s * NANOSECONDS),
        sleep=AsyncMock(),
    )
    seen.faults_path = cluster.faults_path
    monkeypatch.setattr(cluster, "faults", lambda _: seen.faults)
    monkeypatch.setattr(reporter, "SystemClock", lambda: clock)
    monkeypatch.setattr(reporter, "ask_server", AsyncMock(return_value=ServerAnswer()))
    seen.servers = cluster.servers
    seen.reporter = reporter.Reporter(cluster, cluster.servers[0])
    return seen


@pytest.mark.parametrize(
    ("looks", "told"),
    [
        ([({}, 1), ({}, 1)], []),
        (
            [({1: PAUSED}, 0), ({1: PAUSED}, 0), ({1: PAUSED}, 2), ({}, 2), ({}, 2)],
            ["server1 is paused", "server2 leads, after 2.0 s without a leader", "server1 serves again"],
        ),
        (
            [({2: ISOLATED, 3: ISOLATED}, 1), ({2: ISOLATED, 3: ISOLATED}, 0)],
            ["server2 is isolated", "server3 is isolated", "server1 steps down: it has no majority"],
        ),
        ([({1: PAUSED, 2: DOWN}, 0)], ["server1 is paused"]),
        # A slow server still leads, and a fault that is replaced has not ended.
        (
            [({1: SLOW}, 1), ({1: SLOW | {"by_s": 1}}, 1), ({}, 1)],
            ["server1 is on a slow disk (200ms)", "server1 is on a slow disk (1s)", "server1 is no longer on a slow disk (1s)"],
        ),
        (
            [({2: CUT}, 1), ({2: CUT, 3: CUT}, 0)],
            ["server2 is cut off from server1", "server3 is cut off from server1", "server1 steps down: it has no majority"],
        ),
        ([({2: DOWN | {"ends_at_s": 0.0}}, 1)], ["server2 is down, 0s left"]),
        # A killed server stops answering before its process is seen to end.
        ([({}, 0), ({1: DOWN}, 3)], ["server3 leads, after 1.0 s without a leader"]),
    ],
)  # fmt: skip
async def test_up_prints_each_fault_and_each_election_once(
    watched, monkeypatch, looks, told
):
    for faults, leader in looks:
        watched.now_s += 1
        watched.faults = [
            ServerFault(server=f"server{n}", **one) for n, one in faults.items()
        ]
        files = [None, *watched.servers][leader]
        monkeypatch.setattr(reporter, "ask_leader", AsyncMock(return_value=files))
        await watched.reporter.look(None, {})

    assert watched.said == told


@pytest.mark.parametrize("hangs", [True, False])
async def test_a_fault_during_a_leader_query_is_printed_before_the_election(
    watched, monkeypatch, hangs
):
    async def ask_leader(*_):
        if watched.faults:
            watched.now_s += 1.5
        else:
            watched.faults = [ServerFault("pause", "server1")]
            if hangs:
                await asyncio.Event().wait()
        return watched.servers[1]

    monkeypatch.setattr(reporter, "ask_leader", ask_leader)

    async with asyncio.timeout(10):
        await watched.reporter.look(None, {})
        await watched.reporter.look(None, {})

    assert watched.said == [
        "server1 is paused",
        "server2 leads, after 1.5 s without a leader",
    ]


async def test_the_servers_are_told_the_last_faults_with_their_times(
    watched, monkeypatch
):
    monkeypatch.setattr(reporter, "ask_leader", AsyncMock(return_value=None))
    monkeypatch.setattr(reporter, "ENDED_FAULTS_MAX", 2)
    isolated, paused = (
        ServerFault("isolate", "server1"),
        ServerFault("pause", "server2"),
    )

    for watched.now_s in range(1, 8):
        watched.faults = [isolated, paused] if watched.now_s % 2 else [isolated]
        await watched.reporter.look(None, {})

    told = msgspec.json.decode(watched.faults_path.read_bytes(), type=FaultsSeen)
    assert [
        (one.state, one.began_ns // NANOSECONDS, one.ended_ns // NANOSECONDS)
        for one in told.recent
    ] == [("isolated", 1, 0), ("paused", 3, 4), ("paused", 5, 6), ("paused", 7, 0)]


async def test_up_prints_faults_even_if_the_faults_file_cannot_be_written(
    tmp_path, monkeypatch
):
    said = []
    configs = write_configs(tmp_path, 1, 4646, has_rpc=False)
    cluster = LocalCluster(configs, tmp_path, said.append)  # without a data directory
    monkeypatch.setattr(
        cluster, "faults", Mock(return_value=[ServerFault("pause", "server1")])
    )

    await reporter.Reporter(cluster, cluster.servers[0]).look(None, {})

    assert said == ["server1 is paused"]


async def test_on_a_full_disk_the_servers_are_not_told_of_a_fault_that_has_ended(
    watched, monkeypatch, tmp_path
):
    monkeypatch.setattr(reporter, "ask_leader", AsyncMock(return_value=None))
    watched.faults = [ServerFault("pause", "server1")]
    await watched.reporter.look(None, {})
    (told,) = tmp_path.glob(f"*/{FAULTS_NAME}")
    monkeypatch.setattr(reporter, "put_json", Mock(side_effect=OSError(ENOSPC, "full")))

    watched.faults = []
    await watched.reporter.look(None, {})

    assert not told.exists()


async def test_a_defect_while_the_servers_are_asked_is_raised(watched, monkeypatch):
    monkeypatch.setattr(reporter, "ask_leader", AsyncMock(side_effect=KeyError))

    with pytest.raises(KeyError):
        await watched.reporter.look(None, {})
