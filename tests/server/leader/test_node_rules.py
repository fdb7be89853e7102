"""Tests that the leader takes the steps of node rules on time, within budget, and with
room for drains.
"""

import asyncio

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from nodestate.config.settings import ServerConfig
from nodestate.errors import OutcomeUnknownError
from nodestate.languages.query.filters import Filter
from nodestate.model.batch import Parameterized
from nodestate.model.command import (
    ApplyNodeMeta,
    ConditionReport,
    DeleteNodeRule,
    DeregisterJob,
    MissHeartbeats,
    SetConditions,
    SetHold,
    SetOverallBudget,
    TakeRuleStep,
)
from nodestate.model.holds import HOLDS_MAX
from nodestate.model.job import JobKey, JobType
from nodestate.model.node import NodeStatus, compute_class
from nodestate.model.node_rule import Action, Budget, Repair, Step
from nodestate.planning import node_rules as planning
from nodestate.planning.room import GIVEN_UP, TAKEN
from nodestate.server.leader import rule_drains
from tests import build
from tests.build import SECOND_NS
from tests.fsm.ruling import plan_rule, put_rule
from tests.planning import doubting
from tests.planning.clusters import roomy
from tests.planning.works import group, job
from tests.server.leader.worlds import Clients, World

MINUTE = 60 * SECOND_NS
DAY_S = 24 * 3600
DRAINING = {"action": Action.DRAIN, "budget": Budget(nodes=5)}


class Fleet(Clients):
    """Nodes with conditions, and agents that obey as time passes."""

    def start(self, count=10, cpu=1000, **rule):
        self.add(*(roomy(number, cpu) for number in range(count)))
        self.rule(**rule)

    def rule(self, name="disk", **fields):
        self.accept(put_rule(name, **fields))

    def tell(self, *numbers, healthy=False, name="disk", off_s=0, **fields):
        reports = (ConditionReport(name, healthy, **fields),)
        at_ns = self.world.clock.now_ns() + off_s * SECOND_NS
        for number in numbers:
            self.accept(
                SetConditions(at_ns=at_ns, key=self.key(number), reports=reports)
            )

    async def closed_after(self, seconds):
        await self.step(seconds)
        return self.numbers(lambda node: node.holds)

    async def work(self, seconds):
        for _ in range(seconds):
            await self.step(1)
            self.obey()

    async def run_on(self, numbers, wanted):
        """Place a job while only these nodes are open."""
        others = set(range(len(self.state.nodes))) - set(numbers)
        for number in others:
            self.set_eligibility(number, "ineligible")
        self.register(wanted)
        await self.work(2)
        for number in others:
            self.set_eligibility(number, "eligible")

    def numbers(self, is_wanted):
        nodes = filter(is_wanted, self.state.nodes.values())
        return sorted(int(one.name.removeprefix("node-")) for one in nodes)

    def running(self, number):
        return [one for one in self.on(number) if not one.is_terminal]

    def drained(self):
        return self.numbers(lambda node: node.last_drain)

    def steps(self):
        return [one.step for one in self.world.proposed(TakeRuleStep)]

    def findings(self, name="disk"):
        state = self.state
        plan = plan_rule(state, state.node_rules[name], state.nodes, self.now_ns)
        return [(one.phase, one.description) for one in plan.findings]

    def put_repair_job(self):
        block = Parameterized(meta_required=("node_id",))
        self.register(build.job("repair", type=JobType.BATCH, parameterized_job=block))

    def repairs(self):
        return [one for one in self.state.jobs.values() if one.dispatched]


@pytest.fixture
def world():
    return World(config=ServerConfig(heartbeat_grace_s=DAY_S))


@pytest.fixture
def fleet(world, services):
    return Fleet(world)


@pytest.fixture
def filtered(monkeypatch):
    """The names of the nodes that any filter has been tried on."""
    names, matches = [], Filter.matches
    monkeypatch.setattr(
        Filter,
        "matches",
        lambda self, node: names.append(node.name) or matches(self, node),
    )
    return names


