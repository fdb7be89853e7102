"""What Nomad 1.6.3 answered about nodes, jobs and ACLs, step for step."""

from contextlib import asynccontextmanager

from tests.api.leading import leading_api
from tests.build import id_of
from tests.compat.today import HEALTHY_S, TodayPlayer


@asynccontextmanager
async def playing(story):
    """Give a player with one node; fail if anything that it plays differs."""
    async with leading_api() as api:
        player = TodayPlayer(api, story)
        await player.add_node()
        yield player
    assert player.problems() == []


async def test_nodes_ports_and_drains_are_answered_as_recorded():
    async with playing("10-nodes-today") as player:
        await player.play(1, 8)
        # 9 to 13 are calls to the agent, which registers again with the new metadata.
        meta = player.steps[12]["json"]["Meta"]
        await player.add_node(Meta=meta)
        await player.play(12)
        await player.play(14)
        await player.wait(HEALTHY_S + 1)
        await player.play(15, 28)
        await player.wait(1)
        await player.play(29, 34)
        await player.wait(2)
        await player.play(35, 37)
        await player.add_node(Meta=meta)
        await player.play(38)


async def test_jobs_are_answered_as_recorded():
    async with playing("11-jobs-today") as player:
        await player.play(1, 10)
        await player.add_node(ID=id_of(2), Name="beta", Datacenter="dc2", NodeClass="")
        await player.play(32, 33)
        await player.play(100, 120)
        (young,) = (await player.api.get("/v1/job/young/allocations")).json
        player.ours[player.steps[121]["json"]["ID"]] = young["ID"]
        await player.wait(HEALTHY_S + 1)
        await player.play(121, 124)
        await player.play(127, 169)


async def test_implied_constraints_and_warnings_are_answered_as_recorded():
    async with playing("11-details") as player:
        await player.play(0, 10)


async def test_plans_and_diffs_are_answered_as_recorded():
    async with playing("11-plans-and-cron") as player:
        await player.play(33, 46)
