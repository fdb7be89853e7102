"""Tests `nodes.follow()`: its rules with scripted answers, and its guarantees on
simulated clusters.
"""

import asyncio
import gc
import threading
import time
from contextlib import asynccontextmanager, closing
from weakref import WeakSet

import msgspec
import pytest

from nodestate.client import ONCE, Client, Read, SyncClient
from nodestate.client.following import FollowedNodes
from nodestate.errors import ResponseError, UnreachableError
from nodestate.testing import simulated_cluster
from nodestate.testing.simulated.sockets import HOST
from tests.client.test_sync import scripted  # noqa: F401  a fixture
from tests.fakes import FakeClock, Uncopied, settle
from tests.scripted_server import NODE_ID, Answer, node

# The rules


class Servers:
    """Stands in for the transport: each request waits until the test answers it."""

    def __init__(self):
        self.clock, self.tasks, self.connections = FakeClock(), WeakSet(), self
        self.open, self.warnings, self.left = [], [], []
        self.warn_once, self.move_on = self.warnings.append, self.left.append
        self.addresses = ("here",)

    def read(self, path, kind, query, parameters, *, slack_s):
        self.slack_s = slack_s
        future = asyncio.get_running_loop().create_future()
        self.open.append((future, query, parameters))
        return type("Reading", (), {"answer": lambda _: future})()

    async def answer(self, index, *entries, at=0, whole=False, contact_ms=0):
        await settle()
        read = Read(
            value=[msgspec.Raw(msgspec.json.encode(one)) for one in entries],
            body=b"",
            index=index,
            known_leader=True,
            last_contact_ms=contact_ms,
            cursor=f"c{index}",
            is_partial=not whole,
        )
        self.open.pop(at)[0].set_result(read)
        await settle()

    async def fail(self, error):
        self.open.pop(0)[0].set_exception(error)
        await settle()


def entry(node_id, name="old"):
    return {"ID": node_id, "Name": name}


def removal(node_id):
    return {"ID": node_id, "Removed": True}


@asynccontextmanager
async def following(*node_ids):
    servers = Servers()
    first = asyncio.create_task(servers.answer(10, *map(entry, node_ids), whole=True))
    async with FollowedNodes(servers, {}, 10) as nodes:
        await first
        yield servers, nodes


async def waiting_in(changes):
    """Return the changes that are there, as an id and two names; then cancel the wait."""
    seen = []

    async def read():
        async for old, new in changes:
            seen.append(((old or new).id, old and old.name, new and new.name))

    task = asyncio.create_task(read())
    await settle()
    task.cancel()
    await asyncio.wait([task])
    return seen


async def test_changes_begin_with_the_nodes_that_are_there_and_outlast_a_cancellation():
    async with following("a", "b") as (servers, nodes):
        changes = nodes.changes()
        assert await waiting_in(changes) == [("a", None, "old"), ("b", None, "old")]

        await servers.answer(11, entry("a", "new"), removal("b"), entry("c"))

        assert await waiting_in(changes) == [
            ("a", "old", "new"),
            ("b", "old", None),
            ("c", None, "old"),
        ]
        assert (sorted(nodes), len(nodes), nodes.index) == (["a", "c"], 2, 11)
        _, query, sent = servers.open[0]
        assert (sent["since"], query.longest_wait_s() >= 1) == ("c11", True)
        assert len(await waiting_in(nodes.changes())) == 2


async def test_a_whole_list_yields_only_its_differences():
    async with following("same", "changed", "gone") as (servers, nodes):
        await waiting_in(changes := nodes.changes())

        await servers.answer(3, entry("same"), entry("changed", "new"), whole=True)

        assert sorted(await waiting_in(changes)) == [
            ("changed", "old", "new"),
            ("gone", "old", None),
        ]
        assert (sorted(nodes), nodes.index) == (["changed", "same"], 3)


async def test_unread_changes_are_merged_per_node_and_dropped_with_their_iterator():
    async with following("a", "b") as (servers, nodes):
        await waiting_in(changes := nodes.changes())

        await servers.answer(11, entry("a", "1"), entry("b", "1"), entry("brief"))
        await servers.answer(12, entry("a", "2"), entry("b"), removal("brief"))

        assert list(changes._unread) == ["a"]
        assert await waiting_in(changes) == [("a", "old", "2")]
        del changes
        gc.collect(1)
        assert not nodes._cache.iterators