def service(name, count=1, cpu=600):
    web = group(count=count)
    task = replace(web.tasks[0], resources=replace(web.tasks[0].resources, cpu=cpu))
    return job(replace(web, tasks=(task,)), id=name, name=name)


async def test_a_rule_holds_and_releases_a_node_on_time(fleet):
    fleet.start(for_=MINUTE, recover_after=2 * MINUTE)
    await fleet.step(7)

    fleet.tell(1)
    assert (await fleet.closed_after(59.9), await fleet.closed_after(0.2)) == ([], [1])
    fleet.tell(1, healthy=True)
    assert (await fleet.closed_after(119.9), await fleet.closed_after(0.2)) == ([1], [])


@pytest.mark.slow
async def test_at_rest_nothing_is_written_and_only_changed_nodes_are_filtered(
    fleet, filtered
):
    fleet.start(filter='Name != "node-2"')
    fleet.rule("idle", condition="memory", filter='Name != "node-3"')
    fleet.tell(0, healthy=True)
    await fleet.step(100)
    assert filtered == []
    fleet.tell(1, 2, 3)
    assert await fleet.closed_after(1) == [1]
    filtered.clear()

    fleet.tell(5, healthy=True)
    await fleet.step(300)

    assert (filtered, fleet.steps()) == (["node-5"], [Step.CLOSE])


@pytest.mark.slow
async def test_a_check_that_fails_on_all_nodes_at_once_closes_none(fleet):
    fleet.start(1000, **DRAINING)
    await fleet.step(1)

    fleet.tell(*range(1000))

    assert await fleet.closed_after(5) == []
    rule = fleet.state.node_rules["disk"]
    assert rule.standing_description == "1000 of 1000 nodes were unhealthy"
    suspended = fleet.world.metrics.gauges["nodestate_leader_rules_suspended"]
    assert suspended() == 1
    fleet.world.leadership.lose(None)
    await fleet.step(1)
    assert suspended() == 0


@pytest.mark.slow
async def test_a_failure_spreading_to_all_nodes_suspends_the_rule_at_its_budget(fleet):
    fleet.start(1000)

    for first in range(0, 1000, 250):
        fleet.tell(*range(first, first + 250))
        assert len(await fleet.closed_after(1)) <= 100

    assert len(await fleet.closed_after(5)) == len(fleet.steps()) == 100
    assert fleet.state.node_rules["disk"].standing == "suspended"


@pytest.mark.sweep
@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("step", [Step.CLOSE, Step.DRAIN, Step.DISPATCH, Step.RELEASE])
async def test_a_failover_at_any_rule_step_dispatches_the_repair_job_once(
    world, fleet, monkeypatch, step, is_applied
):
    propose, lost = world.proposer.propose, []

    async def failing(command, **options):
        if lost or getattr(command, "step", None) is not step:
            return await propose(command, **options)
        lost.append(command)
        if is_applied:
            await propose(command, **options)
        world.leadership.lose(None)
        world.clock.call_later(1, world.leadership.gain)
        raise OutcomeUnknownError("lost")

    monkeypatch.setattr(world.proposer, "propose", failing)
    fleet.start(dispatch=Repair(job_id="repair"), **DRAINING)
    fleet.put_repair_job()
    await fleet.run_on([1], service("web"))
    fleet.tell(1)
    await fleet.work(8)
    fleet.tell(1, healthy=True)
    assert await fleet.closed_after(1) == [1]
    fleet.report(*fleet.live(fleet.repairs()[0].key), client_status="complete")

    assert await fleet.closed_after(3) == []
    world.replica.apply(lost[0])
    assert (len(fleet.repairs()), fleet.drained()) == (1, [1])


async def test_a_node_is_opened_once_its_stopped_repair_has_ended(fleet):
    fleet.start(dispatch=Repair(job_id="repair"))
    fleet.put_repair_job()
    fleet.tell(1)
    await fleet.work(2)
    fleet.rule(condition="memory")
    fleet.deregister(fleet.repairs()[0].key)
    assert await fleet.closed_after(2) == [1]

    fleet.obey()

    assert await fleet.closed_after(1.5) == []


