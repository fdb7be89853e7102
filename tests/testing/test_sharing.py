"""Tests that a cluster which tests share is reset after each test, with no needless rewind."""

from contextlib import closing

import pytest

from nodestate.testing.sharing import SharedCluster

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def shared():
    with closing(SharedCluster(1, None)) as one:
        yield one


def test_tidying_a_shared_cluster_undoes_a_write_made_since_the_last_tidying(shared):
    shared.tidy()
    shared.cluster.client.nodes.register_external({"Name": "late"})

    shared.tidy()

    assert not shared.cluster.client.nodes.list()


def test_a_tidy_cluster_is_not_rewound_again(shared, monkeypatch):
    shared.tidy()
    monkeypatch.setattr(shared.cluster, "rewind", None)

    shared.tidy()


def test_a_cluster_that_cannot_be_rewound_starts_over_empty(shared, monkeypatch):
    def fail(**_):
        raise RuntimeError("ruined")

    cluster = shared.take()
    cluster.client.nodes.register_external({"Name": "left"})
    with monkeypatch.context() as patch:
        patch.setattr(cluster, "rewind", fail)
        shared.tidy()

    assert not cluster.client.nodes.list()
    shared.take().client.nodes.register_external({"Name": "next"})
    shared.tidy()
    assert not cluster.client.nodes.list()
