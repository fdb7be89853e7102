"""Planted bugs in node states, heartbeats, drains, scheduling and rolling updates."""

import asyncio
import dataclasses
from typing import Any

from msgspec.structs import replace

from cluster.checkers.clocks import TIMELY
from cluster.checkers.handovers import FEW_COPIES, NO_COPY, NO_GAP
from cluster.checkers.instances import ALONE
from cluster.checkers.jobs import DRAINS, ONCE, PACING, PLACEMENT, REST
from cluster.checkers.leaders import CAUGHT_UP
from cluster.checkers.linearizability import SOME_ORDER
from cluster.checkers.raft import STATE_MACHINE_SAFETY
from cluster.checkers.replacements import REPLACED
from cluster.checkers.rollouts import ROLLOUTS
from cluster.checkers.settled import SETTLED
from cluster.flaws.catalogue import Patches, WallClock, flaw, instead_of
from cluster.scenarios.generator import AGENTS, GAPS, WORK
from cluster.simulation.jobs import BEATS, QUIET
from nodestate.clock import in_slices
from nodestate.errors import RequestError
from nodestate.fsm import (
    allocations as fsm_allocations,
    deployments,
    drains as fsm_drains,
    handovers,
    machine,
    nodes,
    plans,
    registry,
)
from nodestate.fsm.snapshot import StateLoader
from nodestate.fsm.state import State
from nodestate.model import deployment as deployment_records, start_first
from nodestate.model.allocation import Health, present_health
from nodestate.model.command import ApplyPlan, MissHeartbeats, SetDrain, SetEligibility
from nodestate.model.job import JobType
from nodestate.model.node import ELIGIBLE, INELIGIBLE
from nodestate.model.versions import LATEST_VERSION
from nodestate.planning import drains, reconcile
from nodestate.planning.rollouts import Rollout
from nodestate.replication.cluster_time import ClusterClock
from nodestate.server.calls import agents
from nodestate.server.leader.blocked import BlockedEvaluations
from nodestate.server.leader.broker import EvaluationBroker
from nodestate.server.leader.contacts import Contacts
from nodestate.server.leader.drainer import Drainer
from nodestate.server.leader.heartbeats import Heartbeats
from nodestate.server.leader.periods import Periods
from nodestate.server.leader.term import LeaderTerm
from nodestate.server.rpc import endpoints


@flaw(SOME_ORDER, "all", 100)
@instead_of(registry.DECIDE, SetEligibility)
def opens_nodes_that_drain(
    real: Any, state: State, command: SetEligibility, index: int
) -> Any:
    """A node that drains can be made eligible for new work."""
    node = state.node(command.key)
    if node is None or not node.is_draining:
        return real(state, command, index)
    blind = state.shallow_copy()
    blind.nodes[command.key] = replace(node, drain=False, drain_strategy=None)
    return real(blind, command, index)


@flaw(SOME_ORDER, "all", 100)
@instead_of(nodes, "_registered_again")
def opens_nodes_that_register_again(real: Any, known: Any, sent: Any, when: Any) -> Any:
    """A node that registers again becomes eligible, whatever an operator had set."""
    node = real(known, sent, when)
    return replace(node, scheduling_eligibility=ELIGIBLE)


@flaw(SOME_ORDER, "all", 100)
@instead_of(registry.DECIDE, SetDrain)
def leaves_nodes_closed_behind_a_drain(
    real: Any, state: State, command: SetDrain, index: int
) -> Any:
    """Cancelling a drain leaves the node ineligible, despite `MarkEligible`."""
    return real(state, replace(command, mark_eligible=False), index)


@flaw(SOME_ORDER, "all", 100)
@instead_of(registry.DECIDE, SetDrain)
def drains_open_nodes(real: Any, state: State, command: SetDrain, index: int) -> Any:
    """A node that drains still takes new work."""
    decided = real(state, command, index)
    if command.strategy is None or not isinstance(decided, list):
        return decided
    first = decided[0]
    node = replace(first.node, scheduling_eligibility=ELIGIBLE)
    return [replace(first, node=node), *decided[1:]]


