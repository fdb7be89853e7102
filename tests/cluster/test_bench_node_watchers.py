"""Tests the node steps of the benchmark `watchers`: when a change counts as
arrived, and a tiny run.
"""

import pytest

from cluster.__main__ import main
from cluster.bench import node_watchers, scheduling
from cluster.bench.cluster import THIS
from cluster.bench.node_watchers import Change, Follower, Sizes, delays_of
from cluster.bench.report import Report
from cluster.bench.rounds import Rounds
from tests.cluster.test_bench import measure  # noqa: F401  a fixture

LIST = b"HTTP/1.1 200 OK\r\nX-Nomad-Index: 7"
WHOLE = LIST + b"\r\nX-Nodestate-Cursor: Ab.7"
PARTIAL = WHOLE + b"\r\nX-Nodestate-Partial: true"


def follower_with(*arrivals):
    follower = Follower("/v1/nodes?", LIST)
    follower.arrivals += arrivals
    return follower


@pytest.mark.parametrize(("head", "place"), [(LIST, "index=7"), (WHOLE, "since=Ab.7")])
def test_a_node_list_watcher_uses_the_cursor_if_the_answer_had_one(head, place):
    request = Follower("/v1/nodes?", head).next_request()

    assert request.path == f"/v1/nodes?{place}&wait=300s"


def test_a_node_list_watcher_raises_if_its_cursor_is_answered_with_the_whole_list():
    follower = follower_with()
    follower.note(LIST)
    follower.note(PARTIAL)

    with pytest.raises(ValueError, match="the whole list"):
        follower.note(WHOLE)


def test_a_change_arrives_with_the_first_answer_that_has_its_index_or_a_later_one():
    changes = [Change(1, 11), Change(2, 10), Change(3, 12)]
    follower = follower_with((10, 4), (10, 5), (13, 9))

    assert delays_of(changes, [follower], end_s=100) == ([8, 2, 6], 0)


def test_a_missed_or_unacknowledged_change_counts_its_age_as_its_delay():
    changes = [Change(1, 10), Change(2, 11), Change(3)]
    followers = [follower_with((10, 4)), follower_with()]

    assert delays_of(changes, followers, end_s=30) == ([3, 28, 27, 29, 28, 27], 5)


def test_growth_is_reported_only_if_the_small_fleets_figure_is_exact():
    report = Report()
    report.add("watchers_10_since_this", "10 nodes: since", 2, "ms")
    report.add("watchers_99_since_this", "99 nodes: since", 3, "ms", bound="over")
    report.add("watchers_10_repeated_this", "10 nodes: filter", 2, "ms", bound="over")
    report.add("watchers_99_repeated_this", "99 nodes: filter", 3, "ms")

    node_watchers.report_growth(report, 10, 99)

    assert [(one.name, one.text) for one in report.figures[4:]] == [
        ("watchers_since_growth", "over 1.5 x")
    ]


def test_a_large_fleet_gets_fewer_rounds_and_no_nomad(monkeypatch):
    played = []
    monkeypatch.setattr(
        node_watchers,
        "measure_in_rounds",
        lambda _, rounds, __: played.append((*rounds.sides, rounds.starts)),
    )
    rounds = Rounds(dict.fromkeys([THIS, "nomad"]), 4, 1.0, is_quick=False)

    node_watchers.measure_node_watchers(Report(), rounds, ["followers"], Sizes())

    assert played == [(THIS, "nomad", 4), (THIS, 2)]


def test_a_fleet_without_enough_nodes_to_write_to_is_refused(capsys):
    assert main(["bench", "--only", "watchers", "--nodes", "100"]) == 1
    assert "at least 1064 nodes" in capsys.readouterr().err


@pytest.mark.release
def test_watchers_of_nodes_are_measured(measure, monkeypatch):  # noqa: F811  the fixture
    monkeypatch.setattr(scheduling, "REST_S_MAX", 0)
    tiny = Sizes(
        nodes=(50,),
        written_nodes=4,
        write_share=0.001,
        lookups=3,
        filters=2,
        filter_changes=2,
        followers=3,
        followed_changes=5,
    )
    flags = ("--steps", *node_watchers.STEPS)

    found = measure("watchers", node_watchers, *flags, QUICK=tiny, WRITE_CLIENTS=2)

    for name in ("write_2_p50", "memory", "repeated", "since", "followers_p99"):
        assert found[f"watchers_50_{name}_this"] > 0
    assert found["watchers_50_filters_answers_this"] == 0
    assert found["watchers_50_followers_missed_this"] == 0
