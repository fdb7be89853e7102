"""Tests the benchmark `liveness`: which steps it runs, what it counts as a
verdict, and a tiny run.
"""

from datetime import UTC, datetime, timedelta

import pytest

from cluster.__main__ import main
from cluster.bench import cluster, liveness
from cluster.bench.liveness import FULL, STEPS, Plan, Sizes, median_and_worst, steps_of
from cluster.bench.rounds import Measured
from cluster.bench.simulators import Verdicts, find_verdicts
from cluster.workload.fleet import make_fleet, node_id
from nodestate.config.sources import load_config
from nodestate.model.command import SERVER, MissHeartbeats, SuspectNodes
from nodestate.model.node_id import node_key
from tests.cluster.test_bench import measure  # noqa: F401  a fixture
from tests.server.rpc.conftest import serve  # noqa: F401  a fixture


@pytest.mark.parametrize(
    ("side", "nodes", "steps"),
    [
        ("this", 20, ["frozen", "frozen_leader"]),
        ("this", 5000, ["rest", "frozen", "frozen_leader"]),
        ("nomad", 20, ["frozen", "frozen_leader"]),
        ("nomad", 5000, ["rest", "frozen"]),
        ("against", 20, []),
        ("against", 5000, ["rest"]),
    ],
)
def test_the_liveness_steps_depend_on_the_compared_side_and_the_fleet_size(
    side, nodes, steps
):
    assert steps_of(side, nodes, Plan(STEPS, FULL, 1)) == steps


def test_flags_choose_steps_and_sizes(monkeypatch):
    plans = []
    monkeypatch.setattr(liveness, "measure_liveness", lambda *x: plans.append(x[2]))

    main(
        [
            "bench",
            "--only",
            "liveness",
            "--steps",
            "rest",
            "one_job",
            "--nodes",
            "50",
            "--rest-for",
            "3",
        ]
    )

    assert plans[0].steps == {"rest"}
    assert plans[0].sizes == FULL._replace(nodes=[50], rest_s=3)


def test_a_fleet_in_which_the_victims_would_be_most_nodes_is_refused(capsys):
    assert main(["bench", "--only", "liveness", "--nodes", "12"]) == 1
    assert "at least 13 nodes" in capsys.readouterr().err


def test_a_bench_cluster_with_default_ttls_has_short_heartbeat_ttls():
    with cluster.laid_out_cluster(1) as ours:
        ours.use_default_ttls()

        assert load_config(ours.servers[0].config_path, {}, {}).short_heartbeat_ttls


def test_a_median_or_worst_time_is_a_bound_if_it_rests_on_a_cut_off_time():
    times = [Measured("", 9, "s", "over"), Measured("", 1, "s"), Measured("", 2, "s")]

    assert median_and_worst(times) == (times[2], times[0])
    assert median_and_worst(times[:2]) == (Measured("", 5, "s", "over"), times[0])


async def test_suspicions_and_downs_are_counted_although_the_node_came_back(serve):  # noqa: F811  the fixture
    api = (await serve()).api
    await api.put("/v1/nodes", {"Nodes": make_fleet(range(4))})
    ids, now_ns = [node_id(number) for number in range(4)], api.clock.now_ns()
    keys = tuple(map(node_key, ids))
    said = {"at_ns": now_ns, "asked_by": SERVER, "seed": api.ids.new_seed()}
    api.replica.apply(SuspectNodes(keys=keys[:2], **said))
    api.replica.apply(SuspectNodes(keys=(), heard=keys[:2], **said))
    api.replica.apply(MissHeartbeats(keys=keys[1:2], **said))
    await api.put("/v1/nodes", {"Nodes": make_fleet(range(4))})
    address, second = f"127.0.0.1:{api.port}", timedelta(seconds=1)
    now = datetime.fromtimestamp(now_ns / 1e9, UTC)

    assert await find_verdicts(address, ids, now - second) == Verdicts(2, 1)
    assert await find_verdicts(address, ids, now + second) == Verdicts(0, 0)


@pytest.mark.release
def test_every_step_of_liveness_is_measured(measure, monkeypatch):  # noqa: F811  the fixture
    quick = {"heartbeat_ttl_s_min": 0.4, "failover_heartbeat_ttl_s": 0.4}
    quick |= {"heartbeat_grace_s": 1.0, "network_doubt_s": 0}
    monkeypatch.setattr(cluster, "SETTINGS", quick)
    monkeypatch.setattr(cluster, "TTLS", ())
    tiny = Sizes((3,), 1, 0, 0.1, 3, busy_loops=0, busy_s=1, election_every_s=1)

    found = measure("liveness", liveness, QUICK=tiny._replace(services=1))

    for step in ("frozen", "frozen_leader"):
        for what in ("left", "down"):
            assert 0 < found[f"liveness_{step}_3_{what}_worst_this"] < 150
    assert found["liveness_busy_3_elections_this"] == 1
    assert found.keys() >= {
        *(f"liveness_rest_3_{what}_this" for what in ("entries", "cpu")),
        *(f"liveness_{step}_3_living_suspected_this" for step in STEPS),
        "liveness_busy_3_empty_this",
    }