@flaw(SOME_ORDER, "all", 100)
def misses_nobody(patch: Patches) -> None:
    """A node whose heartbeat was missed stays as it was."""
    patch.put(registry.DECIDE, MissHeartbeats, lambda *_: [])


@flaw(SOME_ORDER, "all", 100)
@instead_of(registry.DECIDE, MissHeartbeats)
def closes_nodes_that_are_missed(
    real: Any, state: State, command: MissHeartbeats, index: int
) -> Any:
    """A missed heartbeat also makes the node ineligible, for good."""
    return [
        replace(event, node=replace(event.node, scheduling_eligibility=INELIGIBLE))
        if hasattr(event, "node")
        else event
        for event in real(state, command, index)
    ]


# What differs from server to server


@flaw(STATE_MACHINE_SAFETY, "all")
@instead_of(machine, "apply")
def reads_the_clock_while_it_applies(
    real: Any, state: Any, index: int, command: Any, request: Any = None, *_: Any
) -> Any:
    """The result of an entry depends on the time at which a server applies it."""
    now_ns = round(asyncio.get_running_loop().time() * 1e9)
    at_ns = command.at_ns + now_ns
    return real(state, index, replace(command, at_ns=at_ns), request)


@flaw(TIMELY, WORK, 20)
def trusts_its_own_clock(patch: Patches) -> None:
    """Each server stamps commands, and judges deadlines, by its own wall clock."""
    patch.put(ClusterClock, "now_ns", lambda self: self.own.now_ns())


# Drains, plans, evaluations and heartbeats


@flaw(PACING, WORK, 40)
def drains_without_pacing(patch: Patches) -> None:
    """A drain migrates all of a group's allocations at once, ignoring `max_parallel`."""
    for module in (fsm_allocations, drains):
        patch.put(module, "move_limit", lambda *_: fsm_allocations.MoveLimit(1 << 32))


@flaw(PACING, AGENTS, 0)
def drains_batch_work_before_the_deadline(patch: Patches) -> None:
    """A drain stops batch work at once, instead of letting the work run until the deadline."""
    real = fsm_allocations.move_limit

    def mutant(state: State, job: Any, group: Any) -> Any:
        if job.type.runs_to_completion:
            return fsm_allocations.MoveLimit(1 << 32)
        return real(state, job, group)

    for module in (fsm_allocations, drains):
        patch.put(module, "move_limit", mutant)


@flaw(PACING, WORK, 0)
def forces_by_a_deadline_that_was_put_off(patch: Patches) -> None:
    """A drain is forced at its old deadline, although the deadline was extended."""
    patch.put(fsm_allocations, "is_forced", lambda *_: True)


@flaw(DRAINS, WORK, 40)
def ends_drains_before_agents_report(patch: Patches) -> None:
    """A drain completes once its allocations are told to stop, before they have stopped."""

    def mutant(allocation: Any) -> bool:
        return not allocation.job_type.is_daemon and not allocation.is_terminal

    patch.put(fsm_drains, "is_unfinished", mutant)


@flaw(REST, WORK, 40)
def forgets_drains_of_earlier_leaders(patch: Patches) -> None:
    """A leader ignores drains that began before its term."""
    begin = Drainer.__init__
    known: dict[int, frozenset[Any]] = {}

    def mutant(self: Any, term: Any, *counters: Any) -> None:
        begin(self, term, *counters)
        known[id(self)] = frozenset(term.view.state().draining_keys)

    async def plan(self: Any) -> Any:
        state = self._term.view.state().shallow_copy()
        for key in known[id(self)]:
            state.draining_keys.pop(key, None)
        work = drains.plan_drains(state, self._term.clock.now_ns())
        return await in_slices(work, self._term.clock)

    patch.put(Drainer, "__init__", mutant)
    patch.put(Drainer, "_plan", plan)


@flaw(ONCE, WORK, 0)
@instead_of(registry.DECIDE, ApplyPlan)
def carries_out_old_plans(real: Any, state: Any, command: Any, index: int) -> Any:
    """A plan is applied although its evaluation has changed since."""
    evaluation = state.evaluations.get(command.plan.eval_id)
    if evaluation is not None:
        plan = replace(command.plan, eval_modify_index=evaluation.modify_index)
        command = replace(command, plan=plan)
    return real(state, command, index)


