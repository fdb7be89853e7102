"""Tests the simulation's event loop: virtual time, paused processes, and processes
killed at any point.
"""

import asyncio
import contextlib

import pytest

from nodestate.testing.simulated import loop
from nodestate.testing.simulated.loop import Process, SimulationError, VirtualTimeLoop


def running_loop() -> VirtualTimeLoop:
    running = asyncio.get_running_loop()
    assert isinstance(running, VirtualTimeLoop)
    return running


def test_virtual_time_passes_at_once_and_wakes_sleepers_in_order():
    seen = []

    async def sleep(seconds: float) -> None:
        await asyncio.sleep(seconds)
        seen.append((seconds, asyncio.get_running_loop().time()))

    async def main():
        await asyncio.gather(sleep(3600), sleep(1), sleep(60))

    loop.run(main())

    assert seen == [(1, 1.0), (60, 60.0), (3600, 3600.0)]


def test_a_paused_process_runs_its_due_timers_in_order_when_resumed():
    seen = []

    async def main():
        process = Process(running_loop(), "a")

        async def work() -> None:
            for number in range(3):
                await asyncio.sleep(1)
                seen.append((number, asyncio.get_running_loop().time()))

        process.spawn(work())
        await asyncio.sleep(1.5)
        process.pause()
        await asyncio.sleep(10)
        assert len(seen) == 1
        assert process.active_s() == 1.5
        process.resume()
        await asyncio.sleep(5)
        assert process.active_s() == 6.5

    loop.run(main())

    assert seen == [(0, 1.0), (1, 11.5), (2, 12.5)]


def test_a_killed_process_runs_no_more_code_not_even_finally_blocks():
    seen: list[str | float] = []

    async def main():
        process = Process(running_loop(), "a")

        async def work() -> None:
            try:
                await asyncio.sleep(1)
                seen.append("went on")
            finally:
                seen.append(asyncio.get_running_loop().time())

        process.spawn(work())
        await asyncio.sleep(0.5)
        process.kill()
        await process.gone
        await asyncio.sleep(10)
        assert seen == []

    loop.run(main())

    # The lab clears up once all is over.
    assert seen == [10.5]


def test_killing_a_process_also_ends_its_child_tasks_and_timers():
    async def main():
        seen = []
        process = Process(running_loop(), "a")

        async def child() -> None:
            await asyncio.sleep(1)
            seen.append("child")

        async def parent() -> None:
            running_loop().call_later(1, seen.append, "timer")
            await asyncio.create_task(child())

        process.spawn(parent())
        await asyncio.sleep(0.5)
        process.kill()
        await asyncio.sleep(5)
        assert seen == []

    loop.run(main())


def test_call_after_fires_after_the_given_number_of_callbacks():
    async def main():
        running = running_loop()
        counts = []
        running.call_after(3, lambda: counts.append(running.callback_count))
        before = running.callback_count
        for _ in range(10):
            await asyncio.sleep(0)
        assert counts == [before + 3]

    loop.run(main())


def test_a_deadlock_raises_a_simulation_error():
    async def main():
        await asyncio.get_running_loop().create_future()

    with pytest.raises(SimulationError, match="nothing will happen"):
        loop.run(main())


def test_an_exception_in_a_callback_is_recorded_in_the_loops_errors():
    async def main():
        running = running_loop()
        running.call_soon(lambda: 1 // 0)
        await asyncio.sleep(1)
        return running.errors

    (error,) = loop.run(main())

    assert isinstance(error, ZeroDivisionError)


def test_a_task_group_that_begins_after_the_last_cancellation_is_closed_quietly():
    async def stubborn():
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        async with asyncio.TaskGroup():
            await asyncio.Event().wait()

    async def main():
        task = asyncio.create_task(stubborn())
        await asyncio.sleep(1)
        return task.done()

    assert loop.run(main()) is False
