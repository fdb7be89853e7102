"""Planted bugs in node conditions, in the node rules that act on them, and in devices."""

from typing import Any, override
from unittest import mock

from msgspec.structs import replace

from cluster.checkers.blame import BLAMELESS
from cluster.checkers.devices import DEVICES_ASKED, DEVICES_ONCE
from cluster.checkers.node_rules import (
    BUDGET,
    CAUSE,
    DUE,
    REPAIRED_HELD,
    REPAIRED_ONCE,
    REPORTS_KEPT,
)
from cluster.flaws.catalogue import Patches, flaw, instead_of
from cluster.scenarios.generator import AGENTS, HEALTH
from nodestate.fsm import capacity, holds, node_rules, plans, registry, rule_cases
from nodestate.fsm.state import State
from nodestate.model.command import DeleteNodeRule
from nodestate.model.event import NodeChanged
from nodestate.planning import node_rules as rule_plans, occupancy, symptoms
from nodestate.server.api.endpoints import conditions
from nodestate.server.leader import node_rules as keeper


@flaw(BUDGET, HEALTH, 0)
def leaves_the_budget_to_the_leader(patch: Patches) -> None:
    """Only the leader checks a node rule's budget; the state machine does not check it again."""

    class Unlimited(rule_cases.Spending):
        @override
        def spend(self, *_: Any, **__: Any) -> str:
            return ""

    patch.put(node_rules, "Spending", Unlimited)


@flaw(BUDGET, HEALTH, 0)
def believes_the_count_of_the_leader(patch: Patches) -> None:
    """A percentage budget uses the leader's count of nodes, though some nodes have left since."""
    patch.put(node_rules, "census_of", lambda *_: mock.ANY)


@flaw(CAUSE, HEALTH, 60)
@instead_of(registry.DECIDE, DeleteNodeRule)
def keeps_the_holds_of_a_deleted_rule(real: Any, *asked: Any) -> Any:
    """A node rule is deleted, and the nodes that it holds stay ineligible."""
    decided = real(*asked)
    if not isinstance(decided, list):
        return decided
    return [one for one in decided if not isinstance(one, NodeChanged)]


@flaw(CAUSE, HEALTH, 0)
@instead_of(State, "replace_tables")
def restores_holds_without_their_cases(real: Any, self: State, restored: State) -> None:
    """A restore brings back the holds of node rules, but not the rules' records of those holds."""
    for key in list(restored.rule_cases):
        restored.remove(State.rule_cases, key)
    real(self, restored)


@flaw(CAUSE, HEALTH, 0)
@instead_of(State, "in_present")
def waits_for_a_recovery_in_the_future(
    _real: Any, _: State, at_ns: int, _now_ns: int
) -> int:
    """A node rule trusts the time of a condition's change, though the clocks went back since."""
    return at_ns


@flaw(CAUSE, AGENTS, 0)
@instead_of(rule_plans, "_held")
def keeps_a_recovered_node_closed(
    real: Any, state: State, rule: Any, *rest: Any, **named: Any
) -> Any:
    """A node rule never finds that a node has been healthy for long enough."""
    return real(state, replace(rule, recover_after=1 << 50), *rest, **named)


@flaw(DUE, HEALTH, 0)
@instead_of(keeper, "judge_rule")
def opens_at_the_first_healthy_report(
    real: Any, state: State, rule: Any, *rest: Any
) -> Any:
    """A node rule never waits for a condition to last."""
    return real(state, replace(rule, for_=0, recover_after=0), *rest)


@flaw(REPAIRED_ONCE, HEALTH, 0)
@instead_of(State, "replace_tables")
def repairs_again_after_a_restore(real: Any, self: State, restored: State) -> None:
    """A restore brings back a repair job, but not the record that a node rule dispatched it."""
    for case in list(restored.rule_cases.values()):
        restored.put(State.rule_cases, replace(case, dispatched_job_id=""))
    real(self, restored)


@flaw(REPAIRED_HELD, HEALTH, 0)
def leaves_a_repair_waiting_after_its_hold(patch: Patches) -> None:
    """A waiting repair job is not stopped when its hold ends, and then runs on the freed node."""
    patch.put(holds, "decide_stop_repair", lambda *_: [])


@flaw(REPORTS_KEPT, HEALTH, 0)
def finds_repeats_in_a_stale_state(patch: Patches) -> None:
    """A lagging server mistakes a condition report for a repeat, and writes no log entry for it."""

    async def mutant(_: Any) -> None:
        pass

    patch.put(conditions, "make_fresh", mutant)


@flaw(BLAMELESS, HEALTH, 0)
def blames_a_node_for_stopped_work(patch: Patches) -> None:
    """Batch work that a drain stops before its start counts as a failed start."""
    patch.put(symptoms, "was_cut_short", lambda _: False)


@flaw(DEVICES_ONCE, HEALTH, 60)
def leaves_devices_to_the_scheduler(patch: Patches) -> None:
    """Applying a plan does not check its devices, which another plan may have taken."""
    patch.put(plans, "DEVICES_VERSION", 1 << 32)


@flaw(DEVICES_ONCE, HEALTH, 0)
def frees_devices_at_a_stop(patch: Patches) -> None:
    """A plan that stops an allocation gives its devices to others while its tasks still run."""
    real = capacity.held_part
    for module in (capacity, occupancy):
        patch.put(module, "held_part", lambda claim: real(replace(claim, devices=())))


@flaw(DEVICES_ASKED, HEALTH, 0)
def places_on_a_device_that_has_just_failed(patch: Patches) -> None:
    """Applying a plan does not check that its devices are still healthy."""

    def mutant(node: Any) -> Any:
        return {
            (device.vendor, device.type, device.name, one.id)
            for device in capacity.devices_on(node)
            for one in device.instances or ()
        }

    patch.put(plans, "healthy_instances", mutant)
