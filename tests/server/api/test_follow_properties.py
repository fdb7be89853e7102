"""Tests that clients' caches and filtered watchers stay right, whatever is
written, on any server.
"""

import asyncio
import random
from collections import Counter

import pytest

from nodestate.languages.query import filters
from nodestate.server.calls import changes
from tests.fakes import settle
from tests.server.api.following import (
    RACK_1,
    Cache,
    install_snapshot,
    is_partial,
    nodes_path,
    purge,
    put_node,
    set_closed,
)
from tests.server.api.restoring import restore, snapshot_of

OPEN_IN_RACK_1 = f'{RACK_1} and SchedulingEligibility == "eligible"'
QUESTIONS = (
    {},
    {"filter": RACK_1},
    {"filter": OPEN_IN_RACK_1, "fields": "Name,Allocated"},
    {"fields": "Meta.rack"},
)


class Servers:
    """Three servers of one log; only the first one writes, and the others lag."""

    def __init__(self, apis, rng):
        self.apis, self.rng, self.saved = apis, rng, []
        self.leader = apis[0]
        self._first_index = self.leader.replica.applied_index()
        for api in apis[1:]:
            api.replica.wait_until_linearizable = self._catching_up(api)

    def _catching_up(self, api):
        async def wait_until_linearizable(*, deadline_s):
            self.catch_up(api)

        return wait_until_linearizable

    def catch_up(self, api, count=None):
        done = api.replica.applied_index() - self._first_index
        for command in self.leader.proposer.commands[done:][:count]:
            api.replica.apply(command)

    async def step(self):
        rng, leader = self.rng, self.leader
        number, follower = rng.randrange(6), rng.choice(self.apis[1:])
        kinds = ("put", "close", "purge", "apply", "install", "save", "restore")
        match rng.choices(kinds, (9, 6, 3, 5, 1, 1, 1))[0]:
            case "put":
                await put_node(leader, number, rng.choice(("r1", "r2")))
            case "close":
                await set_closed(leader, number, is_closed=rng.random() < 0.5)
            case "purge":
                await purge(leader, number)
            case "apply":
                self.catch_up(follower, rng.randrange(1, 9))
            case "install":
                install_snapshot(follower, leader)
            case "restore" if self.saved:
                assert (await restore(leader, rng.choice(self.saved))).status == 200
            case _:
                self.saved.append(snapshot_of(leader.replica.state()))


async def scanned(api, question):
    """Return the answer as it is without any memory of changes."""
    shown = {name: text for name, text in question.items() if name != "filter"}
    wanted = {
        one.id
        for one in api.replica.state().nodes.values()
        if "filter" not in question
        or (
            one.meta["rack"] == "r1"
            and (
                question["filter"] == RACK_1 or one.scheduling_eligibility == "eligible"
            )
        )
    }
    whole = await api.get(nodes_path(**shown))
    return whole.index, [one for one in whole.json if one["ID"] in wanted]


@pytest.fixture(
    params=[0, 1, *(pytest.param(x, marks=pytest.mark.slow) for x in range(2, 12))]
)
async def servers(request, make_api, monkeypatch):
    monkeypatch.setattr(changes, "WRITES_MAX", 12)
    monkeypatch.setattr(filters, "STEP_RECORDS_MAX", 2)
    # A linearizable read would end each server's lag.
    settings = {"history_enabled": False, "read_consistency": "default"}
    apis = [await make_api(**settings) for _ in range(3)]
    return Servers(apis, random.Random(request.param))


@pytest.mark.slow
async def test_a_cache_from_since_equals_the_whole_list_at_the_same_index(servers):
    caches, counts = [Cache(**one) for one in QUESTIONS], Counter()
    indexes = dict.fromkeys(caches, 0)
    for _ in range(90):
        await servers.step()
        cache, api = servers.rng.choice(caches), servers.rng.choice(servers.apis)

        answer = await cache.update(api)

        assert (answer.index, cache.listed()) == await scanned(api, cache.parameters)
        assert answer.index >= indexes[cache]
        indexes[cache] = answer.index
        counts[is_partial(answer)] += 1
    assert min(counts[True], counts[False]) > len(caches)


@pytest.mark.slow
async def test_no_filtered_watcher_misses_a_change(servers):
    question = QUESTIONS[1 + servers.rng.randrange(3)]
    index, shown = await scanned(servers.leader, question)
    api, reading, wake_count = servers.leader, None, 0
    for _ in range(70):
        if reading is None:
            api = servers.rng.choice(servers.apis)
            path = nodes_path(index=index, **question)
            reading = asyncio.create_task(api.get(path))
        await servers.step()
        now_index, now = await scanned(api, question)
        if now_index > index and now != shown:
            await api.until(reading.done)
        await settle()
        if reading.done():
            answer, reading = reading.result(), None
            assert answer.index > index
            assert answer.index < now_index or answer.json == now
            index, shown, wake_count = answer.index, answer.json, wake_count + 1
        elif servers.rng.random() < 0.3:  # it gives up on this server
            reading.cancel()
            reading = None
    if reading is not None:
        reading.cancel()
    assert wake_count >= 3
