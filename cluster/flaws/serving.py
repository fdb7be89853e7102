"""Flaws of what callers are told: writes, reads that wait, and their endings."""

import asyncio
from typing import Any

from msgspec.structs import replace

from cluster.checkers.log import LINEARIZABLE, NO_LOSS, NOT_SENT
from cluster.checkers.raft import ENDINGS, EXACTLY_ONCE, WATCHERS
from cluster.checkers.watches import CUT_OFF
from cluster.flaws.catalogue import Patches, WallClock, flaw
from nodestate.calls import waiting
from nodestate.errors import NoLeaderError, OutcomeUnknownError
from nodestate.fsm import keys, machine, rules
from nodestate.fsm.state import NODES
from nodestate.model.event import NodePurged
from nodestate.model.outcome import Accepted
from nodestate.replication.attempts import AttemptBook, Resolved
from nodestate.replication.proposer import LogProposer
from nodestate.replication.replica import Replica, StatusCache
from nodestate.watch import Watch


@flaw(EXACTLY_ONCE, "all", 80)
def forgets_requests(patch: Patches) -> None:
    """Neither a proposal nor a caller's key is known again."""

    def mutant(state: Any, index: int, command: Any, request: Any = None) -> Any:
        del request
        return machine._apply_command(state, index, command)

    patch.put(machine, "apply", mutant)


@flaw(NOT_SENT, "crashes")
def says_not_sent_of_what_was(patch: Patches) -> None:
    """Whoever cannot know what became of a write is told that nothing did."""
    propose = LogProposer.propose

    async def mutant(self: Any, *arguments: Any, **more: Any) -> Any:
        try:
            return await propose(self, *arguments, **more)
        except OutcomeUnknownError as error:
            raise NoLeaderError("no leader") from error

    patch.put(LogProposer, "propose", mutant)


@flaw(NO_LOSS, "links")
def takes_unknown_for_done(patch: Patches) -> None:
    """A write whose time is over is called done."""
    propose = LogProposer.propose

    async def mutant(self: Any, *arguments: Any, **more: Any) -> Any:
        try:
            return await propose(self, *arguments, **more)
        except OutcomeUnknownError:
            return Accepted()

    patch.put(LogProposer, "propose", mutant)


@flaw(NO_LOSS, "crashes", 200)
def answers_before_anybody_else_has_it(patch: Patches) -> None:
    """A write is done once it is in the leader's own log."""
    place = AttemptBook.place

    def mutant(self: Any, attempt: Any, index: int, term: int) -> None:
        place(self, attempt, index, term)
        attempt.end(Resolved(index, Accepted(index=index)))

    patch.put(AttemptBook, "place", mutant)


@flaw(ENDINGS, "links")
def waits_for_ever(patch: Patches) -> None:
    """A proposal whose time is over goes on waiting."""
    patch.put(AttemptBook, "expire", lambda *_: None)


@flaw(ENDINGS, "clocks", 100)
def ends_proposals_by_the_wall_clock(patch: Patches) -> None:
    """A proposal's time is over when the wall clock says so, which may go back."""
    begin = LogProposer.__init__

    def mutant(self: Any, replica: Any, *, clock: Any, **more: Any) -> None:
        begin(self, replica, clock=WallClock(clock), **more)

    patch.put(LogProposer, "__init__", mutant)


@flaw(NO_LOSS, "crashes", 100)
def numbers_requests_anew_at_a_start(patch: Patches) -> None:
    """A server that starts again cannot tell its requests from those before."""
    begin = AttemptBook.__init__

    def mutant(self: Any, server_id: str, _: str) -> None:
        begin(self, server_id, "always the same")

    patch.put(AttemptBook, "__init__", mutant)


# Readers


@flaw(CUT_OFF, "links", 0)
def names_a_leader_that_is_out_of_reach(patch: Patches) -> None:
    """A server that hears from nobody says who led last."""
    found = StatusCache._compute

    def mutant(self: Any, engine: Any) -> Any:
        status = found(self, engine)
        if status.leader_id is None:
            return replace(status, leader_id=getattr(self, "led_last", None))
        self.led_last = status.leader_id
        return status

    patch.put(StatusCache, "_compute", mutant)


@flaw(LINEARIZABLE, "all", 100)
def reads_what_it_has(patch: Patches) -> None:
    """A follower answers as soon as it knows how far it should be, not when it is."""

    async def mutant(*_: Any, **__: Any) -> bool:
        return True

    patch.put(Replica, "wait_until_applied", mutant)


@flaw(WATCHERS, "all", 100)
def watches_before_registering(patch: Patches) -> None:
    """A blocking read looks at the state first, and registers a moment later."""

    async def mutant(call: Any, options: Any, key: Any, current_index: Any) -> None:
        services = call.services
        if current_index(services.view.state()) > options.index:
            return
        await asyncio.sleep(0.01)
        with services.watch.waiter(key) as waiter:
            await waiter.wait(options.wait_s)

    patch.put(waiting, "wait_until_past", mutant)


@flaw(WATCHERS, "members", 200)
def sleeps_through_snapshots(patch: Patches) -> None:
    """A state that comes as a snapshot wakes nobody."""
    patch.put(Watch, "wake_all", lambda _: None)


@flaw(WATCHERS, "all", 100)
def forgets_who_watches_what_goes(patch: Patches) -> None:
    """The end of a node wakes nobody who watches it."""
    keys_of = keys.keys_of

    def mutant(event: Any) -> Any:
        return () if isinstance(event, NodePurged) else keys_of(event)

    patch.put(machine, "keys_of", mutant)


@flaw(WATCHERS, "all", 200)
def wakes_one_of_many(patch: Patches) -> None:
    """Of all that watch one thing, the first is woken."""

    def mutant(self: Any, keys: Any) -> None:
        for key in keys:
            for waiter in list(self._waiters.get(key, ()))[:1]:
                waiter.wake()

    patch.put(Watch, "wake", mutant)


@flaw(WATCHERS, "all", 100)
def lets_the_index_go_back(patch: Patches) -> None:
    """Without the newest node, the list has the index of the newest that is left."""
    evolve = rules.EVOLVE[NodePurged]

    def mutant(state: Any, event: Any) -> None:
        evolve(state, event)
        state.indexes[NODES] = max(
            (node.modify_index for node in state.nodes.values()), default=1
        )

    table: Any = rules.EVOLVE
    patch.put_entry(table, NodePurged, mutant)


@flaw(WATCHERS, "all", 100)
def forgets_the_second_watcher(patch: Patches) -> None:
    """Of two who wait for one node, the second is forgotten when the first leaves."""
    discard = Watch.discard

    def mutant(self: Any, waiter: Any, keys: Any) -> None:
        for key in keys:
            if len(key) == 2 and key[0] == NODES:
                self._waiters[key] = {}
        discard(self, waiter, keys)

    patch.put(Watch, "discard", mutant)