async def test_the_cache_may_change_while_it_is_iterated():
    async with following("a", "b", "c") as (servers, nodes):
        ids, items, values = iter(nodes), iter(nodes.items()), iter(nodes.values())
        next(ids), next(items), next(values)

        await servers.answer(11, removal("b"), entry("d"), entry("e"))

        assert list(ids) == ["c"]
        assert [key for key, _ in items] == [one.id for one in values] == ["b", "c"]


async def test_a_change_updates_the_node_cache_without_copying_it():
    async with following("a", "b") as (servers, nodes):
        nodes._cache.nodes = kept = Uncopied(nodes._cache.nodes)

        await servers.answer(11, entry("a", "new"))

        assert (nodes._cache.nodes is kept, nodes["a"].name) == (True, "new")


@pytest.mark.parametrize("whole", [False, True])
async def test_a_node_that_cannot_be_decoded_stays_as_it_was(whole):
    async with following("a", "b") as (servers, nodes):
        entries = entry("a", 7), entry("b", "new"), entry("c", 7)

        await servers.answer(11, *entries, whole=whole)

        assert [one.name for one in nodes.values()] == ["old", "new"]
        assert [text[:22] for text in servers.warnings] == [
            "cannot decode node a: ",
            "cannot decode node c: ",
        ]


async def test_age_counts_from_the_request_and_the_servers_last_contact():
    async with following() as (servers, nodes):
        await servers.clock.step(9)
        await servers.answer(10)
        await servers.clock.step(1)

        await servers.answer(10, contact_ms=3000)

        assert nodes.age_s == 4


@pytest.mark.parametrize("error", [UnreachableError("down"), ResponseError(500, "bug")])
async def test_a_failure_is_logged_and_tried_again_elsewhere_after_a_pause(error):
    async with following("a") as (servers, nodes):
        error.address = "here"
        await servers.fail(error)
        assert (servers.open, list(nodes)) == ([], ["a"])

        await servers.clock.step(1)
        await servers.answer(11, removal("a"))

        assert (list(nodes), servers.left) == ([], ["here"])
        assert servers.warnings == [f"cannot follow the nodes: {error}"]


async def test_an_answer_may_take_longer_the_longer_none_has_come():
    async with following() as (servers, nodes):
        assert servers.slack_s == nodes.age_s == 0

        for silent_s, slack_s in [(20, 21), (1000, 120)]:
            await servers.clock.step(silent_s)
            await servers.fail(UnreachableError("no answer"))
            await servers.clock.step(1)

            assert servers.slack_s == slack_s


async def test_a_refusal_is_raised_by_every_use():
    async with following("a") as (servers, nodes):
        await waiting_in(changes := nodes.changes())
        waiting = asyncio.create_task(anext(changes))
        await settle()

        await servers.fail(ResponseError(403, "ACL token not found"))

        for wait in (waiting, anext(nodes.changes()), nodes.until(1)):
            with pytest.raises(ResponseError, match="ACL token not found"):
                await wait
        for read in (len, list, lambda one: one.get("a"), FollowedNodes.values):
            with pytest.raises(ResponseError, match="ACL token not found"):
                read(nodes)


async def test_until_asks_nothing_for_an_index_that_the_cache_has():
    async with following() as (servers, nodes):
        await nodes.until(10)

        assert len(servers.open) == 1


@pytest.mark.parametrize("index", [0, 11])
async def test_until_returns_with_a_consistent_answer_of_a_lower_index(index):
    async with following() as (servers, nodes):
        waiting = asyncio.create_task(nodes.until(index))
        await settle()
        assert (waiting.done(), servers.open[1][1].consistent) == (False, True)

        await servers.answer(10, at=1)

        assert waiting.result() is None


async def test_until_does_not_take_a_failure_for_an_answer():
    async with following() as (servers, nodes):
        waiting = asyncio.create_task(nodes.until(11))
        await settle()
        servers.open.pop(1)[0].set_exception(UnreachableError("down"))
        await servers.clock.step(1)
        assert not waiting.done()

        await servers.answer(11, entry("a"), at=1)

        assert (waiting.result(), list(nodes)) == (None, ["a"])


async def test_an_answer_that_was_overtaken_is_dropped():
    async with following("a") as (servers, nodes):
        waiting = asyncio.create_task(nodes.until(12))
        await servers.answer(12, entry("a", "newer"), at=1)

        await servers.answer(11, entry("a", "new"))

        assert (waiting.result(), nodes["a"].name, nodes.index) == (None, "newer", 12)


