"""What a leader remembers of the state between its passes."""

from abc import ABC, abstractmethod
from functools import partial

from nodestate.fsm.state import State
from nodestate.fsm.tables import Change
from nodestate.planning.guard import UNGUARDED, Guard


class StateObserver(ABC):
    """A cache that hears of each write to the state, from `follow` until `close`.

    It has one owner, who calls `follow` before each use.
    """

    def __init__(self, guard: Guard = UNGUARDED) -> None:
        self._guard = guard
        self._followed: State | None = None
        self._table: object = None
        self._forget()

    def follow(self, state: State) -> bool:
        """Observe the state; say whether this is a fresh start, with nothing remembered."""
        # A restore, and an installed snapshot, replace the tables and tell no observer.
        if state.allocations is self._table:
            return False
        self.close()
        self._followed, self._table = state, state.allocations
        self._observer = partial(self._observe, state)
        state.observers.append(self._observer)
        return True

    def close(self) -> None:
        if self._followed is not None:
            self._followed.observers.remove(self._observer)
            self._followed = self._table = None
            self._forget()

    def _observe(self, state: State, change: Change) -> None:
        # An error out of here would stop the server in the middle of an entry, and then each
        # next leader. The cache has missed a write, so the next `follow` starts afresh.
        if self._table is None:
            return
        try:
            self._note(state, change)
        except Exception as error:  # noqa: BLE001  see above
            self._table = None
            self._guard.blame(None, error)

    @abstractmethod
    def _forget(self) -> None:
        """Make the cache empty."""

    @abstractmethod
    def _note(self, state: State, change: Change) -> None:
        """Take note of a write. This runs while an entry is applied: be quick."""
