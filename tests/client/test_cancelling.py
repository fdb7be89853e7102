"""Tests that a task which uses a client leaves no socket open, whenever the task is cancelled."""

import asyncio
import itertools

from nodestate.client import Client, connections
from tests.scripted_server import Answer, scripted_server
from tests.waiting import soon


async def test_a_cancelled_task_leaves_no_socket_open(monkeypatch):
    sockets = []
    new_socket = connections._new_socket

    def note_socket(address):
        sockets.append(new_socket(address))
        return sockets[-1]

    async def use_client(address):
        async with Client(address) as client:
            await client.status.peers()

    monkeypatch.setattr(connections, "_new_socket", note_socket)
    async with scripted_server() as server:
        server.on("/v1/status/peers", Answer([]))
        for turns in itertools.count():
            task = asyncio.create_task(use_client(server.address))
            for _ in range(turns):
                await asyncio.sleep(0)
            if not task.cancel():
                break
            await asyncio.wait([task])
            assert task.cancelled()
            await soon(lambda: all(one.fileno() < 0 for one in sockets))

    task.result()
    assert sockets
