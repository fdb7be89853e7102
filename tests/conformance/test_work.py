"""Tests a node's allocations and evaluations on a real server, also in a drain or an outage."""

import time

import pytest

from tests.conformance.agents import read_during
from tests.conformance.works import Site

COMPLETE = "Node drain complete"


@pytest.fixture
def site(server):
    site = Site(server)
    assert site.register().status == 200
    return site


# Allocations


def test_an_allocations_empty_fields_are_present_in_its_json(site):
    """Nomad omits these keys; this is deviation V35 in `tests/compat/deviations.toml`."""
    (one,) = site.placed(site.submit())

    assert (
        one["ClientDescription"] == one["NextAllocation"] == one["FollowupEvalID"] == ""
    )
    assert one["TaskStates"] is one["DeploymentStatus"] is None
    assert one["RescheduleTracker"] is one["PreemptedAllocations"] is None


def test_a_reader_waits_for_an_allocation_that_is_placed(site):
    path = f"{site.list_path}?index={site.server.get(site.list_path).index}&wait=10m"

    answer = read_during(site.server, path, site.submit)

    assert len(answer.json) == 1
    assert answer.index == answer.json[0]["ModifyIndex"]


# Evaluations


def test_a_node_with_an_allocation_is_evaluated_for_its_job(site):
    job_id = site.run()
    node = site.agent.read()

    answer = site.server.put(f"{site.agent.path}/evaluate")

    (made,) = site.evaluated(answer)
    assert answer.json["EvalCreateIndex"] == answer.json["Index"] == answer.index
    assert (made["JobID"], made["Type"], made["Priority"]) == (job_id, "service", 50)
    assert (made["TriggeredBy"], made["NodeID"]) == ("node-update", site.agent.id)
    assert made["NodeModifyIndex"] == node["ModifyIndex"]
    assert made["CreateIndex"] == answer.index
    assert made["CreateTime"] > 0
    assert made["Status"] in {"pending", "complete"}


def test_evaluating_a_node_also_evaluates_system_jobs(site):
    site.run()
    site.submit("system")

    answer = site.server.put(f"{site.agent.path}/evaluate")

    assert [made["Type"] for made in site.evaluated(answer)] == ["service", "system"]


@pytest.mark.parametrize(("job_type", "count"), [("service", 2), ("system", 1)])
def test_evaluating_a_node_creates_one_evaluation_per_job(site, job_type, count):
    site.run(job_type, count)

    answer = site.server.put(f"{site.agent.path}/evaluate")

    assert [made["Type"] for made in site.evaluated(answer)] == [job_type]


def test_canceling_a_drain_with_mark_eligible_evaluates_the_nodes_jobs(site):
    site.submit("system")
    site.run()
    site.agent.drain({"Deadline": 0})

    answer = site.agent.drain(None, MarkEligible=True)

    node = site.agent.read()
    assert [made["Type"] for made in site.evaluated(answer)] == ["service", "system"]
    assert answer.json["EvalCreateIndex"] == answer.index > 0
    assert node["SchedulingEligibility"] == "eligible"
    assert node["Events"][-1]["Message"] == "Node drain disabled"


def test_a_system_job_is_evaluated_whenever_a_node_becomes_ready_or_down(server):
    site = Site(server)
    site.submit("system")

    came = site.register(Status="ready")
    went = site.register(Status="down")
    came_back = site.register(Status="ready")
    fresh = Site(server)
    fresh.datacenter = site.datacenter
    fresh.register(Status="initializing")
    heard = fresh.agent.heartbeat("ready")

    for answer in (came, went, came_back, heard):
        assert [made["Type"] for made in site.evaluated(answer)] == ["system"]
        assert answer.json["EvalCreateIndex"] == answer.index


# Drains


def test_an_ignored_system_allocation_does_not_block_a_drain(site):
    job_id = site.run("system")

    site.agent.drain({"Deadline": 0, "IgnoreSystemJobs": True})

    node = site.agent.settled()
    assert node["Events"][-1]["Message"] == COMPLETE
    (one,) = site.placed(job_id)
    assert (one["DesiredStatus"], one["ClientStatus"]) == ("run", "running")


@pytest.mark.parametrize("job_type", ["service", "batch"])
def test_a_running_allocation_blocks_a_drain_until_it_completes(site, job_type):
    job_id = site.run(job_type)

    site.agent.drain({"Deadline": 0})

    before = site.agent.read()
    waited = site.server.get(
        f"{site.agent.path}?index={before['ModifyIndex']}&wait=300ms"
    )
    assert waited.json["Drain"] is True
    site.report(*site.placed(job_id), status="complete")
    node = site.agent.settled()
    assert node["Events"][-1]["Message"] == COMPLETE
    assert node["Events"][-1]["Details"] is None


@pytest.mark.parametrize("deadline", [1_000_000_000, -1])
def test_a_deadline_ends_a_drain_that_is_held_up(site, deadline):
    job_id = site.run("batch")
    started_s = time.monotonic()

    site.agent.drain({"Deadline": deadline})

    node = site.agent.settled()
    took_s = time.monotonic() - started_s
    assert max(deadline, 0) / 1e9 <= took_s
    assert node["Events"][-1]["Details"] == {"deadline_reached": "true"}
    (one,) = site.listed_once(job_id, lambda found: found[0]["DesiredStatus"] == "stop")
    assert one["DesiredDescription"] == "alloc is being migrated"


def test_allocations_of_a_node_that_goes_down_while_draining_are_lost(site):
    job_id = site.run()
    site.agent.drain({"Deadline": 0})

    site.agent.heartbeat("down")

    (one,) = site.listed_once(job_id, lambda found: found[0]["ClientStatus"] == "lost")
    assert one["DesiredStatus"] == "stop"
