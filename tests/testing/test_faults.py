"""Tests each fault that our pytest fixtures inject, on real servers and as python-nomad sees it."""

import time
from datetime import timedelta

import nomad
import pytest
import requests
from nomad.api.exceptions import BaseNomadException

from nodestate.client import Query
from nodestate.testing import running_cluster

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def shared():
    """Not the session's fixture: three servers would idle beside all later tests."""
    with running_cluster(3, settings={"propose_timeout_s": 1.0}) as cluster:
        cluster.checkpoint()
        yield cluster


@pytest.fixture
def cluster(shared):
    yield shared
    shared.rewind()


def close(url, node, timeout=30):
    with requests.Session() as session:
        api = nomad.Nomad(address=url, timeout=timeout, session=session)
        api.node.eligible_node(node.id, ineligible=True)


def is_closed(cluster, node):
    now = cluster.client.nodes.read(node.id, Query(consistent=True))
    return now.scheduling_eligibility == "ineligible"


@pytest.mark.parametrize(
    ("fault", "error", "is_applied"),
    [
        (lambda c: c.lose_answers(method="POST", times=1), "Connection aborted", True),
        (lambda c: c.lose_requests(), "Connection aborted", False),
        (lambda c: c.answer_with(503, "not now"), "not now", False),
        (lambda c: c.answer_with(504, "too late", applied=True), "too late", True),
    ],
)
def test_each_request_fault_fails_the_call_and_decides_whether_it_is_applied(
    cluster, fault, error, is_applied
):
    node = cluster.add_node()

    with fault(cluster) as broken:
        with pytest.raises(BaseNomadException, match=error):
            close(cluster.url, node)
        assert is_closed(cluster, node) == is_applied

    assert broken.hits == [f"POST /v1/node/{node.id}/eligibility"]
    close(cluster.url, node)


def test_a_slow_write_arrives_after_its_client_gave_up(cluster):
    node = cluster.add_node()

    with cluster.slow(600):
        with pytest.raises(BaseNomadException, match="timed out"):
            close(cluster.url, node, timeout=0.1)
        assert not is_closed(cluster, node)

    assert is_closed(cluster, node)


@pytest.mark.parametrize(
    ("kind", "timeout", "error"),
    [("kill", 30, "refused"), ("pause", 0.1, "timed out"), ("isolate", 30, "leader")],
)
def test_a_leader_fails_is_replaced_and_catches_up(cluster, kind, timeout, error):
    node, other = cluster.add_node(), cluster.add_node()

    with getattr(cluster, kind)("leader") as failed:
        assert cluster.leader() != failed
        with pytest.raises(BaseNomadException, match=error):
            close(failed, other, timeout)
        cluster.client.nodes.set_eligibility(node.id, "ineligible")

    seen = requests.get(f"{failed}/v1/node/{node.id}?stale", timeout=30).json()
    assert seen["SchedulingEligibility"] == "ineligible"


def test_a_write_through_a_server_with_a_skewed_clock_gets_the_clusters_time(cluster):
    early, punctual = cluster.add_node(), cluster.add_node()

    with cluster.skew_clock("follower", seconds=timedelta(days=1)) as skewed:
        close(skewed, early)
    close(skewed, punctual)

    stamps = [node.events[-1].timestamp.ns / 1e9 for node in cluster.every_state()[-1]]
    assert stamps == pytest.approx([time.time(), time.time()], abs=600)


def test_a_rewind_ends_faults_that_were_left_on(cluster):
    left_on = [cluster.pause("server1"), cluster.lose_requests()]
    for fault in left_on:
        fault.__enter__()

    cluster.rewind()

    close(cluster.url, cluster.add_node())
    assert len(cluster.every_state()) == 2


def test_the_proxy_fixture_injects_faults_in_front_of_a_given_address(
    cluster, nodestate_proxy
):
    node, proxy = cluster.add_node(), nodestate_proxy(cluster.url)

    with proxy.lose_answers(), pytest.raises(BaseNomadException):
        close(proxy.url, node)

    assert is_closed(cluster, node)
