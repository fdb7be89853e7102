"""Tests that a node rule's repair job starts after the drained tasks stop, and never
after its hold ends.
"""

import pytest
from msgspec.structs import replace

from nodestate.model.batch import Parameterized, Periodic
from nodestate.model.command import (
    DeleteNodeRule,
    EndHolds,
    ForceLaunch,
    ReleaseHold,
    SetHold,
)
from nodestate.model.job import JobType, ReschedulePolicy
from nodestate.model.node import NodeStatus
from nodestate.model.node_rule import Action, Budget, Repair, RuleDrain, Step
from nodestate.model.outcome import Refused
from nodestate.model.versions import CONDITIONS_VERSION, LATEST_VERSION
from nodestate.planning.node_rules import Finding, step_command
from tests.build import SECOND_NS, new_state
from tests.fsm.ruling import plan_rule, put_rule, report
from tests.planning.clusters import Cluster, roomy
from tests.planning.works import group, job

HOUR_S = 3600
RETRYING = ReschedulePolicy(
    unlimited=True, delay=30 * SECOND_NS, delay_function="constant"
)


class Workshop(Cluster):
    """Node 0 is unhealthy and held, and its repair was dispatched."""

    def __init__(self, node_count, version=LATEST_VERSION, rule=None, **fields):
        super().__init__(new_state(version=version))
        self.add(*map(roomy, range(node_count)))
        parent = job(
            group(count=1, reschedule_policy=RETRYING),
            id="repair",
            type=JobType.BATCH,
            parameterized_job=Parameterized(),
        )
        self.register(replace(parent, **fields))
        repair = Repair(job_id="repair", namespace=fields.get("namespace", "default"))
        self.accept(put_rule(dispatch=repair, budget=Budget(nodes=2), **rule or {}))
        self.left_out = set()
        self.tell(healthy=False).act()

    def tell(self, healthy, number=0):
        self.accept(report(self.key(number), healthy, at_ns=self.now_ns))
        return self

    def findings(self):
        rule = self.state.node_rules.get("disk")
        matching = self.state.nodes.keys() - self.left_out
        return (
            plan_rule(self.state, rule, matching, self.now_ns).findings if rule else []
        )

    def command(self, finding):
        rule = self.state.node_rules["disk"]
        return step_command(self.state, rule, finding, self.now_ns, self._seed())

    def act(self, after_s=0):
        self.now_ns += after_s * SECOND_NS
        while due := [one for one in self.findings() if one.step]:
            self.accept(self.command(due[0]))
        return self

    def is_held(self):
        node = self.state.node(self.key(0))
        return bool(node and node.holds)

    def running(self):
        return [one for one in self.state.allocations.values() if not one.is_terminal]

    def stops(self):
        return [one.stop for one in self.state.jobs.values() if one.parent_id]


def expire(shop):
    """A server that lags may let a person overwrite the rule's hold."""
    shop.do(SetHold, key=shop.key(0), owner="rule:disk", until_ns=shop.now_ns + 1)
    shop.now_ns += 1
    shop.do(EndHolds, keys=(shop.key(0),))


BY_RULE = {
    "recovered": lambda shop: shop.tell(healthy=True),
    "cleared": lambda shop: shop.tell(healthy=None),
    "filtered": lambda shop: shop.left_out.add(shop.key(0)),
    "rewritten": lambda shop: shop.accept(put_rule(condition="memory")),
}
BY_PERSON = {
    "released": lambda shop: shop.do(ReleaseHold, key=shop.key(0), owner="rule:disk"),
    "deleted": lambda shop: shop.do(DeleteNodeRule, name="disk"),
    "purged": lambda shop: shop.set_status(0, NodeStatus.DOWN).purge(0),
    "expired": lambda shop: expire(shop.tell(healthy=True)),
}
ENDS = BY_RULE | BY_PERSON


@pytest.mark.sweep
@pytest.mark.parametrize("namespace", ["default", "ops"])
@pytest.mark.parametrize("end", ENDS)
def test_a_repair_that_waits_for_room_is_stopped_with_its_hold(end, namespace):
    shop = Workshop(1, namespace=namespace).rest()

    ENDS[end](shop)
    shop.act().add(roomy(1)).rest()

    assert (shop.is_held(), shop.stops(), shop.state.allocations) == (False, [True], {})


@pytest.mark.sweep
@pytest.mark.parametrize("end", ENDS)
def test_a_failed_repair_is_not_rescheduled_after_its_hold(end):
    shop = Workshop(3).rest()
    shop.fail(*shop.running()).rest()

    ENDS[end](shop)
    shop.act().act(60).rest()

    assert (shop.is_held(), len(shop.state.allocations)) == (False, 1)


@pytest.mark.parametrize("end", BY_RULE)
def test_a_rule_keeps_its_hold_until_a_repair_with_room_has_ended(end):
    shop = Workshop(2)

    BY_RULE[end](shop)

    assert shop.act().is_held()
    assert shop.lead().act().is_held()
    assert shop.obey().act().is_held()
    shop.report(*shop.running(), client_status="complete").rest()
    assert (shop.act().is_held(), shop.stops()) == (False, [False])


