"""Tests the client's watches and streams when they meet another cluster or an outage,
in virtual time.
"""

import asyncio
import time
from contextlib import ExitStack

import pytest

from nodestate.client import ONCE, Query, Retries, SyncClient
from nodestate.errors import OtherClusterError, ResponseError, UnreachableError
from nodestate.testing import simulated_cluster
from nodestate.testing.simulated.disk import MemoryDisk
from nodestate.testing.simulated.stand_ins import Delay
from tests.client.test_silent_servers import KINDS, blind_s, looping

FOREVER = Retries(watch_forever=True)


def replace_cluster(cluster, node_count):
    """Start another cluster at the same addresses, with nodes `new0`, `new1`, …"""
    with ExitStack() as stack:
        for process in cluster.processes:
            stack.enter_context(cluster.kill(process.files.url))
            process._disk = MemoryDisk(delay=Delay(process._rng))
    for number in range(node_count):
        cluster.add_node(Name=f"new{number}")


@pytest.mark.sweep
@pytest.mark.parametrize("node_count", [0, 2, 4])
def test_watches_and_streams_continue_in_a_new_cluster_whatever_its_index(
    node_count, caplog
):
    with simulated_cluster(1) as cluster, SyncClient(cluster.url) as tool:
        for name in ("old0", "old1"):
            cluster.add_node(Name=name)
        watch, stream = tool.nodes.watch(), tool.events.stream("Node")
        next(watch), next(stream)
        wanted_index = next(stream).index + 1
        replace_cluster(cluster, node_count)
        began_s, last_index = time.monotonic(), cluster.client.events.last_index()

        names = {one.name for one in next(watch)}
        gap = next(stream).gap
        cluster.add_node(Name="later")

        assert names == {f"new{number}" for number in range(node_count)}
        assert (gap.wanted_index, gap.next_index) == (wanted_index, last_index + 1)
        assert next(stream).events[0].record(dict)["Name"] == "later"
        assert len(next(watch)) == node_count + 1
        assert time.monotonic() - began_s < 1
        tool.run(stream._values.close())
    assert caplog.messages == []


@pytest.mark.parametrize("node_count", [0, 6])
@pytest.mark.parametrize("source", ["read", "entry", "present"])
def test_a_stored_position_resumes_in_its_cluster_and_gives_a_gap_in_another(
    source, node_count
):
    def first_after(position):
        with SyncClient(cluster.url) as tool:
            stream = tool.events.stream("Node", after=position)
            entry = next(stream)
            tool.run(stream._values.close())
        return entry

    with simulated_cluster(1) as cluster:
        cluster.add_node(Name="old0")
        position = {
            "read": lambda: cluster.client.nodes.list.answer().position,
            "entry": lambda: first_after(None).position,
            "present": cluster.client.events.position,
        }[source]()
        cluster.add_node(Name="old1")
        assert first_after(position).events[0].record(dict)["Name"] == "old1"

        replace_cluster(cluster, node_count)
        gap = first_after(position)
        cluster.add_node(Name="later")

        assert gap.gap
        assert first_after(gap.position).events[0].record(dict)["Name"] == "later"


def test_a_later_page_has_no_position():
    with simulated_cluster(1) as cluster:
        cluster.add_node(), cluster.add_node()
        first = cluster.client.nodes.list.answer(per_page=1)
        later = cluster.client.nodes.list.answer(next_token=first.next_token)

    assert (bool(first.position), later.position) == (True, "")


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"after": 5}, TypeError),
        ({"after": "5"}, ValueError),
        ({"after": "5@a", "index": 6}, ValueError),
    ],
)
def test_a_stream_refuses_what_is_no_position_before_it_asks(options, error):
    with SyncClient("127.0.0.1:1") as tool, pytest.raises(error, match="after"):
        tool.events.stream("Node", **options)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_client_that_stays_with_its_cluster_refuses_a_new_one(kind):
    with simulated_cluster(1) as cluster, SyncClient(cluster.url, retries=ONCE) as tool:
        cluster.add_node()
        tool.asynchronous.stay_with(tool.nodes.list.answer().cluster_id)
        loop = tool.nodes.watch() if kind == "watch" else tool.events.stream("Node")
        next(loop)
        replace_cluster(cluster, 1)

        with pytest.raises(OtherClusterError):
            next(loop)


def test_a_read_waits_only_in_the_cluster_of_its_index():
    with simulated_cluster(1) as cluster:
        ask = cluster.client.nodes.list.answer
        for cluster_id, waits in [("", True), (ask().cluster_id, True), ("x", False)]:
            began_s = time.monotonic()
            ask(Query(index=99, wait_s=2, cluster_id=cluster_id))

            assert (time.monotonic() - began_s >= 2) is waits


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_watches_and_streams_keep_to_their_cluster_while_it_elects_a_leader(fault):
    async def be_another_cluster(reader, writer):
        try:
            await reader.readuntil(b"\r\n\r\n")
            writer.write(
                b"HTTP/1.1 200 OK\r\nX-Nodestate-Cluster: other\r\nX-Nomad-Index: 99\r\n"
                b'Connection: close\r\n\r\n[{"ID": "x", "Name": "foreign"}]\n'
            )
        finally:
            writer.close()

    with simulated_cluster() as cluster:
        other = cluster.client.run(
            asyncio.start_server(be_another_cluster, "127.0.0.1", 1)
        )
        leader = cluster.leader()
        urls = [leader, "127.0.0.1:1", *(url for url in cluster.urls if url != leader)]
        with looping(urls) as loops:
            time.sleep(1.5)
            with getattr(cluster, fault)(leader):
                assert blind_s(cluster, loops, time.monotonic()) < 10
        other.close()

    assert [set(one.seen_at_s) for one in loops] == [{"new"}, {"new"}]


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("kind", KINDS)
def test_a_watch_or_stream_fails_without_servers_unless_watch_forever_is_set(
    kind, caplog
):
    with (
        simulated_cluster(1) as cluster,
        looping(cluster.urls, [kind]) as (ending,),
        looping(cluster.urls, [kind], retries=FOREVER) as lasting,
    ):
        time.sleep(1)
        with cluster.kill(cluster.url):
            time.sleep(40)

        assert blind_s(cluster, lasting, time.monotonic()) < 5
        with pytest.raises(UnreachableError):
            ending.sees("new", 0)
    assert "asking again" in caplog.text


def test_watch_forever_still_raises_refusals_and_does_not_apply_to_plain_reads():
    with (
        simulated_cluster(1) as cluster,
        SyncClient(cluster.url, retries=FOREVER) as tool,
    ):
        with pytest.raises(ResponseError, match="400"):
            next(tool.nodes.watch(filter="(("))
        with cluster.answer_with(403), pytest.raises(ResponseError, match="403"):
            next(tool.events.stream())
        with cluster.kill(cluster.url), pytest.raises(UnreachableError):
            tool.nodes.list()


def test_a_watch_of_a_named_node_goes_on_forever_too():
    with simulated_cluster(1) as cluster:
        cluster.add_node(Name="web1")
        retries = Retries(rounds=1, watch_forever=True)
        with (
            SyncClient(cluster.url, retries=retries) as tool,
            cluster.answer_with(503, times=3),
        ):
            assert next(tool.nodes.read.watch("web1")).name == "web1"
