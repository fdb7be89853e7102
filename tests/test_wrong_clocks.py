"""Tests over HTTP, in virtual time, that wrong clocks and outages do no harm, and are reported."""

import time
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime

import pytest

from nodestate.client import Query, SyncClient
from nodestate.client.acl import TokenSpec
from nodestate.errors import ResponseError
from nodestate.history import recorder
from nodestate.testing import simulated_cluster
from nodestate.wire.nodes import DrainSpec

HOUR_S = 3600
DAY_S = 24 * HOUR_S
JOB = {
    "ID": "web",
    "Datacenters": ["*"],
    "TaskGroups": [
        {"Name": "app", "Count": 4, "Tasks": [{"Name": "app", "Driver": "exec"}]}
    ],
}

either_role = pytest.mark.parametrize("role", ["leader", "follower"])
either_way = pytest.mark.parametrize("skew_s", [DAY_S, -DAY_S])


@pytest.mark.slow
@pytest.mark.sweep
@either_role
@either_way
def test_a_drain_deadline_is_correct_despite_one_servers_skewed_clock(role, skew_s):
    with simulated_cluster() as cluster:
        node, client = cluster.add_node(), cluster.client
        client.jobs.register(JOB)
        time.sleep(1)

        with cluster.skew_clock(role, seconds=skew_s) as url, SyncClient(url) as wrong:
            wrong.nodes.drain(node.id, DrainSpec(deadline=HOUR_S * 10**9))
            time.sleep(70)

        deadline_s = client.nodes.read(node.id).drain_strategy.force_deadline.ns / 1e9
        assert deadline_s - time.time() == pytest.approx(HOUR_S - 70, abs=5)
        assert [one.desired_status for one in client.allocations.list()] == ["run"] * 4


@pytest.mark.slow
@pytest.mark.sweep
@either_role
@either_way
def test_a_token_expires_on_time(role, skew_s):
    with simulated_cluster(settings={"acl_enabled": True}) as cluster:
        secret = cluster.client.acl.bootstrap().secret_id
        with (
            cluster.skew_clock(role, seconds=skew_s) as url,
            SyncClient(cluster.urls, token=secret) as admin,
        ):
            spec = TokenSpec(type="management", expiration_ttl="1m")
            token = admin.acl.create_token(spec)
            time.sleep(50)
            with SyncClient(url, token=token.secret_id) as wrong:
                wrong.acl.create_token(spec)
                time.sleep(20)
                with pytest.raises(ResponseError, match="403"):
                    wrong.acl.create_token(spec)


@pytest.mark.slow
def test_a_server_that_is_elected_with_its_clock_ahead_collects_no_node_early():
    with simulated_cluster(settings={"gc_interval_s": 5.0}) as cluster:
        node = cluster.add_node()
        cluster.set_status(node.id, "down")

        for _ in range(3):
            with cluster.skew_clock("follower", seconds=2 * DAY_S), cluster.kill():
                time.sleep(20)
            time.sleep(10)

        assert cluster.client.nodes.read(node.id).status == "down"


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("skew_s", "side"), [(HOUR_S, "ahead of"), (-HOUR_S, "behind")]
)
def test_a_wrong_clock_shows_in_log_health_and_metrics(skew_s, side):
    with simulated_cluster() as cluster:
        with (
            cluster.skew_clock("follower", seconds=skew_s) as url,
            SyncClient(url) as wrong,
        ):
            time.sleep(2)
            health, metrics = wrong.status.health(), wrong.status.metrics_text()
            assert cluster.log_tail().count("clock is off") == 1
        time.sleep(2)

        assert health.ok
        assert (
            health.message == f"this server's clock is 1h0m0s {side} the cluster's time"
        )
        assert f"nodestate_replication_clock_offset_seconds {skew_s}" in metrics
        assert cluster.log_tail().count("clock is right again") == 1


# Steps of the cluster's time


@contextmanager
def skewed(cluster, by_s):
    with ExitStack() as faults:
        for url in cluster.urls[:2]:
            faults.enter_context(cluster.skew_clock(url, seconds=by_s))
        yield


@contextmanager
def all_out(cluster, fault, count=3):
    with ExitStack() as faults:
        for url in cluster.urls[:count]:
            faults.enter_context(fault(url))
        yield


def steps_of(cluster):
    """Return the title of doctor's note about steps, or ""."""
    findings = cluster.client.status.doctor().findings
    return "".join(one.title for one in findings if one.check == "clock-step")


