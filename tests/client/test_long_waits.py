"""A blocking query that names no wait lasts five minutes, in short requests."""

import asyncio

import pytest

from nodestate.client import Query
from nodestate.client.long_waits import ask_through_outage, ask_until_changed
from nodestate.errors import ResponseError
from tests.fakes import FakeClock


@pytest.mark.parametrize(
    ("wait_s", "status", "news_s", "waits_s", "ended_s"),
    [
        (0, 200, 999, [25] * 12, 300),
        (0, 200, 60, [25] * 3, 60),
        (0, 404, 60, [25] * 3, 60),
        (0, 404, 999, [25] * 12, 300),
        (0, 503, 60, [25] * 3, 60),
        (0, 403, 60, [25], 25),
        (25, 503, 60, [25], 25),
        (100, 200, 999, [100], 100),
    ],
)
async def test_requests_are_repeated_until_news(
    wait_s, status, news_s, waits_s, ended_s
):
    clock, asked_s, answered_s = FakeClock(), [], []
    began_s = clock.monotonic_s()

    async def ask(query):
        asked_s.append(query.wait_s)
        await clock.sleep(min(query.wait_s, began_s + news_s - clock.monotonic_s()))
        answered_s.append(clock.monotonic_s() - began_s)
        if status != 200 and answered_s[-1] < news_s:
            raise ResponseError(status, "no")

    task = asyncio.create_task(
        ask_until_changed(ask, clock, Query(index=1, wait_s=wait_s))
    )
    await clock.step(400)

    assert (asked_s[: len(waits_s)], answered_s[-1]) == (waits_s, ended_s)
    assert bool(task.exception()) == (status != 200 and ended_s < news_s)


@pytest.mark.parametrize(("wait_s", "count"), [(25, 3), (30, 1)])
async def test_only_the_usual_wait_is_repeated_through_an_outage(wait_s, count):
    clock = FakeClock()
    asked = []

    async def ask(query):
        asked.append(query)
        await clock.sleep(query.wait_s)
        raise ResponseError(503, "no leader")

    query = Query(index=1, wait_s=wait_s)
    task = asyncio.create_task(ask_through_outage(ask, clock, query))
    await clock.step(100)

    assert (len(asked), task.exception().status) == (count, 503)
