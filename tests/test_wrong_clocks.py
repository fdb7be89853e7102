"""Tests over HTTP, in virtual time, that one server's wrong clock does no harm and is reported."""

import time

import pytest

from nodestate.client import SyncClient
from nodestate.client.acl import TokenSpec
from nodestate.errors import ResponseError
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
