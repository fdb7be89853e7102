"""Planted bugs in how servers react to silent nodes, and agents to silent servers."""

from typing import Any

from cluster.checkers.liveness import (
    CLEARED,
    HARMLESS,
    NOTICED,
    REACHED,
    TOLD,
    WAITED_FOR,
)
from cluster.flaws.catalogue import Patches, flaw, instead_of
from cluster.scenarios.generator import SILENCE
from nodestate.agents.servers import View
from nodestate.model.command import SERVER, MarkAllocations
from nodestate.server.leader.contacts import Contacts, EarlierSuspicions
from nodestate.server.leader.doubts import Doubts
from nodestate.server.leader.periods import Periods
from nodestate.server.leader.suspicion import Suspicion


@flaw(HARMLESS, SILENCE, 0)
@instead_of(Suspicion, "_write")
async def moves_the_work_of_suspected_nodes(
    real: Any, suspicion: Any, keys: Any
) -> Any:
    """When a node is marked as unreachable, its allocations are replaced, as in a drain."""
    is_written, term = await real(suspicion, keys), suspicion._term
    state = term.view.state()
    ids = tuple(
        one.id
        for key in filter(state.is_suspected, keys)
        for one in state.allocations_on(key)
    )
    at_ns, seed = term.clock.now_ns(), term.ids.new_seed()
    await term.propose(
        MarkAllocations(ids=ids, at_ns=at_ns, asked_by=SERVER, seed=seed)
    )
    return is_written


@flaw(CLEARED, SILENCE, 0)
@instead_of(Suspicion, "_write")
async def keeps_a_suspicion(real: Any, suspicion: Any, keys: Any) -> Any:
    """A node stays marked as unreachable when it is heard again."""
    return await real(suspicion, [key for key in keys if suspicion._is_suspected(key)])


@flaw(NOTICED, SILENCE, 0)
def suspects_nobody(patch: Patches) -> None:
    """Service lookups return a dead machine's instances as healthy until its node is down."""
    patch.put(Contacts, "_on_suspicion_timer", lambda *_: None)


@flaw(REACHED, SILENCE, 0)
def stays_with_silent_servers(patch: Patches) -> None:
    """An agent keeps calling its first server, even if it is frozen or its link drops all data."""
    patch.put(View, "good", lambda view: [view._preferred])


@flaw(TOLD, SILENCE, 0)
def leaves_out_the_grace(patch: Patches) -> None:
    """A node is down as soon as its TTL is over."""
    patch.put(Periods, "down_after_s", lambda _, ttl_s: ttl_s)


@flaw(WAITED_FOR, SILENCE, 0)
def never_doubts_the_network(patch: Patches) -> None:
    """Nodes that fall silent together are marked down, though the network may have failed."""
    patch.put(Doubts, "protects", lambda *_: False)


@flaw(WAITED_FOR, SILENCE, 0)
@instead_of(Contacts, "pass_judgement")
def gives_a_straggler_up(real: Any, contacts: Any, *more: Any) -> Any:
    """Only the nodes that are still silent count as having fallen silent together."""
    contacts._counts._cuts_s.clear()
    return real(contacts, *more)


@flaw(WAITED_FOR, SILENCE, 0)
def forgets_a_cut_at_an_election(patch: Patches) -> None:
    """After most nodes were cut off, a new leader treats the last absent node as a lone failure."""
    patch.put(EarlierSuspicions, "are_of_most_nodes", lambda _: False)
