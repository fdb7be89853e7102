"""Tests the agent while its disk hangs, in virtual time, and the threads that wait for the disk."""

import asyncio
import operator
import threading
from types import SimpleNamespace

import pytest
from blockbuster import BlockingError
from structlog.testing import capture_logs

from nodestate.agents import links
from nodestate.agents.host import calls, folders
from nodestate.agents.host.lifecycle import inputs
from nodestate.agents.host.threads import READERS, WRITERS
from nodestate.errors import RpcError
from tests.agents.assigned import SECOND
from tests.agents.cluster import TTL_S
from tests.agents.virtual import task, virtual


async def stall(node, at_s):
    await node.at(at_s)
    node.machine.store.hang.set(is_on=True)


@virtual
async def test_a_new_task_reports_a_stalled_disk_and_starts_once_the_disk_recovers(
    node,
):
    await stall(node, 5)
    with capture_logs() as logs:
        node.add("service", task())
        await node.at(50)

    assert node.events() == ["Disk Stalled"]
    told = inputs.stalled(node.work.record, node.work.recorder.now())
    assert inputs.stalled(told, node.work.recorder.now()) == told
    assert [one["event"] for one in logs].count("waiting for the disk") == 1
    assert "data directory does not answer" in node.agent.status()
    node.machine.store.hang.set(is_on=False)
    await node.at(60)
    assert node.times("start") == [50]
    assert "data directory" not in node.agent.status()


@pytest.mark.parametrize(("stall_s", "stops"), [(0, []), (5, [20])])
@virtual
async def test_an_allocation_is_stopped_and_reported_complete_while_the_disk_is_stalled(
    node, stall_s, stops
):
    node.machine.later(2, node.add, "service", task())
    await stall(node, stall_s)
    await node.at(20)
    node.stop()
    await node.at(28)

    assert (node.times("stop"), node.status()) == (stops, "complete")


@pytest.mark.parametrize("are_killable", [True, False])
@virtual
async def test_stop_on_client_after_kills_tasks_in_time_on_a_stalled_disk(
    node, are_killable
):
    tasks = task("stop_s=inf", "first", Leader=True), task("stop_s=inf")
    node.add("service", *tasks, StopAfterClientDisconnect=30 * SECOND)
    await stall(node, 20)
    node.machine.stops.set(is_on=not are_killable)
    node.cut_off()
    due_s = node.cluster.heartbeats[-1][0] + TTL_S + 30
    await node.at(100)

    assert node.times("stop", "first") == [pytest.approx(due_s, abs=1)]
    assert node.times("kill") == [pytest.approx(due_s + 10, abs=1)]


@virtual
async def test_an_agent_that_ends_stops_its_tasks_and_tells_the_servers(node):
    node.start(keeps_tasks=False)
    node.add("service", task())
    await stall(node, 5)
    node.told_to_stop.set()
    await node.at(15)

    assert not node.machine.alive()
    assert node.cluster.statuses[node.id] == "down"
    node.machine.store.hang.set(is_on=False)
    await node.running


@virtual
async def test_a_metadata_update_on_a_stalled_disk_fails_with_the_reason(node):
    await stall(node, 5)

    with pytest.raises(RpcError, match="data directory does not answer"):
        await node.agent._calls._reply("NodeMeta.Apply", calls._Asked(meta={"a": "b"}))


async def test_hundreds_of_hung_writes_do_not_block_other_thread_pools():
    is_back = threading.Event()
    writes = [WRITERS.run(is_back.wait) for _ in range(300)]
    try:
        assert await READERS.run(int, "1") == await asyncio.to_thread(int, "1")
    finally:
        is_back.set()
    assert all(await asyncio.gather(*writes))


async def test_file_access_on_the_event_loop_raises_blocking_error(
    tmp_path, monkeypatch, blocking_calls
):
    monkeypatch.setattr(WRITERS, "run", operator.call)

    with pytest.raises(BlockingError):
        await folders.LocalFolders(tmp_path).inherit("new", "old", [])

    assert "on the event loop: folders.py" in blocking_calls.pop()


async def test_a_cancelled_disk_write_finishes_before_its_caller_is_cancelled():
    is_back = threading.Event()
    done = []
    working = asyncio.create_task(WRITERS.finish(lambda: done.append(is_back.wait())))
    asyncio.get_running_loop().call_soon(working.cancel)
    ended_early, _ = await asyncio.wait([working], timeout=0.01)
    is_back.set()
    await asyncio.wait([working])

    assert not ended_early
    assert (working.cancelled(), done) == (True, [True])


async def test_a_node_registers_with_its_initial_join_token_while_the_token_file_hangs(
    monkeypatch,
):
    async def register(body, join_secret):
        return join_secret

    monkeypatch.setattr(links, "JOIN_FILE_S_MAX", 0.01)
    is_back = threading.Event()
    agents = SimpleNamespace(register=register)
    client = SimpleNamespace(addresses=["http://a"], agents=agents, nodes=None)
    link = links.HttpLink(client, lambda: str(is_back.wait()), first_secret="first")
    node = SimpleNamespace(registration=lambda *_: {})
    try:
        assert await link.register(node, "ready", 0) == "first"
    finally:
        is_back.set()
