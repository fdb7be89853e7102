"""The client without an event loop: nothing is missing, and what comes is the same."""

import asyncio
import gc
import inspect
import subprocess
import sys

import pytest

from nodestate.client import Client, SyncClient
from nodestate.client.sync import LoopThread
from nodestate.errors import ResponseError
from tests.scripted_server import NODE_ID, Answer, node, scripted_server


@pytest.fixture
def scripted():
    loop = LoopThread()
    loop.start()
    serving = scripted_server()
    yield loop.run(serving.__aenter__())
    loop.run(serving.__aexit__(None, None, None))
    loop.stop()


def parts(client):
    return {name: part for name, part in vars(client).items() if name[0] != "_"}


def methods(part):
    return {
        name
        for name, value in inspect.getmembers(type(part), callable)
        if not name.startswith("_")
    }


def test_every_method_has_its_synchronous_face():
    synchronous, asynchronous = parts(SyncClient()), parts(Client())
    behind = synchronous.pop("asynchronous")
    asynchronous.pop("addresses")

    assert isinstance(behind, Client)
    assert synchronous.keys() == asynchronous.keys()
    for name, part in asynchronous.items():
        assert methods(synchronous[name]) == methods(part), name


def test_it_asks_and_returns_the_value(scripted):
    scripted.add_nodes(node())
    with SyncClient(scripted.address) as client:
        (stub,) = client.nodes.list(prefix="f7")
        read = client.run(client.asynchronous.nodes.read(NODE_ID).answer())
        with pytest.raises(ResponseError, match="404"):
            client.jobs.read("none")

    assert (stub.id, read.value.id, read.index) == (NODE_ID, NODE_ID, 42)
    assert scripted.queries("/v1/nodes") == [{"prefix": "f7"}]


def test_it_watches(scripted):
    scripted.on("/v1/nodes", Answer([], index=2), Answer([node()], index=3))
    with SyncClient(scripted.address) as client:
        watch = client.nodes.watch()

        assert [len(next(watch)), len(next(watch))] == [0, 1]


def test_every_read_can_be_watched_and_tells_more_than_its_value(scripted):
    first, second = node(), node(Name="web2")
    scripted.on(f"/v1/node/{NODE_ID}", Answer(first, index=2), Answer(second, index=3))
    with SyncClient(scripted.address) as client:
        watch = client.nodes.read.watch(NODE_ID)
        names = [next(watch).name, next(watch).name]
        read = client.nodes.read.answer(NODE_ID)

    assert names == ["web1", "web2"]
    assert (read.value.name, read.index) == ("web2", 3)


def test_a_watch_goes_on_after_an_error(scripted):
    refusal = Answer("Permission denied", 403)
    scripted.on("/v1/nodes", Answer([], index=2), refusal, Answer([node()], index=3))
    with SyncClient(scripted.address) as client:
        watch = client.nodes.watch()
        assert next(watch) == []
        with pytest.raises(ResponseError, match="403"):
            next(watch)

        assert len(next(watch)) == 1


def test_an_iterator_that_ends_ends():
    async def count():
        yield 1
        yield 2

    with SyncClient() as client:
        assert list(client.iterate(count())) == [1, 2]


def test_it_needs_no_block(scripted):
    scripted.on("/v1/status/peers", Answer([]))
    assert SyncClient(scripted.address).status.peers() == []
    client = SyncClient(scripted.address)

    assert client.status.peers() == []
    client.close()
    client.close()
    with pytest.raises(RuntimeError, match="the client is closed"):
        client.status.peers()
    with client:
        assert client.status.peers() == []


def test_a_client_that_is_forgotten_lets_go_of_its_connections(scripted):
    scripted.on("/v1/status/peers", Answer([]))
    client = SyncClient(scripted.address)
    client.status.peers()
    behind = client.asynchronous

    del client
    gc.collect()

    with pytest.raises(RuntimeError, match="closed"):
        asyncio.run(behind.status.peers())


@pytest.mark.slow
def test_a_process_ends_in_silence_with_a_client_that_was_not_closed(scripted):
    scripted.on("/v1/status/peers", Answer([]))
    code = f"""
from nodestate.client import SyncClient
client = SyncClient("{scripted.address}")
print(client.status.peers())
"""

    ran = subprocess.run(
        [sys.executable, "-X", "dev", "-c", code],
        check=False,
        capture_output=True,
        text=True,
    )

    assert (ran.returncode, ran.stdout, ran.stderr) == (0, "[]\n", "")


def test_methods_say_what_they_do():
    assert SyncClient.__doc__
    assert SyncClient().nodes.drain.__doc__ == Client().nodes.drain.__doc__