async def test_until_asks_again_if_its_answer_was_overtaken_by_an_older_one():
    async with following("a") as (servers, nodes):
        waiting = asyncio.create_task(nodes.until(12))
        await servers.answer(11, entry("a", "new"))
        await servers.answer(12, removal("a"))
        assert not waiting.done()

        await servers.answer(12, removal("a"), at=1)

        assert (waiting.result(), list(nodes)) == (None, [])


async def test_leaving_the_block_ends_the_task_and_every_reader():
    async with following("a") as (servers, nodes):
        await waiting_in(changes := nodes.changes())
        waiting = asyncio.create_task(anext(changes, "ended"))
        await settle()

    assert (await waiting, await anext(nodes.changes(), "ended")) == ("ended",) * 2
    assert (servers.open[0][0].cancelled(), list(nodes)) == (True, ["a"])
    for again in (nodes.until(0), nodes.__aenter__()):
        with pytest.raises(RuntimeError, match="has ended"):
            await again


async def test_a_cache_that_was_never_entered_does_not_look_empty():
    with pytest.raises(RuntimeError, match="with client"):
        len(Client().nodes.follow())


# Over HTTP


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (Answer([node()]), "has no cursor"),
        (Answer("failed to read filter expression", 400), "filter expression"),
        (Answer("Permission denied", 403), "Permission denied"),
    ],
)
def test_a_refusal_is_raised_at_entry(scripted, answer, text):  # noqa: F811  the fixture
    scripted.on("/v1/nodes", answer)

    with (
        SyncClient(scripted.address) as client,
        pytest.raises(ResponseError, match=text),
    ):
        client.nodes.follow(filter="a == b", prefix="f7").__enter__()

    (asked,) = scripted.asked
    assert asked.query == {
        "consistent": "true",
        "stale": "false",
        "fields": "*",
        "filter": "a == b",
        "prefix": "f7",
        "since": "",
    }


@pytest.mark.parametrize("closes_client", [False, True])
def test_a_reader_on_another_thread_ends_on_close(scripted, closes_client):  # noqa: F811  the fixture
    first = Answer([node()], headers={"X-Nodestate-Cursor": "c"})
    scripted.on("/v1/nodes", first, Answer("No cluster leader", 503))
    seen, has_begun = [], threading.Event()

    def read():
        try:
            for _, new in nodes.changes():
                seen.append(new.id)
                has_begun.set()
        except RuntimeError as error:
            seen.append(str(error)[:10])

    with SyncClient(scripted.address) as client, client.nodes.follow() as nodes:
        reader = threading.Thread(target=read)
        reader.start()
        assert has_begun.wait(10)
        if closes_client:
            client.close()
            reader.join(10)
    reader.join(10)

    assert (reader.is_alive(), nodes.index, nodes[NODE_ID].name) == (False, 42, "web1")
    assert seen == [NODE_ID, *["the client"] * closes_client]


# Real servers, in virtual time


def names_of(nodes):
    return sorted(one.name for one in nodes.values())


@pytest.mark.slow
def test_the_node_cache_has_whole_nodes_and_follows_own_writes_and_restores():
    with simulated_cluster(1) as cluster, SyncClient(cluster.url) as tool:
        inside = cluster.add_node(Name="inside", Meta={"rack": "r1"})
        cluster.add_node(Name="outside")
        cluster.checkpoint()
        with tool.nodes.follow(filter='Meta.rack == "r1"') as nodes:
            changes = nodes.changes()
            assert (dict(nodes), next(changes)) == ({inside.id: inside}, (None, inside))

            began_s = time.monotonic()
            nodes.until(tool.nodes.hold("outside", "me").index)
            nodes.until(tool.variables.put("a", {"b": "c"}).modify_index)
            nodes.until(tool.nodes.hold("inside", "me").index)
            assert time.monotonic() - began_s < 0.5
            held = nodes[inside.id]
            assert (held.holds[0].owner, next(changes)) == ("me", (inside, held))

            late = cluster.add_node(Name="late", Meta={"rack": "r1"})
            assert next(changes) == (None, late)
            cluster.rewind()
            assert (late, None) in [next(changes), next(changes)]
            assert dict(nodes) == {inside.id: tool.nodes.read("inside")}


def stand_in(cluster, head, body, after_s=0):
    """Return a server on the simulated network, which gives one answer to everything."""

    async def answer(reader, writer):
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            await asyncio.sleep(after_s)
            writer.write(f"HTTP/1.1 {head}\r\nConnection: close\r\n\r\n{body}".encode())

    return closing(cluster.client.run(asyncio.start_server(answer, HOST, 1)))


