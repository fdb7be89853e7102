"""The real agent beside a driver that does not answer, in virtual time."""

import asyncio

import pytest

from cluster.simulation.machine import MemoryDriver
from tests.agents.virtual import OTHER_ID, task, virtual


def start_with_docker(node):
    docker = MemoryDriver(node.machine)
    node.start(drivers={"docker": docker, "raw_exec": node.machine.driver})
    return docker


@pytest.mark.parametrize("call", ["open", "allocation_ids"])
@virtual
async def test_heartbeats_and_processes_wait_for_no_other_driver(node, call):
    setattr(start_with_docker(node), call, asyncio.Event().wait)
    node.add("service", task())
    node.add("service", task(name="box", Driver="docker"), id_=OTHER_ID)
    await node.at(3)

    assert node.cluster.statuses == {node.id: "ready"}
    assert (node.status(), node.status(OTHER_ID)) == ("running", "pending")


@virtual
async def test_an_agent_ends_though_a_driver_never_opens(node):
    docker = MemoryDriver(node.machine)
    docker.open = asyncio.Event().wait
    node.start(keeps_tasks=False, drivers={"docker": docker})
    node.add("service", task(Driver="docker"))
    await node.at(3)
    node.told_to_stop.set()
    await node.at(30)

    assert node.running.done()


@virtual
async def test_an_agent_waits_for_a_slow_stop_whose_driver_answers(node):
    node.start(keeps_tasks=False)
    node.add("service", task("stop_s=25", KillTimeout=30 * 10**9))
    await node.at(3)
    node.told_to_stop.set()
    await node.at(30)

    assert node.events()[-2:] == ["Terminated", "Interrupted"]


@pytest.mark.parametrize(("is_lost", "told_s"), [(False, 4), (True, 9)])
@virtual
async def test_servers_soon_hear_of_a_driver_but_first_of_its_lost_work(
    node, is_lost, told_s
):
    node.add("batch", task("stop_s=inf", KillTimeout=30 * 10**9))
    await node.at(2)
    if is_lost:
        node.client.report = lambda *_: node.at(99)
        node.update(client_status="lost")
    await node.at(2.5)
    node.machine.driver.fault = "silent"

    def is_told():
        return not node.agent._registered.node["Drivers"]["raw_exec"]["Healthy"]

    await node.at(told_s - 1.2)
    assert not is_told()
    await node.at(told_s)
    assert is_told()
