"""Tests that one sample allocation always represents its bucket of allocations that the
rules treat alike.
"""

import pytest

from nodestate.fsm.allocations import is_settled
from nodestate.fsm.availability import (
    first_verdict,
    is_available,
    is_canary,
    is_failed_or_judged_unhealthy,
    is_serving,
)
from nodestate.fsm.buckets import node_kind
from nodestate.fsm.deployments import is_done
from nodestate.model.allocation import present_health
from tests.fsm.images import decode_state, encode_state
from tests.fsm.saving import restoring
from tests.planning.clusters import JOB, roomy
from tests.planning.test_rollout_stories import NODE_COUNT, Story


def verdicts(state, one):
    """All that a rule asks of a sample."""
    return (
        (one.task_group, one.version_key, one.deployment_id, one.client_status),
        (one.is_server_terminal, one.is_migrating, not one.next_allocation),
        [
            rule(one)
            for rule in (
                first_verdict,
                is_failed_or_judged_unhealthy,
                is_canary,
                is_done,
                is_settled,
            )
        ],
        (present_health(one), is_available(state, one), is_serving(state, one)),
        node_kind(state.node(one.node_key)),
    )


def check(state):
    found = {
        id_: (verdicts(state, bucket.sample), index)
        for bucket in state.buckets_of(JOB)
        for id_, index in bucket.members.items()
    }
    assert found == {
        id_: (verdicts(state, one), one.modify_index)
        for id_, one in state.allocations.items()
    }
    assert state.allocations_by_job.count(JOB) == len(found)
    assert set(filter(state.allocations_by_job.has_version, state.job_versions)) == {
        one.version_key for one in state.allocations.values()
    }


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(10))
def test_allocation_buckets_match_a_scan_of_every_allocation(seed):
    story = Story(seed)
    for _ in range(40):
        number, copy = story.rng.randrange(NODE_COUNT), story.state.shallow_copy()
        match story.rng.randrange(15):
            case 0:
                check(story.purge(number).state)
                story.add(roomy(number))
            case 1:
                story.add(roomy(number, attributes={"nomad.revision": "1"}))
            case 2:
                for command in restoring(story.state):
                    story.accept(command)
            case _:
                story.happen()
        check(story.state)
        check(story.lead().state)
        check(copy)
    loaded = decode_state(encode_state(story.state))
    assert loaded.allocations_by_job == story.state.allocations_by_job
