"""Keeps a server's caches in step with its state: each cache is an `Observer` of the changes.

A restore replaces the state's tables, and an installed snapshot replaces the state itself.
Neither is a series of changes, so the replica then resets every observer.

The leader's services are not observers of the replica: they end with their term, and a preview
runs some of them on a copy. They compare `State.generation` before each pass instead.
"""

from typing import Protocol

from structlog.stdlib import BoundLogger

from nodestate.fsm.state import State
from nodestate.fsm.tables import Change
from nodestate.watches.watch import Watch


class Observer(Protocol):
    """A cache of something in the state, which may be emptied at any moment without harm."""

    def note(self, change: Change) -> None:
        """Take note of one written record. This runs while an entry is applied: be quick."""

    def reset(self, state: State) -> None:
        """Empty the cache, and follow `state` from now on.

        If `note` raises, this is called while the entry is still being applied, so it must not
        raise.
        """


class Observers:
    """Passes each change of a replica's state on to the registered observers."""

    def __init__(self, state: State, watch: Watch, logger: BoundLogger) -> None:
        self._state = state
        self._watch = watch
        self._logger = logger
        self._observers: list[Observer] = []
        state.on_change.append(self._note)

    def add(self, observer: Observer) -> None:
        observer.reset(self._state)
        self._observers.append(observer)

    def reset(self, state: State) -> None:
        """Reset every observer to `state`, and wake every blocking read.

        After a restore `state` is the same object as before. After a snapshot was loaded it is
        a new object, which is given the next `generation`.
        """
        if state is not self._state:
            self._state.on_change.remove(self._note)
            state.on_change.append(self._note)
            state.generation = self._state.generation + 1
            self._state = state
        for observer in self._observers:
            observer.reset(state)
        self._watch.wake_all()

    def _note(self, change: Change) -> None:
        for observer in self._observers:
            try:
                observer.note(change)
            except Exception:
                # If the error were raised, it would stop the server in the middle of an entry, and
                # probably every other server at the same entry.
                cache = type(observer).__name__
                self._logger.exception("cache reset after an error", cache=cache)
                observer.reset(self._state)
                # The observer may have been about to wake some readers.
                self._watch.wake_all()
