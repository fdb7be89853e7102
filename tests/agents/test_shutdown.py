"""A machine that goes down, the drain before that, and `node stop-tasks`."""

import asyncio

import pytest
from msgspec.structs import replace

from nodestate.agents.host.service import HostAgent
from nodestate.errors import ResponseError
from tests.agents.cluster import unreachable
from tests.agents.virtual import task, virtual

TASKS = (task("stop_s=2"), task("", "proxy", "prestart", sidecar=True))


async def working(node, *, goes_down=True, deadline_s=0, keeps_tasks=True, **more):
    """Run two tasks, and tell the agent to stop at second 10."""
    spec = replace(node.machine.spec, drain_deadline_s=deadline_s, **more)
    node.start(keeps_tasks=keeps_tasks, spec=spec, is_going_down=lambda: goes_down)
    node.add("service", *TASKS)
    await node.at(10)
    node.told_to_stop.set()


@virtual
async def test_a_shutdown_stops_kept_tasks_in_order_and_tells_the_servers(node):
    await working(node)
    await node.running

    assert (node.times("stop"), node.times("stop", "proxy")) == ([10], [12])
    assert node.cluster.statuses[node.id] == "down"
    assert node.cluster.shutdowns == []


@pytest.mark.parametrize("is_asked", [False, True])
@virtual
async def test_a_shutdown_starts_first_if_asked(node, is_asked):
    await working(node, deadline_s=3, drain_starts_first=is_asked)
    await node.running

    assert node.cluster.starts_first is is_asked


@virtual
async def test_a_restart_of_the_service_stops_and_drains_nothing(node):
    await working(node, goes_down=False, deadline_s=60)
    await node.running

    assert len(node.machine.alive()) == 2
    assert node.cluster.shutdowns == []


@pytest.mark.parametrize("keeps_tasks", [False, True])
@virtual
async def test_a_shutdown_at_the_agents_start_stops_kept_tasks(node, keeps_tasks):
    await working(node, goes_down=False)
    await node.running
    node.machine.driver.open = lambda: node.at(13)
    node.start(keeps_tasks=keeps_tasks, is_going_down=lambda: True)
    node.told_to_stop.set()
    await node.running

    assert (node.times("stop"), node.times("stop", "proxy")) == ([13], [15])


@pytest.mark.parametrize("keeps_tasks", [False, True])
@pytest.mark.parametrize(
    ("answer", "stop_s"),
    [(True, 70), (False, 21), (unreachable(), 31), (ResponseError(404, "old"), 21)],
)
@virtual
async def test_a_drain_lasts_only_while_servers_move_work(
    node, keeps_tasks, answer, stop_s
):
    await working(node, goes_down=keeps_tasks, deadline_s=60, keeps_tasks=keeps_tasks)
    await node.at(20.5)
    node.cluster.shutdown_answer = answer
    await node.running

    assert node.times("stop") == [stop_s]
    assert set(node.cluster.shutdowns) == {60e9}


@virtual
async def test_the_next_agent_releases_the_hold_after_a_power_cut_in_the_drain(node):
    await working(node, deadline_s=60)
    await node.at(15)
    node.machine.reboot(has_power_loss=True)
    node.start()
    await node.at(60)

    assert node.cluster.shutdowns[-2:] == [60e9, 0]
    assert len(node.machine.alive()) == 2


@virtual
async def test_stop_tasks_needs_no_server_and_fails_no_task(node, monkeypatch):
    await working(node, goes_down=False)
    await node.running
    asked_count = node.client.asked_count
    with monkeypatch.context() as patch:
        patch.setattr(HostAgent, "run", lambda agent, _: agent.stop_tasks())
        patch.setattr(node.machine.driver, "fingerprint", lambda: None)
        node.start()
        assert await node.running
    assert (node.times("stop"), node.times("stop", "proxy")) == ([10], [12])
    assert node.client.asked_count == asked_count

    node.cut_off()
    node.start()
    await asyncio.sleep(30)
    assert not node.machine.alive()  # the work may run elsewhere by now
    node.reconnect()
    await asyncio.sleep(30)
    assert len(node.machine.alive()) == 2