@flaw(PLACEMENT, WORK, 50)
def places_on_any_node(patch: Patches) -> None:
    """Applying a plan does not check that its nodes can take the allocations."""
    patch.put(plans._Check, "_shortcoming", lambda *_: "")


@flaw(ONCE, WORK, 50)
def looks_at_one_job_twice_at_a_time(patch: Patches) -> None:
    """Several evaluations of one job are scheduled at the same time."""

    def mutant(self: Any, evaluation: Any) -> None:
        self._make_ready(str(evaluation.type), evaluation)

    patch.put(EvaluationBroker, "_admit", mutant)


@flaw(REST, WORK, 50)
def never_looks_for_room_again(patch: Patches) -> None:
    """Blocked evaluations are never unblocked."""
    patch.put(BlockedEvaluations, "unblock", lambda *_: [])


@flaw(SETTLED, AGENTS, 0)
def overlooks_a_driver_that_recovers(patch: Patches) -> None:
    """No evaluation follows when a node registers again with a driver that has recovered."""
    patch.put(nodes, "_matches_differently", lambda *_: False)


@flaw(REST, WORK, 50)
def never_misses_a_heartbeat(patch: Patches) -> None:
    """No node is ever marked down."""
    patch.put(Heartbeats, "_take_batch", lambda *_: [])
    # Otherwise the service would look for the overdue nodes again and again, without a rest.
    patch.put(Contacts, "has_overdue", lambda *_: False)


@flaw(BEATS, WORK, 50)
def expects_everybody_at_once_after_an_election(patch: Patches) -> None:
    """A new leader gives nodes no grace period for their first heartbeat."""
    patch.put(Periods, "fresh_down_after_s", lambda *_: 0.0)


@flaw(REST, WORK, 0)
@instead_of(Heartbeats, "__init__")
def misses_heartbeats_by_the_wall_clock(
    real: Any, self: Any, term: Any, metrics: Any
) -> None:
    """Heartbeat deadlines go by the wall clock, which may jump back.

    A jump forward marks no node down: it looks like a pause of the server, after which
    every node gets a grace period.
    """
    real(self, dataclasses.replace(term, clock=WallClock(term.clock)), metrics)


@flaw(CAUGHT_UP, WORK, 0)
@instead_of(LeaderTerm, "catch_up")
async def refuses_heartbeats_while_it_lags(*_: Any) -> None:
    """A leader refuses the heartbeat of a node that only its followers know yet."""


@flaw(CAUGHT_UP, WORK, 0)
@instead_of(LeaderTerm, "catch_up")
async def collects_garbage_while_it_lags(*_: Any) -> None:
    """A forced collection overlooks the writes that only followers have applied."""


@flaw(CAUGHT_UP, WORK, 0)
@instead_of(Heartbeats, "start_timers")
def starts_timers_while_it_lags(real: Any, self: Any, question: Any) -> Any:
    """A leader looks for a new node before it has applied the node's registration."""
    return real(self, replace(question, index=0))


@flaw(QUIET, WORK, 20)
def writes_every_heartbeat(patch: Patches) -> None:
    """A heartbeat is an entry of the log, though it changes nothing."""
    # No heartbeat is answered from memory, so every one is proposed.
    patch.put(Heartbeats, "renew", lambda *_: None)


@flaw(REST, WORK, 0)
@instead_of(StateLoader, "finish")
def forgets_who_drains_in_a_snapshot(real: Any, self: Any) -> Any:
    """A state loaded from a snapshot lacks the index of draining nodes."""
    state = real(self)
    state.draining_keys.clear()
    return state


# Drains that start first


@flaw(NO_GAP, WORK, 20)
def hands_over_to_any_copy(patch: Patches) -> None:
    """A start-first drain stops an allocation as soon as it has a replacement, healthy or not."""
    patch.put(handovers, "is_available", lambda *_: True)