async def test_a_larger_overall_budget_is_used_at_once(fleet):
    fleet.start(budget=Budget(nodes=5))
    fleet.accept(SetOverallBudget(at_ns=1, budget=Budget(nodes=1)))
    fleet.tell(1, 2)
    assert await fleet.closed_after(1) == [1]

    fleet.accept(SetOverallBudget(at_ns=1, budget=Budget(nodes=2)))

    assert await fleet.closed_after(0.1) == [1, 2]


async def test_a_repair_job_registered_late_is_dispatched_for_each_held_node(fleet):
    fleet.start(dispatch=Repair(job_id="repair"), budget=Budget(nodes=2))
    fleet.tell(1, 2)
    await fleet.step(5)

    fleet.put_repair_job()
    await fleet.step(0.1)

    assert len(fleet.repairs()) == 2


async def test_a_rule_holds_drains_and_releases_a_node_despite_constant_writes_to_the_node(
    world, fleet, monkeypatch
):
    propose, healthy = world.proposer.propose, False

    async def overtaken(command, **options):
        fleet.tell(1, healthy=healthy, message=str(fleet.index))
        return await propose(command, **options)

    monkeypatch.setattr(world.proposer, "propose", overtaken)
    fleet.start(**DRAINING)
    fleet.tell(1)
    assert (await fleet.closed_after(1), fleet.drained()) == ([1], [1])

    healthy = True
    fleet.tell(1, healthy=True)
    assert await fleet.closed_after(1) == []


# Changes behind a step


def relabel(fleet, number, **meta):
    fleet.accept(ApplyNodeMeta(at_ns=1, key=fleet.key(number), meta=meta, seed=b""))


def change_behind(fleet, monkeypatch, change, steps=tuple(Step)):
    """Call `change` just before each entry that has one of these steps."""
    propose = fleet.world.proposer.propose

    async def overtaken(command, **options):
        if isinstance(command, TakeRuleStep) and command.step in steps:
            change()
        return await propose(command, **options)

    monkeypatch.setattr(fleet.world.proposer, "propose", overtaken)


@pytest.mark.sweep
@pytest.mark.parametrize(
    "text",
    [
        'NodeClass == ""',
        'Meta.load != "high"',
        '"skip" not in Meta',
        "Meta is not empty",
        'Name matches "node" and Holds is empty',
    ],
)
async def test_a_rule_with_a_filter_takes_every_step_despite_constant_writes_of_metadata(
    fleet, monkeypatch, text
):
    fleet.put_repair_job()
    fleet.start(filter=text, dispatch=Repair(job_id="repair"), **DRAINING)
    relabel(fleet, 1, load="low")
    change_behind(fleet, monkeypatch, lambda: relabel(fleet, 1, load=str(fleet.index)))

    fleet.tell(1)
    await fleet.work(5)
    assert fleet.steps() == [Step.CLOSE, Step.DRAIN, Step.DISPATCH]

    fleet.do(DeregisterJob, key=fleet.repairs()[0].key)
    fleet.tell(1, healthy=True)
    await fleet.work(5)
    assert await fleet.closed_after(1) == []


@pytest.mark.sweep
@pytest.mark.parametrize("step", [Step.DRAIN, Step.CLOSE, Step.DISPATCH])
@pytest.mark.parametrize(
    ("text", "label"),
    [
        ('Meta.role != "db"', "role"),
        ('Meta["unique.role"] != "db"', "unique.role"),
        ('Meta.role not matches "^d"', "role"),
        ('"role" not in Meta', "role"),
        ('all Meta as name, value { value != "db" }', "role"),
        ('all Meta as name { name != "" and Meta.role != "db" }', "role"),
    ],
)
async def test_a_node_that_leaves_the_filter_behind_a_step_is_neither_drained_nor_repaired(
    fleet, monkeypatch, step, text, label
):
    action = Action.HOLD if step is Step.DISPATCH else Action.DRAIN
    fleet.put_repair_job()
    fleet.start(filter=text, action=action, dispatch=Repair(job_id="repair"))
    relabel(fleet, 1, rack="a")
    change_behind(
        fleet, monkeypatch, lambda: relabel(fleet, 1, **{label: "db"}), [step]
    )

    fleet.tell(1)
    await fleet.work(5)

    assert fleet.steps().count(step) == 1
    assert (await fleet.closed_after(1), fleet.drained(), fleet.repairs()) == (
        [],
        [],
        [],
    )


