"""Tests servers with host names while the name server is slow, on uvloop as in production."""

import asyncio
import socket
import threading
from itertools import permutations
from unittest.mock import Mock

import pytest
import uvloop
from structlog.testing import capture_logs

from nodestate.replication.network import SystemNetwork
from nodestate.system.resolving import NameResolver
from tests.name_server import LOOPBACK, WAIT_S_MAX, answer_after
from tests.replication.clusters import in_virtual_time


def test_five_servers_look_up_all_their_peers_at_once_and_connect(monkeypatch):
    pairs = list(permutations(range(5), 2))
    everybody_asks = threading.Barrier(len(pairs), timeout=WAIT_S_MAX)
    answer_after(monkeypatch, everybody_asks.wait)

    async def connect_all():
        accepted = asyncio.Queue()
        handler = Mock(on_made=accepted.put_nowait)
        networks = [SystemNetwork() for _ in range(5)]
        listeners = [await one.listen(LOOPBACK, 0, lambda: handler) for one in networks]
        dials = [
            networks[own].connect(
                f"srv{peer}.test", listeners[peer].port(), Mock(), deadline_s=WAIT_S_MAX
            )
            for own, peer in pairs
        ]
        for connection in await asyncio.gather(*dials):
            connection.close()
            (await accepted.get()).close()
        for listener in listeners:
            await listener.close()

    uvloop.run(connect_all())


def test_a_look_up_that_never_ends_is_named_and_logged_once(monkeypatch):
    is_answered = threading.Event()
    answer_after(monkeypatch, is_answered.wait)
    monkeypatch.setattr("nodestate.replication.network.SLOW_LOOK_UP_S", 0)
    monkeypatch.setattr("nodestate.replication.network.LOOK_UP_S_MAX", 0)

    async def dial_twice():
        network = SystemNetwork()
        for _ in range(2):
            with pytest.raises(TimeoutError, match="no name server answers for srv1"):
                await network.connect("srv1.test", 1, Mock(), deadline_s=1)

    with capture_logs() as logs:
        uvloop.run(dial_twice())
    is_answered.set()

    assert [(one["event"], one["host"]) for one in logs] == [
        ("name server is slow", "srv1.test")
    ]


def test_a_failed_look_up_is_named(monkeypatch):
    unknown = socket.gaierror(socket.EAI_NONAME, "Unknown")
    answer_after(monkeypatch, Mock(side_effect=unknown))

    with pytest.raises(OSError, match=r"cannot look up the name srv1\.test: Unknown"):
        uvloop.run(SystemNetwork().connect("srv1.test", 1, Mock(), deadline_s=1))


@in_virtual_time
async def test_a_slow_name_is_logged_again_only_after_a_quick_look_up(monkeypatch):
    waits_s = [1, 3, 3, 1, 3]

    async def look_up(*_, **__):
        await asyncio.sleep(waits_s.pop(0))
        raise socket.gaierror

    monkeypatch.setattr(NameResolver, "look_up", look_up)
    network = SystemNetwork()
    counts = []
    while waits_s:
        with capture_logs() as logs:
            with pytest.raises(OSError, match="cannot look up"):
                await network.connect("srv1.test", 1, Mock(), deadline_s=1)
            await asyncio.sleep(10)
        counts.append(len(logs))

    assert counts == [0, 1, 0, 0, 1]
