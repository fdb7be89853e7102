"""What Nomad 1.6.3 answered about deployments and scaling, step for step."""

import pytest

from tests.api.leading import leading_api
from tests.compat.deviations import DeviationList, load_deviations
from tests.compat.rollouts import RolloutPlayer


async def differences_from(recording):
    deviations = DeviationList(recording, load_deviations())
    async with leading_api() as api:
        return await RolloutPlayer(api, recording, deviations).play()


@pytest.mark.row("DP1", "DP2", "DP3", "DP4", "DP5", "DP6", "DP7", "DP8")
@pytest.mark.row("DP11", "DP16", "DP17", "DP18", "DP19", "DP20", "DP21", "DP22")
@pytest.mark.row("DP30", "DP31", "DP32", "DP33", "DP34", "DP35", "DP36", "DP37")
@pytest.mark.row("DP38", "DP39", "DP40", "DP42", "DP43", "DP44", "DP45", "DP46")
@pytest.mark.row("DP47", "DP48", "DP49", "DP50")
async def test_updates_canaries_and_failures_are_answered_as_recorded():
    assert await differences_from("08-deployments") == []


@pytest.mark.row("DP9", "DP10", "DP12", "DP13", "DP24", "DP25", "DP26", "DP27")
@pytest.mark.row("DP28", "DP41", "DP51", "DP52", "DP53", "DP54", "DP55", "DP56")
@pytest.mark.row("DP57", "DP58", "DP59", "DP60", "DP61", "DP62", "DP63", "DP64")
@pytest.mark.row("DP65", "DP67", "DP68", "DP69", "DP70", "DP72", "DP73", "DP74")
@pytest.mark.row("DP75", "DP77", "DP78")
async def test_scaling_reverts_and_interruptions_are_answered_as_recorded():
    assert await differences_from("09-scaling") == []
