"""Tests our answers about deployments and scaling against those of Nomad 1.6.3, step by step."""

from tests.compat.deviations import DeviationList, load_deviations
from tests.compat.rollouts import RolloutPlayer
from tests.server.api.leading import leading_api


async def differences_from(recording):
    deviations = DeviationList(recording, load_deviations())
    async with leading_api() as api:
        return await RolloutPlayer(api, recording, deviations).play()


async def test_updates_canaries_and_failures_are_answered_as_recorded():
    assert await differences_from("08-deployments") == []


async def test_scaling_reverts_and_interruptions_are_answered_as_recorded():
    assert await differences_from("09-scaling") == []
