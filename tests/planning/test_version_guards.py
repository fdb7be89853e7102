"""Tests a rule of deployments that begins with a state version, just before it and at it."""

from msgspec.structs import replace

from nodestate.model.job import DEFAULT_UPDATE
from nodestate.model.versions import (
    DEFAULT_DEPLOYMENTS_VERSION,
)
from tests.build import set_version
from tests.fsm.versions import around
from tests.planning.clusters import roomy
from tests.planning.rolling import Rolling, service
from tests.planning.works import SECOND_NS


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
