"""Tests that a blocking query without a given wait lasts five minutes, as a series
of short requests.
"""

import asyncio
from types import SimpleNamespace

import pytest

from nodestate.client import Client, Query
from nodestate.client.long_waits import ask_through_outage, ask_until_changed
from nodestate.errors import ResponseError
from nodestate.testing import simulated_cluster
from tests.build import job_body
from tests.fakes import FakeClock


def answer_of(body, index=1):
    return SimpleNamespace(body=body, index=index)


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
async def test_a_long_wait_repeats_its_request_until_the_value_changes(
    wait_s, status, news_s, waits_s, ended_s
):
    clock, asked_s, answered_s = FakeClock(), [], []
    began_s = clock.monotonic_s()

    async def ask(query):
        if not query.index:
            return answer_of(b"" if status == 404 else b"old")
        asked_s.append(query.wait_s)
        await clock.sleep(min(query.wait_s, began_s + news_s - clock.monotonic_s()))
        answered_s.append(clock.monotonic_s() - began_s)
        if status != 200 and answered_s[-1] < news_s:
            raise ResponseError(status, "no")
        return answer_of(b"old" if answered_s[-1] < news_s else b"new")

    task = asyncio.create_task(
        ask_until_changed(ask, clock, Query(index=1, wait_s=wait_s))
    )
    await clock.step(400)

    assert (asked_s[: len(waits_s)], answered_s[-1]) == (waits_s, ended_s)
    assert bool(task.exception()) == (status != 200 and ended_s < news_s)


@pytest.mark.parametrize(("wait_s", "count"), [(25, 3), (30, 1)])
async def test_only_the_default_wait_is_repeated_through_an_outage(wait_s, count):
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


@pytest.mark.parametrize("news_s", [3, 22, 25.5, 51.5, 60, 999])
@pytest.mark.parametrize("writes_per_s", [0.1, 1000])
async def test_unrelated_writes_neither_end_a_long_wait_nor_hide_a_change(
    news_s, writes_per_s
):
    clock = FakeClock()
    began_s = clock.monotonic_s()
    asked = []

    def now_s():
        return clock.monotonic_s() - began_s

    def current():
        index = 1 + int(now_s() * writes_per_s)
        return (
            answer_of(b"old", index)
            if now_s() < news_s
            else answer_of(b"new", index + 1)
        )

    async def ask(query):
        """Answer as a read of one service does: by the table's index, but woken only by news."""
        asked.append(query)
        if current().index <= query.index:
            await clock.sleep(min(query.wait_s + 1, news_s - now_s()))
        return current()

    async def wait():
        return await ask_until_changed(ask, clock, Query(index=1)), now_s()

    task = asyncio.create_task(wait())
    await clock.step(400)

    answer, ended_s = task.result()
    assert answer.body == (b"new" if news_s < 300 else b"old")
    assert ended_s == pytest.approx(min(news_s, 300), abs=1.5)
    assert len(asked) < 20


async def test_a_change_ends_a_wait_whose_first_request_hung_at_a_frozen_server():
    clock = FakeClock()
    pauses_s = [35, 0]

    async def ask(query):
        if query.index:
            await clock.sleep(pauses_s.pop(0))
        return answer_of(b"new", 2)

    task = asyncio.create_task(ask_until_changed(ask, clock, Query(index=1)))
    await clock.step(40)

    assert task.result().body == b"new"


@pytest.mark.slow
def test_a_read_waits_for_a_job_to_appear_while_other_jobs_are_written():
    async def wait(urls):
        async with Client(urls) as client:
            index = (await client.jobs.register(job_body("first"))).index
            waiting = asyncio.create_task(
                client.jobs.read("late", Query(index=index + 1))
            )
            for number in range(9):
                await asyncio.sleep(7)
                await client.jobs.register(job_body(f"other{number}"))
            await client.jobs.register(job_body("late"))
            return await asyncio.wait_for(waiting, 1)

    with simulated_cluster(seed=1) as cluster:
        assert asyncio.run(wait(cluster.urls)).id == "late"


async def test_a_wait_goes_on_although_the_unchanged_value_could_not_be_read():
    clock = FakeClock()
    pauses_s = [25, 3]

    async def ask(query):
        if not query.index:
            raise ResponseError(429, "too many requests")
        await clock.sleep(pauses_s.pop(0))
        return answer_of(b"old" if pauses_s else b"new")

    task = asyncio.create_task(ask_until_changed(ask, clock, Query(index=1)))
    await clock.step(30)

    assert task.result().body == b"new"