STAND_IN = f"{HOST}:1"
WHOLE = (
    "200 OK\r\nX-Nomad-Index: 99\r\nX-Nodestate-Cursor: c\r\nX-Nodestate-Cluster: other"
)
FOREIGN = '[{"ID": "x", "Name": "foreign"}]'


def test_the_first_list_may_take_longer_than_other_requests():
    with (
        simulated_cluster(1) as cluster,
        stand_in(cluster, WHOLE, FOREIGN, after_s=30),
        SyncClient(STAND_IN) as tool,
        tool.nodes.follow(wait_s=60) as nodes,
    ):
        assert names_of(nodes) == ["foreign"]


def test_the_node_cache_ignores_another_cluster_at_the_next_address():
    with simulated_cluster(1) as cluster, stand_in(cluster, WHOLE, FOREIGN):
        cluster.add_node(Name="own")
        with SyncClient([cluster.url, STAND_IN]) as tool, tool.nodes.follow() as nodes:
            with cluster.answer_with(503, times=1):
                time.sleep(3)

            assert names_of(nodes) == ["own"]


def test_closing_the_client_ends_the_task_and_every_reader():
    async def follow(url):
        async with Client(url) as client:
            nodes = await client.nodes.follow().__aenter__()
            waiting = asyncio.create_task(anext(nodes.changes(), "ended"))
            await asyncio.sleep(0.1)
        return nodes._task.cancelled(), await waiting

    with simulated_cluster(1) as cluster:
        assert asyncio.run(follow(cluster.url)) == (True, "ended")


@pytest.mark.slow
def test_the_node_cache_outlasts_an_outage_and_shows_its_age():
    with simulated_cluster(1) as cluster:
        tool = SyncClient(cluster.url, retries=ONCE)
        with tool, tool.nodes.follow() as nodes:
            for _ in range(20):
                time.sleep(0.3)
                assert nodes.age_s < 2.5
            with cluster.kill():
                with pytest.raises(UnreachableError, match="within 5 s"):
                    tool.nodes.follow(wait_s=5).__enter__()
                with pytest.raises(UnreachableError, match="within 30 s"):
                    nodes.until(0)
                assert nodes.age_s > 35
            added = cluster.add_node()

            assert next(nodes.changes()) == (None, added)
            assert nodes.age_s < 5


@pytest.mark.slow
def test_a_revoked_token_is_raised():
    with simulated_cluster(1, settings={"acl_enabled": True}) as cluster:
        token = cluster.client.acl.bootstrap()
        tool = SyncClient(cluster.url, token=token.secret_id)
        with tool, tool.nodes.follow() as nodes:
            tool.acl.delete_token(token.accessor_id)

            with pytest.raises(ResponseError, match="ACL token not found"):
                next(nodes.changes())


@pytest.mark.slow
@pytest.mark.parametrize("server", ["leader", "follower"])
@pytest.mark.parametrize("fault", ["pause", "isolate", "kill"])
def test_the_node_cache_sees_a_change_within_10_s_when_its_server_fails(fault, server):
    with simulated_cluster() as cluster:
        leader = cluster.leader()
        urls = sorted(
            cluster.urls, key=lambda url: (url == leader) != (server == "leader")
        )
        with SyncClient(urls) as tool, tool.nodes.follow() as nodes:
            time.sleep(1.5)
            with getattr(cluster, fault)(urls[0]):
                began_s = time.monotonic()
                cluster.add_node(Name="new")

                next(nodes.changes())

                assert time.monotonic() - began_s < 10
            time.sleep(3)
            assert (names_of(nodes), nodes.age_s < 2.5) == (["new"], True)


@pytest.mark.slow
def test_a_lagging_server_neither_rolls_the_node_cache_back_nor_ends_until_early():
    with (
        simulated_cluster(settings={"read_staleness_max_s": 600}) as cluster,
        cluster.isolate("follower") as lagging,
        SyncClient(cluster.urls) as tool,
        tool.nodes.follow() as nodes,
    ):
        turn_to = tool.asynchronous._calls._servers.turn_to
        nodes.until(cluster.add_node(Name="one").modify_index)
        for _ in range(20):
            turn_to(lagging)
            time.sleep(0.3)
            assert names_of(nodes) == ["one"]

        nodes.until(cluster.add_node(Name="two").modify_index)

        assert names_of(nodes) == ["one", "two"]
