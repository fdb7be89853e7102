"""Tests what one write and one placement cost on three servers, in calls of our functions.

Calls are the same on every machine. If a change is worth its cost, or lowers it, record the new
figure here.
"""

import cProfile
from pathlib import Path

import pytest

import nodestate
from nodestate.client import SyncClient
from nodestate.testing import simulated_cluster

CALLS = {"write": 2140, "placement": 427, "small job": 6890}
GROWTH_MAX = 0.1
PACKAGE = Path(nodestate.__file__).parent
NOT_OF_SERVERS = tuple(str(PACKAGE / name) for name in ("testing", "client", "local"))
"""`local` has the fault switches, which a production server does not load."""
NODE_COUNT = 120
"""So many that a search takes a sample of them."""
JOB = """job "%s" {
  group "g" {
    count = %d
    update { max_parallel = 0 }
    task "t" {
      driver = "exec"
      config { command = "/bin/true" }
      resources { memory = 16 }
    }
  }
}"""


def calls_of(action):
    with cProfile.Profile() as profile:
        action()
    codes = [(one.code, one.callcount) for one in profile.getstats()]
    return sum(
        count
        for code, count in codes
        if not isinstance(code, str)
        and code.co_filename.startswith(str(PACKAGE))
        and not code.co_filename.startswith(NOT_OF_SERVERS)
    )


@pytest.fixture(scope="module")
def costs():
    with (
        simulated_cluster(3, settings={"heartbeat_ttl_s_min": 3600.0}) as cluster,
        SyncClient(cluster.leader()) as client,
    ):
        ids = [cluster.add_node().id for _ in range(NODE_COUNT)]
        jobs = {
            (name, count): client.jobs.parse(JOB % (name, count))
            for name, count in [("first", 4), ("large", 512), *((f"j{n}", 4) for n in range(10))]
        }  # fmt: skip

        def write(some):
            for id_ in some:
                client.nodes.set_eligibility(id_, "ineligible")
                client.nodes.set_eligibility(id_, "eligible")

        def place(some):
            for sent in some:
                eval_id = client.jobs.register(sent).eval_id
                watched = client.evaluations.read.watch(eval_id)
                ended = next(one for one in watched if one.status != "pending")
                assert (ended.status, ended.failed_tg_allocs) == ("complete", {})

        first, large, *small = jobs.values()
        write(ids[:1])
        place([first])  # what is built once does not count
        return {
            "placement": calls_of(lambda: place([large])) / 512,
            "small job": calls_of(lambda: place(small)) / len(small),
            "write": calls_of(lambda: write(ids[:60])) / 120,
        }


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
def test_call_counts_of_a_write_and_a_placement_are_within_a_tenth_of_the_baseline(
    costs, name
):
    assert costs[name] == pytest.approx(CALLS[name], rel=GROWTH_MAX)
