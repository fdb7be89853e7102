"""Decorators that register the function for each command and each event."""

from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from nodestate.fsm.state import State
from nodestate.model.event import Event
from nodestate.model.outcome import Accepted, Refused


class Decision(msgspec.Struct, frozen=True, gc=False):
    """The result of a `decide_*` function that needs to return more than a list of events."""

    events: Sequence[Event]
    told: Accepted = Accepted()
    """The fields of the outcome that are special to the command; `machine` fills in the others."""
    is_silent: bool = False
    """If true, the events are written, but no table's index is raised, no blocking read is woken,
    and the history is not told."""


type Decide[C, D] = Callable[[State, C, int], D]
type Evolve[E] = Callable[[State, E], None]

DECIDE: Final[dict[type, Decide[Any, Sequence[Event] | Decision | Refused]]] = {}
EVOLVE: Final[dict[type, Evolve[Any]]] = {}


def decides[C, D: Sequence[Event] | Decision | Refused](
    command: type[C],
) -> Callable[[Decide[C, D]], Decide[C, D]]:
    """Register the function that turns a command into events; it must not write."""

    def enter(decide: Decide[C, D]) -> Decide[C, D]:
        DECIDE[command] = decide
        return decide

    return enter


def evolves[E](*events: type[E]) -> Callable[[Evolve[E]], Evolve[E]]:
    """Register the function that writes these events; the caller sets the table's index."""

    def enter(evolve: Evolve[E]) -> Evolve[E]:
        EVOLVE.update(dict.fromkeys(events, evolve))
        return evolve

    return enter
