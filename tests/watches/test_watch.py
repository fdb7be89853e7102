"""Tests that a blocking query's waiter is woken by changes of the keys that it
watches, and no others.
"""

import asyncio
from contextlib import ExitStack

import pytest

from nodestate.clock import SystemClock
from nodestate.watches.watch import (
    WOKEN_PER_TURN_MAX,
    Watch,
    is_prefix_key,
    prefix_key,
    record_key,
    table_key,
)
from tests.fakes import settle


async def wait_briefly(waiter):
    waiting = asyncio.create_task(waiter.wait_until_woken())
    await settle()
    return not waiting.cancel()


WAITS = {
    "with a timeout": lambda waiter: waiter.wait(SystemClock(), 60.0),
    "without": lambda waiter: waiter.wait_until_woken(),
}


async def test_a_wake_up_between_registering_and_waiting_is_not_lost():
    watch = Watch()

    with watch.waiter(table_key("nodes")) as waiter:
        watch.wake([table_key("nodes")])

        assert await wait_briefly(waiter)


async def test_a_waiter_of_a_record_is_not_woken_by_its_neighbour():
    watch = Watch()

    with watch.waiter(record_key("nodes", "aa")) as waiter:
        watch.wake([table_key("nodes"), record_key("nodes", "ab")])

        assert not await wait_briefly(waiter)


async def test_a_waiter_of_a_prefix_is_woken_by_records_under_it_alone():
    watch = Watch()

    with watch.waiter(prefix_key("nodes", "ab")) as waiter:
        others = record_key("nodes", "aa00"), record_key("jobs", "ab00")
        watch.wake([*others, table_key("nodes")])
        assert not await wait_briefly(waiter)
        for id_ in ("ab00", "ab"):
            waiter.rearm()
            watch.wake([record_key("nodes", id_)])
            assert await wait_briefly(waiter)


def test_table_and_record_keys_are_not_prefix_keys():
    keys = table_key("t"), record_key("t", "a"), prefix_key("t", "a")

    assert [is_prefix_key(key) for key in keys] == [False, False, True]


async def test_the_empty_prefix_matches_every_record():
    watch = Watch()

    with watch.waiter(prefix_key("nodes", "")) as waiter:
        watch.wake([record_key("nodes", "aa00")])

        assert await wait_briefly(waiter)


async def test_rearming_a_waiter_clears_an_earlier_wake_up():
    watch = Watch()

    with watch.waiter(table_key("nodes")) as waiter:
        watch.wake([table_key("nodes")])
        waiter.rearm()

        assert not await wait_briefly(waiter)


@pytest.mark.parametrize("wait", WAITS.values(), ids=WAITS)
async def test_a_waiter_sleeps_until_it_is_woken_and_again_once_rearmed(wait):
    watch = Watch()

    with watch.waiter(table_key("nodes")) as waiter:
        for _ in range(2):
            sleeping = asyncio.create_task(wait(waiter))
            await settle()
            assert not sleeping.done()

            watch.wake([table_key("nodes")])
            watch.wake_all()

            await settle()
            assert sleeping.done()
            waiter.wake()
            await wait(waiter)
            waiter.rearm()


async def test_a_wait_ends_at_its_limit():
    with Watch().waiter(table_key("nodes")) as waiter:
        await waiter.wait(SystemClock(), 0.0)

        assert await wait_briefly(waiter)


async def test_the_timeout_of_an_earlier_wait_ends_no_later_one(caplog):
    with Watch().waiter(table_key("nodes")) as waiter:
        waiter.wake()
        await waiter.wait(SystemClock(), 0.0)
        waiter.rearm()

        assert not await wait_briefly(waiter)
    assert not caplog.records


async def test_waking_all_reaches_every_kind_of_key():
    watch = Watch()
    keys = [table_key("t"), record_key("t", "a"), prefix_key("t", "b")]

    for key in keys:
        with watch.waiter(key) as waiter:
            watch.wake_all()
            assert await wait_briefly(waiter)


async def test_exited_waiters_leave_no_state_in_the_watch():
    watch = Watch()
    keys = (table_key("t"), record_key("t", "a"), prefix_key("t", "b"))

    with watch.waiter(*keys), watch.waiter(*keys):
        assert watch.waiter_count() == 2

    assert vars(watch) == vars(Watch())


@pytest.mark.parametrize("key", [record_key("t", "a"), prefix_key("t", "a")])
async def test_of_two_waiters_of_a_key_only_the_one_that_stays_is_woken(key):
    watch = Watch()

    with watch.waiter(key) as staying:
        with watch.waiter(key) as gone:
            pass
        watch.wake([record_key("t", "a")])

        assert [await wait_briefly(one) for one in (staying, gone)] == [True, False]


async def test_a_cancelled_wait_unregisters_its_waiter():
    watch = Watch()

    async def read():
        with watch.waiter(table_key("t")) as waiter:
            await waiter.wait(SystemClock(), 60.0)

    task = asyncio.create_task(read())
    await asyncio.sleep(0)
    assert watch.waiter_count() == 1
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)

    assert watch.waiter_count() == 0


async def test_the_empty_key_wakes_every_waiter():
    watch = Watch()
    keys = (table_key("nodes"), record_key("jobs", "a"), prefix_key("nodes", "ab"))

    with ExitStack() as stack:
        waiters = [stack.enter_context(watch.waiter(key)) for key in keys]
        watch.wake([()])
        assert [await wait_briefly(waiter) for waiter in waiters] == [True] * 3


@pytest.mark.parametrize("touched", [table_key("t"), record_key("t", "a"), ()])
async def test_each_loop_iteration_wakes_a_bounded_number_of_waiters(touched):
    watch = Watch()
    with ExitStack() as stack:
        crowd = [
            stack.enter_context(watch.waiter(table_key("t"), prefix_key("t", "a")))
            for _ in range(2 * WOKEN_PER_TURN_MAX + 1)
        ]

        watch.wake([touched])
        watch.wake([record_key("other", "a")])
        woken_counts = []
        for _ in range(3):
            woken_counts.append(sum(one._is_woken for one in crowd))
            await asyncio.sleep(0)

        assert woken_counts == [WOKEN_PER_TURN_MAX, 2 * WOKEN_PER_TURN_MAX, len(crowd)]

        crowd[0].rearm()
        watch.wake([touched])
        assert crowd[0]._is_woken


async def test_repeated_writes_do_not_starve_the_last_of_many_waiters():
    watch, key = Watch(), table_key("t")
    with ExitStack() as stack:
        crowd = [
            stack.enter_context(watch.waiter(key))
            for _ in range(2 * WOKEN_PER_TURN_MAX)
        ]

        watch.wake([key])
        watch.wake([key])
        await asyncio.sleep(0)

        assert crowd[-1]._is_woken