def begin_slow_drain(cluster, deadline_s):
    """Drain the only node, so that its work has nowhere to go; return the node's id."""
    node, client = cluster.add_node(), cluster.client
    client.jobs.register(JOB)
    time.sleep(15)
    client.nodes.drain(node.id, DrainSpec(deadline=deadline_s * 10**9))
    return node.id


def drain_left_s(cluster, node_id):
    drain = cluster.client.nodes.read(node_id).drain_strategy
    return drain and drain.force_deadline.ns / 1e9 - time.time()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "count"), [("pause", 3), ("kill", 3), ("kill", 2), ("isolate", 2)]
)
def test_a_time_without_a_leader_forces_no_drain(fault, count):
    with simulated_cluster() as cluster:
        node_id = begin_slow_drain(cluster, 40)

        with all_out(cluster, getattr(cluster, fault), count):
            time.sleep(60)
        time.sleep(2)

        assert drain_left_s(cluster, node_id) == pytest.approx(35, abs=5)
        assert steps_of(cluster).count("+1m") == 1


@pytest.mark.slow
@pytest.mark.sweep
@either_way
def test_after_a_wrong_time_a_drain_and_a_new_hold_end_on_time(skew_s):
    with simulated_cluster() as cluster:
        node_id, client = begin_slow_drain(cluster, 60), cluster.client
        held = cluster.add_node(NodePool="other").id
        end_s = time.time() + drain_left_s(cluster, node_id)

        with skewed(cluster, skew_s):
            time.sleep(10)
        client.nodes.hold(
            held, "oncall", until=datetime.fromtimestamp(time.time() + 5, UTC)
        )

        time.sleep(4)
        assert client.nodes.read(held).holds
        time.sleep(2)
        assert not client.nodes.read(held).holds
        late_s = time.time() + drain_left_s(cluster, node_id) - end_s
        assert 0 <= late_s <= 3  # the time between two readings is unwatched too


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("away", ["pause", "kill"])
@either_role
def test_a_server_that_was_away_alone_logs_no_step_when_it_leads(away, role):
    with simulated_cluster() as cluster:
        cluster.add_node()
        with getattr(cluster, away)(role) as url:
            time.sleep(60)
        if cluster.leader() != url:
            name = f"server{cluster.urls.index(url) + 1}"
            cluster.client.operator.transfer_leadership(server_id=name)
        time.sleep(5)

        assert (cluster.leader(), steps_of(cluster)) == (url, "")


@pytest.mark.slow
@pytest.mark.sweep
@either_way
def test_a_read_of_the_past_has_no_later_write_after_a_wrong_time(skew_s):
    with simulated_cluster() as cluster:
        node_id, client = cluster.add_node().id, cluster.client

        def write_and_note(eligibility):
            client.nodes.set_eligibility(node_id, eligibility)
            time.sleep(0.1)
            noted = client.nodes.read(node_id).modify_index, time.time()
            time.sleep(0.1)
            return noted

        def index_at(at_s):
            return client.nodes.read(
                node_id, Query(at=datetime.fromtimestamp(at_s, UTC))
            ).modify_index

        first, last = write_and_note("ineligible"), write_and_note("eligible")
        with skewed(cluster, skew_s):
            within = write_and_note("ineligible")
            write_and_note("eligible")
        after = write_and_note("ineligible")
        write_and_note("eligible")

        for index, at_s in first, last, after:
            assert index_at(at_s) == index
        assert index_at(within[1]) == last[0]


@pytest.mark.slow
def test_an_outage_never_ends_before_it_begins():
    with simulated_cluster(1) as cluster:
        node_id = cluster.add_node().id
        cluster.set_status(node_id, "down")
        time.sleep(1)

        with skewed(cluster, -HOUR_S):
            cluster.set_status(node_id, "ready")

        (outage,) = cluster.client.nodes.outages().outages
        assert (outage.to, outage.duration) == (outage.from_, 0)


@pytest.mark.slow
def test_a_clock_that_is_a_year_ahead_deletes_no_history(monkeypatch):
    monkeypatch.setattr(recorder, "CHUNK_CHANGES", 2)
    monkeypatch.setattr(recorder, "WRITTEN_CHANGES_MIN", 2)
    with simulated_cluster() as cluster:
        first, *_ = [cluster.add_node() for _ in range(8)]

        with skewed(cluster, 365 * DAY_S):
            time.sleep(2)
            for _ in range(8):
                cluster.add_node()
            time.sleep(2 * recorder.UPKEEP_S)

        for url in cluster.urls:
            with SyncClient(url) as client:
                assert client.nodes.list(Query(at_index=first.create_index - 1)) == []