@pytest.mark.parametrize(
    "text",
    ['SchedulingEligibility == "eligible"', 'SchedulingEligibility matches "^e"'],
)
async def test_a_node_is_not_held_if_the_hold_would_hide_that_it_has_left_the_filter(
    fleet, monkeypatch, text
):
    fleet.start(filter=text, **DRAINING)
    change_behind(
        fleet, monkeypatch, lambda: fleet.set_eligibility(1, "ineligible"), [Step.CLOSE]
    )

    fleet.tell(1)

    assert (await fleet.closed_after(3), fleet.drained()) == ([], [])


async def test_a_node_that_joins_the_filter_behind_its_release_is_held_again(
    fleet, monkeypatch
):
    fleet.start(filter='Meta.role != "db"')
    fleet.tell(1)
    await fleet.step(1)
    change_behind(
        fleet, monkeypatch, lambda: relabel(fleet, 1, role="web"), [Step.RELEASE]
    )

    relabel(fleet, 1, role="db")

    assert await fleet.closed_after(3) == [1]


# Clocks


@pytest.mark.sweep
@pytest.mark.parametrize("by_s", [DAY_S, -DAY_S])
async def test_a_rules_waits_do_not_count_a_step_of_the_time(world, fleet, by_s):
    fleet.start(for_=MINUTE, recover_after=MINUTE)
    await fleet.step(1)

    fleet.tell(1)
    await fleet.step(30)
    world.clock.set_ahead(by_s)
    assert (await fleet.closed_after(29), await fleet.closed_after(3)) == ([], [1])
    fleet.tell(1, healthy=True)
    await fleet.step(30)
    world.clock.set_back(by_s)
    assert (await fleet.closed_after(29), await fleet.closed_after(3)) == ([1], [])


async def test_a_new_leader_goes_on_with_a_rules_wait(world, fleet):
    fleet.start(for_=MINUTE)
    fleet.tell(1)
    world.leadership.lose(None)
    await fleet.step(20)

    world.leadership.gain()

    assert await fleet.closed_after(39) == []
    assert await fleet.closed_after(2) == [1]


async def test_a_clock_that_jumps_ahead_skips_no_wait_and_forces_no_drain(world, fleet):
    fleet.start(for_=MINUTE, **DRAINING)
    await fleet.run_on([1], service("web"))
    fleet.tell(1)
    await fleet.step(1)

    world.clock.set_ahead(DAY_S)
    fleet.tell(2, healthy=True)

    assert (await fleet.closed_after(58), await fleet.closed_after(3)) == ([], [1])
    (drain,) = (one for one in world.proposed(TakeRuleStep) if one.step is Step.DRAIN)
    assert world.clock.now_ns() - drain.at_ns < MINUTE


# Filters


@pytest.mark.parametrize(
    "text",
    ['SchedulingEligibility == "eligible"', 'Status == "ready"', "Holds is empty"],
)
async def test_a_hold_stays_if_the_node_fails_the_rules_filter_only_by_being_held_or_down(
    fleet, text
):
    fleet.start(filter=text)
    fleet.tell(1)
    await fleet.step(1)

    fleet.set_status(1, NodeStatus.DOWN)

    assert (await fleet.closed_after(5), fleet.steps()) == ([1], [Step.CLOSE])


