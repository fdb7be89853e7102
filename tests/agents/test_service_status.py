"""Tests the status that the agent gives systemd, which `node install` waits for and prints."""

import asyncio

from nodestate.agents.host.drivers.interface import Fingerprint
from tests.agents.virtual import virtual


@virtual
async def test_a_driver_that_is_slow_to_open_is_waited_for_and_no_fault(node):
    driver = node.machine.driver
    driver.fault, driver.open = "no answer", lambda: asyncio.sleep(5)
    await node.at(4)
    assert node.agent.status() == "starting"

    driver.fault = ""
    await node.at(5)
    assert node.agent.status().endswith(f"({node.id})")

    driver.fingerprint = lambda: Fingerprint(warning="no limits")
    assert node.agent.status().endswith("); no limits")


@virtual
async def test_a_driver_that_never_opens_is_a_fault_after_a_while(node):
    driver = node.machine.driver
    driver.fault, driver.open = "no answer", asyncio.Event().wait
    await node.at(21)

    assert node.agent.status().endswith("); no answer")
