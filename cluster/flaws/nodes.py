"""Flaws of what the state machine makes of nodes."""

import asyncio
from typing import Any

from msgspec.structs import replace

from cluster.checkers.linearizability import SOME_ORDER
from cluster.checkers.raft import STATE_MACHINE_SAFETY
from cluster.flaws.catalogue import Patches, flaw
from nodestate.fsm import machine, nodes, rules
from nodestate.fsm.state import State
from nodestate.model.command import MissHeartbeats, SetDrain, SetEligibility
from nodestate.model.node import ELIGIBLE, INELIGIBLE

_DECIDE: Any = rules.DECIDE


@flaw(SOME_ORDER, "all", 100)
def opens_nodes_that_drain(patch: Patches) -> None:
    """A node that drains can be opened for new work."""
    decide = _DECIDE[SetEligibility]

    def mutant(state: State, command: SetEligibility, index: int) -> Any:
        node = state.node(command.key)
        if node is None or not node.is_draining:
            return decide(state, command, index)
        blind = state.shallow_copy()
        blind.nodes[command.key] = replace(node, drain=False, drain_strategy=None)
        return decide(blind, command, index)

    patch.put_entry(_DECIDE, SetEligibility, mutant)


@flaw(SOME_ORDER, "all", 100)
def opens_nodes_that_register_again(patch: Patches) -> None:
    """An agent that starts again undoes what an operator had closed."""
    register_again = nodes._registered_again

    def mutant(known: Any, sent: Any, when: Any) -> Any:
        node = register_again(known, sent, when)
        return replace(node, scheduling_eligibility=ELIGIBLE)

    patch.put(nodes, "_registered_again", mutant)


@flaw(SOME_ORDER, "all", 100)
def leaves_nodes_closed_behind_a_drain(patch: Patches) -> None:
    """A drain is taken back, and the node stays closed though it was to be opened."""
    decide = _DECIDE[SetDrain]

    def mutant(state: State, command: SetDrain, index: int) -> Any:
        return decide(state, replace(command, mark_eligible=False), index)

    patch.put_entry(_DECIDE, SetDrain, mutant)


@flaw(SOME_ORDER, "all", 100)
def drains_open_nodes(patch: Patches) -> None:
    """A node that drains still takes new work."""
    decide = _DECIDE[SetDrain]

    def mutant(state: State, command: SetDrain, index: int) -> Any:
        decided = decide(state, command, index)
        if command.strategy is None or not isinstance(decided, list):
            return decided
        first = decided[0]
        node = replace(first.node, scheduling_eligibility=ELIGIBLE)
        return [replace(first, node=node), *decided[1:]]

    patch.put_entry(_DECIDE, SetDrain, mutant)


@flaw(SOME_ORDER, "all", 100)
def misses_nobody(patch: Patches) -> None:
    """A node whose heartbeat was missed stays as it was."""
    patch.put_entry(_DECIDE, MissHeartbeats, lambda *_: [])


@flaw(SOME_ORDER, "all", 100)
def closes_nodes_that_are_missed(patch: Patches) -> None:
    """A heartbeat that is missed closes the node, which nobody opens again."""
    decide = _DECIDE[MissHeartbeats]

    def mutant(state: State, command: MissHeartbeats, index: int) -> Any:
        return [
            replace(event, node=replace(event.node, scheduling_eligibility=INELIGIBLE))
            if hasattr(event, "node")
            else event
            for event in decide(state, command, index)
        ]

    patch.put_entry(_DECIDE, MissHeartbeats, mutant)


# What differs from server to server


@flaw(STATE_MACHINE_SAFETY, "all")
def reads_the_clock_while_it_applies(patch: Patches) -> None:
    """What an entry leads to depends on when a server gets to it."""
    apply = machine.apply

    def mutant(state: Any, index: int, command: Any, request: Any = None) -> Any:
        now_ns = round(asyncio.get_running_loop().time() * 1e9)
        at_ns = command.at_ns + now_ns
        return apply(state, index, replace(command, at_ns=at_ns), request)

    patch.put(machine, "apply", mutant)