async def test_a_hold_follows_changes_of_the_filter_and_of_the_node(fleet):
    fleet.start(filter='NodeClass == ""')
    fleet.tell(1)
    assert await fleet.closed_after(1) == [1]
    fleet.rule(filter='NodeClass == "gpu"')
    assert await fleet.closed_after(1) == []
    fleet.add(replace(roomy(1), node_class="gpu"))
    assert await fleet.closed_after(1) == [1]
    fleet.add(roomy(1))
    assert await fleet.closed_after(1) == []


async def test_a_filter_that_fails_on_a_node_neither_closes_nor_opens_it(
    fleet, monkeypatch
):
    fleet.start(filter='Name != ""', budget=Budget(nodes=5))
    fleet.tell(1)
    await fleet.step(1)
    monkeypatch.setattr(Filter, "matches", lambda _, node: 1 / (node.name > "node-2"))

    fleet.tell(1, 2, 3, message="new")

    assert await fleet.closed_after(1) == [1, 3]
    assert fleet.world.metrics.count("nodestate_leader_failures_total", "node rules")


async def test_a_rule_with_an_invalid_filter_keeps_its_holds_and_blocks_no_other_rule(
    fleet,
):
    fleet.start()
    fleet.tell(1)
    await fleet.step(1)

    fleet.rule(filter="of another release")
    fleet.rule("memory", condition="memory")
    fleet.tell(2, name="memory")

    assert await fleet.closed_after(1) == [1, 2]
    fleet.accept(DeleteNodeRule(at_ns=1, name="disk", seed=bytes(16)))
    await fleet.step(2)
    assert fleet.world.metrics.gauges["nodestate_leader_set_aside_records"]() == 0


async def test_a_rule_that_is_deleted_amid_a_pass_is_skipped_without_an_error(
    world, fleet, monkeypatch
):
    fleet.start()
    fleet.rule("memory", condition="memory")
    propose = world.proposer.propose

    async def delete_the_next_rule(command, **options):
        if isinstance(command, TakeRuleStep):
            fleet.accept(DeleteNodeRule(at_ns=1, name="memory", seed=bytes(16)))
        return await propose(command, **options)

    monkeypatch.setattr(world.proposer, "propose", delete_the_next_rule)
    fleet.tell(1)

    with capture_logs() as lines:
        assert await fleet.closed_after(1) == [1]

    assert "memory" not in fleet.state.node_rules
    assert [one for one in lines if one["log_level"] == "error"] == []


async def test_an_error_in_a_rules_step_for_one_node_delays_no_other_node(
    world, fleet, monkeypatch
):
    propose = world.proposer.propose

    async def failing(command, **options):
        assert getattr(command, "key", None) != fleet.key(1)
        return await propose(command, **options)

    monkeypatch.setattr(world.proposer, "propose", failing)
    fleet.start()
    fleet.tell(1)
    await fleet.step(0.1)
    fleet.tell(2)

    assert await fleet.closed_after(0.5) == [2]
    monkeypatch.undo()
    fleet.tell(2, healthy=True)
    assert await fleet.closed_after(10) == [1]


async def test_a_node_at_its_limit_of_holds_uses_none_of_a_rules_budget(fleet):
    fleet.start()
    for number in range(HOLDS_MAX):
        fleet.do(SetHold, key=fleet.key(1), owner=f"owner-{number}")

    fleet.tell(1, 2)

    assert (await fleet.closed_after(1), fleet.steps()) == ([1, 2], [Step.CLOSE])


# Room


@pytest.fixture
def previews(monkeypatch):
    """The keys of the nodes that were previewed."""
    keys, find_room = [], rule_drains.find_room
    monkeypatch.setattr(
        rule_drains, "find_room", lambda *args: keys.append(args[3]) or find_room(*args)
    )
    return keys


@pytest.mark.slow
async def test_a_node_is_held_but_not_drained_until_its_work_has_room_elsewhere(
    fleet, previews
):
    fleet.start(2, **DRAINING)
    await fleet.run_on([0, 1], service("web", 2))
    fleet.tell(1)

    assert (await fleet.closed_after(600), fleet.drained()) == ([1], [])
    assert fleet.findings() == [("needs_room", "no room for 1 of its allocations")]
    assert (fleet.steps(), len(previews)) == ([Step.CLOSE, Step.POSTPONE], 1)

    fleet.add(roomy(2, 1000))
    await fleet.work(3)

    assert (fleet.running(1), len(fleet.running(2)), fleet.findings()) == (
        [],
        1,
        [("held", "")],
    )


