"""Tests how the work of a node rule grows with its nodes, by counting calls in the leader
and the replica.
"""

import cProfile

import pytest

from nodestate.config.settings import ServerConfig
from nodestate.model.command import SetOverallBudget
from nodestate.model.node_rule import Action, Budget
from tests.runner import sweeps
from tests.server.leader.test_node_rules import DAY_S, Fleet, service
from tests.server.leader.worlds import World, started

GROWTH_MAX = 13
RULES = {
    "hold": {"budget": Budget(percent=45)},
    "filter": {"budget": Budget(percent=45, per="Datacenter"), "filter": 'Name != ""'},
    "drain": {"budget": Budget(percent=45), "action": Action.DRAIN},
}


async def call_counts(count, rule):
    """Return the calls that close `count` nodes, and the calls that release them."""
    world = World(config=ServerConfig(heartbeat_grace_s=DAY_S))
    _, task = await started(world)
    fleet, counts = Fleet(world), []
    fleet.start(count * 5 // 2, **rule)
    fleet.accept(SetOverallBudget(at_ns=1, budget=Budget(percent=45)))
    await fleet.step(1)
    for healthy in False, True:
        fleet.tell(*range(count), healthy=healthy)
        with cProfile.Profile() as profile:
            await fleet.step(3)
        counts.append(sum(one.callcount for one in profile.getstats()))
        assert len(fleet.numbers(lambda node: node.holds)) == (0 if healthy else count)
    assert len(fleet.drained()) == (count if "action" in rule else 0)
    task.cancel()
    await fleet.step(1)
    return counts


async def calls_to_drain_work(count):
    world = World(config=ServerConfig(heartbeat_grace_s=DAY_S))
    _, task = await started(world)
    fleet = Fleet(world)
    fleet.start(count * 5 // 2, **RULES["drain"])
    for first in range(0, count, 2):
        await fleet.run_on([first, first + 1], service(f"web-{first}", 2))
    fleet.tell(*range(count))
    with cProfile.Profile() as profile:
        await fleet.step(3)
    assert len(fleet.drained()) == count
    task.cancel()
    await fleet.step(1)
    return sum(one.callcount for one in profile.getstats())


@pytest.mark.slow
async def test_the_cost_of_rule_drains_grows_linearly_with_the_drained_work():
    sizes = sweeps.size((2, 6, 60), (2, 4, 40))
    _, few, many = [await calls_to_drain_work(count) for count in sizes]

    assert many / few < 15


@pytest.mark.slow
@pytest.mark.parametrize("name", RULES)
async def test_a_rule_over_ten_times_the_nodes_makes_about_ten_times_the_calls(name):
    await call_counts(2, RULES[name])  # the first filter builds the parser
    sizes = sweeps.size((50, 500), (6, 60))
    few, many = [await call_counts(count, RULES[name]) for count in sizes]

    growths = [after / before for before, after in zip(few, many, strict=True)]
    assert max(growths) < GROWTH_MAX