@pytest.mark.parametrize("end", BY_PERSON)
def test_a_placed_repair_is_stopped_by_the_entry_in_which_a_person_ends_the_hold(end):
    shop = Workshop(2).lead()
    (placed,) = shop.running()

    BY_PERSON[end](shop)

    stopped = shop.state.allocations[placed.id]
    assert (stopped.desired_status, stopped.alloc_modify_index) == ("stop", shop.index)
    assert stopped.desired_transition.no_shutdown_delay
    assert shop.rest().running() == []


def test_a_release_is_refused_if_the_repair_was_placed_meanwhile():
    shop = Workshop(1).rest().tell(healthy=True)
    release = shop.command(*shop.findings())

    shop.add(roomy(1)).lead()

    assert isinstance(shop.apply(release), Refused)


def test_a_rule_waits_for_a_repair_that_is_still_stopping():
    shop = Workshop(2).rest().tell(healthy=True)

    shop.deregister(shop.running()[0].job_key).lead()

    assert shop.act().is_held()
    assert not shop.rest().act().is_held()


def test_a_repair_that_keeps_a_recovered_node_closed_for_an_hour_needs_a_person():
    shop = Workshop(2).rest().tell(healthy=True)

    assert shop.act(HOUR_S - 1).findings()[0].phase == "recovering"
    assert shop.act(1).findings()[0].phase == "needs_person"


def test_a_release_stops_only_the_repair_of_its_own_hold():
    shop = Workshop(5).tell(healthy=False, number=1).act().rest()
    for kind in SetHold, ReleaseHold:
        shop.do(kind, key=shop.key(0), owner="disk")
    assert shop.stops() == [False, False]

    BY_PERSON["released"](shop)
    assert shop.stops() == [True, False]
    shop.act(1).tell(healthy=True).tell(healthy=False).act().rest()
    assert shop.stops() == [True, False, False]
    BY_PERSON["deleted"](shop)
    assert (shop.stops(), shop.rest().running()) == ([True] * 3, [])


def test_holds_that_end_in_one_entry_stop_each_of_their_repairs():
    shop = Workshop(5).tell(healthy=False, number=1).act().rest()
    keys = (shop.key(0), shop.key(1))
    for key in keys:
        shop.do(SetHold, key=key, owner="rule:disk", until_ns=shop.now_ns + 1)
    shop.now_ns += 1

    shop.do(EndHolds, keys=keys)

    assert shop.stops() == [True, True]


def test_the_launches_of_a_periodic_repair_are_stopped_too():
    shop = Workshop(1, periodic=Periodic(enabled=True, spec="@daily", spec_type="cron"))
    (child,) = (one for one in shop.state.jobs.values() if one.parent_id)
    shop.do(ForceLaunch, key=child.key).rest()

    shop.tell(healthy=True).act().rest()

    assert (shop.stops(), shop.state.allocations) == ([True, True], {})


def test_a_node_that_its_drain_has_cured_is_repaired_under_its_hold():
    shop = Workshop(2, rule={"action": Action.DRAIN}).rest()

    shop.tell(healthy=True).act().rest().act()

    assert (shop.is_held(), len(shop.running())) == (True, 1)


def drained(job_type=JobType.SYSTEM, **drain):
    """The drain of node 1 is complete, and has only marked the allocation there."""
    rule = {"action": Action.DRAIN, "drain": RuleDrain(deadline=SECOND_NS, **drain)}
    shop = Workshop(2, rule=rule).tell(healthy=True).act()
    shop.set_eligibility(0, "ineligible")
    slow = group(count=1, shutdown_delay=100 * SECOND_NS)
    shop.register(job(slow, type=job_type)).rest()
    shop.tell(healthy=False, number=1).act().act(after_s=1)
    while shop.move():
        pass
    assert shop.state.node(shop.key(1)).last_drain.status == "complete"
    return shop


@pytest.mark.sweep
@pytest.mark.parametrize("is_cured", [False, True])
@pytest.mark.parametrize("job_type", [JobType.SYSTEM, JobType.SERVICE, JobType.BATCH])
def test_a_repair_waits_until_the_drained_tasks_have_stopped(job_type, is_cured):
    shop = drained(job_type).tell(healthy=is_cured, number=1)

    assert shop.act().stops() == []
    assert shop.lead().act().stops() == []
    (waiting,) = (one for one in shop.findings() if one.key == shop.key(1))
    assert (waiting.phase, waiting.due_ns) == ("draining", shop.now_ns + SECOND_NS)

    assert shop.rest().act().stops() == [False]


def test_a_task_that_hangs_puts_a_repair_off_only_until_its_stop_is_overdue():
    shop = drained().lead()

    assert shop.act(after_s=125).stops() == []
    assert shop.act(after_s=15).stops() == [False]


def test_a_repair_waits_for_no_report_from_a_node_that_is_down():
    assert drained().set_status(1, NodeStatus.DOWN).act().stops() == [False]


def test_a_repair_does_not_wait_for_system_jobs_that_the_drain_ignores():
    assert drained(ignore_system_jobs=True).act().stops() == [False]


def test_in_an_older_state_version_a_release_stops_no_repair():
    shop = Workshop(1, CONDITIONS_VERSION).rest().tell(healthy=True)
    assert shop.is_held()
    with pytest.raises(AssertionError, match="node is held"):
        BY_PERSON["purged"](shop)

    shop.accept(shop.command(Finding(shop.key(0), None, step=Step.RELEASE)))

    assert (shop.is_held(), shop.stops()) == (False, [False])
