"""Tests that a server's memory of recent changes never hides that a client's answer is outdated."""

from random import Random

import pytest

from nodestate.fsm.keys import service_names_key
from nodestate.fsm.state import SERVICES, State
from nodestate.server.calls import changes, services
from nodestate.server.calls.changes import Feed, Interest, RecentChanges
from nodestate.watches.watch import Watch
from tests.build import new_state
from tests.fsm.work import instance

NAMES = Interest(SERVICES, service_names_key("default"))
CHOICES = [None, *(services.Choice(count, key) for count in (0, 1, 2) for key in "xy")]
INTERESTS = [NAMES, *(services.interest_in("default", "a", one) for one in CHOICES)]


def answers(state):
    found = services.instances_of(state, "default", "a")
    listed = services.services_in(state, "default", lambda _: True)
    return [listed, *(services.chosen(found, choice) for choice in CHOICES)]


@pytest.mark.sweep
@pytest.mark.parametrize("changes_max", [7, 1000])
@pytest.mark.parametrize("seed", range(3))
def test_a_blocking_query_is_told_of_every_change_to_its_answer(
    seed, changes_max, monkeypatch
):
    monkeypatch.setattr(changes, "CHANGES_MAX", changes_max)
    random, state = Random(seed), new_state()
    recent = RecentChanges(Watch())
    recent.reset(state)
    state.on_change.append(recent.note)
    recent.has_news(NAMES, None, 0)
    given, spared_count = {}, 0

    for index in range(2, 60):
        state.indexes[SERVICES] = index
        for _ in range(random.choice([1, 1, 2])):
            one = instance(
                random.choice("1234"),
                random.choice("aab"),
                port=random.randrange(3),
                tags=random.choice([(), (), ("t",)]),
                modify_index=index,
            )
            if random.random() < 0.3:
                state.remove(State.services, one.id)
            else:
                state.put(State.services, one)
        given[index] = answers(state)

        for place, interest in enumerate(INTERESTS):
            concern = interest.concern_in and interest.concern_in(state)
            for known in range(max(index - 6, 2), index):
                if not recent.has_news(interest, concern, known):
                    assert given[known][place] == given[index][place]
                    spared_count += 1

    assert spared_count > 50
    kept = recent._tables[SERVICES].by_key.values()
    assert all(kept)
    assert sum(map(len, kept)) <= changes_max


def test_each_cursor_of_a_feed_gives_only_the_writes_after_it():
    feed = Feed("feed", 1, 0)

    for id_ in "abcd":
        cursor = feed.cursor
        feed.ids.append(id_)

        assert feed.take_since(cursor) == feed.take_since(cursor) == {id_}
    assert feed.cursor == "feed.4"
