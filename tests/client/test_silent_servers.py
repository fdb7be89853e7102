"""Tests the client's watches and streams when their server is frozen or isolated, mostly
in virtual time.
"""

import asyncio
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial

import pytest

from nodestate.client import ONCE, SyncClient
from nodestate.client.connections import Connections
from nodestate.client.messages import REQUEST_TIMEOUT_S
from nodestate.testing import running_cluster, simulated_cluster
from nodestate.testing.simulated.sockets import HOST

BLIND_S_MAX = 10.0
KINDS = ("watch", "stream")


class Loop:
    """A watch or a stream in the background, which notes when it first saw each name."""

    def __init__(self, tool, kind):
        self.seen_at_s = {}
        self._tool = tool
        self._task = tool.run(self._begin(getattr(self, f"_{kind}")))

    async def _begin(self, run):
        return asyncio.create_task(run(self._tool.asynchronous))

    async def _watch(self, client):
        async for nodes in client.nodes.watch():
            self._note(one.name for one in nodes)

    async def _stream(self, client):
        async for entry in client.events.stream("Node"):
            self._note(one.record(dict)["Name"] for one in entry.events)

    def _note(self, names):
        self.seen_at_s = dict.fromkeys(names, time.monotonic()) | self.seen_at_s

    def sees(self, name, since_s):
        """Return the seconds from `since_s` until the name is seen, or raise its error."""
        ends_at_s = time.monotonic() + 2 * BLIND_S_MAX
        while name not in self.seen_at_s:
            if self._task.done():
                self._task.result()
            assert time.monotonic() < ends_at_s
            time.sleep(0.1)
        return self.seen_at_s[name] - since_s


@contextmanager
def looping(urls, kinds=KINDS, **options):
    with SyncClient(urls, **options) as tool:
        loops = [Loop(tool, kind) for kind in kinds]
        try:
            yield loops
        finally:
            tool.run(cancel([one._task for one in loops]))


async def cancel(tasks):
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def leader_first(cluster):
    leader = cluster.leader()
    return sorted(cluster.urls, key=lambda url: url != leader)


def blind_s(cluster, loops, since_s, name="new"):
    cluster.add_node(Name=name)
    return max(one.sees(name, since_s) for one in loops)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["pause", "isolate"])
@pytest.mark.parametrize("is_leader", [True, False])
def test_watches_and_streams_leave_a_server_that_fails_during_their_wait(
    fault, is_leader
):
    with simulated_cluster() as cluster:
        urls = leader_first(cluster)[:: 1 if is_leader else -1]
        with looping(urls) as loops:
            time.sleep(1.1)
            with getattr(cluster, fault)(urls[0]):
                assert blind_s(cluster, loops, time.monotonic()) < BLIND_S_MAX


@pytest.mark.sweep
@pytest.mark.parametrize("fault", ["pause", "isolate"])
def test_watches_and_streams_begin_although_their_first_server_has_failed(fault):
    with (
        simulated_cluster() as cluster,
        getattr(cluster, fault)(cluster.url),
        looping(cluster.urls, retries=ONCE) as loops,
    ):
        assert blind_s(cluster, loops, time.monotonic()) < BLIND_S_MAX


@pytest.mark.slow
@pytest.mark.parametrize("first", ["pause", "isolate"])
@pytest.mark.parametrize("second", ["pause", "isolate"])
def test_watches_and_streams_get_past_two_failed_servers_of_five(first, second):
    with simulated_cluster(5) as cluster:
        urls = leader_first(cluster)
        with (
            looping(urls) as loops,
            getattr(cluster, second)(urls[1]),
            getattr(cluster, first)(urls[0]),
        ):
            assert blind_s(cluster, loops, time.monotonic()) < BLIND_S_MAX


@pytest.mark.slow
def test_probes_get_through_when_watches_hold_all_connections():
    with (
        simulated_cluster() as cluster,
        looping(cluster.urls, connections_max=2) as loops,
    ):
        time.sleep(1)
        with cluster.pause(cluster.url):
            assert blind_s(cluster, loops, time.monotonic()) < BLIND_S_MAX


