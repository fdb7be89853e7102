"""Waiting for keys: nobody is forgotten, nobody is woken for nothing."""

import asyncio
from contextlib import ExitStack

import pytest

from nodestate.clock import SystemClock
from nodestate.watch import Watch, is_prefix_key, prefix_key, record_key, table_key
from tests.fakes import settle


async def wait_briefly(waiter):
    waiting = asyncio.create_task(waiter.wait_until_woken())
    await settle()
    return not waiting.cancel()


WAITS = {
    "with a timeout": lambda waiter: waiter.wait(SystemClock(), 60.0),
    "without": lambda waiter: waiter.wait_until_woken(),
}


async def test_a_wake_up_between_registering_and_waiting_is_kept():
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


def test_only_the_key_of_a_prefix_is_taken_for_one():
    keys = table_key("t"), record_key("t", "a"), prefix_key("t", "a")

    assert [is_prefix_key(key) for key in keys] == [False, False, True]


async def test_the_empty_prefix_is_every_record():
    watch = Watch()

    with watch.waiter(prefix_key("nodes", "")) as waiter:
        watch.wake([record_key("nodes", "aa00")])

        assert await wait_briefly(waiter)


async def test_rearming_forgets_what_was_seen():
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


async def test_a_readers_check_decides_and_is_not_asked_once_it_is_woken():
    watch, key, verdicts = Watch(), table_key("nodes"), [False, True, "not asked"]
    with watch.waiter(key) as waiter:
        waiter.is_due = lambda: verdicts.pop(0)

        watch.wake([key])
        assert not await wait_briefly(waiter)
        watch.wake([key, key])
        assert await wait_briefly(waiter)

    assert verdicts == ["not asked"]


async def test_waking_all_reaches_every_kind_of_key():
    watch = Watch()
    keys = [table_key("t"), record_key("t", "a"), prefix_key("t", "b")]

    for key in keys:
        with watch.waiter(key) as waiter:
            watch.wake_all()
            assert await wait_briefly(waiter)


async def test_leaving_leaves_nothing_behind():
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


async def test_a_cancelled_wait_leaves_the_books_in_order():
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


async def test_the_key_of_everything_wakes_everyone():
    watch = Watch()
    keys = (table_key("nodes"), record_key("jobs", "a"), prefix_key("nodes", "ab"))

    with ExitStack() as stack:
        waiters = [stack.enter_context(watch.waiter(key)) for key in keys]
        watch.wake([()])
        assert [await wait_briefly(waiter) for waiter in waiters] == [True] * 3


async def test_an_error_of_a_readers_check_wakes_the_reader_and_stops_no_other():
    watch, key = Watch(), table_key("nodes")
    with watch.waiter(key) as failing, watch.waiter(key) as other:
        failing.is_due = lambda: 1 / 0

        watch.wake([key])

        assert await wait_briefly(failing)
        assert await wait_briefly(other)
