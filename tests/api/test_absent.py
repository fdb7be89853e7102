"""What there is none of: empty lists, and nothing found."""

import asyncio

import pytest

LISTS = [
    "/v1/allocation/7c1f3b2a-0000-4000-8000-000000000001/services",
    "/v1/job/web/services",
    "/v1/plugins",
    "/v1/service/http",
    "/v1/services",
    "/v1/vars",
    "/v1/volumes",
]


@pytest.mark.parametrize("path", LISTS)
async def test_a_list_is_empty_and_has_an_index(api, path):
    answer = await api.get(f"{path}?prefix=ab&namespace=default")

    assert (answer.status, answer.body) == (200, b"[]")
    assert answer.index == 1
    assert len(answer.nomad_headers()) == 3


@pytest.mark.parametrize("path", LISTS)
async def test_who_waits_for_one_waits_it_out(api, path):
    timers_before = api.clock.timer_count()
    reading = asyncio.create_task(api.get(f"{path}?index=1&wait=2s"))
    await api.until(lambda: api.clock.timer_count() > timers_before)
    await api.register()
    assert not reading.done()

    await api.pass_time(reading, 3)

    assert (await reading).body == b"[]"
