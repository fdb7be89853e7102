"""Tests reasons for writes, the history, and reads of the past, in the async and
the sync client.
"""

import asyncio
from datetime import UTC, datetime

from nodestate.client import Client, Query, SyncClient, because
from tests.server.api.conftest import NODE_ID, running_api


async def test_a_write_reason_applies_only_to_its_own_task_or_thread():
    async with running_api() as api:
        url = f"http://127.0.0.1:{api.port}"

        async def put(client, name):
            with because(f"für {name}"):
                await asyncio.sleep(0)
                await client.variables.put(name, {"a": "b"})

        def put_blocking():
            with SyncClient(url) as client:
                with because("blocking"):
                    client.variables.put("c", {"a": "b"})
                client.variables.put("d", {"a": "b"})

        async with Client(url, reason="by default") as client:
            await asyncio.gather(put(client, "a"), put(client, "b"))
            await asyncio.to_thread(put_blocking)
            await client.variables.put("e", {"a": "b"})
            page = await client.history.list("variable")
    told = {one.changes[0].id: one.reason for one in page.entries}
    assert told == {
        "a": "für a",
        "b": "für b",
        "c": "blocking",
        "d": "",
        "e": "by default",
    }


async def test_reads_history_and_diffs_take_a_past_datetime():
    async with running_api() as api, Client(f"http://127.0.0.1:{api.port}") as client:
        index = (await api.register()).index
        then = datetime.fromtimestamp(api.clock.now_ns() / 1e9 + 1, UTC)
        await api.clock.step(60)
        await client.nodes.purge(NODE_ID)

        read = await client.nodes.read(NODE_ID, Query(at=then)).answer()
        (entry,) = (await client.history.of("node", NODE_ID, since=then)).entries
        diff = await client.history.diff(then)

    assert (read.value.name, read.at_index) == ("alpha", index)
    assert diff.changes == entry.changes
    assert entry.operation == "node.purge"
