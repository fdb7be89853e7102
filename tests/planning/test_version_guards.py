"""Tests the planning rules that begin with a state version, just before that version and at it."""

from msgspec.structs import replace

from nodestate.model.evaluation import Evaluation
from nodestate.model.job import DEFAULT_UPDATE, JobType
from nodestate.model.versions import DEFAULT_DEPLOYMENTS_VERSION, DEPLOYMENTS_VERSION
from nodestate.planning.rollouts import needs_rollout, paced_groups, stagger_limit
from tests.build import new_state, set_version
from tests.fsm.versions import around
from tests.planning.clusters import roomy
from tests.planning.rolling import Rolling, service
from tests.planning.works import SECOND_NS, group, job
from tests.steps import finish


@around(DEPLOYMENTS_VERSION)
def test_an_update_block_paces_its_group(version, is_new):
    state = new_state(version=version)

    assert finish(needs_rollout(state, service(), inputs=None)) is is_new
    assert bool(paced_groups(service(), version)) is is_new


@around(DEPLOYMENTS_VERSION)
def test_a_system_job_is_updated_node_by_node(version, is_new):
    update = replace(DEFAULT_UPDATE, stagger=30 * SECOND_NS)
    system = job(group(count=1), kind=JobType.SYSTEM, update=update)

    limit = stagger_limit(new_state(version=version), system, Evaluation(id="e"))

    assert limit == (1 if is_new else None)


@around(DEFAULT_DEPLOYMENTS_VERSION)
def test_a_running_allocation_counts_as_healthy_in_a_group_without_an_update_block(
    version, is_new
):
    cluster = Rolling().add(roomy(0))
    cluster.register(replace(service(), explicit_update=False)).lead()
    cluster.report(*cluster.live(), client_status="running")
    set_version(cluster.state, version)

    cluster.wait(DEFAULT_UPDATE.min_healthy_time // SECOND_NS + 1)

    assert (cluster.deployment.status == "successful") is is_new