async def lose_node_without_room(fleet):
    await fleet.run_on([0, 1], service("web", 2))
    fleet.tell(1)
    await fleet.step(5)
    assert not fleet.repairs()
    keys = (fleet.key(1),)
    at_ns = fleet.world.clock.now_ns()
    fleet.accept(MissHeartbeats(at_ns=at_ns, keys=keys, seed=b"cut", keeps_work=True))
    await fleet.step(40)


async def test_a_rule_does_not_drain_a_down_node_whose_lost_work_has_no_room_elsewhere(
    fleet,
):
    fleet.start(2, **DRAINING)
    await lose_node_without_room(fleet)
    assert fleet.findings() == [("needs_room", "no room for 1 of its allocations")]

    fleet.set_status(1, NodeStatus.READY)
    await fleet.work(10)

    assert (len(fleet.running(1)), fleet.drained()) == (1, [])


@pytest.mark.slow
async def test_a_down_node_whose_work_has_no_room_elsewhere_gets_its_repair_job_once(
    fleet,
):
    fleet.put_repair_job()
    fleet.start(2, dispatch=Repair(job_id="repair"), **DRAINING)

    await lose_node_without_room(fleet)
    assert (len(fleet.repairs()), fleet.drained()) == (1, [])

    fleet.add(roomy(2, 2000))
    await fleet.step(70)
    assert (len(fleet.repairs()), fleet.drained()) == (1, [1])


async def test_a_missing_repair_job_is_reported_while_a_down_nodes_work_has_no_room(
    fleet,
):
    fleet.start(2, dispatch=Repair(job_id="repair"), **DRAINING)

    await lose_node_without_room(fleet)
    ((phase, description),) = fleet.findings()
    assert phase == "needs_person"
    assert description.startswith("cannot dispatch")

    fleet.add(roomy(2, 2000))
    await fleet.step(70)
    assert fleet.drained() == [1]


@pytest.mark.sweep
@pytest.mark.parametrize("end", ["down", "ineligible", "purged"])
async def test_lost_sticky_work_moves_once_its_initializing_node_is_down_ineligible_or_purged(
    fleet, end
):
    fleet.start(2)
    await fleet.run_on([1], doubting.job(**doubting.STICKY))
    fleet.set_eligibility(0, "ineligible")
    fleet.set_status(1, NodeStatus.DOWN)
    await fleet.step(2)
    fleet.set_status(1, NodeStatus.INITIALIZING)
    fleet.set_eligibility(0, "eligible")
    await fleet.step(2)
    assert not fleet.running(0)

    if end == "down":
        fleet.set_status(1, NodeStatus.DOWN)
    elif end == "ineligible":
        fleet.set_eligibility(1, "ineligible")
    else:
        fleet.purge(1)
    await fleet.step(2)

    assert fleet.running(0)


async def test_new_room_goes_to_blocked_evaluations_before_a_rules_drain(fleet):
    fleet.start(2, **DRAINING)
    await fleet.run_on([0, 1], service("web", 2))
    fleet.register(service("waiting"))
    fleet.tell(1)
    await fleet.work(5)

    fleet.add(roomy(2, 1000))
    await fleet.work(5)

    assert (fleet.drained(), fleet.state.blocked_evaluations()) == ([], [])


async def test_a_postponed_drain_starts_when_a_stopped_job_frees_room(fleet):
    fleet.start(2, **DRAINING)
    for number in range(2):
        await fleet.run_on([number], service(f"web-{number}"))
    fleet.tell(1)
    await fleet.step(5)

    fleet.deregister(JobKey(("default", "web-0")))
    await fleet.work(8)

    (case,) = fleet.state.rule_cases.values()
    assert (fleet.drained(), case.postponed) == ([1], "")


