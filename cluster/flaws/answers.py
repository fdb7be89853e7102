"""Planted bugs in the answers to writes, reads, blocking reads and event streams."""

import asyncio
from typing import Any

from msgspec.structs import replace

from cluster.checkers.log import LINEARIZABLE, NO_LOSS, NOT_SENT
from cluster.checkers.raft import ENDINGS, EXACTLY_ONCE, WATCHERS
from cluster.checkers.watches import CUT_OFF
from cluster.flaws.catalogue import Patches, WallClock, flaw, instead_of
from cluster.simulation.consumers import EVENTS
from cluster.simulation.travellers import OUTAGES, PAST
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.fsm import machine, registry
from nodestate.fsm.state import NODES
from nodestate.history.outages import OutageSearch
from nodestate.history.recorder import History
from nodestate.model.event import NodePurged
from nodestate.model.outcome import Accepted
from nodestate.replication.attempts import PendingProposals, Resolved
from nodestate.replication.proposer import LogProposer
from nodestate.replication.replica import Replica, StatusCache
from nodestate.server.api.call import HttpCall
from nodestate.server.calls import waiting
from nodestate.watches.event_buffer import EventBuffer
from nodestate.watches.watch import Watch


@flaw(EXACTLY_ONCE, "all", 80)
def forgets_requests(patch: Patches) -> None:
    """The state machine recognises neither a repeated proposal nor an idempotency key."""

    def mutant(state: Any, index: int, command: Any, *_: Any) -> Any:
        return machine._apply_command(state, index, command, None)

    patch.put(machine, "apply", mutant)


@flaw(NOT_SENT, "crashes")
@instead_of(LogProposer, "propose")
async def says_not_sent_of_what_was(
    real: Any, self: Any, *arguments: Any, **more: Any
) -> Any:
    """A write with an unknown outcome is reported as not sent."""
    try:
        return await real(self, *arguments, **more)
    except OutcomeUnknownError as error:
        raise NoLeaderError("no leader") from error


@flaw(NO_LOSS, "links")
@instead_of(LogProposer, "propose")
async def takes_unknown_for_done(
    real: Any, self: Any, *arguments: Any, **more: Any
) -> Any:
    """A write that timed out is reported as applied."""
    try:
        return await real(self, *arguments, **more)
    except OutcomeUnknownError:
        return Accepted()


@flaw(NO_LOSS, "crashes", 200)
@instead_of(PendingProposals, "place")
def answers_before_anybody_else_has_it(
    real: Any, self: Any, attempt: Any, index: int, term: int
) -> None:
    """A write is acknowledged once it is in the leader's own log."""
    real(self, attempt, index, term)
    attempt.end(Resolved(index, Accepted(index=index)))


@flaw(ENDINGS, "links")
def waits_for_ever(patch: Patches) -> None:
    """A proposal goes on waiting after its deadline."""
    patch.put(PendingProposals, "expire", lambda *_: None)


@flaw(ENDINGS, "clocks", 100)
@instead_of(LogProposer, "__init__")
def ends_proposals_by_the_wall_clock(
    real: Any, self: Any, replica: Any, *, clock: Any, **more: Any
) -> None:
    """A proposal's deadline goes by the wall clock, which may jump back."""
    real(self, replica, clock=WallClock(clock), **more)


@flaw(NO_LOSS, "crashes", 100)
@instead_of(PendingProposals, "__init__")
def numbers_requests_anew_at_a_start(
    real: Any, self: Any, server_id: str, _: str
) -> None:
    """A restarted server reuses the request ids of its previous start."""
    real(self, server_id, "always the same")


# Readers


@flaw(CUT_OFF, "links", 0)
@instead_of(StatusCache, "_compute")
def names_a_leader_that_is_out_of_reach(real: Any, self: Any, engine: Any) -> Any:
    """An isolated server goes on naming the last leader."""
    status = real(self, engine)
    if status.leader_id is None:
        return replace(status, leader_id=getattr(self, "led_last", None))
    self.led_last = status.leader_id
    return status


@flaw(LINEARIZABLE, "all", 100)
def reads_what_it_has(patch: Patches) -> None:
    """A follower answers a consistent read without waiting to apply the read index."""

    async def mutant(*_: Any, **__: Any) -> bool:
        return True

    patch.put(Replica, "wait_until_applied", mutant)


