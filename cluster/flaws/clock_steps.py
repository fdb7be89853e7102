"""Planted bugs in how the leader logs a step of the cluster's time, and in what a step moves."""

from typing import Any

from cluster.checkers.clock_steps import BY_THE_CLOCK, LOGGED_ONCE, NOT_EARLY, NOT_LATE
from cluster.flaws.catalogue import Patches, flaw, instead_of
from cluster.scenarios.generator import CLOCKS
from nodestate.acl.permissions import Resolver
from nodestate.fsm import clock_steps, machine
from nodestate.fsm.disconnects import restore_index
from nodestate.fsm.state import State
from nodestate.planning import garbage
from nodestate.replication import cluster_time
from nodestate.replication.watched_time import WatchedTime
from nodestate.server.leader.clock_steps import StepWatcher
from nodestate.server.leader.holds import HoldExpiry


def _stepped_ns(state: State) -> int:
    return sum(one.length_ns for one in state.clock_steps)


@flaw(NOT_EARLY, CLOCKS)
def moves_no_drain_at_a_step(patch: Patches) -> None:
    """A step of the time leaves the deadlines of drains as they are."""
    patch.put(clock_steps, "_moved_node", lambda *_: ())


@flaw(NOT_EARLY, CLOCKS)
def moves_no_deployment_at_a_step(patch: Patches) -> None:
    """A step of the time leaves the progress deadlines of deployments as they are."""
    patch.put(clock_steps, "_moved_deployments", lambda *_: ())


@flaw(NOT_EARLY, CLOCKS)
def moves_no_timeout_at_a_step(patch: Patches) -> None:
    """A step of the time leaves delayed evaluations as they are, which give up unknown work."""
    patch.put(clock_steps, "_moved_delays", lambda *_: ())


@flaw(NOT_EARLY, CLOCKS)
@instead_of(garbage._GarbageBatch, "_is_old")
def ages_garbage_in_a_step(_real: Any, self: Any, since_ns: int, age_ns: int) -> Any:
    """Garbage collection counts the steps of the time into a record's age."""
    return self._now_ns - since_ns >= age_ns


@flaw(NOT_EARLY, CLOCKS, 0)
def lets_decisions_outlast_a_step(patch: Patches) -> None:
    """What the leader has decided by the new time counts, though the step was logged later."""
    patch.put(machine, "break_index", restore_index)


@flaw(NOT_LATE, CLOCKS)
@instead_of(clock_steps, "_moved")
def moves_deadlines_only_ahead(real: Any, due: Any, *rest: Any) -> Any:
    """A step back leaves the deadlines of drains and deployments as they are."""
    return max(due, real(due, *rest), key=lambda one: one.ns)


@flaw(LOGGED_ONCE, CLOCKS, 0)
@instead_of(cluster_time, "_Answer")
def asks_no_peer_for_the_watched_time(real: Any, **fields: Any) -> Any:
    """A new leader does not learn until when its predecessor has watched the time."""
    return real(**fields | {"watched": None})


@flaw(LOGGED_ONCE, CLOCKS)
@instead_of(StepWatcher, "_propose_step")
async def logs_a_step_twice(real: Any, *asked: Any) -> None:
    """The leader reports a step again after it was logged."""
    await real(*asked)
    await real(*asked)


@flaw(LOGGED_ONCE, CLOCKS, 0)
def appends_a_write_before_its_step(patch: Patches) -> None:
    """A write with the new time does not wait for the step, which a restart then loses."""
    patch.put(WatchedTime, "admits", lambda *_: True)


@flaw(BY_THE_CLOCK, CLOCKS)
@instead_of(HoldExpiry, "_end_ns")
def lets_holds_outlast_a_step(real: Any, self: Any, hold: Any) -> Any:
    """A hold counts only watched time, and so outlasts a sleep."""
    return real(self, hold) + _stepped_ns(self._term.view.state())


@flaw(BY_THE_CLOCK, CLOCKS, 0)
@instead_of(Resolver, "resolve")
def lets_tokens_outlast_a_step(
    real: Any, self: Any, state: State, secret: str, now_ns: int
) -> Any:
    """A token counts only watched time, and so outlasts a sleep."""
    return real(self, state, secret, now_ns - _stepped_ns(state))