async def test_a_postponed_drain_still_starts_after_its_rule_changes(fleet):
    fleet.start(2, **DRAINING)
    await fleet.run_on([0, 1], service("web", 2))
    fleet.tell(1)
    await fleet.step(5)

    fleet.rule(description="another", **DRAINING)
    fleet.add(roomy(2, 1000))
    await fleet.work(3)

    assert fleet.drained() == [1]


async def test_a_postponed_drain_still_starts_after_its_nodes_meta_changes(fleet):
    fleet.start(2, **DRAINING)
    await fleet.run_on([0, 1], service("web", 2))
    fleet.tell(1)
    await fleet.step(5)

    relabelled = replace(roomy(1, 1000), meta={"rack": "r7"})
    fleet.add(replace(relabelled, computed_class=compute_class(relabelled)))
    fleet.add(roomy(2, 1000))
    await fleet.work(3)

    assert fleet.drained() == [1]


async def test_a_drain_that_was_lost_is_proposed_again(world, fleet, gate):
    fleet.start(**DRAINING)
    fleet.tell(0)
    await fleet.step(1)
    world.proposer.errors.append(OutcomeUnknownError("lost"))

    gate.set()
    await fleet.step(0.5)

    assert (world.proposer.errors, fleet.drained()) == ([], [0])


async def test_no_drain_begins_while_nodes_are_being_closed(fleet, monkeypatch):
    monkeypatch.setattr("nodestate.server.leader.node_rules.STEPS_AT_ONCE_MAX", 1)
    fleet.start(**DRAINING)

    fleet.tell(*range(5))
    await fleet.step(1)

    assert fleet.steps() == [Step.CLOSE] * 5 + [Step.DRAIN] * 5


@pytest.mark.slow
async def test_a_rules_drain_previews_back_off_while_writes_bring_no_room(
    fleet, previews
):
    fleet.start(2, **DRAINING)
    await fleet.run_on([0, 1], service("web", 2))
    fleet.tell(1)

    for number in range(60):
        fleet.tell(1, message=str(number))
        await fleet.step(0.5)

    assert (len(previews), fleet.steps()) == (5, [Step.CLOSE, Step.POSTPONE])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["disk", "memory"])
async def test_two_drains_do_not_count_on_the_same_room(fleet, name):
    fleet.start(4, **DRAINING)
    fleet.rule("memory", condition="memory", **DRAINING)
    for number in range(3):
        await fleet.run_on([number], service(f"web-{number}"))

    fleet.tell(0)
    fleet.tell(1, name=name)
    await fleet.work(10)

    assert (len(fleet.drained()), fleet.state.blocked_evaluations()) == (1, [])


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("free_count", [3, 0, 1, 5])
async def test_as_many_nodes_are_drained_at_once_as_have_room(
    fleet, previews, free_count
):
    fleet.start(5 + free_count, **DRAINING)
    await fleet.run_on(range(5), service("web", 5))

    fleet.tell(*range(5))
    await fleet.work(12)

    assert (len(fleet.drained()), fleet.state.blocked_evaluations()) == (free_count, [])
    assert [phase for phase, _ in fleet.findings()].count(
        "needs_room"
    ) == 5 - free_count
    assert (len(previews) == 1) is (free_count == 5)
    assert sum(len(keys) > 1 for keys in previews) <= 4


@pytest.mark.parametrize("busy", [0, 1])
async def test_of_two_nodes_previewed_together_the_empty_one_drains_and_the_one_without_room_waits(
    fleet, busy
):
    fleet.start(2, **DRAINING)
    await fleet.run_on([busy], service("web"))

    fleet.tell(0, 1)
    await fleet.work(3)

    assert fleet.drained() == [1 - busy]


async def test_two_rules_preview_their_drains_separately(fleet, previews):
    """Each rule has its own deadline for drains."""
    fleet.start(**DRAINING)
    fleet.rule("memory", condition="memory", **DRAINING)

    fleet.tell(0, 1)
    fleet.tell(2, name="memory")
    await fleet.step(1)

    assert (fleet.drained(), sorted(map(len, previews))) == ([0, 1, 2], [1, 2])


