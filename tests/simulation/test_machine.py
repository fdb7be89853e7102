"""Tests that the simulated machine keeps the contracts of the agent's real store
and task driver.
"""

import asyncio
import signal
from types import SimpleNamespace

import pytest

from cluster.simulation.machine import SimulatedMachine
from nodestate.testing.simulated.loop import run


def start_of(*words):
    launch = {"command": ["x", *words], "kill_signal": 2, "kill_timeout_s": 5}
    named = SimpleNamespace(id="a", name="web")
    return SimpleNamespace(assignment=named, task=named, launch=launch)


async def orphaned(start, *, keeps_tasks):
    """Return a machine whose agent was killed one second after it started a task."""
    machine = SimulatedMachine()
    machine.for_agent(keeps_tasks=keeps_tasks).read_facts({})

    async def agent():
        async with machine.driver.running(start) as process:
            await process.wait()

    machine.process.spawn(agent())
    await asyncio.sleep(1)
    machine.kill_agent()
    return machine


def test_an_orphaned_task_that_is_not_kept_is_stopped_when_the_driver_opens():
    async def story():
        machine = await orphaned(start_of("stop_s=inf"), keeps_tasks=False)
        await machine.driver.open()
        return [(one.at_s, one.kind, one.detail) for one in machine.trace[1:]]

    assert run(story()) == [(1, "stop", signal.SIGINT), (6, "kill", 9), (6, "end", -9)]


def test_a_recovered_task_keeps_its_exit_code_until_it_is_released():
    async def story():
        start = start_of("run_s=3", "code=7,0")
        driver = (await orphaned(start, keeps_tasks=True)).driver
        await asyncio.sleep(5)
        async with driver.taken_up(start) as found:
            assert found.has_ended
            assert (await found.wait()).code == 7
            assert await driver.allocation_ids() == {"a"}
        assert await driver.allocation_ids() == set()

    run(story())


def test_no_task_is_recovered_after_a_reboot():
    async def story():
        machine = await orphaned(start_of(), keeps_tasks=True)
        machine.reboot()
        async with machine.driver.taken_up(start_of()) as found:
            assert (found, machine.alive()) == (None, [])

    run(story())


@pytest.mark.parametrize(("point", "left"), [(0, b"o"), (1, b"no"), (2, b"n")])
def test_a_crash_in_an_overwrite_leaves_old_mixed_or_new_bytes(point, left):
    async def story():
        machine = SimulatedMachine()
        await machine.store.replace("file", b"o" * 999)
        machine.store.is_full = True
        machine.crash_at(point)
        machine.process.spawn(machine.store.overwrite("file", 0, b"n" * 999))
        await machine.process.gone
        return machine.store.read("file")

    assert set(run(story())) == set(left)


def test_a_hung_driver_reports_a_tasks_exit_only_after_it_recovers():
    async def story():
        machine = await orphaned(start_of("run_s=2"), keeps_tasks=True)
        (process,), hang = machine.runs, machine.driver.hang
        hang.set(is_on=True)
        machine.later(20, lambda: hang.set(is_on=False))
        listed = await machine.driver.allocation_ids()
        await process.wait()
        return listed, process.ended_s, process.seen_s, machine.loop.time()

    assert run(story()) == (None, 2, 21, 21)


def test_sigkill_ends_a_simulated_process_only_once_the_hanging_stops_fault_is_over():
    async def story():
        machine = await orphaned(start_of(), keeps_tasks=True)
        (process,) = machine.runs
        machine.stops.set(is_on=True)
        machine.later(20, lambda: machine.stops.set(is_on=False))
        process.kill()
        return (await process.wait()).code, process.ended_s

    assert run(story()) == (-signal.SIGKILL, 21)
