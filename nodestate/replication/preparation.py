"""Preparing a large entry over several turns of the event loop, with reads in between.

Decoding and deciding change nothing, so only writing the events has to be one turn. Entries
are applied in order: while one is prepared, only an installed snapshot changes the state, and
that snapshot covers the entry.
"""

from collections.abc import Callable, Generator
from typing import NamedTuple

from nodestate.fsm import machine
from nodestate.fsm.state import State
from nodestate.raft import entries
from nodestate.storage.records import Entry


class Prepared(NamedTuple):
    """A decoded entry, and its command's decision if that can be made ahead."""

    body: entries.Body
    decided: machine.Decided | None = None


class Preparation:
    """The next entry to be applied, while it is large. `ready` is set for its `apply` alone."""

    def __init__(self, state: Callable[[], State]) -> None:
        self._state = state
        self.forget()

    def forget(self) -> None:
        """Let go of the entry: it is applied, or a snapshot covers it."""
        self._steps: Generator[None, None, Prepared] | None = None
        self.ready: Prepared | None = None

    def advance(self, entry: Entry) -> bool:
        """Take one step, and say whether the entry is to be applied now."""
        self._steps = self._steps or _prepare(self._state(), entry)
        try:
            next(self._steps)
        except StopIteration as end:
            self.ready = end.value
        except Exception:  # noqa: BLE001  `apply` meets it again, and stops the server
            self.forget()
        else:
            return False
        return True


def _prepare(state: State, entry: Entry) -> Generator[None, None, Prepared]:
    body = entries.decode_body(entry.body)
    if not isinstance(body, entries.Envelope):
        return Prepared(body)
    if entry.body[0] == entries.COMPRESSED_COMMAND:
        yield
    decided = yield from machine.decide_ahead(state, entry.index, body.command)
    return Prepared(body, decided)