@pytest.mark.slow
@pytest.mark.parametrize("retries", [None, ONCE])
def test_a_watch_lives_through_a_loss_of_the_majority(retries):
    with simulated_cluster() as cluster:
        urls = cluster.urls
        with looping(urls, ["watch"], retries=retries) as loops:
            time.sleep(1)
            with ExitStack() as faults:
                for url in urls[1:]:
                    faults.enter_context(cluster.kill(url))
                time.sleep(40)

            assert blind_s(cluster, loops, time.monotonic()) < 1


def test_watches_and_streams_with_one_address_wait_for_their_frozen_server():
    with simulated_cluster(1) as cluster, looping(cluster.urls) as loops:
        time.sleep(1)
        with cluster.pause(cluster.url):
            time.sleep(30)

        assert blind_s(cluster, loops, time.monotonic()) < 1


@pytest.mark.slow
def test_watches_and_streams_behind_a_balancer_leave_a_frozen_server_in_40_s():
    async def copy(reader, writer):
        with closing(writer), suppress(ConnectionError):
            while piece := await reader.read(4096):
                writer.write(piece)

    async def balance(reader, writer):
        port = int(healthy_url.rpartition(":")[2])
        far_reader, far_writer = await asyncio.open_connection(HOST, port)
        await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    with simulated_cluster() as cluster:
        leader_url, healthy_url, _ = leader_first(cluster)
        cluster.client.run(asyncio.start_server(balance, HOST, 2))
        with looping(f"{HOST}:2", KINDS * 2, retries=ONCE) as loops:
            blind_s(cluster, loops, 0, "before")
            with cluster.pause(healthy_url):
                began_s = time.monotonic()
                healthy_url = leader_url
                time.sleep(25)
                assert blind_s(cluster, loops, began_s) < 40


def test_a_slow_answer_arrives_although_its_busy_server_answers_no_probes():
    busy_until_s = {2: 0, 3: 0}

    async def serve(port, reader, writer):
        with closing(writer):
            if b"/v1/nodes" in await reader.read(4096):
                busy_until_s[port] = time.monotonic() + 6
            await asyncio.sleep(busy_until_s[port] - time.monotonic())
            writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n[]")

    with simulated_cluster(1, time_limit_s=30) as cluster:
        for port in busy_until_s:  # ports of the simulated network
            cluster.client.run(asyncio.start_server(partial(serve, port), HOST, port))
        with SyncClient([f"{HOST}:{port}" for port in busy_until_s]) as tool:
            assert next(tool.nodes.watch()) == []


@pytest.mark.slow
def test_a_write_waits_for_its_frozen_server():
    with simulated_cluster() as cluster, SyncClient(cluster.urls) as tool:
        node = cluster.add_node()
        with cluster.pause(cluster.url):
            began_s = time.monotonic()
            tool.nodes.set_eligibility(node.id, "ineligible")

            assert time.monotonic() - began_s >= REQUEST_TIMEOUT_S


@pytest.mark.slow
def test_watches_and_streams_leave_real_servers_that_are_frozen_or_isolated():
    with running_cluster(3) as cluster:
        for fault in (cluster.pause, cluster.isolate):
            urls = leader_first(cluster)
            with looping(urls) as loops:
                blind_s(cluster, loops, 0, f"before-{fault.__name__}")
                with fault(urls[0]):
                    began_s = time.monotonic()
                    assert (
                        blind_s(cluster, loops, began_s, fault.__name__) < BLIND_S_MAX
                    )


@pytest.mark.slow
@pytest.mark.parametrize(("address_count", "probe_count"), [(1, 0), (2, 5)])
def test_a_clients_watches_and_streams_share_one_probe_a_second(
    address_count, probe_count, monkeypatch
):
    probed, probe = [], Connections.probe

    def counted(connections, address):
        probed.append(address)
        return probe(connections, address)

    with simulated_cluster(1) as cluster:
        monkeypatch.setattr(Connections, "probe", counted)
        with looping([cluster.url, f"{HOST}:1"][:address_count], KINDS * 3):
            time.sleep(5.5)

    assert probed == [cluster.url] * probe_count


@pytest.mark.slow
def test_request_faults_neither_hit_nor_count_probes():
    with simulated_cluster() as cluster, looping(cluster.urls):
        time.sleep(0.5)
        with cluster.lose_requests(required=False) as fault:
            time.sleep(3)

    assert fault.hits == []
