"""Flaws of event streams: gaps that nobody is told of."""

from typing import Any

from cluster.flaws.catalogue import Patches, flaw
from cluster.simulation.consumers import EVENTS
from nodestate.history import EventHistory


@flaw(EVENTS, "members", 600)
def skips_events_silently(patch: Patches) -> None:
    """Who wants events that are not kept begins with the oldest that are, untold."""
    begin = EventHistory.begin

    def mutant(self: Any, wanted_index: int, **known: Any) -> Any:
        next_index, _ = begin(self, wanted_index, **known)
        return next_index, None

    patch.put(EventHistory, "begin", mutant)


@flaw(EVENTS, "members", 120)
def remembers_over_snapshots(patch: Patches) -> None:
    """A history goes on as if a state from elsewhere had brought its events."""
    patch.put(EventHistory, "skip_to", lambda *_: None)
