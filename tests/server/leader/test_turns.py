"""Tests that no event-loop turn of the leader's services grows with the fleet.

A long turn can cost a leader its term.
"""

import asyncio
from collections import defaultdict

import pytest

from nodestate import clock
from nodestate.acl.permissions import MANAGEMENT
from nodestate.fsm.state import State
from nodestate.model import steps
from nodestate.model.command import ConditionReport, SetConditions, SetHold
from nodestate.model.job import JobType
from nodestate.model.node import Condition, ConditionStatus, Driver, Hold, NodeStatus
from nodestate.model.node_rule import Budget
from nodestate.model.text import Timestamp
from nodestate.planning import fleet
from nodestate.planning.node_rules import pinned
from nodestate.server.api.endpoints.doctor import rule_findings
from nodestate.server.api.endpoints.metrics import gauges
from nodestate.server.leader import services
from tests.build import SECOND_NS, evaluation
from tests.fakes import START_NS
from tests.fsm.ruling import put_rule
from tests.planning.clusters import roomy
from tests.planning.works import group, job
from tests.server.leader.worlds import Clients, World, started
from tests.steps import finish
from tests.turns import Turns

STEP_RECORDS_MAX = 256
SIZES = (STEP_RECORDS_MAX + 8, 2 * STEP_RECORDS_MAX + 16)
"""Both fleets are larger than any step."""
EXTRA_LINES_MAX = 200
"""A loop over all nodes adds at least one line for each further node, which is more."""
IN_AN_HOUR = Timestamp(START_NS + 3600 * SECOND_NS)
ILL = {"disk": Condition(name="disk", status=ConditionStatus.UNHEALTHY)}


def fleet_of(count, **fields):
    """Return a world whose nodes come as from a snapshot, and its clients."""
    world = World()
    clients = Clients(world)
    clients.add(roomy(0, **fields))
    for number in range(1, count):
        clients.state.put_at(State.nodes, clients.key(number), roomy(number, **fields))
    return world, clients


async def run(clients, seconds):
    """Let time pass once no service is in the middle of a pass."""
    for _ in range(2):
        while asyncio.get_running_loop()._ready:  # noqa: ASYNC110  a pass has many turns
            await asyncio.sleep(0)
        await clients.step(seconds / 2)


async def usual_days(count):
    """Yield after each thing that happens to a large fleet, most of which is well."""
    world, clients = fleet_of(count)
    for number in range(count):
        ended = evaluation(clients.key(number), status="complete")
        clients.state.put(State.evaluations, ended)
    clients.accept(put_rule(filter='Name != ""', budget=Budget(percent=10)))
    clients.register(job(group(count=1), datacenters=("elsewhere",)))
    yield world, clients
    clients.do(SetHold, key=clients.key(0), owner="oncall", until_ns=IN_AN_HOUR.ns)
    reports = (ConditionReport("disk", healthy=False),)
    clients.accept(
        SetConditions(at_ns=clients.now_ns, key=clients.key(1), reports=reports)
    )
    clients.drain(2)
    clients.add(roomy(count))
    clients.set_status(count, NodeStatus.DOWN)
    clients.purge(3)
    clients.register(job(group(count=1), id="other", datacenters=("elsewhere",)))
    yield world, clients
    world.replica.install(clients.state.shallow_copy())
    yield world, clients


async def all_nodes_in_trouble(count):
    """Yield a fleet in which each node is held, is unhealthy and has an evaluation."""
    holds = (Hold(owner="oncall", until=IN_AN_HOUR),)
    world, clients = fleet_of(count, holds=holds, conditions=ILL)
    clients.accept(put_rule("disk"))
    clients.accept(put_rule("memory", condition="memory"))
    for number in range(count):
        delayed = evaluation(
            clients.key(number), type=JobType.SYSTEM, wait_until=IN_AN_HOUR
        )
        clients.state.put(State.evaluations, delayed)
    yield world, clients


async def longest_turns(story, count, monkeypatch):
    """Return each service's longest turn, from the start of a term to the story's end."""
    turns = defaultdict(Turns)

    async def counted(term, name, run):
        await turns[name].counted(run())

    monkeypatch.setattr(services, "_supervise", counted)
    task = None
    async for world, clients in story(count):
        if task is None:
            _, task = await started(world)
        await run(clients, 1.5)
    assert not task.done()
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    return {name: one.longest for name, one in turns.items()}


@pytest.mark.slow
@pytest.mark.parametrize("story", [usual_days, all_nodes_in_trouble])
async def test_no_event_loop_turn_of_a_leader_service_grows_with_the_fleet(
    story, monkeypatch
):
    # The fake clock stands still, so a slice would otherwise end only after many steps.
    monkeypatch.setattr(clock, "SLICE_S_MAX", 0.0)
    monkeypatch.setattr(steps, "RUN_RECORDS", STEP_RECORDS_MAX)
    monkeypatch.setattr(fleet, "RUN_RECORDS", STEP_RECORDS_MAX)
    await longest_turns(story, 4, monkeypatch)  # the first filter builds the parser

    small, large = [await longest_turns(story, one, monkeypatch) for one in SIZES]

    extra_lines = {name: large[name] - small[name] for name in small}
    assert {name: x for name, x in extra_lines.items() if x > EXTRA_LINES_MAX} == {}


READS = {
    "gauges": gauges.node_gauges,
    "notes": lambda state: rule_findings.find_notes(state, MANAGEMENT, 0),
    "findings": lambda state: rule_findings.find_about_nodes(pinned(state), 0),
}


@pytest.mark.parametrize("name", READS)
def test_no_step_of_the_metrics_or_the_doctor_grows_with_the_fleet(name):
    drivers = {"exec": Driver(health_description=rule_findings.NO_MEMORY_LIMIT)}
    longest = []
    for count in SIZES:
        _, clients = fleet_of(count, drivers=drivers, conditions=ILL)
        turns = Turns()
        finish(turns.counted(READS[name](clients.state)))
        longest.append(turns.longest)

    small, large = longest
    assert large - small <= EXTRA_LINES_MAX
