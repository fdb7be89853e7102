"""The base class of the caches that the leader's services keep between their passes."""

from abc import ABC, abstractmethod

from nodestate.fsm.state import NODES, State
from nodestate.fsm.tables import Change
from nodestate.planning.guard import UNGUARDED, Guard


def is_of_ordinary_node(change: Change) -> bool:
    """Say whether the change adds, writes or removes a node that is not external."""
    return change.table == NODES and not (change.after or change.before).external


class StateObserver(ABC):
    """One service's cache, which is given each write to the state from `follow` until `close`.

    The service calls `follow` before each use. The cache then starts afresh if the state was
    replaced, or if the cache has missed a write.
    """

    def __init__(self, guard: Guard = UNGUARDED) -> None:
        self._guard = guard
        self._followed: State | None = None
        self._generation = 0
        self._has_missed_a_write = False
        self._forget()

    def follow(self, state: State) -> bool:
        """Observe `state` from now on; return `True` if the cache has just started empty.

        That happens at the first call, after `close`, after a restore or a snapshot install,
        and after `_note` has raised.
        """
        is_same = state is self._followed and state.generation == self._generation
        if is_same and not self._has_missed_a_write:
            return False
        self.close()
        self._followed = state
        self._generation = state.generation
        self._has_missed_a_write = False
        state.on_change.append(self._observe)
        return True

    def close(self) -> None:
        if self._followed is not None:
            self._followed.on_change.remove(self._observe)
            self._followed = None
            self._forget()

    def _observe(self, change: Change) -> None:
        if self._has_missed_a_write:
            return
        assert self._followed is not None
        try:
            self._note(self._followed, change)
        except Exception as error:  # noqa: BLE001  see below
            # Raised from here, the error would stop the server in the middle of an entry, and
            # then every server that becomes leader after it.
            self._has_missed_a_write = True
            self._guard.blame(None, error)

    @abstractmethod
    def _forget(self) -> None:
        """Make the cache empty."""

    @abstractmethod
    def _note(self, state: State, change: Change) -> None:
        """Take note of a write. This runs while an entry is applied: be quick."""