@flaw(LINEARIZABLE, "all", 40)
@instead_of(HttpCall, "read_options")
def answers_a_read_without_a_mode_at_once(real: Any, self: Any) -> Any:
    """A read that names no mode is answered from the replica, as with `consistent=false`."""
    options = real(self)
    if "consistent" in self.query:
        return options
    return replace(options, is_consistent=False)


@flaw(WATCHERS, "all", 100)
def watches_before_registering(patch: Patches) -> None:
    """A blocking read looks at the state first, and registers a moment later."""

    async def mutant(call: Any, options: Any, key: Any, current_index: Any) -> None:
        backend = call.backend
        if current_index(backend.view.state()) > options.index:
            return
        await asyncio.sleep(0.01)
        with backend.watch.waiter(key) as waiter:
            await waiter.wait(backend.clock, options.wait_s)

    patch.put(waiting, "wait_until_past", mutant)


@flaw(WATCHERS, "members", 200)
def sleeps_through_snapshots(patch: Patches) -> None:
    """Installing a snapshot wakes no blocking read."""
    patch.put(Watch, "wake_all", lambda _: None)


@flaw(WATCHERS, "all", 100)
@instead_of(machine, "keys_of")
def forgets_who_watches_what_goes(real: Any, event: Any) -> Any:
    """Purging a node wakes no blocking read."""
    return () if isinstance(event, NodePurged) else real(event)


@flaw(WATCHERS, "all", 200)
def wakes_one_of_many(patch: Patches) -> None:
    """Only the first blocking read of a watch key is woken."""

    def mutant(self: Any, keys: Any) -> None:
        for key in keys:
            for waiter in list(self._waiters.get(key, ()))[:1]:
                waiter.wake()

    patch.put(Watch, "wake", mutant)


@flaw(WATCHERS, "all", 100)
@instead_of(registry.EVOLVE, NodePurged)
def lets_the_index_go_back(real: Any, state: Any, event: Any) -> None:
    """Purging the newest node sets the list's index back to the newest remaining node's."""
    real(state, event)
    state.indexes[NODES] = max(
        (node.modify_index for node in state.nodes.values()), default=1
    )


@flaw(WATCHERS, "all", 100)
@instead_of(Watch, "discard")
def forgets_the_second_watcher(real: Any, self: Any, waiter: Any, keys: Any) -> None:
    """When one blocking read of a node ends, the others of that node are dropped."""
    for key in keys:
        if len(key) == 2 and key[0] == NODES:
            self._waiters[key] = {}
    real(self, waiter, keys)


# Event streams


@flaw(EVENTS, "members", 600)
@instead_of(EventBuffer, "begin")
def skips_events_silently(real: Any, self: Any, wanted_index: int, **known: Any) -> Any:
    """A stream that asks for dropped events starts at the oldest kept, with no gap line."""
    next_index, _ = real(self, wanted_index, **known)
    return next_index, None


@flaw(EVENTS, "members", 120)
def remembers_over_snapshots(patch: Patches) -> None:
    """The event history records no gap when a snapshot is installed."""
    patch.put(EventBuffer, "skip_to", lambda *_: None)


# Reads of the past


@flaw(PAST, "members", 0)
@instead_of(History, "begin")
def hides_the_gap_of_an_installed_snapshot(
    real: Any, self: Any, state: Any, index: int
) -> None:
    """The history treats the entries that an installed snapshot skips as having changed nothing."""
    is_install = self.began_ns > 0
    real(self, state, self.changed_index if is_install else index)


@flaw(PAST, "crashes", 40)
@instead_of(History, "save")
async def snapshots_before_its_history_is_saved(
    real: Any, self: Any, index: int
) -> None:
    """The changes that a snapshot covers are dropped, and the history says there were none."""
    for column in (self._entries, self._ends, self._changes):
        column.clear()
    await real(self, index)


@flaw(OUTAGES, "crashes", 40)
@instead_of(OutageSearch, "_note_end")
def lists_only_lasting_outages(
    real: Any, self: Any, key: str, node: Any, end: Any, **more: bool
) -> None:
    """An outage is forgotten once its node is back."""
    if not end.index:
        real(self, key, node, end, **more)
