"""Tests when `node probe` gives a second try to machines that failed a probe, in virtual time."""

import asyncio
from itertools import pairwise
from types import SimpleNamespace

import pytest

from nodestate.cli.inventory.second_tries import SecondTries
from nodestate.model.node import NodeStatus
from tests.fakes import FakeClock


def nodes(count, status="ready", ttl_s=0):
    return [SimpleNamespace(status=NodeStatus(status), ttl=ttl_s * 10**9)] * count


async def turns_s(failed, next_pass_s=30):
    clock = FakeClock()
    queue = SecondTries(clock)

    async def wait(node):
        await queue.wait_for_turn(node, 1)
        return clock.monotonic_s()

    clock.call_later(next_pass_s, queue.give_way)
    running = asyncio.create_task(queue.run())
    waits = [asyncio.create_task(wait(node)) for node in failed]
    await clock.step(12)
    running.cancel()
    return [one.result() for one in waits]


@pytest.mark.parametrize(
    ("count", "ttl_s", "gap_s"),
    [(50, 0, 0.01), (50, 300, 0.01), (1250, 0, 0.008), (200, 8, 0.005)],
)
async def test_probe_retries_are_10_ms_apart_or_closer_if_a_deadline_requires(
    count, ttl_s, gap_s
):
    first_s, *later_s = await turns_s(nodes(count, ttl_s=ttl_s))

    assert first_s == 1
    assert {round(b - a, 3) for a, b in pairwise(later_s)} == {gap_s}


async def test_ready_nodes_are_retried_before_down_nodes():
    _, *times_s = await turns_s(nodes(21, "down") + nodes(20))

    assert max(times_s[20:]) < min(times_s[:20])


@pytest.mark.parametrize("status", ["ready", "down"])
@pytest.mark.parametrize("ttl_s", [2, 5])
async def test_a_short_ttl_speeds_up_only_that_nodes_retry(status, ttl_s):
    *others_s, hasty_s = await turns_s(nodes(50) + nodes(1, status, ttl_s))

    assert hasty_s <= ttl_s / 4
    assert min(b - a for a, b in pairwise(others_s)) > 0.0099


@pytest.mark.parametrize(("ttl_s", "gives_way"), [(0, True), (10, False)])
async def test_retries_without_a_ttl_deadline_yield_to_the_next_probe_pass(
    ttl_s, gives_way
):
    times_s = await turns_s(nodes(200, ttl_s=ttl_s), next_pass_s=1.105)

    assert any(1.105 < x < 1.35 or 2.105 < x < 2.35 for x in times_s) != gives_way


async def test_a_burst_of_600_retries_still_meets_the_ttl_deadline():
    assert max(await turns_s(nodes(300, "down", 4.4) + nodes(300, ttl_s=4.4))) <= 1.1
