"""Decorators that register the function for each command and each event."""

from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar

from nodestate.fsm.state import State
from nodestate.model.event import Event
from nodestate.model.outcome import Refused

C = TypeVar("C")
E = TypeVar("E")
Decide = Callable[[State, C, int], Sequence[Event] | Refused]
Evolve = Callable[[State, E], None]

DECIDE: Final[dict[type, Decide[Any]]] = {}
EVOLVE: Final[dict[type, Evolve[Any]]] = {}


def decides(command: type[C]) -> Callable[[Decide[C]], Decide[C]]:
    """Register the function that turns a command into events; it must not write."""

    def enter(decide: Decide[C]) -> Decide[C]:
        DECIDE[command] = decide
        return decide

    return enter


def evolves(*events: type[E]) -> Callable[[Evolve[E]], Evolve[E]]:
    """Register the function that writes these events; the caller sets the table's index."""

    def enter(evolve: Evolve[E]) -> Evolve[E]:
        EVOLVE.update(dict.fromkeys(events, evolve))
        return evolve

    return enter
