"""Prepares a large entry over several turns of the event loop, so that reads run in between.

Decoding an entry and deciding its command change nothing, so only writing the events has to
happen in one turn. The decision cannot become outdated, because entries are applied in order.
While an entry is prepared, only an installed snapshot can change the state, and that snapshot
covers the entry.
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
    """Prepares the next entry to be applied, if that entry is large.

    After the last step, `ready` holds the result until the replica applies the entry.
    """

    def __init__(self, state: Callable[[], State]) -> None:
        self._state = state
        self.forget()

    def forget(self) -> None:
        """Drop the current entry's preparation: the entry is applied, or a snapshot covers it."""
        self._steps: Generator[None, None, Prepared] | None = None
        self.ready: Prepared | None = None

    def advance(self, entry: Entry) -> bool:
        """Take one step of preparing `entry`, and return whether to apply the entry now.

        It returns true after the last step, and `ready` then has the result. If a step raises, it
        returns true and `ready` is `None`. Applying the entry then meets the same error, and stops
        the server.
        """
        if self._steps is None:
            self._steps = _prepare(self._state(), entry)
        try:
            next(self._steps)
        except StopIteration as end:
            self.ready = end.value
        except Exception:  # noqa: BLE001  applying the entry raises it again
            self.forget()
        else:
            return False
        return True


def _prepare(state: State, entry: Entry) -> Generator[None, None, Prepared]:
    """Decode an entry and decide its command, yielding wherever the caller may pause."""
    body = entries.decode_body(entry.body)
    if not isinstance(body, entries.Envelope):
        return Prepared(body)
    if entry.body[0] == entries.COMPRESSED_COMMAND:
        yield
    decided = yield from machine.decide_ahead(state, entry.index, body.command)
    return Prepared(body, decided)
