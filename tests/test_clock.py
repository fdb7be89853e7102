"""The real clock and the real ids."""

import asyncio
import time
import uuid

from nodestate.clock import SystemClock, SystemIdSource


def test_monotonic_time_never_goes_back():
    clock = SystemClock()

    readings = [clock.monotonic_s() for _ in range(100)]

    assert readings == sorted(readings)


def test_monotonic_time_goes_on_while_the_machine_sleeps():
    sleepless = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)

    before = time.clock_gettime(sleepless)
    reading = SystemClock().monotonic_s()

    assert before <= reading <= time.clock_gettime(sleepless)


async def test_a_timer_runs_unless_it_is_called_off():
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