async def test_an_error_in_one_nodes_preview_blocks_no_other_drain(fleet, monkeypatch):
    def find_room(*args, real=rule_drains.find_room):
        assert fleet.key(1) not in args[3]
        return real(*args)

    monkeypatch.setattr(rule_drains, "find_room", find_room)
    fleet.start(**DRAINING)

    fleet.tell(0, 1, 2, 3)
    await fleet.step(1)

    assert fleet.drained() == [0, 2, 3]


async def test_a_rules_drain_waits_if_a_running_drain_will_need_the_same_room(fleet):
    fleet.start(3, **DRAINING)
    await fleet.run_on([0], service("slow", 3, cpu=300))
    await fleet.run_on([1], service("quick", cpu=300))
    fleet.drain(0)

    fleet.tell(1)
    await fleet.step(1)

    assert (fleet.drained(), fleet.findings()) == ([0], [("needs_room", TAKEN)])


async def test_a_drain_that_is_already_stuck_blocks_no_other_drain(fleet):
    fleet.start(3, **DRAINING)
    await fleet.run_on([2], service("small", cpu=300))
    await fleet.run_on([1], service("other", cpu=300))
    fleet.add(roomy(0, 9000))
    await fleet.run_on([0], service("large", 2, cpu=4000))
    fleet.drain(0)

    fleet.tell(1)
    await fleet.work(3)

    assert (fleet.drained(), fleet.running(1)) == ([0, 1], [])


async def test_work_does_not_move_to_a_node_that_is_about_to_close(fleet):
    fleet.start(2, **DRAINING)
    fleet.rule("memory", condition="memory")
    await fleet.run_on([0], service("web"))

    fleet.tell(0)
    fleet.tell(1, name="memory")

    assert (await fleet.closed_after(5), fleet.drained()) == ([0, 1], [])


async def test_system_jobs_need_no_room(fleet):
    fleet.start(1, **DRAINING)
    await fleet.run_on([0], replace(service("logs"), type=JobType.SYSTEM))
    assert fleet.running(0)

    fleet.tell(0)
    await fleet.work(2)

    assert fleet.running(0) == []


async def test_a_rule_drains_nothing_if_its_preview_reaches_the_work_limit(
    fleet, monkeypatch
):
    monkeypatch.setattr("nodestate.planning.room.WORK_MAX", 1)
    fleet.start(**DRAINING)
    await fleet.run_on([0], service("web"))

    fleet.tell(0)
    await fleet.step(1)

    assert fleet.findings() == [("needs_room", GIVEN_UP)]


@pytest.fixture
def gate(monkeypatch):
    """Previews give their result only while this is set."""
    event, in_slices = asyncio.Event(), rule_drains.in_slices

    async def slowly(work, clock):
        room = await in_slices(work, clock)
        await event.wait()
        return room

    monkeypatch.setattr(rule_drains, "in_slices", slowly)
    return event


async def test_a_slow_drain_preview_delays_no_hold_and_counts_no_room_on_a_node_held_meanwhile(
    fleet, gate
):
    fleet.start(2, **DRAINING)
    fleet.rule("memory", condition="memory")
    await fleet.run_on([0], service("web"))
    fleet.tell(0)
    await fleet.step(1)
    assert fleet.findings() == [("held", planning.LOOKING_FOR_ROOM)]

    fleet.tell(1, name="memory")
    assert await fleet.closed_after(0.1) == [0, 1]
    gate.set()
    await fleet.step(10)

    assert (fleet.drained(), fleet.findings()[0][0]) == ([], "needs_room")


async def test_a_node_that_recovers_during_its_preview_is_not_drained(fleet, gate):
    fleet.start(recover_after=MINUTE, **DRAINING)
    fleet.tell(0)
    await fleet.step(1)

    fleet.tell(0, healthy=True)
    gate.set()

    assert (await fleet.closed_after(10), fleet.drained()) == ([0], [])