@flaw(NO_COPY, WORK, 100)
def copies_groups_with_state(patch: Patches) -> None:
    """A start-first drain also starts a second copy of a group that has a sticky disk."""
    patch.put(start_first, "why_stateful", lambda _: "")


@flaw(FEW_COPIES, WORK, 0)
def keeps_both_after_a_cancel(patch: Patches) -> None:
    """Cancelling a start-first drain stops neither the old allocation nor its replacement."""
    patch.put(fsm_drains, "decide_cancelled_moves", lambda *_: [])


@flaw(FEW_COPIES, WORK, 40)
@instead_of(State, "headcount")
def overlooks_originals_that_are_stopping(real: Any, state: State, key: Any) -> Any:
    """A start-first drain starts the next replacement while the last old allocation still runs."""
    return [(x, count) for x, count in real(state, key) if not x.is_server_terminal]


# Rolling updates


@flaw(ROLLOUTS, WORK, 60)
def updates_without_counting_what_is_down(patch: Patches) -> None:
    """Each evaluation replaces `max_parallel` allocations, though others are still starting."""

    def mutant(_: Any, limit: int, __: Any, outdated: Any) -> Any:
        yield
        return outdated[: max(1, limit)]

    patch.put(Rollout, "_to_replace", mutant)
    patch.put(plans, "over_budget", lambda *_: [])


@flaw(ROLLOUTS, AGENTS, 0)
def updates_all_that_fails_at_once(patch: Patches) -> None:
    """An update replaces every allocation whose checks fail, without waiting for replacements."""
    real = Rollout._to_replace

    def mutant(self: Any, limit: int, kept: Any, outdated: Any) -> Any:
        failing = [one for one in outdated if present_health(one) is Health.FAILING]
        return failing or (yield from real(self, limit, kept, outdated))

    patch.put(Rollout, "_to_replace", mutant)
    patch.put(plans, "over_budget", lambda *_: [])


@flaw(REST, WORK, 60)
def ignores_health_reports(patch: Patches) -> None:
    """No evaluation follows when an allocation of a deployment becomes healthy."""
    patch.put(deployments, "_has_unseen_health", lambda *_: False)


@flaw(ROLLOUTS, WORK, 20)
def updates_services_without_a_block_at_once(patch: Patches) -> None:
    """Only a service with an `update` block of its own is replaced step by step."""
    patch.put(deployment_records, "DEFAULT_DEPLOYMENTS_VERSION", LATEST_VERSION + 1)


# What Nomad's agent does not forgive


@flaw(REPLACED, WORK, 20)
def leaves_completed_services_alone(patch: Patches) -> None:
    """No evaluation follows when a task that is still wanted ends as `complete`."""
    patch.put(fsm_allocations, "_leaves_gap", lambda *_: False)


@flaw(REPLACED, AGENTS, 0)
@instead_of(reconcile, "_place")
def places_no_successor_of_batch_work(
    real: Any, inputs: Any, sets: Any, found: Any, group: Any, job: Any
) -> Any:
    """Batch work that has a predecessor is never placed."""
    yield from real(inputs, sets, found, group, job)
    if job.type is JobType.BATCH:
        found.placements[:] = [one for one in found.placements if not one.previous]


@flaw(REPLACED, WORK, 40)
def believes_a_restored_snapshot(patch: Patches) -> None:
    """After a restore, agents are not made to say which tasks have ended since."""
    patch.put(endpoints, "is_unconfirmed", lambda *_: False)


@flaw(REST, WORK, 40)
@instead_of(endpoints.ENDPOINTS, "Node.UpdateAlloc")
async def refuses_long_reports(real: Any, call: Any) -> Any:
    """A report of too many allocations is refused as a whole, however often it comes."""
    if len(call.body["Alloc"]) > agents.ALLOCATIONS_PER_REPORT_MAX:
        raise RequestError("too many allocations")
    return await real(call)


@flaw(ALONE, GAPS, 200)
def places_a_successor_without_the_stop(patch: Patches) -> None:
    """A plan's placement is applied, though the stop of its predecessor was dropped."""
    patch.put(plans, "SUCCESSORS_VERSION", LATEST_VERSION + 1)
