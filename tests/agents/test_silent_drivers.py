"""Tests the real agent while one of its task drivers does not answer, in virtual time."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

import pytest

from cluster.simulation.machine import MemoryDriver, SimulatedRun
from nodestate.agents.services import INNER_ADDRESS
from nodestate.wire.services import FoundInstance
from tests.agents.virtual import OTHER_ID, task, virtual


def start_with_docker(node):
    docker = MemoryDriver(node.machine)
    node.start(drivers={"docker": docker, "raw_exec": node.machine.driver})
    return docker


@pytest.mark.parametrize("call", ["open", "allocation_ids"])
@virtual
async def test_a_hung_docker_driver_delays_neither_the_node_nor_raw_exec_tasks(
    node, call
):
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
async def test_a_driver_that_has_listed_its_runs_is_not_asked_again_without_servers(
    node,
):
    node.cut_off()
    docker = start_with_docker(node)
    docker.allocation_ids = AsyncMock(wraps=docker.allocation_ids)
    await node.at(10)
    docker.allocation_ids.assert_awaited()
    docker.allocation_ids.reset_mock()

    await node.at(30)

    docker.allocation_ids.assert_not_awaited()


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
async def test_a_driver_fault_is_reported_soon_but_waits_for_reports_of_lost_work(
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


async def serving_until_the_driver_hangs(node):
    """Run a task with a service, in a group with another; neither has a check."""
    own = task(Services=[{"Name": "own", "Provider": "nomad"}])
    node.add("service", own, Services=[{"Name": "shared", "Provider": "nomad"}])
    await node.at(10)
    assert node.listed() == ["own", "shared"]
    node.machine.driver.hang.set(is_on=True)


@pytest.mark.parametrize("is_told_by_second_agent", [False, True])
@virtual
async def test_services_from_before_a_reboot_are_deregistered_while_the_driver_hangs(
    node, is_told_by_second_agent
):
    await serving_until_the_driver_hangs(node)
    node.machine.reboot(has_power_loss=True)
    if is_told_by_second_agent:
        node.cut_off()
        node.start()
        await node.at(25)
        node.reconnect()
    node.start()
    await asyncio.sleep(4)
    assert node.listed() == []

    await node.at(60)
    assert node.listed() == []
    node.machine.driver.hang.set(is_on=False)
    await node.at(70)
    assert node.listed() == ["own", "shared"]
    assert len(node.machine.alive()) == 1


@pytest.mark.parametrize("has_rebooted_before", [False, True])
@virtual
async def test_services_of_the_current_boot_stay_registered_while_the_driver_hangs(
    node, has_rebooted_before
):
    if has_rebooted_before:
        await serving_until_the_driver_hangs(node)
        node.machine.reboot()
        node.machine.driver.hang.set(is_on=False)
        node.start()
        await node.at(20)
        node.machine.driver.hang.set(is_on=True)
    else:
        await serving_until_the_driver_hangs(node)
    node.start()

    for second in range(21, 60):
        await node.at(second)
        assert node.listed() == ["own", "shared"]


@virtual
async def test_services_of_the_current_boot_stay_registered_while_runs_are_taken_up(
    node,
):
    await serving_until_the_driver_hangs(node)
    driver = node.machine.driver
    driver.hang.set(is_on=False)
    taken_up = driver.taken_up

    @asynccontextmanager
    async def taken_up_late(start):
        await node.at(20)
        async with taken_up(start) as run:
            yield run

    driver.taken_up = taken_up_late
    node.start()

    for second in range(11, 30):
        await node.at(second)
        assert node.listed() == ["own", "shared"]


@pytest.mark.parametrize("gone", ["web", "box"])
@virtual
async def test_only_a_task_without_a_run_loses_its_name_while_another_is_sought(
    node, monkeypatch, gone
):
    """The next agent learns the address of the container `box` only when it finds the run."""
    network = AsyncMock(return_value={INNER_ADDRESS: "172.17.0.2"})
    monkeypatch.setattr(SimulatedRun, "network_variables", network)
    in_box = {"Name": "box", "PortLabel": "80", "AddressMode": "driver"}
    box = task(name="box", Driver="docker", Config={"image": "box"}, Services=[in_box])
    start_with_docker(node).running = lambda start: node.machine.driver.running(
        start._replace(launch={**start.launch, "command": ["program"]})
    )
    node.add(
        "service", task(Services=[{"Name": "web"}]), box, Services=[{"Name": "group"}]
    )
    await node.at(10)
    node.cluster.found = tuple(
        FoundInstance(
            id=one.id,
            alloc_id=one.alloc_id,
            node_id=node.id,
            service_name=one.service_name,
            health="passing",
        )
        for one in node.cluster.instances.values()
    )

    @asynccontextmanager
    async def taken_up(start):
        if start.task.name != gone:
            await asyncio.Event().wait()
        yield None

    start_with_docker(node).taken_up = node.machine.driver.taken_up = taken_up
    await node.at(20)

    known = await node.agent.catalog.instances("any")
    healthy = {one.service_name for one in known.value if one.is_healthy}
    assert healthy == {"group", "web", "box"} - {gone}
