"""Tests the real clock, the real source of ids, and the slicing of long work on the event loop."""

import asyncio
import random
import socket
import time
import uuid
from contextlib import closing

import pytest
import uvloop

from nodestate.clock import (
    SLICE_S_MAX,
    SLICE_STEPS_MAX,
    Backoff,
    Pace,
    SystemClock,
    SystemIdSource,
    in_slices,
    take_turn,
)
from tests.fakes import FakeClock


def test_monotonic_time_never_goes_back():
    clock = SystemClock()

    readings = [clock.monotonic_s() for _ in range(100)]

    assert readings == sorted(readings)


def test_monotonic_time_goes_on_while_the_machine_sleeps():
    sleepless = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)

    before = time.clock_gettime(sleepless)
    reading = SystemClock().monotonic_s()

    assert before <= reading <= time.clock_gettime(sleepless)


async def test_a_timer_fires_unless_it_is_cancelled():
    clock = SystemClock()
    called = asyncio.Event()
    off = []

    clock.call_later(0.0, called.set)
    clock.call_later(0.0, lambda: off.append("ran")).cancel()
    await asyncio.wait_for(called.wait(), 60.0)
    await clock.sleep(0.0)

    assert off == []


def test_ids_are_uuids_and_do_not_repeat():
    ids = SystemIdSource()

    made = {ids.new_id() for _ in range(100)}

    assert len(made) == 100
    assert all(str(uuid.UUID(text)) == text for text in made)
    assert len(ids.new_seed()) == 16
    assert 0.0 <= ids.jitter() < 1.0


def test_jitter_does_not_use_the_global_random_generator():
    """Hypothesis fails a test during whose draws any thread has used that one."""
    before = random.getstate()

    SystemIdSource().jitter()

    assert random.getstate() == before


# Long work leaves others their turn


def steps(clock, count, took_s=0):
    for _ in range(count):
        clock.pause(took_s)
        yield
    return "done"


async def turns(clock, count, took_s=0):
    """Return how many turns another task has while the work goes on: two for each pause."""
    had = 0

    async def other():
        nonlocal had
        while True:
            had += 1
            await asyncio.sleep(0)

    task = asyncio.create_task(other())
    assert await in_slices(steps(clock, count, took_s), clock) == "done"
    task.cancel()
    return had


@pytest.mark.parametrize(
    ("count", "had"), [(0, 0), (1, 0), (SLICE_STEPS_MAX - 1, 0), (SLICE_STEPS_MAX, 2)]
)
async def test_sliced_work_yields_after_the_step_limit(count, had):
    assert await turns(FakeClock(), count) == had


async def test_sliced_work_yields_after_the_time_limit():
    assert await turns(FakeClock(), 4, SLICE_S_MAX / 2) == 4


def test_a_request_that_comes_during_a_slice_is_answered_before_the_next():
    clock, loop, order = FakeClock(), uvloop.new_event_loop(), []
    ours, theirs = socket.socketpair()

    def read():
        ours.recv(1)
        loop.call_soon(order.append, "answer")

    def work():
        for _ in range(2):
            order.append("slice")
            theirs.send(b"?")
            clock.pause(2 * SLICE_S_MAX)
            yield

    with ours, theirs, closing(loop):
        loop.add_reader(ours, read)
        loop.run_until_complete(in_slices(work(), clock))
        loop.remove_reader(ours)

    assert order[:3] == ["slice", "answer", "slice"]


async def test_a_hundred_sliced_tasks_block_the_loop_for_at_most_two_slices():
    clock, done, most = FakeClock(), 0, 0

    def work():
        nonlocal done
        for _ in range(5):
            clock.pause(SLICE_S_MAX)
            done += 1
            yield

    async def begin():
        await take_turn(clock)
        await in_slices(work(), clock)

    working = [asyncio.create_task(begin()) for _ in range(100)]
    while not all(task.done() for task in working):
        before = done
        await asyncio.sleep(0)
        most = max(most, done - before)

    # Two if the one comes late in its round, and the next early.
    assert most <= 2


async def test_cancelling_a_waiting_sliced_task_does_not_block_the_next():
    clock = FakeClock()
    first, second = (
        asyncio.create_task(in_slices(steps(clock, 4, SLICE_S_MAX), clock))
        for _ in range(2)
    )
    await asyncio.sleep(0)

    first.cancel()

    assert await second == "done"


def test_a_backoff_doubles_up_to_its_limit_and_starts_anew_after_a_reset():
    backoff = Backoff(1, 5)
    for _ in range(2):
        assert backoff.due_s < 0
        assert [backoff.next_pause_s(100) for _ in range(5)] == [1, 2, 4, 5, 5]
        assert backoff.due_s == 105
        backoff.reset()


@pytest.mark.parametrize(("step_s", "steps_max"), [(0, 2), (0.6 * SLICE_S_MAX, 64)])
async def test_the_step_and_time_limits_reset_for_each_slice(step_s, steps_max):
    clock, have_yielded = FakeClock(began_s=1), []
    pace = Pace(clock, steps_max=steps_max)

    for _ in range(4):
        turn = asyncio.Event()
        asyncio.get_running_loop().call_soon(turn.set)
        clock.pause(step_s)
        await pace.pause_if_due()
        have_yielded.append(turn.is_set())

    assert have_yielded == [False, True, False, True]
