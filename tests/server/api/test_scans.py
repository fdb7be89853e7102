"""Tests that a filtered list queues behind full scans only if it needs a scan itself."""

import asyncio
from urllib.parse import quote

import pytest

from nodestate.languages.query import filters
from nodestate.server.api.kept_filters import KeptFilters
from nodestate.server.api.overload import request_kinds

QUEUED = "nodestate_api_queued_requests"
STEP_ROWS = 2
NODE_COUNT = 20 * STEP_ROWS


def matching(pattern):
    return "/v1/nodes?filter=" + quote(f'Name matches "{pattern}"')


KEPT = matching("^m7$")


async def register(api, count, rack="a"):
    for number in range(count):
        node = {"Name": f"m{number}", "External": True, "Meta": {"rack": rack}}
        answer = await api.ask("PUT", "/v1/nodes", {"Node": node})
        assert answer.status == 200


@pytest.fixture
async def end_scan(api, monkeypatch):
    """Let a scan hold the only place, after the server has kept the result of `KEPT`."""
    has_begun = asyncio.Event()
    may_end = asyncio.Event()
    update = KeptFilters.update

    async def update_slowly(self, view, selection):
        if "slow" in selection.filter:
            has_begun.set()
            await may_end.wait()
        await update(self, view, selection)

    monkeypatch.setattr(KeptFilters, "update", update_slowly)
    monkeypatch.setattr(request_kinds, "LISTS_AT_ONCE_MAX", 1)
    monkeypatch.setattr(filters, "STEP_RECORDS_MAX", STEP_ROWS)
    await register(api, NODE_COUNT)
    await api.get(KEPT)
    scan = asyncio.create_task(api.get(matching("slow")))
    await has_begun.wait()
    yield may_end.set
    may_end.set()
    await scan


async def waits(api, asking):
    await api.until(lambda: asking.done() or api.gauge(QUEUED))
    return not asking.done()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "changed_count", "needs_scan", "length"),
    [
        (KEPT, 0, False, 1),
        (KEPT, 10, False, 1),
        (KEPT, NODE_COUNT, True, 1),
        (KEPT + "&index=1", 0, False, 1),
        (matching("^m8$"), 0, True, 1),
        (matching("^m8$") + "&index=1", 0, True, 1),
        (matching("^m8$") + "&per_page=1", 0, True, 1),
        (matching("^m") + "&per_page=1", 0, False, 1),
        (matching("slow") + "&prefix=fffe", 0, False, 0),
    ],
)
async def test_only_a_list_that_needs_a_scan_waits_behind_scans(
    api, end_scan, path, changed_count, needs_scan, length
):
    await register(api, changed_count, rack="b")

    asking = asyncio.create_task(api.get(path))
    has_waited = await waits(api, asking)
    end_scan()

    assert len((await asking).json) == length
    assert has_waited == needs_scan


@pytest.mark.slow
@pytest.mark.usefixtures("end_scan")
async def test_a_blocking_query_never_queues_behind_a_scan(api):
    index = (await api.get("/v1/nodes")).index
    path = matching(f"^m{NODE_COUNT}$") + f"&index={index}"
    asking = asyncio.create_task(api.get(path))
    await api.until_waiting()

    await register(api, NODE_COUNT + 1)

    assert not await waits(api, asking)
    assert len((await asking).json) == 1
