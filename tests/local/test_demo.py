"""Tests the simulated nodes, jobs and node rule of `up -demo`."""

import asyncio
from collections import Counter
from functools import partial
from itertools import groupby

import pytest

from nodestate.client import SyncClient
from nodestate.local.demo import DEAD_RACK, POOL, RULE, demo_nodes, overheat, run_job
from nodestate.local.demo_jobs import JOBS, SEARCH, job_file
from nodestate.model.job import SIMULATED_FAILURE
from nodestate.testing import simulated_cluster
from tests.cli.test_up import SLEEPER
from tests.local.running import running_up
from tests.waiting import until


def test_nodes_are_distinct_and_spread_over_datacenters_and_racks():
    nodes = [one.node for one in demo_nodes()]

    assert (
        len({one["ID"] for one in nodes}) == len({one["Name"] for one in nodes}) == 300
    )
    assert set(Counter(one["Datacenter"] for one in nodes).values()) == {100}
    assert Counter(one["Meta"]["rack"] for one in nodes)[DEAD_RACK] == 4
    assert {one["NodePool"] for one in nodes} == {POOL}


@pytest.mark.slow
def test_the_demo_rule_releases_the_overheating_node_after_every_relapse():
    with simulated_cluster(1) as cluster:
        client = cluster.client
        node = cluster.add_node(NodeClass="gpu", NodePool=POOL)
        client.node_rules.put(RULE.name, RULE)

        for _ in range(4):
            client.run(overheat(client.asynchronous, node.id))

        closed = [bool(nodes[0].holds) for nodes in cluster.every_state()]
        assert [one for one, _ in groupby(closed)] == [False, True] * 4 + [False]


def test_the_demo_rule_matches_no_real_node():
    with simulated_cluster(1) as cluster:
        cluster.add_node(NodeClass="gpu")
        cluster.client.node_rules.put(RULE.name, RULE)

        assert cluster.client.node_rules.status(RULE.name).matching_count == 0


def test_the_demos_failing_job_cannot_be_placed_in_the_dead_rack():
    (broken,) = (job for job in JOBS if SIMULATED_FAILURE in job_file(job))
    nodes = [one.node for one in demo_nodes()]
    dead = {one["NodeClass"] for one in nodes if one["Meta"]["rack"] == DEAD_RACK}

    assert broken.node_class not in {"", *dead}


def only_allocation(client, job_id, status):
    while not (found := client.jobs.allocations(job_id)) or (
        found[0].client_status != status
    ):
        client.run(asyncio.sleep(1))  # of virtual time
    return found[0]


@pytest.mark.slow
def test_each_job_is_accepted_and_keeps_its_file():
    with simulated_cluster(1) as cluster:
        client = cluster.client
        cluster.add_node(NodePool=POOL)

        for job in JOBS:
            client.run(run_job(client.asynchronous, job))

            assert client.jobs.submission(job.name, 0).source == job_file(job)


@pytest.mark.slow
def test_the_demo_has_a_failing_job_with_stderr_and_a_job_with_passing_checks():
    with simulated_cluster(1) as cluster:
        client = cluster.client
        cluster.run_agents(1)
        for job in (JOBS[-1], SEARCH._replace(instances=1, memory_mb=64, cpu_mhz=50)):
            sent = client.jobs.parse(job_file(job)) | {"NodePool": "default"}
            sent["TaskGroups"][0]["Constraints"] = None
            client.jobs.register(sent)

        failed = only_allocation(client, "mailer", "failed")
        running = only_allocation(client, "search", "running")

        stderr = b"".join(client.tasks.logs(failed.id, "mailer", stderr=True))
        assert stderr == b"cannot reach smtp.example:587: connection refused\n"
        assert b"simulated" in b"".join(client.tasks.logs(failed.id, "mailer"))
        (check,) = client.tasks.checks(running.id).values()
        assert (check.service, check.check, check.status) == (
            "search",
            "ready",
            "success",
        )
        client.jobs.stop("search")
        assert not client.tasks.checks(only_allocation(client, "search", "complete").id)


@pytest.mark.release
def test_the_demo_runs_its_jobs_and_faults_and_places_no_real_job(tmp_path):
    with (
        running_up(tmp_path, "-servers=1", "-demo") as up,
        SyncClient(up.addresses) as client,
    ):
        client.jobs.register(SLEEPER)
        until(lambda: any(one.drain for one in client.nodes.list()))

        assert Counter(one.status for one in client.nodes.list())["down"] == 4
        assert "running" in {
            one.client_status for one in client.jobs.allocations("api")
        }
        assert client.jobs.allocations("sleeper") == []
        assert client.services.read("proxy")
        assert [one.path for one in client.variables.list()] == ["nomad/jobs/checkout"]
        assert sum(bool(one.holds) for one in client.nodes.list()) >= 1
        assert any(one.parent_id == "report" for one in client.jobs.list())
        placed = partial(client.jobs.allocations, "inference")
        until(lambda: sum(one.desired_status == "run" for one in placed()) == 18)
        assert client.node_rules.status(RULE.name).matching_count == 12
        until(lambda: RULE.condition in client.nodes.conditions("gpu-299"))
        wiki = partial(client.jobs.allocations, "wiki")
        serving = ("run", "running")
        until(
            lambda: (
                sum((x.desired_status, x.client_status) == serving for x in wiki()) == 2
            )
        )
