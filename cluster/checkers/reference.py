"""The log applied once more by the state machine, apart from any server."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol

from nodestate.fsm import machine
from nodestate.fsm.state import State
from nodestate.model.command import Command
from nodestate.model.event import Event
from nodestate.raft.entries import Body, Envelope


class Replayed(NamedTuple):
    """One entry: the command, the state before and after it, and what it led to."""

    at_index: int
    command: Command
    before: State
    after: State
    events: tuple[Event, ...]


class Observer(Protocol):
    """Who is shown each entry of a log that is applied once more."""

    def observe(self, replayed: Replayed) -> None:
        """Look at one entry."""


class Reference:
    """The state that a log leads to, and the events of each entry."""

    def __init__(
        self, bodies: Mapping[int, Body], observer: Observer | None = None
    ) -> None:
        self.state = state = State()
        self.events: dict[int, Sequence[Event]] = {}
        for index, body in sorted(bodies.items()):
            if not isinstance(body, Envelope):
                continue
            before = state if observer is None else state.shallow_copy()
            events = machine.apply(state, index, body.command, body.request()).events
            self.events[index] = events
            if observer is not None:
                observer.observe(Replayed(index, body.command, before, state, events))
