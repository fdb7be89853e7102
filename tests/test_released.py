"""Tests that every released name still exists.

released.txt lists the names, and scripts/released.py adds to that list.
"""

import pytest

from scripts import released


def gone(kind, words_of):
    """Return each released name of a kind that is missing, or the words that it has lost."""
    names = {
        name: words
        for name, words in released.released().items()
        if name.startswith(f"{kind} ")
    }
    assert names
    return [
        name if now is None else f"{name}: {' '.join(sorted(words - now))}"
        for name, words in names.items()
        if (now := words_of(name)) is None or words - now
    ]


@pytest.mark.parametrize(
    ("kind", "present"),
    [
        ("route", released.routes),
        ("command", released.commands),
        ("alias", released.aliases),
        ("setting", released.settings),
        ("metric", released.metrics),
    ],
)
def test_every_released_name_is_still_there(kind, present):
    assert gone(kind, present().get) == []


def test_every_released_python_name_still_takes_its_arguments():
    assert gone("python", lambda name: released.python_words(name.split()[1])) == []


def test_the_released_api_listing_includes_methods_and_arguments():
    found = released.python()

    assert {"1=node_id", "node_id="} <= found["python client.nodes.drain"]
    assert "prefix=" in found["python client.nodes.list"]
    assert ".status" in found["python nodestate.errors.ResponseError"]
    assert "python sync_client.nodes.read" in found


def test_the_released_api_listing_omits_internal_names():
    found = released.python()

    assert "python test_cluster.slow_drain" in found
    assert "python test_cluster.delay_stops" not in found
    assert "python nodestate.model.node.OWN_BUILD" not in found
    assert ".is_testbed" not in found["python test_cluster"]
    assert found["python nodestate.client.SyncFollowedNodes"] == {".age_s", ".index"}


def test_an_attribute_that_a_constructor_sets_on_another_object_is_not_listed():
    words = released.python_words("nodestate.agents.fleet.AgentFleet")

    assert {".agents", ".spec"} <= words
    assert words.isdisjoint({".beating", ".companions", ".may_rejoin"})


def test_every_name_excluded_from_the_api_exists_and_was_never_released():
    listed = released.released()

    for name in released.NOT_OFFERED:
        assert released.python_words(name) is not None
        assert f"python {name}" not in listed
    for name, words in released.WORDS_NOT_OFFERED.items():
        assert words <= released.python_words(name)
        assert words.isdisjoint(listed[f"python {name}"])
