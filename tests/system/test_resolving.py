"""Tests that a DNS look-up which hangs blocks neither other look-ups nor the exit of a process."""

import asyncio
import socket
import subprocess
import sys
import threading
from unittest.mock import Mock, patch

import pytest

from nodestate.cli.node.simulate_agents import FleetLoop
from nodestate.system.resolving import NameResolver, ResolvingLoop
from tests.fakes import settle
from tests.name_server import LOOPBACK, WAIT_S_MAX, answer_after
from tests.waiting import soon

INTERRUPTED_IN_A_LOOK_UP = """
import os, signal, socket, threading
from nodestate.cli.main import main

def hang(host, port, family=0, type=0, proto=0, flags=0):
    if flags & socket.AI_NUMERICHOST:
        raise socket.gaierror
    print("asked", flush=True)
    os.kill(os.getpid(), signal.SIGINT)
    threading.Event().wait()

socket.getaddrinfo = hang
signal.signal(signal.SIGINT, signal.default_int_handler)
main(["node", "status", "-address", "http://srv1.test:1"])
"""


@pytest.fixture
def answering():
    event = threading.Event()
    yield event
    event.set()


@pytest.mark.parametrize("new_loop", [ResolvingLoop, FleetLoop])
def test_hanging_dns_look_ups_block_neither_connections_nor_loop_shutdown(
    monkeypatch, answering, new_loop
):
    asked = answer_after(monkeypatch, answering.wait)

    async def connect():
        loop = asyncio.get_running_loop()
        names = [f"srv{number}.test" for number in range(40)]
        hanging = [loop.create_task(loop.getaddrinfo(name, 1)) for name in names]
        # A thread that began only after this test would ask a later test's name server.
        await soon(lambda: len(asked) == len(names))
        with socket.create_server((LOOPBACK, 0)) as server, socket.socket() as client:
            client.setblocking(False)
            await loop.sock_connect(client, server.getsockname())
        await asyncio.to_thread(int)
        assert not any(task.done() for task in hanging)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(connect())


async def test_a_look_up_is_shared_only_while_it_runs(monkeypatch, answering):
    asked = answer_after(monkeypatch, answering.wait)
    resolver = NameResolver()
    leaving = asyncio.create_task(resolver.look_up("srv1.test", 1))
    staying = asyncio.create_task(resolver.look_up("srv1.test", 1))
    await settle()

    leaving.cancel()
    answering.set()

    assert {address for *_, address in await staying} == {(LOOPBACK, 1)}
    assert len(asked) == 1
    await resolver.look_up("srv1.test", 1)
    assert len(asked) == 2


async def test_abandoned_look_ups_count_towards_the_limit(monkeypatch, answering):
    asked = answer_after(monkeypatch, answering.wait)
    monkeypatch.setattr("nodestate.system.resolving.LOOK_UPS_MAX", 1)
    resolver = NameResolver()
    abandoned = asyncio.create_task(resolver.look_up("srv1.test", 1))
    await soon(lambda: asked)
    abandoned.cancel()
    await settle()

    with pytest.raises(socket.gaierror, match="LOOK_UPS_MAX"):
        await resolver.look_up("srv2.test", 1)
    assert await resolver.look_up(LOOPBACK, 1)


@pytest.mark.slow
def test_an_interrupted_command_ends_though_its_look_up_hangs():
    ran = subprocess.run(
        [sys.executable, "-c", INTERRUPTED_IN_A_LOOK_UP],
        capture_output=True,
        timeout=WAIT_S_MAX,
        check=False,
    )

    assert b"asked" in ran.stdout


async def test_a_look_up_fails_if_no_thread_can_start_and_works_on_retry(monkeypatch):
    answer_after(monkeypatch, lambda: None)
    resolver = NameResolver()

    with (
        patch("_thread.start_new_thread", side_effect=RuntimeError("no thread")),
        pytest.raises(socket.gaierror, match="no thread"),
    ):
        await resolver.look_up("srv1.test", 1)

    assert await resolver.look_up("srv1.test", 1)


async def test_a_failed_look_up_is_not_remembered(monkeypatch):
    answer_after(monkeypatch, Mock(side_effect=[socket.gaierror, None]))
    resolver = NameResolver()
    with pytest.raises(socket.gaierror):
        await resolver.look_up("srv1.test", 1)

    assert await resolver.look_up("srv1.test", 1)
