"""Tests how the servers' data is compared, with stand-ins for their snapshots."""

from types import SimpleNamespace

import pytest

from nodestate.local import comparing
from nodestate.local.comparing import TRIES_MAX, Replica, compare_data
from nodestate.local.ending import ClusterError

NAMES = ["s1", "s2", "s3"]
A, B, LATER = Replica(7, b"a"), Replica(7, b"b"), Replica(8, b"c")


@pytest.fixture
def stage(monkeypatch):
    """`compare` takes the servers' answers to each try; `done` has the faults and the healing."""
    done = []

    def compare(*tries):
        answers = iter(tries)

        async def ask_all(*_):
            return dict(zip(NAMES, next(answers), strict=True))

        monkeypatch.setattr(comparing, "_ask_all", ask_all)
        return compare_data(SimpleNamespace(names=NAMES), "")

    monkeypatch.setattr(comparing, "inject", lambda _, x, __: done.append(x.server))
    monkeypatch.setattr(comparing, "heal", lambda _: done.append("heal"))
    return SimpleNamespace(compare=compare, done=done)


def test_servers_at_rest_are_compared_without_a_fault(stage):
    assert (stage.compare([A, A, A]), stage.done) == (7, [])


def test_the_server_that_differs_is_named(stage):
    said = "at entry 7, the data of s2 differs from that of s1 and s3$"
    with pytest.raises(ClusterError, match=said):
        stage.compare([A, B, A])


def test_a_log_that_moves_is_slowed_down_until_all_are_at_one_index(stage):
    assert stage.compare([A, LATER, A], [LATER] * 3) == 8
    assert stage.done == [*NAMES, "heal"]


def test_servers_that_are_never_at_one_index_are_not_said_to_agree(stage):
    with pytest.raises(ClusterError, match="cannot compare"):
        stage.compare(*[[A, LATER, A]] * TRIES_MAX)
    assert stage.done[-1] == "heal"
